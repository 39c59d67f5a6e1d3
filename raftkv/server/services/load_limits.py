"""The limits that a request must pass before a node works on it.

1. The limit on in-flight requests. A request beyond this limit is rejected.
2. The caller's rate limits. A request beyond these limits is rejected.
3. The *budget*: how many writes, reads or watches may start in one event-loop iteration. A request beyond the budget
   waits for a later iteration. It counts as in flight meanwhile, so step 1 limits how many requests can wait.

Lease keepalives bypass all three steps, so an overloaded node still renews leases.
"""

from __future__ import annotations

import asyncio
import functools

from raftkv._pb.session_pb2 import SessionError
from raftkv.rpc.budget import IterationBudget
from raftkv.rpc.trailers import RETRY_AFTER_TRAILER
from raftkv.server.auth.access import Caller
from raftkv.server.environment import Environment
from raftkv.server.errors import TooManyRequests
from raftkv.server.grpc_errors import ErrorStatus, status_for_error
from raftkv.server.load.limits import RETRY_AFTER_S, Inflight, InflightShare
from raftkv.server.load.token_buckets import TokenBuckets
from raftkv.server.services import budgets
from raftkv.server.settings.config import NodeConfig
from raftkv.server.tasks import Clock


class RateLimiter:
    """Limits the requests and bytes per second of each user or IP address. The burst is one second's worth.

    A rate of 0 means no limit.

    A single message that is larger than one second's allowance of bytes is accepted, but the caller then has to wait
    until its allowance has built up again.
    """

    def __init__(self, requests_per_s: int, bytes_per_s: int, clock: Clock) -> None:
        self._requests = TokenBuckets(requests_per_s, burst=requests_per_s, clock=clock)
        self._bytes = TokenBuckets(bytes_per_s, burst=bytes_per_s, clock=clock)

    def charge_request(self, caller: Caller, size: int) -> None:
        """Count a request of `size` bytes.

        Raises:
            TooManyRequests: the caller has exceeded a rate. The request was not counted.
        """
        # The account is the user ID, or the IP address if there is no user.
        account = caller.rate_limit_key
        # `wait_s` returns the time until the account's bucket holds a token; 0 if it holds one already.
        requests_wait_s = self._requests.wait_s(account)
        bytes_wait_s = self._bytes.wait_s(account)
        if requests_wait_s or bytes_wait_s:
            limit = "client_requests_per_s" if requests_wait_s > bytes_wait_s else "client_bytes_per_s"
            raise TooManyRequests(limit, max(requests_wait_s, bytes_wait_s, RETRY_AFTER_S))
        self._requests.take(account)
        self._bytes.take(account, size)

    def charge_response(self, caller: Caller, size: int) -> None:
        """Count a response of `size` bytes. If that exceeds the byte rate, the caller's next request is rejected."""
        self._bytes.take(caller.rate_limit_key, size)

    def charge_message(self, caller: Caller, size: int, requests: int = 0) -> float:
        """Count a message of a streaming call, such as a watch, as `size` bytes and `requests` requests.

        Return how long the stream must pause for the caller to keep to its rates. Messages are delayed instead of
        rejected, because a rejection would close the stream.
        """
        account = caller.rate_limit_key
        self._requests.take(account, requests)
        self._bytes.take(account, size)
        return max(self._requests.wait_s(account) if requests else 0.0, self._bytes.wait_s(account))

    async def charge_and_throttle(self, caller: Caller, size: int, requests: int = 0) -> None:
        """Count a message with `charge_message`, and sleep for the pause that the caller's rate limits require."""
        if wait_s := self.charge_message(caller, size, requests):
            await asyncio.sleep(wait_s)


class LoadLimits:
    """One node's limits on client load: on in-flight requests, on rates, and on the work per event-loop iteration."""

    def __init__(self, config: NodeConfig, environment: Environment) -> None:
        clock = environment.clock
        uniform = environment.random.uniform
        rates = (config.client_requests_per_s, config.client_bytes_per_s)
        self.rate_limiter = RateLimiter(*rates, clock) if any(rates) else None
        self.inflight = Inflight(config.inflight_requests_max, config.inflight_bytes_max, clock, uniform)
        # Reads may use only part of the in-flight limit.
        self.inflight_reads = InflightShare(self.inflight, clock, uniform, kind="inflight_reads")
        self.intake_budget = IterationBudget(budgets.INTAKE_PER_ITERATION)
        """Limits how many requests from session streams are checked against the in-flight and rate limits in one
        event-loop iteration. A *session stream* is the gRPC stream over which raftkv's SDK sends its requests.
        """
        self.write_budget = IterationBudget(budgets.WRITES_PER_ITERATION)
        self.read_budget = IterationBudget(budgets.READS_PER_ITERATION)
        self.watch_budget = IterationBudget(budgets.WATCHES_PER_ITERATION)


def to_session_error(error_status: ErrorStatus) -> SessionError:
    """Convert a gRPC status and its trailers to a `SessionError`, the form that a session stream uses."""
    details = dict(error_status.details)
    return SessionError(
        code=error_status.code.value[0],
        message=error_status.text,
        reason=error_status.name,
        # `executed` says whether the request took effect: "no" or "unknown".
        executed=error_status.executed,
        retry_after_ms=int(details.pop(RETRY_AFTER_TRAILER, 0)),
        more=details,  # the remaining trailers
    )


@functools.lru_cache(maxsize=8)
def build_rejection(limit: str, retry_after_s: float) -> tuple[ErrorStatus, SessionError]:
    """Return the status and the `SessionError` for a request that exceeds the limit named `limit`.

    The result is cached, because an overloaded node rejects many consecutive requests with the same retry delay.
    Callers must not modify the result.
    """
    error_status = status_for_error(TooManyRequests(limit, retry_after_s), method="", mutates=False)
    return error_status, to_session_error(error_status)
