"""The states of a client's `Pool`, and the rules by which they change. This module does no I/O.

A *shutdown* is the time after the program has cancelled all tasks, as `asyncio.run` does at its end. The client's own
tasks then run only on demand. The module `shutdown` explains why.

The `Phase` says whether the background tasks run, and whether a shutdown is under way. Each arrow is a
`LifecycleEvent`:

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

`IGNORED_EVENTS` lists the events that may occur in a phase without changing it. Any other event is a bug in raftkv. It
leaves the phase unchanged too, so that the user's program goes on, but it is reported, and that fails raftkv's tests.

`Access` says whether the client accepts calls:

    OPEN --a background task fails--> FAILED
    OPEN or FAILED --the program closes the client--> CLOSED
    OPEN or FAILED --a shutdown cannot go on--> GIVEN_UP

Every change of `Access` away from OPEN is followed by the event END. But `Pool.close` first ends its sessions in the
cluster, which needs the tasks, and a shutdown may begin meanwhile. So CLOSED can occur with every phase, which is why
`Access` and `Phase` are separate states. A pool that is closed before its first call, or in a forked child, keeps its
phase.

Invariants: no pool becomes OPEN again, and no tasks start after END.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from typing import Final


class Phase(enum.Enum):
    """Whether the client's background tasks run, and whether the program has cancelled all tasks (a *shutdown*)."""

    # Each value has three parts: a label, the state of the background tasks, and whether a shutdown is under way.
    UNSTARTED = "unstarted", "stopped", "ordinary"
    """New background work waits for the tasks, which start with the first call or when a shutdown times out."""
    RUNNING = "running", "started", "ordinary"
    """The normal state: the background tasks run continuously, whether or not anything needs them."""
    CANCELLED = "cancelled", "started", "shutdown"
    """The program has cancelled background tasks. The client stops the rest in the same iteration of the event loop."""
    HELD = "held", "stopped", "shutdown"
    """The background tasks are stopped and must not restart yet. This lets a program finish if it keeps cancelling
    tasks until none is left.
    """
    STOPPED = "stopped", "stopped", "shutdown"
    """The background tasks are stopped. They restart once the old tasks have ended and something, such as a call, needs
    them.
    """
    RESTARTED = "restarted", "started", "shutdown"
    """The background tasks were restarted during a shutdown, and run only for as long as something needs them."""
    ENDED = "ended", "ended", "ordinary"
    """The background tasks were cancelled permanently, and new background work is dropped."""
    ENDED_IN_SHUTDOWN = "ended in shutdown", "ended", "shutdown"
    """Like ENDED, but callers wait for the last background task to finish, because the event loop may close as soon as
    they return.
    """

    def __init__(self, _label: str, tasks: str, operation: str) -> None:
        self.has_started_tasks: Final = tasks == "started"
        self.has_ended_tasks: Final = tasks == "ended"
        self.is_shutdown: Final = operation == "shutdown"


class LifecycleEvent(enum.Enum):
    """An event that changes the `Phase`. `Tasks` reports START, STOP and END, and `Shutdown` reports the rest."""

    START = enum.auto()
    """The client starts its background tasks."""
    STOP = enum.auto()
    """The client cancels its background tasks, and may start them again."""
    END = enum.auto()
    """The client cancels its background tasks permanently."""
    CANCEL = enum.auto()
    """The program has cancelled the client's tasks."""
    TICK = enum.auto()
    """The periodic timer of `Shutdown` has fired. The event CANCEL restarts that timer."""
    TIME_OUT = enum.auto()
    """`SHUTDOWN_MAX_S` have passed since the program cancelled all tasks, so the program is not exiting after all."""


class Access(enum.Enum):
    """Whether the client accepts calls."""

    OPEN = enum.auto()
    """Calls are accepted, even while `Pool.close` is waiting for releases, unless a grace period rejects them."""
    FAILED = enum.auto()
    """A background task has failed. Calls raise an error with that cause, and the connections are not closed yet."""
    CLOSED = enum.auto()
    """The program has closed the client. Calls raise Closed."""
    GIVEN_UP = enum.auto()
    """The client has closed itself, so that the program can exit. Calls raise Closed with `give_up_reason`."""


_TRANSITIONS: Final[Mapping[tuple[Phase, LifecycleEvent], Phase]] = {
    (Phase.UNSTARTED, LifecycleEvent.START): Phase.RUNNING,
    (Phase.RUNNING, LifecycleEvent.STOP): Phase.UNSTARTED,
    (Phase.RUNNING, LifecycleEvent.CANCEL): Phase.CANCELLED,
    (Phase.CANCELLED, LifecycleEvent.STOP): Phase.HELD,
    (Phase.HELD, LifecycleEvent.TICK): Phase.STOPPED,
    (Phase.STOPPED, LifecycleEvent.START): Phase.RESTARTED,
    (Phase.STOPPED, LifecycleEvent.CANCEL): Phase.HELD,
    (Phase.STOPPED, LifecycleEvent.TIME_OUT): Phase.UNSTARTED,
    (Phase.RESTARTED, LifecycleEvent.STOP): Phase.STOPPED,
    (Phase.RESTARTED, LifecycleEvent.CANCEL): Phase.CANCELLED,
    (Phase.RESTARTED, LifecycleEvent.TIME_OUT): Phase.RUNNING,
    (Phase.ENDED, LifecycleEvent.CANCEL): Phase.ENDED_IN_SHUTDOWN,
    (Phase.UNSTARTED, LifecycleEvent.CANCEL): Phase.HELD,
    (Phase.CANCELLED, LifecycleEvent.TICK): Phase.RESTARTED,
}

IGNORED_EVENTS: Final[Mapping[Phase, frozenset[LifecycleEvent]]] = {
    Phase.UNSTARTED: frozenset(),
    Phase.RUNNING: frozenset(),
    # If an exception has cut short the beginning of a shutdown, the same cancellation is noticed again.
    Phase.CANCELLED: frozenset({LifecycleEvent.CANCEL}),
    Phase.HELD: frozenset({LifecycleEvent.CANCEL}),
    # The timer runs throughout a shutdown.
    Phase.STOPPED: frozenset({LifecycleEvent.TICK}),
    Phase.RESTARTED: frozenset({LifecycleEvent.TICK}),
    # Several tasks may fail, and the program may close a pool that has failed.
    Phase.ENDED: frozenset({LifecycleEvent.END}),
    # In addition, the timer outlives the pool, and the program may cancel the pool's last task before that has ended.
    Phase.ENDED_IN_SHUTDOWN: frozenset({LifecycleEvent.END, LifecycleEvent.TICK, LifecycleEvent.CANCEL}),
}

# This tuple is built once, because Python looks up enum members slowly, and `is_closed` is read on every release
# of a lock.
_CLOSED_STATES: Final = (Access.CLOSED, Access.GIVEN_UP)


def next_phase(phase: Phase, event: LifecycleEvent) -> Phase:
    """Return the phase that follows `event`, or `phase` itself if no transition is defined for that event."""
    if event is LifecycleEvent.END:
        return Phase.ENDED_IN_SHUTDOWN if phase.is_shutdown else Phase.ENDED
    return _TRANSITIONS.get((phase, event), phase)


class Lifecycle:
    """The state of one `Pool`, shared by its `Tasks` and its `Shutdown`. Only the methods of this class change it.

    Attributes:
        failure: the error of the first background task that has failed.
        give_up_reason: why the client has closed itself, if `access` is GIVEN_UP.
    """

    __slots__ = ("_on_unexpected", "access", "failure", "give_up_reason", "phase")

    def __init__(self, on_unexpected: Callable[[Phase, LifecycleEvent], None]) -> None:
        self._on_unexpected = on_unexpected
        self.phase = Phase.UNSTARTED
        self.access = Access.OPEN
        self.failure: Exception | None = None
        self.give_up_reason = ""

    @property
    def is_closed(self) -> bool:
        """Whether the program or the client itself has closed the pool."""
        return self.access in _CLOSED_STATES

    def advance(self, event: LifecycleEvent) -> None:
        """Move to the phase that follows `event`. Call `on_unexpected` if the phase neither handles nor ignores it."""
        phase = self.phase
        self.phase = next_phase(phase, event)
        if self.phase is phase and event not in IGNORED_EVENTS[phase]:
            self._on_unexpected(phase, event)

    def fail(self, failure: Exception) -> None:
        """Record a background task's failure. If `access` is OPEN, set it to FAILED, which rejects calls."""
        self.failure = self.failure or failure
        if self.access is Access.OPEN:
            self.access = Access.FAILED

    def close(self) -> None:
        """Set `access` to CLOSED because the program is closing the client. Do nothing if it is closed already."""
        if not self.is_closed:
            self.access = Access.CLOSED

    def give_up(self, reason: str) -> None:
        """Set `access` to GIVEN_UP because the client is closing itself. Do nothing if it is closed already."""
        if not self.is_closed:
            self.give_up_reason = reason
            self.access = Access.GIVEN_UP
