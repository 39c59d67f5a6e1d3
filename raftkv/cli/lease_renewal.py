"""The renewal loop of `raftkv lease keep-alive`.

The command knows only the lease id, and learns the TTL from the first response.

The SDK's `LeaseKeepAlive` class is not suitable here, because it considers a lease lost when no renewal is confirmed
within the TTL. This command instead keeps trying until the cluster reports that the lease no longer exists.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import grpc

from raftkv._pb import lease_pb2
from raftkv.cli.calls import call_with_auth_token, endpoint_addresses, open_channel, to_sdk_error
from raftkv.cli.options import Settings
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.coordination.keepalive import RENEW_INTERVAL_FRACTION, RENEW_TIMEOUT_FRACTION, REOPEN_DELAY_S
from raftkv.client.errors import ConditionFailed, InvalidRequest, RaftkvError, Unavailable
from raftkv.client.methods import LEASE_KEEP_ALIVE

# The timeout of a call to one node is at least the minimum. When all nodes time out, it doubles, up to the maximum.
CALL_TIMEOUT_MIN_S = 1.0
CALL_TIMEOUT_MAX_S = 10.0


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
            # `call_with_auth_token` may log in first. A login can hang too, so it gets the same timeout.
            timeout_s = max(0.001, min(call_timeout_s, remaining_s))
            renew_with_token = partial(_renew_at, settings, endpoints[0], lease_id, timeout_s)
            return call_with_auth_token(replace(settings, timeout_s=timeout_s), endpoints[0], renew_with_token)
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


def _renew_at(
    settings: Settings, endpoint: str, lease_id: int, timeout_s: float, metadata: TokenMetadata
) -> lease_pb2.LeaseKeepAliveResponse:
    """Renew the lease once, at this endpoint. `metadata` carries the auth token, if there is one."""
    call_finished = threading.Event()

    def requests() -> Iterator[lease_pb2.LeaseKeepAliveRequest]:
        yield lease_pb2.LeaseKeepAliveRequest(ID=lease_id)
        # Keep the request stream open, or the node might close the call before responding.
        call_finished.wait(timeout_s)

    with open_channel(settings, endpoint) as grpc_channel:
        stub = grpc_channel.stream_stream(
            LEASE_KEEP_ALIVE.path,
            request_serializer=LEASE_KEEP_ALIVE.serialize,
            response_deserializer=LEASE_KEEP_ALIVE.parse,
        )
        try:
            # etcd's "hasleader" header makes a node reject the call if the node has no leader.
            response: lease_pb2.LeaseKeepAliveResponse = next(
                stub(requests(), timeout=timeout_s, metadata=(("hasleader", "true"), *metadata))
            )
        except grpc.RpcError as error:
            raise to_sdk_error(error, endpoint) from error
        except StopIteration:
            raise Unavailable("the node closed the stream", endpoint=endpoint, attempts=1) from None
        finally:
            call_finished.set()
    return response
