"""Two implementations of the session stream, the gRPC stream that carries a client's batched requests to a node.

    DirectStream     uses a dedicated connection, so that large responses to other calls cannot delay this stream
    ChannelStream    uses the endpoint's grpc.aio channel, which supports interceptors and channel options

Both use the same wire protocol. An endpoint gets a `DirectStream` if it uses `raftkv.rpc`, the project's own gRPC
transport, instead of grpc.aio. An `Endpoint` is the client's object for one node, and owns the *main channel*, which
carries the other calls to that node.

The stream is named after Raft client sessions, which let the cluster detect a retried write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from raftkv._pb import session_pb2
from raftkv.client.calls.faults import Fault, fault_from_rpc_error, fault_from_status
from raftkv.client.cancelling import being_cancelled
from raftkv.client.connections import health
from raftkv.client.connections.endpoint import KEEPALIVE_S, KEEPALIVE_TIMEOUT_S, Endpoint
from raftkv.client.connections.login import TokenMetadata  # the gRPC metadata that carries the auth token
from raftkv.client.methods import SESSION_STREAM
from raftkv.common import time_limits
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.channel import CONNECT_TIMEOUT_S
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import connect, connect_error_text
from raftkv.rpc.grpc_library import grpc
from raftkv.rpc.limits import Limits

DIAL_TIMEOUT_S: Final = 1.0  # for each step; short, because the endpoint's main channel has already connected
# The round trips that connecting takes: the TCP handshake and HTTP/2's settings exchange. TLS is not counted.
CONNECT_ROUND_TRIPS: Final = 2
# The settings for the connection of a `DirectStream`. `batches_writes` is left off, so each message is
# written to the socket without waiting for the end of the event-loop iteration.
LIMITS: Final = Limits(
    message_bytes_max=(1 << 31) - 1,  # accept responses of any size
    keepalive_s=KEEPALIVE_S,
    ping_timeout_s=KEEPALIVE_TIMEOUT_S,
)

ResponseHandler = Callable[[session_pb2.SessionResponses], None]  # called in the event loop; must not block


class StreamBroken(Exception):
    """The stream failed with an error. This is not raised for a local cancellation.

    Attributes:
        code: the gRPC status.
        fault: the client's classification of that status, such as whether a request may have been executed.
    """

    def __init__(self, code: grpc.StatusCode, fault: Fault) -> None:
        super().__init__(f"{code.name}: {fault.text}")
        self.code = code
        self.fault = fault


class SessionStream(Protocol):
    """An open session stream. Its owner must call `close`.

    Attributes:
        round_trip_s: the estimated network round-trip time.
    """

    round_trip_s: float

    async def receive(self, on_responses: ResponseHandler) -> None:
        """Call `on_responses` with each message that arrives. Returns when the node ends the stream, or after `cancel`.

        Raises:
            StreamBroken: the stream ended with an error.
        """
        ...

    async def send(self, message: session_pb2.SessionRequests) -> None:
        """Send a message, and wait while flow control blocks it.

        Raises:
            StreamBroken: the stream has ended with an error.
            EOFError: the stream was closed normally or cancelled.
        """
        ...

    async def half_close(self) -> None:
        """Tell the node that no more messages will be sent. Raises the same errors as `send`."""
        ...

    async def is_alive(self, timeout_s: float) -> bool:
        """Probe the node, and return whether it responds or sends other data within `timeout_s`."""
        ...

    def cancel(self) -> None:
        """Cancel the stream, which makes `receive` return."""
        ...

    def close(self) -> None:
        """Cancel the stream and release its resources."""
        ...


async def open_session_stream(endpoint: Endpoint, metadata: TokenMetadata = ()) -> SessionStream:
    """Open a session stream to the node at `endpoint`.

    If the node turns unhealthy, the client may cancel the stream with `Endpoint.cancel_streams`.

    Raises:
        StreamBroken: the node cannot be reached.
    """
    if not endpoint.uses_builtin_rpc:
        return ChannelStream(endpoint, metadata)
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    try:
        timeout_s = (DIAL_TIMEOUT_S if endpoint.proxy is None else CONNECT_TIMEOUT_S) + 2 * endpoint.round_trip_s
        connection = await connect(endpoint.address, timeout_s, LIMITS, endpoint.tls_settings, endpoint.proxy)
    except OSError as error:
        reason = connect_error_text(error, uses_tls=endpoint.tls_settings is not None)
        code, text = grpc.StatusCode.UNAVAILABLE, f"cannot connect: {reason}"
        raise StreamBroken(code, fault_from_status(code, text, trailers=None)) from None
    round_trip_s = (loop.time() - started_at) / CONNECT_ROUND_TRIPS
    return DirectStream(endpoint, connection, round_trip_s, metadata)


class DirectStream:
    """A `SessionStream` over a dedicated connection."""

    def __init__(
        self, endpoint: Endpoint, connection: Connection, round_trip_s: float, metadata: TokenMetadata
    ) -> None:
        self.round_trip_s = round_trip_s
        self._endpoint = endpoint
        self._connection = connection
        self._call: Call = connection.open(SESSION_STREAM.path, metadata)
        self._cancelled = False
        endpoint.open_streams[self] = None  # so that `Endpoint.cancel_streams` finds this stream

    async def receive(self, on_responses: ResponseHandler) -> None:
        parse = SESSION_STREAM.parse
        self._call.set_message_handler(lambda message: on_responses(parse(message)))
        error = self._exception_for(await self._call.wait_end())
        if isinstance(error, StreamBroken):
            raise error

    async def send(self, message: session_pb2.SessionRequests) -> None:
        call = self._call
        call.send(message.SerializeToString())
        if call.blocked:  # the node's flow-control window or the socket is full
            try:
                await call.drain()
            except CallStatus as status:
                raise self._exception_for(status) from None

    async def half_close(self) -> None:
        self._call.half_close()

    async def is_alive(self, timeout_s: float) -> bool:
        if self._call.final_status is not None:
            return False
        # The stream's connection may be dead while other connections work, so probe this connection.
        read_count_before = self._connection.socket_read_count
        call = self._connection.open(health.CHECK_PATH, ())
        call.send(health.encode_request(health.LIVENESS))  # asks only whether the server is running
        call.half_close()
        try:
            async with time_limits.timeout(timeout_s):
                return await call.read() is not None
        except TimeoutError:
            # The response may be stuck behind a large message, so any incoming data proves that the node is alive.
            return self._connection.socket_read_count > read_count_before
        except CallStatus as status:
            return status.code is not grpc.StatusCode.UNAVAILABLE  # any other status came from the node
        finally:
            call.cancel()

    def cancel(self) -> None:
        self._cancelled = True
        self._call.cancel()

    def close(self) -> None:
        self._endpoint.open_streams.pop(self, None)
        self.cancel()
        self._connection.abort("the stream has ended")

    def _exception_for(self, status: CallStatus) -> StreamBroken | EOFError:
        if self._cancelled or status.code_name == "OK":
            return EOFError()
        return StreamBroken(status.code, fault_from_status(status.code, status.reason, status.trailers))


class ChannelStream:
    """A `SessionStream` over the endpoint's gRPC channel."""

    def __init__(self, endpoint: Endpoint, metadata: TokenMetadata) -> None:
        self._endpoint = endpoint
        self._call = endpoint.open_stream(SESSION_STREAM, metadata)
        self.round_trip_s = endpoint.round_trip_s

    async def receive(self, on_responses: ResponseHandler) -> None:
        while True:
            try:
                message = await self._call.read()
            except asyncio.CancelledError:
                if being_cancelled():  # the current task itself is being cancelled
                    raise
                return  # the stream was cancelled by `cancel` or `Endpoint.cancel_streams`
            except grpc.aio.AioRpcError as error:
                raise _as_stream_broken(error) from None
            if not isinstance(message, session_pb2.SessionResponses):
                return  # grpc.aio.EOF: the node has ended the stream
            on_responses(message)

    async def send(self, message: session_pb2.SessionRequests) -> None:
        try:
            await self._call.write(message)
        except grpc.aio.AioRpcError as error:
            raise _as_stream_broken(error) from None
        except (asyncio.InvalidStateError, grpc.aio.UsageError):
            raise EOFError from None

    async def half_close(self) -> None:
        try:
            await self._call.done_writing()
        except grpc.aio.AioRpcError as error:
            raise _as_stream_broken(error) from None

    async def is_alive(self, timeout_s: float) -> bool:
        return await self._endpoint.is_alive(timeout_s)

    def cancel(self) -> None:
        self._call.cancel()

    def close(self) -> None:
        self._endpoint.close_stream(self._call)


def _as_stream_broken(error: grpc.aio.AioRpcError) -> StreamBroken:
    return StreamBroken(error.code(), fault_from_rpc_error(error))
