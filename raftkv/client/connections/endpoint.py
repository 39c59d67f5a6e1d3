"""One endpoint: its channel, and what is known about the node behind it.

    not connected --the channel becomes READY--> trusted --a request got no answer--> suspect
                                                 suspect --a probe or any call is answered--> trusted

The endpoint's circuit breaker counts *epochs* (see `breaker`): a new one begins when the endpoint reconnects, or
answers again after a silence. A failure of a call that was sent in an earlier epoch is ignored.

An endpoint only keeps what is known. `routing` chooses the endpoint for a call, and `calls.retry` decides what a failed
call means.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol, cast

import grpc
import grpc.aio

from raftkv.client.connections import health
from raftkv.client.connections.addresses import is_loopback, is_proxied
from raftkv.client.connections.breaker import Breaker, BreakerConfig, BreakerState
from raftkv.client.connections.health import Health
from raftkv.client.connections.tls import TLS
from raftkv.client.methods import Method, RequestT, ResponseT, StreamedT, StreamMethod
from raftkv.rpc.channel import Channel
from raftkv.rpc.dialing import Secured
from raftkv.rpc.limits import Limits

READY: Final = grpc.ChannelConnectivity.READY
TRANSIENT_FAILURE: Final = grpc.ChannelConnectivity.TRANSIENT_FAILURE
CONNECT_ERROR_TIMEOUT_S: Final = 1.0  # for the call that learns from gRPC why the channel cannot connect

KEEPALIVE_S: Final = 10.0  # between two keepalive pings
KEEPALIVE_ANSWER_S: Final = 5.0  # without an answer to a ping for this long, the connection is closed

LIMITS: Final = Limits(
    message_bytes_max=(1 << 31) - 1,  # answers of any size
    keepalive_s=KEEPALIVE_S,
    answer_s=KEEPALIVE_ANSWER_S,
    batches_writes=True,
)
"""The limits of connections without grpc.aio."""

# Options of grpc.aio's channels. Measurements showed that these keepalive settings notice a frozen or unreachable
# server. How long gRPC waits for the answer is set by `grpc.http2.ping_timeout_ms` (default: a minute);
# `grpc.keepalive_timeout_ms` alone does nothing.
CHANNEL_OPTIONS: Final[Mapping[str, int]] = {
    "grpc.keepalive_time_ms": int(KEEPALIVE_S * 1000),
    "grpc.keepalive_timeout_ms": int(KEEPALIVE_ANSWER_S * 1000),
    "grpc.http2.ping_timeout_ms": int(KEEPALIVE_ANSWER_S * 1000),
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.max_pings_without_data": 0,  # no limit
    # After an outage, reconnect within about a second; by default, gRPC may wait two minutes before it tries again.
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.min_reconnect_backoff_ms": 1_000,  # despite its name, the least time that one attempt to connect gets
    "grpc.max_reconnect_backoff_ms": 800,
    # gRPC must not retry by itself: a write that it repeats may be carried out twice.
    "grpc.enable_retries": 0,
    # No limit on our side. The server limits requests, and its error says so.
    "grpc.max_receive_message_length": -1,
    "grpc.max_send_message_length": -1,
    # Two clients in one process must not share a connection: if it broke, the calls of both would fail.
    "grpc.use_local_subchannel_pool": 1,
}


class Cancellable(Protocol):
    """An open stream or a long unary call. The client cancels it when its node falls silent or shuts down."""

    def cancel(self) -> object: ...


MultiCallable = Callable[..., Any]  # a channel's function that starts calls of one method; typed in `Endpoint.unary`


class Endpoint:
    """One endpoint of a client, and the node behind it.

    Args:
        address: `host:port`.
        options: gRPC channel options of the user; they override `CHANNEL_OPTIONS`.
        interceptors: gRPC interceptors of the user, for all calls of the channel.
        breaker: the limits of the circuit breaker.
        clock: returns the event loop's time in seconds.
        on_breaker: called in the event loop each time the breaker changes its state, with the new state.
        tls: None for a connection without TLS.
        secured: the same, for a connection without grpc.aio.

    The endpoint has a channel of `raftkv.rpc`. But if the user passes options or interceptors of gRPC, or if a proxy is
    in the way, it has one of grpc.aio.
    """

    __slots__ = (
        "_bidi_streams",
        "_get_state",
        "_server_streams",
        "_unary",
        "address",
        "alive_generation",
        "answer_count",
        "breaker",
        "channel",
        "cluster_id",
        "connect_error",
        "health",
        "health_check",
        "health_watch",
        "inflight",
        "is_direct",
        "is_foreign",
        "is_learner",
        "member_id",
        "open_streams",
        "secured",
        "suspect",
    )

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
        secured: Secured | None = None,
    ) -> None:
        self.address: Final = address
        self.secured: Final = secured
        self.is_direct: Final = not (options or interceptors or is_proxied(address))
        """Whether the channel is one of `raftkv.rpc`."""
        self.channel: Final[grpc.aio.Channel] = (
            cast("grpc.aio.Channel", Channel(address, LIMITS, secured))  # it has all that the SDK uses
            if self.is_direct
            else _grpc_channel(address, options, interceptors, tls)
        )
        self._get_state = self.channel.get_state
        self._unary: dict[Method[Any, Any], MultiCallable] = {}
        self._bidi_streams: dict[StreamMethod[Any, Any], MultiCallable] = {}
        self._server_streams: dict[Method[Any, Any], MultiCallable] = {}
        self.breaker: Final = Breaker(breaker, clock, lambda state: on_breaker(self, state))
        self.health = Health.UNKNOWN
        self.suspect = False  # the last request got no answer, and nothing was heard from the node since
        self.cluster_id = 0  # 0: not known yet
        self.is_foreign = False  # belongs to another cluster, so it is never used
        self.alive_generation = -1  # `Router.generation` when the node last gave a sign of life
        self.inflight = 0  # unary calls without an answer yet; >= 0
        self.answer_count = 0  # calls and stream messages answered since the start
        self.is_learner = False  # a member without a vote, which refuses most requests
        self.open_streams: set[Cancellable] = set()  # including the long calls of `open_call`
        self.member_id = 0  # 0: not known yet
        self.connect_error = ""  # why the channel could not connect, if `fetch_connect_error` found out
        self.health_watch: Final[MultiCallable] = self.channel.unary_stream(
            health.WATCH_PATH, request_serializer=health.encode_request, response_deserializer=health.decode_response
        )
        self.health_check: Final[MultiCallable] = self.channel.unary_unary(
            health.CHECK_PATH, request_serializer=health.encode_request, response_deserializer=health.decode_response
        )

    def is_ready(self) -> bool:
        """Whether the channel is connected now. Takes 0.1 µs: it only reads the state that the channel keeps."""
        return self._get_state() is READY

    def connectivity(self, *, connect: bool = False) -> grpc.ChannelConnectivity:
        """The channel's state. With `connect`, an idle channel starts to connect."""
        return self._get_state(connect)

    def unary(self, method: Method[RequestT, ResponseT]) -> Callable[..., grpc.aio.UnaryUnaryCall[RequestT, ResponseT]]:
        """The function that starts calls of `method`; created on first use."""
        call = self._unary.get(method)
        if call is None:
            call = self._unary[method] = self.channel.unary_unary(
                method.path, request_serializer=method.serialize, response_deserializer=method.parse
            )
        return call

    def server_stream(
        self, method: Method[RequestT, ResponseT]
    ) -> Callable[..., grpc.aio.UnaryStreamCall[RequestT, ResponseT]]:
        """The function that starts calls of a server-streaming `method`; created on first use."""
        call = self._server_streams.get(method)
        if call is None:
            call = self._server_streams[method] = self.channel.unary_stream(
                method.path, request_serializer=method.serialize, response_deserializer=method.parse
            )
        return call

    def open_stream(
        self, method: StreamMethod[RequestT, StreamedT], metadata: Sequence[tuple[str, str]] = ()
    ) -> grpc.aio.StreamStreamCall[RequestT, StreamedT]:
        """Begin a bidirectional stream. `abandon_streams` may cancel it; the caller must end it by `close_stream`."""
        multicallable = self._bidi_streams.get(method)
        if multicallable is None:
            multicallable = self._bidi_streams[method] = self.channel.stream_stream(
                method.path, request_serializer=method.serialize, response_deserializer=method.parse
            )
        call: grpc.aio.StreamStreamCall[RequestT, StreamedT] = multicallable(metadata=tuple(metadata))
        self.open_streams.add(call)
        return call

    def open_call(
        self, method: Method[RequestT, ResponseT], request: RequestT, metadata: Sequence[tuple[str, str]] = ()
    ) -> grpc.aio.UnaryUnaryCall[RequestT, ResponseT]:
        """Begin a unary call that may take long. As for `open_stream`, the caller must end it by `close_stream`."""
        call = self.unary(method)(request, metadata=tuple(metadata))
        self.open_streams.add(call)
        return call

    def close_stream(self, call: Cancellable) -> None:
        """End what `open_stream` or `open_call` began. grpc.aio does not cancel dropped calls (grpc #43462)."""
        self.open_streams.discard(call)
        call.cancel()

    def abandon_streams(self) -> None:
        """Cancel all streams; their owners open new ones, at another node if possible.

        The node is silent, cut off from the others, stopping, a learner, or of another cluster.
        """
        for call in tuple(self.open_streams):
            call.cancel()

    def became_ready(self) -> None:
        """The channel has connected: forget the failures of its previous connection."""
        self.breaker.connection_ready()
        self.suspect = False
        self.connect_error = ""
        self.health = Health.UNKNOWN

    async def fetch_connect_error(self) -> None:
        """Learn why the channel cannot connect.

        grpc.aio gives the reason only to calls. So this method makes one, which fails at once.
        """
        if self.is_direct:
            self.connect_error = cast("Channel", self.channel).connect_error
            return
        try:
            await self.health_check(health.KV_SERVICE, timeout=CONNECT_ERROR_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                self.connect_error = (error.details() or "").rpartition("last error: ")[2]

    async def is_alive(self, timeout_s: float) -> bool:
        """Whether the node answers a health check within `timeout_s`; an error is an answer too."""
        try:
            await self.health_check(health.LIVENESS, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            return error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
        return True

    def answered(self, epoch: int) -> None:
        """A request sent in `epoch` was answered, with a result or an error."""
        self.answer_count += 1
        self.breaker.succeeded(epoch)
        self.suspect = False

    def connection_failed(self, epoch: int) -> None:
        """The connection broke before a request sent in `epoch` was answered, or a probe got no answer."""
        if epoch == self.breaker.connection_epoch:
            self.suspect = True
        self.breaker.failed(epoch)

    def stayed_silent(self, epoch: int) -> None:
        """A request sent in `epoch` got no answer before its deadline.

        The node may be innocent: the cluster may be slow, or the caller allowed little time. So the node becomes
        suspect, and a probe decides. Only a half-open breaker opens again at once.
        """
        if epoch == self.breaker.connection_epoch:
            self.suspect = True
        if self.breaker.state is not BreakerState.CLOSED:
            self.breaker.failed(epoch)

    def __repr__(self) -> str:
        return f"<Endpoint {self.address} {self._get_state().name} member={self.member_id:x}>"


def _grpc_channel(
    address: str,
    options: Sequence[tuple[str, Any]],
    interceptors: Sequence[grpc.aio.ClientInterceptor],
    tls: TLS | None,
) -> grpc.aio.Channel:
    own: dict[str, Any] = {**CHANNEL_OPTIONS, "grpc.enable_http_proxy": int(not is_loopback(address))}
    merged = {**own, **(tls.channel_options() if tls else {}), **dict(options)}
    settings: dict[str, Any] = {"options": list(merged.items()), "interceptors": list(interceptors)}
    if tls is None:
        return grpc.aio.insecure_channel(address, **settings)
    return grpc.aio.secure_channel(address, tls.credentials(), **settings)
