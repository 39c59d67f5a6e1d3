"""Real nodes with their storage in memory, and a client that calls them without the SDK.

Raft, the state machine, the services and the RPC server are the product's. Only the disk is faked in `serve`, which
runs one node on the real event loop, with sockets and threads, and with grpcio as an independent client. `serve_three`
also fakes the clock, the threads and the network: it runs a cluster in virtual time, for tests that need a follower, a
lost leader or a long wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import grpc

from raftkv._pb import cluster_pb2, kv_pb2, lease_pb2, maintenance_pb2
from raftkv.raft.types import DirectoryIdentity, Entry, EntryKind
from raftkv.rpc.channel import Channel
from raftkv.rpc.limits import Limits
from raftkv.server import assembly
from raftkv.server.environment import Environment
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings.config import NodeConfig
from raftkv.state.commands import CommandKind, decode_batch_or_empty
from raftkv.state.results import Result
from tests.support.stubs import stub
from tests.support.virtual.cluster import Cluster, Member
from tests.support.virtual.disk import Disk, Storage
from tests.support.waiting import eventually


class Served:
    """A node that has just begun to serve, and a gRPC channel to it.

    `parts` is the assembled node, and `node` is its `NodeApi`. `kv`, `lease`, `cluster` and `maintenance` are gRPC
    stubs. `member` is the node's process in virtual time, or None on the real event loop.
    """

    def __init__(self, parts: assembly.Node, address: str, channel: Any, member: Member | None = None) -> None:
        self.parts = parts
        self.address = address
        self.channel = channel
        self.member = member
        self.node = parts.api
        self.services = parts.services
        self.kv = stub(kv_pb2, channel)
        self.lease = stub(lease_pb2, channel)
        self.cluster = stub(cluster_pb2, channel)
        self.maintenance = stub(maintenance_pb2, channel)
        self._first_index = parts.raft.log.last + 1
        self._earlier_barriers = self.node.measures.reads.count

    async def raw(self, method: str, request: bytes, **options: Any) -> bytes:
        """Call a method with arbitrary bytes."""
        return await self.channel.unary_unary(method, bytes, bytes)(request, **options)

    async def propose(self, kind: CommandKind, *requests: Any) -> list[Result]:
        """Submit commands in one turn, bypassing the services, and wait until this node has applied them."""

        async def submit() -> list[Result]:
            submit = self.parts.consensus.submit
            return await asyncio.gather(*(submit(kind, each.SerializeToString(), None) for each in requests))

        return await (self.member.call(submit()) if self.member else submit())

    @property
    def entries(self) -> list[Entry]:
        """The entries that the node has appended to its log since the test began."""
        log = self.parts.storage.log
        return log.entries(self._first_index, log.last_index() + 1, 1 << 40)

    @property
    def proposed(self) -> list[tuple[CommandKind, bytes]]:
        """The kind and payload of each command in `entries`."""
        batches = [decode_batch_or_empty(entry.data) for entry in self.entries if entry.kind is EntryKind.NORMAL]
        commands = [command for batch in batches for group in batch for command in group.commands]
        return [(CommandKind(kind), payload) for _, kind, payload in commands]

    @property
    def barriers(self) -> int:
        """How many linearizable reads a quorum has confirmed for the test."""
        return self.node.measures.reads.count - self._earlier_barriers

    @property
    def pending(self) -> int:
        """How many commands, reads and questions about leases wait for their result."""
        return len(self.parts.requests._waiting)

    def hold(self) -> None:
        """Stop the driver, so that nothing is proposed, confirmed or applied. Requests still time out."""
        self.parts.runtime.driver.run = lambda **_: None

    def release(self) -> None:
        """Undo `hold`."""
        del self.parts.runtime.driver.run
        self.parts.turn_scheduler.schedule()

    @contextlib.contextmanager
    def failing(self, fault: Exception, *, commands: bool = True) -> Iterator[None]:
        """Let new linearizable reads fail with `fault`, and by default new commands too."""

        def fail(waiter: Any, *_: object, **__: object) -> None:
            asyncio.get_running_loop().call_soon(lambda: waiter.done() or waiter.set_exception(fault))

        names = ("read_with_waiter", "submit_with_waiter") if commands else ("read_with_waiter",)
        with mock.patch.multiple(self.parts.requests, **dict.fromkeys(names, fail)):
            yield


@contextlib.asynccontextmanager
async def serve(**settings: Any) -> AsyncIterator[Served]:
    """Run a cluster of one node, whose client port is a free one. Its peer port stays closed."""
    with tempfile.TemporaryDirectory() as directory:  # for the files of backups
        async with _serve(NodeConfig(name="n1", data_dir=Path(directory), **settings)) as served:
            yield served


@contextlib.asynccontextmanager
async def _serve(config: NodeConfig) -> AsyncIterator[Served]:
    storage = Storage(config, Disk(DirectoryIdentity(1)))
    tls = NodeTls(config)
    published = asyncio.Event()
    done = asyncio.Event()
    # The real `exit_fatal` would end the test's own process.
    exit_fatal = storage.exit_fatal = mock.Mock()
    node = assembly.Node(config, Environment.real(tls), storage, tls)
    node.on_published = published.set
    address = f"127.0.0.1:{await node.client_server.bind('127.0.0.1:0')}"

    async def run() -> None:
        with contextlib.closing(node):
            async with node.tasks.group:
                node.start()
                # An immediate campaign saves the wait for the election timeout.
                node.raft.campaign()
                await node.client_server.start()
                await done.wait()
                with mock.patch.multiple(assembly, SHUTDOWN_DELAY_S=0, SHUTDOWN_GRACE_S=0):
                    await node.stop()

    running = asyncio.create_task(run())
    try:
        await eventually(lambda: published.is_set() and not node.api.not_serving_reasons)
        # Tests want large answers, so the client's own limit is off.
        async with grpc.aio.insecure_channel(address, options=[("grpc.max_receive_message_length", -1)]) as channel:
            yield Served(node, address, channel)
    finally:
        done.set()
        await running
    exit_fatal.assert_not_called()


async def serve_three(virtual: Cluster, **settings: Any) -> list[Served]:
    """Start three nodes in virtual time, and return the leader n1 and its followers n2 and n3."""
    members = await virtual.start(3, **settings)
    [leader] = virtual.leaders()
    first = members[0].node.api
    if leader is not members[0]:
        await leader.call(leader.node.api.transfer_leadership(first.node_id, None))
    # Let the new leader commit its first entry, and answer the reads that wait for that entry.
    await asyncio.sleep(0.2)
    addresses = [(member, member.config.listen_client) for member in members]
    limits = Limits(keepalive_s=3600)
    return [Served(member.node, address, Channel(address, limits), member) for member, address in addresses]


async def lose_leader(three: list[Served], seconds: float) -> Served:
    """Freeze n1 and n3 for `seconds`, and return n2 as soon as it knows no leader."""
    for served in three[::2]:
        served.member.loop.stall(seconds)
    await eventually(lambda: not three[1].node.leader, timeout_s=seconds)
    return three[1]


def spy(owner: object, method: str, *errors: Exception) -> list[tuple[Any, ...]]:
    """Record the arguments of each call of a method of one node. The first calls raise `errors` instead, one each."""
    original, calls = getattr(owner, method), []

    def record(*arguments: Any) -> Any:
        calls.append(arguments)
        if len(calls) <= len(errors):
            raise errors[len(calls) - 1]
        return original(*arguments)

    setattr(owner, method, record)
    return calls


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
