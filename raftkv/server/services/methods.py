"""The layer between gRPC and the methods of the services.

A method takes the bytes of a request and returns the bytes of the response; some methods have streams of these. This
layer counts each call, enforces the limits (`admission`), refuses callers that require a leader while there is none or
that may not call the method, and turns exceptions into a gRPC status by the table in `grpc_errors`. It uses no gRPC
interceptors: a single one would cost a put more than this whole layer.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field

import grpc

from raftkv.rpc.methods import ClientGone, Context, MethodServer
from raftkv.server.auth.access import Access, Needs, token_of
from raftkv.server.errors import DeadlineExceeded, NoLeader
from raftkv.server.grpc_errors import Answer, abort, answer_to
from raftkv.server.limits import Inflight, unlimited
from raftkv.server.measures import Histogram
from raftkv.server.node_api import NodeApi
from raftkv.server.services.admission import Admission, Rates
from raftkv.server.services.budgets import CALL_COST
from raftkv.server.services.streams import Stream, Streams
from raftkv.server.tracing import RequestTrace, current_trace
from raftkv.state.results import Refused
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import NodeFatal

__all__ = ["Context", "Method", "MethodCounts", "MethodRegistry", "Needs", "Service", "Stream", "deadline_of"]

ANSWER_EARLY_S = 0.05
"""The node stops working for a caller this long before the caller's deadline. If the caller grants less than ten times
this, the node stops when a tenth of the time is left."""


def requires_leader(context: Context) -> bool:
    """Whether the caller would rather fail than wait for a leader; clientv3's `WithRequireLeader`."""
    return context.header("hasleader") == "true"


def deadline_of(context: Context) -> float | None:
    """The time (`loop.time()`) until which to work for the caller, or None if it has set no deadline.

    This is a little before the caller's own deadline, so that the caller still learns whether its request was proposed.

    Raises:
        DeadlineExceeded: the deadline has passed, so nothing may be proposed.
    """
    remaining = context.time_remaining()
    if remaining is None:
        return None
    if remaining <= 0:
        raise DeadlineExceeded
    return asyncio.get_running_loop().time() + remaining - min(ANSWER_EARLY_S, remaining / 10)


@dataclass(frozen=True, slots=True)
class Method:
    """One RPC.

    Attributes:
        name: as in the .proto.
        call: a unary method: from request bytes to response bytes.
        stream: a method with one request and a stream of responses.
        bidi: a method that reads requests and writes responses by itself; the stream ends when it returns.
        endless: the responses of `stream` do not end by themselves, so a node that stops ends the call.
        mutates: the method may change replicated state, so an error must say whether it did.
        limited: the limits on requests in progress apply. They never apply to a `bidi`, which may have limits of its
            own.
        needs: who may call it while authentication is on. Calls for any USER count against their caller's rates.
        waits: a call may wait for other clients, so its duration says nothing about the node.
    """

    name: str
    call: Callable[[bytes, Context], Awaitable[bytes]] | None = None
    stream: Callable[[bytes, Context], AsyncGenerator[bytes, None]] | None = None
    bidi: Callable[[Stream], Awaitable[None]] | None = None
    endless: bool = False
    mutates: bool = False
    limited: bool = True
    needs: Needs = Needs.ROOT
    waits: bool = False


@dataclass(slots=True)
class MethodCounts:
    """Counts the calls of one method and how they ended, under all names of its service together.

    started = ok + sum(failed) + calls that are still running
    """

    labels: tuple[str, str, str]
    """The type of the method, the last name of its service, and its own name."""
    started: int = 0
    ok: int = 0
    failed: Counter[grpc.StatusCode] = field(default_factory=Counter)
    reasons: Counter[str] = field(default_factory=Counter)
    """The errors by their names in `grpc_errors`."""
    durations: Histogram = field(default_factory=Histogram)
    """Of unary calls."""

    def add_error(self, answer: Answer) -> None:
        self.failed[answer.code] += 1
        self.reasons[answer.name] += 1


@dataclass(frozen=True, slots=True)
class Service:
    """A service under all its names."""

    names: tuple[str, ...]
    """Full names; raftkv's own comes first."""
    methods: Sequence[Method]


class MethodRegistry:
    """Registers the services of one node with its gRPC server."""

    def __init__(self, node: NodeApi, access: Access, admission: Admission) -> None:
        self._node = node
        self._access = access
        self._admission = admission
        self.streams = Streams(node)
        self.counts: dict[str, MethodCounts] = {}  # by "raftkv.v1.Service/Method"

    def add(self, server: MethodServer, service: Service) -> None:
        """Serve `service` on `server`, under each of its names."""
        handlers = {method.name: self._handler(service, method) for method in service.methods}
        for name in service.names:
            server.add_registered_method_handlers(name, handlers)

    def _handler(self, service: Service, method: Method) -> grpc.RpcMethodHandler[bytes, bytes]:
        kind = "unary" if method.call else "bidi_stream" if method.bidi else "server_stream"
        counts = self.counts[f"{service.names[0]}/{method.name}"] = MethodCounts((kind, service.names[-1], method.name))
        # No (de)serializers: the request's bytes are proposed as they came.
        if method.call is not None:
            return grpc.unary_unary_rpc_method_handler(self._unary(method, method.call, counts))
        if method.bidi is not None:
            return grpc.stream_stream_rpc_method_handler(self._bidi(method, method.bidi, counts))
        assert method.stream is not None, f"{method.name} has neither call, stream nor bidi"
        return grpc.unary_stream_rpc_method_handler(self._stream(method, method.stream, counts))

    def _unary(
        self, method: Method, call: Callable[[bytes, Context], Awaitable[bytes]], counts: MethodCounts
    ) -> Callable[[bytes, Context], Awaitable[bytes]]:
        node, inflight, rates = self._node, self._inflight_of(method), self._rates_of(method)
        budget = self._admission.write_budget if method.mutates else self._admission.read_budget
        has_budget = method.limited or method.waits

        def begin(request: bytes, context: Context) -> Awaitable[bytes]:
            traceparent = context.header("traceparent")
            return handle_traced(request, context, traceparent) if traceparent else handle(request, context)

        async def handle_traced(request: bytes, context: Context, traceparent: str) -> bytes:
            trace = RequestTrace(traceparent, method.name, node.config.name)
            try:
                with trace:
                    return await handle(request, context) + trace.finish()
            finally:
                if not trace.is_finished:
                    trace.finish("CANCELLED")

        async def handle(request: bytes, context: Context) -> bytes:
            counts.started += 1
            began = time.monotonic()
            size = len(request)
            try:
                inflight.enter(size)
                try:
                    if not node.leader and requires_leader(context):
                        raise NoLeader
                    if node.machine.auth.enabled or token_of(context):
                        await self._admit(method, context)
                    if rates:
                        rates.admit(caller := self._access.caller(context), size)
                    if has_budget and not budget.take(CALL_COST):
                        await budget.wait(CALL_COST)
                    response = await call(request, context)
                    if rates:
                        rates.answered(caller, len(response))
                finally:
                    inflight.leave(size)
            except asyncio.CancelledError:
                counts.failed[grpc.StatusCode.CANCELLED] += 1
                raise
            except Exception as fault:  # of any kind: the client gets a status, never a traceback
                await self._fail(fault, method, counts, context, size)
                raise AssertionError("abort does not return") from fault
            finally:
                if not method.waits:
                    counts.durations.observe(time.monotonic() - began)
            counts.ok += 1
            return response

        return begin

    def _stream(
        self, method: Method, stream: Callable[[bytes, Context], AsyncGenerator[bytes, None]], counts: MethodCounts
    ) -> Callable[[bytes, Context], AsyncGenerator[bytes, None]]:
        inflight, rates = self._inflight_of(method), self._rates_of(method)

        async def handle(request: bytes, context: Context) -> AsyncGenerator[bytes, None]:
            counts.started += 1
            size = len(request)
            try:
                inflight.enter(size)
                try:
                    await self._admit(method, context)
                    if rates:
                        rates.admit(caller := self._access.caller(context), size)
                    # The interrupt ends the block below if the stream is endless and the node stops. It also ends the
                    # block if the caller requires a leader and there has been none for too long.
                    with self.streams.open(
                        requires_leader=requires_leader(context), endless=method.endless
                    ) as interrupt:
                        async with interrupt.guard(), contextlib.aclosing(stream(request, context)) as responses:
                            async for response in responses:
                                yield response
                                if rates:
                                    await rates.pace(caller, len(response))
                finally:
                    inflight.leave(size)
            except (asyncio.CancelledError, GeneratorExit):
                counts.failed[grpc.StatusCode.CANCELLED] += 1
                raise
            except Exception as fault:  # noqa: BLE001 - of any kind, as in `_unary`
                await self._fail(fault, method, counts, context, size)
            counts.ok += 1

        return handle

    def _bidi(
        self, method: Method, bidi: Callable[[Stream], Awaitable[None]], counts: MethodCounts
    ) -> Callable[[object, Context], Awaitable[None]]:
        async def handle(_: object, context: Context) -> None:
            counts.started += 1
            try:
                with self.streams.open(requires_leader=requires_leader(context), endless=True) as interrupt:
                    stream = Stream(context, interrupt)
                    try:
                        await self._admit(method, context)
                    except Refused:
                        await stream.read()  # grpcio loses a status that arrives while it writes the first request
                        raise
                    await bidi(stream)
            except asyncio.CancelledError:
                counts.failed[grpc.StatusCode.CANCELLED] += 1
                raise
            except Exception as fault:
                first = _first_of(fault)
                if isinstance(first, ClientGone):
                    counts.failed[grpc.StatusCode.CANCELLED] += 1
                    raise asyncio.CancelledError from fault
                await self._fail(first, method, counts, context)
            counts.ok += 1

        return handle

    def _inflight_of(self, method: Method) -> Inflight:
        if not method.limited:
            return unlimited()
        return self._admission.inflight if method.mutates else self._admission.inflight_reads

    def _rates_of(self, method: Method) -> Rates | None:
        return self._admission.rates if method.needs is Needs.USER else None

    async def _admit(self, method: Method, context: Context) -> None:
        if method.needs is not Needs.NOTHING:
            await self._access.admit(context, method.needs, deadline_of(context))

    async def _fail(
        self, fault: Exception, method: Method, counts: MethodCounts, context: Context, size: int | None = None
    ) -> None:
        """End the call with the status for `fault`. Always raises, as `abort` does."""
        if isinstance(fault, NodeFatal | StateDamaged):
            self._node.fatal(fault)  # ends the process, except in tests
        answer = answer_to(fault, method=method.name, mutates=method.mutates, request_bytes=size)
        counts.add_error(answer)
        if (trace := current_trace.get()) is not None:
            trace.finish(answer.name)
        await abort(context, answer)


def _first_of(fault: Exception) -> Exception:
    """The first exception in the group that a TaskGroup has raised, or `fault` itself if it is no group."""
    while isinstance(fault, ExceptionGroup):
        fault = fault.exceptions[0]
    return fault
