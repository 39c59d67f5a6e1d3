"""`Ticker`, which delivers Raft's ticks at a steady rate, using an event-loop timer.

An idle node would spend most of its CPU time just on waking up for a hundred ticks a second. So an idle node calls
`sleep`, and receives several ticks at once later. The node must call `wake` before it handles an event, so that it
misses no tick.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv.server.observe.measures import Histogram

TICKS_AT_ONCE_MAX = 5
"""After the event loop has stalled, at most this many ticks are delivered, and the others are dropped. Without this
limit, a process that was suspended would reach its election timeout before it has read the heartbeats in its sockets.
"""
DELAY_AFTER_STALL_S = 0.001
"""After the event loop has stalled, overdue ticks are delayed by this long, so that sockets are read first."""


class Ticker:
    """Calls `tick` with the number of ticks that have passed. The number is 1, except after a stall or a `sleep`."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, tick_s: float, tick: Callable[[int], None], lag: Histogram
    ) -> None:
        # This histogram records how late the timer fires.
        self._lag = lag
        self._loop = loop
        self._tick_s = tick_s
        self._tick = tick
        # The event loop's time at which the first undelivered tick is due.
        self._next_tick_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        # True while overdue ticks are being postponed by `DELAY_AFTER_STALL_S`.
        self._is_postponed = False
        self.skipped_ticks = 0
        """How many ticks the timer sleeps through before it fires; 0 while it fires at every tick.

        These ticks are not dropped, only delivered late.
        """
        self.sleeps_on: Callable[[int], bool] = lambda ticks: False
        """A callback that runs when a sleep ends on time, and receives the number of ticks slept.

        It may call `prolong` and return True. The sleep then continues, and the ticks are not delivered yet.
        """

    def start(self) -> None:
        """Start the timer. The first tick comes after one interval."""
        self._next_tick_at = self._loop.time() + self._tick_s
        self._timer = self._loop.call_at(self._next_tick_at, self._on_timer)

    def stop(self) -> None:
        """Stop the timer, if it is running."""
        self.skipped_ticks = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def sleep(self, ticks: int) -> None:
        """Deliver the next `ticks` ticks together, when the last of them is due."""
        # Do not sleep right after a stall. `TICKS_AT_ONCE_MAX` does not apply to the ticks of a sleep, so a sleep
        # would let the overdue ticks escape that limit.
        has_stalled = self._is_postponed or self._loop.time() >= self._next_tick_at + self._tick_s
        if self._timer is not None and ticks > 1 and not has_stalled:
            self._set_timer(skipped_ticks=ticks - 1)

    def prolong(self, ticks: int) -> None:
        """Extend the current sleep to a total of `ticks` ticks. `ticks` must exceed `elapsed_ticks()`, and be at least
        2.
        """
        self._set_timer(skipped_ticks=ticks - 1)

    def elapsed_ticks(self) -> int:
        """Return the number of ticks that have elapsed but have not been delivered.

        A result above `skipped_ticks` means that the timer is overdue.
        """
        return max(0, int((self._loop.time() - self._next_tick_at) // self._tick_s) + 1)

    def wake(self) -> int:
        """End a `sleep` early, and return the number of ticks that have elapsed during the sleep.

        The caller must process these ticks itself, because they are not delivered to the `tick` callback.
        """
        if not self.skipped_ticks:
            return 0
        elapsed_ticks = min(self.skipped_ticks, self.elapsed_ticks())
        self._next_tick_at += elapsed_ticks * self._tick_s
        if not self._is_postponed:
            self._set_timer(skipped_ticks=0)
        self.skipped_ticks = 0
        return elapsed_ticks

    def _set_timer(self, skipped_ticks: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.skipped_ticks = skipped_ticks
        self._timer = self._loop.call_at(self._next_tick_at + skipped_ticks * self._tick_s, self._on_timer)

    def _on_timer(self) -> None:
        now = self._loop.time()
        skipped = self.skipped_ticks
        late_s = max(0.0, now - self._next_tick_at - skipped * self._tick_s)
        due_ticks = int(late_s / self._tick_s) + 1
        # More than one due tick means that the loop has stalled. Postpone the ticks, but only once.
        self._is_postponed = due_ticks > 1 and not self._is_postponed
        if self._is_postponed:
            self._timer = self._loop.call_at(now + DELAY_AFTER_STALL_S, self._on_timer)
            return
        self._lag.observe(late_s)
        self._timer = None
        if skipped and due_ticks == 1 and self.sleeps_on(skipped + 1):
            return
        self._next_tick_at += (skipped + due_ticks) * self._tick_s
        self._set_timer(skipped_ticks=0)
        self._tick(skipped + min(due_ticks, TICKS_AT_ONCE_MAX))
