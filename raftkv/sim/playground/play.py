"""Makes one run of the playground from a lesson, a seed and the user's actions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from raftkv.sim.history import Violation
from raftkv.sim.playground.lessons import LESSONS, Script
from raftkv.sim.playground.paxos_stage import PaxosStage
from raftkv.sim.playground.stage import ACTIONS, MS, Stage

LENGTH_MS_MAX = 30_000
ACTIONS_MAX = 500
AFTER_ACTION_MS = 1500
"""A run goes on for at least this long after the last action."""


class _Run:
    """Moves a stage and its script through time."""

    def __init__(self, stage: Stage, script: Script) -> None:
        self._stage = stage
        self._script: Script | None = script
        self._is_due: Callable[[], object] = lambda: True
        stage.scripted = True
        stage.conditions_changed()

    def advance(self, until_ms: float) -> None:
        while True:
            while self._script is not None and self._is_due():
                self._wait_for(next(self._script, None))
            self._stage.record_states()
            if not self._stage.scheduler.step(round(until_ms * MS)):
                return

    def end_script(self) -> None:
        if self._script is not None:
            self._script = None
            self._stage.end_script()

    def _wait_for(self, wanted: float | Callable[[], object] | None) -> None:
        scheduler = self._stage.scheduler
        if wanted is None:
            self.end_script()
        elif callable(wanted):
            self._is_due = wanted
        else:
            due = scheduler.now + round(wanted * MS)
            scheduler.after(due - scheduler.now, lambda: None)  # time stops only where an event is
            self._is_due = lambda: scheduler.now >= due


def play(name: str, seed: int, actions: Sequence[tuple[float, str, str]] = (), length_ms: float = 0) -> dict[str, Any]:
    """Run a lesson. Returns its `Recording`, with its checks and the violation that has ended it early, if any.

    Args:
        actions: each with its time in milliseconds, and the arguments of `Stage.act`. The first one ends the lesson's
            script, whose comments would no longer be true.
        length_ms: run for at least this long.
    Raises:
        ValueError: an argument is wrong; the text names it.
    """
    if name not in LESSONS:
        raise ValueError(f"lesson: {name!r} is not one of {', '.join(LESSONS)}")
    if len(actions) > ACTIONS_MAX:
        raise ValueError(f"actions: a run has at most {ACTIONS_MAX}")
    if not all(0 <= at <= LENGTH_MS_MAX for at in (length_ms, *(at for at, _, _ in actions))):
        raise ValueError(f"time: a run lasts from 0 to at most {LENGTH_MS_MAX} ms")
    lesson = LESSONS[name]
    stage = lesson.stage(seed)
    run, violation = _Run(stage, lesson.script(stage)), ""
    try:
        for at, action, target in sorted(actions, key=lambda each: each[0]):
            run.advance(at)
            run.end_script()
            stage.act(action, target)
            length_ms = max(length_ms, at + AFTER_ACTION_MS)
        run.advance(min(max(length_ms, lesson.length_ms), LENGTH_MS_MAX))
    except Violation as fault:
        violation = str(fault)
        stage.tell(f"A check has failed: {violation}", major=True)
    return {
        **stage.recording,
        "title": lesson.title,
        "end": stage.now_ms,
        "algorithm": "paxos" if isinstance(stage, PaxosStage) else "raft",
        "actions": ACTIONS,
        "checks": stage.checks,
        "violation": violation,
    }
