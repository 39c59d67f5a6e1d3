"""One unary call: pick an endpoint, send the request, and decide about another attempt if it fails.

It is a plain loop without a task or timer per call, because gRPC keeps the deadline. If the first attempt succeeds, the
loop adds a few microseconds to the cost of grpc.aio (bench/client_overhead.py measures it). A library for retries would
not help: the loop changes its endpoint between attempts and waits for connections within the same deadline, so only
the sleeping would be left to the library.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any, NoReturn

import grpc
import grpc.aio

from raftkv.client.calls.faults import (
    Fault,
    FaultKind,
    closed_in_flight,
    error_of,
    fault_from_rpc_error,
    name_time_limit,
    outcome_unknown,
)
from raftkv.client.calls.learning import learn_from_fault
from raftkv.client.calls.retry import Action, Decision, Retry, attempt_timeout_s, decide, decide_login
from raftkv.client.calls.tracing import traceparent
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.events import AttemptFailed
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import Purpose
from raftkv.client.errors import DeadlineExceeded, RaftkvError, Unavailable
from raftkv.client.methods import AUTHENTICATE, Method, RequestT, ResponseT
from raftkv.client.options import Timeout


class _FailedAttempts:
    """The failed attempts of one call; created when the first has failed."""

    __slots__ = ("count", "logins", "tried", "waits")

    def __init__(self) -> None:
        self.count = 0
        self.logins = 0  # attempts whose token was refused; `count` leaves them out
        self.waits = 0  # pauses between attempts so far
        self.tried: set[Endpoint] = set()  # endpoints that failed this request since its last pause


async def invoke(
    pool: Pool,
    method: Method[RequestT, ResponseT],
    request: RequestT,
    *,
    purpose: Purpose,
    timeout: Timeout,
    retry: Retry | None,
) -> ResponseT:
    """Make one call, with as many attempts as `calls.retry.decide` allows.

    Args:
        purpose: what the request needs of its node; it also tells whether the request changes anything.
        retry: the pauses between attempts; None: only one attempt.
    Raises:
        OutcomeUnknown: a write was sent and its answer did not arrive.
        Unavailable: the request was not carried out.
        InvalidRequest, ConditionFailed: the server refused the request.
        Closed: the client is closed.
    """
    loop = pool.ensure_open()
    pool.calls += 1
    router = pool.router
    deadline = None if timeout.total is None else loop.time() + timeout.total
    mutation = purpose is Purpose.WRITE or purpose is Purpose.LEADER  # LEADER: a transfer of leadership
    failed: _FailedAttempts | None = None
    trace = (("traceparent", header),) if (header := traceparent.get()) else ()
    needs_token = method.path != AUTHENTICATE.path  # etcd refuses a login that comes with an expired token
    try:
        while True:
            if pool.login.is_due and needs_token:
                await _log_in(pool, purpose, timeout, deadline)
            if mutation and router.must_hold_writes():
                await _wait_for_leader(pool, deadline)
            avoid = failed.tried if failed is not None else ()
            endpoint = router.pick(purpose, avoid)
            if endpoint is None:
                endpoint = await wait_for_endpoint(pool, purpose, timeout, deadline)
            if failed is None and (mutation or timeout.attempt is None):  # as `_attempt_limit_s`, but cheaper
                limit_s = timeout.total if deadline is None else deadline - loop.time()
            else:
                limit_s = _attempt_limit_s(pool, endpoint, mutation, timeout, deadline, failed)
            epoch = endpoint.breaker.connection_epoch  # so that a late failure does not count against a new connection
            if pool.monitor.is_idle:
                pool.monitor.wake()
            metadata = pool.login.metadata if needs_token else ()
            endpoint.inflight += 1
            try:
                response = await endpoint.unary(method)(request, timeout=limit_s, metadata=metadata + trace)
            except grpc.aio.AioRpcError as error:
                failure = error
            except asyncio.CancelledError:
                endpoint.breaker.release_trial(epoch)
                _raise_if_closed(pool, endpoint, mutation, failed)
                raise
            else:
                endpoint.answered(epoch)
                pool.observe(endpoint, response.header)
                return response
            finally:
                endpoint.inflight -= 1
            if failed is None:
                failed = _FailedAttempts()
            if needs_token and await _is_for_new_token(pool, endpoint, epoch, failure, metadata, deadline, failed):
                continue
            await _after_failure(pool, endpoint, epoch, method, failure, mutation, deadline, retry, failed)
    except RaftkvError as error:
        pool.failures += 1
        name_time_limit(error, timeout.total)
        if failed is not None and not error.attempts:
            error.attempts = failed.count  # not set yet if the error came between two attempts
        raise


def _attempt_limit_s(
    pool: Pool,
    endpoint: Endpoint,
    mutation: bool,
    timeout: Timeout,
    deadline: float | None,
    failed: _FailedAttempts | None,
) -> float | None:
    """How long the next attempt may take."""
    assert pool.loop is not None
    remaining_s = None if deadline is None else max(0.001, deadline - pool.loop.time())
    if mutation:
        return remaining_s  # ending the attempt early would leave its outcome unknown
    avoid = {endpoint} if failed is None else failed.tried | {endpoint}
    return attempt_timeout_s(
        0 if failed is None else failed.count,
        attempt_s=timeout.attempt,
        remaining_s=remaining_s,
        other_ready=pool.router.is_another_ready(avoid),
    )


async def wait_for_endpoint(pool: Pool, purpose: Purpose, timeout: Timeout, deadline: float | None) -> Endpoint:
    """Wait until an endpoint is connected. Nothing was sent in this attempt, so running out of time is harmless."""
    assert pool.loop is not None
    limits = [limit for limit in (timeout.connect,) if limit is not None]
    if deadline is not None:
        limits.append(max(0.0, deadline - pool.loop.time()))
    limit_s = min(limits, default=None)
    until = None if limit_s is None else pool.loop.time() + limit_s
    while True:
        endpoint = pool.router.pick(purpose)
        if endpoint is not None:
            return endpoint
        remaining_s = None if until is None else until - pool.loop.time()
        if (remaining_s is not None and remaining_s <= 0) or not await pool.wait_ready(remaining_s):
            time_is_up = deadline is not None and pool.loop.time() >= deadline - 0.001
            error_class = DeadlineExceeded if time_is_up else Unavailable
            raise error_class(pool.unreachable_text(), code="UNREACHABLE")


async def _log_in(pool: Pool, purpose: Purpose, timeout: Timeout, deadline: float | None) -> None:
    if not pool.router.is_another_ready(()):  # `Timeout.connect` limits this wait too
        endpoint = await wait_for_endpoint(pool, purpose, timeout, deadline)
        endpoint.breaker.release_trial(endpoint.breaker.connection_epoch)
    await pool.login.ensure(deadline)


async def _is_for_new_token(
    pool: Pool,
    endpoint: Endpoint,
    epoch: int,
    error: grpc.aio.AioRpcError,
    sent: TokenMetadata,
    deadline: float | None,
    failed: _FailedAttempts,
) -> bool:
    """Whether the attempt failed for its token, and the client can get another. If so, returns when it is time to."""
    assert pool.loop is not None
    fault = fault_from_rpc_error(error)
    if fault.kind is not FaultKind.TOKEN or not fault.not_executed or not pool.login.on_refused(sent):
        return False
    endpoint.answered(epoch)
    decision = decide_login(
        failed.logins, None if deadline is None else deadline - pool.loop.time(), pool.random.random
    )
    if decision.action is not Action.AGAIN:
        _give_up(pool, endpoint, fault, decision, failed, error)
    failed.logins += 1
    pool.retries += 1
    await asyncio.sleep(decision.delay_s)
    pool.ensure_open()
    return True


async def _wait_for_leader(pool: Pool, deadline: float | None) -> None:
    """Wait until the next leader is known. Only for etcd: its followers answer no write without a leader."""
    assert pool.loop is not None
    if not await pool.wait_leader(None if deadline is None else deadline - pool.loop.time()):
        raise DeadlineExceeded("the leader is gone, and no other was known in time", code="NO_LEADER")


async def _after_failure(
    pool: Pool,
    endpoint: Endpoint,
    epoch: int,
    method: Method[Any, Any],
    error: grpc.aio.AioRpcError,
    mutation: bool,
    deadline: float | None,
    retry: Retry | None,
    failed: _FailedAttempts,
) -> None:
    """Return when it is time for another attempt, or raise the error for the caller.

    Args:
        epoch: `endpoint.breaker.connection_epoch` when the attempt was sent.
        mutation: whether the request changes anything.
        deadline: the end of the whole call in `loop.time()`; None: no deadline.
        failed: the attempts before this one. This function adds the present one.
    """
    assert pool.loop is not None
    if pool.closed:
        _raise_if_closed(pool, endpoint, mutation, failed)
    fault = fault_from_rpc_error(error)
    if method.path == AUTHENTICATE.path:  # the calls that wait for the login may end sooner, and should say why
        pool.login.retry_after_s = fault.retry_after_s if fault.kind is FaultKind.OVERLOADED else 0.0
    failed.count += 1
    failed.tried.add(endpoint)
    learn_from_fault(pool, endpoint, epoch, fault)
    decision = decide(
        fault,
        mutation=mutation,
        attempts=failed.count,
        waits=failed.waits,
        other_ready=pool.router.is_another_ready(failed.tried),
        remaining_s=None if deadline is None else deadline - pool.loop.time(),
        policy=retry,
        uniform=pool.random.random,
    )
    again = decision.action is Action.AGAIN
    pool.hooks.fire(
        "attempt_failed",
        AttemptFailed(
            method.name,
            endpoint.address,
            fault.code,
            fault.text,
            failed.count,
            decision.delay_s if again else None,
        ),
    )
    if not again:
        _give_up(pool, endpoint, fault, decision, failed, error)
    pool.retries += 1
    if decision.delay_s > 0:
        failed.waits += 1
        failed.tried.clear()  # after a pause, every endpoint may be tried again
        await asyncio.sleep(decision.delay_s)
        pool.ensure_open()


def _give_up(
    pool: Pool,
    endpoint: Endpoint,
    fault: Fault,
    decision: Decision,
    failed: _FailedAttempts,
    error: grpc.aio.AioRpcError,
) -> NoReturn:
    if decision.action is Action.UNKNOWN:
        pool.outcomes_unknown += 1
        raise outcome_unknown(fault, endpoint=endpoint.address, attempts=failed.count) from error
    time_is_up = decision.action is Action.TIME_IS_UP
    if time_is_up and fault.kind in (FaultKind.SILENT, FaultKind.TIMEOUT) and pool.no_node_serves():
        text = "no node can serve: the cluster has no leader, or no quorum"
        fault = replace(fault, kind=FaultKind.NO_LEADER, code="NO_LEADER", text=text)
    raise error_of(fault, endpoint=endpoint.address, attempts=failed.count, time_is_up=time_is_up) from error


def _raise_if_closed(pool: Pool, endpoint: Endpoint, mutation: bool, failed: _FailedAttempts | None) -> None:
    """Raise Closed if the call was cancelled because the client was closed, and not by its caller.

    Args:
        failed: the attempts before the one that was cancelled.
    """
    task = asyncio.current_task()
    if pool.closed and (task is None or not task.cancelling()):
        attempts = 1 if failed is None else failed.count + 1
        raise closed_in_flight(mutation, endpoint=endpoint.address, attempts=attempts) from None
