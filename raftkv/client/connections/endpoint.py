"""One endpoint: the channel to a node, and the streams that are open on it.

A *bypass* is a secondary connection to the same node, with an `Endpoint` of its own. Session streams and lease renewals
use it so that they do not wait behind large messages on the first connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol, cast

from raftkv.client.connections import health
from raftkv.client.connections.addresses import is_loopback, proxy_for
from raftkv.client.connections.breaker import Breaker, BreakerConfig, BreakerState
from raftkv.client.connections.node import Node
from raftkv.client.connections.pacing import Lateness
from raftkv.client.connections.settings import PoolSettings
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MAX_S, SETTLED_S
from raftkv.client.connections.tls import TLS
from raftkv.client.methods import SESSION_STREAM, Method, RequestT, ResponseT, StreamedT, StreamMethod
from raftkv.common.cancelling import cancellation_count
from raftkv.common.shield import shield
from raftkv.rpc.call import CallStatus
from raftkv.rpc.channel import READY, SHUTDOWN, Channel, ChannelState, to_grpc_error
from raftkv.rpc.connection import Connection
from raftkv.rpc.grpc_library import creating_channel, grpc, rpc_errors
from raftkv.rpc.headers import http_status_in
from raftkv.rpc.limits import Limits

# With this header, an etcd node that has no leader refuses a call. Without it, a write hangs for 7 s.
REQUIRE_LEADER: Final = (("hasleader", "true"),)
# The connection is closed if a keepalive ping is not acknowledged in this time.
KEEPALIVE_TIMEOUT_S: Final = 5.0

LIMITS: Final = Limits(
    message_bytes_max=(1 << 31) - 1,  # responses of any size
    # The connection's flow-control window is larger than that of one call, so that a watch that nobody reads blocks no
    # other call.
    window_bytes=128 << 20,
    keepalive_s=PoolSettings().keepalive_s,
    ping_timeout_s=KEEPALIVE_TIMEOUT_S,
    # The connection writes to its socket once per iteration of the event loop.
    batches_writes=True,
)
"""Connection limits for channels of `raftkv.rpc`, the project's own gRPC implementation."""

# Options for grpc.aio channels. Measurements confirmed that these keepalive settings detect a frozen or unreachable
# server. `grpc.keepalive_timeout_ms` alone has no effect, because gRPC takes the ping timeout from
# `grpc.http2.ping_timeout_ms` (one minute by default).
CHANNEL_OPTIONS: Final[Mapping[str, int]] = {
    "grpc.keepalive_timeout_ms": int(KEEPALIVE_TIMEOUT_S * 1000),
    "grpc.http2.ping_timeout_ms": int(KEEPALIVE_TIMEOUT_S * 1000),
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.max_pings_without_data": 0,  # no limit
    # After an outage, reconnect within about a second; by default, gRPC may wait two minutes before it tries again.
    "grpc.initial_reconnect_backoff_ms": 100,
    # Despite its name, this option is the timeout of a connection attempt.
    "grpc.min_reconnect_backoff_ms": 5_000,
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


# A gRPC stub for one method. `Endpoint.unary` adds precise types.
MultiCallable = Callable[..., Any]


class Endpoint(Node):
    """One address of the cluster: the client's channel to it, the open calls, and the state of the node behind it."""

    def __init__(
        self,
        address: str,
        channel: Channel | grpc.aio.Channel,
        *,
        breaker: BreakerConfig,
        on_breaker: Callable[[Endpoint, BreakerState], None],
        on_late: Callable[[Endpoint, float], None],
    ) -> None:
        self.clock: Final = asyncio.get_running_loop().time
        super().__init__(address, Breaker(breaker, self.clock, partial(on_breaker, self)))
        self.proxy: Final = proxy_for(address)
        self.uses_builtin_rpc: Final = isinstance(channel, Channel)
        self.use(channel)
        self.unary_calls_in_flight = 0
        # This detects when the response to a unary call takes unusually long.
        self.lateness: Final = Lateness(partial(self._report_late, on_late))
        # The open streams and the unary calls that `cancel_streams` cancels. A call's value is True if the call relies
        # on the watchdog's probes to notice a dead connection. `cancel_streams` sets every value to False.
        self.open_streams: dict[Cancellable, bool] = {}
        # The calls in `open_streams` that `open_call` has started, such as waits for locks.
        self.long_calls: dict[Cancellable, bool] = {}
        # The reads that stay on this connection even if the node seems unresponsive. They are cancelled and retried
        # when the connection is replaced. The value becomes False when a read is cancelled.
        self.pinned_reads: dict[Cancellable, bool] = {}
        # The reads in `pinned_reads` that have already been moved here from another connection. Unlike the other pinned
        # reads, they may move to another node if this node responds but cannot serve requests.
        self.moved_reads: dict[Cancellable, None] = {}
        # The time at which the watchdog probes a connection with open streams. Each response postpones it.
        self.probe_at = 0.0
        # The time at which the watchdog was last notified of a late response.
        self.late_at = -math.inf
        # `echo_sent_at` is the time at which `SilenceTimer` sent its latest health check (an *echo*). `echoed_at` is
        # the time at which it sent the latest echo that got a response.
        self.echo_sent_at = -math.inf
        self.echoed_at = -math.inf
        # A second connection to the same node, on which session streams do not wait behind large messages.
        self.bypass: Endpoint | None = None
        # The time at which `bypass` was last dialed, which limits the rate of dials. It is reset when a working bypass
        # is dropped.
        self.bypass_dialed_at = -math.inf
        # The connections in use for the watches and waits that this connection has no room for; see `overflow`.
        self.overflows: Final[list[Endpoint]] = []
        # The watches and waits for locks that run on this very channel, also on its draining connections.
        self.carried_calls: Final[dict[Cancellable, None]] = {}  # an ordered set
        # The connection on which each of this endpoint's watches and waits runs.
        self._carriers: Final[dict[Cancellable, Endpoint]] = {}
        # The open session streams, each with its connection.
        self._session_streams: Final[dict[Cancellable, Connection | None]] = {}
        # The reason why the channel could not connect. `fetch_connect_error` sets it.
        self.connect_error = ""

    def use(self, channel: Channel | grpc.aio.Channel) -> None:
        """Send new calls over this channel."""
        # The cast is safe, because `Channel` implements the parts of `grpc.aio.Channel` that the SDK uses.
        self.channel = channel = cast("grpc.aio.Channel", channel)
        self._get_state: Callable[..., ChannelState] = (
            cast("Channel", channel).get_state if self.uses_builtin_rpc else partial(_state_of, channel)
        )
        self._stubs: dict[object, MultiCallable] = {}
        codec = (health.encode_request, health.decode_response)
        self.health_watch: MultiCallable = channel.unary_stream(health.WATCH_PATH, *codec)
        self.health_check: MultiCallable = channel.unary_unary(health.CHECK_PATH, *codec)

    def _report_late(self, on_late: Callable[[Endpoint, float], None], waited_s: float) -> bool:
        on_late(self, self.lateness.timeout.seconds)
        return self.unary_calls_in_flight > 0

    @property
    def connection(self) -> Connection | None:
        """The channel's current connection, or None. It is always None with grpc.aio, which hides it."""
        return cast("Channel", self.channel).connection if self.uses_builtin_rpc else None

    @property
    def lasting_call_count(self) -> int:
        """The number of open calls for watches and waits for locks, including those on overflow connections."""
        return len(self._carriers)

    def is_ready(self) -> bool:
        """Return whether the channel is connected. This check takes only 0.1 µs."""
        return self._get_state() is READY

    def may_be_draining(self) -> bool:
        """Return whether the connection has just ended with a GOAWAY, so that its open calls go on.

        grpc.aio does not reveal how a connection has ended, so there the answer is True for a broken one too.
        """
        if self._get_state() in (READY, SHUTDOWN):
            return False
        return not self.uses_builtin_rpc or cast("Channel", self.channel).has_ended_gracefully

    def is_silent(self) -> bool:
        """Return whether attempts to connect time out or are still pending, as opposed to being refused."""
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

    def _stub(
        self, make: Callable[..., MultiCallable], method: Method[Any, Any] | StreamMethod[Any, Any]
    ) -> MultiCallable:
        stub = self._stubs.get(method)
        if stub is None:
            stub = self._stubs[method] = make(method.path, method.serialize, method.parse)
        return stub

    def unary(self, method: Method[RequestT, ResponseT]) -> Callable[..., grpc.aio.UnaryUnaryCall[RequestT, ResponseT]]:
        """Return the function that starts calls of `method`."""
        return self._stub(self.channel.unary_unary, method)

    def server_stream(
        self, method: Method[RequestT, ResponseT]
    ) -> Callable[..., grpc.aio.UnaryStreamCall[RequestT, ResponseT]]:
        """Return the function that starts calls of a server-streaming `method`."""
        return self._stub(self.channel.unary_stream, method)

    def open_stream(
        self,
        method: StreamMethod[RequestT, StreamedT],
        metadata: Sequence[tuple[str, str]] = (),
        carrier: Endpoint | None = None,
    ) -> grpc.aio.StreamStreamCall[RequestT, StreamedT]:
        """Open a bidirectional stream, which `cancel_streams` may cancel. The caller must call `close_stream`.

        Args:
            carrier: for a watch, the connection that `Overflow.pick` has chosen.
        """
        sender = carrier or self
        start = sender._stub(sender.channel.stream_stream, method)
        call: grpc.aio.StreamStreamCall[RequestT, StreamedT] = start(metadata=tuple(metadata))
        if carrier is not None:
            self._carry(call, carrier)
        if method is SESSION_STREAM:
            self._session_streams[call] = self.connection
        # A session stream does not rely on periodic probes, because it detects late responses with its own `Lateness`.
        self.open_streams[call] = method is not SESSION_STREAM
        return call

    def response_of(self, call: grpc.aio.UnaryUnaryCall[RequestT, ResponseT]) -> Awaitable[ResponseT]:
        """Return an awaitable for a unary call's response. If the awaiting task is cancelled, the cancellation keeps
        its message, which anyio's timeouts need.
        """
        return call if self.uses_builtin_rpc else self._await_in_other_task(call)

    async def _await_in_other_task(self, call: grpc.aio.UnaryUnaryCall[RequestT, ResponseT]) -> ResponseT:
        """Await `call` in a separate task, so that a cancellation of the caller keeps its message.

        grpc.aio drops that message, and anyio's timeouts need it to recognize the cancellations that they have caused.
        """
        task = asyncio.ensure_future(call)
        try:
            with self.failing_if_closed():
                return await shield(task)
        finally:
            call.cancel()
            task.cancel()

    @contextlib.contextmanager
    def failing_if_closed(self) -> Iterator[None]:
        """Raise a gRPC error instead of `CancelledError` if the channel is closed while the block awaits a call.

        The built-in channel raises that error itself. grpc.aio cancels the call, which would end the waiting task
        without a message, although nobody has cancelled that task.
        """
        get_state = self._get_state
        earlier_cancellations = cancellation_count()
        try:
            yield
        except asyncio.CancelledError:
            if cancellation_count() > earlier_cancellations or get_state() is not SHUTDOWN:
                raise
            raise to_grpc_error(CallStatus("CANCELLED", "the channel was closed")) from None

    def open_call(
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        metadata: Sequence[tuple[str, str]],
        carrier: Endpoint,
    ) -> grpc.aio.UnaryUnaryCall[RequestT, ResponseT]:
        """Start a long-running unary call that is tracked like a stream. The caller must call `close_stream`.

        Args:
            carrier: the connection that `Overflow.pick` has chosen.
        """
        call = carrier.unary(method)(request, metadata=tuple(metadata))
        self._carry(call, carrier)
        self.open_streams[call] = self.long_calls[call] = True
        return call

    def _carry(self, call: Cancellable, carrier: Endpoint) -> None:
        carrier.carried_calls[call] = None
        self._carriers[call] = carrier

    def close_stream(self, call: Cancellable) -> None:
        """Cancel a call from `open_stream` or `open_call`.

        Dropping the last reference to a call is not enough, because grpc.aio leaves it running (grpc #43462).
        """
        self.open_streams.pop(call, None)
        self.long_calls.pop(call, None)
        self._session_streams.pop(call, None)
        if (carrier := self._carriers.pop(call, None)) is not None:
            del carrier.carried_calls[call]
        call.cancel()

    def cancel_streams(self, *, and_pinned: bool = False) -> None:
        """Cancel all streams, so that their owners reopen them on another node if possible.

        With `and_pinned`, cancel the calls in `pinned_reads` too.
        """
        for calls in (self.open_streams, self.pinned_reads if and_pinned else {}):
            for call in tuple(calls):
                calls[call] = False
                call.cancel()

    def cancel_draining_session_streams(self) -> None:
        """Cancel the session streams on draining connections, so that they move to the current connection."""
        for call, connection in tuple(self._session_streams.items()):
            if connection is not None and connection is not self.connection:
                self.open_streams[call] = False
                call.cancel()

    def cancel_moved_reads(self) -> None:
        """Cancel the reads that were moved here from another connection, so that they are retried on another node."""
        for call in tuple(self.moved_reads):
            self.pinned_reads[call] = False
            call.cancel()
        self.moved_reads.clear()

    def has_cancelled(self, call: Cancellable) -> bool:
        """Return whether `cancel_streams` or `cancel_moved_reads` has cancelled this read."""
        return not (self.open_streams.get(call, True) and self.pinned_reads.get(call, True))

    def serving_bypass(self) -> Endpoint | None:
        """Return the secondary connection (`bypass`) if it is healthy and ready for calls, or else None."""
        bypass = self.bypass
        return bypass if bypass and bypass.health is health.Health.SERVING and bypass.is_healthy() else None

    def may_open_bypass(self) -> bool:
        """Return whether a secondary connection (`bypass`) to this node may be dialed now."""
        return self.bypass is None and self.connection is not None and self.clock() > self.bypass_dialed_at + SETTLED_S

    async def is_serving(self, service: str, metadata: tuple[tuple[str, str], ...] = ()) -> bool | None:
        """Send a health check. Return whether the node is serving, or None if the check did not reach the node."""
        try:
            return await self.health_check(service, metadata=metadata) is health.Health.SERVING
        except rpc_errors() as error:
            code = error.code().name
            # These errors count as serving. etcd returns NOT_FOUND for any named service, and its proxy has no health
            # service at all.
            if code == "NOT_FOUND" or self.shows_no_health_service(error):
                return True
            if code in ("UNAVAILABLE", "UNIMPLEMENTED") and "no leader" not in (error.details() or ""):
                return None
            return False

    def shows_no_health_service(self, error: grpc.aio.AioRpcError) -> bool:
        """Return whether `error` from the health service means that this address does not offer that service.

        A proxy's 404, which gRPC maps to UNIMPLEMENTED, is only an outage if the service has responded before.
        """
        is_outage = self.has_reported_health and http_status_in(error.details())
        return error.code().name == "UNIMPLEMENTED" and not is_outage

    async def fetch_connect_error(self) -> None:
        """Store in `connect_error` why the channel cannot connect.

        grpc.aio reveals the reason only when a call fails. This method therefore sends a health check, which fails
        immediately on a channel that cannot connect.
        """
        if self.uses_builtin_rpc:
            self.connect_error = cast("Channel", self.channel).connect_error
            return
        try:
            await self.health_check(health.KV_SERVICE, timeout=ADAPTIVE_TIMEOUT_MAX_S)
        except rpc_errors() as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                self.connect_error = (error.details() or "").rpartition("last error: ")[2]

    def __repr__(self) -> str:
        return f"<Endpoint {self.address} {self._get_state().name} member={self.member_id:x}>"


def _state_of(channel: grpc.aio.Channel, try_to_connect: bool = False) -> ChannelState:
    return ChannelState[channel.get_state(try_to_connect).name]


def grpc_channel(address: str, settings: PoolSettings, tls: TLS | None) -> grpc.aio.Channel:
    """Create a grpc.aio channel to `address`. `tls.server_name` must already be the right name for this address."""
    options = {
        **CHANNEL_OPTIONS,
        "grpc.keepalive_time_ms": int(settings.keepalive_s * 1000),
        "grpc.enable_http_proxy": int(not is_loopback(address)),
        **(tls._channel_options() if tls else {}),
        **dict(settings.channel_options),
    }
    arguments: dict[str, Any] = {"options": list(options.items()), "interceptors": list(settings.interceptors)}
    with creating_channel():
        if tls is None:
            return grpc.aio.insecure_channel(address, **arguments)
        return grpc.aio.secure_channel(address, tls._grpc_credentials(), **arguments)
