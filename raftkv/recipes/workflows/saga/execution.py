"""`Execution`: runs the steps of one saga while this worker owns it.

A *saga* is a sequence of steps. If a step fails for good, the earlier steps are undone (*compensated*) in reverse
order. A *stuck* saga needs an operator. A saga is *open* until it finishes or gets stuck. A *worker* is a process
that runs sagas. If a worker dies or stops during a saga, another worker resumes the saga, which counts as a *takeover*.

The *caller's deadline* is the time limit of an enclosing `deadline(...)` block, if there is one.

A step's writes and the saga's next state are committed in one transaction, which also verifies that no other worker has
taken over the saga. The writes therefore happen exactly once, even if the step function runs several times.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from raftkv.client import (
    AuthError,
    Closed,
    Comparison,
    ConfigError,
    Guard,
    InvalidRequest,
    LeaseNotFound,
    Op,
    OutcomeUnknown,
    RaftkvError,
    Unavailable,
)
from raftkv.client.for_recipes import check_seconds, no_deadline
from raftkv.common.backoff import Backoff
from raftkv.common.shield import shield
from raftkv.recipes.resilience.deadlines import raise_if_expired, remaining_s
from raftkv.recipes.support.failures import FailureLog
from raftkv.recipes.support.ownership import Ownership
from raftkv.recipes.support.shared_leases import RetentionLeases, in_background
from raftkv.recipes.support.transactions import pause_after_conflict
from raftkv.recipes.support.waiting import Deadline
from raftkv.recipes.workflows.saga import state as saga_state
from raftkv.recipes.workflows.saga.state import SagaKeys, SagaState
from raftkv.recipes.workflows.saga.steps import NeedsPerson, Step, StepAttempt, StepRefused

LOG: Final = logging.getLogger("raftkv")
# The backoff between the attempts at a step stops growing at this length.
PAUSE_MAX_S: Final = 60.0
# The time allowed for storing the result of a step that finished after the caller's deadline.
STORE_RESULT_WAIT_S: Final = 1.0
# The time for which a stopping worker tries to store a step's result. It outlasts a failover.
LATE_SAVE_S: Final = 5.0
# A role that is being edited must not make a saga stuck, so a step's denied writes are tried again after these pauses.
# Together, they are shorter than `LATE_SAVE_S`.
PAUSES_AFTER_DENIAL_S: Final = (0, 0.5, 1.5, 2)
# This many consecutive conflicts count as one failure, so that a step cannot retry forever.
CONFLICTS_MAX: Final = 100
# After this many workers have died at one step, assume that the step crashes them.
TAKEOVERS_MAX: Final = 10

StepCaller: TypeAlias = Callable[[Callable[[StepAttempt], object], StepAttempt], Awaitable[object]]
"""Calls a step's function: in the event loop, or in a thread."""
Sleep: TypeAlias = Callable[[float], Awaitable[None]]


class TooManyConflicts(RuntimeError):
    """The step's function has returned `CONFLICTS_MAX` times in a row, but a required condition failed each time."""


class WritesDenied(RuntimeError):
    """The cluster keeps denying a step's writes, although the worker may use the saga's own keys."""


class Execution:
    """Runs one saga, from the moment this worker claims it until the worker releases or loses it.

    Attributes:
        late_save: the task that goes on storing a step's result after `run` was cancelled, if there is one. The saga
            must stay owned until that task has ended.
    """

    def __init__(
        self,
        ownership: Ownership,
        keys: SagaKeys,
        steps: Mapping[str, Step],
        retention_leases: RetentionLeases,
        call_step: StepCaller,
        sleep: Sleep,
        failures: FailureLog,
    ) -> None:
        # This worker's exclusive right to write the saga's state.
        self._ownership = ownership
        self._keys = keys
        self._steps = steps
        # These leases make finished sagas expire.
        self._retention_leases = retention_leases
        self._call_step = call_step
        self._sleep = sleep
        self._failures = failures
        self._initial_cancel_count = _cancel_count()
        self.late_save: asyncio.Task[bool] | None = None
        # `ownership.record` is the value of the saga's state key. It is None for a new saga, and so is `stored_state`.
        self.stored_state = None if ownership.record is None else saga_state.from_json(ownership.record)

    async def run(self, state: SagaState) -> SagaState:
        """Run the saga until it finishes or gets stuck, and return its state.

        `state` is the stored state, or the initial state if the saga is new.

        Raises:
            ConfigError: this worker does not know all of the saga's steps.
            LockLost, OutcomeUnknown: the ownership was lost.
        """
        if not state.open:
            return state
        unknown_steps = [name for name in state.steps if name not in self._steps]
        if unknown_steps:
            raise ConfigError(
                "steps", f"saga {state.id!r} has steps that this worker lacks: {', '.join(unknown_steps)}"
            )
        if state.status == "pending":
            # The saga is new, or it was stuck and an operator has just decided how it continues. `position` is an index
            # into `state.steps`.
            state = saga_state.move_to_step(state, state.position)
        elif state.takeovers + 1 >= TAKEOVERS_MAX:
            # `takeovers` counts the workers that have died or stopped at the current step, not at earlier steps.
            state = saga_state.mark_stuck(state, f"{TAKEOVERS_MAX} workers have died or stopped at this step")
        else:
            state = replace(saga_state.with_history_entry(state, "resumed"), takeovers=state.takeovers + 1)
        await self._save(state)
        while state.open:
            if self._is_cancelled():
                # This task was cancelled, but the step suppressed the cancellation in order to finish.
                raise asyncio.CancelledError
            try:
                state = await self._run_current_step(state, self._steps[state.step])
            except RaftkvError as error:
                # A caller that retries after this error would outlive the cancellation that the step has suppressed.
                if self._is_cancelled() and remaining_s() > 0:
                    raise asyncio.CancelledError from error
                raise
        if not state.finished:
            LOG.error("saga %r needs an operator at step %r: %r", state.id, state.step, state.history[-1].detail)
        return state

    def _is_cancelled(self) -> bool:
        return _cancel_count() > self._initial_cancel_count

    async def _run_current_step(self, state: SagaState, step: Step) -> SagaState:
        """Attempt the current step once, then store and return the resulting state."""
        function = step.compensate if state.undoing else step.action
        if function is None:
            # The step has nothing to undo.
            new_state = saga_state.move_to_step(state, state.position - 1)
        else:
            # Back off if earlier attempts at this step have failed.
            if state.failures:
                first_s = check_seconds("pause", step.pause)
                backoff = Backoff(first_s, max(first_s, PAUSE_MAX_S), jitter=0.5)
                await self._sleep(backoff.pause_s(state.failures - 1))
            outcome = await self._attempt(state, function)
            if isinstance(outcome, SagaState):
                return outcome
            if not isinstance(outcome, (StepRefused, NeedsPerson)):
                text = "saga %r: attempt %d of %d at step %r failed"
                number = state.failures + 1
                self._failures.add(outcome, text, state.id, number, step.attempts, step.name, source=step.name)
            new_state = _state_after_failure(state, step, outcome)
        await self._save(new_state)
        return new_state

    async def _attempt(self, state: SagaState, function: Callable[[StepAttempt], object]) -> SagaState | Exception:
        """Call `function`. On success, store and return the new state. On failure, return the exception.

        A *conflict* means that a `StepAttempt.require` condition failed at commit time. The function then runs again.
        """
        for conflicts in range(CONFLICTS_MAX):
            if not self._ownership.held:
                raise self._ownership.lost_error()
            # This raises TimeIsUp if the caller's deadline has passed.
            raise_if_expired()
            # A write with `ownership.guard` takes effect only while this worker owns the saga.
            attempt = StepAttempt(state, self._ownership.guard, lambda: self._ownership.held)
            try:
                try:
                    result = await self._call_step(function, attempt)
                except Exception as error:  # noqa: BLE001
                    # Return any error of the step, so that it is recorded in the saga's history. But if the caller's
                    # deadline has passed, raise TimeIsUp instead, so that the error does not count as a failed attempt.
                    raise_if_expired()
                    return error
                if (outcome := await self._after_success(state, result, attempt)) is not None:
                    return outcome
            finally:
                if self.late_save is None:
                    attempt._close_and_release_locks()
            await pause_after_conflict(conflicts)
        return TooManyConflicts(f"the step's required conditions failed {CONFLICTS_MAX} times in a row")

    async def _after_success(
        self, state: SagaState, result: object, attempt: StepAttempt
    ) -> SagaState | NeedsPerson | None:
        """Store the step's `result`, and return the new state. Return None if a condition of `attempt` fails."""
        try:
            new_state = saga_state.after_success(state, result)
            return new_state if await self._save_result(new_state, attempt) else None
        except AuthError:
            # The worker may not use the saga's own keys, which is no fault of the step.
            raise
        except (TypeError, ValueError, InvalidRequest, LeaseNotFound, WritesDenied) as error:
            return NeedsPerson(f"the step has run, but its result or its writes cannot be stored: {error}")

    async def _save_result(self, new_state: SagaState, attempt: StepAttempt) -> bool:
        """Store the state and the writes of a successful step. Return False if a condition of `attempt` fails.

        A cancellation leaves the write to `late_save`, because the step would otherwise run again. If the caller's
        deadline passed during the step, the cancellation is also delayed until the write has had `STORE_RESULT_WAIT_S`.
        """
        is_in_time = remaining_s() > 0
        wait = Deadline(STORE_RESULT_WAIT_S)
        save_task = None
        try:
            if is_in_time and not self._is_cancelled():
                return await self._save_step(new_state, attempt)
            save_task = in_background(self._save_in_time(new_state, attempt))
            return await shield(save_task)
        except asyncio.CancelledError:
            # The write may be repeated, because it takes effect at most once.
            if save_task is None or save_task.cancelling():
                save_task = in_background(self._save_in_time(new_state, attempt))
            self.late_save = save_task
            save_task.add_done_callback(lambda _: attempt._close_and_release_locks())
            if not is_in_time:
                await asyncio.wait([save_task], timeout=wait.remaining())
            raise

    async def _save_in_time(self, new_state: SagaState, attempt: StepAttempt) -> bool:
        """Call `_save_step`, but give up after `LATE_SAVE_S`. Log a failure, because the caller may have left."""
        try:
            async with asyncio.timeout(LATE_SAVE_S):
                return await self._save_step(new_state, attempt)
        except (TimeoutError, Unavailable, OutcomeUnknown, Closed, InvalidRequest, WritesDenied) as error:
            reason = str(error) or f"the cluster did not confirm the write within {LATE_SAVE_S:g} s"
            # Closing the client is a way to stop a worker, and may interrupt any step.
            level = logging.WARNING if isinstance(error, Closed) else logging.ERROR
            text = "saga %r: a finished step may run again, as its result was not stored: %s"
            LOG.log(level, text, new_state.id, reason)
            if isinstance(error, TimeoutError):
                raise OutcomeUnknown(reason, code="NO_ANSWER") from None
            raise

    async def _save_step(self, new_state: SagaState, attempt: StepAttempt) -> bool:
        """Call `_save` for a successful step, and outlast a brief denial of its writes.

        Raises:
            AuthError: the worker may not use the saga's own keys.
            WritesDenied: only the step's writes are denied.
        """
        for pause_s in PAUSES_AFTER_DENIAL_S:
            with contextlib.suppress(AuthError):
                return await self._save(new_state, attempt)
            await asyncio.sleep(pause_s)
            with no_deadline():
                await self._ownership.check_permission()
        try:
            return await self._save(new_state, attempt)
        except AuthError as error:
            raise WritesDenied(str(error)) from error

    async def _save(self, new_state: SagaState, attempt: StepAttempt | None = None) -> bool:
        """Commit `new_state` with the writes of `attempt`. Return False if a condition of `attempt` fails."""
        index_ops = self._keys.index_update_ops(self.stored_state, new_state, self._retention_leases.keep_s)

        async def write(ops: Sequence[Op] = (), conditions: Sequence[Comparison | Guard] = ()) -> bool:
            return await self._ownership.write(
                saga_state.to_json(new_state),
                (*index_ops, *ops),
                conditions,
                release=not new_state.open,
                retention_leases=self._retention_leases if new_state.finished else None,
                # If the step has run, store its result even after the lease has expired, unless another worker has
                # taken over the saga.
                even_if_expired=attempt is not None,
            )

        # Start the write even if the step finished just after the caller's deadline.
        with no_deadline():
            was_saved = await (write() if attempt is None else attempt._commit(write))
        if was_saved:
            self.stored_state = new_state
        return was_saved


def _cancel_count() -> int:
    task = asyncio.current_task()
    return task.cancelling() if task is not None else 0


def _has_only_conflicted(state: SagaState) -> bool:
    """Return whether every failed attempt at the current step has failed only on its required conditions."""
    details = [entry.detail for entry in state.history if entry.event == "failed"][-state.failures :]
    return sum(detail.startswith(f"{TooManyConflicts.__name__}:") for detail in details) == state.failures


def _state_after_failure(state: SagaState, step: Step, error: Exception) -> SagaState:
    """Return the state after `step` raised `error`: ready for a retry, compensating, or stuck.

    `NeedsPerson` asks for an operator. `StepRefused` means that the step had no effect and should not be retried.
    `step.attempts` is the maximum number of attempts. An `external` step has side effects in another system. If
    `external` is None, the user has not said whether it has any.
    """
    if isinstance(error, NeedsPerson) or (isinstance(error, StepRefused) and state.undoing):
        return saga_state.mark_stuck(state, str(error))
    if isinstance(error, StepRefused):
        return saga_state.start_compensation(
            saga_state.with_history_entry(state, "refused", str(error)), str(error), state.position - 1
        )
    text = f"{type(error).__name__}: {error}"
    state = replace(saga_state.with_history_entry(state, "failed", text), failures=state.failures + 1)
    if state.failures < step.attempts:
        return state
    if state.undoing or (step.external and step.compensate is None):
        return saga_state.mark_stuck(state, text)
    # Without `external`, neither way of compensating is safe. Skipping this step could leave its effect in place, and
    # its compensation could undo writes that were never committed.
    if step.external is None and not _has_only_conflicted(state):
        return saga_state.mark_stuck(state, f"the action may have taken effect, and `external` is not set: {text}")
    # The side effects of an external step may have happened even though the step failed. So compensation starts with
    # that step itself, and not with the previous one.
    return saga_state.start_compensation(state, text, state.position if step.external else state.position - 1)
