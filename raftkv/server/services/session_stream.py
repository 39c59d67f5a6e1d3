"""Serves one session stream: the bidirectional gRPC stream over which raftkv's SDK sends batches of requests.

Each gRPC message holds one batch. Each request in the batch is a nested protobuf message, a `SessionRequest`.

Each request goes through these steps:

1. `_admit` checks the node's limits, and rejects the request if it exceeds one.
2. `_start` passes the request to its `RequestHandler`.
3. `_send` sends the response. Responses that become ready in the same event-loop iteration share one message.

A *budget* limits how much work the node starts per event-loop iteration. Excess work waits for a later iteration.
Step 1 is charged to the *intake* budget, and step 2 to the read or write budget. A batch costs one unit per request,
plus a fixed `MESSAGE_COST`.

A request counts against the stream's capacity until its response is sent. So if a client stops reading responses, the
node stops reading that client's requests. Long before that, the node stops building responses to reads, and stops
building responses of more than 64 KiB to writes.

An asyncio task costs more than a typical request. So a request runs in its own task only if it might read many keys or
must await several things in turn. For all other requests, the result is delivered by a callback.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, replace
from typing import Any

import grpc

from raftkv._pb import session_pb2 as pb
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.common.unreadable import Unreadable
from raftkv.rpc.budget import IterationBudget
from raftkv.rpc.buffers import Payload, Pieces
from raftkv.rpc.call import FREE_STREAM_BYTES
from raftkv.server.auth.access import Access
from raftkv.server.errors import (
    DeadlineExceeded,
    InvalidField,
    NotSupported,
    OutOfService,
    RequestError,
    Stopping,
    TooManyRequests,
)
from raftkv.server.grpc_errors import status_for_error
from raftkv.server.load.limits import Inflight, unlimited_inflight
from raftkv.server.logs.security import DENIALS
from raftkv.server.node_api import NodeApi
from raftkv.server.observe.measures import Durations
from raftkv.server.observe.tracing import RequestTrace
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.budgets import MESSAGE_COST
from raftkv.server.services.load_limits import LoadLimits, RateLimiter, build_rejection, to_session_error
from raftkv.server.services.methods import DEADLINE_MARGIN_S, MethodCounts, Stream
from raftkv.state.responses import field_header
from raftkv.state.results import LazyResponse, Result
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import NodeFatal

REQUESTS_MAX = 4_096
"""The capacity of a stream: the maximum number of requests whose responses have not been sent."""
BYTES_MAX = 64 << 20
"""The maximum total size of a stream's in-flight requests and unsent responses."""
MESSAGE_BYTES_MAX = 1 << 20
"""Responses are batched into messages of about this size. A single response may be larger."""
UNSENT_BYTES_MAX = 16 << 20
"""Reads pause when unsent responses reach this size, because a read's response may be large."""
READS_PER_MESSAGE = 50
"""When this many responses are queued, they are sent before further reads run. The client can then process them while
the node serves the remaining reads."""
RANGE_READS_MAX = 16
"""The maximum number of concurrent reads per stream, not counting those of a single key."""
REQUESTS_PER_BUDGET_CHECK = 256
"""The maximum number of requests that are admitted or started between two checks of the node's limit on work per
event-loop iteration.
"""

MUTATIONS = frozenset(
    (
        pb.SESSION_METHOD_PUT,
        pb.SESSION_METHOD_DELETE_RANGE,
        pb.SESSION_METHOD_TXN,
        pb.SESSION_METHOD_COMPACT,
        pb.SESSION_METHOD_LEASE_GRANT,
        pb.SESSION_METHOD_LEASE_REVOKE,
        # OPEN opens a client session, within which retried writes are deduplicated.
        pb.SESSION_METHOD_OPEN,
        pb.SESSION_METHOD_CLOSE,
    )
)
"""The methods that may change replicated state. Their errors report whether the request was executed."""


Read = RangeRequest | Callable[[], Coroutine[Any, Any, Payload]]
"""A read whose response may be large: either a range request, or an async function that returns the response."""


class StreamRequest:
    """An in-flight request. It has the methods of a future, so that the node can deliver a result to it directly."""

    __slots__ = (
        "arrived_at",
        "deadline",
        "durations",
        "encode_result",
        "future",
        "id",
        "method",
        "on_not_executed",
        "read",
        "route",
        "size",
        "stream",
        "trace",
    )

    def __init__(self, stream: SessionStreamHandler, message: pb.SessionRequest, size: int) -> None:
        self.stream = stream
        self.id = message.id
        self.method = message.method
        self.route = stream.routes.get(self.method, _UNKNOWN_ROUTE)
        self.durations = self.route.durations
        self.arrived_at = stream.clock()
        self.trace: RequestTrace | None = None
        # The bytes that this request counts as in flight: the payload's length, plus what `try_to_grow` has added.
        self.size = size
        # The deadline in `loop.time()`, or None if the client has set no timeout.
        self.deadline: float | None = None
        # The function that encodes the result as the response.
        self.encode_result: Callable[[Any], bytes] = bytes
        # The callback for the case that the node fails the request with `executed="no"`, so that the command certainly
        # had no effect.
        self.on_not_executed: Callable[[], None] | None = None
        # The future or task that the request waits for, or None if the node delivers the result directly.
        self.future: asyncio.Future[Any] | None = None
        # The read to run, if this is a linearizable read that waits without a future.
        self.read: Read | None = None

    def done(self) -> bool:
        """Return False, as a pending future does.

        The node calls this method only while the request is in flight, because the node forgets cancelled requests.
        """
        return False

    def set_result(self, result: Result, /) -> None:
        """Complete the request. The node calls this when a write has been applied, or a linearizable read may run."""
        if self.read is None:
            self.stream.finish(self, result)
        else:
            self.stream.on_read_confirmed(self, self.read)

    def set_exception(self, error: Exception, /) -> None:
        """Respond with an error."""
        if self.on_not_executed is not None and isinstance(error, RequestError) and error.executed == "no":
            self.on_not_executed()
        self.stream.fail(self, error)

    def cancel(self) -> None:
        """Do nothing. The node calls this when the stream abandons the request, and the stream does the cleanup."""


RequestHandler = Callable[[StreamRequest, pb.SessionRequest, bytes], None]
"""Starts a request, given its `SessionRequest` and payload. The handler submits a command to the node, or calls one of
the stream's `respond_*` methods. An exception from the handler becomes an error response.

The payload is a separate argument because each access to `SessionRequest.payload` copies it. The handler must not
retain the `SessionRequest`, because that would keep its whole batch in memory."""


@dataclass(frozen=True, slots=True)
class Route:
    """How the requests of one method are started, counted and limited."""

    handler: RequestHandler
    counts: MethodCounts
    """The numbers of requests that have started, succeeded and failed."""
    inflight: Inflight
    """Limits the number and total size of in-flight requests."""
    rate_limiter: RateLimiter | None
    """Limits each caller's requests and bytes per second."""
    durations: Durations | None = None


def _refuse_unknown(request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
    raise NotSupported(f"the session stream has no method {request.method}")


# The route for unknown methods. They have no metrics, so the metric labels are empty.
_UNKNOWN_ROUTE = Route(
    _refuse_unknown, MethodCounts(labels=("", "", "")), inflight=unlimited_inflight(), rate_limiter=None
)
_METHOD_NAMES = {number: name for name, number in pb.SessionMethod.items()}
_METHODS_WITHOUT_HEADER = (pb.SESSION_METHOD_OPEN, pb.SESSION_METHOD_CLOSE)
"""The responses of these methods have no header that could carry trace data."""


class SessionStreamHandler:
    """Serves one stream."""

    def __init__(
        self,
        node: NodeApi,
        access: Access,
        reads: BackgroundReads,
        load_limits: LoadLimits,
        stream: Stream,
        routes: Mapping[int, Route],
    ) -> None:
        self._node = node
        self.context = stream.context
        self._access = access
        # The client's identity and permissions.
        self.caller = access.caller(stream.context)
        # `BackgroundReads` reads keys from this node's state, in a thread if necessary.
        self._reads = reads
        self._load_limits = load_limits
        self._stream = stream
        self.routes = routes
        self.clock = node.clock
        self._loop = asyncio.get_running_loop()
        self._in_flight: dict[int, StreamRequest] = {}  # by id
        # The number of requests whose responses have not been sent.
        self._pending_count = 0
        # The total size of the in-flight requests and the unsent responses.
        self._pending_bytes = 0
        # Admitted requests that have not started yet, because of the limit on reads or writes per event-loop iteration.
        self._deferred: OrderedDict[StreamRequest, pb.SessionRequest] = OrderedDict()
        self._deferred_task: asyncio.Task[None] | None = None  # runs `_start_deferred`
        # This event is set when `_pending_count` or `_pending_bytes` decreases.
        self._capacity_freed = asyncio.Event()
        # Reads that can now be served from this node's state.
        self._ready_reads: deque[tuple[StreamRequest, Read]] = deque()
        # The requests in `_ready_reads` whose method is in `MUTATIONS`, and which still count against the in-flight
        # limit for writes.
        self._ready_mutations: dict[StreamRequest, None] = {}
        # The number of running multi-key reads.
        self._running_range_reads = 0
        self._responses: deque[tuple[int, Payload, pb.SessionError | None]] = deque()  # (request id, payload, error)
        self._responses_bytes = 0
        # True if `_count_queued` has reported queued responses to the gRPC server, which counts them as unsent bytes.
        self._has_counted_queue = False
        # True if the response to a request that exceeded a limit is queued. `_admit_immediately` sends such rejections
        # without waiting for the next event-loop iteration.
        self._has_unsent_rejections = False
        # True if `_send` runs in the next event-loop iteration.
        self._is_send_scheduled = False
        # This event is set when `_write_loop` has responses to send, or may have to finish.
        self._wake_writer = asyncio.Event()
        # The error that an invalid message has caused.
        self._message_error: Exception | None = None
        # True once the client has finished sending.
        self._requests_ended = False
        # True once all responses are sent, or the client has disconnected.
        self._is_closed = False
        self._tasks: asyncio.TaskGroup

    async def run_to_end(self) -> None:
        """Serve the stream until the client has finished sending and all responses are sent.

        Raises:
            Stopping: the node is shutting down. All responses have been sent.
        """
        stopping: Stopping | None = None
        try:
            async with asyncio.TaskGroup() as self._tasks:
                self._tasks.create_task(self._write_loop())
                try:
                    # `_admit_immediately` gets each message first. Only if it returns False does the loop body run.
                    while (raw := await self._stream.read_until_declined(self._admit_immediately)) is not None:
                        if self._message_error is not None:
                            raise self._message_error
                        await self._admit_with_pauses(pb.SessionRequests.FromString(raw))
                except Stopping as error:
                    stopping = error
                self._requests_ended = True
                self._wake_writer.set()
        finally:
            for request_id in list(self._in_flight):
                self._drop(request_id)
        if stopping is not None:
            raise stopping

    # Requests.

    def _admit_immediately(self, raw: bytes) -> bool:
        """Admit the requests of a message synchronously, and return whether the message was handled.

        No request is admitted if the batch exceeds the stream's capacity or `REQUESTS_PER_BUDGET_CHECK`, or if the node
        may admit no more requests in this event-loop iteration. `run_to_end` then falls back to `_admit_with_pauses`.

        If the message is invalid, store the error in `_message_error` and return False.
        """
        try:
            batch = pb.SessionRequests.FromString(raw)
            requests = batch.requests
            count = len(requests)
            if (
                count > REQUESTS_PER_BUDGET_CHECK
                or len(batch.cancelled) > REQUESTS_MAX
                or self._pending_count + count > REQUESTS_MAX
                or self._pending_bytes + len(raw) > BYTES_MAX
            ):
                return False
            if not self._load_limits.intake_budget.try_charge(count + MESSAGE_COST):
                return False
            has_budget = count > 0 and self._take_budget(requests[0], count)
            for message in requests:
                self._admit(message, has_budget)
            if self._has_unsent_rejections:
                self._send()
        except Exception as error:  # noqa: BLE001 - `run_to_end` raises it
            self._message_error = error
            return False
        for request_id in batch.cancelled:
            self._drop(request_id)
        return True

    async def _admit_with_pauses(self, batch: pb.SessionRequests) -> None:
        """Admit the requests of a message.

        Pause whenever the stream is at its capacity, or the node may admit no more in this event-loop iteration.
        """
        for position, message in enumerate(batch.requests):
            if position % REQUESTS_PER_BUDGET_CHECK == 0:
                count = min(len(batch.requests) - position, REQUESTS_PER_BUDGET_CHECK)
                await self._load_limits.intake_budget.wait(count + MESSAGE_COST)
                has_budget = self._take_budget(message, count)
            while self._pending_count >= REQUESTS_MAX or self._pending_bytes >= BYTES_MAX:
                self._capacity_freed.clear()
                await self._capacity_freed.wait()
            self._admit(message, has_budget)
        for position, request_id in enumerate(batch.cancelled, 1):
            self._drop(request_id)
            if position % REQUESTS_MAX == 0:
                await asyncio.sleep(0)

    def _take_budget(self, first: pb.SessionRequest, count: int) -> bool:
        """Return whether `count` requests may start now, and if so, count them as work of this event-loop iteration.

        `first` is the first of these requests. They may not start while older requests are still deferred.
        """
        return not self._deferred and self._budget_of(first).try_charge(count + MESSAGE_COST)

    async def _start_deferred(self) -> None:
        """Start the deferred requests in order, within the limits on reads and writes per event-loop iteration."""
        while self._deferred:
            first_message = next(iter(self._deferred.values()))
            budget = self._budget_of(first_message)
            charged_count = min(len(self._deferred), REQUESTS_PER_BUDGET_CHECK)
            await budget.wait(charged_count + MESSAGE_COST)
            # Requests that arrived during the wait join the batch, so that their responses share a message.
            count = min(len(self._deferred), REQUESTS_PER_BUDGET_CHECK)
            # Also count the requests that arrived during the wait as work of this event-loop iteration, but do not wait
            # again.
            budget.overdraw(max(0, count - charged_count))
            now = self._loop.time()
            for _ in range(count):
                request, message = self._deferred.popitem(last=False)
                if request.deadline is not None and request.deadline <= now:
                    self.fail(request, DeadlineExceeded())
                else:
                    self._start(request, message, message.payload)

    def _budget_of(self, first: pb.SessionRequest) -> IterationBudget:
        """Return the write or read budget for a batch. For speed, only the batch's first request is examined."""
        return self._load_limits.write_budget if first.method in MUTATIONS else self._load_limits.read_budget

    def _admit(self, message: pb.SessionRequest, has_budget: bool) -> None:
        """Admit or reject a request. An admitted request starts now if `has_budget` is true, and is deferred otherwise.

        `has_budget` means that the request fits within the limit on work in this event-loop iteration.
        """
        payload = message.payload
        size = len(payload)
        request = StreamRequest(self, message, size)
        if request.id in self._in_flight:
            raise InvalidField("requests.id", f"{request.id} is under way already")
        self._pending_count += 1
        route = request.route
        route.counts.started += 1
        if message.traceparent and request.method not in _METHODS_WITHOUT_HEADER:
            _rpc_type, _service_name, method_name = route.counts.labels
            request.trace = RequestTrace(message.traceparent, method_name, self._node.config.name, self.clock)
        try:
            route.inflight.enter(size)
        except TooManyRequests as error:
            self._queue_error(request, error)
            return
        self._pending_bytes += size
        self._in_flight[request.id] = request
        if route.rate_limiter is not None:
            try:
                route.rate_limiter.charge_request(self.caller, size)
            except TooManyRequests as error:
                self.fail(request, error)
                return
        if timeout_ms := message.timeout_ms:
            wait_s = timeout_ms / 1000
            # Time out slightly before the client does, so that the client still receives the error.
            request.deadline = self._loop.time() + wait_s - min(DEADLINE_MARGIN_S, wait_s / 10)
        # A lease keepalive is never deferred, so that an overloaded node still renews leases.
        if has_budget or request.method == pb.SESSION_METHOD_LEASE_KEEP_ALIVE:
            self._start(request, message, payload)
            return
        self._deferred[request] = message
        if self._deferred_task is None or self._deferred_task.done():
            self._deferred_task = self._tasks.create_task(self._start_deferred())

    def _start(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        route = request.route
        try:
            if self._node.out_of_service:
                # The stream is about to end because the node is out of service, but this request was already read.
                raise OutOfService(self._node.out_of_service)
            if request.trace is None:
                route.handler(request, message, payload)
            else:
                with request.trace:
                    route.handler(request, message, payload)
        except Exception as error:  # noqa: BLE001
            # Any exception becomes an error status, as in unary calls.
            self.fail(request, error)

    def _drop(self, request_id: int) -> None:
        """Cancel a request that the client no longer waits for."""
        request = self._in_flight.get(request_id)
        if request is None:
            return
        self._remove(request)
        self._deferred.pop(request, None)
        self._ready_mutations.pop(request, None)
        request.route.counts.failed[grpc.StatusCode.CANCELLED] += 1
        if request.trace is not None:
            request.trace.finish("CANCELLED")
        self._pending_count -= 1
        self._capacity_freed.set()
        if isinstance(request.future, asyncio.Task):
            request.future.cancel()
        else:
            # Tell the node that the result is no longer needed.
            self._node.abandon(request if request.future is None else request.future)

    def _remove(self, request: StreamRequest) -> None:
        """Stop counting a completed or cancelled request as in flight."""
        del self._in_flight[request.id]
        self._pending_bytes -= request.size
        request.route.inflight.leave(request.size)

    # For request handlers.

    def try_to_grow(self, request: StreamRequest, size: int) -> bool:
        """Add `size` to the in-flight bytes of `request`, for an extra command that the node submits on its behalf.

        Return False, and add nothing, if that would exceed the limit on in-flight bytes.
        """
        if not request.route.inflight.try_to_add_bytes(size):
            return False
        request.size += size
        self._pending_bytes += size
        return True

    def respond_when_done(
        self, request: StreamRequest, future: asyncio.Future[Any], encode_result: Callable[[Any], bytes]
    ) -> None:
        """Respond when the node completes `future`. `encode_result` encodes the result as the response."""
        request.future = future
        request.encode_result = encode_result

        def on_done(future: asyncio.Future[Any]) -> None:
            if self._check_outcome(request, future):
                self.finish(request, future.result())

        future.add_done_callback(on_done)

    def respond_in_task(
        self, request: StreamRequest, call: Coroutine[Any, Any, Payload | LazyResponse | Read]
    ) -> asyncio.Task[None]:
        """Run `call` in a task and respond with its result. Cancelling the request cancels the returned task.

        If `call` returns a `Read`, that read is queued with the stream's other reads, and its result becomes the
        response.
        """

        async def await_and_respond() -> None:
            try:
                payload = await call
            except Exception as error:  # noqa: BLE001 - as in `_start`
                self.fail(request, error)
            else:
                if isinstance(payload, LazyResponse):
                    self.finish(request, payload)
                elif callable(payload) or isinstance(payload, RangeRequest):
                    self.on_read_confirmed(request, payload)
                else:
                    self._remove(request)
                    self._queue_response(request, payload, error=None)

        task = request.future = self._tasks.create_task(await_and_respond())
        # Close the coroutine `call`, because a task that is cancelled at once never starts it.
        task.add_done_callback(lambda _: call.close())
        return task

    def respond_with_read(self, request: StreamRequest, read: Read, *, is_serializable: bool) -> None:
        """Queue `read`, and respond with its result. A linearizable read first waits for Raft's ReadIndex.

        Queued reads do not run while too many earlier responses are unsent.
        """
        if is_serializable:
            # Ask the leader to announce each commit to this node at once, so that serializable reads stay fresh.
            self._node.local_readers.on_read()
            self._queue_read(request, read)
            self._run_reads()
            return
        if request.trace is None:
            request.read = read
            # The node calls `request.set_result` when the read may run.
            self._node.submit_read_with_waiter(request, request.deadline)
            return

        # A traced read waits on a future from `submit_read`, because `submit_read_with_waiter` does not record the wait
        # in the trace.
        def on_done(future: asyncio.Future[object]) -> None:
            if self._check_outcome(request, future):
                self.on_read_confirmed(request, read)

        future = request.future = self._node.submit_read(request.deadline)
        future.add_done_callback(on_done)

    def finish(self, request: StreamRequest, result: Any) -> None:
        """Respond with `result`, encoded by `request.encode_result`."""
        if type(result) is LazyResponse:
            self.on_read_confirmed(request, self._reads.finish_write_later(result, self.context))
            return
        self._remove(request)
        try:
            payload = request.encode_result(result)
        except Exception as error:  # noqa: BLE001 - as in `_start`
            self._queue_error(request, error)
        else:
            self._queue_response(request, payload, error=None)

    def fail(self, request: StreamRequest, error: Exception) -> None:
        """Respond with an error."""
        self._remove(request)
        self._queue_error(request, error)

    def _check_outcome(self, request: StreamRequest, future: asyncio.Future[Any]) -> bool:
        """Return whether `future` succeeded and the request is still in flight. If `future` failed, send its error."""
        if future.cancelled() or self._in_flight.get(request.id) is not request:
            return False
        error = future.exception()
        if error is None:
            return True
        assert isinstance(error, Exception), "the future failed with a BaseException that is not an Exception"
        self.fail(request, error)
        return False

    # Reads.

    def on_read_confirmed(self, request: StreamRequest, read: Read) -> None:
        """Queue a read that may now run. The next call of `_send` runs the read.

        The node calls this method from its Raft processing, which would be delayed if the read ran here.
        """
        self._queue_read(request, read)
        if not self._is_send_scheduled:
            self._send_soon()

    def _queue_read(self, request: StreamRequest, read: Read) -> None:
        self._ready_reads.append((request, read))
        if request.method in MUTATIONS:
            self._ready_mutations[request] = None

    def _run_reads(self) -> None:
        """Run the reads in `_ready_reads`, as far as the limits allow."""
        if self._is_closed:
            # A disconnect cancels the running reads, and queued reads must not start in their place.
            return
        while (
            self._ready_reads
            and self._responses_bytes < UNSENT_BYTES_MAX
            and self._running_range_reads < RANGE_READS_MAX
        ):
            if len(self._responses) >= READS_PER_MESSAGE:
                # This method is called again after the queued responses are sent.
                break
            request, read = self._ready_reads.popleft()
            if self._in_flight.get(request.id) is not request:
                continue
            if callable(read) or read.range_end:
                self._ready_mutations.pop(request, None)
                # The task group raises RuntimeError if the stream is ending. `run_to_end` then drops the request.
                with contextlib.suppress(RuntimeError):
                    task = self.respond_in_task(request, read() if callable(read) else self._read_range(read))
                    task.add_done_callback(self._on_range_done)
                    self._running_range_reads += 1
                continue
            try:
                self.caller.check_read(read.key, range_end=b"")
                payload = self._reads.single_key(read)
            except Exception as error:  # noqa: BLE001 - as in `_start`
                self.fail(request, error)
            else:
                self._remove(request)
                self._queue_response(request, payload, error=None)
        while self._ready_mutations and (
            self._responses_bytes >= UNSENT_BYTES_MAX or (self._responses and self._stream.blocked)
        ):
            self._count_as_read(self._ready_mutations.popitem()[0])

    def _count_as_read(self, request: StreamRequest) -> None:
        """Count a request against the in-flight limit for reads instead of writes, while it waits for a slow client.

        Otherwise a client that does not read its responses could block all writes. The request fails if the limit for
        reads is reached.
        """
        writes = request.route.inflight
        reads = self._load_limits.inflight_reads
        writes.leave(request.size)
        try:
            reads.enter(request.size)
        except TooManyRequests as error:
            writes.enter(request.size)
            error.executed = "unknown"
            self.fail(request, error)
        else:
            request.route = replace(request.route, inflight=reads)

    async def _read_range(self, range_request: RangeRequest) -> Payload:
        self.caller.check_read(range_request.key, range_request.range_end)
        return await self._reads.range(range_request, self._stream.context)

    def _on_range_done(self, _: asyncio.Task[None]) -> None:
        self._running_range_reads -= 1
        self._send_soon()

    # Responses.

    def _queue_error(self, request: StreamRequest, error: Exception) -> None:
        """Count the error and queue it as the response."""
        if isinstance(error, NodeFatal | StateDamaged) and not isinstance(error, Unreadable):
            self._node.exit_fatal(error)  # exits the process
        # `executed` says whether the request took effect: "no" or "unknown".
        if isinstance(error, TooManyRequests) and error.executed == "no":
            status, session_error = build_rejection(error.limit, error.retry_after_s)
            self._has_unsent_rejections = True
        else:
            method = request.method
            name = _METHOD_NAMES.get(method) or str(method)
            with request.trace or contextlib.nullcontext():
                status = status_for_error(error, method=name, mutates=method in MUTATIONS, request_bytes=request.size)
            session_error = to_session_error(status)
            if status.name in DENIALS:
                self._access.report_denial(self.caller, self.context, request.route.counts.labels[-1], status.name)
        request.route.counts.add_error(status)
        if request.durations is not None:
            request.durations.failed.observe(self.clock() - request.arrived_at)
        if request.trace is not None:
            request.trace.finish(status.name)
        self._queue_response(request, payload=b"", error=session_error)

    def _queue_response(self, request: StreamRequest, payload: Payload, error: pb.SessionError | None) -> None:
        if error is None:
            route = request.route
            route.counts.ok += 1
            if request.durations is not None:
                request.durations.succeeded.observe(self.clock() - request.arrived_at)
            if request.trace is not None:
                # Append the encoded trace data.
                payload += request.trace.finish()
            size = len(payload)
            if route.rate_limiter is not None:
                route.rate_limiter.charge_response(self.caller, size)
        else:
            size = len(error.message)
        self._responses.append((request.id, payload, error))
        self._responses_bytes += size
        self._pending_bytes += size
        if self._responses_bytes > FREE_STREAM_BYTES:
            self._count_queued()
        if not self._is_send_scheduled:
            self._send_soon()

    def _count_queued(self) -> None:
        self._has_counted_queue = self._responses_bytes > 0
        self._stream.context.set_queued_bytes(self._responses_bytes)

    def _send_soon(self) -> None:
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            self._loop.call_soon(self._send)

    def _send(self) -> None:
        """Send responses until flow control blocks the stream. `_write_loop` sends the remaining responses."""
        self._run_reads()
        self._is_send_scheduled = self._has_unsent_rejections = False
        while self._responses and not self._stream.blocked:
            self._stream.send(self._next_message())
            self._run_reads()
        if self._responses or self._requests_ended:
            self._wake_writer.set()

    async def _write_loop(self) -> None:
        """Send responses as flow control allows, until the client has finished and every response is sent."""
        try:
            while self._responses or self._in_flight or not self._requests_ended:
                if not self._responses:
                    self._wake_writer.clear()
                    await self._wake_writer.wait()
                    continue
                await self._stream.write(self._next_message())
                self._run_reads()
        finally:
            self._is_closed = True

    def _next_message(self) -> Payload:
        message = pb.SessionResponses()
        add = message.responses.add
        count = size = 0
        responses = self._responses
        large_response: list[bytes] = []
        while responses and size < MESSAGE_BYTES_MAX:
            request_id, payload, error = responses.popleft()
            if isinstance(payload, Pieces):
                # A payload that is kept as a list of parts (`Pieces`) exceeds `MESSAGE_BYTES_MAX`, so it is the last
                # response of this message.
                head = pb.SessionResponse(id=request_id).SerializeToString()
                head += field_header(pb.SessionResponse.PAYLOAD_FIELD_NUMBER, len(payload))
                outer_head = field_header(pb.SessionResponses.RESPONSES_FIELD_NUMBER, len(head) + len(payload))
                large_response = [outer_head, head, *payload.parts]
                size += len(payload)
            elif error is None:
                add(id=request_id, payload=payload)
                size += len(payload)
            else:
                add(id=request_id, error=error)
                size += len(error.message)
            count += 1
        self._responses_bytes -= size
        self._pending_bytes -= size
        self._pending_count -= count
        self._capacity_freed.set()
        if self._has_counted_queue:
            self._count_queued()
        return Pieces([message.SerializeToString(), *large_response]) if large_response else message.SerializeToString()
