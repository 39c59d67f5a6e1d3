"""The retry loop for a unary call: pick an endpoint, send the request, and retry on failure.

The loop needs no task or timer per call, because gRPC enforces the deadline. A retry library would not simplify the
code, because most of the work is switching endpoints and waiting for connections under one deadline.
"""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.client.calls.attempt import Attempt, blame_outage, count_failure
from raftkv.client.calls.faults import (
    NO_ANSWER,
    STREAM_ENDED,
    FaultKind,
    closed_in_flight_error,
    error_from_fault,
    outcome_unknown_error,
)
from raftkv.client.calls.proxy_errors import fault_of_call
from raftkv.client.calls.retry import Action, Retries, Retry, attempt_timeout_s, may_have_executed
from raftkv.client.calls.tracing import traceparent
from raftkv.client.connections.endpoint import REQUIRE_LEADER, Endpoint
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MIN_S
from raftkv.client.errors import DeadlineExceeded, NoLeaderInTime, RaftkvError
from raftkv.client.methods import AUTHENTICATE, Method, RequestT, ResponseT
from raftkv.client.options import RepeatableTimeout, Timeout
from raftkv.common.cancelling import cancellation_count
from raftkv.rpc.channel import CONNECTING
from raftkv.rpc.grpc_library import grpc, rpc_errors


async def invoke(
    pool: Pool,
    method: Method[RequestT, ResponseT],
    request: RequestT,
    *,
    purpose: RoutingPurpose,
    timeout: Timeout,
    retry: Retry | None,
) -> ResponseT:
    """Make one call, with as many attempts as `decide_retry` allows.

    Args:
        purpose: the kind of request, which determines its routing and whether it is a mutation.
        retry: the backoff settings, or None for a single attempt.
    Raises:
        OutcomeUnknown: a write was sent and its response did not arrive.
        Unavailable: the request was not executed.
        InvalidRequest, ConditionFailed: the server refused the request.
        Closed: the client is closed.
    """
    loop = pool.ensure_open()
    view = pool.view
    pool.counters.calls += 1
    deadline = None if timeout.total is None else loop.time() + timeout.total
    is_mutation = purpose is RoutingPurpose.WRITE or purpose is RoutingPurpose.LEADER
    retries = Retries(pool, retry)
    may_move = timeout.attempt is not None
    cancellations = cancellation_count()
    trace_metadata = (("traceparent", header),) if (header := traceparent.get()) else ()
    is_login = method.path == AUTHENTICATE.path
    try:
        while True:
            if pool.login.is_required and not is_login:
                # Wait for a connection first, because the wait for the login does not observe `timeout.connect`.
                await pool.pick(RoutingPurpose.LOGIN, deadline=deadline, connect_s=timeout.connect)
                await pool.login.ensure_logged_in(deadline)
            while is_mutation and view.must_hold_writes():
                if not await pool.wait_for_change(deadline):
                    raise DeadlineExceeded("the leader was lost, and no new leader was found in time", code="NO_LEADER")
            while is_mutation and deadline is not None and view.must_keep_unsent(deadline - loop.time()):
                if not await pool.wait_for_change(deadline):
                    raise NoLeaderInTime(pool.outages.no_quorum(), code="NO_LEADER")
            endpoint = view.pick(purpose, retries.tried) or await pool.pick(
                purpose, deadline=deadline, connect_s=timeout.connect
            )
            timeout_s = None if deadline is None else max(0.001, deadline - loop.time())
            metadata: tuple[tuple[str, str], ...] = trace_metadata
            # Only a read gets a timeout for each attempt. Ending a write's attempt early would leave its outcome
            # unknown.
            if not is_mutation:
                timeout_s = _read_timeout_s(pool, endpoint, timeout, timeout_s, retries)
            elif view.is_etcd and purpose is RoutingPurpose.WRITE:
                metadata += REQUIRE_LEADER
                if isinstance(timeout, RepeatableTimeout) and timeout.attempt is not None:
                    timeout_s = min(timeout.attempt + 2 * endpoint.round_trip_s, timeout_s or float("inf"))
            # A login is sent without an auth token, because etcd would reject the login if the token has expired.
            with Attempt(pool, endpoint, () if is_login else None) as attempt:
                call = endpoint.unary(method)(request, timeout=timeout_s, metadata=attempt.metadata + metadata)
                # Register the read, so that it is cancelled and retried if the connection seems dead. With grpc.aio, do
                # so only for a login, because a long response that is still arriving looks like a silent connection.
                if not is_mutation and (endpoint.uses_builtin_rpc or is_login) and retries.allows_another:
                    (endpoint.open_streams if may_move else endpoint.pinned_reads)[call] = True
                    if not may_move and timeout.attempt is not None:
                        endpoint.moved_reads[call] = None
                endpoint.unary_calls_in_flight += 1
                endpoint.lateness.asked(endpoint, view.term)
                try:
                    response = await endpoint.response_of(call)
                except rpc_errors() as error:
                    delay_s = _retry_delay_s(pool, attempt, method, error, is_mutation, deadline, retries)
                except asyncio.CancelledError:
                    is_moved = endpoint.has_cancelled(call)
                    if cancellation_count() > cancellations or not (pool.closed or is_moved):
                        raise
                    # Unless the client was closed, it has cancelled this read to retry it. It does not move the read
                    # again just because the next node is silent too, since this very read may be what keeps each node
                    # from responding. A login, however, may change nodes often enough to get past any minority of
                    # failed nodes.
                    may_move = is_login and retries.count < len(view.nodes) // 2
                    delay_s = _retry_delay_s(pool, attempt, method, None, is_mutation, deadline, retries)
                else:
                    endpoint.lateness.answered(awaits_more=endpoint.unary_calls_in_flight > 1)
                    attempt.answered(response.header)
                    return response
                finally:
                    endpoint.unary_calls_in_flight -= 1
                    endpoint.open_streams.pop(call, None)
                    endpoint.pinned_reads.pop(call, None)
                    endpoint.moved_reads.pop(call, None)
            if delay_s:
                await asyncio.sleep(delay_s)
                pool.ensure_open()
    except RaftkvError as error:
        count_failure(pool, error, timeout.total)
        # An error that was raised during a wait between attempts has no count of attempts yet.
        error.attempts = error.attempts or retries.count
        raise


def _read_timeout_s(
    pool: Pool, endpoint: Endpoint, timeout: Timeout, remaining_s: float | None, retries: Retries
) -> float | None:
    if timeout.attempt is None:
        return remaining_s
    # A client's first read starts as soon as one node has connected. So for a first attempt, the endpoints that are
    # still connecting also count as targets for a failover.
    can_fail_over = pool.view.any_ready((*retries.tried, endpoint)) or (
        not retries.count
        and any(
            other.connectivity() is CONNECTING or not (other.is_ready() or other.connect_error)
            for other in pool.endpoints
        )
    )
    attempt_s = timeout.attempt + endpoint.round_trip_s
    # A node that is steadily slow is not frozen, so allow it at least the timeout learned from its recent responses.
    if endpoint.lateness.timeout.seconds > ADAPTIVE_TIMEOUT_MIN_S:
        attempt_s = max(attempt_s, endpoint.lateness.timeout.seconds)
    return attempt_timeout_s(retries.count, attempt_s=attempt_s, remaining_s=remaining_s, can_fail_over=can_fail_over)


def _retry_delay_s(
    pool: Pool,
    attempt: Attempt,
    method: Method[Any, Any],
    error: grpc.aio.AioRpcError | None,
    is_mutation: bool,
    deadline: float | None,
    retries: Retries,
) -> float:
    """Record a failed attempt. Return the delay before the next attempt, or raise the call's error."""
    endpoint = attempt.endpoint
    address = attempt.endpoint.address
    if pool.closed:
        perhaps_done = may_have_executed(NO_ANSWER, is_mutation=is_mutation)
        raise closed_in_flight_error(perhaps_done=perhaps_done, endpoint=address, attempts=retries.count + 1) from None
    fault = STREAM_ENDED if error is None else fault_of_call(error, method.path, pool.view)
    # If the attempt got no response, but ended before `endpoint.lateness` had timed out, keep that timer running. The
    # node is then still probed when the timer fires.
    if endpoint.lateness.is_late or not fault.kind.blames_endpoint:
        endpoint.lateness.answered(awaits_more=endpoint.unary_calls_in_flight > 1, in_vain=endpoint.suspect)
    remaining_s = None if deadline is None else deadline - asyncio.get_running_loop().time()
    will_log_in = attempt.failed(fault)
    # Remember the delay that an overloaded node has asked for. The calls that wait for this login report it if they
    # time out.
    if method.path == AUTHENTICATE.path:
        pool.login.retry_after_s = fault.retry_after_s if fault.kind is FaultKind.OVERLOADED else 0.0
    if will_log_in and fault.not_executed and method.path != AUTHENTICATE.path:
        decision = retries.decide_login(remaining_s)
    else:
        decision = retries.decide(fault, endpoint, is_mutation=is_mutation, remaining_s=remaining_s)
    attempt.report(method.name, fault, retries.count, decision.delay_s if decision.action is Action.RETRY else None)
    if decision.action is Action.RETRY:
        return decision.delay_s
    fault = blame_outage(pool, fault, outcome_known=decision.action is Action.TIME_IS_UP)
    if decision.action is Action.OUTCOME_UNKNOWN:
        raise outcome_unknown_error(fault, endpoint=address, attempts=retries.count) from error
    time_is_up = decision.action is Action.TIME_IS_UP
    raise error_from_fault(fault, endpoint=address, attempts=retries.count, time_is_up=time_is_up) from error
