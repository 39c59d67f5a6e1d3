"""Calls that target one specific node, such as status or snapshot. They never fail over to another endpoint.

A `ClientContext` holds a client's settings and its `pool` of connections. A *fault* describes why one attempt failed.

The user may wrap SDK calls in a `with deadline(...)` block. The time limit of that block is enforced by
`cancel_on_caller_deadline` and `next_within_deadline`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.faults import FaultKind, error_from_fault, fault_from_rpc_error
from raftkv.client.calls.learning import update_routing_after_fault
from raftkv.client.calls.retry import Action, decide_login_retry, decide_retry
from raftkv.client.calls.unary import wait_for_endpoint
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.login import TokenMetadata  # the gRPC metadata that carries the auth token
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.deadline_scope import cancel_on_caller_deadline, next_within_deadline
from raftkv.client.methods import STATUS, Method, RequestT, ResponseT
from raftkv.client.options import TimeoutArg, timeout_from
from raftkv.rpc.grpc_library import grpc


class NodeCall:
    """A call to one node. It is retried only if the node rejects the auth token or is overloaded."""

    def __init__(self, context: ClientContext, endpoint: Endpoint, deadline: float | None) -> None:
        self._context = context
        self.endpoint = endpoint
        self._deadline = deadline  # a `loop.time()` value
        self._failure_count = 0

    def remaining_s(self) -> float | None:
        """Return the timeout for an attempt that starts now, or None if there is no deadline."""
        return None if self._deadline is None else max(0.001, self._deadline - asyncio.get_running_loop().time())

    @cancel_on_caller_deadline
    async def after_failure(self, error: grpc.aio.AioRpcError, sent_metadata: TokenMetadata) -> TokenMetadata:
        """Handle a failed attempt.

        If a retry is allowed, back off and return the auth metadata for the next attempt. Otherwise raise the error.
        """
        pool, fault = self._context.pool, fault_from_rpc_error(error)
        self._failure_count += 1
        decision = None
        # `request_relogin` returns whether the client can log in again.
        # Before the login, a node takes the client for the user in its certificate, who may have no rights.
        lacks_token = fault.kind is FaultKind.TOKEN_REJECTED or (
            fault.kind is FaultKind.PERMISSION_DENIED and not sent_metadata and self._failure_count == 1
        )
        if lacks_token and pool.login.request_relogin(sent_metadata):
            earlier_failures = self._failure_count - 1
            decision = decide_login_retry(earlier_failures, self.remaining_s(), pool.random.random)
        elif fault.kind is FaultKind.OVERLOADED:
            decision = decide_retry(
                fault,
                is_mutation=False,
                attempts=self._failure_count,
                backoff_count=self._failure_count - 1,
                can_fail_over=False,
                remaining_s=self.remaining_s(),
                policy=self._context.retry,
                random_fraction=pool.random.random,
            )
        if decision is None or decision.action is not Action.RETRY:
            raise error_from_fault(fault, endpoint=self.endpoint.address, attempts=self._failure_count) from error
        await asyncio.sleep(decision.delay_s)
        return await pool.login.ensure_logged_in(self._deadline)

    async def responses(
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> AsyncGenerator[ResponseT, None]:
        """Call a server-streaming method. After the first response, the call is never retried."""
        metadata = self._context.pool.login.metadata
        has_response = False
        while True:
            call = self.endpoint.server_stream(method)(request, timeout=self.remaining_s(), metadata=metadata)
            try:
                responses = aiter(call)
                while (response := await next_within_deadline(responses)) is not None:
                    has_response = True
                    yield response
                return
            except grpc.aio.AioRpcError as error:
                if has_response:
                    raise error_from_fault(
                        fault_from_rpc_error(error), endpoint=self.endpoint.address, attempts=1
                    ) from error
                metadata = await self.after_failure(error, metadata)
            finally:
                call.cancel()


@cancel_on_caller_deadline
async def prepare_stream(context: ClientContext, endpoint: Endpoint | None, timeout: TimeoutArg) -> NodeCall:
    """Log in, and choose a connected endpoint unless one is given.

    Args:
        timeout: the timeout for the whole stream. If it is None, the client's default timeout still applies to logging
            in and connecting.
    """
    started_at = context.pool.ensure_open().time()  # `ensure_open` returns the event loop
    timeouts = timeout_from(timeout, context.timeout)  # `timeouts.total` limits a call with all its retries
    setup_limit_s = context.timeout.total if timeouts.total is None else timeouts.total
    setup_deadline = None if setup_limit_s is None else started_at + setup_limit_s
    await context.pool.login.ensure_logged_in(setup_deadline)
    if endpoint is None:
        # Any node can serve the stream, so route it like a serializable (possibly stale) read.
        endpoint = await wait_for_endpoint(context.pool, RoutingPurpose.STALE_READ, timeouts, setup_deadline)
    # If the stream has a timeout, the setup and the stream share one deadline.
    return NodeCall(context, endpoint, None if timeouts.total is None else setup_deadline)


@cancel_on_caller_deadline
async def call_endpoint(
    context: ClientContext,
    endpoint: Endpoint,
    method: Method[RequestT, ResponseT],
    request: RequestT,
    timeout: TimeoutArg,
) -> ResponseT:
    """Make a call at one endpoint. If the endpoint is still connecting, the call waits for it."""
    pool = context.pool
    total_s = timeout_from(timeout, context.timeout).total
    deadline = None if total_s is None else asyncio.get_running_loop().time() + total_s
    call = NodeCall(context, endpoint, deadline)
    # Do not wait for a login before a status call. A login may need a quorum, and status must work without a quorum.
    metadata = pool.login.metadata if method.path == STATUS.path else await pool.login.ensure_logged_in(deadline)
    while True:
        # This counter increases on a reconnect. The circuit breaker ignores outcomes from earlier connections.
        connection_epoch = endpoint.breaker.connection_epoch
        try:
            # gRPC's `wait_for_ready` is left off, so the call fails as soon as the attempt to connect has failed.
            response = await endpoint.unary(method)(request, timeout=call.remaining_s(), metadata=metadata)
        except grpc.aio.AioRpcError as error:
            update_routing_after_fault(pool, endpoint, connection_epoch, fault_from_rpc_error(error))
            metadata = await call.after_failure(error, metadata)
        else:
            endpoint.record_response(connection_epoch)
            pool.record_response_header(endpoint, response.header)
            return response
