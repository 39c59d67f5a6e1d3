"""Tracks how stale this node's state can be, for reads that set `max_staleness_us` or `min_revision`.

When a linearizable read completes, the state contains every write that was acknowledged before the read *started*. So
if that read started 2 s ago, the state is at most 2 s out of date. This *age bound* relies only on the local clock,
and stays valid across partitions, leader changes and process pauses.

The arrival time of the last heartbeat would not be a valid bound, because the heartbeat may have been delayed in a
buffer or sent by a deposed leader.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.server.pending_requests import Waiter
from raftkv.server.tasks import Clock

AGE_UNKNOWN_US: Final = 2**64 - 1
"""The bound on the state's staleness until the first linearizable read has completed. It acts as infinity."""
CLOCK_DRIFT_MAX: Final = 0.01
"""The fraction by which this node's clock may run slow."""


class Freshness:
    """Decides whether this node's state is fresh enough to serve a read without contacting the leader.

    To renew its bound on the state's age, this object starts its own linearizable reads. It receives their results by
    implementing `Waiter`, a protocol with the methods of a future.
    """

    def __init__(self, read: Callable[[Waiter], None], clock: Clock) -> None:
        """
        Args:
            read: starts a linearizable read with no timeout, and delivers the result to the given waiter.
            clock: returns monotonic seconds, including time during which the machine was suspended.
        """
        self._start_read = read
        self._clock = clock
        # The start time of the last completed refresh, or None until a refresh has completed.
        self._last_refresh_started_at: float | None = None
        # The start time of the refresh in flight, or None if there is none.
        self._pending_refresh_started_at: float | None = None

    def refresh(self) -> None:
        """Start a linearizable read to renew the age bound, unless one is already in flight."""
        if self._pending_refresh_started_at is None:
            self._pending_refresh_started_at = self._clock()
            self._start_read(self)

    def choose_read_mode(self, request: RangeRequest, revision: int) -> None:
        """Set `request.serializable` to True if the local state is fresh enough, and to False otherwise.

        `revision` is the local state's revision. This method also overwrites `request.max_staleness_us` with the age
        that the response should report: the age bound for a local read, and otherwise 0.
        """
        age_us = AGE_UNKNOWN_US
        if self._last_refresh_started_at is not None:
            age_us = math.ceil((self._clock() - self._last_refresh_started_at) * (1 + CLOCK_DRIFT_MAX) * 1e6)
        # A `max_staleness_us` of 0 means that any age is allowed.
        allowed_us = request.max_staleness_us or AGE_UNKNOWN_US
        # Refresh early, so that a frequent reader never waits for the leader.
        if age_us > allowed_us // 2:
            self.refresh()
        request.serializable = age_us <= allowed_us and revision >= max(request.min_revision, request.revision)
        request.max_staleness_us = age_us if request.serializable else 0

    # The methods of a `Waiter`.

    def done(self) -> bool:
        """Return False, because this waiter never gives up on its read."""
        return False

    def set_result(self, _: object, /) -> None:
        """Record that the refresh has completed."""
        self._last_refresh_started_at, self._pending_refresh_started_at = self._pending_refresh_started_at, None

    def set_exception(self, _: Exception, /) -> None:
        """Do nothing. This is never called, because a read with no timeout cannot fail."""

    def cancel(self) -> None:
        """Do nothing. This is never called, because a refresh is never abandoned."""
