"""`PlainCall`: an HTTP/2 request that is not gRPC, such as a request from curl.

It is subject to the same flow control and limits as the gRPC calls on its connection.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Protocol

from raftkv.rpc.call import OK, Call, CallStatus, CallTransport, Metadata


class PlainTransport(CallTransport, Protocol):
    """What a `PlainCall` needs from its connection."""

    def send_headers(self, call: Call, headers: Metadata = ...) -> None: ...
    def finish(self, call: Call, status: CallStatus, trailers: Metadata) -> None: ...


class PlainCall(Call):
    """An HTTP/2 request that is not gRPC, on the server's side.

    The request and response bodies are not divided into gRPC messages, so `read` returns the bytes as they arrive.
    """

    __slots__ = ("connection",)

    def __init__(
        self, connection: PlainTransport, stream_id: int, headers: Mapping[str, str], window_bytes: int
    ) -> None:
        super().__init__(connection, stream_id, headers, window_bytes)
        self.connection = connection

    def on_data(self, data: bytes, window_bytes: int) -> None:
        self.unacked_bytes += window_bytes
        if data:
            self._enqueue(data)
        self._acknowledge()
        self.count_incoming()

    def begin_response(self, status: int, headers: Metadata) -> None:
        """Send the response's status and headers."""
        if self.final_status is None:
            self.has_response_headers = True
            fields = [(":status", f"{status:d}"), *((name.lower(), value) for name, value in headers)]
            self.connection.send_headers(self, fields)

    def write(self, part: bytes) -> None:
        """Send a part of the response's body."""
        if self.final_status is None and part:
            self._backlog = self._backlog or deque()
            self._backlog.append(part)
            self._backlog_bytes += len(part)
            self.refill()
            self.connection.send_pending(self)

    def end_response(self) -> None:
        """End the response once all buffered parts of its body have been sent."""
        if self.final_status is None:
            self.on_end = None
            self.connection.finish(self, OK, trailers=())

    def close(self, status: CallStatus) -> None:
        """Reset the stream, because the client would not understand a gRPC status."""
        if self.final_status is None:
            self.connection.reset(self)
