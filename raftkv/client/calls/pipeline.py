"""Sends the mutations and linearizable reads of one client over one session stream. Concurrent calls leave together in
one message, because a message costs much more than a request in it.

    mutation --queue--> gets a number in a session, is sent --answer--> returns to its caller
                            ^          |
                            +----------+  the stream broke, there is no leader, ...: sent again with the same number

A mutation keeps its (session, number), so sending it again is harmless, also to another node. Callers do not notice
leader changes, broken connections or dead nodes. `OutcomeUnknown` remains for three cases: the session expired, the
call's time or attempts ran out, or the answer was too large for the cluster to keep. Reads need no number, because
repeating them is harmless.

A stream keeps the token that it began with. If the node refuses that token, the stream ends after its last answer, and
the refused calls go over a new one.

A server without sessions, such as etcd, answers the first stream with UNIMPLEMENTED. From then on, calls are unary.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import grpc
from google.protobuf.message import DecodeError

from raftkv._pb import session_pb2
from raftkv.client.calls.faults import (
    Fault,
    FaultKind,
    closed_in_flight,
    error_of,
    fault_from_session_error,
    name_time_limit,
    outcome_unknown,
)
from raftkv.client.calls.learning import learn_from_fault
from raftkv.client.calls.limiter import CallLimiter, PendingCall
from raftkv.client.calls.retry import Retry, backoff_s
from raftkv.client.calls.session import STREAM_METHODS, Sessions
from raftkv.client.calls.session_stream import SessionStream, StreamBroken, open_session_stream
from raftkv.client.cancelling import being_cancelled
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.events import AttemptFailed
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.connections.routing import Purpose
from raftkv.client.errors import Closed, DeadlineExceeded, OutcomeUnknown, RaftkvError
from raftkv.client.methods import Method, RequestT, ResponseT
from raftkv.client.options import Timeout

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

CALLS_MAX: Final = 10_000  # queued or in flight; further callers wait for their turn
BATCH_CALLS_MAX: Final = 256  # in one message
BATCH_BYTES_MAX: Final = 384 << 10
"""How many bytes of requests go into one message; a larger request is sent alone. Nodes accept messages up to 512 KiB
larger than their limit for one request. So gRPC never refuses a batch for its size, only a request sent alone."""
CLOSE_TIMEOUT_S: Final = 0.25  # for telling the cluster that the sessions are no longer needed
SILENCE_S: Final = 0.075  # a node that owes answers and sends none for this long is probed; a distant one gets longer
CHECK_EVERY_S: Final = 0.025  # how often to look for new answers
ELECTION_S: Final = 0.5  # after this much silence, stop looking for a new leader: any election is over
PROBE_TIMEOUT_S: Final = 0.1  # without an answer to a probe for this long, the node counts as dead
PATIENCE_MAX: Final = 32
"""If calls stay unanswered on one stream after the other, both times grow, up to this many times. The node may be alive
but need longer, for instance for a large write over a slow line."""
_CALLER_FAULTS: Final = (FaultKind.TOKEN, FaultKind.DENIED)  # about who calls, not about the request
_STREAM_ENDED: Final = Fault(
    FaultKind.UNREACHABLE, "UNREACHABLE", "the stream ended before the answer arrived", not_executed=False
)


class SessionsUnsupported(Exception):
    """The servers do not have the session stream. Nothing was done; make a unary call instead."""


class Pipeline:
    """The queues, the stream and the sessions for the mutations and reads of one client and its clones."""

    def __init__(self, pool: Pool, purpose: Purpose = Purpose.SESSION) -> None:
        """
        Args:
            purpose: which node the stream goes to: SESSION, or STALE_READ for a pipeline that gets only such reads.
        """
        assert pool.loop is not None
        self._pool = pool
        self._purpose = purpose
        self._loop = pool.loop
        self._limiter = CallLimiter(self._loop, CALLS_MAX, self._on_deadline)
        self._queue: deque[PendingCall] = deque()  # mutations without a number yet, or to be sent again
        self._reads: deque[PendingCall] = deque()  # reads to be sent; they do not wait for a session
        self._in_flight: dict[int, PendingCall] = {}  # sent over the present stream, by request id
        self._backing_off: set[PendingCall] = set()  # refused for now; queued again after a pause
        self._metadata: TokenMetadata = ()  # with which the present stream began
        self._is_token_refused = False  # that of the present stream
        self._for_next_stream: list[PendingCall] = []  # refused for the token, in their order
        self._has_served = False  # whether the present stream has brought the result of a call
        self._pause_s = 0.0  # before the next stream, if the node has asked for that
        self._end_reason: Exception | None = None  # what calls raise once the pipeline has ended
        self._sessions = Sessions()
        self._largest: PendingCall | None = None  # the largest call in flight that was sent alone
        self._cancelled_ids: list[int] = []  # requests that the node should cancel, for the next message
        self._next_id = 1
        self._wake = asyncio.Event()  # set when there may be something to send
        self._has_sent = asyncio.Event()  # set when a message was sent
        self._started = False
        self._ever_served = False  # whether any node has answered on a session stream
        self._stream: SessionStream | None = None
        self._endpoint: Endpoint | None = None
        self._epoch = 0  # the connection epoch of `_endpoint` when the stream was opened
        self._sample_answer: tuple[Method[Any, Any], bytes] | None = None  # of the last message; names the leader
        self.unsupported = False  # whether the servers have no session stream

    async def call(
        self, method: Method[RequestT, ResponseT], payload: bytes, timeout: Timeout, retry: Retry
    ) -> ResponseT:
        """Carry out one mutation exactly once, or one linearizable read.

        Raises:
            SessionsUnsupported: make a unary call instead.
            OutcomeUnknown: the time or the attempts ran out after the mutation was sent, its session expired, or its
                answer was too large to keep.
            RaftkvError: as in any call.
        """
        pool = self._pool
        pool.calls += 1
        deadline = None if timeout.total is None else self._loop.time() + timeout.total
        call = PendingCall(method, payload, deadline, retry, self._loop.create_future())
        limiter = self._limiter
        try:
            await limiter.enter(call)
            try:
                if self._end_reason is not None:  # set while this call waited for its turn
                    raise self._end_reason
                if not self._started:
                    self._start()
                self._queue_of(call).append(call)
                self._wake.set()
                return method.parse(await call.future)
            finally:
                limiter.leave(call)
        except RaftkvError as error:
            pool.failures += 1
            name_time_limit(error, timeout.total)
            if isinstance(error, OutcomeUnknown):
                pool.outcomes_unknown += 1
            raise
        except asyncio.CancelledError:
            self._drop(call)
            raise

    def _queue_of(self, call: PendingCall) -> deque[PendingCall]:
        return self._reads if call.is_read else self._queue

    def _start(self) -> None:
        self._started = True
        self._pool.spawn(self._run(), "pipeline")

    # --- one call's end ---------------------------------------------------------------------------------------------

    def _on_deadline(self, call: PendingCall) -> None:
        if call.future.done():
            return
        endpoint = self._endpoint.address if self._endpoint is not None and call.attempts else None
        fault = call.fault
        if fault is None:
            fault = Fault(
                FaultKind.SILENT, "DEADLINE_EXCEEDED", "no answer arrived in time", not_executed=not call.sent
            )
        if (call.sent and not call.is_read) or call.perhaps_done:
            error: RaftkvError = outcome_unknown(fault, endpoint=endpoint, attempts=call.attempts)
        elif self._pool.login.is_due:
            error = self._pool.login.timeout_error()
        elif not call.attempts and self._endpoint is None:
            error = DeadlineExceeded(self._pool.unreachable_text(), code="UNREACHABLE")
        else:
            if fault.kind in (FaultKind.SILENT, FaultKind.TIMEOUT) and self._pool.no_node_serves():
                fault = Fault(FaultKind.NO_LEADER, "NO_LEADER", "no node can serve: the cluster has no quorum", True)
            error = error_of(fault, endpoint=endpoint, attempts=call.attempts, time_is_up=True)
        call.future.set_exception(error)
        self._drop(call)

    def _drop(self, call: PendingCall) -> None:
        """The caller no longer waits: do not send the call, or tell the node to cancel it."""
        if call.sent:
            self._cancelled_ids.append(call.id)
            self._in_flight.pop(call.id, None)
            call.sent = False
        self._release_number(call)
        self._wake.set()  # to send the cancellation, or a call for which there is room now
        if not call.future.done():
            call.future.cancel()
        # While no node is connected, nothing else takes calls from the queue, and each keeps its payload.
        queue = self._queue_of(call)
        while queue and queue[0].future.done():
            queue.popleft()

    def _release_number(self, call: PendingCall) -> None:
        """The call has ended: the cluster may forget its answer, which makes room for another call in the session."""
        if call.session is not None:
            call.session.complete(call.seq)

    def _fail(self, call: PendingCall, error: BaseException) -> None:
        self._release_number(call)
        if not call.future.done():
            call.future.set_exception(error)

    def _fail_all(self, error: Exception) -> None:
        """Fail all calls with `error`; those that may have been carried out fail with an error that says so."""
        calls = [*self._in_flight.values(), *self._queue, *self._reads, *self._backing_off]
        for each in (self._in_flight, self._queue, self._reads, self._backing_off):
            each.clear()
        for call in calls:
            raised = error
            perhaps_done = call.perhaps_done or (call.sent and not call.is_read)
            if isinstance(error, Closed):
                raised = closed_in_flight(perhaps_done, attempts=call.attempts)
            elif perhaps_done:
                fault = call.fault or Fault(FaultKind.UNREACHABLE, "UNREACHABLE", str(error), not_executed=False)
                raised = outcome_unknown(fault, endpoint=None, attempts=call.attempts)
            self._fail(call, raised)

    # --- the stream -------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Run one stream after the other. A new one is opened only when calls are queued."""
        unanswered_streams = 0  # in a row
        try:
            while not self.unsupported:
                while not (self._queue or self._reads):
                    self._wake.clear()
                    await self._wake.wait()
                try:
                    self._metadata = await self._pool.login.ensure()
                    endpoint = await self._pick()
                except RaftkvError as error:
                    self._fail_all(error)
                    continue
                answered = await self._run_stream(endpoint)
                unanswered_streams = 0 if answered else unanswered_streams + 1
                pause_s, self._pause_s = self._pause_s, 0.0
                if unanswered_streams > 1:
                    pause_s = max(pause_s, backoff_s(Retry(), unanswered_streams, self._pool.random.random()))
                if pause_s:
                    await asyncio.sleep(pause_s)
        finally:
            self._end_reason = SessionsUnsupported() if self.unsupported else closed_in_flight(False)
            self._fail_all(self._end_reason)

    async def _pick(self) -> Endpoint:
        while True:
            endpoint = self._pool.router.pick(self._purpose)
            if endpoint is not None:
                return endpoint
            await self._pool.wait_ready(None)

    async def _run_stream(self, endpoint: Endpoint) -> bool:
        """Send and receive over a stream to this node until it ends. Returns whether the node answered anything."""
        pool = self._pool
        epoch = endpoint.breaker.connection_epoch
        answers_before = endpoint.answer_count
        broken: StreamBroken | None = None
        try:
            stream = await open_session_stream(endpoint, self._metadata)
        except StreamBroken as error:
            endpoint.breaker.release_trial(epoch)
            self._on_stream_broken(endpoint, epoch, error)
            return False
        self._stream, self._endpoint, self._epoch = stream, endpoint, epoch
        self._is_token_refused = self._has_served = False
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._send(stream))
                group.create_task(self._leave_if_silent(endpoint, stream, epoch))
                await stream.receive(partial(self._on_message, endpoint, epoch))
                raise EOFError  # ends the group
        except* StreamBroken as errors:
            broken = next(error for error in errors.exceptions if isinstance(error, StreamBroken))
            self._refuse_too_large(endpoint, broken.fault)
            self._refuse_unread(endpoint, broken.fault)
        except* EOFError:
            pass
        finally:
            self._stream = self._largest = None
            stream.close()
            endpoint.breaker.release_trial(epoch)
            self._sessions.opening.clear()
            self._cancelled_ids.clear()
            self._requeue_unanswered(endpoint, broken.fault if broken is not None else _STREAM_ENDED)
        if being_cancelled():
            raise asyncio.CancelledError  # the task group may have swallowed it
        has_answered = endpoint.answer_count > answers_before and (self._has_served or not self._is_token_refused)
        if broken is not None:
            self._on_stream_broken(endpoint, epoch, broken)
        return has_answered and not pool.closed

    def _on_stream_broken(self, endpoint: Endpoint, epoch: int, broken: StreamBroken) -> None:
        if broken.code is grpc.StatusCode.UNIMPLEMENTED and not self._ever_served:
            self.unsupported = True
            return
        learn_from_fault(self._pool, endpoint, epoch, broken.fault)
        for call in (*self._queue, *self._reads):
            call.fault = broken.fault
        self._pause_s = broken.fault.retry_after_s

    def _refuse_too_large(self, endpoint: Endpoint, fault: Fault) -> None:
        """If gRPC ended the stream because a message was too large, refuse the largest call: that was the message."""
        call = self._largest
        if call is None or self._in_flight.get(call.id) is not call:
            return
        if fault.kind is FaultKind.TOO_LARGE and fault.not_executed:
            del self._in_flight[call.id]
            call.sent = False
            self._on_refusal(endpoint, call, fault)

    def _refuse_unread(self, endpoint: Endpoint, fault: Fault) -> None:
        """If the node has refused the whole stream for its caller, refuse all calls. It does so before it reads any."""
        if fault.kind not in _CALLER_FAULTS or self._has_served:
            return
        calls = list(self._in_flight.values())
        self._in_flight.clear()
        for call in calls:
            call.sent = False
            self._on_refusal(endpoint, call, fault)
        if not self._needs_new_token(fault):
            self._refuse_queued(endpoint, self._queue, fault)
            self._refuse_queued(endpoint, self._reads, fault)

    def _refuse_queued(self, endpoint: Endpoint, queue: deque[PendingCall], fault: Fault) -> None:
        while queue:
            call = queue.popleft()
            call.attempts = max(1, call.attempts)
            self._give_up(endpoint, call, fault, outcome_known=not call.perhaps_done)

    def _needs_new_token(self, fault: Fault) -> bool:
        """Whether `fault` refuses the stream's token, and the client can get another. If so, the stream will end."""
        if fault.kind is not FaultKind.TOKEN or not self._pool.login.on_refused(self._metadata):
            return False
        self._is_token_refused = True
        self._wake.set()
        return True

    def _requeue_unanswered(self, endpoint: Endpoint, fault: Fault) -> None:
        """The stream has ended: put its unanswered calls back at the front of their queues, in their order.

        Calls that have used up their attempts fail. But if the client is being closed, `_fail_all` fails all of them.
        """
        is_closing = self._pool.closed or being_cancelled()
        for call in reversed(self._in_flight.values()):
            call.sent = False
            call.unanswered += 1
            call.perhaps_done = not call.is_read
            if call.is_last_attempt and not is_closing:
                self._give_up(endpoint, call, fault, outcome_known=call.is_read)
                continue
            self._pool.retries += 1
            self._queue_of(call).appendleft(call)
        self._in_flight.clear()
        while self._for_next_stream:
            self._requeue(self._for_next_stream.pop())

    async def _leave_if_silent(self, endpoint: Endpoint, stream: SessionStream, epoch: int) -> None:
        """Raise EOFError, which ends the stream, if the node stops answering and is dead or no longer the leader.

        The node may be frozen, or cut off from the others. A node that is only busy still answers a probe. The decision
        need not be certain, because sending a session's calls again is harmless. But it must be quick: a
        frozen leader is replaced after some 200 ms, and by then the calls should already wait at another node.
        """
        silent_s = 0.0  # since the last answer
        probed_at_s = 0.0  # the value of `silent_s` at the last probe
        while True:
            if not self._is_answer_due():
                self._has_sent.clear()
                await self._has_sent.wait()
            answers_before = endpoint.answer_count
            await asyncio.sleep(CHECK_EVERY_S)
            if not self._is_answer_due() or endpoint.answer_count != answers_before:
                silent_s = probed_at_s = 0.0
                continue
            silent_s += CHECK_EVERY_S
            patience, distance_s = self._patience(), stream.round_trip_s
            if silent_s >= SILENCE_S:
                if self._should_move():
                    raise EOFError
                if silent_s < ELECTION_S:
                    self._pool.find_leader()
            if silent_s - probed_at_s >= (SILENCE_S + distance_s) * patience:
                asked_at = self._loop.time()
                timeout_s = (PROBE_TIMEOUT_S + distance_s) * patience
                is_alive = await stream.is_alive(timeout_s)
                # If the client's own event loop was blocked, the missing answer proves nothing.
                was_loop_blocked = self._loop.time() - asked_at > 1.5 * timeout_s
                if not is_alive and not was_loop_blocked and endpoint.answer_count == answers_before:
                    self._pool.on_no_answer(endpoint, epoch, silent=True)
                    raise EOFError
                probed_at_s = silent_s

    def _patience(self) -> int:
        """How many times longer than usual to wait for the node. A call's first two attempts get the usual time."""
        unanswered = max((call.unanswered for call in self._in_flight.values()), default=0)
        return min(1 << max(0, unanswered - 1), PATIENCE_MAX)

    def _is_answer_due(self) -> bool:
        return bool(self._in_flight or self._sessions.opening)

    async def _send(self, stream: SessionStream) -> None:
        while True:
            is_moving = self._is_token_refused or (
                (self._queue or self._reads) and not self._sessions.opening and self._should_move()
            )
            if is_moving and not self._in_flight:
                await stream.half_close()  # the node ends the stream, and the queued calls go to another one
                return
            message = None if is_moving else self._next_message()  # before moving, wait for the calls in flight
            if message is None:
                self._wake.clear()
                await self._wake.wait()
                continue
            self._has_sent.set()
            await stream.send(message)

    def _should_move(self) -> bool:
        """Whether the stream should go to another node because the leader has changed."""
        assert self._endpoint is not None
        return self._pool.router.should_move(self._purpose, self._endpoint)

    def _next_message(self) -> session_pb2.SessionRequests | None:
        """The next message with everything that can be sent now; None if there is nothing."""
        if not (self._queue or self._reads or self._cancelled_ids):
            return None
        message = session_pb2.SessionRequests()
        if self._cancelled_ids:
            message.cancelled.extend(self._cancelled_ids)
            self._cancelled_ids.clear()
        now = self._loop.time()
        # If both kinds wait, each gets half of the message, so that neither has to wait for the other.
        share = BATCH_CALLS_MAX // 2 if self._reads else BATCH_CALLS_MAX
        count = self._add_mutations(message, share, now)
        reads = self._reads
        while reads and count < BATCH_CALLS_MAX:
            call = reads.popleft()
            if not call.future.done():
                self._add_request(message, call, now)
                count += 1
        return message if count or message.requests or message.cancelled else None

    def _add_mutations(self, message: session_pb2.SessionRequests, calls_max: int, now: float) -> int:
        """Add queued mutations to a message, as far as the sessions have room. Returns how many."""
        queue = self._queue
        count = size = 0
        while queue and count < calls_max and size < BATCH_BYTES_MAX:
            call = queue[0]
            if call.future.done():
                queue.popleft()
                continue
            payload_bytes = len(call.payload)
            if count and size + payload_bytes > BATCH_BYTES_MAX:
                break
            session = call.session
            if session is None:
                session = self._sessions.with_room()
                if session is None:
                    opening = self._sessions.open_request(self._new_id())
                    if opening is not None:
                        message.requests.append(opening)
                    break
                call.session, call.seq = session, session.assign_seq()
            queue.popleft()
            if payload_bytes > BATCH_BYTES_MAX and (
                self._largest is None or payload_bytes > len(self._largest.payload)
            ):
                self._largest = call
            request = self._add_request(message, call, now)
            request.session = session.id
            request.seq = call.seq
            request.first_incomplete = session.first_incomplete
            if call.perhaps_done:
                request.perhaps_done = True
            count += 1
            size += payload_bytes
        return count

    def _add_request(
        self, message: session_pb2.SessionRequests, call: PendingCall, now: float
    ) -> session_pb2.SessionRequest:
        """Add the next attempt of a call to a message."""
        call.id = id = self._new_id()
        call.sent = True
        call.attempts += 1
        self._in_flight[id] = call
        request = message.requests.add()  # setting the fields one by one is faster: as arguments they cost 50 % more
        request.id = id
        request.method = STREAM_METHODS[call.method]
        request.payload = call.payload
        if call.traceparent:
            request.traceparent = call.traceparent
        if call.deadline is not None:
            request.timeout_ms = max(1, int((call.deadline - now) * 1000))
        return request

    def _new_id(self) -> int:
        id = self._next_id
        self._next_id = id + 1
        return id

    # --- answers ----------------------------------------------------------------------------------------------------

    def _on_message(self, endpoint: Endpoint, epoch: int, message: session_pb2.SessionResponses) -> None:
        self._ever_served = True
        endpoint.answered(epoch)
        self._pool.router.mark_alive(endpoint)
        for response in message.responses:
            self._on_answer(endpoint, response)
        if self._sample_answer is not None:
            # One answer is enough to learn who leads. Parsing each one would cost more than all the rest of this
            # method.
            method, payload = self._sample_answer
            self._sample_answer, self._has_served = None, True
            with contextlib.suppress(DecodeError):  # `call` parses the same answer, and raises this to its caller
                self._pool.observe(endpoint, method.parse(payload).header)
        if self._queue or self._reads or self._cancelled_ids or self._is_token_refused:
            self._wake.set()  # there may be room for more calls

    def _on_answer(self, endpoint: Endpoint, response: session_pb2.SessionResponse) -> None:
        id = response.id
        if id in self._sessions.opening:
            self._on_session_opened(endpoint, response)
            return
        call = self._in_flight.pop(id, None)
        if call is None:
            return  # cancelled by its caller
        call.sent = False
        if call is self._largest:
            self._largest = None
        payload = response.payload
        if not payload and response.HasField("error"):  # in this order, because HasField is slow
            self._on_refusal(endpoint, call, fault_from_session_error(response.error))
            return
        self._release_number(call)
        self._sample_answer = (call.method, payload)
        if not call.future.done():
            call.future.set_result(payload)

    def _on_session_opened(self, endpoint: Endpoint, response: session_pb2.SessionResponse) -> None:
        if not response.HasField("error"):
            self._sessions.on_opened(response.id, response.payload)
            return
        fault = fault_from_session_error(response.error)
        if fault.kind in _CALLER_FAULTS:
            self._sessions.opening.discard(response.id)
            if not self._needs_new_token(fault):
                self._refuse_queued(endpoint, self._queue, fault)
            return
        for call in self._queue:
            call.fault = fault
        learn_from_fault(self._pool, endpoint, self._epoch, fault)
        # The request stays in `opening` during the pause, so that no other session is opened meanwhile.
        pause_s = max(backoff_s(Retry(), 1, self._pool.random.random()), fault.retry_after_s)
        self._loop.call_later(pause_s, self._retry_opening, response.id)

    def _retry_opening(self, id: int) -> None:
        self._sessions.opening.discard(id)
        self._wake.set()

    def _on_refusal(self, endpoint: Endpoint, call: PendingCall, fault: Fault) -> None:
        call.fault = fault
        if fault.code == "SESSION_EXPIRED":
            self._on_session_expired(endpoint, call, fault)
            return
        if self._needs_new_token(fault):
            call.attempts -= 1  # a login does not use up `Retry.attempts_max`
            self._pool.retries += 1
            self._for_next_stream.append(call)
            return
        if fault.kind in _CALLER_FAULTS and call.perhaps_done:  # this says nothing about the earlier attempt
            self._give_up(endpoint, call, fault, outcome_known=False)
            return
        if fault.kind.is_final:  # the mutation will never be carried out under this number
            # STALE_SEQUENCE: the cluster has forgotten this number, and with it what an earlier attempt did.
            outcome_known = call.is_read or (fault.not_executed and fault.code != "STALE_SEQUENCE")
            self._give_up(endpoint, call, fault, outcome_known=outcome_known)
            return
        call.perhaps_done = call.perhaps_done or not (call.is_read or fault.not_executed)
        if call.is_last_attempt:
            self._give_up(endpoint, call, fault, outcome_known=not call.perhaps_done)
            return
        learn_from_fault(self._pool, endpoint, self._epoch, fault)
        pause_s = max(backoff_s(call.retry, call.waits, self._pool.random.random()), fault.retry_after_s)
        call.waits += 1
        self._pool.retries += 1
        self._pool.hooks.fire(
            "attempt_failed",
            AttemptFailed(call.method.name, endpoint.address, fault.code, fault.text, call.attempts, pause_s),
        )
        self._backing_off.add(call)
        self._loop.call_later(pause_s, self._requeue, call)

    def _give_up(self, endpoint: Endpoint, call: PendingCall, fault: Fault, *, outcome_known: bool) -> None:
        error = error_of if outcome_known else outcome_unknown
        self._fail(call, error(fault, endpoint=endpoint.address, attempts=call.attempts))

    def _requeue(self, call: PendingCall) -> None:
        self._backing_off.discard(call)
        if not call.future.done():
            # At the front, because calls without a number may be waiting until this one makes room in its session.
            self._queue_of(call).appendleft(call)
            self._wake.set()

    def _on_session_expired(self, endpoint: Endpoint, call: PendingCall, fault: Fault) -> None:
        """The session has expired, so this attempt did nothing; but an earlier attempt may have."""
        assert call.session is not None
        self._sessions.on_expired(call.session)
        if call.perhaps_done:
            self._give_up(endpoint, call, fault, outcome_known=False)
            return
        call.session = None  # no attempt did anything, so the call may be sent in a new session
        self._queue.append(call)

    # --- the end ----------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Tell the cluster to forget our sessions, if that is possible at once. Otherwise they expire."""
        stream, request = self._stream, self._sessions.close_request(self._new_id())
        if stream is None or request is None:
            return
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await stream.send(session_pb2.SessionRequests(requests=[request]))
        except (TimeoutError, StreamBroken, EOFError):
            return


def pipeline_of(pool: Pool, purpose: Purpose = Purpose.SESSION) -> Pipeline:
    """The pipeline for this purpose that a client shares with its clones, created on first use."""
    name = "pipeline" if purpose is Purpose.SESSION else "pipeline of stale reads"
    pipeline = pool.singletons.get(name)
    if pipeline is None:
        pipeline = pool.singletons[name] = Pipeline(pool, purpose)
        pool.before_close.append(pipeline.close)
    assert isinstance(pipeline, Pipeline)
    return pipeline
