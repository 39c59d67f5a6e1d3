"""Streams between nodes: what is sent on them, and what the log says of them.

`IncomingStreams` tracks the streams from peers. Its `is_receiving_message(peer)` is true if data has arrived since the
previous check without completing a message. A follower takes that for a sign of life from its leader.

A `Link` is the outgoing stream to one peer. `run` dials the peer's addresses in order, `send` queues a message, and
`flush` sends the queue as one batch. `Peers` owns the links, and `update` gives it the current members.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Coroutine
from typing import Any, cast

import grpc
import pytest
from h2.connection import H2Connection
from structlog.testing import capture_logs

from raftkv._pb.raft_pb2 import PeerBatch
from raftkv.common.backoff import Backoff
from raftkv.raft.messages import Append, Heartbeat
from raftkv.raft.types import Entry, EntryKind
from raftkv.replica.admission.check import PeerCaller
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import dial as rpc_dial
from raftkv.rpc.server import Handler, Server
from raftkv.server.peers import codec, link_log, links
from raftkv.server.peers.incoming import IncomingStreams
from raftkv.server.peers.links import Link, Peers
from tests.support.ports import own_port
from tests.support.waiting import eventually


def test_a_long_message_is_a_sign_of_life_while_it_arrives() -> None:
    streams = IncomingStreams()
    stream = cast("Any", FakeCall())
    assert not streams.is_receiving_message(2)
    caller = PeerCaller(2, Greeting())
    streams.opened(caller, stream)
    assert not streams.is_receiving_message(2), "nothing is known of what came before"
    assert not streams.is_receiving_message(2)
    stream.received_data_bytes += 1
    assert streams.is_receiving_message(2)
    stream.received_data_bytes += 1
    # The byte that has just arrived completes a message.
    streams.received(2, 10)
    assert not streams.is_receiving_message(2), "that was heard anyway"
    stream.received_data_bytes += 1
    streams.closed(caller)
    assert not streams.is_receiving_message(2)


async def test_each_part_of_a_message_is_a_sign_of_life_but_a_ping_is_not() -> None:
    """A leader that has stepped down goes on pinging. Its followers must time out all the same."""
    streams = IncomingStreams()
    calls = []
    client = H2Connection()
    client.initiate_connection()
    headers = {":method": "POST", ":scheme": "http", ":path": "/a/b", ":authority": "raftkv"}
    client.send_headers(1, [*headers.items(), ("content-type", "application/grpc")])
    ours, theirs = socket.socketpair()
    transport, connection = await asyncio.get_running_loop().connect_accepted_socket(
        lambda: Connection(on_call=calls.append), ours
    )

    def counts(data: bytes) -> bool:
        """Feed `data` to the real HTTP/2 connection, and return whether it counts as a sign of life."""
        connection.data_received(data)
        return streams.is_receiving_message(2)

    with theirs, contextlib.closing(transport):
        connection.data_received(client.data_to_send())
        streams.opened(PeerCaller(2, Greeting()), calls[0])
        assert not streams.is_receiving_message(2)
        # The frame has the first 1000 bytes of a gRPC message of 10,000 bytes.
        client.send_data(1, (10_000).to_bytes(5) + bytes(1000))
        frame = client.data_to_send()
        assert [counts(frame[:100]), counts(frame[100:-1]), counts(frame[-1:])] == [True] * 3
        client.ping(bytes(8))
        ping = client.data_to_send()
        assert [counts(ping), counts(ping[:-1]), counts(ping[-1:])] == [False] * 3


def test_a_stream_that_arrives_late_does_not_hide_the_one_in_use() -> None:
    streams = IncomingStreams()
    in_use = PeerCaller(2, Greeting())
    late = PeerCaller(2, Greeting())
    calls = {in_use: FakeCall(), late: FakeCall()}
    for caller, call in calls.items():
        streams.opened(caller, cast("Any", call))
    streams.cancel(late)
    streams.closed(late)
    assert [call.cancelled for call in calls.values()] == [False, True]
    assert streams.is_open(2)


class FakeCall:
    """A stream that accepts everything, or is blocked."""

    def __init__(self) -> None:
        self.sent: list[bytes] = []
        self.blocked = False
        self.cancelled = False
        self.received_data_bytes = 0

    def send(self, message: bytes) -> None:
        self.sent.append(message)

    def cancel(self) -> None:
        self.cancelled = True


class FakePeerHandler:
    """Stands in for the node that owns the links. It calls peer N "nN", and ignores all reports."""

    def name_of(self, peer: int) -> str:
        return f"n{peer}"

    def on_connected(self, peer: int) -> None:
        pass

    def on_stream_lost(self, peer: int) -> None:
        pass

    def on_refused(self, peer: int, refusal: GreetingRefusal) -> None:
        pass


def linked(peer: int) -> tuple[Link, FakeCall]:
    """Return a link that is connected to a fake stream, and that stream."""
    link, call = Link(peer, ["127.0.0.1:1"], lambda: (), cast("Any", FakePeerHandler())), FakeCall()
    link._call = cast("Any", call)
    return link, call


async def test_what_followers_in_step_get_is_encoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    encoded = []
    to_batch = codec.to_batch

    def noting(messages: Any) -> Any:
        encoded.append(list(messages))
        return to_batch(messages)

    monkeypatch.setattr(codec, "to_batch", noting)
    append = Append(3, 6, 3, (Entry(7, 3, EntryKind.NORMAL, b"x"),), 6)
    first, first_call = linked(2)
    second, second_call = linked(3)
    behind, behind_call = linked(4)
    first.send(append)
    second.send(append)
    behind.send(Heartbeat(3, 5, 1))
    behind.send(append)
    # The links share this cache of encoded batches.
    shared: dict[tuple[int, ...], bytes] = {}
    for link in (first, second, behind):
        link.flush(shared)
    assert len(encoded) == 2
    assert first_call.sent == second_call.sent
    assert len(first_call.sent) == 1
    received = codec.from_batch(PeerBatch.FromString(behind_call.sent[0]))
    assert received == [Heartbeat(3, 5, 1), append]


async def test_what_gathers_while_a_peer_does_not_read_leaves_as_one_message() -> None:
    link, call = linked(2)
    call.blocked = True
    for token in (1, 2, 3):
        link.send(Heartbeat(3, 5, token))
        link.flush({})
    assert call.sent == []
    call.blocked = False
    link.flush({})
    assert len(call.sent) == 1


async def test_a_peer_that_never_reads_has_its_stream_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(links, "OUTBOX_BYTES_MAX", 100)
    link, call = linked(2)
    call.blocked = True
    for token in range(10):
        link.send(Heartbeat(3, 5, token))
        link.flush({})
    assert call.cancelled
    link.send(Heartbeat(3, 5, 11))
    call.blocked = False
    link.flush({})
    assert call.sent == []


@pytest.mark.slow
async def test_the_log_names_the_peer_the_address_and_the_error_once(
    monkeypatch: pytest.MonkeyPatch, unknown_host: str
) -> None:
    """The peer has two addresses. One does not resolve, and on the other a server starts after a while."""
    monkeypatch.setattr(link_log, "UNREACHABLE_GRACE_S", 0.2)
    address = f"127.0.0.1:{own_port()}"

    async def take(call: Call) -> None:
        call.send_response_headers()
        await call.read()

    with capture_logs() as lines:
        link = Link(0xAB, [address, f"{unknown_host}:2380"], lambda: (), cast("Any", FakePeerHandler()))
        running = asyncio.create_task(link.run())
        async with asyncio.timeout(30):
            await eventually(lambda: len(lines) >= 2)
            # Further attempts fail meanwhile, and must add no lines.
            await asyncio.sleep(1)
            server = Server({links.STREAM_PATH: take})
            await server.bind(address)
            await server.start()
            await eventually(lambda: len(lines) >= 3)
        running.cancel()
        await asyncio.wait([running])
        server.close()
    told = {line["address"]: (line["event"], line["peer"], line["name"], line["reason"]) for line in lines[:2]}
    # The peer's ID 0xAB is 171.
    assert told[address] == ("peer_unreachable", "ab", "n171", "connection refused")
    assert told[f"{unknown_host}:2380"][3].startswith("name not found")
    assert lines[2]["event"] == "peer_connected"
    assert lines[2]["after"] == "peer_unreachable"
    assert lines[2]["since"] == lines[0]["since"]
    assert lines[2]["count"] > 3


async def refuse(call: Call) -> None:
    raise CallStatus(grpc.StatusCode.FAILED_PRECONDITION, "this is node 5, not 2")


async def drop(call: Call) -> None:
    call.cancel()


async def accept(call: Call) -> None:
    call.send_response_headers()
    await call.read()


@contextlib.asynccontextmanager
async def serving(handler: Handler) -> AsyncIterator[str]:
    """Serve the streams of peers; gives the address."""
    server = Server({links.STREAM_PATH: handler})
    try:
        port = await server.bind("127.0.0.1:0")
        await server.start()
        yield f"127.0.0.1:{port}"
    finally:
        server.close()


async def until_connected(link: Link) -> None:
    """Run the link until its stream is open."""
    running = asyncio.create_task(link.run())
    try:
        await eventually(lambda: link.is_connected)
    finally:
        running.cancel()
        await asyncio.wait([running])


@pytest.mark.parametrize("fail", [refuse, drop])
async def test_after_an_address_that_ends_the_stream_the_next_one_is_tried(fail: Handler) -> None:
    """Another program may listen at one of the peer's addresses, or a proxy without a node behind it."""
    async with serving(fail) as wrong, serving(accept) as right:
        link = Link(2, [wrong, right], lambda: (), cast("Any", FakePeerHandler()))
        await until_connected(link)
    assert link.addresses == [right, wrong]


async def test_each_refusal_is_reported_also_after_the_peer_has_accepted_a_stream() -> None:
    """A new member may be refused by a peer that lags, then accepted, and refused again once it is removed."""
    events: list[str] = []
    accepted = asyncio.Event()
    refused_again = asyncio.Event()

    class Reports(FakePeerHandler):
        def on_connected(self, peer: int) -> None:
            events.append("accepted")
            accepted.set()

        def on_refused(self, peer: int, refusal: GreetingRefusal) -> None:
            events.append(refusal.reason)
            if accepted.is_set():
                refused_again.set()

    async def serve(call: Call) -> None:
        """Refuse the first stream, accept the second and break it, and refuse all later ones."""
        if events != ["node 1 is no member"]:
            raise CallStatus(grpc.StatusCode.FAILED_PRECONDITION, "node 1 is no member")
        call.send_response_headers()
        await accepted.wait()
        call.cancel()

    async with serving(serve) as address:
        running = asyncio.create_task(Link(2, [address], lambda: (), cast("Any", Reports())).run())
        try:
            async with asyncio.timeout(10):
                await refused_again.wait()
        finally:
            running.cancel()
            await asyncio.wait([running])
    assert events[:3] == ["node 1 is no member", "accepted", "node 1 is no member"]


async def test_a_removed_member_still_gets_what_is_sent_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader tells it of the commit of its removal after the membership has changed."""
    monkeypatch.setattr(links, "CLOSE_AFTER_REMOVAL_S", 0.1)
    received = asyncio.Event()
    ended = asyncio.Event()

    async def take(call: Call) -> None:
        call.send_response_headers()
        try:
            await call.read()
            received.set()
            await call.read()
        finally:
            ended.set()

    class GreetingHandler(FakePeerHandler):
        def greeting(self, peer: int, *, with_snapshot: bool) -> Greeting:
            return Greeting()

    async with serving(take) as address, asyncio.timeout(10):
        peers = Peers(1, 7, rpc_dial)
        peers.handler = cast("Any", GreetingHandler())
        tasks: list[asyncio.Task[None]] = []

        def spawn(coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
            tasks.append(asyncio.create_task(coroutine, name=name))
            return tasks[-1]

        peers.update(spawn, {2: [address]})
        await eventually(lambda: peers.is_connected(2))
        peers.update(spawn, {})
        # The member returns and is removed once more, which must reuse its link.
        peers.update(spawn, {2: [address]})
        peers.update(spawn, {})
        peers.send(2, Heartbeat(3, 5, 1))
        peers.flush()
        await received.wait()
        await ended.wait()
        await asyncio.wait(tasks)
    assert len(tasks) == 1
    assert not peers.has_link(2)


async def test_a_peer_that_was_unreachable_is_dialled_when_it_announces_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    """The link would retry only after an hour, but `prefer` makes it dial the announced address at once."""
    monkeypatch.setattr(links, "RECONNECT_BACKOFF", Backoff(3600, 3600))
    dialled = []

    async def dial(at: str, timeout_s: float) -> Connection:
        dialled.append(at)
        raise ConnectionRefusedError

    peers = Peers(1, 7, dial)
    peers.handler = cast("Any", FakePeerHandler())
    async with asyncio.TaskGroup() as group:
        peers.update(lambda coroutine, name: group.create_task(coroutine), {2: ["old:1"]})
        await eventually(lambda: dialled)
        peers.prefer(2, "new:1")
        await eventually(lambda: len(dialled) > 1)
        monkeypatch.setattr(links, "CLOSE_AFTER_REMOVAL_S", 0.01)
        peers.update(lambda coroutine, name: group.create_task(coroutine), {})
    assert dialled == ["old:1", "new:1"]


@pytest.mark.parametrize("works", [False, True])
async def test_an_address_that_is_preferred_during_an_attempt_is_the_next_one(works: bool) -> None:
    """The peer announces "new:1" while "old:1" is being dialled, which either `works` or is refused.

    An address that works moves to the front, and one that fails moves to the end.
    """
    dialled = []

    async def dial(at: str, timeout_s: float) -> Connection:
        dialled.append(at)
        if len(dialled) == 1:
            link.prefer(["new:1"])
            if not works:
                raise ConnectionRefusedError
        return await rpc_dial(address, timeout_s)

    link = Link(2, ["old:1", "older:1"], lambda: (), cast("Any", FakePeerHandler()), dial)
    async with serving(accept) as address:
        await until_connected(link)
    if works:
        assert dialled == ["old:1"]
        assert link.addresses == ["old:1", "new:1", "older:1"]
    else:
        assert dialled == ["old:1", "new:1"]
        assert link.addresses == ["new:1", "older:1", "old:1"]


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (OSError(113, "Connect call failed ('10.0.0.1', 1)"), "no route to host"),
        (TimeoutError("timed out after 1 s"), "timed out after 1 s"),
        (TimeoutError(), "timed out"),
        (OSError("'..' is not a valid host name"), "'..' is not a valid host name"),
    ],
)
def test_errors_have_plain_reasons(fault: OSError, reason: str) -> None:
    assert link_log.describe_connection_error(fault) == reason
