"""Gives one node its ticks, at a steady rate.

This is a timer of the event loop and not a task, because a timer is cheaper. An idle node does little else than tick, a
hundred times a second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv.server.measures import Histogram

TICKS_AT_ONCE_MAX = 5
"""After a delay of the event loop, at most this many ticks pass at once, and the rest is dropped. So a process that was
paused handles the messages in its sockets before an election timeout can pass."""
READ_FIRST_S = 0.001
"""After a delay of the event loop, the late ticks wait for this long. Meanwhile the loop reads its sockets. Otherwise a
peer would seem to have been silent although its messages wait there."""


class Ticker:
    """Calls `tick` with the number of ticks that have passed: one, or more after a delay of the event loop."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, tick_s: float, tick: Callable[[int], None], lag: Histogram
    ) -> None:
        self._lag = lag  # gets how late each tick is
        self._loop = loop
        self._tick_s = tick_s
        self._tick = tick
        self._due = 0.0  # when the next tick is to come
        self._timer: asyncio.TimerHandle | None = None
        self._reads_first = False  # whether late ticks were put off by READ_FIRST_S

    def start(self) -> None:
        """Start the timer; the first tick comes after one interval."""
        self._due = self._loop.time() + self._tick_s
        self._timer = self._loop.call_at(self._due, self._on_time)

    def stop(self) -> None:
        """Stop the timer. May be called again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_time(self) -> None:
        now = self._loop.time()
        passed = int((now - self._due) / self._tick_s) + 1
        self._reads_first = passed > 1 and not self._reads_first
        if self._reads_first:
            self._timer = self._loop.call_at(now + READ_FIRST_S, self._on_time)
            return
        self._lag.observe(max(0.0, now - self._due))
        self._due += passed * self._tick_s
        self._timer = self._loop.call_at(self._due, self._on_time)
        self._tick(min(passed, TICKS_AT_ONCE_MAX))
