"""An etcd-compatible JSON gateway, which translates each HTTP request into a `Call` to the regular gRPC handler.

Both protocols therefore share the same checks, limits, errors and metrics. In a stream, each message is one JSON value.
Each response message is sent as a separate HTTP chunk, because some clients parse chunk by chunk.

A `Call` holds the state of one gRPC call. Once the call has ended, its `final_status` is a `CallStatus`: an exception
that holds the gRPC status code, the error text and the trailers.
"""

from __future__ import annotations

import asyncio
import codecs
import math
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final

import msgspec
from grpc import StatusCode

from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv.rpc.buffers import STALLED_S, Buffers, ConnectionRoom
from raftkv.rpc.call import PREFIX_BYTES, Call, CallStatus
from raftkv.rpc.headers import percent_encoded
from raftkv.rpc.trailers import RETRY_AFTER_TRAILER
from raftkv.server.http import json_codec
from raftkv.server.http.connection import JSON, HttpConnection, HttpRequest
from raftkv.server.http.json_codec import IncompleteJson, InvalidJson
from raftkv.server.http.routes import GatewayRoute
from raftkv.server.tasks import NewExecutor

SMALL_MESSAGE_BYTES: Final = 16 << 10
"""Messages above this size are converted to or from JSON in a thread. A message with many keys can take seconds to
convert, which would block the event loop."""
BULK_RESPONSE_BYTES: Final = 256 << 10
"""Responses above this size are converted to JSON in a thread reserved for them, so that smaller ones need not wait."""
RESPONSE_COST: Final = 8
"""Converting a response to JSON takes about this many times its size in memory."""
JSON_VALUES_MAX: Final = 20_000
"""The maximum number of JSON values in a request. `Gateway` allows more if the largest permitted transaction needs it.

Parsing holds the GIL, and happens before permissions and rate limits are checked. Without this limit, any client could
stall the node.
"""
# The number of JSON values that are allowed for each operation of a transaction.
VALUES_PER_OPERATION: Final = 32
PARSE_ATTEMPTS_MAX: Final = 16
"""The maximum number of failed attempts to parse one message of a request stream while it is still arriving. An attempt
is made only when another closing brace has arrived, and a legitimate message has few braces."""
BODY_TIMEOUT_S: Final = 30.0
"""The timeout for receiving one request message, counted from its first byte."""
# An HTTP header with this prefix is passed on as gRPC metadata.
_METADATA_PREFIX: Final = "grpc-metadata-"
_HTTP_STATUSES: Final = {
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
    """Serves a node's JSON API requests, and owns the threads and the buffer budget that they share."""

    def __init__(
        self,
        serve: Callable[[Call], None],
        message_bytes_max: int,
        buffered_bytes_max: int,
        txn_ops_max: int,
        executor: NewExecutor,
    ) -> None:
        """
        Args:
            serve: runs the gRPC handler of a call.
            message_bytes_max: the longest request, as protobuf. As JSON it may be twice as long.
            buffered_bytes_max: the total buffer budget for partly received requests, across all connections.
            txn_ops_max: the maximum number of operations in a transaction.
        """
        self._serve = serve
        self.buffers: Buffers | None = None
        """The gRPC server's memory accounting. The gateway's calls count towards the same limits."""
        self.message_bytes_max = message_bytes_max
        self._json_bytes_max = 2 * message_bytes_max
        self._free_buffer_bytes = max(buffered_bytes_max, self._json_bytes_max)
        self._values_max = max(JSON_VALUES_MAX, VALUES_PER_OPERATION * txn_ops_max)
        self._parse_executor, self._render_executor, self._bulk_render_executor = (
            executor(1, "raftkv-json") for _ in range(3)
        )

    def close(self) -> None:
        """Shut down the conversion threads."""
        for executor in (self._parse_executor, self._render_executor, self._bulk_render_executor):
            executor.shutdown(wait=False, cancel_futures=True)

    def render_in_thread(self, message: bytes, route: GatewayRoute) -> asyncio.Future[bytes]:
        """Convert a serialized response to JSON in a thread."""
        executor = self._bulk_render_executor if len(message) > BULK_RESPONSE_BYTES else self._render_executor
        return asyncio.wrap_future(executor.submit(json_codec.render, message, route.response))

    async def handle_request(self, connection: HttpConnection, request: HttpRequest, route: GatewayRoute) -> None:
        """Start the gRPC call and feed it the request body. The call may continue after this method returns."""
        # If the call might never finish by itself, abort it when the client closes its sending side.
        connection.abort_on_half_close = route.may_wait_forever
        transport = connection.listener = _HttpCallTransport(self, connection, route, _metadata(route, request.headers))
        try:
            if route.client_streaming:
                self._serve(transport.call)
                await self._forward_request_stream(connection, transport, route)
            else:
                self._check_size(int(request.headers.get("content-length", 0)))
                transport.deliver_request(await self._read_unary_request(connection, route))
                self._serve(transport.call)
        except InvalidJson as error:
            transport.end_with_status(CallStatus(StatusCode.INVALID_ARGUMENT, str(error)))
        except TimeoutError:
            transport.end_with_status(
                CallStatus(StatusCode.CANCELLED, f"raftkv: a request took more than {BODY_TIMEOUT_S:g} s to arrive")
            )
        except CallStatus as error_status:
            transport.end_with_status(error_status)
        else:
            # The client will send no more requests.
            transport.call.remote_closed = True
            # Wake the handler, which may be waiting for another request.
            transport.call.wake()

    async def _read_unary_request(self, connection: HttpConnection, route: GatewayRoute) -> bytes:
        body = bytearray()
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                while part := await connection.read():
                    self._reserve_buffer(len(body), len(part))
                    body += part
            message, _ = await self._parse(json_codec.text_of(bytes(body)).strip() or "{}", route)
            if route.request is AlarmRequest:
                # Include the alarm LOST_WRITES in the response. It needs to be hidden only from etcd's gRPC tools,
                # which do not know this alarm; see `alarm_matches`.
                message += AlarmRequest(all_types=True).SerializeToString()
            return message
        finally:
            self._free_buffer_bytes += len(body)

    async def _forward_request_stream(
        self, connection: HttpConnection, transport: _HttpCallTransport, route: GatewayRoute
    ) -> None:
        """Deliver each complete request message once the handler has consumed the previous one."""
        # Replacing invalid UTF-8 cannot corrupt any data, because streaming requests have no string fields.
        decoder = codecs.getincrementaldecoder("utf-8-sig")("replace")
        # The bytes that have been received, but not decoded yet.
        pending_bytes = b""
        # The text that has been decoded, but not parsed yet.
        text = ""
        # This becomes False once the request body has ended.
        has_more = True
        # The number of failed attempts to parse the first message in `text`.
        attempts = 0
        # `text[:incomplete_length]` contains no complete message.
        incomplete_length = 0
        # The deadline is set only while a message is partly received.
        deadline = None
        try:
            while has_more:
                async with asyncio.timeout_at(deadline):
                    pending_bytes = pending_bytes or await connection.read()
                # Decode in small slices, so that `text` never holds many messages.
                slice_bytes = SMALL_MESSAGE_BYTES // 2
                part = pending_bytes[:slice_bytes]
                pending_bytes = pending_bytes[slice_bytes:]
                has_more = bool(part)
                new_text = decoder.decode(part)
                new_text = new_text if text else new_text.lstrip()
                self._reserve_buffer(len(text), len(new_text))
                text += new_text
                # Only try to parse after a new closing brace. Long values are base64, which has no braces, so they do
                # not cause a new attempt for every part of the body that is decoded.
                while text and (not has_more or "}" in text[incomplete_length:]):
                    try:
                        message, remaining_text = await self._parse(text, route)
                    except IncompleteJson:
                        attempts += 1
                        if not has_more or attempts > PARSE_ATTEMPTS_MAX:
                            raise
                        break
                    self._free_buffer_bytes += len(text) - len(remaining_text)
                    text = remaining_text
                    incomplete_length = 0
                    attempts = 0
                    deadline = None
                    transport.deliver_request(message)
                    await transport.wait_until_consumed()
                incomplete_length = len(text)
                if text and deadline is None:
                    deadline = asyncio.get_running_loop().time() + BODY_TIMEOUT_S
        finally:
            self._free_buffer_bytes += len(text)

    def _check_size(self, size: int) -> None:
        if size > self._json_bytes_max:
            text = f"grpc: received message larger than max ({size} vs. {self._json_bytes_max} bytes of JSON)"
            raise CallStatus(StatusCode.RESOURCE_EXHAUSTED, text)

    def _reserve_buffer(self, reserved_bytes: int, additional_bytes: int) -> None:
        """Reserve `additional_bytes` of the shared buffer budget for a request, or raise CallStatus.

        A request of at most `SMALL_MESSAGE_BYTES` may exceed the budget.
        """
        self._check_size(reserved_bytes + additional_bytes)
        if additional_bytes > self._free_buffer_bytes and reserved_bytes + additional_bytes > SMALL_MESSAGE_BYTES:
            text = "etcdserver: too many requests"
            raise CallStatus(StatusCode.RESOURCE_EXHAUSTED, text, ((RETRY_AFTER_TRAILER, "1000"),))  # milliseconds
        self._free_buffer_bytes -= additional_bytes

    async def _parse(self, text: str, route: GatewayRoute) -> tuple[bytes, str]:
        """Return the first JSON value in `text` as a serialized request, and the remaining text."""
        if len(text) <= SMALL_MESSAGE_BYTES:
            return json_codec.parse(text, route.request)
        # Estimate the number of values without parsing, by counting commas and opening brackets.
        if sum(map(text.count, ",{[")) > self._values_max:
            raise InvalidJson(f"the request has more than {self._values_max} JSON values")
        return await asyncio.wrap_future(self._parse_executor.submit(json_codec.parse, text, route.request))


def _metadata(route: GatewayRoute, headers: Mapping[str, str]) -> dict[str, str]:
    metadata = {
        name.removeprefix(_METADATA_PREFIX): value
        for name, value in headers.items()
        if name.startswith(_METADATA_PREFIX)
    }
    metadata.update(
        {name: headers[name] for name in ("authorization", "grpc-timeout", "traceparent") if name in headers}
    )
    metadata[":path"] = route.grpc_path
    # Without a user agent, Snapshot would take the caller for raftkv's SDK, and would not use etcd's format.
    metadata["user-agent"] = "raftkv-gateway"
    return metadata


class _HttpCallTransport:
    """Transports one gRPC `Call` over an HTTP request and its response.

    This class implements two interfaces. The call sends its output through `CallTransport`. The connection reports
    through `ResponseListener` that its socket is writable again (`on_writable`) or that the client is gone (`on_gone`).

    `call.unsent` buffers the handler's responses as length-prefixed protobuf messages.
    """

    __slots__ = (
        "_connection",
        "_consumed_waiter",
        "_gateway",
        "_render_future",
        "_response_finished",
        "_route",
        "_stream_started",
        "buffers",
        "call",
        "common_name",
        "message_bytes_max",
        "peer_address",
        "received_data_bytes",
        "response_cost",
        "room",
    )

    def __init__(
        self, gateway: Gateway, connection: HttpConnection, route: GatewayRoute, metadata: Mapping[str, str]
    ) -> None:
        self.message_bytes_max = gateway.message_bytes_max
        self.buffers = gateway.buffers
        self.room = ConnectionRoom()
        self.response_cost = RESPONSE_COST
        # `CallTransport` requires this counter, but the gateway does not use it.
        self.received_data_bytes = 0
        self.peer_address = connection.peer_address
        # `common_name` comes from the client's TLS certificate, if there is one.
        self.common_name = connection.common_name
        # The call needs no flow-control window, because the HTTP connection does the flow control.
        self.call = Call(self, stream_id=0, headers=metadata, window_bytes=0)
        self._gateway = gateway
        self._connection = connection
        self._route = route
        # True once the headers of a streaming response have been sent.
        self._stream_started = False
        # True once the response has ended. The connection may then already be serving another request.
        self._response_finished = False
        # `wait_until_consumed` awaits this future.
        self._consumed_waiter: asyncio.Future[None] | None = None
        # This future is set while a thread converts the next response to JSON.
        self._render_future: asyncio.Future[bytes] | None = None

    # Requests.

    def deliver_request(self, message: bytes) -> None:
        """Deliver a serialized request to the call. Raise CallStatus if it is too large."""
        # Add gRPC's length prefix. `window_bytes` is how many bytes the call counts as unread until the handler reads
        # the request; `wait_until_consumed` checks that count.
        self.call.on_data(len(message).to_bytes(PREFIX_BYTES) + message, window_bytes=PREFIX_BYTES + len(message))

    async def wait_until_consumed(self) -> None:
        """Wait until the handler has read all requests."""
        # `unacked_bytes` counts the bytes that have been delivered, but that the handler has not read yet.
        if self.call.unacked_bytes:
            self._consumed_waiter = asyncio.get_running_loop().create_future()
            await self._consumed_waiter
            self._consumed_waiter = None

    def acknowledge(self, call: Call) -> None:
        """Record that the handler has consumed all delivered requests."""
        call.unacked_bytes = 0
        if self._consumed_waiter is not None and not self._consumed_waiter.done():
            self._consumed_waiter.set_result(None)

    def end_with_status(self, call_status: CallStatus) -> None:
        """Terminate the call with `call_status`, and send that status to the client."""
        self._end_call(call_status)
        self.send_pending(self.call)

    # Responses.

    def send_message(self, call: Call, message: bytes) -> bool:
        """Return False without sending anything, so that the call buffers the message and uses `send_pending`."""
        return False

    def send_response(self, call: Call, response: bytes) -> bool:
        """Return False, so that the call sends its headers, message and status separately instead of in one step."""
        return False

    def send_headers(self, call: Call) -> None:
        """Do nothing, because the HTTP status depends on whether a message or an error comes first."""

    def go_away(self) -> None:
        """Do nothing, because the node asks only gRPC clients to leave a connection."""

    def flush(self) -> None:
        """Do nothing, because writes are not batched."""

    def send_status(self, call: Call, status: CallStatus) -> None:
        self.end_with_status(status)

    def send_pending(self, call: Call) -> None:
        """Send as many buffered responses as possible, followed by the final status if the call has finished."""
        # Writing is paused while the connection's write buffer is full.
        while call.unsent and not (self._response_finished or self._connection.is_writing_paused):
            prefixed_length = PREFIX_BYTES + int.from_bytes(call.unsent[:PREFIX_BYTES])
            call.refill(prefixed_length)
            if (text := self._render_next_message(prefixed_length)) is None:
                break
            del call.unsent[:prefixed_length]
            call.refill()
            self._write(text)
        if call.unsent or call.counted_unsent:
            call.count_unsent()
        if call.final_status is not None and not call.unsent and not self._response_finished:
            self._write_end(call.final_status)

    def on_writable(self) -> None:
        self.send_pending(self.call)
        self.call.wake()

    def _render_next_message(self, prefixed_length: int) -> bytes | None:
        """Return the first message in `call.unsent` as JSON, or None while a thread is still converting it."""
        if self._render_future is None:
            message = bytes(self.call.unsent[PREFIX_BYTES:prefixed_length])
            if prefixed_length <= SMALL_MESSAGE_BYTES:
                return json_codec.render(message, self._route.response)
            self._render_future = self._gateway.render_in_thread(message, self._route)
            self._render_future.add_done_callback(lambda _: self.on_writable())
            self._keep_from_stalling(self._render_future)
        if not self._render_future.done():
            return None
        future, self._render_future = self._render_future, None
        return future.result()

    def _keep_from_stalling(self, rendering: asyncio.Future[bytes]) -> None:
        """Keep the call from being evicted as stalled while a thread converts its response to JSON.

        The node causes that delay, and not the client.
        """
        if not rendering.done():
            self.call.count_unsent(has_moved=True)
            if len(self.call.unsent) > BULK_RESPONSE_BYTES:
                asyncio.get_running_loop().call_later(STALLED_S / 4, self._keep_from_stalling, rendering)

    def _write(self, text: bytes) -> None:
        self._connection.buffers = self.buffers
        if not self._route.server_streaming:
            self._response_finished = True
            self._connection.respond(HTTPStatus.OK, text, JSON)
            return
        if not self._stream_started:
            self._stream_started = True
            self._connection.begin_stream(JSON)
        self._connection.write(b'{"result":%b}\n' % text)

    def _write_end(self, call_status: CallStatus) -> None:
        self._response_finished = True
        if not self._stream_started:
            respond_with_status(self._connection, call_status, is_stream=self._route.server_streaming)
            return
        if call_status.code is not StatusCode.OK:
            self._connection.write(_stream_error(call_status))
        self._connection.end_response()

    # Terminating the call.

    def reset(self, call: Call) -> None:
        if not self._response_finished:
            self._connection.abort("the call was aborted")
        self.on_gone()

    def evict(self, call: Call) -> None:
        self.reset(call)

    def on_gone(self) -> None:
        """Cancel the call, because the client has disconnected or the request was aborted."""
        self._response_finished = True
        self.call.drop_buffers()
        if self._render_future is not None:
            self._render_future.cancel()
        self._end_call(CallStatus(StatusCode.CANCELLED, "the call was cancelled by the client"))

    def _end_call(self, call_status: CallStatus) -> None:
        call = self.call
        if call.final_status is None:
            # Drop the traceback, which would keep the request body in memory.
            call.final_status = call_status.with_traceback(None)
            if call.counted_incoming:
                call.count_incoming()
            call.wake()
            if call.on_end is not None:
                call.on_end()


def respond_with_status(connection: HttpConnection, call_status: CallStatus, *, is_stream: bool = False) -> None:
    """Send the HTTP response for a call that finished with `call_status` before producing any message."""
    if call_status.code is StatusCode.OK:
        connection.respond(HTTPStatus.OK, b"", JSON)
        return
    # A handler's errors carry trailers, so an error without them means that the request could not be read or parsed.
    # As in etcd, such an error has the JSON format of a unary call's error, even if the method is streaming.
    if is_stream and call_status.trailers:
        body = _stream_error(call_status)
    else:
        body = msgspec.json.encode(
            {"error": call_status.reason, "message": call_status.reason, "code": call_status.code.value[0]}
        )
    trailers = dict(call_status.trailers)
    headers = [(f"Grpc-Trailer-{name}", percent_encoded(value).strip()) for name, value in trailers.items()]
    if RETRY_AFTER_TRAILER in trailers:
        headers.append(("Retry-After", str(math.ceil(int(trailers[RETRY_AFTER_TRAILER]) / 1000))))
    connection.respond(_http_status(call_status), body, JSON, headers)


def _stream_error(call_status: CallStatus) -> bytes:
    """Return a stream's error as JSON, with the gRPC code in both `code` (etcd 3.6) and `grpc_code` (older etcd)."""
    code = call_status.code.value[0]
    status = _http_status(call_status)
    error = {
        "grpc_code": code,
        "http_code": status,
        "message": call_status.reason,
        "http_status": status.phrase,
        "code": code,
    }
    return msgspec.json.encode({"error": error}) + b"\n"


def _http_status(call_status: CallStatus) -> HTTPStatus:
    return _HTTP_STATUSES.get(call_status.code, HTTPStatus.INTERNAL_SERVER_ERROR)
