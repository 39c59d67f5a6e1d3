"""The fast paths that bypass the h2 and hpack libraries must behave like the libraries themselves.

Most tests run the same input with the fast paths and without them, and compare all that either side can observe. On the
fast path, a unary call has a cheap `LightStream` instead of h2's stream object.

The server's `Connection` is real, but writes to `Wire`, a fake transport. `head(ECHO)` is the headers of a gRPC
request, `message(n)` is a gRPC message of n zero bytes, and `raw(type, flags, stream, payload)` is any frame.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from typing import Any

import hpack
import pytest
from h2 import events
from h2.connection import H2Connection
from h2.settings import SettingCodes

from raftkv.rpc.budget import IterationBudget
from raftkv.rpc.call import Call
from raftkv.rpc.connection import Connection
from raftkv.rpc.frames import WINDOW_UPDATE
from raftkv.rpc.header_codec import HeaderDecoder
from raftkv.rpc.held_calls import CallBudgets
from raftkv.rpc.http2 import Http2
from raftkv.rpc.light_stream import LightStream
from raftkv.rpc.limits import Limits
from tests.unit.rpc.raw_client import ECHO, Wire, head, message
from tests.unit.rpc.raw_frames import raw

LIMITS = Limits(calls_max=6, keepalive_s=600, window_bytes=1 << 16, call_window_bytes=1 << 16)


class Conversation:
    """A seeded exchange with a server connection. The client is plain h2, which raises on any protocol violation.

    With `holds_calls`, the server starts about one call per iteration of the event loop, and holds back the others.
    """

    def __init__(self, seed: int, *, uses_shortcuts: bool, holds_calls: bool = False) -> None:
        self.rng = random.Random(seed)
        self.calls: list[Call] = []
        # This records what either side has seen, by stream id.
        self.observations: dict[int, list[Any]] = defaultdict(list)
        self.wire = Wire()
        self.server = Connection(LIMITS, on_call=self._on_call)
        if not uses_shortcuts:
            self.server._reader.fast_path = None
            self.server._reader.read = self.server._reader.split
            self.server.send_message = lambda call, message: False
            self.server._h2.decoder = hpack.Decoder()
        if holds_calls:
            budgets = CallBudgets()
            budgets.shared = budgets.reserve = IterationBudget(1)
            self.server.limit_new_calls(budgets)
        self.server.connection_made(self.wire)
        self.client = H2Connection()
        self.client.initiate_connection()

    def _on_call(self, call: Call) -> None:
        self.calls.append(call)
        self.observations[call.stream_id].append(dict(call.headers))
        call.set_message_handler(self.observations[call.stream_id].append)

    async def exchange(self) -> None:
        """Deliver bytes in both directions until neither side has anything to send."""
        while (data := self.client.data_to_send()) or self.wire.written:
            cut = len(data) // 3
            self.server.data_received(data[:cut])
            self.server.data_received(data[cut:])
            held = self.server._reader.held_calls
            while held is not None and held.frames:  # noqa: ASYNC110 - each iteration starts some calls
                await asyncio.sleep(0)
            output, self.wire.written = bytes(self.wire.written), bytearray()
            for event in self.client.receive_data(output):
                # Join consecutive data, because the boundaries of frames depend on the window at the time of sending.
                if isinstance(event, events.DataReceived):
                    seen = self.observations[event.stream_id]
                    seen.append((seen.pop() if type(seen[-1]) is bytearray else bytearray()) + event.data)
                # Ignore window updates, because the two paths send them at different thresholds.
                elif not isinstance(event, events.WindowUpdated):
                    fields = [getattr(event, name, None) for name in ("headers", "error_code", "ping_data")]
                    self.observations[getattr(event, "stream_id", 0)].append((type(event), *fields))

    def send_request(self) -> None:
        """Queue a request with random headers, framing and padding. Some are invalid or stay incomplete."""
        rng = self.rng
        client = self.client
        stream_id = client.get_next_available_stream_id()
        request = message(rng.choice((0, 10, 4000)))
        timeout = ("grpc-timeout", f"{rng.randrange(1, 9999)}m")
        extra_headers = rng.choice(
            (
                [],
                [],
                [timeout],
                [hpack.NeverIndexedHeaderTuple(*timeout)],
                [("content-length", str(len(request) + rng.randrange(2))), timeout],
                [("content-type", "text/plain"), timeout],
            )
        )
        client.send_headers(stream_id, head(ECHO, *extra_headers))
        if extra_headers[:1] == [("content-type", "text/plain")]:
            # The server rejects this request without reading a body.
            return
        # gRPC's C core sends such window updates with a request.
        if rng.random() < 0.5:
            client.increment_flow_control_window(5, stream_id)
            client.increment_flow_control_window(5)
        cut = rng.choice((0, 0, 3, len(request)))
        if cut:
            client.send_data(stream_id, request[:cut])
        padding = rng.choice((None, None, None, 7))
        client.send_data(stream_id, request[cut:], end_stream=rng.random() < 0.9, pad_length=padding)

    def take_random_step(self) -> None:
        """Start new calls if few are open. Otherwise let the client or the server do something to a random call."""
        rng, client = self.rng, self.client
        open_calls = list(self.server._calls.values())
        if len(open_calls) < 2:
            for _ in range(rng.randrange(1, 5)):
                self.send_request()
            return
        call = rng.choice(open_calls)
        match rng.randrange(14):
            case 0:
                client.reset_stream(call.stream_id)
            case 1:
                call.cancel()
            case 2:
                client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: rng.choice((14, 15, 65_535, 65_535))})
            case 3:
                client.increment_flow_control_window(rng.choice((1, 30_000)), rng.choice((None, call.stream_id)))
            case 4:
                client.ping(rng.randbytes(8))
            case 5 | 6:
                call.send_response_headers()
                call.send(rng.randbytes(rng.choice((0, 9, 10, 16_379, 16_380))))
            # With its prefix, a response of 16,379 bytes exactly fills a frame.
            case _:
                call.respond(rng.randbytes(rng.choice((0, 10, 10, 16_379, 16_380))))

    async def run(self) -> dict[int, list[Any]]:
        """Take 60 random steps, check the server's accounts of streams and windows, and return the observations."""
        for _ in range(60):
            await self.exchange()
            self.take_random_step()
        await self.exchange()
        assert not self.wire.closed, self.server.failure_reason
        assert {id for id, stream in self.server._h2.streams.items() if stream.open} == set(self.server._calls)
        assert self.server._h2.outbound_flow_control_window == self.client.inbound_flow_control_window
        assert self.server._unacked_bytes == 0
        for call in self.calls:
            self.observations[call.stream_id].append(
                (str(call.final_status), call.has_response_headers, call.remote_closed)
            )
        self.server.abort("the test has finished")
        return self.observations


async def test_unary_calls_behave_as_with_plain_h2(monkeypatch: pytest.MonkeyPatch) -> None:
    close_light_stream = Http2.close_light_stream
    fast_responses = []

    def record_fast_response(*arguments: Any) -> bytes:
        if frames := close_light_stream(*arguments):
            fast_responses.append(frames)
        return frames

    monkeypatch.setattr(Http2, "close_light_stream", record_fast_response)
    for seed in range(16):
        expected = await Conversation(seed, uses_shortcuts=False).run()
        actual = await Conversation(seed, uses_shortcuts=True, holds_calls=seed % 2 == 1).run()
        assert actual == expected, f"seed {seed}"
    # The comparison means something only if the fast path was taken, here more than once per seed on average.
    assert len(fast_responses) > 16


async def conversation_with_open_call(*, uses_shortcuts: bool) -> Conversation:
    """Return a conversation in which stream 1 has sent its headers, and the server may send 10 bytes on it."""
    conversation = Conversation(0, uses_shortcuts=uses_shortcuts)
    conversation.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 10})
    conversation.client.send_headers(1, head(ECHO))
    await conversation.exchange()
    return conversation


async def test_window_updates_leave_a_unary_call_on_its_light_stream() -> None:
    """A window update grows the stream's window from 10 to 15 bytes, without moving the call off the fast path."""
    conversation = await conversation_with_open_call(uses_shortcuts=True)
    conversation.client.increment_flow_control_window(5, 1)
    conversation.client.send_data(1, message(3), end_stream=True)
    await conversation.exchange()
    stream = conversation.server._h2.streams[1]
    assert isinstance(stream, LightStream)
    assert stream.outbound_flow_control_window == 15
    conversation.server.abort("the test has finished")


@pytest.mark.parametrize(("stream_id", "window"), [(0, 65_535), (1, 10), (3, 0)])
async def test_window_updates_at_the_limits_are_treated_as_by_plain_h2(stream_id: int, window: int) -> None:
    """Malformed, zero, maximal and overflowing window updates have the same effects on both paths.

    The update is for the connection (0), the open stream 1, or the unopened stream 3. `window` is its size beforehand.
    """
    increments = (0, 1, (1 << 31) - 1 - window, (1 << 31) - window, (1 << 31) + 1)
    for payload in (b"", b"\0\0\1", b"\0\0\0\0\1", *(increment.to_bytes(4) for increment in increments)):
        outcomes = []
        for uses_shortcuts in (False, True):
            conversation = await conversation_with_open_call(uses_shortcuts=uses_shortcuts)
            server = conversation.server
            server.data_received(raw(WINDOW_UPDATE, 0, stream_id, payload))
            windows = [owner.outbound_flow_control_window for owner in (server._h2, server._h2.streams[1])]
            outcomes.append((windows, bytes(conversation.wire.written), str(conversation.calls[0].final_status)))
            server.abort("the test has finished")
        assert outcomes[0] == outcomes[1], payload


def decode_or_none(decoder: hpack.Decoder, block: bytes) -> list[Any] | None:
    try:
        return list(decoder.decode(block, raw=True))
    except hpack.HPACKError:
        return None


@pytest.mark.parametrize("seed", range(3))
def test_short_blocks_decode_as_with_plain_hpack(seed: int) -> None:
    """raftkv's own decoder for short header blocks gives the library's results, errors and dynamic table."""
    rng = random.Random(seed)
    encoder = hpack.Encoder()
    ours = HeaderDecoder()
    reference = hpack.Decoder()
    # These blocks fill the dynamic table, so that some indexes need two bytes.
    for _ in range(300):
        # The third element says whether the header must never be indexed.
        timeout = ("grpc-timeout", f"{rng.randrange(200)}m", rng.random() < 0.3)
        block = encoder.encode([*head(ECHO), timeout], huffman=rng.random() < 0.5)
        assert ours.decode(block, raw=True) == reference.decode(block, raw=True)
    # After a valid first field, try every byte as the start of a second field.
    for first_byte in range(256):
        block = b"\x82" + bytes([first_byte]) + rng.choice((b"", b"\x01a", b"\x01a\x01b", rng.randbytes(3)))
        assert decode_or_none(ours, block) == decode_or_none(reference, block), block
        assert ours.header_table.dynamic_entries == reference.header_table.dynamic_entries
