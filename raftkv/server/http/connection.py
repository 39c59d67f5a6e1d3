"""One HTTP/1.1 connection: an asyncio protocol around h11's state machine, with one request at a time.

A client that is slow or gone cannot keep anything for long: the head of a request, its body, and an answer that is not
read each have a time limit. Only streams last, and TCP's keepalive ends those whose client has vanished.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine, Sequence
from http import HTTPStatus
from typing import Any, Final, Protocol
from urllib.parse import unquote, urlsplit

import h11

from raftkv.rpc.connection import LOG, WRITE_BUFFER_BYTES, address_text
from raftkv.rpc.http2 import HEADERS_BYTES_MAX
from raftkv.rpc.tls import common_name_of

Headers = Sequence[tuple[str, str]]

TEXT: Final = "text/plain; charset=utf-8"
JSON: Final = "application/json"
IDLE_S: Final = 120.0
"""A connection without a request is closed after this time. Load balancers usually keep theirs for 60 s."""
HEAD_S: Final = 10.0
"""From its first byte, the head of a request may take this long."""
UNREAD_S: Final = 60.0
"""If a client leaves the socket full for this long, it is dropped."""
LINGER_S: Final = 1.0
"""After the last answer, further input is discarded for this long. Closing a socket with unread input would reset the
connection, and the client might lose the answer."""
READ_AHEAD_BYTES: Final = 1 << 16
"""With more input than this waiting for its turn, the socket is not read."""
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 60, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 2}  # as long as gRPC's pings take


class Listener(Protocol):
    """Goes on answering a request after its handler has returned."""

    def on_writable(self) -> None:
        """The socket has room again."""

    def on_gone(self) -> None:
        """The client has left."""


class Request:
    """The head of one request. Its body is read from the connection, and its answer is given there."""

    __slots__ = ("headers", "method", "path", "query")

    def __init__(self, event: h11.Request) -> None:
        try:
            target = urlsplit(event.target.decode("ascii"))
        except ValueError:
            raise h11.RemoteProtocolError("the target is no URL") from None
        self.method = event.method.decode()
        self.path, self.query = unquote(target.path), target.query
        self.headers = {name.decode(): value.decode("utf-8", "backslashreplace") for name, value in event.headers}


Handler = Callable[["HttpConnection", Request], Coroutine[Any, Any, None]]
"""Answers a request, or sets `HttpConnection.listener`. It is cancelled when the answer ends or the client leaves."""


class HttpConnection(asyncio.Protocol):
    """The server's end of a connection. Use it only on the event loop."""

    def __init__(self, handler: Handler, on_lost: Callable[[HttpConnection], None]) -> None:
        self.peer_name = self.common_name = self.fault = ""  # as of `raftkv.rpc.connection.Connection`
        self.is_paused = False
        """Whether the socket takes no more."""
        self.listener: Listener | None = None
        self.ends_with_input = False
        """Whether the request in progress ends when the client closes its side. That looks the same as if the client
        had left, so a request that may wait for ever sets this."""
        self.extra_headers: Headers = ()
        """For the answer to the request in progress."""
        self._handler = handler
        self._on_lost = on_lost
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=HEADERS_BYTES_MAX)
        self._transport: asyncio.Transport
        self._method = ""  # of the request in progress; empty if there is none
        self._task: asyncio.Task[None] | None = None  # of the handler
        self._input: asyncio.Future[None] | None = None  # `read` waits for it
        self._ahead_bytes = 0  # received since h11 last needed more
        self._timer: asyncio.TimerHandle | None = None
        self._unsent = bytearray()  # waits while `is_paused`
        self._unread_timer: asyncio.TimerHandle | None = None
        self._close_due = False  # whether the connection is closed after the unsent bytes
        self._has_head_begun = False
        self._input_ended = False
        self._going_away = False  # whether the next answer is the last
        self._is_closing = False

    # Called by asyncio.

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self.peer_name = address_text(transport.get_extra_info("peername"))
        self.common_name = common_name_of(transport)
        with contextlib.suppress(OSError, AttributeError):  # not every system has these options
            sock = transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _KEEPALIVE.items():
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        self._h11.receive_data(data)
        self._ahead_bytes += len(data)
        if self._ahead_bytes > READ_AHEAD_BYTES:
            self._transport.pause_reading()
        self._on_input()

    def eof_received(self) -> bool:
        self._input_ended = True
        can_go_on = self._transport.can_write_eof()  # TLS cannot
        if self._is_closing or self.ends_with_input or not can_go_on:
            self._close()
        else:
            self._h11.receive_data(b"")
            self._on_input()
        return can_go_on

    def pause_writing(self) -> None:
        self.is_paused = True
        self._expect_reading(True)

    def resume_writing(self) -> None:
        self._expect_reading(self._transport.is_closing())
        asyncio.get_running_loop().call_soon(self._on_writable)  # a transport must not be closed from within this call

    def _on_writable(self) -> None:
        self.is_paused = False
        self._write_unsent()
        if self.listener is not None:
            self.listener.on_writable()
        elif not self._method and not self._is_closing:
            self._set_timer(IDLE_S, self._close)
            self._begin_request()

    def connection_lost(self, exc: Exception | None) -> None:
        self._abandon()
        self._stop_timer()
        self._expect_reading(False)
        self._on_lost(self)

    # For the server.

    def go_away(self) -> None:
        """Close the connection after the request in progress."""
        self._going_away = True
        if not self._method:
            self._close()

    def abort(self, reason: str) -> None:
        """Drop the connection at once."""
        self._abandon()
        self._transport.abort()

    # For handlers.

    async def read(self) -> bytes:
        """The next part of the body; empty at its end."""
        if self._h11.they_are_waiting_for_100_continue:
            self._send(h11.InformationalResponse(status_code=100, headers=[], reason=b"Continue"))
        while self._h11.their_state is h11.SEND_BODY:
            event = self._next_event()
            if isinstance(event, h11.Data):
                if event.chunk_end:
                    await asyncio.sleep(0)  # thousands of tiny chunks may have arrived together
                return bytes(event.data)
            if event is h11.NEED_DATA:
                self._input = asyncio.get_running_loop().create_future()
                await self._input
                self._input = None
        return b""

    def respond(self, status: int, body: bytes, content_type: str = TEXT, headers: Headers = ()) -> None:
        """Give the whole answer."""
        if self._h11.their_state is h11.SEND_BODY:
            with contextlib.suppress(h11.RemoteProtocolError):
                if isinstance(self._next_event(), h11.Data):  # a small body that the handler did not need
                    self._next_event()
        self._going_away |= self._h11.their_state is not h11.DONE
        head = self._head(status, content_type, (*headers, ("Content-Length", str(len(body)))))
        self._send(head, h11.Data(b"" if self._method == "HEAD" else body))
        self.end_answer()

    def begin_stream(self, content_type: str) -> None:
        """Begin an answer with status 200 whose body comes by `write`, until `end_answer`."""
        self._send(self._head(HTTPStatus.OK, content_type, ()))

    def write(self, part: bytes) -> None:
        """Send one chunk."""
        self._send(h11.Data(part))

    def end_answer(self) -> None:
        """The answer is complete: go on to the next request, or close the connection."""
        self._send(h11.EndOfMessage())
        self._end_request()
        if self._is_closing:
            return
        if self._going_away or (self._h11.our_state, self._h11.their_state) != (h11.DONE, h11.DONE):
            self._close_gently()
            return
        self._h11.start_next_cycle()
        self._set_timer(IDLE_S, self._close)
        self._begin_request()

    # Requests.

    def _on_input(self) -> None:
        if not self._method:
            self._begin_request()
        elif self._input is not None and not self._input.done():
            self._input.set_result(None)

    def _next_event(self) -> object:
        event = self._h11.next_event()
        if event is h11.NEED_DATA:
            self._read_on()
        return event

    def _read_on(self) -> None:
        if self._ahead_bytes > READ_AHEAD_BYTES and not self._transport.is_closing():
            self._transport.resume_reading()
        self._ahead_bytes = 0

    def _begin_request(self) -> None:
        """Start the handler if the head of a request is there, and the client reads its answers."""
        if self.is_paused:
            return
        try:
            event = self._next_event()
            if isinstance(event, h11.Request):
                request = Request(event)
                self._method, self._has_head_begun = request.method, False
                self._stop_timer()
                self._task = asyncio.get_running_loop().create_task(self._serve(request))
            elif event is not h11.NEED_DATA:
                self._close()
            elif not self._has_head_begun and self._h11.trailing_data[0]:
                self._has_head_begun = True
                reason = f"the head of its request took more than {HEAD_S:g} s"
                self._set_timer(HEAD_S, self._refuse, HTTPStatus.REQUEST_TIMEOUT, reason)
        except h11.RemoteProtocolError as fault:
            self._refuse_malformed(fault)

    async def _serve(self, request: Request) -> None:
        try:
            await self._handler(self, request)
        except h11.RemoteProtocolError as fault:
            self._refuse_malformed(fault)
        except Exception:  # noqa: BLE001 - ends one connection, not the process
            LOG.exception("raftkv: an HTTP request of %s failed", self.peer_name)
            self._refuse(HTTPStatus.INTERNAL_SERVER_ERROR, "an internal error")
        if self._task is asyncio.current_task():  # the listener answers
            self._task = None
            if self._input_ended and self.ends_with_input:
                self._close()
            elif not self._h11.trailing_data[0]:
                self._read_on()  # or the node would not notice that the client leaves

    def _end_request(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._task = self.listener = None
        self._method, self.extra_headers, self.ends_with_input = "", (), False

    # Answers.

    def _head(self, status: int, content_type: str, headers: Headers) -> h11.Response:
        every = [("Content-Type", content_type), ("X-Content-Type-Options", "nosniff"), *self.extra_headers, *headers]
        if self._going_away:
            every.append(("Connection", "close"))
        return h11.Response(status_code=status, headers=every, reason=HTTPStatus(status).phrase)

    def _send(self, *events: h11.Event) -> None:
        if not self._is_closing:
            for event in events:
                self._unsent += self._h11.send(event) or b""
            self._write_unsent()

    def _write_unsent(self) -> None:
        """Write in slices. Only so does a slow reader show its progress, and TLS cuts off what it has at a close."""
        transport = self._transport
        while self._unsent and not self.is_paused and not transport.is_closing():
            transport.write(self._unsent[:WRITE_BUFFER_BYTES])
            del self._unsent[:WRITE_BUFFER_BYTES]
        if self._close_due and not self._unsent and not transport.is_closing():
            self._expect_reading(True)
            transport.close()

    # How the connection ends.

    def _refuse_malformed(self, fault: h11.RemoteProtocolError) -> None:
        # h11's own text quotes the input, which may hold a token or a value.
        is_long = fault.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
        reason = f"has more than {HEADERS_BYTES_MAX} bytes of headers" if is_long else "is no complete HTTP/1.1"
        self._refuse(fault.error_status_hint, f"its request {reason}")

    def _refuse(self, status: int, reason: str) -> None:
        self.fault, self._going_away = reason, True
        if self.listener is not None:
            self.listener.on_gone()
        if self._h11.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self.respond(status, f"{status} {HTTPStatus(status).phrase}: {reason}\n".encode())
        else:
            self.abort(reason)

    def _abandon(self) -> None:
        """Nothing more is read or answered."""
        self._is_closing = True
        listener = self.listener
        self._end_request()
        if listener is not None:
            listener.on_gone()

    def _close_gently(self) -> None:
        if self._input_ended or self._h11.their_state in (h11.DONE, h11.MUST_CLOSE):
            self._close()
        else:
            self._abandon()
            self._read_on()
            self._set_timer(LINGER_S, self._close)

    def _close(self) -> None:
        """Close the connection once the client has read what was sent."""
        self._abandon()
        self._close_due = True
        self._write_unsent()

    def _expect_reading(self, is_expected: bool) -> None:
        """Give the client `UNREAD_S` from now, or stop that clock."""
        if self._unread_timer is not None:
            self._unread_timer.cancel()
        self._unread_timer = asyncio.get_running_loop().call_later(UNREAD_S, self._drop_unread) if is_expected else None

    def _drop_unread(self) -> None:
        self.fault = "the other side does not read what it is sent"
        self.abort(self.fault)

    def _set_timer(self, seconds: float, callback: Callable[..., None], *arguments: object) -> None:
        self._stop_timer()
        self._timer = asyncio.get_running_loop().call_later(seconds, callback, *arguments)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
