"""One session stream: requests arrive, their answers leave, and both are bounded.

    a request arrives -> its `RequestHandler` begins it -> it is answered -> the answer is sent
         ^                                                                       |
         +-------------------- while there is no room, nothing is read ----------+

A request takes up room until its answer is sent. So if a client does not read its answers, its requests are not read.

A task costs more than a request. So a request gets a task (`run`) only if it may read many keys or has to wait more
than once. While there is room, the requests of a message begin as soon as the message arrives (`_begin_at_once`). The
answers that are ready in one round of the event loop leave in one message in the next round (`_send`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any

import grpc

from raftkv._pb import session_pb2 as pb
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.rpc.budget import Budget
from raftkv.rpc.trailers import RETRY_AFTER_TRAILER
from raftkv.server.auth.access import Caller
from raftkv.server.errors import InvalidField, NotSupported, Stopping
from raftkv.server.grpc_errors import answer_to
from raftkv.server.limits import Inflight, unlimited
from raftkv.server.node_api import NodeApi
from raftkv.server.services.admission import Admission, Rates
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.budgets import CALL_COST
from raftkv.server.services.methods import ANSWER_EARLY_S, MethodCounts, Stream
from raftkv.server.tracing import RequestTrace
from raftkv.state.results import Result
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import NodeFatal

REQUESTS_MAX = 4_096
"""The most requests of one stream whose answers are not sent yet."""
BYTES_MAX = 64 << 20
"""The most bytes of such requests and their answers."""
MESSAGE_BYTES_MAX = 1 << 20
"""Answers are split into messages of about this size; a single answer may be larger."""
ANSWERS_BYTES_MAX = 16 << 20
"""While this much waits to be sent, no further reads begin, because their answers may be large."""
RANGE_READS_MAX = 16
"""The most reads of more than one key that one stream runs at once."""
REQUESTS_AT_ONCE = 256
"""After this many requests of one message, other tasks may run."""

MUTATIONS = frozenset(
    (
        pb.SESSION_METHOD_PUT,
        pb.SESSION_METHOD_DELETE_RANGE,
        pb.SESSION_METHOD_TXN,
        pb.SESSION_METHOD_COMPACT,
        pb.SESSION_METHOD_LEASE_GRANT,
        pb.SESSION_METHOD_LEASE_REVOKE,
        pb.SESSION_METHOD_OPEN,
        pb.SESSION_METHOD_CLOSE,
    )
)
"""The methods that may change replicated state. If one fails, the error says whether it has changed anything."""


class Request:
    """One request of a stream, until it is answered. It is also the `Waiter` for the command that carries it out."""

    __slots__ = ("deadline", "future", "id", "method", "reply", "route", "size", "stream", "trace")

    def __init__(self, stream: SessionStreamHandler, message: pb.SessionRequest, size: int) -> None:
        self.stream = stream
        self.id = message.id
        self.method = message.method
        self.route = stream.routes.get(self.method, _UNKNOWN)
        self.trace: RequestTrace | None = None
        self.size = size  # of the payload
        self.deadline: float | None = None  # as `loop.time()`; None if the client has set no limit
        self.reply: Callable[[Any], bytes] = bytes  # makes the answer from the result
        self.future: asyncio.Future[Any] | None = None  # what the request waits for, unless that is a command

    def done(self) -> bool:
        """Always False. The node calls this before it gives a result. By then it has forgotten dropped requests."""
        return False

    def set_result(self, result: Result, /) -> None:
        """Answer the request; the command was applied."""
        self.stream.finish(self, result)

    def set_exception(self, fault: Exception, /) -> None:
        """Answer the request with an error."""
        self.stream.fail(self, fault)

    def cancel(self) -> None:
        """Do nothing: the request was dropped."""


RequestHandler = Callable[[Request, pb.SessionRequest, bytes], None]
"""Begins a request, given its message and the payload. It submits a command with the request as its `Waiter`, or calls
`wait`, `run` or `read` of the stream. An exception that it raises is the answer.

The payload is passed on because each access to that field of a message copies it. The handler must not keep the
message: that would keep all messages that arrived with it in memory."""


@dataclass(frozen=True, slots=True)
class Route:
    """How the requests of one method are begun, counted and limited."""

    handler: RequestHandler
    counts: MethodCounts
    inflight: Inflight
    rates: Rates | None


def _refuse_unknown(request: Request, message: pb.SessionRequest, payload: bytes) -> None:
    raise NotSupported(f"the session stream has no method {request.method}")


_UNKNOWN = Route(_refuse_unknown, MethodCounts(("", "", "")), unlimited(), None)
_METHOD_NAMES = {number: name for name, number in pb.SessionMethod.items()}
_WITHOUT_HEADER = (pb.SESSION_METHOD_OPEN, pb.SESSION_METHOD_CLOSE)
"""The answers to these have no header that could carry the steps of a trace."""


class SessionStreamHandler:
    """Serves one stream."""

    def __init__(
        self,
        node: NodeApi,
        caller: Caller,
        reads: BackgroundReads,
        admission: Admission,
        stream: Stream,
        routes: Mapping[int, Route],
    ) -> None:
        self._node = node
        self.caller = caller
        self._reads = reads
        self._admission = admission
        self._stream = stream
        self.routes = routes
        self._loop = asyncio.get_running_loop()
        self._unanswered: dict[int, Request] = {}  # by id
        self._count = 0  # requests whose answers are not sent yet
        self._bytes = 0  # of the unanswered requests, and of the answers to be sent
        self._turn_left = 0  # how much more may begin in this round, after the stream has waited for a budget
        self._has_room = asyncio.Event()  # set when `_count` or `_bytes` falls
        self._ready_reads: deque[tuple[Request, RangeRequest]] = deque()  # may be served from this node's state
        self._range_reads = 0  # how many reads of more than one key run
        self._answers: deque[tuple[int, bytes, pb.SessionError | None]] = deque()  # request id, payload or error
        self._answers_bytes = 0
        self._send_due = False  # whether `_send` runs in the next round of the event loop
        self._wake_writer = asyncio.Event()  # set when `_write` has something to do
        self._fault: Exception | None = None  # what is wrong with the last message
        self._requests_ended = False  # whether the client sends no more requests
        self._is_closed = False  # whether everything is answered, or the client has gone
        self._tasks: asyncio.TaskGroup

    async def run_to_end(self) -> None:
        """Serve the stream until the client sends no more and everything is answered.

        Raises:
            Stopping: the node stops; everything is answered.
        """
        stopping: Stopping | None = None
        try:
            async with asyncio.TaskGroup() as self._tasks:
                self._tasks.create_task(self._write())
                try:
                    # `feed` passes each message to `_begin_at_once`, and returns a message that this method refuses.
                    while (raw := await self._stream.feed(self._begin_at_once)) is not None:
                        if self._fault is not None:
                            raise self._fault
                        await self._begin_with_pauses(pb.SessionRequests.FromString(raw))
                except Stopping as fault:
                    stopping = fault
                self._requests_ended = True
                self._wake_writer.set()
        finally:
            for request_id in list(self._unanswered):
                self._drop(request_id)
        if stopping is not None:
            raise stopping

    # Requests.

    def _begin_at_once(self, raw: bytes) -> bool:
        """Begin the requests of a message; called as soon as the message arrives.

        Returns False without beginning any if they lack room or budget, or if there are more than `REQUESTS_AT_ONCE`.
        `run_to_end` then passes them to `_begin_with_pauses`. If the message is invalid, the method sets `_fault` and
        returns False.
        """
        try:
            batch = pb.SessionRequests.FromString(raw)
            requests = batch.requests
            count = len(requests)
            if count > REQUESTS_AT_ONCE or self._count + count > REQUESTS_MAX or self._bytes + len(raw) > BYTES_MAX:
                return False
            if count and not self._budget_of(requests[0]).take(count + CALL_COST):
                if count + CALL_COST > self._turn_left:
                    return False
                self._turn_left -= count + CALL_COST
                self._budget_of(requests[0]).overdraw(count + CALL_COST)
            for message in requests:
                self._begin(message)
        except Exception as fault:  # noqa: BLE001 - `run_to_end` raises it
            self._fault = fault
            return False
        for request_id in batch.cancelled:
            self._drop(request_id)
        return True

    async def _begin_with_pauses(self, batch: pb.SessionRequests) -> None:
        """Begin the requests of a message, each as soon as there is room for it."""
        for number, message in enumerate(batch.requests):
            if number % REQUESTS_AT_ONCE == 0:
                await self._budget_of(message).wait(min(len(batch.requests) - number, REQUESTS_AT_ONCE) + CALL_COST)
            while self._count >= REQUESTS_MAX or self._bytes >= BYTES_MAX:
                self._has_room.clear()
                await self._has_room.wait()
            self._begin(message)
        for request_id in batch.cancelled:
            self._drop(request_id)
        # Small messages that have gathered meanwhile share this turn, so that their answers leave together.
        self._turn_left = REQUESTS_AT_ONCE - len(batch.requests)
        self._loop.call_soon(self._end_turn)

    def _end_turn(self) -> None:
        self._turn_left = 0

    def _budget_of(self, first: pb.SessionRequest) -> Budget:
        """The budget for requests that begin together. The first one decides, because that is cheap."""
        return self._admission.write_budget if first.method in MUTATIONS else self._admission.read_budget

    def _begin(self, message: pb.SessionRequest) -> None:
        payload = message.payload
        size = len(payload)
        request = Request(self, message, size)
        if request.id in self._unanswered:
            raise InvalidField("requests.id", f"{request.id} is under way already")
        self._count += 1
        route = request.route
        route.counts.started += 1
        if message.traceparent and request.method not in _WITHOUT_HEADER:
            request.trace = RequestTrace(message.traceparent, route.counts.labels[2], self._node.config.name)
        try:
            route.inflight.enter(size)
        except Exception as fault:  # noqa: BLE001 - the client gets it as the answer
            self._queue_error(request, fault)
            return
        self._bytes += size
        self._unanswered[request.id] = request
        try:
            if route.rates is not None:
                route.rates.admit(self.caller, size)
            if timeout_ms := message.timeout_ms:
                wait_s = timeout_ms / 1000
                request.deadline = self._loop.time() + wait_s - min(ANSWER_EARLY_S, wait_s / 10)
            if request.trace is None:
                route.handler(request, message, payload)
            else:
                with request.trace:
                    route.handler(request, message, payload)
        except Exception as fault:  # noqa: BLE001 - any exception becomes an error status, as in unary calls
            self.fail(request, fault)

    def _drop(self, request_id: int) -> None:
        """End a request that the client no longer waits for."""
        request = self._unanswered.get(request_id)
        if request is None:
            return
        self._remove(request)
        request.route.counts.failed[grpc.StatusCode.CANCELLED] += 1
        if request.trace is not None:
            request.trace.finish("CANCELLED")
        self._count -= 1
        self._has_room.set()
        if isinstance(request.future, asyncio.Task):
            request.future.cancel()
        else:
            self._node.abandon(request if request.future is None else request.future)

    def _remove(self, request: Request) -> None:
        """Forget a request that has its answer or needs none. Its payload no longer counts."""
        del self._unanswered[request.id]
        self._bytes -= request.size
        request.route.inflight.leave(request.size)

    # For request handlers.

    def wait(self, request: Request, future: asyncio.Future[Any], reply: Callable[[Any], bytes]) -> None:
        """Answer the request when a future of the node is done; `reply` makes the answer from its result."""
        request.future = future
        request.reply = reply

        def on_done(future: asyncio.Future[Any]) -> None:
            if self._is_waiting(request, future):
                self.finish(request, future.result())

        future.add_done_callback(on_done)

    def run(self, request: Request, call: Coroutine[Any, Any, bytes]) -> asyncio.Task[None]:
        """Answer the request with what a coroutine returns. The returned task ends with the request."""

        async def answer() -> None:
            try:
                payload = await call
            except Exception as fault:  # noqa: BLE001 - as in `_begin`
                self.fail(request, fault)
            else:
                self._remove(request)
                self._queue_answer(request, payload, None)

        task = request.future = self._tasks.create_task(answer())
        task.add_done_callback(lambda _: call.close())  # a task that is cancelled at once never starts `call`
        return task

    def read(self, request: Request, range_request: RangeRequest) -> None:
        """Answer the request with a range: linearizably, unless it is `serializable`."""
        if range_request.serializable:
            self._node.local_readers.on_read()
            self._queue_read(request, range_request)
            return

        def on_done(future: asyncio.Future[object]) -> None:
            if self._is_waiting(request, future):
                self._queue_read(request, range_request)

        future = request.future = self._node.submit_read(request.deadline)
        future.add_done_callback(on_done)

    def finish(self, request: Request, result: Any) -> None:
        """Answer a request; its `reply` makes the answer from `result`."""
        self._remove(request)
        try:
            payload = request.reply(result)
        except Exception as fault:  # noqa: BLE001 - as in `_begin`
            self._queue_error(request, fault)
        else:
            self._queue_answer(request, payload, None)

    def fail(self, request: Request, fault: Exception) -> None:
        """Answer a request with an error."""
        self._remove(request)
        self._queue_error(request, fault)

    def _is_waiting(self, request: Request, future: asyncio.Future[Any]) -> bool:
        """Whether the request waits for the result of this future, which is done. If it failed, so does the request."""
        if future.cancelled() or self._unanswered.get(request.id) is not request:
            return False
        fault = future.exception()
        if fault is None:
            return True
        assert isinstance(fault, Exception), "a base exception"
        self.fail(request, fault)
        return False

    # Reads.

    def _queue_read(self, request: Request, range_request: RangeRequest) -> None:
        self._ready_reads.append((request, range_request))
        self._run_reads()

    def _run_reads(self) -> None:
        """Carry out the reads in `_ready_reads`, as far as the limits allow."""
        if self._is_closed:
            return  # each read that is cancelled now makes room for another, but no client waits for an answer
        while self._ready_reads and self._answers_bytes < ANSWERS_BYTES_MAX and self._range_reads < RANGE_READS_MAX:
            request, range_request = self._ready_reads.popleft()
            if self._unanswered.get(request.id) is not request:
                continue
            if range_request.range_end:
                self._range_reads += 1
                self.run(request, self._read_range(range_request)).add_done_callback(self._on_range_read)
                continue
            try:
                self.caller.check_read(range_request.key, b"")
                payload = self._reads.single_key(range_request)
            except Exception as fault:  # noqa: BLE001 - as in `_begin`
                self.fail(request, fault)
            else:
                self._remove(request)
                self._queue_answer(request, payload, None)

    async def _read_range(self, request: RangeRequest) -> bytes:
        self.caller.check_read(request.key, request.range_end)
        return await self._reads.range(request)

    def _on_range_read(self, _: asyncio.Task[None]) -> None:
        self._range_reads -= 1
        self._send_soon()

    # Answers.

    def _queue_error(self, request: Request, fault: Exception) -> None:
        if isinstance(fault, NodeFatal | StateDamaged):
            self._node.fatal(fault)
        method = request.method
        name = _METHOD_NAMES.get(method) or str(method)
        with request.trace or contextlib.nullcontext():
            answer = answer_to(fault, method=name, mutates=method in MUTATIONS, request_bytes=request.size)
        request.route.counts.add_error(answer)
        if request.trace is not None:
            request.trace.finish(answer.name)
        details = dict(answer.details)
        error = pb.SessionError(
            code=answer.code.value[0],
            message=answer.text,
            reason=answer.name,
            executed=answer.executed,
            retry_after_ms=int(details.pop(RETRY_AFTER_TRAILER, 0)),
            more=details,
        )
        self._queue_answer(request, b"", error)

    def _queue_answer(self, request: Request, payload: bytes, error: pb.SessionError | None) -> None:
        if error is None:
            route = request.route
            route.counts.ok += 1
            if request.trace is not None:
                payload += request.trace.finish()
            size = len(payload)
            if route.rates is not None:
                route.rates.answered(self.caller, size)
        else:
            size = len(error.message)
        self._answers.append((request.id, payload, error))
        self._answers_bytes += size
        self._bytes += size
        if not self._send_due:
            self._send_soon()

    def _send_soon(self) -> None:
        if not self._send_due:
            self._send_due = True
            self._loop.call_soon(self._send)

    def _send(self) -> None:
        """Send the answers that the client takes at once; `_write` sends the others."""
        self._send_due = False
        self._run_reads()
        while self._answers and not self._stream.blocked:
            self._stream.send(self._next_message())
            self._run_reads()
        if self._answers or self._requests_ended:
            self._wake_writer.set()

    async def _write(self) -> None:
        """Send answers as fast as the client takes them, until the last one."""
        try:
            while self._answers or self._unanswered or not self._requests_ended:
                if not self._answers:
                    self._wake_writer.clear()
                    await self._wake_writer.wait()
                    continue
                await self._stream.write(self._next_message())
                self._run_reads()
        finally:
            self._is_closed = True

    def _next_message(self) -> bytes:
        message = pb.SessionResponses()
        add = message.responses.add
        count = size = 0
        answers = self._answers
        while answers and size < MESSAGE_BYTES_MAX:
            request_id, payload, error = answers.popleft()
            if error is None:
                add(id=request_id, payload=payload)
                size += len(payload)
            else:
                add(id=request_id, error=error)
                size += len(error.message)
            count += 1
        self._answers_bytes -= size
        self._bytes -= size
        self._count -= count
        self._has_room.set()
        return message.SerializeToString()
