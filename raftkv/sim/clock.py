"""Simulated time: one queue of events for the whole cluster, and a clock for each node.

Time is a whole number of *units*. Faults, clients and time limits are measured in the simulator's *tick*, which is a
tenth of the election timeout. A run of a given number of ticks therefore spans the same number of election timeouts,
whatever the nodes' settings are.

Events with the same time run in the order in which they were scheduled, so simulations are reproducible.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

UNITS_PER_TICK = 100
"""The number of scheduler time units in one simulator tick, which stands for 40 ms with the default timeouts."""


class Scheduler:
    """The queue of events."""

    def __init__(self) -> None:
        self.now = 0  # in scheduler time units
        self.events = 0
        """Number of events that have run."""
        # A heap of (time, sequence number, event) tuples.
        self._queue: list[tuple[int, int, Callable[[], None]]] = []
        self._last_sequence = 0

    def after(self, delay: int, event: Callable[[], None]) -> None:
        """Schedule an event in `delay` units of time; a negative delay counts as 0."""
        self._last_sequence += 1
        heapq.heappush(self._queue, (self.now + max(0, delay), self._last_sequence, event))

    def step(self, until: int) -> bool:
        """Run the next event and return True. If no event is due by `until`, advance to that time and return False."""
        if not self._queue or self._queue[0][0] > until:
            self.now = max(self.now, until)
            return False
        self.now, _, event = heapq.heappop(self._queue)
        self.events += 1
        event()
        return True


class NodeClock:
    """Calls `tick` every `period` units. With a `rate` of 2.0, the clock runs twice as fast as true time."""

    def __init__(
        self, scheduler: Scheduler, tick: Callable[[], None], rate: float, period: int = UNITS_PER_TICK
    ) -> None:
        self._period = period
        self._scheduler = scheduler
        self._tick = tick
        # `start` and `stop` increment this counter to invalidate the ticks that are already scheduled.
        self._generation = 0
        self.rate = rate

    def start(self) -> None:
        """Start ticking."""
        self._generation += 1
        self._schedule_tick(self._generation)

    def stop(self) -> None:
        """Stop ticking, until `start` is called again."""
        self._generation += 1

    def _schedule_tick(self, generation: int) -> None:
        self._scheduler.after(max(1, int(self._period / self.rate)), lambda: self._on_tick(generation))

    def _on_tick(self, generation: int) -> None:
        if generation == self._generation:
            self._schedule_tick(generation)
            self._tick()
