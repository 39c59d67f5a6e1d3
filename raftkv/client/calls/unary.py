"""The retry loop for a unary call: pick an endpoint, send the request, and retry on failure.

The loop needs no task or timer per call, because gRPC enforces the deadline. A retry library would not simplify the
code, because most of the work is switching endpoints and waiting for connections under one deadline.

The `Pool` holds a client's endpoints, routing state and call counters. A `Fault` says why one attempt failed.

Each endpoint has a circuit breaker. A half-open breaker admits only a few *trial calls*, and picking the endpoint may
reserve one of them.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any, Final, NoReturn

from raftkv.client.calls.faults import (
    Fault,
    FaultKind,
    add_timeout_to_error,
    closed_in_flight_error,
    error_from_fault,
    fault_from_rpc_error,
    outcome_unknown_error,
)
from raftkv.client.calls.learning import update_routing_after_fault
from raftkv.client.calls.retry import Action, Decision, Retry, attempt_timeout_s, decide_login_retry, decide_retry
from raftkv.client.calls.tracing import traceparent  # the W3C trace header of the current context
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.events import AttemptFailed
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.errors import DeadlineExceeded, RaftkvError, Unavailable
from raftkv.client.methods import AUTHENTICATE, Method, RequestT, ResponseT
from raftkv.client.options import RepeatableTimeout, Timeout
from raftkv.rpc.channel import CONNECTING
from raftkv.rpc.grpc_library import grpc, rpc_errors

# With this header, an etcd node that has no leader refuses a write. Without it, the write hangs for 7 s there.
REQUIRE_LEADER: Final = (("hasleader", "true"),)


class _RetryState:
    """The retry state of one call, created on the first failure."""

    __slots__ = ("backoff_count", "failure_count", "token_rejections", "tried_endpoints")

    def __init__(self) -> None:
        self.failure_count = 0
        self.token_rejections = 0  # attempts whose auth token was rejected; not included in `failure_count`
        self.backoff_count = 0
        self.tried_endpoints: set[Endpoint] = set()  # endpoints that failed this request since its last backoff


async def invoke(
    pool: Pool,
    method: Method[RequestT, ResponseT],
    request: RequestT,
    *,
    purpose: RoutingPurpose,
    timeout: Timeout,
    retry: Retry | None,
) -> ResponseT:
    """Make one call, with as many attempts as the retry policy (`decide_retry`) allows.

    Args:
        purpose: the kind of request, which determines its routing and whether it is a mutation.
        timeout: the limits for the whole call (`total`), for one attempt of a read (`attempt`), and for connecting.
        retry: the backoff settings, or None for a single attempt.
    Raises:
        OutcomeUnknown: a write was sent and its response did not arrive.
        Unavailable: the request was not executed.
        InvalidRequest, ConditionFailed: the server refused the request.
        Closed: the client is closed.
    """
    loop = pool.ensure_open()
    pool.call_count += 1
    router = pool.router
    deadline = None if timeout.total is None else loop.time() + timeout.total
    # LEADER is the purpose of a request that transfers leadership.
    is_mutation = purpose is RoutingPurpose.WRITE or purpose is RoutingPurpose.LEADER
    retry_state: _RetryState | None = None
    trace_metadata = (("traceparent", header),) if (header := traceparent.get()) else ()
    needs_token = method.path != AUTHENTICATE.path  # etcd refuses a login that comes with an expired token
    try:
        while True:
            if pool.login.is_required and needs_token:
                await _log_in(pool, purpose, timeout, deadline)
            if is_mutation and router.must_hold_writes():  # only with etcd, while it has no reachable leader
                await _wait_for_leader(pool, deadline)
            avoid = retry_state.tried_endpoints if retry_state is not None else ()
            endpoint = router.pick(purpose, avoid)
            if endpoint is None:
                endpoint = await wait_for_endpoint(pool, purpose, timeout, deadline)
            if retry_state is None and (is_mutation or timeout.attempt is None):
                # The common case of `_next_timeout_s`, inlined for speed.
                timeout_s = timeout.total if deadline is None else deadline - loop.time()
            else:
                timeout_s = _next_timeout_s(pool, endpoint, is_mutation, timeout, deadline, retry_state)
            more_metadata: tuple[tuple[str, str], ...] = trace_metadata
            if pool.is_etcd and purpose is RoutingPurpose.WRITE:
                more_metadata += REQUIRE_LEADER
                if isinstance(timeout, RepeatableTimeout) and timeout.attempt is not None:
                    timeout_s = timeout.attempt if timeout_s is None else min(timeout_s, timeout.attempt)
            # The epoch increases on each reconnect, so that the breaker can ignore results from earlier connections.
            connection_epoch = endpoint.breaker.connection_epoch
            if pool.monitor.is_idle:
                pool.monitor.wake()  # resumes the background check for stalled calls
            metadata = pool.login.metadata if needs_token else ()
            endpoint.unary_calls_in_flight += 1
            try:
                response = await endpoint.unary(method)(request, timeout=timeout_s, metadata=metadata + more_metadata)
            except rpc_errors() as error:
                failure = error
            except asyncio.CancelledError:
                endpoint.breaker.release_trial(connection_epoch)  # lets a half-open breaker admit another trial call
                _raise_if_closed(pool, endpoint, is_mutation, retry_state)
                raise
            else:
                endpoint.record_response(connection_epoch)  # counts as a success for the breaker
                pool.record_response_header(endpoint, response.header)
                return response
            finally:
                endpoint.unary_calls_in_flight -= 1
            if retry_state is None:
                retry_state = _RetryState()
            if needs_token and await _handle_rejected_token(
                pool, endpoint, connection_epoch, failure, metadata, deadline, retry_state
            ):
                continue
            await _back_off_or_raise(
                pool, endpoint, connection_epoch, method, failure, is_mutation, deadline, retry, retry_state
            )
    except RaftkvError as error:
        pool.failure_count += 1
        add_timeout_to_error(error, timeout.total)
        if retry_state is not None and not error.attempts:
            error.attempts = retry_state.failure_count  # an error from a wait between attempts has no count yet
        raise


def _next_timeout_s(
    pool: Pool,
    endpoint: Endpoint,
    is_mutation: bool,
    timeout: Timeout,
    deadline: float | None,
    retry_state: _RetryState | None,
) -> float | None:
    """Return how long the next attempt may take."""
    assert pool.loop is not None
    remaining_s = None if deadline is None else max(0.001, deadline - pool.loop.time())
    if is_mutation:
        return remaining_s  # ending the attempt early would leave its outcome unknown
    avoid = {endpoint} if retry_state is None else retry_state.tried_endpoints | {endpoint}
    # A client's first read starts as soon as one node has connected, when the others are about to.
    can_fail_over = pool.router.any_ready_except(avoid) or (
        retry_state is None and any(other.connectivity() is CONNECTING for other in pool.endpoints)
    )
    return attempt_timeout_s(
        0 if retry_state is None else retry_state.failure_count,
        attempt_s=timeout.attempt,
        remaining_s=remaining_s,
        can_fail_over=can_fail_over,
    )


async def wait_for_endpoint(pool: Pool, purpose: RoutingPurpose, timeout: Timeout, deadline: float | None) -> Endpoint:
    """Wait for a connected endpoint and return it.

    Raise DeadlineExceeded if `deadline` passes, or Unavailable if `timeout.connect` runs out first.
    """
    assert pool.loop is not None
    timeouts_s = [limit for limit in (timeout.connect,) if limit is not None]
    if deadline is not None:
        timeouts_s.append(max(0.0, deadline - pool.loop.time()))
    timeout_s = min(timeouts_s, default=None)
    wait_deadline = None if timeout_s is None else pool.loop.time() + timeout_s
    while True:
        endpoint = pool.router.pick(purpose)
        if endpoint is not None:
            return endpoint
        remaining_s = None if wait_deadline is None else wait_deadline - pool.loop.time()
        if (remaining_s is not None and remaining_s <= 0) or not await pool.wait_ready(remaining_s):
            time_is_up = deadline is not None and pool.loop.time() >= deadline - 0.001
            error_class = DeadlineExceeded if time_is_up else Unavailable
            raise error_class(pool.unreachable_message(), code="UNREACHABLE")


async def _log_in(pool: Pool, purpose: RoutingPurpose, timeout: Timeout, deadline: float | None) -> None:
    # If no endpoint is connected, wait for a connection before the login, so that `Timeout.connect` applies.
    if not pool.router.any_ready():
        endpoint = await wait_for_endpoint(pool, purpose, timeout, deadline)
        # Picking the endpoint may have reserved a trial call. No call is sent here, so release that reservation.
        endpoint.breaker.release_trial(endpoint.breaker.connection_epoch)
    await pool.login.ensure_logged_in(deadline)


async def _handle_rejected_token(
    pool: Pool,
    endpoint: Endpoint,
    connection_epoch: int,
    error: grpc.aio.AioRpcError,
    sent_metadata: TokenMetadata,
    deadline: float | None,
    retry_state: _RetryState,
) -> bool:
    """If the node rejected the auth token, wait until the retry is due and return True.

    Return False if the attempt failed for another reason, or if the client has no credentials to log in with.
    """
    assert pool.loop is not None
    fault = fault_from_rpc_error(error)
    if (
        fault.kind is not FaultKind.TOKEN_REJECTED
        or not fault.not_executed
        or not pool.login.request_relogin(sent_metadata)
    ):
        return False
    endpoint.record_response(connection_epoch)
    decision = decide_login_retry(
        retry_state.token_rejections, None if deadline is None else deadline - pool.loop.time(), pool.random.random
    )
    if decision.action is not Action.RETRY:
        _raise_final_error(pool, endpoint, fault, decision, retry_state, error)
    retry_state.token_rejections += 1
    pool.retry_count += 1
    await asyncio.sleep(decision.delay_s)
    pool.ensure_open()
    return True


async def _wait_for_leader(pool: Pool, deadline: float | None) -> None:
    """Wait until the next leader is known. This is only needed for etcd, where writes hang while there is no leader."""
    assert pool.loop is not None
    if not await pool.wait_leader(None if deadline is None else deadline - pool.loop.time()):
        raise DeadlineExceeded("the leader was lost, and no new leader was found in time", code="NO_LEADER")


async def _back_off_or_raise(
    pool: Pool,
    endpoint: Endpoint,
    connection_epoch: int,
    method: Method[Any, Any],
    error: grpc.aio.AioRpcError,
    is_mutation: bool,
    deadline: float | None,
    retry: Retry | None,
    retry_state: _RetryState,
) -> None:
    """Handle a failed attempt. Either back off and return so that the caller retries, or raise the final error.

    Args:
        connection_epoch: `endpoint.breaker.connection_epoch` when the attempt was sent.
        is_mutation: whether the request changes anything.
        deadline: the end of the whole call in `loop.time()`, or None for no deadline.
        retry_state: the earlier failures. This function adds the current failure.
    """
    assert pool.loop is not None
    if pool.closed:
        _raise_if_closed(pool, endpoint, is_mutation, retry_state)
    fault = fault_from_rpc_error(error)
    # If a login was rate-limited, save the delay that the node requested. Other calls wait for this login, and if they
    # time out, their error reports that delay.
    if method.path == AUTHENTICATE.path:
        pool.login.retry_after_s = fault.retry_after_s if fault.kind is FaultKind.OVERLOADED else 0.0
    retry_state.failure_count += 1
    retry_state.tried_endpoints.add(endpoint)
    update_routing_after_fault(pool, endpoint, connection_epoch, fault)
    decision = decide_retry(
        fault,
        is_mutation=is_mutation,
        attempts=retry_state.failure_count,
        backoff_count=retry_state.backoff_count,
        can_fail_over=pool.router.any_ready_except(retry_state.tried_endpoints),
        remaining_s=None if deadline is None else deadline - pool.loop.time(),
        policy=retry,
        random_fraction=pool.random.random,
    )
    will_retry = decision.action is Action.RETRY
    pool.hooks.fire(
        "attempt_failed",
        AttemptFailed(
            method.name,
            endpoint.address,
            fault.code,
            fault.text,
            retry_state.failure_count,
            decision.delay_s if will_retry else None,
        ),
    )
    if not will_retry:
        _raise_final_error(pool, endpoint, fault, decision, retry_state, error)
    pool.retry_count += 1
    if decision.delay_s > 0:
        retry_state.backoff_count += 1
        retry_state.tried_endpoints.clear()  # after a backoff, every endpoint may be retried
        await asyncio.sleep(decision.delay_s)
        pool.ensure_open()


def _raise_final_error(
    pool: Pool,
    endpoint: Endpoint,
    fault: Fault,
    decision: Decision,
    retry_state: _RetryState,
    error: grpc.aio.AioRpcError,
) -> NoReturn:
    if decision.action is Action.OUTCOME_UNKNOWN:  # the write may or may not have been executed
        pool.unknown_outcome_count += 1
        raise outcome_unknown_error(fault, endpoint=endpoint.address, attempts=retry_state.failure_count) from error
    time_is_up = decision.action is Action.TIME_IS_UP
    if time_is_up and fault.kind in (FaultKind.NO_RESPONSE, FaultKind.TIMEOUT) and pool.all_nodes_not_serving():
        text = "no node can serve requests: the cluster has no leader or no quorum"
        fault = replace(fault, kind=FaultKind.NO_LEADER, code="NO_LEADER", text=text)
    raise error_from_fault(
        fault, endpoint=endpoint.address, attempts=retry_state.failure_count, time_is_up=time_is_up
    ) from error


def _raise_if_closed(pool: Pool, endpoint: Endpoint, is_mutation: bool, retry_state: _RetryState | None) -> None:
    """Raise Closed if closing the client cancelled the call. Do nothing if the caller's own task is being cancelled.

    Args:
        retry_state: the attempts before the one that was cancelled.
    """
    task = asyncio.current_task()
    if pool.closed and (task is None or not task.cancelling()):
        attempts = 1 if retry_state is None else retry_state.failure_count + 1
        # A mutation that was in flight may have been executed (`perhaps_done`).
        raise closed_in_flight_error(perhaps_done=is_mutation, endpoint=endpoint.address, attempts=attempts) from None
