"""The *scrub*: passes over all that a replica stores, which find what the rolling hash of its changes cannot.

A *pass* checks the entries of a view against each other, and hashes their content (`raftkv.state.consistency`). The
leader asks all members for a pass at the last index of its log. Its request precedes all later entries on each stream,
so no member is past that index yet. Each member takes its view there, and then works at its own pace.

A member keeps the result, and adds it to each of its replies in `raftkv.replica.corruption_check`. So a pass outlasts
the leader that has asked for it. A member that nobody asks, because it has no leader or an older one, checks itself.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Generator
from dataclasses import dataclass

from raftkv.common.unreadable import Unreadable
from raftkv.state.consistency import DIGEST_FORMAT, StateInconsistent, digest_steps
from raftkv.state.index.check import agrees_with_store
from raftkv.state.index.live_index import LiveIndex
from raftkv.state.machine import StateMachine
from raftkv.state.store import KeyValueView

INTERVAL_S = 3600.0
"""The pause between the end of one pass and the next."""
ASK_WAIT_S = 30.0
"""How long a member whose pass is due waits for the leader's request. It is longer than the pause between rounds."""
OVERDUE_S = 3 * INTERVAL_S
"""After this long without a pass, or without a step of the running one, the scrub counts as stopped."""
STEP_COST = 200
"""About a millisecond."""


@dataclass(frozen=True, slots=True)
class ScrubRequest:
    """The leader's request for a pass at `index`."""

    index: int


@dataclass(frozen=True, slots=True)
class ScrubReport:
    """What a member knows about its stored data."""

    index: int = 0
    digest: bytes = b""
    """Of the last pass, which was at `index`. Empty if there was none, or if it has failed."""
    is_unsound: bool = False
    """Whether the replica has failed its own check, or was told that it is wrong."""
    is_due: bool = False
    is_running: bool = False
    is_suspect: bool = False
    """Whether it has stopped serving on suspicion; see `raftkv.replica.comparison`."""
    format: int = DIGEST_FORMAT


def needs_pass(reports: Collection[ScrubReport]) -> bool:
    """Return whether the leader should ask for a pass, given the reports of the members that are up."""
    if any(report.is_running for report in reports):
        return False
    return any(report.is_due for report in reports) or len({report.index for report in reports}) > 1


def _pass_steps(view: KeyValueView, index: LiveIndex) -> Generator[None, None, bytes]:
    index_agrees = yield from agrees_with_store(index, view, STEP_COST)
    del index  # the snapshot keeps replaced pages in memory
    digest = yield from digest_steps(view, STEP_COST)  # a fault of the store explains more, so it is reported first
    if not index_agrees:
        raise StateInconsistent("the index in memory differs from the stored keys")
    return digest


class ScrubPass:
    """One pass. Any thread may call `step`."""

    def __init__(self, machine: StateMachine, now: float) -> None:
        self.machine = machine
        self.index = machine.applied_index
        self.started_at = now
        self._view = machine.view()
        self._steps = _pass_steps(self._view, machine.reader(self._view).index)
        self.digest = b""
        self.problem = ""

    def step(self) -> bool:
        """Do a little work, and return whether there is more."""
        try:
            next(self._steps)
        except StopIteration as stop:
            self.digest = stop.value
        except StateInconsistent as error:
            self.problem = str(error)
        except Unreadable:  # its message may quote a key
            self.problem = "a part of the state cannot be read"
        else:
            return True
        return False

    def close(self) -> None:
        """Release the view."""
        self._steps.close()
        self._view.close()


class Scrub:
    """The passes of one node."""

    def __init__(
        self, machine: Callable[[], StateMachine], clock: Callable[[], float], run: Callable[[Scrub, ScrubPass], None]
    ) -> None:
        """
        Args:
            machine: returns the current state machine, which a snapshot replaces.
            run: starts the work on a pass. Its owner calls `goes_on` between the steps, and `end` in any case.
        """
        self._machine = machine
        self._clock = clock
        self._run = run
        self.wanted_index = 0
        """The index at which the next pass begins, so a batch of entries must end there; 0 if none is wanted."""
        self.running: ScrubPass | None = None
        self._last: ScrubPass | None = None
        self.finished_at = self._stepped_at = clock()
        """When the last pass was finished; before the first, when the node started."""
        self._ended_at = self.finished_at  # also of a pass that was given up
        self.led_at = -math.inf
        """When a leader that asks for passes was last heard."""

    @property
    def last(self) -> ScrubPass | None:
        """The last finished pass over the current state."""
        return self._last if self._last is not None and self._last.machine is self._machine() else None

    @property
    def is_overdue(self) -> bool:
        """Whether passes have stopped. One that advances may take as long as it needs."""
        now = self._clock()
        if self.running is None:
            return now - self.finished_at > OVERDUE_S
        return max(self.running.started_at - self.finished_at, now - self._stepped_at) > OVERDUE_S

    def report(self) -> ScrubReport:
        """Return what the leader needs to know."""
        machine = self._machine()
        last = self.last
        index, digest = (0, b"") if last is None else (last.index, last.digest)
        is_due = last is None or self._clock() - self.finished_at >= INTERVAL_S
        is_unsound = bool(machine.damage) or (machine.is_diverged and not machine.is_suspect)
        return ScrubReport(index, digest, is_unsound, is_due, self.running is not None, machine.is_suspect)

    def on_request(self, request: ScrubRequest) -> None:
        """Begin a pass as soon as the requested index is applied."""
        self.wanted_index = request.index
        self.applied()

    def applied(self) -> None:
        """Call this after applying entries."""
        applied_index = self._machine().applied_index
        if 0 < self.wanted_index <= applied_index:
            if self.wanted_index == applied_index:  # a snapshot may have skipped it
                self._begin()
            self.wanted_index = 0

    def work(self) -> None:
        """Begin a pass that the leader has failed to ask for. Call this every few seconds at least."""
        due_at = self._ended_at
        if self.last is not None:  # the leader may be waiting for a slower member, to compare it with this result
            due_at = max(due_at, self.finished_at + INTERVAL_S, self.led_at)
        if self._clock() >= due_at + ASK_WAIT_S and self._machine().applied_index:
            self._begin()

    def _begin(self) -> None:
        if self.running is None:
            self._stepped_at = self._clock()
            self.running = ScrubPass(self._machine(), self._stepped_at)
            self._run(self, self.running)

    def goes_on(self) -> bool:
        """Note a step of the running pass. Return False if its state has been replaced."""
        self._stepped_at = self._clock()
        return self.running is not None and self.running.machine is self._machine()

    def end(self) -> None:
        """Take the result of the running pass, if it has one."""
        ended, self.running = self.running, None
        self._ended_at = self._clock()
        if ended is not None and (ended.digest or ended.problem):
            ended.machine.damage = ended.machine.damage or ended.problem
            self._last = ended
            self.finished_at = self._ended_at
