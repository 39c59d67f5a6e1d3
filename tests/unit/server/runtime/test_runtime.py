"""When the runtime applies entries and answers callers, and other duties of its main loop.

The node is a real cluster of one with a real disk. A committed entry must be applied even while the write of a later
entry hangs.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from raftkv._pb import raft_pb2
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.raft.errors import InvalidTransferee
from raftkv.raft.types import ConfChange, ConfChangeKind
from raftkv.replica.admission.check import PeerCaller
from raftkv.replica.admission.greeting import Greeting
from raftkv.server.assembly import Node
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.environment import Environment
from raftkv.server.peers.codec import conf_from_wire
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings.config import NodeConfig
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import PutDone
from raftkv.storage.errors import StoreDamaged


class Held:
    """Blocks the thread that writes the log, after the writes that are already queued."""

    def __init__(self, node: Node) -> None:
        self._go = threading.Event()
        self._node = node

    def hold(self) -> None:
        self._node.log_writer.run(self._wait)

    def _wait(self) -> None:
        self._go.wait(20)

    def release(self) -> None:
        self._go.set()


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    config = NodeConfig(name="n1", data_dir=tmp_path)
    tls = NodeTls(config)
    node = Node(config, Environment.real(tls), NodeStorage(config), tls)
    async with node.tasks.group:
        published = asyncio.Event()
        node.on_published = published.set
        node.start()
        async with asyncio.timeout(20):
            await published.wait()
            await put(node, b"first")
        yield node
        node.tasks.stopping = True
        node.runtime.stop()
        node.tasks.cancel()
    node.close()


@pytest.fixture
def disk(node: Node) -> Held:
    return Held(node)


def submit(node: Node, key: bytes) -> asyncio.Future[object]:
    payload = PutRequest(key=key, value=b"v").SerializeToString()
    return node.consensus.submit(CommandKind.PUT, payload, None)


def slip_in(node: Node, key: bytes) -> asyncio.Future[object]:
    """Propose a put as if another node had forwarded it, so that this node knows of no waiting caller."""
    future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    node.replica.propose(CommandKind.PUT, PutRequest(key=key, value=b"v").SerializeToString(), future)
    node.runtime.on_messages(PeerCaller(node.api.node_id, Greeting()), [])
    return future


async def put(node: Node, key: bytes) -> object:
    return await submit(node, key)


async def applied(node: Node, index: int) -> None:
    """Wait until the node has applied `index`."""
    seen = asyncio.Event()
    node.api.on_applied = seen.set
    async with asyncio.timeout(10):
        while node.api.machine.applied_index < index:
            await seen.wait()
            seen.clear()


async def test_a_caller_has_its_answer_while_a_later_write_is_under_way(node: Node, disk: Held) -> None:
    before = node.api.machine.applied_index
    one = submit(node, b"a")
    # The first put gets an entry of its own, which goes to the disk before the thread is blocked.
    await asyncio.sleep(0)
    disk.hold()
    two = submit(node, b"b")
    async with asyncio.timeout(10):
        assert isinstance(await one, PutDone)
    assert not two.done()
    assert node.api.machine.applied_index == before + 1
    disk.release()
    async with asyncio.timeout(10):
        assert isinstance(await two, PutDone)


async def test_what_nobody_waits_for_is_applied_although_the_disk_does_not_come_back(node: Node, disk: Held) -> None:
    before = node.api.machine.applied_index
    one = slip_in(node, b"a")
    await asyncio.sleep(0)
    disk.hold()
    two = slip_in(node, b"b")
    await applied(node, before + 1)
    assert one.done()
    assert not two.done()
    disk.release()
    async with asyncio.timeout(10):
        assert isinstance(await two, PutDone)
    assert node.api.machine.applied_index == before + 2


async def test_results_come_in_the_order_of_the_log(node: Node) -> None:
    async with asyncio.timeout(20):
        answers = await asyncio.gather(*(put(node, b"k%d" % number) for number in range(500)))
    revisions = [answer.revision for answer in answers if isinstance(answer, PutDone)]
    assert revisions == sorted(set(revisions))
    assert len(revisions) == 500


async def test_a_state_is_after_a_mark_when_something_was_appended_and_applied_since(node: Node, disk: Held) -> None:
    """A mark is the end of the leader's log. Applying a later entry proves that the node still led after the mark."""
    mark = node.consensus.mark_log_end()
    assert not node.consensus.has_applied_past(mark)
    disk.hold()
    one = submit(node, b"a")
    await asyncio.sleep(0)
    # The entry of "a" is in the log already, so it is not after this mark.
    late = node.consensus.mark_log_end()
    assert not node.consensus.has_applied_past(mark)
    disk.release()
    async with asyncio.timeout(10):
        await one
    assert node.consensus.has_applied_past(mark)
    assert not node.consensus.has_applied_past(late)


async def test_a_mark_proves_nothing_without_leadership_or_in_another_term(node: Node) -> None:
    mark = node.consensus.mark_log_end()
    await put(node, b"a")
    assert not node.consensus.has_applied_past(mark._replace(term=mark.term + 1))
    # A node that does not lead makes marks with the term 0.
    assert not node.consensus.has_applied_past(mark._replace(term=0))
    node.raft.become_follower(mark.term, 0, "the test says so")
    assert node.consensus.mark_log_end().term == 0


async def test_a_malformed_address_of_a_peer_is_not_dialled(node: Node) -> None:
    """Older versions could store a malformed URL, and dialling it would end the node at every start."""
    attributes = MemberAttributes(id=node.api.node_id, peer_urls=["http://127.0.0.1:2380?", "http://127.0.0.1:2381"])
    await node.consensus.propose(CommandKind.MEMBER_ATTR, attributes.SerializeToString(), None)
    assert "127.0.0.1:2381" in node.storage.peer_addresses(node.api.conf)[node.api.node_id]
    assert "127.0.0.1:2380?" not in node.storage.peer_addresses(node.api.conf)[node.api.node_id]
    # The address in a peer's greeting is checked too.
    caller = PeerCaller(7, Greeting(address="127.0.0.1:2380#"))
    node.admission_check.callers[caller] = None
    node.peer_events.on_greeted(caller)
    assert not node.peers.has_link(7)


async def test_a_request_that_wakes_the_clock_does_not_pass_its_context_to_later_ticks(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A timer inherits the context of the code that sets it, so every later tick could carry a request's context."""
    request_name = contextvars.ContextVar("request_name", default="")
    names_at_ticks: asyncio.Queue[str] = asyncio.Queue()
    # Let a scheduled turn finish.
    await asyncio.sleep(0)
    monkeypatch.setattr(node.runtime._ticker, "_tick", lambda _: names_at_ticks.put_nowait(request_name.get()))
    # Put the ticker to sleep for five ticks. The request then wakes it, which sets a new timer.
    node.runtime._ticker._set_timer(5)
    request_name.set("transfer")
    with pytest.raises(InvalidTransferee):
        await node.consensus.transfer_leadership(12345, None)
    assert await names_at_ticks.get() == ""


async def test_a_leader_sends_heartbeats_while_clients_keep_its_timers_from_running(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server calls `send_overdue_heartbeat` before it reads from a client. That sends one round per interval."""
    raft = node.raft
    # With quiet heartbeats off, the token counts the rounds of heartbeats.
    raft.config = replace(raft.config, quiet_heartbeats=False)
    node.runtime._ticker.stop()
    first_round = raft.heartbeat_token
    tick = raft.now
    now = time.monotonic() + 1
    with monkeypatch.context() as patch:
        patch.setattr(node.runtime, "_clock", lambda: now)
        for round_count in (1, 2):
            for _ in range(3):
                node.runtime.send_overdue_heartbeat()
            assert raft.heartbeat_token == first_round + round_count
            now += 0.1
    assert raft.now == tick, "the replies are still unread, so the time for them must not run out"


async def test_the_state_records_the_members_that_raft_has_at_the_applied_index(node: Node) -> None:
    """The stored membership follows a member change (rule C4), and the check at a node's start rejects any other."""
    before = node.api.conf
    async with asyncio.timeout(10):
        await node.api.members.change_conf(ConfChange(((ConfChangeKind.ADD_LEARNER, 7),)), None)
    after = node.raft.conf_at(node.api.machine.applied_index)
    assert after.learners == (7,)
    stored = StateMachine(node.api.machine.store).conf
    assert conf_from_wire(raft_pb2.ConfState.FromString(stored)) == after
    node.storage.check_membership(after)
    with pytest.raises(StoreDamaged, match="membership differs"):
        node.storage.check_membership(before)
