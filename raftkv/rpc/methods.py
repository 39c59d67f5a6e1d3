"""Serves the method handlers that grpc's generated code registers.

A handler receives a `Context`, which implements a subset of `grpc.aio.ServicerContext` plus a few extra methods. The
handler is cancelled when the client cancels the call or disconnects, or when the deadline expires.

A `Context` wraps a `Call`, which represents one RPC in raftkv's own gRPC implementation. `CallStatus` is an exception
that carries a call's final status.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from typing import Any, Final, NoReturn

import grpc

from raftkv.rpc.buffers import ConnectionRoom, Payload
from raftkv.rpc.call import Call, CallStatus, Metadata
from raftkv.rpc.server import Handler, Server
from raftkv.rpc.shares import Shares
from raftkv.rpc.trailers import EXECUTED_TRAILER, RETRY_AFTER_TRAILER

_SECONDS_PER_UNIT: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
"""The units of a grpc-timeout header, in seconds."""
# The most digits that a grpc-timeout may have, according to gRPC's specification.
_DIGITS_MAX: Final = 8
STREAMS_MAX: Final = 40_000
"""The limit on the open streaming calls of all methods together.

The limit applies even before a client has logged in. `Shares` divides it among the clients by their IP addresses.
"""


class ClientGone(Exception):
    """The client has cancelled the call or disconnected. The handler's task is about to be cancelled."""


class Context:
    """A handler's interface to its call. Method names match `grpc.aio.ServicerContext` where an equivalent exists."""

    __slots__ = ("_call", "_deadline")

    def __init__(self, call: Call, deadline: float | None) -> None:
        self._call = call
        # The deadline is in event-loop time, and is None if the client has set no deadline.
        self._deadline = deadline

    def invocation_metadata(self) -> Metadata:
        """Return all request headers, including gRPC's own. Binary values remain base64-encoded."""
        return tuple(self._call.headers.items())

    def header(self, name: str) -> str | None:
        """Return the value of a request header, or None if it is absent."""
        return self._call.headers.get(name)

    @property
    def peer_address(self) -> str:
        """The `host:port` of the client, which identifies its connection."""
        return self._call.peer_address

    @property
    def peer_host(self) -> str:
        """The IP address of the client."""
        return self._call.peer_host

    @property
    def common_name(self) -> str:
        """The common name in the client's verified certificate, or "" if there is no such certificate."""
        return self._call.common_name

    def go_away(self) -> None:
        """Make the client use a new connection for its further calls."""
        self._call.go_away()

    def time_remaining(self) -> float | None:
        """Return the seconds until the client's deadline, or None if there is no deadline."""
        return None if self._deadline is None else self._deadline - asyncio.get_running_loop().time()

    async def read(self) -> bytes | None:
        """Wait for the next request and return it. Return None at the end of the stream.

        Raises:
            ClientGone: the client has cancelled the call or disconnected.
        """
        try:
            return await self._call.read()
        except CallStatus as status:
            raise ClientGone from status

    async def read_until_declined(self, try_handle: Callable[[bytes], bool]) -> bytes | None:
        """Pass each request to the callback `try_handle` as it arrives, until the callback returns False.

        Return the request that the callback declined, or None at the end of the stream.

        Raises:
            ClientGone: the client has cancelled the call or disconnected.
        """
        try:
            return await self._call.read_until_declined(try_handle)
        except CallStatus as status:
            raise ClientGone from status

    async def wait_end(self) -> NoReturn:
        """Wait until the client cancels the call or disconnects, and then raise `ClientGone`."""
        await self._call.wait_end()
        raise ClientGone

    @property
    def blocked(self) -> bool:
        """Whether responses are buffered because the client's flow-control window or the socket is full."""
        return self._call.blocked

    @property
    def room(self) -> ConnectionRoom:
        """The connection's `ConnectionRoom`, which holds back large responses while many bytes are unsent."""
        return self._call.room

    @property
    def response_cost(self) -> int:
        """The bytes of memory that the server needs for each byte of a response that it sends. For gRPC, this is 1."""
        return self._call.response_cost

    def set_queued_bytes(self, size: int) -> None:
        """Report that the handler has `size` bytes of responses in its own queue, waiting to be sent.

        These bytes count toward the server's memory limit, so that a client cannot leave them unread indefinitely.
        """
        if self._call.final_status is None:
            self._call.queued_bytes = size
            self._call.count_unsent()

    def send(self, *responses: Payload) -> None:
        """Send responses immediately, in one write. They are discarded if the call has ended."""
        self._call.send_response_headers()
        self._call.send(*responses)
        self._call.flush()

    async def write(self, *responses: Payload) -> None:
        """Send responses in one write, and wait while the call is blocked.

        Raises:
            ClientGone: the client has cancelled the call or disconnected.
        """
        self.write_nowait(*responses)
        await self.drain()

    def write_nowait(self, *responses: Payload) -> bool:
        """Queue responses for the connection's next socket write, and return whether the call is now blocked."""
        call = self._call
        call.send_response_headers()
        call.send(*responses)
        return call.blocked

    async def drain(self) -> None:
        """Wait until the call's buffered responses have been sent. Raise `ClientGone` if the call has ended."""
        call = self._call
        try:
            if call.blocked:
                await call.drain()
        except CallStatus as status:
            raise ClientGone from status
        if call.final_status is not None:
            raise ClientGone

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn:
        """End the call with a status, by raising `CallStatus`."""
        raise CallStatus(code, details, trailing_metadata)


class MethodServer(Server):
    """A server that accepts handlers from grpc's generated code."""

    @functools.cached_property
    def _streams(self) -> Shares:
        return Shares(STREAMS_MAX)

    def add_generic_rpc_handlers(self, generic_rpc_handlers: object) -> None:
        """Do nothing: generated code passes the same handlers to `add_registered_method_handlers`."""

    def add_registered_method_handlers(
        self, service: str, handlers: Mapping[str, grpc.RpcMethodHandler[Any, Any]]
    ) -> None:
        """Register the methods of a service. Client-streaming methods with a single response are not supported."""
        for name, handler in handlers.items():
            adapted = _adapt_handler(handler)
            self.add(f"/{service}/{name}", self._as_stream(adapted) if handler.response_streaming else adapted)

    def _as_stream(self, handler: Handler) -> Handler:
        async def run(call: Call) -> None:
            host = call.peer_host
            call.is_stream = True
            if not self._streams.allows(host):
                trailers = ((EXECUTED_TRAILER, "no"), (RETRY_AFTER_TRAILER, "1000"))
                text = f"raftkv: too many open streams on this node; the limit is {STREAMS_MAX}"
                raise CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, text, trailers)
            self._streams.add(host)
            try:
                await handler(call)
            finally:
                self._streams.add(host, -1)

        return run

    def serve(self, call: Call) -> None:
        """Serve a call, or reject it if it uses compression."""
        encoding = call.headers.get("grpc-encoding", "identity")
        if encoding == "identity":
            super().serve(call)
            return
        text = f'raftkv: messages compressed with "{encoding}" are not supported'
        call.close(CallStatus(grpc.StatusCode.UNIMPLEMENTED, text, (("grpc-accept-encoding", "identity"),)))


def _adapt_handler(handler: Any) -> Handler:
    """Convert a `grpc.RpcMethodHandler` to a coroutine function that serves one `Call`.

    `handler` is typed as `Any` because grpc's type stubs are incomplete.
    """
    # Without a deserializer, messages stay bytes.
    parse = handler.request_deserializer or bytes
    serialize = handler.response_serializer or (lambda payload: payload)
    if handler.unary_unary is not None:
        serve = _adapt_unary(handler.unary_unary, parse, serialize)
    elif handler.unary_stream is not None:
        serve = _adapt_server_stream(handler.unary_stream, parse, serialize)
    else:
        assert handler.stream_stream is not None, "client-streaming methods with one response are not supported"
        serve = _adapt_bidi_stream(handler.stream_stream, parse, serialize)

    async def run(call: Call) -> None:
        if call.final_status is not None:
            # The call ended before this task started.
            return
        task = asyncio.current_task()
        assert task is not None, "a handler must run inside a task"
        # Cancel the handler if the client cancels the call or disconnects.
        call.on_end = task.cancel
        deadline = timer = None
        if (timeout := call.headers.get("grpc-timeout")) is not None:
            loop = task.get_loop()
            deadline = loop.time() + _parse_timeout(timeout)
            timer = loop.call_at(deadline, _time_out, call, task)
        try:
            await serve(call, Context(call, deadline))
        except ClientGone:
            pass
        finally:
            if timer is not None:
                timer.cancel()
            # A cancelled task stores its traceback, which refers to this frame. The frame refers back to the task,
            # both directly and through `call.on_end`. Break both reference cycles.
            call.on_end = None
            del task

    return run


def _adapt_unary(method: Any, parse: Callable[[bytes], Any], serialize: Callable[[Any], Payload]) -> Any:
    async def serve(call: Call, context: Context) -> None:
        request = await _read_single_request(call)
        call.respond(serialize(await method(parse(request), context)))

    return serve


def _adapt_server_stream(method: Any, parse: Callable[[bytes], Any], serialize: Callable[[Any], bytes]) -> Any:
    async def serve(call: Call, context: Context) -> None:
        request = await _read_single_request(call)
        await _send_all(method(parse(request), context), context, serialize)

    return serve


def _adapt_bidi_stream(method: Any, parse: Callable[[bytes], Any], serialize: Callable[[Any], bytes]) -> Any:
    async def requests(context: Context) -> AsyncIterator[Any]:
        while (request := await context.read()) is not None:
            yield parse(request)

    async def serve(call: Call, context: Context) -> None:
        responses = method(requests(context), context)
        if isinstance(responses, AsyncGenerator):
            await _send_all(responses, context, serialize)
        else:
            # The method is a coroutine, which reads and writes through the context.
            await responses
        # The headers have not been sent yet if the method has sent no response.
        call.send_response_headers()

    return serve


async def _read_single_request(call: Call) -> bytes:
    request = await call.read_only_request()
    if request is None:
        raise CallStatus(grpc.StatusCode.INTERNAL, "the call has no request message")
    return request


async def _send_all(responses: AsyncGenerator[Any], context: Context, serialize: Callable[[Any], bytes]) -> None:
    try:
        async for response in responses:
            await context.write(serialize(response))
    finally:
        await responses.aclose()


def _time_out(call: Call, task: asyncio.Task[Any]) -> None:
    call.on_end = None
    if call.unsent:
        # Some responses are still waiting for flow control or the socket, and the client may never read them. A status
        # would queue behind those responses, so reset the stream instead.
        call.cancel()
    else:
        call.close(CallStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "context deadline exceeded"))
    task.cancel()


def _parse_timeout(text: str) -> float:
    """Parse a grpc-timeout header, and return the timeout in seconds.

    Raises:
        CallStatus: the header is malformed.
    """
    digits = text[:-1]
    seconds_per_unit = _SECONDS_PER_UNIT.get(text[-1:])
    if seconds_per_unit is None or not digits.isascii() or not digits.isdigit() or len(digits) > _DIGITS_MAX:
        raise CallStatus(grpc.StatusCode.INTERNAL, f"malformed grpc-timeout {text!r}")
    return int(digits) * seconds_per_unit
