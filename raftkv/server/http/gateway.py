"""etcd's JSON gateway. An HTTP request becomes a `Call` of the same handler that serves gRPC.

So both protocols have the same checks, limits, errors and metrics. A stream has one JSON value for each message, and
each is a chunk of its own, because some clients parse chunk by chunk.
"""

from __future__ import annotations

import asyncio
import codecs
import math
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import Final

import orjson
from grpc import StatusCode

from raftkv.rpc.call import PREFIX_BYTES, Call, CallStatus
from raftkv.rpc.headers import percent_encoded
from raftkv.rpc.trailers import RETRY_AFTER_TRAILER
from raftkv.server.http import json_codec
from raftkv.server.http.connection import JSON, HttpConnection, Request
from raftkv.server.http.json_codec import IncompleteJson, InvalidJson
from raftkv.server.http.routes import Route

SMALL_BYTES: Final = 16 << 10
"""A larger message is converted in a thread: with many keys that takes seconds, and the node would fall silent."""
BULK_BYTES: Final = 256 << 10
"""Larger responses have a thread of their own, so that others do not wait for them."""
VALUES_MAX: Final = 20_000
"""The most JSON values in a request, unless transactions may be longer. Parsing holds the interpreter's lock, and comes
before a caller's rights and rates are known."""
VALUES_PER_OPERATION: Final = 32
ATTEMPTS_MAX: Final = 16
"""How often one message of a stream is parsed while it arrives. A real one has few closing braces."""
BODY_S: Final = 30.0
"""From its first byte, one request message may take this long to arrive."""
_METADATA: Final = "grpc-metadata-"  # a header with this prefix is gRPC metadata
_STATUSES: Final = {
    StatusCode.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    StatusCode.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    StatusCode.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    StatusCode.NOT_FOUND: HTTPStatus.NOT_FOUND,
    StatusCode.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    StatusCode.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    StatusCode.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    StatusCode.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    StatusCode.ABORTED: HTTPStatus.CONFLICT,
    StatusCode.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    StatusCode.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    StatusCode.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    StatusCode.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


class Gateway:
    """Reads the requests of all gateway calls of one node."""

    def __init__(
        self, serve: Callable[[Call], None], message_bytes_max: int, buffered_bytes_max: int, txn_ops_max: int
    ) -> None:
        """
        Args:
            serve: runs the gRPC handler of a call.
            message_bytes_max: the longest request, as protobuf. As JSON it may be twice as long.
            buffered_bytes_max: how much of large requests may be arriving at a time, over all connections.
            txn_ops_max: the most operations in a transaction.
        """
        self._serve = serve
        self.message_bytes_max = message_bytes_max
        self._json_bytes_max = 2 * message_bytes_max
        self._room = max(buffered_bytes_max, self._json_bytes_max)
        self._values_max = max(VALUES_MAX, VALUES_PER_OPERATION * txn_ops_max)
        self._parser, self._renderer, self._bulk_renderer = (ThreadPoolExecutor(1, "raftkv-json") for _ in range(3))

    def close(self) -> None:
        """End the threads."""
        for thread in (self._parser, self._renderer, self._bulk_renderer):
            thread.shutdown(wait=False, cancel_futures=True)

    def render_in_thread(self, message: bytes, route: Route) -> asyncio.Future[bytes]:
        """A response as JSON."""
        thread = self._bulk_renderer if len(message) > BULK_BYTES else self._renderer
        return asyncio.wrap_future(thread.submit(json_codec.render, message, route.response))

    async def answer(self, connection: HttpConnection, request: Request, route: Route) -> None:
        """Begin the call, and pass it the request's body. The call may go on after this returns."""
        connection.ends_with_input = route.may_wait_for_ever
        carrier = connection.listener = _HttpCarrier(self, connection, route, _metadata(route, request.headers))
        try:
            if route.takes_stream:
                self._serve(carrier.call)
                await self._pass_stream(connection, carrier, route)
            else:
                self._check_size(int(request.headers.get("content-length", 0)))
                carrier.pass_on(await self._read_whole(connection, route))
                self._serve(carrier.call)
        except InvalidJson as fault:
            carrier.refuse(CallStatus(StatusCode.INVALID_ARGUMENT, str(fault)))
        except TimeoutError:
            carrier.refuse(CallStatus(StatusCode.CANCELLED, f"raftkv: a request took more than {BODY_S:g} s to arrive"))
        except CallStatus as refused:
            carrier.refuse(refused)
        else:
            carrier.call.remote_closed = True
            carrier.call.wake()

    async def _read_whole(self, connection: HttpConnection, route: Route) -> bytes:
        body = bytearray()
        try:
            async with asyncio.timeout(BODY_S):
                while part := await connection.read():
                    self._take_room(len(body), len(part))
                    body += part
            message, _ = await self._parse(json_codec.text_of(bytes(body)).strip() or "{}", route)
            return message
        finally:
            self._room += len(body)

    async def _pass_stream(self, connection: HttpConnection, carrier: _HttpCarrier, route: Route) -> None:
        """Pass each message as soon as it is complete and the handler has read the one before."""
        decoder = codecs.getincrementaldecoder("utf-8-sig")("replace")  # these requests have no text fields
        text, unread, has_more, attempts = "", b"", True, 0
        tried = 0  # the length at which the message was last found incomplete
        deadline = None  # for the rest of a message that has begun
        try:
            while has_more:
                async with asyncio.timeout_at(deadline):
                    unread = unread or await connection.read()
                part, unread = unread[: SMALL_BYTES // 2], unread[SMALL_BYTES // 2 :]  # `text` holds few messages
                has_more, more = bool(part), decoder.decode(part)
                more = more if text else more.lstrip()
                self._take_room(len(text), len(more))
                text += more
                # Base64 has no braces. So a long message is not parsed again for each part of it.
                while text and (not has_more or "}" in text[tried:]):
                    try:
                        message, rest = await self._parse(text, route)
                    except IncompleteJson:
                        attempts += 1
                        if not has_more or attempts > ATTEMPTS_MAX:
                            raise
                        break
                    self._room += len(text) - len(rest)
                    text, tried, attempts, deadline = rest, 0, 0, None
                    carrier.pass_on(message)
                    await carrier.wait_read()
                tried = len(text)
                if text and deadline is None:
                    deadline = asyncio.get_running_loop().time() + BODY_S
        finally:
            self._room += len(text)

    def _check_size(self, size: int) -> None:
        if size > self._json_bytes_max:
            text = f"grpc: received message larger than max ({size} vs. {self._json_bytes_max} bytes of JSON)"
            raise CallStatus(StatusCode.RESOURCE_EXHAUSTED, text)

    def _take_room(self, held: int, more: int) -> None:
        """Count `more` bytes for a request that has `held` already. A small request is never refused."""
        self._check_size(held + more)
        if more > self._room and held + more > SMALL_BYTES:
            text = "etcdserver: too many requests"
            raise CallStatus(StatusCode.RESOURCE_EXHAUSTED, text, ((RETRY_AFTER_TRAILER, "1000"),))
        self._room -= more

    async def _parse(self, text: str, route: Route) -> tuple[bytes, str]:
        if len(text) <= SMALL_BYTES:
            return json_codec.parse(text, route.request)
        if sum(map(text.count, ",{[")) > self._values_max:
            raise InvalidJson(f"the request has more than {self._values_max} JSON values")
        return await asyncio.wrap_future(self._parser.submit(json_codec.parse, text, route.request))


def _metadata(route: Route, headers: Mapping[str, str]) -> dict[str, str]:
    metadata = {name.removeprefix(_METADATA): value for name, value in headers.items() if name.startswith(_METADATA)}
    metadata.update(
        {name: headers[name] for name in ("authorization", "grpc-timeout", "traceparent") if name in headers}
    )
    metadata[":path"] = route.grpc_path
    return metadata


class _HttpCarrier:
    """Carries one call over HTTP/1.1: the `Carrier` of the call, and the `Listener` of the connection."""

    __slots__ = (
        "_connection",
        "_gateway",
        "_has_begun",
        "_is_over",
        "_read",
        "_rendering",
        "_route",
        "arrivals",
        "call",
        "common_name",
        "message_bytes_max",
        "peer_name",
    )

    def __init__(self, gateway: Gateway, connection: HttpConnection, route: Route, metadata: Mapping[str, str]) -> None:
        self.message_bytes_max = gateway.message_bytes_max
        self.arrivals = 0
        self.peer_name, self.common_name = connection.peer_name, connection.common_name
        self.call = Call(self, 0, metadata, 0)
        self._gateway = gateway
        self._connection = connection
        self._route = route
        self._has_begun = False  # whether the head of a stream's answer is sent
        self._is_over = False  # whether the answer is complete or given up; the connection may have another by now
        self._read: asyncio.Future[None] | None = None  # `wait_read` waits for it
        self._rendering: asyncio.Future[bytes] | None = None  # the first unsent message, while the thread has it

    # Requests.

    def pass_on(self, message: bytes) -> None:
        """Give the call a request. Raises CallStatus if it is too large."""
        self.call.received(len(message).to_bytes(PREFIX_BYTES) + message, PREFIX_BYTES + len(message))

    async def wait_read(self) -> None:
        """Wait until the handler has read all requests."""
        if self.call.unacked_bytes:
            self._read = asyncio.get_running_loop().create_future()
            await self._read
            self._read = None

    def acknowledge(self, call: Call) -> None:
        call.unacked_bytes = 0
        if self._read is not None and not self._read.done():
            self._read.set_result(None)

    def refuse(self, ended: CallStatus) -> None:
        """End the handler, and answer with an error."""
        self._end_call(ended)
        self.send_pending(self.call)

    # Responses.

    def send_headers(self, call: Call) -> None:
        """Nothing yet: the HTTP status depends on whether a message or an error comes first."""

    def flush(self) -> None:
        """Nothing waits for a flush."""

    def send_status(self, call: Call, ended: CallStatus) -> None:
        self.refuse(ended)

    def send_pending(self, call: Call) -> None:
        while call.unsent and not (self._is_over or self._connection.is_paused):
            end = PREFIX_BYTES + int.from_bytes(call.unsent[:PREFIX_BYTES])
            if (text := self._rendered(end)) is None:
                return
            del call.unsent[:end]
            self._write(text)
        if call.ended is not None and not call.unsent and not self._is_over:
            self._write_end(call.ended)

    def on_writable(self) -> None:
        self.send_pending(self.call)
        self.call.wake()

    def _rendered(self, end: int) -> bytes | None:
        """The first unsent message, which ends at `end`, as JSON; None until the thread has made that."""
        if self._rendering is None:
            message = bytes(self.call.unsent[PREFIX_BYTES:end])
            if end <= SMALL_BYTES:
                return json_codec.render(message, self._route.response)
            self._rendering = self._gateway.render_in_thread(message, self._route)
            self._rendering.add_done_callback(lambda _: self.on_writable())
        if not self._rendering.done():
            return None
        done, self._rendering = self._rendering, None
        return done.result()

    def _write(self, text: bytes) -> None:
        if not self._route.gives_stream:
            self._is_over = True
            self._connection.respond(HTTPStatus.OK, text, JSON)
            return
        if not self._has_begun:
            self._has_begun = True
            self._connection.begin_stream(JSON)
        self._connection.write(b'{"result":%b}\n' % text)

    def _write_end(self, ended: CallStatus) -> None:
        self._is_over = True
        if not self._has_begun:
            respond_with_status(self._connection, ended, is_stream=self._route.gives_stream)
            return
        if ended.code is not StatusCode.OK:
            self._connection.write(_stream_error(ended))
        self._connection.end_answer()

    # The end of the call.

    def reset(self, call: Call) -> None:
        if not self._is_over:
            self._connection.abort("the call was broken off")
        self.on_gone()

    def on_gone(self) -> None:
        self._is_over = True
        self.call.unsent.clear()
        if self._rendering is not None:
            self._rendering.cancel()
        self._end_call(CallStatus(StatusCode.CANCELLED, "it was broken off by the other side"))

    def _end_call(self, ended: CallStatus) -> None:
        call = self.call
        if call.ended is None:
            call.ended = ended.with_traceback(None)  # its frames hold the request's body
            call.wake()
            if call.on_end is not None:
                call.on_end()


def respond_with_status(connection: HttpConnection, ended: CallStatus, *, is_stream: bool = False) -> None:
    """Answer a call that has ended without a message."""
    if ended.code is StatusCode.OK:
        connection.respond(HTTPStatus.OK, b"", JSON)
        return
    # As in etcd, a stream whose request cannot be read has the error of a unary call.
    if is_stream and ended.trailers:
        body = _stream_error(ended)
    else:
        body = orjson.dumps({"error": ended.reason, "message": ended.reason, "code": ended.code.value[0]})
    trailers = dict(ended.trailers)
    headers = [(f"Grpc-Trailer-{name}", percent_encoded(value).strip()) for name, value in trailers.items()]
    if RETRY_AFTER_TRAILER in trailers:
        headers.append(("Retry-After", str(math.ceil(int(trailers[RETRY_AFTER_TRAILER]) / 1000))))
    connection.respond(_status(ended), body, JSON, headers)


def _stream_error(ended: CallStatus) -> bytes:
    """etcd 3.6 names the gRPC status `code`, and earlier versions `grpc_code`."""
    code, status = ended.code.value[0], _status(ended)
    error = {
        "grpc_code": code,
        "http_code": status,
        "message": ended.reason,
        "http_status": status.phrase,
        "code": code,
    }
    return orjson.dumps({"error": error}) + b"\n"


def _status(ended: CallStatus) -> HTTPStatus:
    return _STATUSES.get(ended.code, HTTPStatus.INTERNAL_SERVER_ERROR)
