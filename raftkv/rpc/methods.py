"""Serves the method handlers that grpc's generated code registers.

A handler gets a `Context`, which has the part of `grpc.aio.ServicerContext` that our handlers use, and more. The
handler is cancelled when the client leaves the call or the deadline passes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from functools import partial
from typing import Any, Final, NoReturn

import grpc

from raftkv.rpc.call import Call, CallStatus, Metadata
from raftkv.rpc.server import Handler, Server

_UNITS: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
"""The units of a grpc-timeout header, in seconds."""
_DIGITS_MAX: Final = 8  # the most digits that a grpc-timeout may have, by gRPC's specification


class ClientGone(Exception):
    """The client has left its call. The task that serves it is about to be cancelled."""


class Context:
    """A handler's view of its call. Methods that `grpc.aio.ServicerContext` has, too, have the same names."""

    __slots__ = ("_call", "_deadline")

    def __init__(self, call: Call, deadline: float | None) -> None:
        self._call = call
        self._deadline = deadline  # by the clock of the event loop; None if the client has set none

    def invocation_metadata(self) -> Metadata:
        """All headers of the request, including gRPC's own. Binary values are still in base64."""
        return tuple(self._call.headers.items())

    def header(self, name: str) -> str | None:
        """The value of one header of the request."""
        return self._call.headers.get(name)

    @property
    def peer_host(self) -> str:
        """The IP address of the client."""
        return self._call.peer_host

    @property
    def common_name(self) -> str:
        """The common name in the client's certificate; empty unless it has presented one that was verified."""
        return self._call.common_name

    def time_remaining(self) -> float | None:
        """Seconds until the client's deadline, or None if it has set none."""
        return None if self._deadline is None else self._deadline - asyncio.get_running_loop().time()

    async def read(self) -> bytes | None:
        """Wait for the next request; None if the client sends no more.

        Raises:
            ClientGone: the client has left the call.
        """
        try:
            return await self._call.read()
        except CallStatus as ended:
            raise ClientGone from ended

    async def feed(self, take: Callable[[bytes], bool]) -> bytes | None:
        """Pass each request to `take` as soon as it arrives, until `take` refuses one: see `Call.feed`.

        Raises:
            ClientGone: the client has left the call.
        """
        try:
            return await self._call.feed(take)
        except CallStatus as ended:
            raise ClientGone from ended

    async def wait_end(self) -> NoReturn:
        """Wait until the client leaves the call.

        Raises:
            ClientGone: the client has left the call.
        """
        await self._call.wait_end()
        raise ClientGone

    @property
    def blocked(self) -> bool:
        """Whether sent responses wait for the client's flow-control window or for the socket."""
        return self._call.blocked

    def send(self, *responses: bytes) -> None:
        """Send responses at once, in one write. If the client has left, drop them."""
        self._call.accept()
        self._call.send(*responses)
        self._call.flush()

    async def write(self, *responses: bytes) -> None:
        """Send responses in one write, and wait while the call is blocked.

        Raises:
            ClientGone: the client has left the call.
        """
        call = self._call
        call.accept()
        call.send(*responses)
        try:
            if call.blocked:
                await call.drain()
        except CallStatus as ended:
            raise ClientGone from ended
        if call.ended is not None:
            raise ClientGone

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn:
        """End the call with a status, by raising `CallStatus`."""
        raise CallStatus(code, details, trailing_metadata)


class MethodServer(Server):
    """A server with the two methods that grpc's generated code calls to register its handlers."""

    def add_generic_rpc_handlers(self, generic_rpc_handlers: object) -> None:
        """Do nothing: generated code passes the same handlers to `add_registered_method_handlers`."""

    def add_registered_method_handlers(
        self, service: str, handlers: Mapping[str, grpc.RpcMethodHandler[Any, Any]]
    ) -> None:
        """Serve the methods of a service. Methods with a stream of requests and a single response are not supported."""
        for name, handler in handlers.items():
            self.add(f"/{service}/{name}", _converted(handler))

    def serve(self, call: Call) -> None:
        """Serve a call, unless its messages are compressed."""
        encoding = call.headers.get("grpc-encoding", "identity")
        if encoding == "identity":
            super().serve(call)
            return
        text = f'raftkv: messages that are compressed by "{encoding}" are not read here'
        call.close(CallStatus(grpc.StatusCode.UNIMPLEMENTED, text, (("grpc-accept-encoding", "identity"),)))


def _converted(handler: Any) -> Handler:
    """Turn a `grpc.RpcMethodHandler`, whose attributes the type stubs do not know, into a `Handler`."""
    parse = handler.request_deserializer or bytes  # without a converter, messages stay bytes
    serialize = handler.response_serializer or bytes
    if handler.unary_unary is not None:
        serve = _unary(handler.unary_unary, parse, serialize)
    elif handler.unary_stream is not None:
        serve = _stream(handler.unary_stream, parse, serialize)
    else:
        assert handler.stream_stream is not None, "a method with a stream of requests and one response"
        serve = _bidi(handler.stream_stream, parse, serialize)

    async def run(call: Call) -> None:
        if call.ended is not None:
            return
        task = asyncio.current_task()
        assert task is not None, "every call has a task"
        call.on_end = partial(_cancel, task)
        timeout = call.headers.get("grpc-timeout")
        if timeout is None:
            await run_until(call, None)
            return
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _seconds(timeout)
        timer = loop.call_at(deadline, _time_out, call, task)
        try:
            await run_until(call, deadline)
        finally:
            timer.cancel()

    async def run_until(call: Call, deadline: float | None) -> None:
        with contextlib.suppress(ClientGone):
            await serve(call, Context(call, deadline))

    return run


def _unary(method: Any, parse: Callable[[bytes], Any], serialize: Callable[[Any], bytes]) -> Any:
    async def serve(call: Call, context: Context) -> None:
        request = await _only_request(call)
        response = serialize(await method(parse(request), context))
        call.accept()
        call.send(response)

    return serve


def _stream(method: Any, parse: Callable[[bytes], Any], serialize: Callable[[Any], bytes]) -> Any:
    async def serve(call: Call, context: Context) -> None:
        request = await _only_request(call)
        await _send_all(method(parse(request), context), context, serialize)

    return serve


def _bidi(method: Any, parse: Callable[[bytes], Any], serialize: Callable[[Any], bytes]) -> Any:
    async def requests(context: Context) -> AsyncIterator[Any]:
        while (request := await context.read()) is not None:
            yield parse(request)

    async def serve(call: Call, context: Context) -> None:
        responses = method(requests(context), context)
        if isinstance(responses, AsyncGenerator):
            await _send_all(responses, context, serialize)
        else:
            await responses  # the method is a coroutine, which reads and writes through the context
        call.accept()

    return serve


async def _only_request(call: Call) -> bytes:
    request = await call.read()
    if request is None:
        raise CallStatus(grpc.StatusCode.INTERNAL, "the call came without a request")
    return request


async def _send_all(responses: AsyncGenerator[Any, None], context: Context, serialize: Callable[[Any], bytes]) -> None:
    try:
        async for response in responses:
            await context.write(serialize(response))
    finally:
        await responses.aclose()


def _cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()


def _time_out(call: Call, task: asyncio.Task[Any]) -> None:
    call.on_end = None
    if call.unsent:
        call.cancel()  # the client may not read the rest, and a status would have to wait for it
    else:
        call.close(CallStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "context deadline exceeded"))
    task.cancel()


def _seconds(text: str) -> float:
    """Parse a grpc-timeout header.

    Raises:
        CallStatus: the header is malformed.
    """
    digits, unit = text[:-1], _UNITS.get(text[-1:])
    if unit is None or not digits.isascii() or not digits.isdigit() or len(digits) > _DIGITS_MAX:
        raise CallStatus(grpc.StatusCode.INTERNAL, f"malformed grpc-timeout {text!r}")
    return int(digits) * unit
