"""The stored state of a saga, its transitions, and its key layout. This module does no I/O.

A *saga* is a sequence of steps, run by a *worker*. Each step has an *action*, and may have a *compensation* that undoes
the action. A saga's status changes as follows:

    pending -> running -> completed
                  |
                  v
             compensating -> compensated

A running or compensating saga can also become *stuck*, which means that it needs an operator's decision. After that
decision, the saga is pending again, unless the decision has finished it.

Sagas with the same steps are stored under a *name* that the user chooses. All their keys are under `<name>/.saga/`.
`states/<id>` holds a saga's state as JSON. Two index keys are updated in the same transaction as the state:
`work/open/<id>` exists while the saga needs a worker, and `stuck/<id>` exists while it is stuck. The value of
`stuck/<id>` is the worker's `keep` setting, which is used if an operator finishes the saga. The key `spare` reserves
quota, so that a worker can claim a saga even when the quota is full; see `keep_room`.
"""

from __future__ import annotations

import json
import time
import uuid
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, TypeAlias

from raftkv.client import Delete, Op, Put, Text
from raftkv.recipes.support.codec import encode
from raftkv.recipes.support.names import recipe_key_prefix

SagaStatus: TypeAlias = Literal["pending", "running", "compensating", "completed", "compensated", "stuck"]
# A longer history keeps its first entry and its most recent entries.
HISTORY_MAX: Final = 250
# Error texts and notes are truncated to this many bytes.
DETAIL_MAX: Final = 300


@dataclass(frozen=True)
class SagaEntry:
    """One entry of a saga's history."""

    time: float
    """Unix time in seconds, by the clock of the process that wrote the entry."""
    event: str
    """What happened:

    - "started": the saga was created.
    - "resumed": a worker took the saga over from one that died or stopped.
    - "done", "undone": the step's action succeeded, or its compensation succeeded.
    - "failed": an attempt at the step raised an error.
    - "refused": the action reported that it had no effect and should not be retried.
    - "stuck", "resolved": the saga needs an operator's decision, or the operator has decided.
    """
    step: str
    detail: str
    """The error, or an operator's decision and note."""


@dataclass(frozen=True)
class SagaState:
    """One saga, as of its last change."""

    id: str
    status: SagaStatus
    data: Any
    """The input with which the saga was started."""
    steps: tuple[str, ...]
    """The names of the steps with which the saga was started."""
    token: str
    """A random UUID from which `action_id` is derived. Even if a new saga reuses an old id, its action ids differ."""
    position: int = 0
    """The index in `steps` of the next step to run or compensate."""
    undoing: bool = False
    """Whether the compensation has begun."""
    results: dict[str, Any] = field(default_factory=dict)
    """The return values of the completed actions, by step name."""
    error: str = ""
    """The error that triggered compensation. The reason why a saga is stuck is in the last entry of `history`."""
    failures: int = 0
    """How many attempts at the current step have raised an error."""
    takeovers: int = 0
    """How many workers have died or stopped at the current step."""
    history: tuple[SagaEntry, ...] = ()

    @property
    def step(self) -> str:
        """The name of the next step to run or compensate; "" if the saga has finished."""
        return "" if self.finished else self.steps[self.position]

    @property
    def action_id(self) -> str:
        """The idempotency key of the current step's action.

        If the action passes this key to an external service, an operator can use it there to look up the outcome.
        """
        return str(uuid.uuid5(uuid.UUID(self.token), self.step))

    @property
    def finished(self) -> bool:
        """Whether the saga is completed or compensated."""
        return self.status in ("completed", "compensated")

    @property
    def open(self) -> bool:
        """Whether the saga needs a worker, meaning that it is neither finished nor stuck."""
        return not self.finished and self.status != "stuck"


def initial_state(id: str, data: object, steps: tuple[str, ...]) -> SagaState:
    """Return the initial state of a new saga."""
    # Pass `data` through JSON, so that it looks the same as after loading (for example, tuples become lists).
    normalized_data = json.loads(encode(codec=json, value=data, label="data"))
    return with_history_entry(SagaState(id, "pending", normalized_data, steps, str(uuid.uuid4())), "started")


def with_history_entry(state: SagaState, event: str, detail: str = "") -> SagaState:
    """Return `state` with an entry appended to its history."""
    history = (*state.history, SagaEntry(time.time(), event, state.step, _truncate(detail)))
    return replace(state, history=history if len(history) <= HISTORY_MAX else history[:1] + history[2:])


def move_to_step(state: SagaState, position: int) -> SagaState:
    """Return `state` moved to the step at `position`. If `position` is out of range, the saga is finished."""
    status: SagaStatus
    if state.undoing:
        status = "compensating" if position >= 0 else "compensated"
    else:
        status = "running" if position < len(state.steps) else "completed"
    return replace(state, status=status, position=position, failures=0, takeovers=0)


def after_success(state: SagaState, result: object) -> SagaState:
    """Return the state after the current action or compensation succeeded. Only actions have a `result`."""
    if state.undoing:
        return move_to_step(with_history_entry(state, "undone"), state.position - 1)
    # Encode the data together with the results, so that the size limit of `encode` applies to their total.
    _, results = json.loads(encode(json, [state.data, {**state.results, state.step: result}], label="data and results"))
    return move_to_step(replace(with_history_entry(state, "done"), results=results), state.position + 1)


def start_compensation(state: SagaState, error: str, position: int) -> SagaState:
    """Return `state` switched to compensation, starting with the step at `position`."""
    return move_to_step(replace(state, undoing=True, error=_truncate(error)), position)


def mark_stuck(state: SagaState, reason: str) -> SagaState:
    """Return `state` marked as needing an operator's decision."""
    return replace(with_history_entry(state, "stuck", reason), status="stuck")


def _truncate(text: str) -> str:
    return text.encode(errors="replace")[:DETAIL_MAX].decode(errors="ignore")


def to_json(state: SagaState) -> bytes:
    """Serialize `state` for storage."""
    return json.dumps({**vars(state), "history": [vars(entry) for entry in state.history]}).encode()


def from_json(value: bytes) -> SagaState:
    """Parse the output of `to_json`."""
    fields = json.loads(value)
    history = tuple(SagaEntry(**entry) for entry in fields["history"])
    return SagaState(**{**fields, "steps": tuple(fields["steps"]), "history": history})


class SagaKeys:
    """The key prefixes for the sagas of one name. A full key is a prefix followed by a saga id."""

    def __init__(self, name: Text) -> None:
        prefix = recipe_key_prefix(name, kind="saga")
        self.states_prefix: Final = prefix + b"states/"
        self.stuck_prefix: Final = prefix + b"stuck/"
        self.spare: Final = prefix + b"spare"
        # `open_prefix` and `owners_prefix` share this prefix, so that one watch covers both.
        self.work_prefix: Final = prefix + b"work/"
        self.open_prefix: Final = self.work_prefix + b"open/"
        # A key under this prefix exists while a worker owns the saga.
        self.owners_prefix: Final = self.work_prefix + b"owners/"

    def index_update_ops(self, old: SagaState | None, new: SagaState, keep_s: float | None = None) -> tuple[Op, ...]:
        """Return the operations that update the index keys when state `new` replaces state `old`."""
        old_key = self._index_key(old)
        new_key = self._index_key(new)
        if old_key == new_key:
            return ()
        value = str(keep_s) if keep_s and new.status == "stuck" else ""
        return (*([Delete(old_key)] if old_key else []), *([Put(new_key, value)] if new_key else []))

    def _index_key(self, state: SagaState | None) -> bytes:
        if state is None or state.finished:
            return b""
        return (self.open_prefix if state.open else self.stuck_prefix) + state.id.encode()
