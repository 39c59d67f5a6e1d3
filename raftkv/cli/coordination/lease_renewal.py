"""The renewal loop of `raftkv lease keep-alive`.

The command knows only the lease id, and learns the TTL from the first response.

The SDK's `LeaseKeepAlive` class is not suitable here, because it considers a lease lost when no renewal is confirmed
within the TTL. This command instead keeps trying until the cluster reports that the lease no longer exists.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Generator

from raftkv._pb import lease_pb2
from raftkv.cli.common.calls import run_coroutine
from raftkv.cli.common.options import Settings
from raftkv.client import AsyncClient
from raftkv.client.for_cli import (
    NO_ANSWER,
    RENEW_INTERVAL_FRACTION,
    RENEW_TIMEOUT_FRACTION,
    REQUIRE_LEADER,
    STREAM_ENDED,
    Attempt,
    Fault,
    Pool,
    Retries,
    RoutingPurpose,
    Unavailable,
    context_of,
    error_from_fault,
    fault_from_rpc_error,
    methods,
)
from raftkv.common.cancelling import being_cancelled
from raftkv.rpc.grpc_library import grpc

# The bounds for the timeout of a renewal call to one node. The timeout is never below the minimum. When all nodes time
# out, it doubles, up to the maximum.
CALL_TIMEOUT_MIN_S = 1.0
CALL_TIMEOUT_MAX_S = 10.0


def renewals(settings: Settings, lease_id: int) -> Generator[lease_pb2.LeaseKeepAliveResponse]:
    """Renew the lease immediately and then every TTL/3, yielding each response.

    Iteration stops after a response reports that the lease no longer exists. Only the first renewal has a deadline.
    Later renewals are retried indefinitely. Even a very late retry can succeed, because leases do not expire while the
    cluster has no leader.

    Args:
        settings: the command-line options, such as the endpoints and the timeout.
    Raises:
        RaftkvError: the first renewal timed out, or the cluster rejected the request.
    """
    client = AsyncClient(settings.endpoints, discover="none", **settings.tls_and_login_arguments)
    # The timeout for one whole renewal, which may need calls to several nodes.
    timeout_s: float | None = settings.timeout_s
    # A call to one node gets only a part of the timeout, which leaves time to try other nodes.
    call_timeout_s = settings.timeout_s / 4
    try:
        while True:
            started_at = time.monotonic()
            call_timeout_s = max(CALL_TIMEOUT_MIN_S, call_timeout_s)
            response = run_coroutine(_renew(context_of(client).pool, lease_id, call_timeout_s, timeout_s))
            yield response
            ttl_s = response.ttl_ms / 1000 if response.ttl_ms else float(response.TTL)  # only raftkv sends `ttl_ms`
            if ttl_s <= 0:
                return
            timeout_s = None
            call_timeout_s = ttl_s * RENEW_TIMEOUT_FRACTION
            run_coroutine(asyncio.sleep(started_at + ttl_s * RENEW_INTERVAL_FRACTION - time.monotonic()))
    finally:
        run_coroutine(client.close())


async def _renew(
    pool: Pool, lease_id: int, call_timeout_s: float, timeout_s: float | None
) -> lease_pb2.LeaseKeepAliveResponse:
    """Renew the lease once, trying the nodes until one of them responds."""
    pool.ensure_open()
    retries = Retries(pool, None)
    fault = NO_ANSWER
    address = None
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while True:
                await pool.login.ensure_logged_in()
                with Attempt(pool, await pool.pick(RoutingPurpose.STALE_READ, retries.tried)) as attempt:
                    address = attempt.endpoint.address
                    outcome = await _renew_at(attempt, lease_id, call_timeout_s)
                    if not isinstance(outcome, Fault):
                        attempt.answered(outcome.header)
                        return outcome
                    if not attempt.failed(fault := outcome) and fault.kind.is_final:
                        raise error_from_fault(fault, endpoint=address, attempts=retries.count + 1)
                await asyncio.sleep(retries.stream_pause_s(fault, attempt.endpoint))
                if fault is NO_ANSWER and not retries.tried:
                    # The nodes may be alive but slow, so give the next calls more time.
                    call_timeout_s = max(call_timeout_s, min(2 * call_timeout_s, CALL_TIMEOUT_MAX_S))
    text = f"lease {lease_id:x} was not renewed in time: {pool.outages.cause() or fault.text}"
    raise Unavailable(text, endpoint=address, attempts=retries.count)


async def _renew_at(attempt: Attempt, lease_id: int, timeout_s: float) -> lease_pb2.LeaseKeepAliveResponse | Fault:
    call = attempt.endpoint.open_stream(methods.LEASE_KEEP_ALIVE, REQUIRE_LEADER + attempt.metadata)
    try:
        async with asyncio.timeout(timeout_s):
            # `write` raises `InvalidStateError` if the call has already ended. `read` then reports the reason.
            with contextlib.suppress(asyncio.InvalidStateError):
                await call.write(lease_pb2.LeaseKeepAliveRequest(ID=lease_id))
            response = await call.read()
    except TimeoutError:
        return NO_ANSWER
    except grpc.aio.AioRpcError as error:
        return fault_from_rpc_error(error)
    except asyncio.CancelledError:
        if being_cancelled():
            raise
        # The call was cancelled but this task was not, which means that the client has given up on the node.
        return STREAM_ENDED
    finally:
        attempt.endpoint.close_stream(call)
    return response if isinstance(response, lease_pb2.LeaseKeepAliveResponse) else STREAM_ENDED
