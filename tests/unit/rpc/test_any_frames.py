"""raftkv's HTTP/2 `Connection`, as a server and as a client, handles frames of any order and size.

The connection is real, but has no socket: `Peer` passes it bytes, and reads its output from the fake transport `Wire`.
Each seed is one run, and a failure names it.

`head(ECHO)` and `RESPONSE` are the headers of a gRPC request and response. `message(n)` is a gRPC message of n zero
bytes, and `raw(type, flags, stream, payload)` is any frame. `ERRORS` pairs frames that RFC 9113 treats as errors of the
whole connection with their error codes.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from h2.errors import ErrorCodes
from hpack.hpack import Encoder
from hyperframe.frame import (
    ContinuationFrame,
    DataFrame,
    Frame,
    GoAwayFrame,
    HeadersFrame,
    PingFrame,
    PriorityFrame,
    RstStreamFrame,
    SettingsFrame,
    WindowUpdateFrame,
)

from raftkv.rpc.budget import IterationBudget
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import Connection
from raftkv.rpc.held_calls import CallBudgets
from tests.unit.rpc.raw_client import ECHO, Wire, head, message
from tests.unit.rpc.raw_frames import ERRORS, LIMITS, PREFACE, RESPONSE, raw

RUNS = 60


class Peer:
    """The other end of the connection under test. If `is_client` is set, that connection is the server.

    `calls` lists the connection's own `Call` objects, whose `final_status` is None until they end. With `holds_calls`,
    the server starts about one call per iteration of the event loop, and holds back the frames of the others.
    """

    def __init__(self, rng: random.Random, is_client: bool, holds_calls: bool = False) -> None:
        self.rng = rng
        self.calls: list[Call] = []
        self.encoder = Encoder()
        self.wire = Wire()
        self.connection = Connection(LIMITS, on_call=self._serve if is_client else None)
        if holds_calls:
            budgets = CallBudgets()
            budgets.shared = budgets.reserve = IterationBudget(1)
            self.connection.limit_new_calls(budgets)
        self.connection.connection_made(self.wire)
        self.is_client = is_client
        self.receive((PREFACE if is_client else b"") + SettingsFrame(0).serialize())
        self.next_id = 1
        # These are the streams on which this end may still send.
        self.open: set[int] = set()
        # If this end is the server, these are the streams whose response headers it has sent.
        self.headed: set[int] = set()

    def _serve(self, call: Call) -> None:
        """Echo each message at once. A message of a single byte ends the call, even if the client still sends."""

        def answer(request: bytes) -> None:
            call.send(request)
            if len(request) == 1:
                call.close(CallStatus(grpc.StatusCode.OK))

        self.calls.append(call)
        call.send_response_headers()
        call.set_message_handler(answer)

    def receive(self, data: bytes) -> None:
        """Pass `data` to the connection, in pieces of random sizes."""
        while data and not self.wire.closed:
            size = self.rng.choice((1, 9, 100, 10_000, len(data)))
            self.connection.data_received(data[:size])
            data = data[size:]

    def begin(self) -> int:
        """Start a call from whichever end is the client, and return its stream id."""
        number = self.next_id
        self.next_id = self.next_id + 2
        self.open.add(number)
        if self.is_client:
            self.receive(b"".join(self.headers(number, head(ECHO, *self.metadata()))))
        else:
            self.calls.append(self.connection.open(ECHO, ()))
            assert self.calls[-1].final_status is None
        return number

    def metadata(self) -> list[tuple[str, str]]:
        """Return up to three random headers."""
        sizes = [self.rng.choice((0, 5, 500)) for _ in range(self.rng.randrange(4))]
        return [(f"x-{self.rng.randrange(9)}", "y" * size) for size in sizes]

    def headers(self, number: int, pairs: Any, *flags: str) -> Iterator[bytes]:
        """Yield a block of headers, in one frame or in two."""
        block = self.encoder.encode(pairs)
        cut = self.rng.randrange(len(block) + 1) if self.rng.random() < 0.3 else len(block)
        if cut == len(block):
            yield HeadersFrame(number, block, flags=[*flags, "END_HEADERS"]).serialize()
        else:
            yield HeadersFrame(number, block[:cut], flags=flags).serialize()
            yield ContinuationFrame(number, block[cut:], flags=["END_HEADERS"]).serialize()

    def data(self, number: int, data: bytes, *flags: str) -> bytes:
        """Return a DATA frame, which is sometimes padded."""
        padding = self.rng.choice((0, 0, 0, 7))
        return DataFrame(number, data, pad_length=padding, flags=[*flags, *["PADDED"] * bool(padding)]).serialize()

    def valid(self) -> None:
        """Send random frames that the RFC allows now."""
        rng = self.rng
        if not self.open or rng.random() < 0.2:
            self.begin()
        number = rng.choice(sorted(self.open))
        if not self.is_client and number not in self.headed:
            if rng.random() < 0.2:
                self.receive(b"".join(self.headers(number, [(":status", "103")])))
            self.receive(b"".join(self.headers(number, [*RESPONSE, *self.metadata()])))
            self.headed.add(number)
        # This stream may be closed already.
        gone = rng.randrange(1, self.next_id, 2)
        text = message(rng.choice((0, 1, 300, 9000)))
        cut = rng.randrange(len(text))
        kind = rng.randrange(12)
        if kind < 4:
            self.receive(self.data(number, text[:cut]) + self.data(number, text[cut:]))
        elif kind == 4:
            self.open.remove(number)
            self.receive(self.data(number, text, *["END_STREAM"] * self.is_client) + self.end(number))
        elif kind == 5:
            self.open.remove(number)
            self.receive(RstStreamFrame(number, error_code=rng.choice((0, 7, 8, 99))).serialize())
        elif kind == 6:
            self.receive(PingFrame(0, b"12345678", flags=rng.choice(([], ["ACK"]))).serialize())
        elif kind == 7:
            # The settings are the header table size, the limit on streams, the initial window, and an unknown one.
            settings = {rng.choice((1, 3, 4, 99)): rng.choice((1000, 4096, 70_000))}
            self.receive(SettingsFrame(0, settings=settings).serialize())
        elif kind == 8:
            self.receive(WindowUpdateFrame(rng.choice((0, gone)), window_increment=rng.randrange(1, 9999)).serialize())
        elif kind == 9:
            self.receive(PriorityFrame(gone, depends_on=gone + 2).serialize())
        elif kind == 10:
            # A frame of an unknown type must be ignored.
            self.receive(raw(0xBB, 0, rng.choice((0, gone)), b"any"))
        elif not self.is_client:
            # The client cancels a call, but this end does not notice and may still send on its stream.
            rng.choice(self.calls).cancel()
        else:
            self.receive(GoAwayFrame(0, last_stream_id=0, error_code=rng.choice((0, 99))).serialize())

    def end(self, number: int) -> bytes:
        """Return the trailers that end a response. A request needs none, because its last DATA frame ends it."""
        if self.is_client:
            return b""
        return b"".join(self.headers(number, [("grpc-status", "0"), *self.metadata()], "END_STREAM"))

    async def frames(self) -> list[Frame]:
        """Wait until all held calls have started, and return the frames that the connection has sent since the last
        time.
        """
        held = self.connection._reader.held_calls
        while held is not None and held.frames:  # noqa: ASYNC110 - each round begins some
            await asyncio.sleep(0)
        # The connection writes its output in the next iteration of the event loop.
        await asyncio.sleep(0)
        data = memoryview(bytes(self.wire.written).removeprefix(PREFACE))
        self.wire.written.clear()
        found = []
        while data:
            frame, length = Frame.parse_frame_header(data[:9])
            frame.parse_body(data[9 : 9 + length])
            found.append(frame)
            data = data[9 + length :]
        return found

    async def check_alive(self) -> None:
        """Check that a new call still works. Then abort the connection, and check that this ends all calls."""
        assert not self.wire.closed, self.connection.failure_reason
        # Make the flow-control windows large enough for the answer. Setting 4 is the initial window of a stream.
        self.receive(SettingsFrame(0, settings={4: 70_000}).serialize())
        self.receive(WindowUpdateFrame(0, window_increment=1 << 20).serialize())
        await self.frames()
        number = self.begin()
        if self.is_client:
            self.receive(self.data(number, message(5)))
            frames = await self.frames()
            sent = [each.data for each in frames if isinstance(each, DataFrame) and each.stream_id == number]
            assert b"".join(sent) == message(5)
        else:
            self.receive(b"".join(self.headers(number, RESPONSE)) + self.data(number, message(5)))
            assert await self.calls[-1].read() == bytes(5)
        self.connection.abort("the run has ended")
        assert all(call.final_status is not None for call in self.calls)


@pytest.fixture(params=["client", "held client", "server"])
def peer_of(request: pytest.FixtureRequest) -> Callable[[int], Peer]:
    """A function that makes a `Peer` from a seed. The parameter is the role that the peer plays."""
    return lambda seed: Peer(random.Random(seed), "client" in request.param, "held" in request.param)


async def test_what_is_allowed_never_ends_the_connection(peer_of: Callable[[int], Peer]) -> None:
    for seed in range(RUNS):
        peer = peer_of(seed)
        try:
            for _ in range(peer.rng.randrange(40)):
                peer.valid()
            await peer.check_alive()
        except BaseException as fault:
            fault.add_note(f"seed {seed}")
            raise


def _error_in(peer: Peer, number: int) -> bytes:
    """Return a frame that is an error of only the open stream `number`."""
    if peer.rng.random() < 0.5:
        # The stream's window would exceed 2^31 - 1.
        return WindowUpdateFrame(number, window_increment=(1 << 31) - 1).serialize()
    # These trailers lack END_STREAM.
    return b"".join(peer.headers(number, [("x", "y")]))


async def test_an_error_in_a_call_ends_only_this_call(peer_of: Callable[[int], Peer]) -> None:
    """Of two open calls, only the one that gets a bad frame is reset, and the connection goes on."""
    for seed in range(RUNS):
        peer = peer_of(seed)
        try:
            for _ in range(peer.rng.randrange(10)):
                peer.valid()
            other = peer.begin()
            number = peer.begin()
            if not peer.is_client:
                for each in (other, number):
                    peer.receive(b"".join(peer.headers(each, RESPONSE)) + peer.data(each, message(1)))
            await peer.frames()
            broken = peer.calls[-1]
            whole = peer.calls[-2]
            peer.receive(_error_in(peer, number))
            resets = [each.stream_id for each in await peer.frames() if isinstance(each, RstStreamFrame)]
            assert resets == [number]
            assert broken.final_status is not None
            assert whole.final_status is None
            await peer.check_alive()
        except BaseException as fault:
            fault.add_note(f"seed {seed}")
            raise


@pytest.mark.parametrize(("sent", "code"), ERRORS)
async def test_an_error_of_the_connection_ends_it_with_its_code(
    peer_of: Callable[[int], Peer], sent: bytes, code: ErrorCodes
) -> None:
    for seed in range(5):
        peer = peer_of(seed)
        peer.begin()
        for _ in range(seed):
            peer.valid()
        await peer.frames()
        peer.receive(sent)
        goaways = [each for each in await peer.frames() if isinstance(each, GoAwayFrame)]
        assert [each.error_code for each in goaways] == [code], peer.connection.failure_reason
        assert peer.wire.closed
        assert all(call.final_status is not None for call in peer.calls)
        peer.connection.connection_lost(None)


async def test_a_client_takes_no_message_before_the_response_headers() -> None:
    """A server's DATA frame before its headers ends the call, and the message is not delivered."""
    peer = Peer(random.Random(1), is_client=False)
    received = list[bytes]()
    number = peer.begin()
    peer.calls[0].set_message_handler(received.append)
    peer.receive(DataFrame(number, message(5)).serialize())
    assert received == []
    assert peer.calls[0].final_status is not None
    peer.connection.connection_lost(None)


@pytest.mark.parametrize(
    "frame",
    [raw(0x0C, 0, 0, b"\0\x10http://localhost"), raw(0x10, 0, 0, b"\0\0\0\1u=3")],
    ids=["ORIGIN", "PRIORITY_UPDATE"],
)
async def test_an_extension_that_only_hyperframe_knows_is_ignored(peer_of: Callable[[int], Peer], frame: bytes) -> None:
    """The connection survives extension frames that the frame parser may know, but that h2 does not handle."""
    peer = peer_of(0)
    peer.receive(frame)
    await peer.check_alive()
