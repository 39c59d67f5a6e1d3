"""The types for defining a saga: `Step`, `StepAttempt`, and the exceptions that a step's functions may raise.

A *saga* is a sequence of steps, run by one *worker* process at a time. Each step has an *action*, and may have a
*compensation* that undoes the action. A *stuck* saga cannot proceed until an operator intervenes.
"""

from __future__ import annotations

import copy
import uuid
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final

from raftkv.client import ConfigError, Duration, Guard, LockLost
from raftkv.client.for_recipes import check_seconds
from raftkv.recipes.support.names import check_count
from raftkv.recipes.support.sync_async_checks import check_runs_when_called
from raftkv.recipes.workflows.attempt import Attempt
from raftkv.recipes.workflows.saga.state import SagaState

ATTEMPTS_MAX: Final = 1_000_000


class StepRefused(Exception):
    """Raised by an action that had no effect and should not be retried. The earlier steps are compensated."""


class NeedsPerson(Exception):
    """Raised by an action or compensation to make the saga stuck. `Saga.stuck()` then lists it for an operator."""


class StepAttempt(Attempt):
    """One attempt of a saga's action or compensation, which gets this object as its argument.

    The inherited `write` method queues writes to the cluster. They commit after the action or compensation has
    returned, and only if no other worker has taken over the saga.

    ```python
    from raftkv.recipes.blocking import Saga

    def reserve(step: StepAttempt) -> None:
        step.write(raftkv.Put(f"reserved/{step.saga_id}", step.data["item"]))

    Saga(client, "reservations", [Step(reserve, external=False)]).run("order-17", {"item": "tea"})
    assert client.get("reserved/order-17").text == "tea"
    ```

    Attributes:
        id: the UUID of this action or compensation. It stays the same across attempts.
        action_id: the `id` of the step's action. A compensation uses it to identify the operation to undo.
        saga_id: the id with which the saga was started.
        data: the data with which the saga was started.
        results: the return values of the completed actions, by step name.
    """

    def __init__(self, state: SagaState, guard: Guard, is_owner: Callable[[], bool] = lambda: True) -> None:
        """Create an attempt at the current step of the saga whose stored progress is `state`.

        `guard` is the condition that this worker still owns the saga.
        """
        self.action_id = state.action_id
        undoing = state.status == "compensating"
        # A compensation derives its id from the id of the action, so the id is the same on every worker.
        super().__init__(str(uuid.uuid5(uuid.UUID(self.action_id), "undo")) if undoing else self.action_id, guard)
        self.saga_id = state.id
        # Copy the values, because the step's function may mutate them. Without the copy, later attempts on this worker
        # would see that mutation, while attempts on other workers would not.
        self.data: Any = copy.deepcopy(state.data)
        self.results: dict[str, Any] = copy.deepcopy(state.results)
        self._is_owner = is_owner
        self._is_stopping = False

    def check(self) -> None:
        """Raise LockLost if this worker is stopping, or no longer owns the saga. This method does not block.

        Let the error propagate out of the step. It does not count as a failed attempt, and another worker runs the step
        again.
        """
        if self._is_stopping or not self._is_owner():
            reason = "is stopping" if self._is_stopping else "no longer owns it"
            raise LockLost(f"saga {self.saga_id!r} is left to others: this worker {reason}", code="LOCK_LOST")


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a saga: an action, and optionally a compensation that undoes the action.

    Both functions take a `StepAttempt`. They are async functions for the asyncio `Saga`, and plain functions for the
    blocking `Saga`.

    ```python
    from raftkv.recipes.blocking import Saga

    def charge(step: StepAttempt) -> None:
        print("charging the card with the idempotency key", step.id)

    def refund(step: StepAttempt) -> None:
        print("refunding the charge", step.action_id)

    Saga(client, "payments", [Step(charge, refund, external=True)]).run("payment-17", {"cents": 900})
    ```
    """

    action: Callable[[StepAttempt], object]
    """Performs the step. The return value must be JSON-serializable."""
    compensate: Callable[[StepAttempt], object] | None = None
    """Undoes the step; None if there is nothing to undo."""
    _: KW_ONLY
    name: str = ""
    """Identifies the step in stored sagas. Defaults to the name of `action`."""
    external: bool | None = None
    """Whether the action has side effects besides the writes that it queues with `StepAttempt.write`. This decides what
    happens when the action runs out of attempts:

    - False: the action had no effect, so the earlier steps are compensated.
    - True: it may have taken effect, so this step is compensated too. Without `compensate`, the saga gets stuck.
    - None: the saga gets stuck, because the effect is unknown. If every attempt failed only on a condition of
      `StepAttempt.require`, the earlier steps are compensated instead.
    """
    attempts: int = 5
    """The maximum number of attempts. If the action uses them up, `external` decides what follows. If the
    compensation uses them up, the saga gets stuck and waits for an operator."""
    pause: Duration = 0.2
    """The maximum backoff before the first retry, in seconds. It doubles with each retry, up to a minute."""

    def __post_init__(self) -> None:
        for field, function in (("action", self.action), ("compensate", self.compensate or self.action)):
            check_runs_when_called(field, function)
        check_count("attempts", self.attempts, ATTEMPTS_MAX)
        object.__setattr__(self, "pause", check_seconds("pause", self.pause))
        name = self.name or getattr(self.action, "__name__", "<lambda>")
        if name == "<lambda>":
            raise ConfigError("name", "the action has no name of its own, so the step needs one")
        object.__setattr__(self, "name", name)
