"""One HTTP/1.1 connection: an asyncio protocol that serves one request at a time, using the h11 library.

Timeouts keep a slow or dead client from holding resources. This module limits the time for receiving the request *head*
(the request line and headers) and for writing the response. The request handler limits the time for receiving the body.
Streaming responses may stay open indefinitely, and rely on TCP keepalive to detect a dead client.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, Protocol
from urllib.parse import unquote, urlsplit

import h11

from raftkv.rpc.buffers import Buffers
from raftkv.rpc.call import FREE_STREAM_BYTES
from raftkv.rpc.connection import LOG, WRITE_BUFFER_BYTES, address_text
from raftkv.rpc.headers import HEADERS_BYTES_MAX
from raftkv.rpc.tls import common_name_of

Headers = Sequence[tuple[str, str]]

TEXT_CONTENT_TYPE: Final = "text/plain; charset=utf-8"
JSON: Final = "application/json"
IDLE_S: Final = 120.0
"""An idle connection is closed after this time, which is longer than the 60 s that load balancers usually allow."""
HEAD_TIMEOUT_S: Final = 10.0
"""The timeout for receiving the request line and headers, counted from their first byte."""
WRITE_TIMEOUT_S: Final = 60.0
"""The server disconnects a client if writes to it stay blocked for this long."""
LINGER_S: Final = 1.0
"""After the last response, further input is read and discarded for this long. Closing a socket with unread input would
reset the connection, and the client might lose the response."""
READ_AHEAD_BYTES: Final = 1 << 16
"""Reading from the socket is paused while more than this much input is waiting to be processed."""
# TCP keepalive detects a dead client after 60 + 2 * 10 = 80 s. The node's gRPC connections also allow 80 s.
_TCP_KEEPALIVE_OPTIONS: Final = {"TCP_KEEPIDLE": 60, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 2}


class ResponseListener(Protocol):
    """Receives connection events for a response that continues after the request handler has returned."""

    def on_writable(self) -> None:
        """Called when the socket can accept more data."""

    def on_gone(self) -> None:
        """Called when the client has disconnected or the request was aborted."""


class HttpRequest:
    """The request line and headers. Use the `HttpConnection` to read the body and to respond."""

    __slots__ = ("headers", "method", "path", "query")

    def __init__(self, method: str, target: str, headers: Mapping[str, str]) -> None:
        """Split `target` into the path and the query. Raise ValueError if `target` is not a URL."""
        url = urlsplit(target)
        self.method = method
        self.path = unquote(url.path)
        self.query = url.query
        self.headers = headers


class HttpConnection(Protocol):
    """The interface through which a request handler talks to its client, over HTTP/1.1 or HTTP/2.

    The attributes and methods are documented in `Http1Connection`.
    """

    peer_address: str
    common_name: str
    listener: ResponseListener | None
    abort_on_half_close: bool
    buffers: Buffers | None
    extra_headers: Headers

    @property
    def is_writing_paused(self) -> bool: ...
    async def read(self) -> bytes: ...
    def respond(self, status: int, body: bytes, content_type: str = ..., headers: Headers = ...) -> None: ...
    def begin_stream(self, content_type: str) -> None: ...
    def write(self, part: bytes) -> None: ...
    def end_response(self) -> None: ...
    def go_away(self) -> None: ...
    def abort(self, reason: str) -> None: ...


Handler = Callable[[HttpConnection, HttpRequest], Coroutine[Any, Any, None]]
"""A request handler. It must either respond or set `HttpConnection.listener` to an object that responds later. The
handler is cancelled when the response is complete or the client disconnects."""


class Http1Connection(asyncio.Protocol):
    """The server's end of a connection. Use it only on the event loop."""

    def __init__(self, handler: Handler, on_lost: Callable[[Http1Connection], None]) -> None:
        self.peer_address = ""
        # The common name in the client's TLS certificate, if there is a certificate.
        self.common_name = ""
        # The reason why the server rejected a request or dropped the connection. The server logs it.
        self.failure_reason = ""
        # A callback that runs before each chunk of received data is handled. The node uses it to send an overdue Raft
        # heartbeat.
        self.before_read: Callable[[], None] | None = None
        self.is_writing_paused = False
        """True while the transport's write buffer is full."""
        # A handler that returns before its response is complete sets this listener, which finishes the response.
        self.listener: ResponseListener | None = None
        self.abort_on_half_close = False
        """Whether to abort the current request when the client closes its sending side. The server cannot tell such a
        half-close from a disconnect. Without this flag, an open-ended request such as a watch could keep running
        forever after its client has gone."""
        self.buffers: Buffers | None = None
        """The server's memory accounting. If this is set, the connection's unsent output counts towards the limit."""
        self.extra_headers: Headers = ()
        """Headers to add to the response to the current request."""
        self._handler = handler
        # This callback runs when the connection has closed.
        self._on_lost = on_lost
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=HEADERS_BYTES_MAX)
        self._transport: asyncio.Transport
        # The HTTP method of the current request, or "" between requests.
        self._current_method = ""
        self._handler_task: asyncio.Task[None] | None = None
        # `read` awaits this future until more data arrives.
        self._input_waiter: asyncio.Future[None] | None = None
        # The number of bytes received since h11 last returned NEED_DATA.
        self._read_ahead_bytes = 0
        # The timer for the idle timeout, the timeout of the request head, or `LINGER_S`.
        self._timer: asyncio.TimerHandle | None = None
        # The output that has not been passed to the transport yet.
        self._send_buffer = bytearray()
        self._write_timer: asyncio.TimerHandle | None = None
        # True if the transport must be closed as soon as `_send_buffer` is empty.
        self._close_when_flushed = False
        # True if only a part of the next request's line and headers has arrived.
        self._has_partial_head = False
        # True once the client has closed its sending side.
        self._input_ended = False
        self._close_after_response = False
        # True once the connection has stopped serving. Input is then discarded, and no new output is queued.
        self._is_closing = False

    # Called by asyncio.

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self.peer_address = address_text(transport.get_extra_info("peername"))
        self.common_name = common_name_of(transport)
        # Not every system has these TCP keepalive options.
        with contextlib.suppress(OSError, AttributeError):
            sock = transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _TCP_KEEPALIVE_OPTIONS.items():
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def data_received(self, data: bytes) -> None:
        if self.before_read is not None:
            self.before_read()
        if self._is_closing:
            return
        self._h11.receive_data(data)
        self._read_ahead_bytes += len(data)
        if self._read_ahead_bytes > READ_AHEAD_BYTES:
            self._transport.pause_reading()
        self._on_input()

    def eof_received(self) -> bool:
        self._input_ended = True
        supports_half_close = self._transport.can_write_eof()  # false for TLS
        if self._is_closing or self.abort_on_half_close or not supports_half_close:
            self._close()
        else:
            self._h11.receive_data(b"")
            self._on_input()
        return supports_half_close

    def pause_writing(self) -> None:
        self.is_writing_paused = True
        self._reset_write_timer(enabled=True)

    def resume_writing(self) -> None:
        # A closing transport must still finish writing in time, so it keeps a write timeout.
        self._reset_write_timer(enabled=self._transport.is_closing())
        # Defer `_on_writable`, because it may close the transport, which is not allowed inside `resume_writing`.
        asyncio.get_running_loop().call_soon(self._on_writable)

    def _on_writable(self) -> None:
        self.is_writing_paused = False
        self._flush_send_buffer()
        if self.listener is not None:
            self.listener.on_writable()
        elif not self._current_method and not self._is_closing:
            self._set_timer(IDLE_S, self._close)
            self._begin_request()

    def connection_lost(self, exc: Exception | None) -> None:
        self._stop_serving()
        self._stop_timer()
        self._reset_write_timer(enabled=False)
        self._count_unsent(0)
        self.buffers = None
        self._on_lost(self)

    # Called by the server that owns the connection.

    def go_away(self) -> None:
        """Close the connection after the request in progress."""
        self._close_after_response = True
        if not self._current_method:
            self._close()

    def abort(self, reason: str) -> None:
        """Drop the connection at once. `reason` is unused, and exists to match `abort` of gRPC connections."""
        self._stop_serving()
        self._transport.abort()

    # Called by request handlers.

    async def read(self) -> bytes:
        """Return the next part of the request body, or b"" at its end."""
        if self._h11.they_are_waiting_for_100_continue:
            self._send(h11.InformationalResponse(status_code=100, headers=[], reason=b"Continue"))
        while self._h11.their_state is h11.SEND_BODY:
            event = self._next_event()
            if isinstance(event, h11.Data):
                if event.chunk_end:
                    # Yield to other tasks, in case thousands of tiny chunks are buffered.
                    await asyncio.sleep(0)
                return bytes(event.data)
            if event is h11.NEED_DATA:
                self._input_waiter = asyncio.get_running_loop().create_future()
                await self._input_waiter
                self._input_waiter = None
        return b""

    def respond(self, status: int, body: bytes, content_type: str = TEXT_CONTENT_TYPE, headers: Headers = ()) -> None:
        """Send a complete response."""
        if self._h11.their_state is h11.SEND_BODY:
            with contextlib.suppress(h11.RemoteProtocolError):
                # Discard a small unread body, so that the connection can be reused.
                if isinstance(self._next_event(), h11.Data):
                    self._next_event()
        self._close_after_response |= self._h11.their_state is not h11.DONE
        head = self._response_head(status, content_type, (*headers, ("Content-Length", str(len(body)))))
        self._send(head, h11.Data(b"" if self._current_method == "HEAD" else body))
        self.end_response()

    def begin_stream(self, content_type: str) -> None:
        """Start a streaming response with status 200. Send its body with `write`, and finish with `end_response`."""
        self._send(self._response_head(HTTPStatus.OK, content_type, ()))

    def write(self, part: bytes) -> None:
        """Send one chunk."""
        self._send(h11.Data(part))

    def end_response(self) -> None:
        """Finish the response, and then either start on the next request or close the connection."""
        self._send(h11.EndOfMessage())
        self._end_request()
        if self._is_closing:
            return
        if self._close_after_response or (self._h11.our_state, self._h11.their_state) != (h11.DONE, h11.DONE):
            self._close_with_linger()
            return
        self._h11.start_next_cycle()
        self._set_timer(IDLE_S, self._close)
        self._begin_request()

    # Receiving requests.

    def _on_input(self) -> None:
        if not self._current_method:
            self._begin_request()
        elif self._input_waiter is not None and not self._input_waiter.done():
            self._input_waiter.set_result(None)

    def _next_event(self) -> object:
        event = self._h11.next_event()
        if event is h11.NEED_DATA:
            self._resume_reading()
        return event

    def _has_unparsed_input(self) -> bool:
        unparsed, _ = self._h11.trailing_data
        return bool(unparsed)

    def _resume_reading(self) -> None:
        if self._read_ahead_bytes > READ_AHEAD_BYTES and not self._transport.is_closing():
            self._transport.resume_reading()
        self._read_ahead_bytes = 0

    def _begin_request(self) -> None:
        """Start the handler if a complete request head has arrived and writing is not paused."""
        if self.is_writing_paused:
            return
        try:
            event = self._next_event()
            if isinstance(event, h11.Request):
                request = _request_of(event)
                self._current_method = request.method
                self._has_partial_head = False
                self._stop_timer()
                self._handler_task = asyncio.get_running_loop().create_task(self._serve(request))
            elif event is not h11.NEED_DATA:
                self._close()
            elif not self._has_partial_head and self._has_unparsed_input():
                self._has_partial_head = True
                reason = f"the request headers took more than {HEAD_TIMEOUT_S:g} s to arrive"
                self._set_timer(HEAD_TIMEOUT_S, self._refuse, HTTPStatus.REQUEST_TIMEOUT, reason)
        except h11.RemoteProtocolError as error:
            self._refuse_malformed(error)

    async def _serve(self, request: HttpRequest) -> None:
        try:
            await self._handler(self, request)
        except h11.RemoteProtocolError as error:
            self._refuse_malformed(error)
        except Exception:  # noqa: BLE001
            # A failing handler must affect only its own connection.
            LOG.exception("raftkv: an HTTP request from %s failed", self.peer_address)
            self._refuse(HTTPStatus.INTERNAL_SERVER_ERROR, "an internal error")
        # Finishing a response resets `_handler_task`. So if `_handler_task` is still this task, the response is
        # unfinished, and `listener` will finish it.
        if self._handler_task is asyncio.current_task():
            self._handler_task = None
            if self._input_ended and self.abort_on_half_close:
                self._close()
            elif not self._has_unparsed_input():
                # Keep reading in order to notice a disconnect.
                self._resume_reading()

    def _end_request(self) -> None:
        if self._handler_task is not None:
            self._handler_task.cancel()
        self._handler_task = self.listener = None
        self._current_method = ""
        self.extra_headers = ()
        self.abort_on_half_close = False

    # Sending responses.

    def _response_head(self, status: int, content_type: str, headers: Headers) -> h11.Response:
        all_headers = [
            ("Content-Type", content_type),
            ("X-Content-Type-Options", "nosniff"),
            *self.extra_headers,
            *headers,
        ]
        if self._close_after_response:
            all_headers.append(("Connection", "close"))
        return h11.Response(status_code=status, headers=all_headers, reason=HTTPStatus(status).phrase)

    def _send(self, *events: h11.Event) -> None:
        if not self._is_closing:
            for event in events:
                self._send_buffer += self._h11.send(event) or b""
            self._flush_send_buffer()

    def _flush_send_buffer(self) -> None:
        """Pass buffered output to the transport in slices, until the transport is full.

        The write timeout restarts whenever a slice has been sent, so a slow client that makes progress stays connected.
        Slices also keep the transport's own buffer small, which matters because closing a TLS transport may discard
        that buffer.
        """
        transport = self._transport
        while self._send_buffer and not self.is_writing_paused and not transport.is_closing():
            transport.write(self._send_buffer[:WRITE_BUFFER_BYTES])
            del self._send_buffer[:WRITE_BUFFER_BYTES]
        self._count_unsent(len(self._send_buffer))
        if self._close_when_flushed and not self._send_buffer and not transport.is_closing():
            self._reset_write_timer(enabled=True)
            transport.close()

    def _count_unsent(self, size: int) -> None:
        if self.buffers is not None:
            self.buffers.outgoing.hold(self, size - FREE_STREAM_BYTES, self._on_write_timeout, has_moved=True)

    # Closing the connection.

    def _refuse_malformed(self, error: h11.RemoteProtocolError) -> None:
        # Do not use h11's error message. It quotes the input, which may contain an auth token or user data.
        headers_too_large = error.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
        reason = (
            f"has more than {HEADERS_BYTES_MAX} bytes of headers"
            if headers_too_large
            else "is incomplete or is not valid HTTP/1.1"
        )
        self._refuse(error.error_status_hint, f"the request {reason}")

    def _refuse(self, status: int, reason: str) -> None:
        self.failure_reason = reason
        self._close_after_response = True
        if self.listener is not None:
            self.listener.on_gone()
        if self._h11.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self.respond(status, f"{status} {HTTPStatus(status).phrase}: {reason}\n".encode())
        else:
            self.abort(reason)

    def _stop_serving(self) -> None:
        """Cancel the current request, and stop processing input and producing output."""
        self._is_closing = True
        listener = self.listener
        self._end_request()
        if listener is not None:
            listener.on_gone()

    def _close_with_linger(self) -> None:
        """Close the connection. If the client may still be sending, first discard its input for `LINGER_S`."""
        if self._input_ended or self._h11.their_state in (h11.DONE, h11.MUST_CLOSE):
            self._close()
        else:
            self._stop_serving()
            self._resume_reading()
            self._set_timer(LINGER_S, self._close)

    def _close(self) -> None:
        """Close the connection once all buffered output has been written."""
        self._stop_serving()
        self._close_when_flushed = True
        self._flush_send_buffer()

    def _reset_write_timer(self, *, enabled: bool) -> None:
        """Restart the write timeout, or cancel it if `enabled` is false."""
        if self._write_timer is not None:
            self._write_timer.cancel()
        self._write_timer = (
            asyncio.get_running_loop().call_later(WRITE_TIMEOUT_S, self._on_write_timeout) if enabled else None
        )

    def _on_write_timeout(self) -> None:
        self.failure_reason = "the client has stopped reading"
        self.abort(self.failure_reason)

    def _set_timer(self, seconds: float, callback: Callable[..., None], *arguments: object) -> None:
        self._stop_timer()
        self._timer = asyncio.get_running_loop().call_later(seconds, callback, *arguments)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _request_of(event: h11.Request) -> HttpRequest:
    headers = {name.decode(): value.decode("utf-8", "backslashreplace") for name, value in event.headers}
    try:
        return HttpRequest(event.method.decode(), event.target.decode("ascii"), headers)
    except ValueError:
        raise h11.RemoteProtocolError("the request target is not a valid URL") from None
