"""The states of a client's `Pool`, and the rules by which they change. This module does no I/O.

A *shutdown* is the time after the program has cancelled all tasks, as `asyncio.run` does at its end. The client's own
tasks then run only on demand; `shutdown` says why.

The `Phase` says whether the background tasks run, and whether a shutdown is under way. Each arrow is an `Event`:

    UNSTARTED --START--> RUNNING                                                      the first call
    RUNNING --CANCEL--> CANCELLED --STOP--> HELD --TICK--> STOPPED                    a shutdown begins
    STOPPED --START--> RESTARTED --STOP--> STOPPED                                    the tasks run on demand
    RESTARTED --CANCEL--> CANCELLED        STOPPED --CANCEL--> HELD                   the program cancels them again
    RESTARTED --TIME_OUT--> RUNNING        STOPPED --TIME_OUT--> UNSTARTED            the program goes on
    RUNNING --STOP--> UNSTARTED                                                       the pool gives up; END follows
    UNSTARTED, RUNNING --END--> ENDED --CANCEL--> ENDED_IN_SHUTDOWN                   the pool closes or fails
    CANCELLED, HELD, STOPPED, RESTARTED --END--> ENDED_IN_SHUTDOWN

Two more arrows are taken only if an exception, such as KeyboardInterrupt, has cut short a start or a stop of the tasks:

    UNSTARTED --CANCEL--> HELD             CANCELLED --TICK--> RESTARTED

`Access` says whether the client accepts calls:

    OPEN --a background task fails--> FAILED
    OPEN or FAILED --the program closes the client--> CLOSED
    OPEN or FAILED --a shutdown cannot go on--> GIVEN_UP

Whatever leaves OPEN also brings about END. But `Pool.close` first ends its sessions in the cluster, which needs the
tasks, and a shutdown may begin meanwhile. So CLOSED occurs with every phase, and the two are separate states. A pool
that is closed before its first call, or in a forked child, keeps its phase.

Invariants: no pool becomes OPEN again, and no tasks start after END.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final


class Phase(enum.Enum):
    """Whether the background tasks run, and whether a shutdown is under way."""

    # Each value is a label, the state of the tasks, and the mode of operation.
    UNSTARTED = "unstarted", "stopped", "ordinary"
    """New work waits for the tasks to start. They do so with the first call, or when a shutdown times out."""
    RUNNING = "running", "started", "ordinary"
    """The tasks run, whether or not anything needs them."""
    CANCELLED = "cancelled", "started", "shutdown"
    """The program has cancelled tasks. The client stops the remaining ones in the same turn of the event loop."""
    HELD = "held", "stopped", "shutdown"
    """Nothing may restart the tasks yet, so that a program that cancels tasks until none is left can finish."""
    STOPPED = "stopped", "stopped", "shutdown"
    """The tasks start again once the earlier ones have ended and something needs them."""
    RESTARTED = "restarted", "started", "shutdown"
    """The tasks run for as long as something needs them."""
    ENDED = "ended", "ended", "ordinary"
    """The tasks were cancelled for good, and new work is dropped."""
    ENDED_IN_SHUTDOWN = "ended in shutdown", "ended", "shutdown"
    """As ENDED, but callers wait for the last task to finish, because the event loop may close after them."""

    def __init__(self, _label: str, tasks: str, operation: str) -> None:
        self.has_started_tasks: Final = tasks == "started"
        self.has_ended_tasks: Final = tasks == "ended"
        self.is_shutdown: Final = operation == "shutdown"


class Event(enum.Enum):
    """What changes the `Phase`. `Tasks` reports the first three events, and `Shutdown` the others."""

    START = enum.auto()
    """The tasks start."""
    STOP = enum.auto()
    """The client cancels its tasks, and may start them again."""
    END = enum.auto()
    """The client cancels its tasks for good."""
    CANCEL = enum.auto()
    """The program has cancelled the client's tasks."""
    TICK = enum.auto()
    """The timer of the shutdown has fired. CANCEL resets that timer."""
    TIME_OUT = enum.auto()
    """The program has outlived its shutdown, so it is not ending after all."""


class Access(enum.Enum):
    """Whether the client accepts calls."""

    OPEN = enum.auto()
    """Calls are accepted. That includes the time in which `Pool.close` waits for the releases."""
    FAILED = enum.auto()
    """A background task has failed. Calls raise its error, and the connections have yet to be closed."""
    CLOSED = enum.auto()
    """The program has closed the client. Calls raise Closed."""
    GIVEN_UP = enum.auto()
    """The client has closed itself, so that its program can end. Calls raise Closed with the reason."""


_TRANSITIONS: Final[Mapping[tuple[Phase, Event], Phase]] = {
    (Phase.UNSTARTED, Event.START): Phase.RUNNING,
    (Phase.RUNNING, Event.STOP): Phase.UNSTARTED,
    (Phase.RUNNING, Event.CANCEL): Phase.CANCELLED,
    (Phase.CANCELLED, Event.STOP): Phase.HELD,
    (Phase.HELD, Event.TICK): Phase.STOPPED,
    (Phase.STOPPED, Event.START): Phase.RESTARTED,
    (Phase.STOPPED, Event.CANCEL): Phase.HELD,
    (Phase.STOPPED, Event.TIME_OUT): Phase.UNSTARTED,
    (Phase.RESTARTED, Event.STOP): Phase.STOPPED,
    (Phase.RESTARTED, Event.CANCEL): Phase.CANCELLED,
    (Phase.RESTARTED, Event.TIME_OUT): Phase.RUNNING,
    (Phase.ENDED, Event.CANCEL): Phase.ENDED_IN_SHUTDOWN,
    (Phase.UNSTARTED, Event.CANCEL): Phase.HELD,
    (Phase.CANCELLED, Event.TICK): Phase.RESTARTED,
}

# Python 3.11 looks up the members of an enum slowly, and each release of a lock asks whether the pool is closed.
_CLOSED_STATES: Final = (Access.CLOSED, Access.GIVEN_UP)


def next_phase(phase: Phase, event: Event) -> Phase:
    """Return the phase after `event`. An event for which `phase` has no arrow changes nothing."""
    if event is Event.END:
        return Phase.ENDED_IN_SHUTDOWN if phase.is_shutdown else Phase.ENDED
    return _TRANSITIONS.get((phase, event), phase)


class Lifecycle:
    """The state of one `Pool`, which its `Tasks` and its `Shutdown` share. Only these methods change it.

    Attributes:
        failure: the error of the first background task that has failed.
        give_up_reason: why the access is GIVEN_UP.
    """

    __slots__ = ("access", "failure", "give_up_reason", "phase")

    def __init__(self) -> None:
        self.phase = Phase.UNSTARTED
        self.access = Access.OPEN
        self.failure: Exception | None = None
        self.give_up_reason = ""

    @property
    def is_closed(self) -> bool:
        """Whether the program or the client itself has closed the pool."""
        return self.access in _CLOSED_STATES

    def advance(self, event: Event) -> None:
        """Move to the phase that follows `event`."""
        self.phase = next_phase(self.phase, event)

    def fail(self, failure: Exception) -> None:
        """Refuse calls because a background task has failed, unless they are refused already."""
        self.failure = self.failure or failure
        if self.access is Access.OPEN:
            self.access = Access.FAILED

    def close(self) -> None:
        """Refuse calls because the program closes the client, unless it is closed already."""
        if not self.is_closed:
            self.access = Access.CLOSED

    def give_up(self, reason: str) -> None:
        """Refuse calls because the client closes itself, unless it is closed already."""
        if not self.is_closed:
            self.give_up_reason = reason
            self.access = Access.GIVEN_UP
