"""One endpoint: the channel to a node, and the streams that are open on it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol, cast

from raftkv.client.connections import health
from raftkv.client.connections.addresses import is_loopback, proxy_for
from raftkv.client.connections.breaker import Breaker, BreakerConfig, BreakerState
from raftkv.client.connections.node import Node
from raftkv.client.connections.tls import TLS
from raftkv.client.methods import Method, RequestT, ResponseT, StreamedT, StreamMethod
from raftkv.rpc.channel import READY, Channel, ChannelState
from raftkv.rpc.dialing import ClientTls
from raftkv.rpc.grpc_library import grpc, rpc_errors
from raftkv.rpc.limits import Limits

CONNECT_ERROR_TIMEOUT_S: Final = 1.0  # the timeout of the call that finds out why a channel cannot connect

KEEPALIVE_S: Final = 10.0  # the interval between keepalive pings
KEEPALIVE_TIMEOUT_S: Final = 5.0  # the connection is closed if a ping is not acknowledged in this time

LIMITS: Final = Limits(
    message_bytes_max=(1 << 31) - 1,  # responses of any size
    keepalive_s=KEEPALIVE_S,
    ping_timeout_s=KEEPALIVE_TIMEOUT_S,
    batches_writes=True,  # one socket write per event-loop iteration
)
"""Connection limits for channels of `raftkv.rpc`, the project's own gRPC implementation."""

# Options for grpc.aio channels. Measurements confirmed that these keepalive settings detect a frozen or unreachable
# server. `grpc.keepalive_timeout_ms` alone has no effect, because gRPC takes the ping timeout from
# `grpc.http2.ping_timeout_ms` (one minute by default).
CHANNEL_OPTIONS: Final[Mapping[str, int]] = {
    "grpc.keepalive_time_ms": int(KEEPALIVE_S * 1000),
    "grpc.keepalive_timeout_ms": int(KEEPALIVE_TIMEOUT_S * 1000),
    "grpc.http2.ping_timeout_ms": int(KEEPALIVE_TIMEOUT_S * 1000),
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.max_pings_without_data": 0,  # no limit
    # After an outage, reconnect within about a second; by default, gRPC may wait two minutes before it tries again.
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.min_reconnect_backoff_ms": 5_000,  # despite its name, this is the timeout of a connection attempt
    "grpc.max_reconnect_backoff_ms": 800,
    # Disable gRPC's own retries, which could execute a write twice.
    "grpc.enable_retries": 0,
    # No size limits in the client. The server limits requests and returns a clear error.
    "grpc.max_receive_message_length": -1,
    "grpc.max_send_message_length": -1,
    # Two clients in one process must not share a connection: if it broke, the calls of both would fail.
    "grpc.use_local_subchannel_pool": 1,
}


class Cancellable(Protocol):
    """An open stream or a long unary call. It is cancelled when the node stops responding or shuts down."""

    def cancel(self) -> object: ...


MultiCallable = Callable[..., Any]  # a gRPC stub for one method; `Endpoint.unary` adds precise types


class Endpoint(Node):
    """One endpoint of a client, and the node behind it.

    Args:
        address: `host:port`.
        options: the user's gRPC channel options; they override `CHANNEL_OPTIONS`.
        interceptors: the user's gRPC interceptors, for all calls on the channel.
        breaker: the limits of the circuit breaker.
        clock: returns the event loop's time in seconds.
        on_breaker: called in the event loop each time the breaker changes its state, with the new state.
        tls: the TLS settings for a grpc.aio channel, or None for plaintext.
        rpc_tls: the same TLS settings, converted for a `raftkv.rpc` channel.

    The channel uses `raftkv.rpc`, unless the user passes options or interceptors, which only grpc.aio understands.
    """

    def __init__(
        self,
        address: str,
        *,
        options: Sequence[tuple[str, Any]],
        interceptors: Sequence[grpc.aio.ClientInterceptor],
        breaker: BreakerConfig,
        clock: Callable[[], float],
        on_breaker: Callable[[Endpoint, BreakerState], None],
        tls: TLS | None = None,
        rpc_tls: ClientTls | None = None,
    ) -> None:
        super().__init__(address, Breaker(breaker, clock, lambda state: on_breaker(self, state)))
        self.tls_settings: Final = rpc_tls  # for further `raftkv.rpc` connections to this node
        self.proxy: Final = proxy_for(address)
        self.uses_builtin_rpc: Final = not (options or interceptors)
        """Whether the channel uses `raftkv.rpc` instead of grpc.aio."""
        # The cast is safe, because `Channel` implements the parts of `grpc.aio.Channel` that the SDK uses.
        self.channel: Final[grpc.aio.Channel] = (
            cast("grpc.aio.Channel", Channel(address, LIMITS, rpc_tls, self.proxy))
            if self.uses_builtin_rpc
            else _grpc_channel(address, options, interceptors, tls)
        )
        self._get_state: Callable[..., ChannelState] = (
            cast("Channel", self.channel).get_state if self.uses_builtin_rpc else partial(_state_of, self.channel)
        )
        self._unary: dict[Method[Any, Any], MultiCallable] = {}
        self._bidi_streams: dict[StreamMethod[Any, Any], MultiCallable] = {}
        self._server_streams: dict[Method[Any, Any], MultiCallable] = {}
        self.unary_calls_in_flight = 0
        self.open_streams: dict[Cancellable, None] = {}  # including the long calls of `open_call`
        self.connect_error = ""  # why the channel could not connect; set by `fetch_connect_error`
        # The methods Watch and Check of gRPC's health service. Their request is the name of the service to check.
        self.health_watch: Final[MultiCallable] = self.channel.unary_stream(
            health.WATCH_PATH, request_serializer=health.encode_request, response_deserializer=health.decode_response
        )
        self.health_check: Final[MultiCallable] = self.channel.unary_unary(
            health.CHECK_PATH, request_serializer=health.encode_request, response_deserializer=health.decode_response
        )

    def is_ready(self) -> bool:
        """Return whether the channel is connected. This check takes only 0.1 µs."""
        return self._get_state() is READY

    def is_silent(self) -> bool:
        """Return whether the node leaves attempts to connect unanswered, rather than refusing them."""
        error = cast("Channel", self.channel).connect_error if self.uses_builtin_rpc else self.connect_error
        has_timed_out = " within " in error or "timed out" in error
        return has_timed_out if error else self._get_state() is ChannelState.CONNECTING

    def connectivity(self, *, connect: bool = False) -> ChannelState:
        """Return the channel's state. With `connect`, an idle channel starts to connect."""
        return self._get_state(connect)

    async def wait_for_state_change(self, state: ChannelState) -> None:
        """Wait until the channel's state differs from `state`."""
        if self.uses_builtin_rpc:
            await cast("Channel", self.channel).wait_for_state_change(state)
        else:
            await self.channel.wait_for_state_change(grpc.ChannelConnectivity[state.name])

    def unary(self, method: Method[RequestT, ResponseT]) -> Callable[..., grpc.aio.UnaryUnaryCall[RequestT, ResponseT]]:
        """Return the function that starts calls of `method`; created on first use."""
        call = self._unary.get(method)
        if call is None:
            call = self._unary[method] = self.channel.unary_unary(
                method.path, request_serializer=method.serialize, response_deserializer=method.parse
            )
        return call

    def server_stream(
        self, method: Method[RequestT, ResponseT]
    ) -> Callable[..., grpc.aio.UnaryStreamCall[RequestT, ResponseT]]:
        """Return the function that starts calls of a server-streaming `method`; created on first use."""
        call = self._server_streams.get(method)
        if call is None:
            call = self._server_streams[method] = self.channel.unary_stream(
                method.path, request_serializer=method.serialize, response_deserializer=method.parse
            )
        return call

    def open_stream(
        self, method: StreamMethod[RequestT, StreamedT], metadata: Sequence[tuple[str, str]] = ()
    ) -> grpc.aio.StreamStreamCall[RequestT, StreamedT]:
        """Open a bidirectional stream, which `cancel_streams` may cancel. The caller must call `close_stream`."""
        multicallable = self._bidi_streams.get(method)
        if multicallable is None:
            multicallable = self._bidi_streams[method] = self.channel.stream_stream(
                method.path, request_serializer=method.serialize, response_deserializer=method.parse
            )
        call: grpc.aio.StreamStreamCall[RequestT, StreamedT] = multicallable(metadata=tuple(metadata))
        self.open_streams[call] = None
        return call

    def open_call(
        self, method: Method[RequestT, ResponseT], request: RequestT, metadata: Sequence[tuple[str, str]] = ()
    ) -> grpc.aio.UnaryUnaryCall[RequestT, ResponseT]:
        """Start a long-running unary call that is tracked like a stream. The caller must call `close_stream`."""
        call = self.unary(method)(request, metadata=tuple(metadata))
        self.open_streams[call] = None
        return call

    def close_stream(self, call: Cancellable) -> None:
        """Cancel a call from `open_stream` or `open_call`.

        Dropping the last reference to a call is not enough, because grpc.aio leaves it running (grpc #43462).
        """
        self.open_streams.pop(call, None)
        call.cancel()

    def cancel_streams(self) -> None:
        """Cancel all streams, so that their owners reopen them on another node if possible."""
        for call in tuple(self.open_streams):
            call.cancel()

    async def fetch_connect_error(self) -> None:
        """Store in `connect_error` why the channel cannot connect.

        grpc.aio reveals the reason only when a call fails. This method therefore sends a health check, which fails
        immediately on a channel that cannot connect.
        """
        if self.uses_builtin_rpc:
            self.connect_error = cast("Channel", self.channel).connect_error
            return
        try:
            await self.health_check(health.KV_SERVICE, timeout=CONNECT_ERROR_TIMEOUT_S)
        except rpc_errors() as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                self.connect_error = (error.details() or "").rpartition("last error: ")[2]

    async def is_alive(self, timeout_s: float) -> bool:
        """Return whether the node responds to a health check within `timeout_s`, even with an error.

        On a slow network, the response may be stuck behind a large message. So any incoming data counts as a response.
        This works only with `raftkv.rpc`, because grpc.aio does not report partly received messages.
        """
        connection = cast("Channel", self.channel).connection if self.uses_builtin_rpc else None
        read_count_before = connection.socket_read_count if connection else 0
        try:
            await self.health_check(health.LIVENESS, timeout=timeout_s)  # LIVENESS names the server as a whole
        except rpc_errors() as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                return connection is not None and connection.socket_read_count > read_count_before
            return error.code() is not grpc.StatusCode.UNAVAILABLE
        return True

    def __repr__(self) -> str:
        return f"<Endpoint {self.address} {self._get_state().name} member={self.member_id:x}>"


def _state_of(channel: grpc.aio.Channel, try_to_connect: bool = False) -> ChannelState:
    return ChannelState[channel.get_state(try_to_connect).name]


def _grpc_channel(
    address: str,
    options: Sequence[tuple[str, Any]],
    interceptors: Sequence[grpc.aio.ClientInterceptor],
    tls: TLS | None,
) -> grpc.aio.Channel:
    default_options: dict[str, Any] = {**CHANNEL_OPTIONS, "grpc.enable_http_proxy": int(not is_loopback(address))}
    merged_options = {**default_options, **(tls.channel_options() if tls else {}), **dict(options)}
    settings: dict[str, Any] = {"options": list(merged_options.items()), "interceptors": list(interceptors)}
    if tls is None:
        return grpc.aio.insecure_channel(address, **settings)
    return grpc.aio.secure_channel(address, tls.credentials(), **settings)
