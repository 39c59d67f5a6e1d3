"""Unary puts and gets over one HTTP/2 connection, without retries, deadlines or routing.

A complete Python client needs more CPU time for such a call than a node does, so raftkv and etcd would both show the
client's rate. This one fits the workloads of `raftkv bench`.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import cast

from hyperframe.frame import DataFrame, HeadersFrame, PingFrame, RstStreamFrame, SettingsFrame, WindowUpdateFrame

from raftkv._pb.kv_pb2 import PutRequest, RangeRequest, RangeResponse
from raftkv.rpc.frames import END_HEADERS, END_STREAM, frame_header
from raftkv.rpc.header_codec import HeaderDecoder, HeaderEncoder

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
DEFAULT_WINDOW, FRAME_BYTES_MAX = 65_535, 16_384  # HTTP/2's
WINDOW_STEP = 1 << 24  # what a response may take, and how often the connection's window is refilled
PUT, RANGE = (tuple((HEADERS | {":path": f"/etcdserverpb.KV/{name}"}).items()) for name in ("Put", "Range"))


def pop_frames(buffer: bytearray) -> Iterator[tuple[int, int, int, bytes]]:
    """Remove the complete frames from `buffer`, and yield each as (type, flags, stream id, body)."""
    while len(buffer) >= (end := FRAME_HEADER_BYTES + int.from_bytes(buffer[:3])):
        yield buffer[3], buffer[4], int.from_bytes(buffer[5:FRAME_HEADER_BYTES]), bytes(buffer[FRAME_HEADER_BYTES:end])
        del buffer[:end]


class CallFailed(Exception):
    """The node has answered with an error."""


@dataclass(slots=True)
class _Call:
    done: asyncio.Future[bytes]
    unsent: memoryview
    credit: int = 0  # what the node has added to the stream's window, less what was sent
    received: list[bytes] = field(default_factory=list)


class BareClient(asyncio.Protocol):
    """Make one with `connect`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._encoder, self._decoder, self._stream_ids = HeaderEncoder(), HeaderDecoder(), itertools.count(1, 2)
        self._calls: dict[int, _Call] = {}  # by stream id
        self._sending: dict[int, _Call] = {}  # those that have unsent bytes
        self._window = self._stream_window = DEFAULT_WINDOW
        self._input, self._received_bytes = bytearray(), 0
        self._output: list[bytes | memoryview] = []

    @classmethod
    async def connect(cls, endpoint: str) -> BareClient:
        host, port = endpoint.rsplit(":", 1)
        return (await asyncio.get_running_loop().create_connection(cls, host, int(port)))[1]

    def close(self) -> None:
        self._transport.abort()

    async def put(self, key: bytes, value: bytes) -> bytes:
        return await self._call(PUT, PutRequest(key=key, value=value).SerializeToString())

    async def get(self, key: bytes, *, serializable: bool = False) -> bytes | None:
        request = RangeRequest(key=key, serializable=serializable).SerializeToString()
        found = RangeResponse.FromString(await self._call(RANGE, request)).kvs
        return found[0].value if found else None

    def _call(self, headers: tuple[tuple[str, str], ...], request: bytes) -> asyncio.Future[bytes]:
        if self._transport.is_closing():
            raise ConnectionError("the connection is closed")
        stream_id = next(self._stream_ids)
        call = _Call(self._loop.create_future(), memoryview(len(request).to_bytes(5) + request))  # gRPC's prefix
        self._calls[stream_id] = self._sending[stream_id] = call
        if not self._output:
            self._loop.call_soon(self._flush)
        self._add_frame(HeadersFrame.type, END_HEADERS, stream_id, self._encoder.encode(headers))
        return call.done

    def _add_frame(self, kind: int, flags: int, stream_id: int, body: bytes | memoryview) -> None:
        self._output += frame_header(len(body), kind, flags, stream_id), body

    def _flush(self) -> None:
        for stream_id, call in list(self._sending.items()) if self._window else ():
            while (size := min(len(call.unsent), FRAME_BYTES_MAX, self._window, self._stream_window + call.credit)) > 0:
                part, call.unsent = call.unsent[:size], call.unsent[size:]
                self._add_frame(DataFrame.type, 0 if call.unsent else END_STREAM, stream_id, part)
                self._window -= size
                call.credit -= size
            if not call.unsent:
                del self._sending[stream_id]
        if self._output and not self._transport.is_closing():
            self._transport.write(b"".join(self._output))
        self._output.clear()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        settings = SettingsFrame(settings={SettingsFrame.INITIAL_WINDOW_SIZE: WINDOW_STEP})
        self._transport.write(PREFACE + settings.serialize())

    def connection_lost(self, exc: Exception | None) -> None:
        for stream_id in list(self._calls):
            self._end(stream_id, ConnectionError("the connection is closed"))

    def data_received(self, data: bytes) -> None:
        self._input += data
        for kind, flags, stream_id, body in pop_frames(self._input):
            if kind == DataFrame.type:
                self._calls[stream_id].received.append(body)
                self._received_bytes += len(body)
            elif kind == HeadersFrame.type:
                headers = self._decoder.decode(body, raw=True)
                if flags & END_STREAM:
                    self._end(stream_id, None if (b"grpc-status", b"0") in headers else CallFailed(headers))
            elif kind == RstStreamFrame.type:
                self._end(stream_id, CallFailed(f"reset with code {int.from_bytes(body)}"))
            elif kind == WindowUpdateFrame.type:
                if not stream_id:
                    self._window += int.from_bytes(body)
                elif call := self._sending.get(stream_id):
                    call.credit += int.from_bytes(body)
            elif kind == SettingsFrame.type and not flags & ACK:
                settings = dict(struct.iter_unpack(">HI", body))
                self._stream_window = settings.get(SettingsFrame.INITIAL_WINDOW_SIZE, self._stream_window)
                self._add_frame(kind, ACK, 0, b"")
            elif kind == PingFrame.type:
                self._add_frame(kind, ACK, 0, body)
        if self._received_bytes >= WINDOW_STEP:
            self._add_frame(WindowUpdateFrame.type, 0, 0, self._received_bytes.to_bytes(4))
            self._received_bytes = 0
        self._flush()

    def _end(self, stream_id: int, error: Exception | None) -> None:
        if self._sending.pop(stream_id, None):  # refused early, so the node still waits for the rest
            self._add_frame(RstStreamFrame.type, 0, stream_id, bytes(4))
        if (call := self._calls.pop(stream_id, None)) is None or call.done.cancelled():
            return
        if error:
            call.done.set_exception(error)
        else:
            call.done.set_result(b"".join(call.received)[5:])
