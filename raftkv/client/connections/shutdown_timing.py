"""Decides when a client's background tasks stop and restart after the program has cancelled all tasks (a *shutdown*).

The rules do no I/O, and get the time as an argument.

The program's `async with` blocks and `finally` clauses need the tasks, but the program may also be waiting for all
tasks to end. So the tasks run only when there is `Demand`, and stop briefly from time to time while only an open block
needs them. The module `lifecycle` has a diagram of the phases.
"""

from __future__ import annotations

import enum
from typing import Final

# The time for which a client waits for the cluster when it closes or when its program exits. Revoking a lease takes up
# to 2 s.
CLOSE_WAIT_S: Final = 2.5
# If a program still runs this long after it has cancelled all tasks, it is not exiting, and the client returns to
# normal operation.
SHUTDOWN_MAX_S: Final = 60.0
TICK_S: Final = 0.02
# During a shutdown inside `async with client`, idle background tasks wait this long for another call before they stop.
IDLE_S: Final = 0.1
# If only an open `async with` block needs the background tasks during a shutdown, they stop briefly at this interval,
# because that block may be waiting for all tasks to end.
BREAK_AFTER_S: Final = 3.0
# The longest time for which the background tasks stay stopped after a cancellation while a block holds a lock. It is
# limited because the client cannot notice the deletion of the lock's key meanwhile.
PAUSE_MAX_S: Final = 1.5


class Demand(enum.IntEnum):
    """The reason, if any, why the client's background tasks must run after the program has cancelled all tasks.

    A higher value is a stronger reason.
    """

    NONE = enum.auto()
    OPEN_BLOCK = enum.auto()
    """Only an open `async with` block needs the tasks. It holds a lease, and should be notified if that is lost."""
    WORK = enum.auto()
    """A call, a release or a stream is in progress, or a lease is due to be renewed or to expire."""


class ShutdownTiming:
    """Times the shutdown of one client.

    It decides when the background tasks stop and restart, when the client closes itself because the cluster does not
    respond, and when the client returns to normal operation.
    """

    def __init__(self) -> None:
        # This is the time at which all tasks were last cancelled.
        self._cancelled_at = 0.0
        # After the program has cancelled all tasks, the background tasks stay stopped for this long if only an open
        # `async with` block needs them. The pause doubles with each cancellation.
        self._pause_s = TICK_S / 2
        # Before this time, the background tasks do not restart if only an open `async with` block needs them.
        self._paused_until = 0.0
        self._restarted_at = 0.0
        self._needed_at = 0.0
        # The seconds for which calls and releases have been waiting since the cluster last responded.
        self._unanswered_s = 0.0

    @property
    def is_cluster_silent(self) -> bool:
        """Whether a call or a release has been kept waiting since the cluster last responded."""
        return bool(self._unanswered_s)

    @property
    def should_give_up(self) -> bool:
        """Whether the cluster has been silent for so long that the client should close itself."""
        return self._unanswered_s > CLOSE_WAIT_S

    def has_timed_out(self, now: float) -> bool:
        """Return whether `SHUTDOWN_MAX_S` have passed since all tasks were cancelled, so the program is not exiting."""
        return now >= self._cancelled_at + SHUTDOWN_MAX_S

    def should_restart(self, demand: Demand, now: float) -> bool:
        """Return whether stopped tasks should start again."""
        return demand is Demand.WORK or (demand is Demand.OPEN_BLOCK and now >= self._paused_until)

    def decide_stop(self, demand: Demand, now: float, *, is_client_in_block: bool) -> bool:
        """Return whether the background tasks, which were restarted during a shutdown, must stop now.

        This also records when they were last needed, and how long they must then stay stopped.
        """
        if demand is Demand.NONE:
            return not (is_client_in_block and now < self._needed_at + IDLE_S)
        self._needed_at = now
        is_break_due = demand is Demand.OPEN_BLOCK and now > self._restarted_at + BREAK_AFTER_S
        if is_break_due:
            self._paused_until = now + IDLE_S
        return is_break_due

    def on_cancelled(self, now: float) -> None:
        """Record that the program has cancelled all tasks."""
        # Double the pause before the tasks restart. A program that cancels tasks in a loop until none is left must be
        # able to finish, even if it sleeps between its rounds.
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)
        self._paused_until = now + self._pause_s
        self._cancelled_at = now

    def on_restarted(self, now: float) -> None:
        """Record that the background tasks are starting again."""
        self._restarted_at = now

    def on_unanswered(self, tick_s: float) -> None:
        """Add a timer tick of `tick_s` seconds to the time for which calls and releases have waited for a response."""
        # Count only part of a long tick, because it means that the event loop was blocked, and not that the cluster was
        # slow.
        self._unanswered_s += min(tick_s, 5 * TICK_S)

    def on_answered(self) -> None:
        """Record that the cluster has responded to a call."""
        self._unanswered_s = 0.0

    def on_timed_out(self) -> None:
        """Reset the restart pause and the time without a response, so that a later shutdown starts afresh."""
        self._unanswered_s = 0.0
        self._pause_s = TICK_S / 2
