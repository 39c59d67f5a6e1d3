"""A fake node that commits at once, without peers and disk, but with the real state machine, services and server.

`hold()` keeps proposals and barriers waiting, as a cluster without a leader would.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc

from raftkv._pb import cluster_pb2, kv_pb2, lease_pb2, maintenance_pb2
from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.raft.conf_changes import conf_after
from raftkv.raft.errors import InvalidTransferee
from raftkv.raft.status import ProgressStatus
from raftkv.raft.types import ConfChange, ConfState, StoreRecord
from raftkv.replica.leases.lessor import LeaseTimeLeft, Lessor
from raftkv.replica.levels import FEATURE_LEVEL
from raftkv.server import services
from raftkv.server.consensus import AppendMark
from raftkv.server.environment import Environment
from raftkv.server.errors import NoLeader, RequestTimeout
from raftkv.server.freshness import Freshness
from raftkv.server.health.service import HealthService
from raftkv.server.node_api import MemberInfo, NodeStatus
from raftkv.server.observe.measures import Measures
from raftkv.server.peers.commit_notices import LocalReaders
from raftkv.server.pending_requests import Waiter
from raftkv.server.process import listeners
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings.config import NodeConfig
from raftkv.state.commands import Command, CommandKind, Group, groups_in_context
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result
from raftkv.state.store import MemoryStore
from tests.support.stubs import stub


@dataclass(slots=True)
class FakeSpool:
    content: bytes
    closed: bool = False

    @property
    def size_bytes(self) -> int:
        return len(self.content)

    def read(self, offset: int, length: int) -> bytes:
        assert offset + length <= len(self.content)
        return self.content[offset : offset + length]

    def close(self) -> None:
        self.closed = True


class FakeNode:
    """Implements `node_api.NodeApi`."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.config = NodeConfig(name="n1", data_dir=directory, **settings)
        self.environment, self.clock = Environment.real(NodeTls(self.config)), time.monotonic
        self.node_id = self.config.member_id
        self.cluster_id = self.config.cluster_id
        self.history_id = 0
        self.machine = StateMachine(MemoryStore())
        self.measures = Measures()
        self.peer_urls_lock = asyncio.Lock()
        self._led_at = 0.0
        self.leader = self.node_id
        self.term = 3
        self.not_serving_reasons: frozenset[str] = frozenset()
        self.proposed: list[tuple[CommandKind, bytes]] = []
        self.deadlines: list[float | None] = []
        self.barriers = 0
        self.is_leader = False  # whether `has_applied_past` may return True
        self.expectations: list[bool] = []  # what `local_readers` has reported
        self.freshness = Freshness(lambda waiter: waiter.set_result(None), time.monotonic)
        self.local_readers = LocalReaders(asyncio.get_running_loop(), self.expectations.append)
        self.waits = 0  # calls that `hold` has made wait
        self.abandoned = 0
        self.fault: Exception | None = None  # raised by the next calls
        self.bytes_on_disk = 4096
        self.disk_is_full = self.is_applying_long = False
        self.room_made: list[int] = []  # the limits that `make_room` was called with
        self.on_no_room: Callable[[], None] = lambda: None
        self.defragmented = 0
        self.transferred_to = 0
        self.spool = FakeSpool(b"state" * 20_000)
        self.clock_s = 1000.0  # the clock of the leases
        self.lessor = Lessor(lambda: self.clock_s)
        self.leases_asked: list[tuple[int, bool]] = []  # lease, renewed
        self.fatal_faults: list[BaseException] = []
        self.on_applied: Callable[[], None] = lambda: None
        self.out_of_service = ""
        self.on_out_of_service: Callable[[str], None] = lambda reason: None
        records = (StoreRecord(77, 7, 0), StoreRecord(self.node_id, 1, 0))
        self.conf = ConfState(voters=(77, self.node_id), stores=records)
        self.feature_level = FEATURE_LEVEL
        self.progress: dict[int, ProgressStatus] = {}
        self.standing: dict[int, str] = {}
        self.changes: list[ConfChange] = []
        self.refusals: list[Exception] = []  # changes of the members raise these, one each
        self.occupied: dict[str, int] = {}  # other nodes: address and cluster id
        self.asked: list[tuple[str, bytes]] = []  # requests to the leader
        self._open = asyncio.Event()
        self._open.set()
        self._submitted: dict[Waiter, asyncio.Future[Result]] = {}

    @property
    def leader(self) -> int:
        return self._leader

    @leader.setter
    def leader(self, leader: int) -> None:
        self._leader = leader
        self._led_at = time.monotonic()

    @property
    def leaderless_s(self) -> float:
        return 0.0 if self._leader else time.monotonic() - self._led_at

    def hold(self) -> None:
        """Stop answering proposals and barriers."""
        self._open.clear()

    def release(self) -> None:
        """Answer again, including what has waited."""
        self._open.set()

    async def propose(self, kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        self.deadlines.append(deadline)
        await self._wait(deadline)
        self.proposed.append((kind, payload))
        machine = self.machine
        group = Group(self.node_id, 1, (Command(1, kind, payload),))
        result = machine.apply(machine.applied_index + 1, self.term, (group,))[0][0]
        self.on_applied()
        return result

    def submit_with_waiter(self, waiter: Waiter, kind: CommandKind, payload: bytes, deadline: float | None) -> None:
        self._run_for(waiter, self.propose(kind, payload, deadline))

    def submit_read_with_waiter(self, waiter: Waiter, deadline: float | None) -> None:
        self._run_for(waiter, self.read_barrier(deadline))

    def _run_for(self, waiter, work) -> None:
        def tell(done: asyncio.Future[Result]) -> None:
            self._submitted.pop(waiter, None)
            if done.cancelled():
                return
            fault = done.exception()
            if fault is None:
                waiter.set_result(done.result())
            else:
                assert isinstance(fault, Exception)
                waiter.set_exception(fault)

        task = self._submitted[waiter] = asyncio.ensure_future(work)
        task.add_done_callback(tell)

    def submit_read(self, deadline: float | None) -> asyncio.Future[object]:
        return asyncio.ensure_future(self.read_barrier(deadline))

    def mark_log_end(self) -> AppendMark:
        return AppendMark(self.term if self.is_leader else 0, self.machine.applied_index)

    def has_applied_past(self, mark: AppendMark) -> bool:
        return 0 < mark.term == self.machine.applied_term and self.machine.applied_index > mark.last

    def ask_lease(self, lease: int, *, renew: bool, deadline: float | None) -> asyncio.Future[LeaseTimeLeft]:
        return asyncio.ensure_future(self._ask_lease(lease, renew, deadline))

    async def _ask_lease(self, lease: int, renew: bool, deadline: float | None) -> LeaseTimeLeft:
        await self._wait(deadline)
        self.leases_asked.append((lease, renew))
        if self.lessor.term != self.term:
            self.machine.take_lease_events()
            self.lessor.promote(self.term, self.machine.leases, self.machine.sessions)
        self.lessor.update_timers(self.machine.take_lease_events(), self.machine.take_session_events())
        return self.lessor.renew(lease) if renew else self.lessor.time_left(lease)

    def abandon(self, waiter: Waiter) -> None:
        (self._submitted.get(waiter) or waiter).cancel()

    async def read_barrier(self, deadline: float | None) -> None:
        self.barriers += 1
        self.deadlines.append(deadline)
        await self._wait(deadline)

    async def _wait(self, deadline: float | None) -> None:
        if self.fault is not None:
            raise self.fault
        if self._open.is_set():
            return
        loop = asyncio.get_running_loop()
        until = loop.time() + self.config.request_timeout_s
        self.waits += 1
        try:
            async with asyncio.timeout_at(until if deadline is None else min(until, deadline)):
                await self._open.wait()
        except TimeoutError:
            raise NoLeader if not self.leader else RequestTimeout(executed="no") from None
        except asyncio.CancelledError:
            self.abandoned += 1
            raise

    async def transfer_leadership(self, target: int, deadline: float | None) -> None:
        if target not in {member.member_id for member in self.all()}:
            raise InvalidTransferee(target)
        self.transferred_to = target

    def status(self) -> NodeStatus:
        applied = self.machine.applied_index
        return NodeStatus(
            self.term, self.leader, applied, applied, applied, False, self.bytes_on_disk, self.bytes_on_disk // 2
        )

    members = space = property(lambda self: self)  # one object plays all three parts

    def all(self) -> Sequence[MemberInfo]:
        first = {
            self.node_id: MemberAttributes(
                name="n1", peer_urls=["http://127.0.0.1:2380"], client_urls=["http://127.0.0.1:2379"]
            ),
            77: MemberAttributes(peer_urls=["http://127.0.0.1:2480"]),
        }
        known = {**first, **self.machine.members}
        return [
            MemberInfo(
                member,
                known[member].name,
                tuple(known[member].peer_urls),
                tuple(known[member].client_urls),
                not self.conf.is_voter(member),
                self.standing.get(member, ""),
            )
            for member in sorted(self.conf.members(), key=lambda member: member != self.node_id)
        ]

    def invite(self, member: int) -> None:
        pass

    def peer_progress(self) -> Mapping[int, ProgressStatus]:
        return self.progress

    async def change_conf(self, change: ConfChange, deadline: float | None) -> None:
        if self.refusals:
            raise self.refusals.pop(0)
        self.changes.append(change)
        self.conf = conf_after(self.conf, change)
        if change.context:
            self.machine.apply(self.machine.applied_index + 1, self.term, groups_in_context(change.context))

    async def cluster_id_at(self, address: str) -> int:
        return self.occupied.get(address, 0)

    async def ask_leader(self, method: str, request: bytes, deadline: float) -> bytes:
        self.asked.append((method, request))
        if self.refusals:
            raise self.refusals.pop(0)
        return b""

    def used_bytes(self) -> int:
        return self.machine.size.bytes

    async def make_room(self, limit: int) -> None:
        self.room_made.append(limit)
        self.on_no_room()

    async def defragment(self) -> None:
        self.defragmented += 1

    async def spool_snapshot(self) -> FakeSpool:
        return self.spool

    def exit_fatal(self, error: BaseException) -> None:
        self.fatal_faults.append(error)


@dataclass(slots=True)
class Served:
    """A running fake node and a client of it."""

    node: FakeNode
    services: services.Services
    health: HealthService
    server: grpc.aio.Server
    address: str
    channel: grpc.aio.Channel

    @property
    def kv(self):
        return stub(kv_pb2, self.channel)

    @property
    def lease(self):
        return stub(lease_pb2, self.channel)

    @property
    def cluster(self):
        return stub(cluster_pb2, self.channel)

    @property
    def maintenance(self):
        return stub(maintenance_pb2, self.channel)

    async def raw(self, method: str, request: bytes, **options: Any) -> bytes:
        """Call a method with arbitrary bytes."""
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self.channel.unary_unary(method)
        return await call(request, **options)


@contextlib.asynccontextmanager
async def serve(node: FakeNode) -> AsyncIterator[Served]:
    """Serve `node` on a free port."""
    server = listeners.client_server(node.config)
    served = services.Services(server, node)
    health = HealthService()
    health.register(server)
    port = await server.bind("127.0.0.1:0")
    await server.start()
    health.update(frozenset())
    address = f"127.0.0.1:{port}"
    # Tests want large answers, so the client's own limit is off.
    async with grpc.aio.insecure_channel(address, options=[("grpc.max_receive_message_length", -1)]) as channel:
        try:
            yield Served(node, served, health, server, address, channel)
        finally:
            health.update(frozenset(("stopping",)))
            await server.stop(0)
            served.close()


async def failure(call: Any) -> grpc.aio.AioRpcError:
    """Wait for a call to fail, and return its error."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error
    raise AssertionError("the call did not fail")


def trailers(error: grpc.aio.AioRpcError) -> dict[str, str]:
    """The trailers of an error."""
    return {key: str(value) for key, value in error.trailing_metadata() or ()}
