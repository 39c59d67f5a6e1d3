"""The *scrub*, a background check of all stored data, which finds damage that the rolling hash of changes cannot.

A *pass* checks the records in a consistent view of the state against each other, and hashes their content
(`raftkv.state.integrity.consistency`). The leader asks all members for a pass at the last index of its log. Its request
precedes all later entries on each stream, so no member is past that index yet. Each member takes its view at that
index, and then works at its own pace.

A member keeps the result, and adds it to each of its replies in `raftkv.replica.corruption_check`. So the result
survives a change of leader. If a member gets no request, because it has no leader, it starts a pass by itself.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Generator
from dataclasses import dataclass

from raftkv.common.unreadable import Unreadable
from raftkv.state.index.check import agrees_with_store
from raftkv.state.index.live_index import LiveIndex
from raftkv.state.integrity.consistency import DIGEST_FORMAT, StateInconsistent, digest_steps
from raftkv.state.integrity.soundness import Divergence
from raftkv.state.machine import StateMachine
from raftkv.state.store import KeyValueView

INTERVAL_S = 3600.0
"""The pause between the end of one scrub pass and the start of the next."""
ASK_WAIT_S = 30.0
"""How long a member whose scrub pass is due waits for the leader's request, before it starts the pass by itself.

This is longer than `corruption_check.ROUND_PAUSE_S`.
"""
OVERDUE_S = 3 * INTERVAL_S
"""The time without a finished scrub pass, or without progress in the running pass, after which the scrub is overdue."""
STEP_COST = 200
"""The amount of work in one step of a scrub pass, counted in small records. A step takes about a millisecond."""


@dataclass(frozen=True, slots=True)
class ScrubRequest:
    """The leader's request that a member scrub its state as of the log index `index`."""

    index: int


@dataclass(frozen=True, slots=True)
class ScrubReport:
    """A member's report to the leader on its last scrub, and on whether its stored data is known to be corrupt."""

    index: int = 0
    digest: bytes = b""
    """The digest from the last scrub pass, which was at `index`. Empty if there was no pass, or if it has failed."""
    is_unsound: bool = False
    """Whether the replica is known to be corrupt: it has failed its own check, or the leader has found it wrong."""
    is_due: bool = False
    is_running: bool = False
    is_suspect: bool = False
    """Whether the member has stopped serving because it is suspected to be corrupt; see `raftkv.replica.comparison`."""
    format: int = DIGEST_FORMAT


def needs_pass(reports: Collection[ScrubReport]) -> bool:
    """Return whether the leader should ask for a scrub pass, given the reports of the members that are up."""
    if any(report.is_running for report in reports):
        return False
    return any(report.is_due for report in reports) or len({report.index for report in reports}) > 1


def _pass_steps(view: KeyValueView, index: LiveIndex) -> Generator[None, None, bytes]:
    index_agrees = yield from agrees_with_store(index, view, STEP_COST)
    # Release the snapshot of the in-memory key index early, because it keeps the index's replaced pages in memory.
    del index
    # Check the database before reporting a mismatch with the in-memory key index, because a fault in the database
    # explains more.
    digest = yield from digest_steps(view, STEP_COST)
    if not index_agrees:
        raise StateInconsistent("the index in memory differs from the stored keys")
    return digest


class ScrubPass:
    """One scrub of the whole state at its current applied index. Any thread may call `step`."""

    def __init__(self, machine: StateMachine, now: float) -> None:
        self.machine = machine
        self.index = machine.applied_index
        self.started_at = now
        self._view = machine.view()
        self._steps = _pass_steps(self._view, machine.reader(self._view).index)
        self.digest = b""
        self.problem = ""

    def step(self) -> bool:
        """Check the next small part of the state, and return whether more remains to be checked."""
        try:
            next(self._steps)
        except StopIteration as stop:
            self.digest = stop.value
        except StateInconsistent as error:
            self.problem = str(error)
        except Unreadable:
            # The exception's message is not used, because it may quote a key.
            self.problem = "a part of the state cannot be read"
        else:
            return True
        return False

    def close(self) -> None:
        """Release the view of the state that this pass reads."""
        self._steps.close()
        self._view.close()


class Scrub:
    """Schedules the scrub passes of one node, and keeps the result of the last pass."""

    def __init__(
        self, machine: Callable[[], StateMachine], clock: Callable[[], float], run: Callable[[Scrub, ScrubPass], None]
    ) -> None:
        """
        Args:
            machine: returns the current state machine, which a snapshot replaces.
            run: starts running the steps of a pass. The code that runs them must call `goes_on` between the steps, and
                must always call `end` afterwards.
        """
        self._machine = machine
        self._clock = clock
        self._run = run
        self.wanted_index = 0
        """The log index at which the leader wants the next scrub pass to begin; 0 if no pass is wanted.

        A batch of applied entries must end at this index.
        """
        self.running: ScrubPass | None = None
        self._last: ScrubPass | None = None
        self.finished_at = self._stepped_at = clock()
        """The time at which the last scrub pass finished, or at which the node started if no pass has finished."""
        # The time at which the last pass ended, even if that pass was abandoned without a result.
        self._ended_at = self.finished_at
        self.led_at = -math.inf
        """The time of the last hash request from a leader."""

    @property
    def last(self) -> ScrubPass | None:
        """The last finished scrub pass, or None if there is none or a snapshot has replaced the state since."""
        return self._last if self._last is not None and self._last.machine is self._machine() else None

    @property
    def is_overdue(self) -> bool:
        """Whether the scrub has stalled for more than `OVERDUE_S`.

        A pass that began in time and makes progress may take as long as it needs.
        """
        now = self._clock()
        if self.running is None:
            return now - self.finished_at > OVERDUE_S
        return max(self.running.started_at - self.finished_at, now - self._stepped_at) > OVERDUE_S

    def report(self) -> ScrubReport:
        """Return the result of this node's last scrub pass and its current scrub status, for the leader."""
        soundness = self._machine().soundness
        last = self.last
        index, digest = (0, b"") if last is None else (last.index, last.digest)
        is_due = last is None or self._clock() - self.finished_at >= INTERVAL_S
        is_unsound = bool(soundness.damage) or soundness.divergence is Divergence.CONFIRMED
        is_suspect = soundness.divergence is Divergence.SUSPECTED
        return ScrubReport(index, digest, is_unsound, is_due, self.running is not None, is_suspect)

    def on_request(self, request: ScrubRequest) -> None:
        """Begin a scrub pass as soon as the log index that the leader has requested is applied."""
        self.wanted_index = request.index
        self.applied()

    def applied(self) -> None:
        """Begin the requested scrub pass if its index has just been applied. Call this after applying entries."""
        applied_index = self._machine().applied_index
        if 0 < self.wanted_index <= applied_index:
            # A snapshot may have skipped the requested index. The request is then dropped.
            if self.wanted_index == applied_index:
                self._begin()
            self.wanted_index = 0

    def work(self) -> None:
        """Begin a scrub pass that is due, if the leader has not asked for it within `ASK_WAIT_S`.

        Call this at least every few seconds.
        """
        due_at = self._ended_at
        if self.last is not None:
            # Postpone the next pass, and so keep the last pass's result, while the leader still asks for hashes
            # (`led_at`). The leader may be waiting for a slower member, to compare that member's result with this
            # node's.
            due_at = max(due_at, self.finished_at + INTERVAL_S, self.led_at)
        if self._clock() >= due_at + ASK_WAIT_S and self._machine().applied_index:
            self._begin()

    def _begin(self) -> None:
        if self.running is None:
            self._stepped_at = self._clock()
            self.running = ScrubPass(self._machine(), self._stepped_at)
            self._run(self, self.running)

    def goes_on(self) -> bool:
        """Record that the running scrub pass has made progress. Return False if a snapshot has replaced its state."""
        self._stepped_at = self._clock()
        return self.running is not None and self.running.machine is self._machine()

    def end(self) -> None:
        """End the running scrub pass, and record its digest or the damage that it found, if it got that far."""
        ended, self.running = self.running, None
        self._ended_at = self._clock()
        if ended is not None and (ended.digest or ended.problem):
            ended.machine.soundness.note_damage(ended.problem)
            self._last = ended
            self.finished_at = self._ended_at
