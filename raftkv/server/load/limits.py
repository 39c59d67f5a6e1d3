"""Limits the number and the total size of a node's in-flight requests.

A request beyond the limit is rejected immediately with RESOURCE_EXHAUSTED and a retry delay. This bounds the node's
memory use and the latency of the admitted requests. Keepalives and the requests of the Cluster and Maintenance services
are not counted, because an overloaded node must still renew leases and report its status to operators.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.server.errors import TooManyRequests
from raftkv.server.settings.config import NodeConfig
from raftkv.server.tasks import Clock
from raftkv.state.validate import RequestLimits

RETRY_AFTER_S = 0.1
"""The shortest retry delay."""
RETRY_GROUP = 50
"""This many consecutive rejections get the same delay, so that a rejected batch of requests is retried as a batch."""

# Retry delays are spread out so that the rejected callers together retry at this rate. The spreading adds at most
# SPREAD_S_MAX to a caller's delay.
RETRIES_PER_S = 1_000
SPREAD_S_MAX = 4.0
# A client either sends many requests over one long-lived gRPC stream, or makes a unary gRPC call for each request. Each
# attempt of a unary call opens its own HTTP/2 stream, so rejecting it costs more. Unary calls must retry more slowly.
UNARY_RETRIES_PER_S = 250
UNARY_SPREAD_S_MAX = 30.0

Uniform = Callable[[float, float], float]
"""Returns a random number between its arguments."""


class RetrySchedule:
    """Chooses retry delays so that rejected callers return at a steady rate, instead of all at once."""

    def __init__(self, retries_per_s: float, spread_s_max: float, clock: Clock, uniform: Uniform) -> None:
        """
        Args:
            retries_per_s: the rate at which callers should return.
            spread_s_max: the maximum extra delay on top of `RETRY_AFTER_S`. Once retries are scheduled that far ahead,
                the schedule is *full*, and further callers get a random extra delay of 50% to 100% of this maximum.
        """
        self._clock = clock
        self._uniform = uniform
        self._interval_s = 1 / retries_per_s
        self._spread_s_max = spread_s_max
        # The time of the last scheduled retry.
        self._last_retry_at = 0.0
        self._rejection_count = 0
        # The extra retry delay that the current group of `RETRY_GROUP` consecutive rejections shares.
        self._group_delay_s = 0.0

    def next_delay_s(self) -> float:
        """Add one rejected caller to the schedule, and return its retry delay."""
        now = self._clock()
        spread_s_max = self._spread_s_max
        # The backlog is how far ahead retries are already scheduled.
        backlog_s = max(0.0, self._last_retry_at - now)
        if not backlog_s or self._rejection_count % RETRY_GROUP == 0:
            is_full = backlog_s > spread_s_max
            self._group_delay_s = self._uniform(spread_s_max / 2, spread_s_max) if is_full else backlog_s
        self._rejection_count += 1
        # The backlog of scheduled retries may exceed `spread_s_max` by a second, so that a brief pause in the
        # rejections does not bring the backlog below that maximum.
        self._last_retry_at = now + min(backlog_s, spread_s_max + 1) + self._interval_s
        return RETRY_AFTER_S + self._group_delay_s


class Inflight:
    """Counts and limits in-flight requests and their bytes. Both counters are 0 when no request is in flight."""

    def __init__(self, requests_max: int, bytes_max: int, clock: Clock, uniform: Uniform, kind: str = "") -> None:
        """
        Args:
            kind: names the limits in errors. For example, "lock_waiters" gives `lock_waiters_max` and
                `lock_waiters_bytes_max`. The limit on all requests has an empty `kind`.
        """
        self._requests_limit_name = f"{kind}_max" if kind else "inflight_requests_max"
        self._bytes_limit_name = f"{kind}_bytes_max" if kind else "inflight_bytes_max"
        self._stream_retries = RetrySchedule(RETRIES_PER_S, SPREAD_S_MAX, clock, uniform)
        self._unary_retries = RetrySchedule(UNARY_RETRIES_PER_S, UNARY_SPREAD_S_MAX, clock, uniform)
        self.requests = 0
        self.requests_max = requests_max
        self.bytes = 0
        self.bytes_max = bytes_max

    def enter(self, size: int, is_unary: bool = False) -> None:
        """Count a request of `size` bytes. The caller must call `leave` later.

        Args:
            is_unary: whether the request is a unary gRPC call. This affects only the retry delay.
        Raises:
            TooManyRequests: a limit is reached. The request was not counted.
        """
        if self.requests >= self.requests_max:
            raise self._rejection(self._requests_limit_name, is_unary)
        if self.bytes + size > self.bytes_max:
            raise self._rejection(self._bytes_limit_name, is_unary)
        self.requests += 1
        self.bytes += size

    def try_to_add_bytes(self, size: int) -> bool:
        """Add `size` bytes to an in-flight request if the limit allows, and return whether they were added.

        If they were, the size that is later passed to `leave` must include them.
        """
        if self.bytes + size > self.bytes_max:
            return False
        self.bytes += size
        return True

    def rejection_if_full(self, unstarted_count: int) -> tuple[str, float] | None:
        """Return (limit name, retry delay) if a new unary call would exceed `requests_max`, and otherwise None.

        Unlike `enter`, this method never counts the call as in flight. It does add a rejected call to the retry
        schedule.

        Args:
            unstarted_count: the number of earlier calls that have arrived but have not called `enter` yet.
        """
        if self.requests + unstarted_count < self.requests_max:
            return None
        return self._requests_limit_name, self._unary_retries.next_delay_s()

    def _rejection(self, limit_name: str, is_unary: bool) -> TooManyRequests:
        schedule = self._unary_retries if is_unary else self._stream_retries
        return TooManyRequests(limit_name, schedule.next_delay_s())

    def leave(self, size: int) -> None:
        """Stop counting a request that has completed or was cancelled."""
        self.requests -= 1
        self.bytes -= size
        assert self.requests >= 0, "leave() was called more often than enter()"


class InflightShare(Inflight):
    """Limits the requests of one kind to 3/4 of `parent.requests_max`. They also count against `parent`."""

    def __init__(self, parent: Inflight, clock: Clock, uniform: Uniform, kind: str) -> None:
        super().__init__(parent.requests_max - parent.requests_max // 4, parent.bytes_max, clock, uniform, kind)
        self._parent = parent

    def enter(self, size: int, is_unary: bool = False) -> None:
        self._parent.enter(size, is_unary)
        if self.requests >= self.requests_max:
            self._parent.leave(size)
            raise self._rejection(self._requests_limit_name, is_unary)
        self.requests += 1

    def try_to_add_bytes(self, size: int) -> bool:
        return self._parent.try_to_add_bytes(size)

    def rejection_if_full(self, unstarted_count: int) -> tuple[str, float] | None:
        return self._parent.rejection_if_full(unstarted_count) or super().rejection_if_full(unstarted_count)

    def leave(self, size: int) -> None:
        self.requests -= 1
        self._parent.leave(size)


def unlimited_inflight() -> Inflight:
    """Return an `Inflight` that never rejects a request."""
    return Inflight(requests_max=1 << 62, bytes_max=1 << 62, clock=lambda: 0.0, uniform=lambda low, high: low)


def stored_results_max(quota_bytes: int) -> int:
    """Return the maximum total size of the results that sessions store for retries, which is a quarter of the quota."""
    return quota_bytes // 4


def request_limits(config: NodeConfig) -> RequestLimits:
    """Return the configured size limits for a single request."""
    return RequestLimits(
        key_bytes_max=config.max_key_bytes,
        request_bytes_max=config.max_request_bytes,
        txn_ops_max=config.max_txn_ops,
    )
