"""A history: what clients have asked and seen, and when. It records calls of both clients of the SDK."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Literal, Protocol, get_args

from raftkv.client.errors import OutcomeUnknown, RaftkvError
from raftkv.client.results import DeleteResult, Event, KeyValue, PutResult
from raftkv.private_files import opener
from raftkv.user_text import read_text

Kind = Literal["put", "delete", "get", "hold", "lease", "revoke", "watch", "event"]
Outcome = Literal["ok", "failed", "unknown"]


@dataclasses.dataclass(slots=True, eq=False)
class Operation:
    """One thing that a client did or saw. docs/chaos.md says which fields each kind has."""

    kind: Kind
    key: str
    start: float
    end: float
    outcome: Outcome = "ok"
    """`failed`: certainly not done. `unknown`: perhaps done, at any time after `start`."""
    value: str | None = None
    """None for a key that is absent or was deleted."""
    revision: int = 0
    """Of the change that was made, read or reported. For a watch: up to where it has delivered all events."""
    version: int = 0
    if_revision: int | None = None
    start_revision: int = 0
    lease: int = 0
    lock: str = ""
    fence: int = 0
    watch: str = ""
    client: str = ""
    error: str = ""

    def answer(self, result: KeyValue | PutResult | DeleteResult | None) -> None:
        """Record what the SDK's call has returned."""
        self.outcome = "ok"
        if isinstance(result, KeyValue):
            self.value, self.revision, self.version = _text(result.value), result.mod_revision, result.version
        elif isinstance(result, PutResult) or (result is not None and result.deleted):
            self.revision = result.revision

    def as_dict(self) -> dict[str, Any]:
        """The fields that are not at their default."""
        return {name: value for name, each in _FIELDS.items() if (value := getattr(self, name)) != each.default}

    def __str__(self) -> str:
        shown = ("kind", "key", "start", "end", "client")
        rest = " ".join(f"{name}={value!r:.60}" for name, value in self.as_dict().items() if name not in shown)
        absent = "absent" if self.kind in ("get", "event") and self.value is None else ""
        words = (
            f"{self.start:.4f} to {self.end:.4f}",
            self.client,
            self.kind,
            self.key and repr(self.key),
            absent,
            rest,
        )
        return " ".join(filter(None, words))


_FIELDS = {field.name: field for field in dataclasses.fields(Operation)}
_JSON_TYPES = {"str": (str,), "int": (int,), "float": (int, float), "None": (type(None),)}
_CHOICES = {"kind": get_args(Kind), "outcome": get_args(Outcome)}


class _Lock(Protocol):
    @property
    def fence(self) -> int: ...
    @property
    def held(self) -> bool: ...


class _Lease(Protocol):
    @property
    def id(self) -> int: ...
    def remaining(self) -> float: ...


class History:
    """Operations, in any order. Any number of tasks and threads may record them.

    Args:
        clock: one clock for all clients. The default is the same in all processes of a machine.
    """

    def __init__(self, operations: Iterable[Operation] = (), clock: Callable[[], float] = time.monotonic) -> None:
        self.operations = list(operations)
        self.clock = clock
        self._holds: dict[tuple[str, int, str], Operation] = {}
        self._leases: dict[int, Operation] = {}

    def __iter__(self) -> Iterator[Operation]:
        return iter(self.operations)

    @contextlib.contextmanager
    def call(
        self,
        kind: Literal["put", "delete", "get", "revoke"],
        key: str | bytes = "",
        value: str | bytes | None = None,
        **fields: Any,
    ) -> Iterator[Operation]:
        """Record the call that the block makes. Pass its result to `answer`. An exception is recorded, and passes.

        Args:
            fields: `client`, `if_revision`, `lease`; `lock` and `fence` for a write by the holder of a lock.
        """
        operation = self._add(kind, key, outcome="unknown", value=None if value is None else _text(value), **fields)
        try:
            yield operation
        except RaftkvError as error:
            if operation.outcome != "ok":
                perhaps_done = isinstance(error, OutcomeUnknown) or getattr(error, "perhaps_done", False)
                operation.outcome, operation.error = "unknown" if perhaps_done else "failed", type(error).__name__
            raise
        finally:
            operation.end = self.clock()

    def held(self, name: str, lock: _Lock, client: str = "") -> None:
        """Record that a lock is held now, if it is. Call it after the lock is acquired, and before it is released."""
        now = self.clock()  # first: a lock that is held a moment later was held at this time too
        if lock.held:
            holder = (name, lock.fence, client)
            if holder not in self._holds:
                self._holds[holder] = Operation("hold", name, now, now, fence=lock.fence, client=client)
                self.operations.append(self._holds[holder])
            self._holds[holder].end = now

    def alive(self, lease: _Lease, client: str = "") -> None:
        """Record until when a lease is promised to live. If you revoke it before, record that with `call`."""
        now = self.clock()
        if remaining_s := lease.remaining():
            if lease.id not in self._leases:
                self._leases[lease.id] = self._add("lease", "", lease=lease.id, client=client)
            promise = self._leases[lease.id]
            promise.end = max(promise.end, now + remaining_s)

    def watch(self, prefix: str | bytes, start_revision: int, client: str = "") -> Callable[[Event], None]:
        """Record a watch of all keys with a prefix. Returns a function to call with each of its events."""
        watch = self._add("watch", prefix, start_revision=start_revision, watch=uuid.uuid4().hex[:8], client=client)

        def record(event: Event) -> None:
            seen = self._add("event", event.key, revision=event.revision, watch=watch.watch, client=client)
            if event.kind == "put":
                seen.answer(event.item)
            # More events of this revision may follow.
            watch.end, watch.revision = seen.end, max(watch.revision, event.revision - 1)

        return record

    def save(self, path: Path | str) -> None:
        """Write a file with one JSON object for each operation, readable by its owner only."""
        with open(path, "w", encoding="utf-8", opener=opener) as file:
            file.writelines(json.dumps(each.as_dict()) + "\n" for each in self)

    @classmethod
    def load(cls, *paths: Path | str) -> History:
        """Read files as `save` writes them, as one history.

        Raises:
            OSError: a file cannot be read.
            ValueError: a line is wrong. The message names file, line and field.
        """
        history = cls()
        for path in paths:
            place = str(path)
            try:
                for number, line in enumerate(read_text(Path(path)).split("\n"), 1):
                    place = f"{path}, line {number}"
                    if line.strip():
                        history.operations.append(_operation(json.loads(line)))
            except ValueError as error:
                reason = f"it is no JSON: {error.msg}" if isinstance(error, json.JSONDecodeError) else error
                raise ValueError(f"{place}: {reason}") from None
        return history

    def _add(self, kind: Kind, key: str | bytes, **fields: Any) -> Operation:
        now = self.clock()
        operation = Operation(kind, _text(key), now, now, **fields)
        self.operations.append(operation)
        return operation


def _text(data: str | bytes) -> str:
    return data if isinstance(data, str) else data.decode("utf-8", "surrogateescape")


def _operation(fields: object) -> Operation:
    """The operation of a line in a file. Raises ValueError."""
    if not isinstance(fields, dict):
        raise ValueError("it is no JSON object")
    for name, value in fields.items():
        if name not in _FIELDS:
            raise ValueError(f"unknown field {name!r} (known: {', '.join(_FIELDS)})")
        if name in _CHOICES:
            if value not in _CHOICES[name]:
                raise ValueError(f"{name}: {value!r} is not one of {', '.join(_CHOICES[name])}")
        elif not any(type(value) in _JSON_TYPES[each] for each in str(_FIELDS[name].type).split(" | ")):
            raise ValueError(f"{name}: {value!r} is not {_FIELDS[name].type}")
    if missing := [name for name in ("kind", "start", "end") if name not in fields]:
        raise ValueError(f"{missing[0]} is missing")
    operation = Operation(**{"key": "", **fields})
    if not -math.inf < operation.start <= operation.end:
        raise ValueError(f"end: {operation.end} is before start")
    if operation.kind == "put" and operation.value is None:
        raise ValueError("value is missing")
    if (
        operation.outcome == "ok"
        and (operation.value is not None or operation.kind == "event")
        and not operation.revision
    ):
        raise ValueError("revision is missing: the checkers order changes by it")
    return operation
