"""How old this node's state may be, for reads with `max_staleness_us` or `min_revision`.

When a linearizable read is answered, the state has every write that was acknowledged before the read *began*. So the
time since the last such read began is an upper bound of the state's age. It needs only this node's clock, and it holds
whatever has happened since: a partition, a new leader, a pause of the process. The arrival of a heartbeat would prove
less: the heartbeat may have waited in a buffer, or come from a leader that was replaced.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.server.pending_requests import Waiter

AGE_UNKNOWN_US: Final = 2**64 - 1
RATE_ERROR: Final = 0.01
"""This node's clock may run slow by this share."""
_with_suspend: Final = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Freshness:
    """Decides whether a read may be answered without the leader. It is the `Waiter` of its own reads."""

    def __init__(self, read: Callable[[Waiter], None], clock: Callable[[], float] = _with_suspend) -> None:
        """
        Args:
            read: starts a linearizable read without a time limit; the waiter gets its result.
            clock: seconds, including those in which the machine was suspended.
        """
        self._read = read
        self._clock = clock
        self._current_at: float | None = None  # when the last answered read began
        self._asked_at: float | None = None  # when the read in progress began

    def refresh(self) -> None:
        """Begin a read that will lower the age, unless one is in progress."""
        if self._asked_at is None:
            self._asked_at = self._clock()
            self._read(self)

    def resolve(self, request: RangeRequest, revision: int) -> None:
        """Make a request serializable if the state, which is at `revision`, is within its bounds; else linearizable.

        Afterwards, the request's `max_staleness_us` is the age to report in the answer.
        """
        age_us = AGE_UNKNOWN_US
        if self._current_at is not None:
            age_us = math.ceil((self._clock() - self._current_at) * (1 + RATE_ERROR) * 1e6)
        allowed_us = request.max_staleness_us or AGE_UNKNOWN_US
        if age_us > allowed_us // 2:  # early, so that a steady reader never waits for the leader
            self.refresh()
        request.serializable = age_us <= allowed_us and revision >= max(request.min_revision, request.revision)
        request.max_staleness_us = age_us if request.serializable else 0

    # The methods of a `Waiter`.

    def done(self) -> bool:
        """The result is always wanted."""
        return False

    def set_result(self, _: object, /) -> None:
        """The read was answered."""
        self._current_at, self._asked_at = self._asked_at, None

    def set_exception(self, _: Exception, /) -> None:
        """Never called: a read without a time limit does not fail."""

    def cancel(self) -> None:
        """Never called: nothing abandons this read."""
