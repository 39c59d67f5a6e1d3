"""Calls that target one specific node, such as status or snapshot. They never fail over to another endpoint."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

from raftkv.client.calls.attempt import Attempt, count_failure
from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.faults import FaultKind, error_from_fault
from raftkv.client.calls.proxy_errors import fault_of_call
from raftkv.client.calls.retry import Action, Decision, Retries
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.grace import Role, requests_as
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MAX_S
from raftkv.client.deadline_scope import cancel_on_caller_deadline, next_within_deadline
from raftkv.client.errors import RaftkvError
from raftkv.client.methods import HASH_KV, MEMBER_LIST, STATUS, Method, RequestT, ResponseT
from raftkv.client.options import TimeoutArg, timeout_from
from raftkv.common.cancelling import cancellation_count
from raftkv.rpc.grpc_library import grpc

Headers = tuple[tuple[str, str], ...]
_READS = (STATUS.path, MEMBER_LIST.path, HASH_KV.path)


class NodeCall:
    """A call to one node. It is retried only if the node rejects the auth token or is overloaded."""

    def __init__(self, context: ClientContext, endpoint: Endpoint, deadline: float | None) -> None:
        self._context = context
        self.endpoint = endpoint
        self._deadline = deadline  # a `loop.time()` value
        self._retries = Retries(context.pool, context.retry)
        # The number of failed attempts, including those whose auth token was rejected.
        self._failure_count = 0

    def at(self, endpoint: Endpoint) -> NodeCall:
        """Return a call to another node that has the same deadline."""
        return NodeCall(self._context, endpoint, self._deadline)

    def remaining_s(self) -> float | None:
        """Return the timeout for an attempt that starts now, or None if there is no deadline."""
        return None if self._deadline is None else max(0.001, self._deadline - asyncio.get_running_loop().time())

    @cancel_on_caller_deadline
    async def after_failure(
        self, attempt: Attempt, method: Method[Any, Any], error: grpc.aio.AioRpcError, *, may_retry: bool = True
    ) -> None:
        """Record a failed attempt, and raise the call's error unless the call may be retried.

        Before a retry, back off, and log in if necessary.
        """
        pool = self._context.pool
        fault = fault_of_call(error, method.path, pool.view)
        earlier_failures, self._failure_count = self._failure_count, self._failure_count + 1
        will_log_in = attempt.failed(fault)
        # A request without an auth token runs as the user in the client's TLS certificate, who may have no permissions.
        # So if the first attempt had no token, log in and try again.
        if fault.kind is FaultKind.PERMISSION_DENIED and not attempt.metadata and not earlier_failures:
            will_log_in = pool.login.request_relogin(attempt.metadata)
        decision = Decision(Action.RAISE)
        if may_retry and will_log_in:
            decision = self._retries.decide_login(self.remaining_s())
        elif may_retry and fault.kind is FaultKind.OVERLOADED:
            decision = self._retries.decide(fault, None, is_mutation=False, remaining_s=self.remaining_s())
        attempt.report(
            method.name, fault, self._failure_count, decision.delay_s if decision.action is Action.RETRY else None
        )
        if decision.action is not Action.RETRY:
            raise error_from_fault(fault, endpoint=self.endpoint.address, attempts=self._failure_count) from error
        await asyncio.sleep(decision.delay_s)
        await pool.login.ensure_logged_in(self._deadline)

    async def responses(
        self, method: Method[RequestT, ResponseT], request: RequestT, headers: Headers = ()
    ) -> AsyncGenerator[ResponseT]:
        """Call a server-streaming method. After the first response, the call is never retried."""
        has_response = False
        # `prepare_stream` has already begun this call.
        with requests_as(Role.FOLLOW_UP):
            self._context.pool.grace.begin(self)
        try:
            self._context.pool.shutdown.add_stream(self)
            await self._context.pool.shutdown.wait_until_started()
            while True:
                with Attempt(self._context.pool, self.endpoint) as attempt:
                    start = self.endpoint.server_stream(method)
                    call = start(request, timeout=self.remaining_s(), metadata=attempt.metadata + headers)
                    try:
                        responses = aiter(call)
                        while (response := await self._next_response(responses)) is not None:
                            has_response = True
                            attempt.answered()
                            yield response
                        return
                    except grpc.aio.AioRpcError as error:
                        await self.after_failure(attempt, method, error, may_retry=not has_response)
                    finally:
                        call.cancel()
        finally:
            self._context.pool.grace.end(self)
            self._context.pool.shutdown.remove_stream(self)
            await self._context.pool.shutdown.settle()

    async def _next_response(self, responses: AsyncIterator[ResponseT]) -> ResponseT | None:
        with self.endpoint.failing_if_closed():
            response: ResponseT | None = await next_within_deadline(responses)
            return response


@cancel_on_caller_deadline
async def prepare_stream(context: ClientContext, endpoint: Endpoint | None, timeout: TimeoutArg) -> NodeCall:
    """Log in, and choose a connected endpoint unless one is given.

    Args:
        timeout: the timeout for the whole stream. If it is None, the client's default timeout still applies to logging
            in and connecting.
    """
    # `ensure_open` returns the event loop.
    started_at = context.pool.ensure_open().time()
    timeouts = timeout_from(timeout, context.timeout)
    setup_limit_s = context.timeout.total if timeouts.total is None else timeouts.total
    setup_deadline = None if setup_limit_s is None else started_at + setup_limit_s
    with context.pool.grace.one_call():
        async with context.pool.shutdown:
            await context.pool.login.ensure_logged_in(setup_deadline)
            if endpoint is None:
                # Any node can serve the stream, so route it like a serializable (possibly stale) read.
                endpoint = await context.pool.pick(
                    RoutingPurpose.STALE_READ, deadline=setup_deadline, connect_s=timeouts.connect
                )
    # If the stream has a timeout, the setup and the stream share one deadline.
    return NodeCall(context, endpoint, None if timeouts.total is None else setup_deadline)


@cancel_on_caller_deadline
async def call_endpoint(
    context: ClientContext,
    endpoint: Endpoint,
    method: Method[RequestT, ResponseT],
    request: RequestT,
    timeout: TimeoutArg,
    headers: Headers = (),
) -> ResponseT:
    """Make a call at one endpoint. If the endpoint is still connecting, the call waits for it."""
    pool = context.pool
    total_s = timeout_from(timeout, context.timeout).total
    deadline = None if total_s is None else asyncio.get_running_loop().time() + total_s
    call = NodeCall(context, endpoint, deadline)
    pool.grace.begin(call)
    pool.counters.calls += 1
    try:
        async with pool.shutdown:
            # A status request skips the login, because it must work without a quorum, and a login may need one.
            if method.path != STATUS.path:
                await pool.login.ensure_logged_in(deadline)
            while True:
                with Attempt(pool, endpoint) as attempt:
                    # gRPC's `wait_for_ready` is left off, so the call fails as soon as connecting has failed.
                    sent = endpoint.unary(method)(
                        request, timeout=call.remaining_s(), metadata=attempt.metadata + headers
                    )
                    cancellations = cancellation_count()
                    if method.path in _READS and context.retry is not None:
                        endpoint.pinned_reads[sent] = True
                    probe = asyncio.get_running_loop().call_later(
                        ADAPTIVE_TIMEOUT_MAX_S / 4, pool.monitor.probe, endpoint
                    )
                    try:
                        response = await endpoint.response_of(sent)
                    except grpc.aio.AioRpcError as error:
                        await call.after_failure(attempt, method, error)
                    except asyncio.CancelledError:
                        if cancellation_count() > cancellations or not endpoint.has_cancelled(sent):
                            raise
                    else:
                        attempt.answered(response.header)
                        return response
                    finally:
                        probe.cancel()
                        endpoint.pinned_reads.pop(sent, None)
    except RaftkvError as error:
        count_failure(pool, error, limit_s=None)
        raise
    finally:
        pool.grace.end(call)
