"""The rules that time a client's tasks during a shutdown. They do no I/O, and get the time as an argument.

The program's blocks and `finally` clauses need the tasks, but the program may also be waiting for all tasks to end. So
the tasks run on `Demand`, and take breaks while only an open block needs them. `lifecycle` draws the phases.
"""

from __future__ import annotations

import enum
from typing import Final

# How long a client that closes, or whose program ends, waits for the cluster. A revocation needs up to 2 s.
CLOSE_WAIT_S: Final = 2.5
# A program that still runs after this time is not ending, and gets an ordinary client.
SHUTDOWN_MAX_S: Final = 60.0
TICK_S: Final = 0.02
# Inside `async with client`, the tasks wait this long for the next call.
IDLE_S: Final = 0.1
# Tasks that only an open block needs take a break this often, because that block may be waiting for all tasks to end.
BREAK_AFTER_S: Final = 3.0
# The pause is limited, because a deleted key goes unnoticed during it.
PAUSE_MAX_S: Final = 1.5


class Demand(enum.Enum):
    """What needs the tasks."""

    NONE = enum.auto()
    OPEN_BLOCK = enum.auto()
    """Only a block that holds a lease, and should learn of its loss."""
    WORK = enum.auto()
    """A call, a release, a stream, or a lease that is due to be renewed or to expire."""


class ShutdownTiming:
    """When the tasks of one client stop and restart, when it gives up, and when its shutdown is over."""

    def __init__(self) -> None:
        # This is the time at which all tasks were last cancelled.
        self._cancelled_at = 0.0
        # This pause follows a cancellation of all tasks, and doubles with each.
        self._pause_s = TICK_S / 2
        # Before this time, an open block alone does not restart the tasks.
        self._paused_until = 0.0
        self._restarted_at = 0.0
        self._needed_at = 0.0
        # Calls and releases have waited this long since the cluster's last answer.
        self._unanswered_s = 0.0

    @property
    def is_cluster_silent(self) -> bool:
        """Whether a call or a release has had to wait since the cluster's last answer."""
        return bool(self._unanswered_s)

    @property
    def should_give_up(self) -> bool:
        """Whether the cluster has been silent for so long that the client should close itself."""
        return self._unanswered_s > CLOSE_WAIT_S

    def has_timed_out(self, now: float) -> bool:
        """Return whether the program has run for so long since the last cancellation that it is not ending."""
        return now >= self._cancelled_at + SHUTDOWN_MAX_S

    def should_restart(self, demand: Demand, now: float) -> bool:
        """Return whether stopped tasks should start again."""
        return demand is Demand.WORK or (demand is Demand.OPEN_BLOCK and now >= self._paused_until)

    def decide_stop(self, demand: Demand, now: float, *, is_client_in_block: bool) -> bool:
        """Note the demand for restarted tasks, and return whether they must stop now."""
        if demand is Demand.NONE:
            return not (is_client_in_block and now < self._needed_at + IDLE_S)
        self._needed_at = now
        is_break_due = demand is Demand.OPEN_BLOCK and now > self._restarted_at + BREAK_AFTER_S
        if is_break_due:
            self._paused_until = now + IDLE_S
        return is_break_due

    def on_cancelled(self, now: float) -> None:
        """Note that the program has cancelled all tasks."""
        # A program that cancels tasks until none is left must be able to finish, even if it sleeps in between.
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)
        self._paused_until = now + self._pause_s
        self._cancelled_at = now

    def on_restarted(self, now: float) -> None:
        """Note that the tasks start again."""
        self._restarted_at = now

    def on_unanswered(self, tick_s: float) -> None:
        """Note that a call or a release was waiting at the end of a tick that has taken `tick_s`."""
        # A blocked loop is not the cluster's fault.
        self._unanswered_s += min(tick_s, 5 * TICK_S)

    def on_answered(self) -> None:
        """Note that the cluster has answered a call."""
        self._unanswered_s = 0.0

    def on_timed_out(self) -> None:
        """Note that the shutdown is over, so that a later one inherits neither its pause nor its silence."""
        self._unanswered_s = 0.0
        self._pause_s = TICK_S / 2
