"""A minimal HTTP/2 client for the benchmark `overload`, which sends each put as a unary gRPC call.

A complete Python client needs more CPU time per call than the node. Calls would then queue in the load generator, and
the benchmark would measure that queue. This client omits flow control: its few small requests never fill a window.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterator

from hyperframe.frame import DataFrame, GoAwayFrame, HeadersFrame, PingFrame, SettingsFrame, WindowUpdateFrame

from raftkv.rpc.frames import END_HEADERS, END_STREAM, frame_header
from raftkv.rpc.header_codec import HeaderDecoder, HeaderEncoder
from raftkv.rpc.trailers import RETRY_AFTER_TRAILER

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + SettingsFrame().serialize() + WindowUpdateFrame(0, 1 << 30).serialize()
FRAME_HEADER_BYTES = 9
ACK = 1
HEADERS = {
    ":method": "POST",
    ":scheme": "http",
    ":path": "/etcdserverpb.KV/Put",
    ":authority": "raftkv",
    "te": "trailers",
    "content-type": "application/grpc",
}


async def run_callers(
    endpoint: str,
    callers: int,
    payloads: Iterator[bytes],
    wait_for_start: Callable[[], Awaitable[None]],
    on_response: Callable[[float, bool], None],
    delay_factor: float,
) -> None:
    """Run callers on one connection until cancelled. Each repeats its put, and waits after a refusal.

    Args:
        wait_for_start: awaited once the node has accepted the connection. The callers start when it returns.
        on_response: called with the monotonic time at which the put was sent, and whether the put was refused.
        delay_factor: multiplies the retry delay that the node asks for.
    """
    reader, writer = await asyncio.open_connection(*endpoint.split(":"))
    encoder, decoder, stream_ids = HeaderEncoder(), HeaderDecoder(), itertools.count(1, 2)
    sent_at: dict[int, float] = {}  # by stream id

    def send_puts(count: int) -> None:
        frames = []
        for stream_id in itertools.islice(stream_ids, count):
            block, payload = encoder.encode(HEADERS.items()), next(payloads)
            message = len(payload).to_bytes(5) + payload  # gRPC's prefix: no compression, and the length
            frames += frame_header(len(block), HeadersFrame.type, END_HEADERS, stream_id), block
            frames += frame_header(len(message), DataFrame.type, END_STREAM, stream_id), message
            sent_at[stream_id] = time.monotonic()
        if not writer.is_closing():
            writer.write(b"".join(frames))

    writer.write(PREFACE)
    try:
        buffer = bytearray(await reader.read(1 << 16))  # gRPC clients also wait for the node's settings
        await wait_for_start()
        send_puts(callers)
        while data := await reader.read(1 << 16):
            buffer += data
            served_count = 0
            for kind, flags, stream_id, body in pop_frames(buffer):
                assert kind != GoAwayFrame.type, body
                if kind == HeadersFrame.type:
                    headers = dict(decoder.decode(body, raw=True))
                    if headers.get(b"grpc-status") == b"0":
                        on_response(sent_at.pop(stream_id), False)
                        served_count += 1
                    elif flags & END_STREAM:
                        retry_after_ms = headers.get(RETRY_AFTER_TRAILER.encode())
                        assert retry_after_ms, headers
                        on_response(sent_at.pop(stream_id), True)
                        asyncio.get_running_loop().call_later(delay_factor * int(retry_after_ms) / 1000, send_puts, 1)
                elif kind == PingFrame.type:
                    writer.write(frame_header(len(body), kind, ACK, 0) + body)
                elif kind == SettingsFrame.type and not flags & ACK:
                    writer.write(frame_header(0, kind, ACK, 0))
            send_puts(served_count)
        raise ConnectionError("the node has closed the connection")
    finally:
        writer.transport.abort()


def pop_frames(buffer: bytearray) -> Iterator[tuple[int, int, int, bytes]]:
    """Remove the complete frames from `buffer`, and yield each as (type, flags, stream id, body)."""
    while len(buffer) >= (end := FRAME_HEADER_BYTES + int.from_bytes(buffer[:3])):
        yield buffer[3], buffer[4], int.from_bytes(buffer[5:FRAME_HEADER_BYTES]), bytes(buffer[FRAME_HEADER_BYTES:end])
        del buffer[:end]
