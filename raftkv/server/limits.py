"""Limits how many requests a node works on at once.

A request beyond the limit is refused at once with RESOURCE_EXHAUSTED and a time after which to try again. So the
requests in progress are not delayed, and the node does not run out of memory. Operators' requests (Cluster,
Maintenance) and keepalives are not counted: an overloaded node must still report its status and keep its leases.

Invariant: both counters are 0 when no request is in progress.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Iterator

from raftkv.server.config import NodeConfig
from raftkv.server.errors import TooManyRequests
from raftkv.state.validate import RequestLimits

RETRY_AFTER_S = 0.1
"""How long a refused client is asked to wait at least."""
RETRIES_PER_S = 1_000
SPREAD_S_MAX = 4.0
"""A refusal costs nearly as much as a put. So if many callers are refused, each is asked to wait a little longer than
the one before, and they come back at this rate; but none waits for more than this time in addition."""
RETRY_GROUP = 50
"""This many refusals in a row name the same time. Requests that came in one message then return in one."""


class Inflight:
    """Counts the requests in progress and their bytes, of all calls or of one kind."""

    __slots__ = ("_names", "_refusals", "_spread_until", "_wait_s", "bytes", "bytes_max", "requests", "requests_max")

    def __init__(self, requests_max: int, bytes_max: int, kind: str = "") -> None:
        """
        Args:
            requests_max: the most requests.
            bytes_max: the most bytes.
            kind: the kind of calls that is counted, such as "lock_waiters". An error then names the limit
                `lock_waiters_max`. Without a kind, all calls are counted, and an error names the setting.
        """
        # The names of the two limits, for errors.
        self._names = (f"{kind}_max", f"{kind}_bytes_max") if kind else ("inflight_requests_max", "inflight_bytes_max")
        self._spread_until = 0.0  # the refused callers so far are spread until this time
        self._refusals = 0
        self._wait_s = 0.0  # beyond `RETRY_AFTER_S`, for the present group of refusals
        self.requests = 0
        self.requests_max = requests_max
        self.bytes = 0
        self.bytes_max = bytes_max

    def enter(self, size: int) -> None:
        """Count a request of `size` bytes; `leave` must follow.

        Raises:
            TooManyRequests: a limit is reached; nothing was counted.
        """
        if self.requests >= self.requests_max:
            raise TooManyRequests(self._names[0], self._retry_after_s())
        if self.bytes + size > self.bytes_max:
            raise TooManyRequests(self._names[1], self._retry_after_s())
        self.requests += 1
        self.bytes += size

    def _retry_after_s(self) -> float:
        now = time.monotonic()
        ahead_s = max(0.0, self._spread_until - now)
        if not ahead_s or self._refusals % RETRY_GROUP == 0:
            self._wait_s = ahead_s if ahead_s <= SPREAD_S_MAX else random.uniform(SPREAD_S_MAX / 2, SPREAD_S_MAX)
        self._refusals += 1
        self._spread_until = now + min(ahead_s, SPREAD_S_MAX + 1) + 1 / RETRIES_PER_S
        return RETRY_AFTER_S + self._wait_s

    @contextlib.contextmanager
    def during(self, size: int) -> Iterator[None]:
        """Count a request from the beginning of the block to its end."""
        self.enter(size)
        try:
            yield
        finally:
            self.leave(size)

    def leave(self, size: int) -> None:
        """The request was answered, or its caller has gone."""
        self.requests -= 1
        self.bytes -= size
        assert self.requests >= 0, "more requests ended than began"


class InflightShare(Inflight):
    """Counts one kind of requests here and in `whole`. It leaves a quarter of `whole` to other kinds."""

    __slots__ = ("_whole",)

    def __init__(self, whole: Inflight, kind: str) -> None:
        super().__init__(whole.requests_max - whole.requests_max // 4, whole.bytes_max, kind)
        self._whole = whole

    def enter(self, size: int) -> None:
        self._whole.enter(size)
        if self.requests >= self.requests_max:
            self._whole.leave(size)
            raise TooManyRequests(self._names[0], self._retry_after_s())
        self.requests += 1

    def leave(self, size: int) -> None:
        self.requests -= 1
        self._whole.leave(size)


def unlimited() -> Inflight:
    """For requests that are never refused."""
    return Inflight(1 << 62, 1 << 62)


def request_limits(config: NodeConfig) -> RequestLimits:
    """The limits for each single request, as configured."""
    return RequestLimits(
        key_bytes_max=config.max_key_bytes,
        request_bytes_max=config.max_request_bytes,
        txn_ops_max=config.max_txn_ops,
    )
