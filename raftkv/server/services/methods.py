"""The layer between gRPC and the methods of the services.

A unary method maps the bytes of a request to the bytes of the response. For streaming methods, see `ServiceMethod`.
This layer counts each call, limits in-flight requests and request rates (`LoadLimits`), and checks the caller's login
(`Access`). During a leader outage, it rejects calls that require a leader, and while the node is out of service, all
calls that serve data. It also converts exceptions to a gRPC status (see `grpc_errors`).

The layer uses no gRPC interceptors, because one interceptor would cost more per put than this whole layer.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field

import grpc

from raftkv.common.unreadable import Unreadable
from raftkv.rpc.buffers import Payload
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.methods import ClientGone, Context, MethodServer
from raftkv.rpc.server import OverloadCheck
from raftkv.server.auth.access import Access, RequiredLogin, token_of
from raftkv.server.errors import DeadlineExceeded, NoLeader, OutOfService
from raftkv.server.grpc_errors import ErrorStatus, abort, status_for_error
from raftkv.server.health.verdict import Needs
from raftkv.server.load.limits import Inflight, unlimited_inflight
from raftkv.server.logs.security import DENIALS, is_denied_probe
from raftkv.server.node_api import NodeApi
from raftkv.server.observe.measures import Histogram
from raftkv.server.observe.tracing import RequestTrace, current_trace
from raftkv.server.services import go_clients
from raftkv.server.services.budgets import CALL_COST
from raftkv.server.services.load_limits import LoadLimits, RateLimiter, build_rejection
from raftkv.server.services.streams import Stream, Streams
from raftkv.state.results import Refused
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import NodeFatal

__all__ = [
    "Context",
    "MethodCounts",
    "MethodRegistry",
    "RequiredLogin",
    "Service",
    "ServiceMethod",
    "Stream",
    "deadline_of",
]

DEADLINE_MARGIN_S = 0.05
"""The node abandons a request this long before the caller's deadline. The margin is capped at 10% of the timeout."""

_USER_AND_ROLE_METHODS = (
    *("UserAdd", "UserDelete", "UserChangePassword", "UserGrantRole", "UserGet", "UserRevokeRole", "UserList"),
    *("RoleAdd", "RoleGrantPermission", "RoleGet", "RoleRevokePermission", "RoleDelete", "RoleList"),
)
REQUEST_TYPES = {
    **{name: name for name in ("Range", "Put", "DeleteRange", "LeaseGrant", "LeaseRevoke", "Alarm")},
    **{name: name for name in ("Authenticate", "AuthEnable", "AuthDisable", "AuthStatus")},
    **{name: f"Auth{name}" for name in _USER_AND_ROLE_METHODS},
    "Compact": "Compaction",
}
"""Maps a method's name to the key of its latency metrics in `Measures.requests`.

Txn is not listed, because its key depends on whether the transaction writes.
"""


def requires_leader(context: Context) -> bool:
    """Return whether the caller would rather fail than wait for a leader, as with clientv3's `WithRequireLeader`."""
    return context.header("hasleader") == "true"


def deadline_of(context: Context) -> float | None:
    """Return the `loop.time()` at which to abandon the request, or None if the caller has set no deadline.

    This is a little before the caller's own deadline. The node's timeout error then reaches the caller in time, and
    tells it whether the request was proposed to Raft.

    Raises:
        DeadlineExceeded: the deadline has passed, so nothing may be proposed.
    """
    remaining_s = context.time_remaining()
    if remaining_s is None:
        return None
    if remaining_s <= 0:
        raise DeadlineExceeded
    return asyncio.get_running_loop().time() + remaining_s - min(DEADLINE_MARGIN_S, remaining_s / 10)


@dataclass(frozen=True, slots=True)
class ServiceMethod:
    """One RPC.

    Attributes:
        name: the method's name in the .proto file.
        call: a unary method, which maps request bytes to response bytes.
        stream: a method with one request and a stream of responses.
        bidi: a method that reads requests and writes responses by itself; the stream ends when it returns.
        endless: `stream` never finishes by itself, so the node closes the call when it shuts down.
        mutates: the method may change replicated state, so an error must say whether the call was executed.
        inflight_limited: the limits on in-flight requests apply. A `bidi` method ignores this flag.
        login: who may call the method while authentication is enabled: anyone (NONE), any logged-in user (ANY_USER), or
            only root (ROOT). Rate limits apply only to ANY_USER methods.
        strict_login: replaces `login` on a node with --strict-auth.
        waits_for_others: the method may wait for other clients, as Lock does. The latency metrics exclude the method.
        needs: what the method requires of the node's health. A node that is out of service rejects the method if the
            node offers less.
    """

    name: str
    call: Callable[[bytes, Context], Awaitable[Payload]] | None = None
    stream: Callable[[bytes, Context], AsyncGenerator[bytes]] | None = None
    bidi: Callable[[Stream], Awaitable[None]] | None = None
    endless: bool = False
    mutates: bool = False
    inflight_limited: bool = True
    login: RequiredLogin = RequiredLogin.ROOT
    strict_login: RequiredLogin | None = None
    waits_for_others: bool = False
    needs: Needs = Needs.DATA


@dataclass(slots=True)
class MethodCounts:
    """Counts one method's calls and their outcomes, across all names of its service.

    started = ok + sum(failed) + calls that are still running
    """

    labels: tuple[str, str, str]
    """The metric labels: RPC type (such as "unary"), service name (etcd's, if it has one), and method name."""
    started: int = 0
    ok: int = 0
    failed: Counter[grpc.StatusCode] = field(default_factory=Counter)
    reasons: Counter[str] = field(default_factory=Counter)
    """The number of errors with each name, such as "NO_LEADER"."""
    durations: Histogram = field(default_factory=Histogram)
    """The latencies of unary calls, in seconds."""

    def add_error(self, error_status: ErrorStatus) -> None:
        self.failed[error_status.code] += 1
        self.reasons[error_status.name] += 1


@dataclass(frozen=True, slots=True)
class Service:
    """A gRPC service, which may be served under both raftkv's and etcd's name for it."""

    names: tuple[str, ...]
    """The fully qualified names; raftkv's own comes first."""
    methods: Sequence[ServiceMethod]


class MethodRegistry:
    """Registers the services of one node with its gRPC server."""

    def __init__(self, node: NodeApi, access: Access, load_limits: LoadLimits) -> None:
        self._node = node
        self._access = access
        self._load_limits = load_limits
        self._go_aways = go_clients.GoAways(node)
        # `Streams` interrupts open streams at shutdown or when the leader is lost.
        self.streams = Streams(node)
        self.counts: dict[str, MethodCounts] = {}  # by "raftkv.v1.Service/Method"

    def add(self, server: MethodServer, service: Service) -> None:
        """Serve `service` on `server`, under each of its names."""
        handlers = {method.name: self._handler(service, method) for method in service.methods}
        for name in service.names:
            server.add_registered_method_handlers(name, handlers)
        for method in service.methods:
            if method.call is not None and method.inflight_limited:
                check = self._overload_check(method, self.counts[f"{service.names[0]}/{method.name}"])
                server.overload_checks.update({f"/{name}/{method.name}": check for name in service.names})

    def _overload_check(self, method: ServiceMethod, counts: MethodCounts) -> OverloadCheck:
        """Return a check that the server runs when a call arrives, before it starts the call's handler.

        The check rejects calls beyond the in-flight limit. The handler enforces that limit too, but at a higher cost.
        `unstarted_count` is the number of earlier calls that have passed the check but not reached the handler yet.
        """
        inflight = self._inflight_limit_for(method)

        def check(call: Call, unstarted_count: int) -> CallStatus | None:
            # Leave a traced call to the handler, which records the trace.
            if "traceparent" in call.headers:
                return None
            if (rejection := inflight.rejection_if_full(unstarted_count)) is None:
                return None
            limit_name, retry_after_s = rejection
            error_status, status = _rejection_status(limit_name, retry_after_s)
            counts.started += 1
            counts.add_error(error_status)
            counts.durations.observe(0.0)
            return status

        return check

    def _handler(self, service: Service, method: ServiceMethod) -> grpc.RpcMethodHandler[bytes, Payload]:
        kind = "unary" if method.call else "bidi_stream" if method.bidi else "server_stream"
        counts = self.counts[f"{service.names[0]}/{method.name}"] = MethodCounts((kind, service.names[-1], method.name))
        # The handlers get no (de)serializers, because a request's bytes are proposed to Raft unchanged.
        if method.call is not None:
            return grpc.unary_unary_rpc_method_handler(self._unary(method, method.call, counts))
        if method.bidi is not None:
            return grpc.stream_stream_rpc_method_handler(self._bidi(method, method.bidi, counts))
        assert method.stream is not None, f"{method.name} must define one of call, stream or bidi"
        return grpc.unary_stream_rpc_method_handler(self._stream(method, method.stream, counts))

    def _unary(
        self, method: ServiceMethod, call: Callable[[bytes, Context], Awaitable[Payload]], counts: MethodCounts
    ) -> Callable[[bytes, Context], Awaitable[Payload]]:
        node = self._node
        inflight = self._inflight_limit_for(method)
        rate_limiter = self._rate_limiter_for(method)
        # A budget limits how much work may start in one event-loop iteration. Each call takes CALL_COST from it.
        budget = self._load_limits.write_budget if method.mutates else self._load_limits.read_budget
        uses_budget = method.inflight_limited or method.waits_for_others
        durations = node.measures.requests[REQUEST_TYPES[method.name]] if method.name in REQUEST_TYPES else None

        def dispatch(request: bytes, context: Context) -> Awaitable[Payload]:
            traceparent = context.header("traceparent")
            return handle_traced(request, context, traceparent) if traceparent else handle(request, context)

        async def handle_traced(request: bytes, context: Context, traceparent: str) -> Payload:
            trace = RequestTrace(traceparent, method.name, node.config.name, node.clock)
            try:
                with trace:
                    # `finish` returns the encoded trace. Protobuf merges concatenated messages, so the client finds
                    # the trace in the response's header.
                    return await handle(request, context) + trace.finish()
            finally:
                if not trace.is_finished:
                    trace.finish("CANCELLED")

        async def handle(request: bytes, context: Context) -> Payload:
            counts.started += 1
            started_at = node.clock()
            size = len(request)
            has_begun = has_succeeded = False
            try:
                inflight.enter(size, is_unary=True)
                try:
                    if node.verdict.reasons:
                        await self._check_verdict(method, request, context)
                    if not node.leader and requires_leader(context):
                        raise NoLeader
                    # Check the login also if the call has a token, because authentication may have been enabled by a
                    # log entry that this node has not applied yet.
                    if node.machine.auth.enabled or token_of(context):
                        await self._authorize(method, context)
                    if rate_limiter:
                        rate_limiter.charge_request(caller := self._access.caller(context), size)
                    if uses_budget and not budget.try_charge(CALL_COST):
                        await budget.wait(CALL_COST)
                    has_begun = True
                    response = await call(request, context)
                    if rate_limiter:
                        rate_limiter.charge_response(caller, len(response))
                finally:
                    inflight.leave(size)
                has_succeeded = True
            except asyncio.CancelledError:
                counts.failed[grpc.StatusCode.CANCELLED] += 1
                raise
            except Exception as error:
                # The client gets a status, never a traceback.
                await self._fail(error, method, counts, context, request, has_begun=has_begun)
                raise AssertionError("abort does not return") from error
            finally:
                duration_s = node.clock() - started_at
                if not method.waits_for_others:
                    counts.durations.observe(duration_s)
                if durations is not None:
                    (durations.succeeded if has_succeeded else durations.failed).observe(duration_s)
            counts.ok += 1
            return response

        return dispatch

    def _stream(
        self,
        method: ServiceMethod,
        stream: Callable[[bytes, Context], AsyncGenerator[bytes]],
        counts: MethodCounts,
    ) -> Callable[[bytes, Context], AsyncGenerator[bytes]]:
        inflight = self._inflight_limit_for(method)
        rate_limiter = self._rate_limiter_for(method)

        async def handle(request: bytes, context: Context) -> AsyncGenerator[bytes]:
            counts.started += 1
            size = len(request)
            try:
                inflight.enter(size)
                try:
                    # Reject the call first if the node is out of service, because `_authorize` might wait for a leader.
                    self._node.verdict.check(method.needs)
                    await self._authorize(method, context)
                    if rate_limiter:
                        rate_limiter.charge_request(caller := self._access.caller(context), size)
                    # `interrupt` ends an endless stream at shutdown. During a long leader outage, it also ends a stream
                    # that requires a leader.
                    with self.streams.open(
                        requires_leader=requires_leader(context),
                        endless=method.endless,
                        needs=method.needs,
                        ends_after_stall=go_clients.awaits_events(method.name, context),
                    ) as interrupt:
                        async with (
                            interrupt.interruptible(),
                            contextlib.aclosing(stream(request, context)) as responses,
                        ):
                            async for response in responses:
                                yield response
                                if rate_limiter:
                                    await rate_limiter.charge_and_throttle(caller, len(response))
                finally:
                    inflight.leave(size)
            except asyncio.CancelledError, GeneratorExit:
                counts.failed[grpc.StatusCode.CANCELLED] += 1
                raise
            except Exception as error:  # noqa: BLE001
                # The client gets a status, never a traceback.
                await self._fail(error, method, counts, context, request)
            counts.ok += 1

        return handle

    def _bidi(
        self, method: ServiceMethod, bidi: Callable[[Stream], Awaitable[None]], counts: MethodCounts
    ) -> Callable[[object, Context], Awaitable[None]]:
        async def handle(_: object, context: Context) -> None:
            counts.started += 1
            try:
                is_go_client = go_clients.is_go_client(context)
                if is_go_client and go_clients.stream_would_stall(method.name, self._node.verdict):
                    await go_clients.refuse_if_still_stuck(self._node)
                with self.streams.open(
                    requires_leader=requires_leader(context),
                    endless=True,
                    ends_if_cut_off=is_go_client,
                    ends_after_stall=go_clients.awaits_events(method.name, context),
                ) as interrupt:
                    stream = Stream(context, interrupt)
                    try:
                        await self._authorize(method, context)
                    except Refused:
                        # Wait for the first request before failing the call. A grpcio client that is still sending
                        # would not see the error status.
                        await stream.read()
                        raise
                    await bidi(stream)
            except asyncio.CancelledError:
                counts.failed[grpc.StatusCode.CANCELLED] += 1
                raise
            except Exception as error:
                first_error = _first_exception(error)
                if isinstance(first_error, ClientGone):
                    counts.failed[grpc.StatusCode.CANCELLED] += 1
                    raise asyncio.CancelledError from error
                await self._fail(first_error, method, counts, context)
            counts.ok += 1

        return handle

    def _inflight_limit_for(self, method: ServiceMethod) -> Inflight:
        if not method.inflight_limited:
            return unlimited_inflight()
        return self._load_limits.inflight if method.mutates else self._load_limits.inflight_reads

    def _rate_limiter_for(self, method: ServiceMethod) -> RateLimiter | None:
        return self._load_limits.rate_limiter if method.login is RequiredLogin.ANY_USER else None

    async def _check_verdict(self, method: ServiceMethod, request: bytes, context: Context) -> None:
        """Raise `OutOfService` if this node is too unhealthy for the unary call, so that the client
        tries another node.
        """
        verdict = self._node.verdict
        verdict.check(method.needs)
        if verdict.stuck and go_clients.is_go_client(context) and go_clients.needs_leader(method.name, request):
            await go_clients.refuse_if_still_stuck(self._node)

    async def _authorize(self, method: ServiceMethod, context: Context) -> None:
        """Raise `Refused` unless the caller has the login that `method` needs.

        With --strict-auth, the rules are those of recent etcd versions, with two differences. etcd also lists the
        leases for a user who may read all their keys. And etcd 3.5.30 requires root for the status, which is a bug
        (https://github.com/etcd-io/etcd/issues/21663).

        A node that has no data yet cannot enforce --strict-auth, because it does not know that authentication is
        enabled.
        """
        needs = method.strict_login if method.strict_login and self._node.config.strict_auth else method.login
        if needs is not RequiredLogin.NONE:
            # A method that normally needs no login works even without a leader. If --strict-auth requires a login for
            # such a method, the rejection must not wait for a leader either.
            await self._access.authorize(
                context, needs, deadline_of(context), waits_for_leader=method.login is not RequiredLogin.NONE
            )

    async def _fail(
        self,
        error: Exception,
        method: ServiceMethod,
        counts: MethodCounts,
        context: Context,
        request: bytes | None = None,
        *,
        has_begun: bool = True,
    ) -> None:
        """Fail the call with the status for `error`. Always raises, as gRPC's `abort` does."""
        if isinstance(error, NodeFatal | StateDamaged) and not isinstance(error, Unreadable):
            # `exit_fatal` exits the process, except in tests.
            self._node.exit_fatal(error)
        size = None if request is None else len(request)
        error_status = status_for_error(error, method=method.name, mutates=method.mutates, request_bytes=size)
        if isinstance(error, OutOfService) and go_clients.is_go_client(context):
            self._go_aways.schedule(context)
            if method.call:
                error_status = go_clients.repeatable(
                    error_status, method.name, has_begun_write=has_begun and method.mutates
                )
        # Dropping the traceback avoids a reference cycle if one of its frames holds the future that raised `error`.
        error.__traceback__ = None
        counts.add_error(error_status)
        if error_status.name in DENIALS and not is_denied_probe(method.name, error_status.name, request, context):
            self._access.report_denial(self._access.caller(context), context, method.name, error_status.name)
        if (trace := current_trace.get()) is not None:
            trace.finish(error_status.name)
        await abort(context, error_status)


@functools.lru_cache(maxsize=8)
def _rejection_status(limit_name: str, retry_after_s: float) -> tuple[ErrorStatus, CallStatus]:
    """Return the status of a rejected call: an `ErrorStatus` for the metrics, and a `CallStatus` to send.

    The result is cached, because many consecutive rejections have the same retry delay.
    """
    error_status, _ = build_rejection(limit_name, retry_after_s)
    return error_status, CallStatus(error_status.code, error_status.text, error_status.trailers)


def _first_exception(error: Exception) -> Exception:
    """Return the first exception in a TaskGroup's exception group, or `error` itself if it is not a group."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error
