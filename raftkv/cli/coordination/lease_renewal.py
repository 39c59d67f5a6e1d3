"""The renewal loop of `raftkv lease keep-alive`.

The command knows only the lease id, and learns the TTL from the first response.

The SDK's `LeaseKeepAlive` class is not suitable here, because it considers a lease lost when no renewal is confirmed
within the TTL. This command instead keeps trying until the cluster reports that the lease no longer exists.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Iterator

from raftkv._pb import lease_pb2
from raftkv.cli.common.calls import NodeClient, endpoint_addresses, run_coroutine
from raftkv.cli.common.options import Settings
from raftkv.client.calls.faults import FaultKind, error_from_fault, fault_from_rpc_error
from raftkv.client.cancelling import being_cancelled
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.coordination.keepalive import RENEW_INTERVAL_FRACTION, RENEW_TIMEOUT_FRACTION, REOPEN_DELAY_S
from raftkv.client.errors import ConditionFailed, InvalidRequest, RaftkvError, Unavailable
from raftkv.client.methods import LEASE_KEEP_ALIVE
from raftkv.common import time_limits
from raftkv.rpc.grpc_library import grpc

# The timeout of a call to one node is at least the minimum. When all nodes time out, it doubles, up to the maximum.
CALL_TIMEOUT_MIN_S = 1.0
CALL_TIMEOUT_MAX_S = 10.0
_tokens: dict[str, TokenMetadata] = {}  # by endpoint; a login for each renewal would cost the node a password check


def renewals(settings: Settings, lease_id: int) -> Iterator[lease_pb2.LeaseKeepAliveResponse]:
    """Renew the lease immediately and then every TTL/3, yielding each response.

    Iteration stops after a response reports that the lease no longer exists. Only the first renewal has a deadline.
    Later renewals are retried indefinitely. Even a very late retry can succeed, because leases do not expire while the
    cluster has no leader.

    Args:
        settings: the command-line options, such as the endpoints and the timeout.
    Raises:
        RaftkvError: the first renewal timed out, or the cluster rejected the request.
    """
    endpoints = list(endpoint_addresses(settings))
    renewal_timeout_s: float | None = settings.timeout_s  # for one renewal, which may need calls to several nodes
    call_timeout_s = max(CALL_TIMEOUT_MIN_S, settings.timeout_s / 4)  # leaves time to try other nodes
    while True:
        started_at = time.monotonic()
        deadline = None if renewal_timeout_s is None else started_at + renewal_timeout_s
        response = _renew(settings, endpoints, lease_id, call_timeout_s, deadline)
        yield response
        ttl_s = response.ttl_ms / 1000 if response.ttl_ms else float(response.TTL)  # only raftkv sends `ttl_ms`
        if ttl_s <= 0:
            return
        renewal_timeout_s, call_timeout_s = None, max(CALL_TIMEOUT_MIN_S, ttl_s * RENEW_TIMEOUT_FRACTION)
        time.sleep(max(0.0, started_at + ttl_s * RENEW_INTERVAL_FRACTION - time.monotonic()))


def _renew(
    settings: Settings, endpoints: list[str], lease_id: int, call_timeout_s: float, deadline: float | None
) -> lease_pb2.LeaseKeepAliveResponse:
    """Renew the lease once, trying the endpoints in order. A failed endpoint is moved to the end of `endpoints`."""
    timeout_count = 0  # calls that timed out since `call_timeout_s` was last increased
    while True:
        call_started_at = time.monotonic()
        remaining_s = math.inf if deadline is None else deadline - call_started_at
        try:
            timeout_s = max(0.001, min(call_timeout_s, remaining_s))
            return run_coroutine(_renew_at(settings, endpoints[0], lease_id, timeout_s))
        except (InvalidRequest, ConditionFailed):  # the cluster rejected the request, so a retry cannot help
            raise
        except RaftkvError as error:
            endpoints.append(endpoints.pop(0))
            has_timed_out = time.monotonic() - call_started_at >= call_timeout_s
            timeout_count += has_timed_out
            if timeout_count == len(endpoints):  # the nodes may be alive but slow
                timeout_count, call_timeout_s = 0, max(call_timeout_s, min(2 * call_timeout_s, CALL_TIMEOUT_MAX_S))
            time.sleep(REOPEN_DELAY_S)  # a short pause before the next call
            if deadline is not None and time.monotonic() >= deadline:
                raise Unavailable(
                    f"lease {lease_id:x} was not renewed in time: {error.message}", endpoint=error.endpoint, attempts=1
                ) from error


async def _renew_at(
    settings: Settings, address: str, lease_id: int, timeout_s: float
) -> lease_pb2.LeaseKeepAliveResponse:
    """Renew the lease once, at this endpoint."""
    try:
        async with time_limits.timeout(timeout_s), NodeClient(settings, address) as node:
            response = await _send_renewal(node, lease_id, _tokens.get(address, ()))
    except TimeoutError:
        raise Unavailable(f"no answer within {timeout_s:g} s", endpoint=address, attempts=1) from None
    if not isinstance(response, lease_pb2.LeaseKeepAliveResponse):
        raise Unavailable("the node closed the stream", endpoint=address, attempts=1)
    return response


async def _send_renewal(node: NodeClient, lease_id: int, token: TokenMetadata) -> object:
    login, address = node.pool.login, node.endpoint.address
    _tokens[address] = token or await login.ensure_logged_in()
    # etcd's "hasleader" header makes a node reject the call if the node has no leader.
    call = node.endpoint.open_stream(LEASE_KEEP_ALIVE, (("hasleader", "true"), *_tokens[address]))
    try:
        with contextlib.suppress(asyncio.InvalidStateError):  # `read` tells why the call has ended
            await call.write(lease_pb2.LeaseKeepAliveRequest(ID=lease_id))
        return await call.read()
    except grpc.aio.AioRpcError as error:
        fault = fault_from_rpc_error(error)
        if token and fault.kind is FaultKind.TOKEN_REJECTED:
            return await _send_renewal(node, lease_id, token=())
        raise error_from_fault(fault, endpoint=address, attempts=1) from error
    except asyncio.CancelledError:
        if being_cancelled():
            raise
        return None  # the client has given up on the node
    finally:
        node.endpoint.close_stream(call)
