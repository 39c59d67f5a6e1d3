"""What the user of a saga defines: steps, what their functions get, and what they may raise."""

from __future__ import annotations

import copy
import uuid
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final

from raftkv.client import ConfigError, Guard
from raftkv.client.options import check_seconds
from raftkv.recipes.attempt import Attempt
from raftkv.recipes.names import check_count
from raftkv.recipes.saga.state import SagaState

ATTEMPTS_MAX: Final = 1_000_000


class StepRefused(Exception):
    """Raise it in an action that has done nothing and will not succeed. The earlier steps are compensated."""


class NeedsPerson(Exception):
    """Raise it in an action or a compensation to stop the saga, and to put it on the list of `Saga.stuck`."""


class StepAttempt(Attempt):
    """The argument of an action or a compensation.

    Attributes:
        id: a UUID that is the same in every attempt at this action, or at this compensation.
        action_id: the `id` of the step's action. A compensation names with it what it undoes.
        saga_id: the id with which the saga was started.
        data: the data with which the saga was started.
        results: what the finished actions have returned, by the name of their step.
    """

    def __init__(self, state: SagaState, guard: Guard) -> None:
        self.action_id = state.action_id
        undoing = state.status == "compensating"
        super().__init__(str(uuid.uuid5(uuid.UUID(self.action_id), "undo")) if undoing else self.action_id, guard)
        self.saga_id = state.id
        # Copies, so that an attempt sees the same whether or not its worker has made the earlier ones.
        self.data: Any = copy.deepcopy(state.data)
        self.results: dict[str, Any] = copy.deepcopy(state.results)


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a saga. Its functions take a `StepAttempt`. They are async for asyncio, and plain for threads."""

    action: Callable[[StepAttempt], object]
    """Does the step. JSON must be able to encode its result."""
    compensate: Callable[[StepAttempt], object] | None = None
    """Undoes the step; None if there is nothing to undo."""
    _: KW_ONLY
    name: str = ""
    """Stands for the step in stored sagas. The default is the name of `action`."""
    external: bool = False
    """Whether the action has effects outside of `StepAttempt.write`. If all its attempts fail, it may still have taken
    effect. So it is compensated too, and without `compensate` the saga is stuck."""
    attempts: int = 5
    """How often the action may fail before the saga is compensated, and the compensation before it is stuck."""
    pause: float = 0.2
    """At most this many seconds pass before the second attempt. The pause doubles with each one, up to a minute."""

    def __post_init__(self) -> None:
        for field, function in (("action", self.action), ("compensate", self.compensate or self.action)):
            if not callable(function):
                raise ConfigError(field, f"{function!r} is not a function")
        check_count("attempts", self.attempts, ATTEMPTS_MAX)
        check_seconds("pause", self.pause)
        name = self.name or getattr(self.action, "__name__", "<lambda>")
        if name == "<lambda>":
            raise ConfigError("name", "the action has no name of its own, so the step needs one")
        object.__setattr__(self, "name", name)
