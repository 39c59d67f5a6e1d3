"""Simulates one run of `raftkv sim` from a lesson (a scripted scenario), a seed and the user's actions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from raftkv.sim.history import InvariantViolation
from raftkv.sim.playground.lessons import LESSON_ALIASES, LESSONS, Script
from raftkv.sim.playground.paxos_stage import PaxosStage
from raftkv.sim.playground.stage import ACTIONS, UNITS_PER_MS, Stage

LENGTH_MS_MAX = 30_000
ACTIONS_MAX = 500
AFTER_ACTION_MS = 1500
"""A run continues for at least this long after the last action, but never beyond `LENGTH_MS_MAX`."""


class _ScriptRunner:
    """Advances a simulation (the *stage*) together with a lesson's script.

    The script is a generator. It yields either a delay in milliseconds or a condition to wait for.
    """

    def __init__(self, stage: Stage, script: Script) -> None:
        self._stage = stage
        self._script: Script | None = script
        self._can_resume: Callable[[], object] = lambda: True
        # While the script runs, the nodes' timers are stopped, and the simulated clients send no automatic writes.
        stage.scripted = True
        # This call makes the change of `scripted` take effect.
        stage.conditions_changed()

    def advance(self, until_ms: float) -> None:
        """Simulate up to this time. Between events, resume the script and record the nodes' states for the replay."""
        while True:
            while self._script is not None and self._can_resume():
                self._wait_for(next(self._script, None))
            self._stage.record_states()
            # `step` runs one event, and returns False if none is due by the given time.
            # The scheduler counts time in its own units.
            if not self._stage.scheduler.step(round(until_ms * UNITS_PER_MS)):
                return

    def end_script(self) -> None:
        if self._script is not None:
            self._script = None
            self._stage.end_script()

    def _wait_for(self, delay_or_condition: float | Callable[[], object] | None) -> None:
        scheduler = self._stage.scheduler
        if delay_or_condition is None:
            self.end_script()
        elif callable(delay_or_condition):
            self._can_resume = delay_or_condition
        else:
            resume_at = scheduler.now + round(delay_or_condition * UNITS_PER_MS)
            # A no-op event makes the scheduler stop at exactly that time.
            scheduler.after(resume_at - scheduler.now, lambda: None)
            self._can_resume = lambda: scheduler.now >= resume_at


def play(name: str, seed: int, actions: Sequence[tuple[float, str, str]] = (), length_ms: float = 0) -> dict[str, Any]:
    """Run the lesson called `name`. Return a recording for the browser to replay.

    The recording also describes the invariants that were checked ("checks"), and any violation that stopped the run.

    Args:
        actions: (time in milliseconds, action, target) tuples, such as (500, "kill", "n1"). The first action stops
            the lesson's script, because the script's narration would no longer be accurate.
        length_ms: run for at least this long.
    Raises:
        ValueError: an argument is invalid. The message names the argument.
    """
    name = LESSON_ALIASES.get(name, name)
    if name not in LESSONS:
        raise ValueError(f"lesson: {name!r} is not one of {', '.join(LESSONS)}")
    if len(actions) > ACTIONS_MAX:
        raise ValueError(f"actions: at most {ACTIONS_MAX} are allowed per run")
    if not all(0 <= time_ms <= LENGTH_MS_MAX for time_ms in (length_ms, *(time_ms for time_ms, _, _ in actions))):
        raise ValueError(f"time: must be between 0 and {LENGTH_MS_MAX} ms")
    lesson = LESSONS[name]
    stage = lesson.make_stage(seed)
    runner = _ScriptRunner(stage, lesson.script(stage))
    violation = ""
    try:
        for time_ms, action, target in sorted(actions, key=lambda timed_action: timed_action[0]):
            runner.advance(time_ms)
            runner.end_script()
            stage.act(action, target)
            length_ms = max(length_ms, time_ms + AFTER_ACTION_MS)
        runner.advance(min(max(length_ms, lesson.length_ms), LENGTH_MS_MAX))
    except InvariantViolation as error:
        violation = str(error)
        # With `major`, the web page highlights this line of narration.
        stage.narrate(f"A check has failed: {violation}", major=True)
    return {
        **stage.recording,
        "title": lesson.title,
        "end": stage.now_ms,
        "algorithm": "paxos" if isinstance(stage, PaxosStage) else "raft",
        # The names of the actions that the user can choose from.
        "actions": ACTIONS,
        "checks": stage.check_descriptions,
        "violation": violation,
    }
