"""One HTTP/2 request that is not gRPC, presented to its handler as an `HttpConnection`."""

from __future__ import annotations

import asyncio
from http import HTTPStatus

from raftkv.rpc.buffers import Buffers
from raftkv.rpc.connection import LOG
from raftkv.rpc.plain_call import PlainCall
from raftkv.server.http.connection import TEXT_CONTENT_TYPE, Handler, Headers, HttpRequest, ResponseListener


class Http2Stream:
    """The server's end of one request. Use it only on the event loop."""

    def __init__(self, call: PlainCall) -> None:
        self.peer_address = call.peer_address
        self.common_name = call.common_name
        self.listener: ResponseListener | None = None
        # This flag has no effect here, because HTTP/2 distinguishes the end of a request from a disconnect.
        self.abort_on_half_close = False
        # `buffers` is not used here, because the `PlainCall` accounts for its own unsent output.
        self.buffers: Buffers | None = None
        self.extra_headers: Headers = ()
        self._call = call
        self._expects_continue = call.headers.get("expect", "").lower() == "100-continue"
        self._handler_task: asyncio.Task[None] | None = None

    async def serve(self, handler: Handler) -> None:
        """Run the handler in the current task. The response may continue after this method returns."""
        call = self._call
        loop = asyncio.get_running_loop()
        if call.final_status is not None:
            return
        headers = {name: value for name, value in call.headers.items() if not name.startswith(":")}
        try:
            request = HttpRequest(call.headers[":method"], call.headers[":path"], headers)
        except KeyError, ValueError:
            self.respond(HTTPStatus.BAD_REQUEST, b"400 Bad Request: the request has no method or no valid URL\n")
            return

        def on_unblocked() -> None:
            # Defer the notification, because the listener may be in the middle of a write.
            loop.call_soon(self._on_writable)

        call.on_end = self._on_gone
        call.on_unblocked = on_unblocked
        self._handler_task = asyncio.current_task()
        try:
            await handler(self, request)
        except Exception:  # noqa: BLE001
            # A failing handler must affect only its own request.
            LOG.exception("raftkv: an HTTP request from %s failed", self.peer_address)
            if not call.has_response_headers:
                self._send_response(HTTPStatus.INTERNAL_SERVER_ERROR, b"500 Internal Server Error: an internal error\n")
                call.end_response()
            self.abort("an internal error")
        finally:
            self._handler_task = None

    @property
    def is_writing_paused(self) -> bool:
        return self._call.blocked

    async def read(self) -> bytes:
        call = self._call
        if self._expects_continue and not call.has_response_headers and call.final_status is None:
            self._expects_continue = False
            call.connection.send_headers(call, [(":status", "100")])
        return await call.read() or b""

    def respond(self, status: int, body: bytes, content_type: str = TEXT_CONTENT_TYPE, headers: Headers = ()) -> None:
        self._send_response(status, body, content_type, headers)
        self.end_response()

    def begin_stream(self, content_type: str) -> None:
        self._call.is_stream = True
        self._send_head(HTTPStatus.OK, content_type, ())

    def write(self, part: bytes) -> None:
        self._call.write(part)

    def end_response(self) -> None:
        self._call.end_response()
        self._end_request()

    def go_away(self) -> None:
        self._call.connection.go_away()

    def abort(self, reason: str) -> None:
        self._call.cancel()
        self._on_gone()

    def _send_response(
        self, status: int, body: bytes, content_type: str = TEXT_CONTENT_TYPE, headers: Headers = ()
    ) -> None:
        self._send_head(status, content_type, (*headers, ("Content-Length", str(len(body)))))
        if self._call.headers.get(":method") != "HEAD":
            self.write(body)

    def _send_head(self, status: int, content_type: str, headers: Headers) -> None:
        common_headers = (("Content-Type", content_type), ("X-Content-Type-Options", "nosniff"))
        self._call.begin_response(status, (*common_headers, *self.extra_headers, *headers))

    def _on_writable(self) -> None:
        if self.listener is not None:
            self.listener.on_writable()

    def _on_gone(self) -> None:
        listener = self.listener
        self._end_request()
        if listener is not None:
            listener.on_gone()

    def _end_request(self) -> None:
        if self._handler_task is not None:
            self._handler_task.cancel()
        self._handler_task = self.listener = self._call.on_end = self._call.on_unblocked = None
