"""The `threading.Event` behind the `lost` attribute of leases and locks in the blocking (non-asyncio) client."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.client.coordination.acquisition import Acquisition, LockState
from raftkv.host_process import ctrl_c, real_time

# `wait` sleeps at least this long between two checks of whether the lease has expired, unless its timeout ends sooner.
CHECK_INTERVAL_MIN_S: Final = 0.01


class LostEvent(ctrl_c.Event):
    """An event that is set when a lease or lock is lost.

    Normally the client's event loop thread sets the event. But a slow callback or CPU starvation can stall that thread,
    and the lease could expire unnoticed. `is_set` and `wait` therefore also check the clock.
    """

    def __init__(self, is_lost: Callable[[], bool], remaining: Callable[[], float]) -> None:
        """
        Args:
            is_lost: reads the clock and returns whether the lease or lock is lost.
            remaining: returns the seconds left on the lease, or 0.0 if the lease is not held.
        """
        super().__init__()
        self._is_lost = is_lost
        self._remaining = remaining

    def is_set(self) -> bool:
        """Return whether the lease or lock is lost."""
        if not super().is_set() and self._is_lost():
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds for the lease or lock to be lost. Return whether it is lost."""
        wait_deadline = None if timeout is None else real_time.monotonic() + timeout
        while not self.is_set():
            timeout_remaining_s = None if wait_deadline is None else wait_deadline - real_time.monotonic()
            if timeout_remaining_s is not None and timeout_remaining_s <= 0:
                return False
            lease_remaining_s = self._remaining()
            timeouts_s = [timeout_remaining_s] if timeout_remaining_s is not None else []
            # A lease that is not held cannot expire.
            if lease_remaining_s > 0:
                timeouts_s.append(max(CHECK_INTERVAL_MIN_S, lease_remaining_s))
            super().wait(min(timeouts_s, default=None))
        return True


def lost_event_of(acquisition: Acquisition) -> LostEvent:
    """Return an event that is set if the acquired lock is lost. A normal release does not set it.

    `acquisition` holds the lock's key and lease. Its `state` reads the clock, so it becomes LOST as soon as the lease's
    time is up.
    """

    def remaining() -> float:
        # AT_RISK means that the lock is held, but a renewal is overdue.
        is_held = acquisition.state in (LockState.HELD, LockState.AT_RISK)
        return acquisition.lease.remaining() if is_held else 0.0

    return LostEvent(lambda: acquisition.state is LockState.LOST, remaining)
