"""Renews a lease for `lease keep-alive`, through any node that answers.

The command is given only the lease's id. It learns the time to live from the first answer.
The SDK's `LeaseKeepAlive` is not used, because it takes a lease for lost if no renewal was confirmed within the time to
live. Here only the cluster decides whether the lease is gone.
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
from raftkv.cli.calls import channel, endpoints_of, sdk_error, with_token
from raftkv.cli.options import Settings
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.coordination.keepalive import CONFIRM_SHARE, PAUSE_S, RENEW_SHARE
from raftkv.client.errors import ConditionFailed, InvalidRequest, RaftkvError, Unavailable
from raftkv.client.methods import LEASE_KEEP_ALIVE

# RENEW_SHARE and CONFIRM_SHARE are parts of a lease's time to live: the time between two renewals, and the time within
# which a node must answer. PAUSE_S is the pause before the next node is tried. The SDK uses the same ones.

# The time-out of a call to one node. If all nodes time out, it is doubled, but not beyond the maximum.
CALL_TIMEOUT_MIN_S = 1.0
CALL_TIMEOUT_MAX_S = 10.0


def renewals(settings: Settings, lease_id: int) -> Iterator[lease_pb2.LeaseKeepAliveResponse]:
    """Renew the lease now, and again after each third of its time to live. Yields the answers.

    The last answer says that the lease is gone. While no node answers, the lease may still exist, because leases end
    only while there is a leader. So every renewal but the first is tried without a time limit.

    Raises:
        RaftkvError: no node answered the first call in time, or the cluster refused it.
    """
    endpoints = list(endpoints_of(settings))
    limit_s: float | None = settings.timeout_s
    call_timeout_s = max(CALL_TIMEOUT_MIN_S, settings.timeout_s / 4)  # leaves time to try other nodes
    while True:
        began = time.monotonic()
        deadline = None if limit_s is None else began + limit_s
        response = _renew(settings, endpoints, lease_id, call_timeout_s, deadline)
        yield response
        ttl_s = response.ttl_ms / 1000 if response.ttl_ms else float(response.TTL)
        if ttl_s <= 0:
            return
        limit_s, call_timeout_s = None, max(CALL_TIMEOUT_MIN_S, ttl_s * CONFIRM_SHARE)
        time.sleep(max(0.0, began + ttl_s * RENEW_SHARE - time.monotonic()))


def _renew(
    settings: Settings, endpoints: list[str], lease_id: int, call_timeout_s: float, deadline: float | None
) -> lease_pb2.LeaseKeepAliveResponse:
    """Renew the lease once, at any endpoint. An endpoint that fails is moved to the end of `endpoints`."""
    timeouts = 0  # calls that timed out since `call_timeout_s` was last raised
    while True:
        called = time.monotonic()
        left_s = math.inf if deadline is None else deadline - called  # until the deadline
        try:
            timeout_s = max(0.001, min(call_timeout_s, left_s))  # for the login too: the node may be frozen
            attempt = partial(_renew_at, settings, endpoints[0], lease_id, timeout_s)
            return with_token(replace(settings, timeout_s=timeout_s), endpoints[0], attempt)
        except (InvalidRequest, ConditionFailed):
            raise
        except RaftkvError as error:
            endpoints.append(endpoints.pop(0))
            timeouts += time.monotonic() - called >= call_timeout_s
            if timeouts == len(endpoints):  # the nodes may run, but answer slowly
                timeouts, call_timeout_s = 0, max(call_timeout_s, min(2 * call_timeout_s, CALL_TIMEOUT_MAX_S))
            time.sleep(PAUSE_S)
            if deadline is not None and time.monotonic() >= deadline:
                raise Unavailable(
                    f"lease {lease_id:x} was not renewed in time: {error.message}", endpoint=error.endpoint, attempts=1
                ) from error


def _renew_at(
    settings: Settings, endpoint: str, lease_id: int, timeout_s: float, metadata: TokenMetadata
) -> lease_pb2.LeaseKeepAliveResponse:
    """Renew the lease once, at this endpoint."""
    answered = threading.Event()

    def requests() -> Iterator[lease_pb2.LeaseKeepAliveRequest]:
        yield lease_pb2.LeaseKeepAliveRequest(ID=lease_id)
        answered.wait(timeout_s)  # if this iterator ended now, the node could end the stream before it answers

    with channel(settings, endpoint) as grpc_channel:
        stub = grpc_channel.stream_stream(
            LEASE_KEEP_ALIVE.path,
            request_serializer=LEASE_KEEP_ALIVE.serialize,
            response_deserializer=LEASE_KEEP_ALIVE.parse,
        )
        try:
            response: lease_pb2.LeaseKeepAliveResponse = next(
                stub(requests(), timeout=timeout_s, metadata=(("hasleader", "true"), *metadata))
            )
        except grpc.RpcError as error:
            raise sdk_error(error, endpoint) from error
        except StopIteration:
            raise Unavailable("the node ended the stream", endpoint=endpoint, attempts=1) from None
        finally:
            answered.set()
    return response
