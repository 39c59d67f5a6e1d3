"""The stored state of one saga, how it changes, and its keys. Nothing here calls the cluster.

    pending -> running -> completed
                  |
                  v
             compensating -> compensated          running and compensating can become stuck, until a person decides

Below `<name>/.saga/`, `states/<id>` has the state as JSON. Two indexes are written in the same transactions:
`work/open/<id>` exists while the saga needs a worker, and `stuck/<id>` while it needs a person.
"""

from __future__ import annotations

import json
import time
import uuid
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, TypeAlias

from raftkv.client import Delete, Put
from raftkv.client.keys import Text
from raftkv.client.txn import Op
from raftkv.recipes.codec import encode
from raftkv.recipes.names import prefix_of

SagaStatus: TypeAlias = Literal["pending", "running", "compensating", "completed", "compensated", "stuck"]
HISTORY_MAX: Final = 250  # entries; beyond that, the oldest ones after the first are dropped
DETAIL_MAX: Final = 300  # bytes


@dataclass(frozen=True)
class SagaEntry:
    """One entry of a saga's history."""

    time: float
    """Seconds since 1970, by the clock of the process that wrote the entry."""
    event: str
    """started, resumed, done, failed, refused, undone, stuck or resolved."""
    step: str
    detail: str
    """The error, or a person's decision and note."""


@dataclass(frozen=True)
class SagaState:
    """One saga, as of its last change."""

    id: str
    status: SagaStatus
    data: Any
    steps: tuple[str, ...]
    """The names of the steps with which the saga was started."""
    token: str
    """A random UUID. The ids of the steps are made from it, so they are new if an expired saga id is used again."""
    position: int = 0
    """The index in `steps` of the step that is done or undone next."""
    undoing: bool = False
    """Whether the compensation has begun."""
    results: dict[str, Any] = field(default_factory=dict)
    """What the finished actions have returned, by the name of their step."""
    error: str = ""
    """Why the saga is compensated. Why it is stuck is in the last entry of `history`."""
    failures: int = 0
    """How many attempts at the present step have raised an error."""
    takeovers: int = 0
    """How many workers have died or stopped at the present step."""
    history: tuple[SagaEntry, ...] = ()

    @property
    def step(self) -> str:
        """The name of the step that is done or undone next; "" if the saga has finished."""
        return "" if self.finished else self.steps[self.position]

    @property
    def action_id(self) -> str:
        """The id that the action of `step` passes on. With it, a person can ask another service what has happened."""
        return str(uuid.uuid5(uuid.UUID(self.token), self.step))

    @property
    def finished(self) -> bool:
        """Whether the saga is completed or compensated."""
        return self.status in ("completed", "compensated")

    @property
    def open(self) -> bool:
        """Whether workers carry the saga on: it is neither finished nor stuck."""
        return not self.finished and self.status != "stuck"


def started(id: str, data: object, steps: tuple[str, ...]) -> SagaState:
    """A new saga."""
    stored = json.loads(encode(json, data, "data"))
    return noted(SagaState(id, "pending", stored, steps, str(uuid.uuid4())), "started")


def noted(state: SagaState, event: str, detail: str = "") -> SagaState:
    """`state` with one more entry in its history."""
    history = (*state.history, SagaEntry(time.time(), event, state.step, _short(detail)))
    return replace(state, history=history if len(history) <= HISTORY_MAX else history[:1] + history[2:])


def moved_to(state: SagaState, position: int) -> SagaState:
    """`state` before the first attempt at the step at `position`, or at its end if there is no such step."""
    status: SagaStatus
    if state.undoing:
        status = "compensating" if position >= 0 else "compensated"
    else:
        status = "running" if position < len(state.steps) else "completed"
    return replace(state, status=status, position=position, failures=0, takeovers=0)


def succeeded(state: SagaState, result: object) -> SagaState:
    """`state` after its present action has returned `result`, or after its present compensation."""
    if state.undoing:
        return moved_to(noted(state, "undone"), state.position - 1)
    _, results = json.loads(encode(json, [state.data, {**state.results, state.step: result}], "data and results"))
    return moved_to(replace(noted(state, "done"), results=results), state.position + 1)


def turned_back(state: SagaState, error: str, position: int) -> SagaState:
    """`state` when the compensation begins, with the step at `position`."""
    return moved_to(replace(state, undoing=True, error=_short(error)), position)


def stuck(state: SagaState, reason: str) -> SagaState:
    """`state` when it needs a person."""
    return replace(noted(state, "stuck", reason), status="stuck")


def _short(text: str) -> str:
    return text.encode(errors="replace")[:DETAIL_MAX].decode(errors="ignore")


def to_json(state: SagaState) -> bytes:
    """`state` as it is stored."""
    return json.dumps({**vars(state), "history": [vars(entry) for entry in state.history]}).encode()


def from_json(value: bytes) -> SagaState:
    """The state that `to_json` has stored."""
    fields = json.loads(value)
    history = tuple(SagaEntry(**entry) for entry in fields["history"])
    return SagaState(**{**fields, "steps": tuple(fields["steps"]), "history": history})


class SagaKeys:
    """The prefixes of the keys of all sagas with one name. A saga's id follows each."""

    def __init__(self, name: Text) -> None:
        prefix = prefix_of(name, "saga")
        self.states: Final = prefix + b"states/"
        self.stuck: Final = prefix + b"stuck/"
        self.work: Final = prefix + b"work/"  # so that one watch covers the next two
        self.open: Final = self.work + b"open/"
        self.owners: Final = self.work + b"owners/"

    def index_changes(self, old: SagaState | None, new: SagaState) -> tuple[Op, ...]:
        """The operations that keep the indexes right when `new` replaces `old`."""
        before, after = self._index_key(old), self._index_key(new)
        if before == after:
            return ()
        return (*([Delete(before)] if before else []), *([Put(after)] if after else []))

    def _index_key(self, state: SagaState | None) -> bytes:
        if state is None or state.finished:
            return b""
        return (self.open if state.open else self.stuck) + state.id.encode()
