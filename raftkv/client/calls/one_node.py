"""Calls about one node, such as its status or its snapshot. They never move to another endpoint."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import grpc.aio

from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.faults import FaultKind, error_of, fault_from_rpc_error
from raftkv.client.calls.learning import learn_from_fault
from raftkv.client.calls.retry import Action, decide, decide_login
from raftkv.client.calls.unary import wait_for_endpoint
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.connections.routing import Purpose
from raftkv.client.methods import STATUS, Method, RequestT, ResponseT
from raftkv.client.options import TimeoutArg, timeout_from


class NodeCall:
    """One such call. It is repeated only if the node asks for a new token, or for a pause."""

    def __init__(self, context: ClientContext, endpoint: Endpoint, deadline: float | None) -> None:
        self._context = context
        self.endpoint = endpoint
        self._deadline = deadline  # in the loop's time
        self._count = 0

    def remaining_s(self) -> float | None:
        """The time limit of an attempt that begins now."""
        return None if self._deadline is None else max(0.001, self._deadline - asyncio.get_running_loop().time())

    async def after_failure(self, error: grpc.aio.AioRpcError, sent: TokenMetadata) -> TokenMetadata:
        """Return the metadata for another attempt when it is time for one, or raise the error for the caller."""
        pool, fault = self._context.pool, fault_from_rpc_error(error)
        self._count += 1
        decision = None
        if fault.kind is FaultKind.TOKEN and pool.login.on_refused(sent):
            decision = decide_login(self._count - 1, self.remaining_s(), pool.random.random)
        elif fault.kind is FaultKind.OVERLOADED:
            decision = decide(
                fault,
                mutation=False,
                attempts=self._count,
                waits=self._count - 1,
                other_ready=False,
                remaining_s=self.remaining_s(),
                policy=self._context.retry,
                uniform=pool.random.random,
            )
        if decision is None or decision.action is not Action.AGAIN:
            raise error_of(fault, endpoint=self.endpoint.address, attempts=self._count) from error
        await asyncio.sleep(decision.delay_s)
        return await pool.login.ensure(self._deadline)

    async def responses(
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> AsyncGenerator[ResponseT, None]:
        """Call a server-streaming method. After the first response, the call is never repeated."""
        metadata = self._context.pool.login.metadata
        has_begun = False
        while True:
            call = self.endpoint.server_stream(method)(request, timeout=self.remaining_s(), metadata=metadata)
            try:
                async for response in call:
                    has_begun = True
                    yield response
                return
            except grpc.aio.AioRpcError as error:
                if has_begun:
                    raise error_of(fault_from_rpc_error(error), endpoint=self.endpoint.address, attempts=1) from error
                metadata = await self.after_failure(error, metadata)
            finally:
                call.cancel()


async def prepare_stream(context: ClientContext, endpoint: Endpoint | None, timeout: TimeoutArg) -> NodeCall:
    """Log in, and choose a connected endpoint unless one is given.

    Args:
        timeout: for the whole stream. Without a limit, the client's own time limit still ends these two steps.
    """
    began = context.pool.ensure_open().time()
    limits = timeout_from(timeout, context.timeout)
    wait_s = context.timeout.total if limits.total is None else limits.total
    wait_until = None if wait_s is None else began + wait_s
    await context.pool.login.ensure(wait_until)
    if endpoint is None:
        endpoint = await wait_for_endpoint(context.pool, Purpose.STALE_READ, limits, wait_until)
    return NodeCall(context, endpoint, None if limits.total is None else wait_until)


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
    # A login may need a quorum, and the status of a node is most wanted when there is none.
    metadata = pool.login.metadata if method.path == STATUS.path else await pool.login.ensure(deadline)
    while True:
        epoch = endpoint.breaker.connection_epoch  # lets the breaker ignore this attempt if the endpoint reconnects
        try:
            # Without `wait_for_ready`, a node that is down gives an error at once instead of a timeout.
            response = await endpoint.unary(method)(request, timeout=call.remaining_s(), metadata=metadata)
        except grpc.aio.AioRpcError as error:
            learn_from_fault(pool, endpoint, epoch, fault_from_rpc_error(error))
            metadata = await call.after_failure(error, metadata)
        else:
            endpoint.answered(epoch)
            pool.observe(endpoint, response.header)
            return response
