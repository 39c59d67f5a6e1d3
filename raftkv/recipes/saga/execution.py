"""Carries one saga on while this worker owns it.

A step's writes and the saga's next state are one transaction, which checks the ownership. So the writes happen exactly
once, however often the step's function runs.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Final, TypeAlias

from raftkv.client import ConfigError, InvalidRequest, LeaseNotFound
from raftkv.recipes.ownership import Ownership
from raftkv.recipes.saga import state as states
from raftkv.recipes.saga.state import SagaKeys, SagaState
from raftkv.recipes.saga.steps import NeedsPerson, Step, StepAttempt, StepRefused
from raftkv.recipes.shared_leases import Expiry
from raftkv.recipes.transactions import pause_after_conflict

LOG: Final = logging.getLogger("raftkv")
PAUSE_MAX_S: Final = 60.0
CONFLICTS_MAX: Final = 100  # this many in a row count as one failure, so that a condition that never holds has an end
TAKEOVERS_MAX: Final = 10  # at one step; more suggest that the step kills its workers

Caller: TypeAlias = Callable[[Callable[[StepAttempt], object], StepAttempt], Awaitable[object]]
"""Calls a step's function: in the event loop, or in a thread."""


class Execution:
    """One worker's turn at one saga."""

    def __init__(
        self, ownership: Ownership, keys: SagaKeys, steps: Mapping[str, Step], expiry: Expiry, call: Caller
    ) -> None:
        self._ownership = ownership
        self._keys = keys
        self._steps = steps
        self._expiry = expiry
        self._call = call
        self.stored = None if ownership.record is None else states.from_json(ownership.record)

    async def run(self, state: SagaState) -> SagaState:
        """Carry the saga on until it is finished or stuck. `state` is the stored one, or that of a new saga.

        Raises:
            ConfigError: this worker does not know all of the saga's steps.
            LockLost, OutcomeUnknown: the ownership was lost.
        """
        if not state.open:
            return state
        unknown = [name for name in state.steps if name not in self._steps]
        if unknown:
            raise ConfigError("steps", f"saga {state.id!r} has steps that this worker lacks: {', '.join(unknown)}")
        if state.status == "pending":
            state = states.moved_to(state, state.position)
        elif state.takeovers + 1 >= TAKEOVERS_MAX:
            state = states.stuck(state, f"{TAKEOVERS_MAX} workers have died or stopped at this step")
        else:
            state = replace(states.noted(state, "resumed"), takeovers=state.takeovers + 1)
        await self._save(state)
        cancellations = _cancellations()
        while state.open:
            if _cancellations() > cancellations:
                raise asyncio.CancelledError  # a step has finished its work although it was cancelled
            state = await self._advance(state, self._steps[state.step])
        if not state.finished:
            LOG.warning("saga %r needs a person at step %r: %r", state.id, state.step, state.history[-1].detail)
        return state

    async def _advance(self, state: SagaState, step: Step) -> SagaState:
        """Store and return the state after the present step has succeeded, or has failed once more."""
        function = step.compensate if state.undoing else step.action
        if function is None:
            new = states.moved_to(state, state.position - 1)
        else:
            if state.failures:
                longest_s = min(step.pause * 2 ** min(state.failures - 1, 30), max(step.pause, PAUSE_MAX_S))
                await asyncio.sleep(random.uniform(longest_s / 2, longest_s))
            outcome = await self._attempt(state, function)
            if isinstance(outcome, SagaState):
                return outcome
            new = _after_failure(state, step, outcome)
        await self._save(new)
        return new

    async def _attempt(self, state: SagaState, function: Callable[[StepAttempt], object]) -> SagaState | Exception:
        """The state that was stored after `function` had succeeded, or the reason why it has failed."""
        for conflicts in range(CONFLICTS_MAX):
            if not self._ownership.held:
                raise self._ownership.lost()
            attempt = StepAttempt(state, self._ownership.guard)
            try:
                try:
                    result = await self._call(function, attempt)
                except Exception as error:  # noqa: BLE001 - it goes into the saga's history
                    return error
                try:
                    new = states.succeeded(state, result)
                    if await self._save(new, attempt):
                        return new
                except (TypeError, ValueError, InvalidRequest, LeaseNotFound) as error:
                    return NeedsPerson(f"the step has run, but its result or its writes cannot be stored: {error}")
            finally:
                attempt._end()
            await pause_after_conflict(conflicts)
        return RuntimeError(f"what the step requires did not hold, {CONFLICTS_MAX} times in a row")

    async def _save(self, new: SagaState, attempt: StepAttempt | None = None) -> bool:
        """Store `new` with the writes of `attempt`. Returns False if a condition of `attempt` does not hold."""
        saved = await self._ownership.write(
            states.to_json(new),
            (*self._keys.index_changes(self.stored, new), *(attempt._ops if attempt else ())),
            attempt._conditions if attempt else (),
            release=not new.open,
            expiry=self._expiry if new.finished else None,
        )
        if saved:
            self.stored = new
        return saved


def _cancellations() -> int:
    task = asyncio.current_task()
    return task.cancelling() if task is not None else 0


def _after_failure(state: SagaState, step: Step, error: Exception) -> SagaState:
    if isinstance(error, NeedsPerson) or (isinstance(error, StepRefused) and state.undoing):
        return states.stuck(state, str(error))
    if isinstance(error, StepRefused):
        return states.turned_back(states.noted(state, "refused", str(error)), str(error), state.position - 1)
    text = f"{type(error).__name__}: {error}"
    state = replace(states.noted(state, "failed", text), failures=state.failures + 1)
    if state.failures < step.attempts:
        return state
    LOG.warning("saga %r: the last attempt at step %r has failed", state.id, state.step, exc_info=error)
    if state.undoing or (step.external and step.compensate is None):
        return states.stuck(state, text)
    return states.turned_back(state, text, state.position if step.external else state.position - 1)
