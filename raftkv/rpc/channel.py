"""A client's channel to one server: it stays connected, and makes calls.

    IDLE --first use--> CONNECTING --the server has answered--> READY
                          ^     |                                 |
                          |     +--failed--> TRANSIENT_FAILURE    |  the connection broke, or the server ends it
                          +-----------after a pause----+----------+

The channel has the part of `grpc.aio.Channel` that the SDK uses, with the same names, states and errors, so the SDK can
work with either. Unlike grpc.aio, it needs no threads. So programs may fork, and event loops may end at any time.

While the channel connects, calls wait. When an attempt to connect has failed, waiting calls fail with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import weakref
from collections import deque
from collections.abc import Callable, Generator
from typing import Any, Final, Generic, Protocol, TypeVar

import grpc
import grpc.aio

from raftkv.rpc.call import Call, CallStatus, Metadata
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import Secured, connect
from raftkv.rpc.limits import Limits
from raftkv.rpc.trailers import EXECUTED_TRAILER

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")

CONNECT_TIMEOUT_S: Final = 5.0  # for one attempt to connect
PAUSE_S: Final = 0.1  # after the first failed attempt; each further pause is longer
PAUSE_MAX_S: Final = 0.8
PAUSE_GROWTH: Final = 1.6
REFUSALS_MAX: Final = 5
"""How many times a call is begun again after the server has refused it without looking at it."""
REFUSAL_PAUSE_S: Final = 0.01

IDLE: Final = grpc.ChannelConnectivity.IDLE
CONNECTING: Final = grpc.ChannelConnectivity.CONNECTING
READY: Final = grpc.ChannelConnectivity.READY
TRANSIENT_FAILURE: Final = grpc.ChannelConnectivity.TRANSIENT_FAILURE
SHUTDOWN: Final = grpc.ChannelConnectivity.SHUTDOWN


class Channel:
    """A channel to one server. Use it only on the event loop.

    Attributes:
        connect_error: why the last attempt to connect failed; empty if it succeeded.
    """

    def __init__(self, address: str, limits: Limits, secured: Secured | None = None) -> None:
        """
        Args:
            address: `host:port`.
            limits: how much the server may send to this side, and how soon a silent server is dropped.
            secured: None for connections without TLS.
        """
        self.connect_error = ""
        self._address: Final = address
        self._limits: Final = limits
        self._secured: Final = secured
        self._state = IDLE
        self._connection: Connection | None = None  # not None in the state READY
        self._retired: weakref.WeakSet[Connection] = weakref.WeakSet()  # earlier ones, which may still be open
        self._waiting: deque[_Pending] = deque()  # calls that begin when the channel is ready and has room
        self._state_waiters: list[asyncio.Future[None]] = []
        self._task: asyncio.Task[None] | None = None  # keeps the channel connected

    # As in grpc.aio.

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """The state now. With `try_to_connect`, an idle channel starts to connect."""
        if try_to_connect and self._state is IDLE:
            self._start()
        return self._state

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the state is another one."""
        while self._state is last_observed_state:
            changed = asyncio.get_running_loop().create_future()
            self._state_waiters.append(changed)
            await changed

    def unary_unary(
        self, path: str, request_serializer: Callable[[Any], bytes], response_deserializer: Callable[[bytes], ResponseT]
    ) -> Callable[..., UnaryCall[ResponseT]]:
        """The function that begins calls of this method."""

        def begin(request: Any, *, timeout: float | None = None, metadata: Metadata = ()) -> UnaryCall[ResponseT]:
            return UnaryCall(self, path, request_serializer(request), response_deserializer, timeout, metadata)

        return begin

    def unary_stream(
        self, path: str, request_serializer: Callable[[Any], bytes], response_deserializer: Callable[[bytes], ResponseT]
    ) -> Callable[..., StreamCall[Any, ResponseT]]:
        """The function that begins calls of this method."""

        def begin(request: Any, *, timeout: float | None = None, metadata: Metadata = ()) -> StreamCall[Any, ResponseT]:
            call = StreamCall(self, path, request_serializer, response_deserializer, timeout, metadata)
            call.begin_with(request)
            return call

        return begin

    def stream_stream(
        self,
        path: str,
        request_serializer: Callable[[RequestT], bytes],
        response_deserializer: Callable[[bytes], ResponseT],
    ) -> Callable[..., StreamCall[RequestT, ResponseT]]:
        """The function that begins calls of this method."""

        def begin(*, timeout: float | None = None, metadata: Metadata = ()) -> StreamCall[RequestT, ResponseT]:
            return StreamCall(self, path, request_serializer, response_deserializer, timeout, metadata)

        return begin

    async def close(self, grace: float | None = None) -> None:
        """Disconnect. Calls get `grace` seconds to end; then they are cancelled."""
        connection, task = self._connection, self._task
        if connection is not None and grace:
            connection.go_away()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace):
                    await connection.retired.wait()
        self._connection = None
        self._set_state(SHUTDOWN)
        if connection is not None:
            connection.abort("the channel was closed")
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    # For the calls.

    def begin(self, call: _Pending) -> None:
        """Begin a call as soon as the channel is ready and the server accepts another one."""
        connection = self._connection
        if connection is not None and connection.has_room and not self._waiting:
            call.begin(connection)
        elif self._state is TRANSIENT_FAILURE or self._state is SHUTDOWN:
            call.fail(self._unavailable())
        else:
            self._start()
            self._waiting.append(call)

    def begin_again(self, call: _Pending) -> None:
        """Begin a call again that the server has not begun to process."""
        asyncio.get_running_loop().call_later(REFUSAL_PAUSE_S, self.begin, call)

    def on_call_ended(self) -> None:
        """A call has ended, so there may be room for a waiting one."""
        if self._waiting:
            self._begin_waiting()

    # The connection.

    def _start(self) -> None:
        if self._task is None:
            self._set_state(CONNECTING)
            self._task = asyncio.get_running_loop().create_task(self._stay_connected(), name=f"channel {self._address}")

    async def _stay_connected(self) -> None:
        pause_s = PAUSE_S
        try:
            while True:
                self._set_state(CONNECTING)
                try:
                    connection = await connect(self._address, CONNECT_TIMEOUT_S, self._limits, self._secured)
                except (OSError, ValueError) as error:  # ValueError: ssl accepts no such host name
                    self.connect_error = _reason(error)
                    self._set_state(TRANSIENT_FAILURE)
                    while self._waiting:
                        self._waiting.popleft().fail(self._unavailable())
                    await asyncio.sleep(pause_s * random.uniform(0.8, 1.2))
                    pause_s = min(pause_s * PAUSE_GROWTH, PAUSE_MAX_S)
                    continue
                pause_s, self.connect_error = PAUSE_S, ""
                self._connection = connection
                self._set_state(READY)
                self._begin_waiting()
                try:
                    await connection.retired.wait()
                except asyncio.CancelledError:
                    connection.abort("the client's event loop has ended")
                    raise
                self._connection = None
                connection.go_away()  # closes it after its last call
                self._retired.add(connection)
        finally:
            for connection in list(self._retired):
                connection.abort("the channel was closed")
            self._connection = None
            if self._state is not SHUTDOWN:  # the event loop ends
                self._set_state(SHUTDOWN)
            while self._waiting:
                self._waiting.popleft().fail(CallStatus(grpc.StatusCode.CANCELLED, "the channel was closed"))

    def _begin_waiting(self) -> None:
        while self._waiting and self._connection is not None and self._connection.has_room:
            self._waiting.popleft().begin(self._connection)

    def _unavailable(self) -> CallStatus:
        if self._state is SHUTDOWN:
            return CallStatus(grpc.StatusCode.CANCELLED, "the channel was closed")
        return CallStatus(grpc.StatusCode.UNAVAILABLE, f"cannot connect to {self._address}: {self.connect_error}")

    def _set_state(self, state: grpc.ChannelConnectivity) -> None:
        if state is not self._state:
            self._state = state
            waiters, self._state_waiters = self._state_waiters, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)


class _Pending(Protocol):
    """A call that waits until its channel is ready."""

    def begin(self, connection: Connection) -> None: ...
    def fail(self, status: CallStatus) -> None: ...


class UnaryCall(Generic[ResponseT]):
    """A call with one request and one response. Await it for the response.

    Awaiting it raises:
        grpc.aio.AioRpcError: the call has failed.
        asyncio.CancelledError: `cancel` was called.
    """

    __slots__ = (
        "_answer", "_call", "_channel", "_future", "_metadata", "_parse", "_path", "_refusals", "_request", "_timer",
    )  # fmt: skip

    def __init__(
        self,
        channel: Channel,
        path: str,
        request: bytes,
        parse: Callable[[bytes], ResponseT],
        timeout_s: float | None,
        metadata: Metadata,
    ) -> None:
        loop = asyncio.get_running_loop()
        self._channel: Final = channel
        self._path: Final = path
        self._request: Final = request
        self._parse: Final = parse
        self._metadata: Final = _with_timeout(metadata, timeout_s)
        self._future: Final[asyncio.Future[ResponseT]] = loop.create_future()
        self._timer = None if timeout_s is None else loop.call_later(timeout_s, self._on_timeout)
        self._call: Call | None = None
        self._answer: bytes | None = None
        self._refusals = 0
        channel.begin(self)

    def __await__(self) -> Generator[Any, None, ResponseT]:
        try:
            return (yield from self._future)
        except asyncio.CancelledError:
            self.cancel()
            raise

    def cancel(self) -> None:
        """End the call, unless it has ended."""
        if not self._future.cancel() and not self._future.cancelled():
            self._future.exception()  # asyncio would log an exception that nobody has looked at
        self._end()

    # For the channel.

    def begin(self, connection: Connection) -> None:
        """Send the request, unless nobody waits for the answer."""
        if self._future.done():
            return
        call = self._call = connection.open(self._path, self._metadata)
        if call.ended is not None:
            self._on_end()
            return
        call.on_end = self._on_end
        call.hand_to(self._on_answer)
        call.send_last(self._request)

    def fail(self, status: CallStatus) -> None:
        """End the call with this status."""
        if not self._future.done():
            self._future.set_exception(error_of(status))
        self._end()

    def _on_answer(self, message: bytes) -> None:
        self._answer = message

    def _on_end(self) -> None:
        assert self._call is not None
        status = self._call.ended
        assert status is not None
        if status.code is not grpc.StatusCode.OK:
            if _was_not_begun(status) and self._refusals < REFUSALS_MAX:
                self._refusals += 1
                self._call = None
                self._channel.begin_again(self)
                return
            self.fail(status)
        elif self._answer is None:
            self.fail(CallStatus(grpc.StatusCode.INTERNAL, "the server sent no answer"))
        else:
            if not self._future.done():
                try:
                    self._future.set_result(self._parse(self._answer))
                except Exception as fault:  # noqa: BLE001 - protobuf's DecodeError, for instance
                    self.fail(CallStatus(grpc.StatusCode.INTERNAL, f"the answer cannot be read: {fault}"))
            self._end()

    def _on_timeout(self) -> None:
        self.fail(CallStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))

    def _end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._call is not None:
            self._call.cancel()  # does nothing if it has ended
            self._call = None
            self._channel.on_call_ended()


class StreamCall(Generic[RequestT, ResponseT]):
    """A call with many responses, and with one or many requests.

    `read`, `write` and `done_writing` raise:
        grpc.aio.AioRpcError: the call has failed.
        asyncio.CancelledError: `cancel` was called.
    """

    def __init__(
        self,
        channel: Channel,
        path: str,
        serialize: Callable[[RequestT], bytes],
        parse: Callable[[bytes], ResponseT],
        timeout_s: float | None,
        metadata: Metadata,
    ) -> None:
        loop = asyncio.get_running_loop()
        self._channel: Final = channel
        self._path: Final = path
        self._serialize: Final = serialize
        self._parse: Final = parse
        self._metadata: Final = _with_timeout(metadata, timeout_s)
        self._timer = None if timeout_s is None else loop.call_later(timeout_s, self._on_timeout)
        self._first: bytes | None = None  # the only request, if there is only one
        self._call: Call | None = None  # None while the channel is not ready
        self._begun: Final[asyncio.Future[None]] = loop.create_future()  # done when the call was begun or has ended
        self._status: CallStatus | None = None  # how the call has ended
        self._is_cancelled = False
        self._callbacks: list[Callable[[StreamCall[RequestT, ResponseT]], object]] = []
        if channel.get_state() is READY:
            channel.begin(self)
        else:
            loop.call_soon(channel.begin, self)  # so that `begin_with` comes first

    def begin_with(self, request: RequestT) -> None:
        """Send the only request of this call."""
        message = self._serialize(request)
        if self._call is not None:
            self._call.send_last(message)
        else:
            self._first = message

    async def read(self) -> Any:
        """The next response, or `grpc.aio.EOF` when the server has ended the call."""
        call = await self._wait_begun()
        try:
            message = await call.read()
        except CallStatus as status:
            raise self._error(status) from None
        if message is None:
            self._finish(CallStatus(grpc.StatusCode.OK))
            return grpc.aio.EOF
        return self._parse(message)

    async def write(self, request: RequestT) -> None:
        """Send a request; waits while flow control holds it back.

        Raises:
            asyncio.InvalidStateError: the call had ended before.
        """
        call = await self._wait_begun()
        if self._status is not None or call.ended is not None:
            if self._is_cancelled:
                raise asyncio.CancelledError
            raise asyncio.InvalidStateError("the call has ended")
        call.send(self._serialize(request))
        if call.blocked:
            try:
                await call.drain()
            except CallStatus as status:
                raise self._error(status) from None

    async def done_writing(self) -> None:
        """Tell the server that no more requests follow."""
        (await self._wait_begun()).half_close()

    def __aiter__(self) -> StreamCall[RequestT, ResponseT]:
        return self

    async def __anext__(self) -> ResponseT:
        response = await self.read()
        if response is grpc.aio.EOF:
            raise StopAsyncIteration
        found: ResponseT = response
        return found

    def cancel(self) -> None:
        """End the call, unless it has ended."""
        if self._status is None:
            self._is_cancelled = True
            self._finish(CallStatus(grpc.StatusCode.CANCELLED, "it was cancelled here"))

    def cancelled(self) -> bool:
        """Whether `cancel` has ended the call."""
        return self._is_cancelled

    def done(self) -> bool:
        """Whether the call has ended."""
        return self._status is not None

    def add_done_callback(self, callback: Callable[[StreamCall[RequestT, ResponseT]], object]) -> None:
        """Call `callback` with this call when it has ended."""
        if self._status is None:
            self._callbacks.append(callback)
        else:
            asyncio.get_running_loop().call_soon(callback, self)

    # For the channel.

    def begin(self, connection: Connection) -> None:
        """Begin the call, unless it has ended."""
        if self._status is not None:
            return
        call = self._call = connection.open(self._path, self._metadata)
        call.on_end = self._on_end
        if call.ended is not None:
            self.fail(call.ended)
        elif self._first is not None:
            call.send_last(self._first)
        if not self._begun.done():
            self._begun.set_result(None)

    def fail(self, status: CallStatus) -> None:
        """End the call with this status."""
        if self._status is None:
            self._finish(status)

    def _on_end(self) -> None:
        assert self._call is not None
        status = self._call.ended
        assert status is not None
        self._finish(status, keep_call=True)  # messages may be left to read

    def _on_timeout(self) -> None:
        self.fail(CallStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))

    async def _wait_begun(self) -> Call:
        if self._call is None:
            if self._status is None:
                await asyncio.shield(self._begun)
            if self._call is None:
                assert self._status is not None
                raise self._error(self._status)
        return self._call

    def _error(self, status: CallStatus) -> BaseException:
        """The exception for a call that ended with `status`, unless this side has ended it differently."""
        if self._is_cancelled:
            return asyncio.CancelledError()
        return error_of(self._status or status)

    def _finish(self, status: CallStatus, *, keep_call: bool = False) -> None:
        if self._status is not None:
            return
        self._status = status
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._call is not None and not keep_call:
            self._call.cancel()
        if not self._begun.done():
            self._begun.set_result(None)
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            callback(self)
        self._channel.on_call_ended()


def error_of(status: CallStatus) -> grpc.aio.AioRpcError:
    """The error of grpc.aio for a call that has ended with this status."""
    trailers = grpc.aio.Metadata(*status.trailers)
    return grpc.aio.AioRpcError(status.code, grpc.aio.Metadata(), trailers, details=status.reason)


def _was_not_begun(status: CallStatus) -> bool:
    """Whether the server has not begun to process the call. A node's own errors have more trailers."""
    return status.code is grpc.StatusCode.UNAVAILABLE and tuple(status.trailers) == ((EXECUTED_TRAILER, "no"),)


def _with_timeout(metadata: Metadata, timeout_s: float | None) -> Metadata:
    """The metadata with the header `grpc-timeout`, whose number may have eight digits.

    Only its first two digits are not zero, so it is up to a tenth too long. Both sides remember headers, and equal ones
    cost less. The client itself ends the call in time.
    """
    if timeout_s is None:
        return metadata
    milliseconds = max(1, int(timeout_s * 1000))
    unit = 10 ** max(0, len(str(milliseconds)) - 2)
    milliseconds = -(-milliseconds // unit) * unit
    value = f"{milliseconds}m" if milliseconds < 10**8 else f"{min(milliseconds // 1000, 10**8 - 1)}S"
    return (*metadata, ("grpc-timeout", value))


def _reason(error: OSError | ValueError) -> str:
    """Why an attempt to connect failed, without the numbers of the system."""
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
