"""When a node applies: behind what others wait for, and never behind a disk that does not come back.

A cluster of one, with its real disk; `write_log` holds the disk's thread up.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv._pb import raft_pb2
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.errors import InvalidTransferee
from raftkv.raft.types import ConfChange, ConfChangeKind
from raftkv.replica.admission.gate import Caller
from raftkv.replica.admission.greeting import Greeting
from raftkv.replica.replica import Replica
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.peers.codec import conf_from_wire
from raftkv.server.runtime.runtime import Runtime
from raftkv.server.settings.config import NodeConfig
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import PutDone
from raftkv.storage.errors import StoreDamaged


class Held:
    """The disk's thread, held up between two writes."""

    def __init__(self, runtime: Runtime) -> None:
        self._go = threading.Event()
        self._runtime = runtime

    def hold(self) -> None:
        self._runtime.write_log(self._wait)

    def _wait(self) -> None:
        self._go.wait(20)

    def release(self) -> None:
        self._go.set()


@pytest.fixture
async def runtime(tmp_path: Path) -> AsyncIterator[Runtime]:
    config = NodeConfig(name="n1", data_dir=tmp_path)
    storage = NodeStorage(config)
    raft = Raft(storage.identity.node_id, RaftConfig(), storage.log, 0, random.Random(1), storage.store)
    runtime = Runtime(config, storage, Replica(raft, 1), 1)
    async with asyncio.TaskGroup() as tasks:
        runtime.start(tasks)
        async with asyncio.timeout(20):
            await put(runtime, b"first")
        yield runtime
        runtime.cancel_tasks()
    runtime.close()


@pytest.fixture
def disk(runtime: Runtime) -> Held:
    return Held(runtime)


def submit(runtime: Runtime, key: bytes) -> asyncio.Future[object]:
    payload = PutRequest(key=key, value=b"v").SerializeToString()
    return runtime.submit(CommandKind.PUT, payload, None)  # type: ignore[return-value]  # a Future is not covariant


def slip_in(runtime: Runtime, key: bytes) -> asyncio.Future[object]:
    """As `submit`, but the node does not know that anybody waits: as commands of other nodes come."""
    future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    runtime.replica.propose(CommandKind.PUT, PutRequest(key=key, value=b"v").SerializeToString(), future)
    runtime.on_messages(Caller(runtime.node_id, Greeting()), [])
    return future


async def put(runtime: Runtime, key: bytes) -> object:
    return await submit(runtime, key)


async def applied(runtime: Runtime, index: int) -> None:
    """Wait until so much is applied."""
    seen = asyncio.Event()
    runtime.on_applied = seen.set
    async with asyncio.timeout(10):
        while runtime.machine.applied_index < index:
            await seen.wait()
            seen.clear()


async def test_a_caller_has_its_answer_while_a_later_write_is_under_way(runtime: Runtime, disk: Held) -> None:
    before = runtime.machine.applied_index
    one = submit(runtime, b"a")
    await asyncio.sleep(0)  # it is in an entry of its own, on its way to the disk
    disk.hold()
    two = submit(runtime, b"b")
    async with asyncio.timeout(10):
        assert isinstance(await one, PutDone)
    assert not two.done()
    assert runtime.machine.applied_index == before + 1
    disk.release()
    async with asyncio.timeout(10):
        assert isinstance(await two, PutDone)


async def test_what_nobody_waits_for_is_applied_although_the_disk_does_not_come_back(
    runtime: Runtime, disk: Held
) -> None:
    before = runtime.machine.applied_index
    one = slip_in(runtime, b"a")
    await asyncio.sleep(0)
    disk.hold()
    two = slip_in(runtime, b"b")
    await applied(runtime, before + 1)
    assert one.done()
    assert not two.done()
    disk.release()
    async with asyncio.timeout(10):
        assert isinstance(await two, PutDone)
    assert runtime.machine.applied_index == before + 2


async def test_results_come_in_the_order_of_the_log(runtime: Runtime) -> None:
    async with asyncio.timeout(20):
        answers = await asyncio.gather(*(put(runtime, b"k%d" % number) for number in range(500)))
    revisions = [answer.revision for answer in answers if isinstance(answer, PutDone)]
    assert revisions == sorted(set(revisions))
    assert len(revisions) == 500


async def test_a_state_is_after_a_mark_when_something_was_appended_and_applied_since(
    runtime: Runtime, disk: Held
) -> None:
    mark = runtime.mark_log_end()
    assert not runtime.has_applied_past(mark)
    disk.hold()
    one = submit(runtime, b"a")
    await asyncio.sleep(0)
    late = runtime.mark_log_end()  # the entry of `a` was appended before
    assert not runtime.has_applied_past(mark)
    disk.release()
    async with asyncio.timeout(10):
        await one
    assert runtime.has_applied_past(mark)
    assert not runtime.has_applied_past(late)


async def test_a_mark_proves_nothing_without_leadership_or_in_another_term(runtime: Runtime) -> None:
    mark = runtime.mark_log_end()
    await put(runtime, b"a")
    assert not runtime.has_applied_past(mark._replace(term=mark.term + 1))
    assert not runtime.has_applied_past(mark._replace(term=0))
    runtime.replica.raft.become_follower(mark.term, 0, "the test says so")
    assert runtime.mark_log_end().term == 0


async def test_a_malformed_address_of_a_peer_is_not_dialled(runtime: Runtime) -> None:
    """Older versions stored such URLs. The attempt to dial one ended the node, after each start again."""
    attributes = MemberAttributes(id=runtime.node_id, peer_urls=["http://127.0.0.1:2380?", "http://127.0.0.1:2381"])
    await runtime.propose(CommandKind.MEMBER_ATTR, attributes.SerializeToString(), None)
    assert "127.0.0.1:2381" in runtime.storage.peer_addresses(runtime.conf)[runtime.node_id]
    assert "127.0.0.1:2380?" not in runtime.storage.peer_addresses(runtime.conf)[runtime.node_id]
    caller = Caller(7, Greeting(address="127.0.0.1:2380#"))
    runtime.gate.callers[caller] = None
    runtime.peer_host.on_greeted(caller)
    assert not runtime.peers.has_link(7)


async def test_a_request_that_wakes_the_clock_does_not_pass_its_context_to_later_ticks(
    runtime: Runtime, monkeypatch: pytest.MonkeyPatch
) -> None:
    request_name = contextvars.ContextVar("request_name", default="")
    names_at_ticks: asyncio.Queue[str] = asyncio.Queue()
    await asyncio.sleep(0)  # let a scheduled turn finish
    monkeypatch.setattr(runtime._ticker, "_tick", lambda _: names_at_ticks.put_nowait(request_name.get()))
    runtime._ticker._set_timer(5)
    request_name.set("transfer")
    with pytest.raises(InvalidTransferee):
        await runtime.transfer_leadership(12345, None)
    assert await names_at_ticks.get() == ""


async def test_a_leader_sends_heartbeats_while_clients_keep_its_timers_from_running(
    runtime: Runtime, monkeypatch: pytest.MonkeyPatch
) -> None:
    raft = runtime.replica.raft
    runtime._ticker.stop()
    first_round, tick, now = raft.heartbeat_token, raft.now, time.monotonic() + 1
    with monkeypatch.context() as patch:
        patch.setattr("raftkv.server.runtime.runtime.time", SimpleNamespace(**{**vars(time), "monotonic": lambda: now}))
        for round_count in (1, 2):
            for _ in range(3):
                runtime.send_overdue_heartbeat()
            assert raft.heartbeat_token == first_round + round_count
            now += 0.1
    assert raft.now == tick, "the replies are still unread, so the time for them must not run out"


async def test_the_state_records_the_members_that_raft_has_at_the_applied_index(runtime: Runtime) -> None:
    """Rule C4, and the check of it that a node makes when it starts."""
    before = runtime.conf
    async with asyncio.timeout(10):
        await runtime.members.change_conf(ConfChange(((ConfChangeKind.ADD_LEARNER, 7),)), None)
    after = runtime.replica.raft.conf_at(runtime.machine.applied_index)
    assert after.learners == (7,)
    stored = StateMachine(runtime.machine.store).conf
    assert conf_from_wire(raft_pb2.ConfState.FromString(stored)) == after
    runtime.storage.check_membership(after)
    with pytest.raises(StoreDamaged, match="membership differs"):
        runtime.storage.check_membership(before)
