"""Records client operations with their results and timing, as input for the consistency checkers.

Recording works with both `Client` and `AsyncClient`.
"""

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
from raftkv.common.private_files import owner_only_opener
from raftkv.common.user_text import decode_text

OperationKind = Literal["put", "delete", "get", "hold", "lease", "revoke", "watch", "event"]
Outcome = Literal["ok", "failed", "unknown"]


@dataclasses.dataclass(slots=True, eq=False)
class Operation:
    """One action or observation of a client. In a saved recording, it is one line with a JSON object.

    Each line has `kind`, and `start` and `end` in seconds. `outcome` is "ok" (the default), "failed" or "unknown", and
    `client` is a name for messages. The other fields depend on the kind:

    - "put": `key`, `value` and `revision`; optionally `if_revision`, `lease`, and `lock` with `fence`.
    - "delete": `key`, and `revision` if the key was deleted.
    - "get": `key`; if it was found, `value`, its mod `revision` and optionally `version`.
    - "hold": the lock `key` was held from `start` to `end`, with the token `fence`.
    - "lease": `lease` is guaranteed to be alive until `end`.
    - "revoke": `lease` was revoked.
    - "watch": a watch of the prefix `key` from `start_revision` has delivered all events up to `revision`. `watch` is
      any name for it.
    - "event": `watch` delivered a change of `key` at `revision`, with `value` unless the key was deleted.
    """

    kind: OperationKind
    key: str
    """The key. For a "hold" operation, this is the name of the lock, and for a "watch" it is the prefix."""
    start: float
    end: float
    outcome: Outcome = "ok"
    """`failed` means definitely not applied. `unknown` means possibly applied, at any time after `start`."""
    value: str | None = None
    """None for a key that is absent or was deleted."""
    revision: int = 0
    """The revision that was written or observed. For a watch, the revision up to which all events were delivered."""
    version: int = 0
    """The key's version as in etcd, which is the number of puts since its creation. 0 means unknown."""
    if_revision: int | None = None
    """The mod revision that a conditional write requires. 0 means that the key must be absent."""
    start_revision: int = 0
    """The first revision that a watch requested."""
    lease: int = 0  # lease id
    lock: str = ""
    """The name of the lock that was held during a write."""
    fence: int = 0  # the lock's fencing token
    watch: str = ""
    """The id that links a watch to its events."""
    client: str = ""
    error: str = ""
    """The class name of the exception, if the request raised one."""

    def answer(self, result: KeyValue | PutResult | DeleteResult | None) -> None:
        """Mark the operation as successful and record the result that the raftkv client returned."""
        self.outcome = "ok"
        if isinstance(result, KeyValue):
            self.value = _text(result.value)
            self.revision = result.mod_revision
            self.version = result.version
        elif isinstance(result, PutResult) or (result is not None and result.deleted):
            self.revision = result.revision

    def as_dict(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults."""
        return {name: value for name, field in _FIELDS.items() if (value := getattr(self, name)) != field.default}

    def __str__(self) -> str:
        leading_fields = ("kind", "key", "start", "end", "client")
        other_fields = " ".join(
            f"{name}={value!r:.60}" for name, value in self.as_dict().items() if name not in leading_fields
        )
        absent_marker = "absent" if self.kind in ("get", "event") and self.value is None else ""
        words = (
            f"{self.start:.4f} to {self.end:.4f}",
            self.client,
            self.kind,
            self.key and repr(self.key),
            absent_marker,
            other_fields,
        )
        return " ".join(filter(None, words))


_FIELDS = {field.name: field for field in dataclasses.fields(Operation)}
# For each type name in a field's annotation, the types that the field's decoded JSON value may have.
_JSON_TYPES = {"str": (str,), "int": (int,), "float": (int, float), "None": (type(None),)}
_CHOICES = {"kind": get_args(OperationKind), "outcome": get_args(Outcome)}


class _LockLike(Protocol):
    @property
    def fence(self) -> int: ...
    @property
    def held(self) -> bool: ...


class _LeaseLike(Protocol):
    @property
    def id(self) -> int: ...
    def remaining(self) -> float: ...


class History:
    """A recording of the operations of clients, which `check` compares with raftkv's consistency guarantees.

    Tasks and threads may record into it concurrently, and the order of recording does not matter. The keys must be
    absent at first, and the recording must contain every write to them.

    ```python
    import uuid

    history = History()
    key = f"test/{uuid.uuid4()}"
    with history.call("put", key, "green") as call:
        call.answer(client.put(key, "green"))
    with history.call("get", key) as call:
        call.answer(client.get(key))
    assert check(history).ok
    ```

    Args:
        clock: the time source, which all clients must share. All processes on one machine share the default clock.
    """

    def __init__(self, operations: Iterable[Operation] = (), clock: Callable[[], float] = time.monotonic) -> None:
        self.operations = list(operations)
        self.clock = clock
        # The "hold" operations, by lock name, fencing token and client.
        self._holds: dict[tuple[str, int, str], Operation] = {}
        self._leases: dict[int, Operation] = {}  # keyed by lease id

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
        """Record the request made inside the `with` block.

        The block receives an `Operation`, and must call `operation.answer(result)` with the request's result. A
        `RaftkvError` is recorded and re-raised.

        Args:
            fields: extra `Operation` fields, such as `client`, `if_revision` and `lease`. For a write made while
                holding a lock, also pass `lock` and `fence`.
        """
        operation = self._add(kind, key, outcome="unknown", value=None if value is None else _text(value), **fields)
        try:
            yield operation
        except RaftkvError as error:
            if operation.outcome != "ok":
                # If the client is closed while a write is in flight, it sets `perhaps_done` on the error.
                perhaps_done = isinstance(error, OutcomeUnknown) or getattr(error, "perhaps_done", False)
                operation.outcome = "unknown" if perhaps_done else "failed"
                operation.error = type(error).__name__
            raise
        finally:
            operation.end = self.clock()

    def held(self, name: str, lock: _LockLike, client: str = "") -> None:
        """Record that `lock` is held at this moment. Do nothing if it is not held.

        Call this after acquiring the lock and again before releasing it. The two calls mark the start and the end of
        one "hold" operation.
        """
        # Read the clock first. If the check below passes, the lock was then also held at `now`.
        now = self.clock()
        if lock.held:
            holder = (name, lock.fence, client)
            if holder not in self._holds:
                self._holds[holder] = Operation("hold", name, now, now, fence=lock.fence, client=client)
                self.operations.append(self._holds[holder])
            self._holds[holder].end = now

    def alive(self, lease: _LeaseLike, client: str = "") -> None:
        """Record how long the lease is guaranteed to stay alive.

        If you revoke the lease early, also record the revocation with `call("revoke", ...)`.
        """
        now = self.clock()
        if remaining_s := lease.remaining():
            if lease.id not in self._leases:
                self._leases[lease.id] = self._add("lease", "", lease=lease.id, client=client)
            lease_operation = self._leases[lease.id]
            lease_operation.end = max(lease_operation.end, now + remaining_s)

    def watch(self, prefix: str | bytes, start_revision: int, client: str = "") -> Callable[[Event], None]:
        """Record a prefix watch. Return a function that you must call with each event."""
        watch = self._add("watch", prefix, start_revision=start_revision, watch=uuid.uuid4().hex[:8], client=client)

        def record(event: Event) -> None:
            event_operation = self._add("event", event.key, revision=event.revision, watch=watch.watch, client=client)
            if event.kind == "put":
                event_operation.answer(event.item)
            watch.end = event_operation.end
            # More events of this revision may follow, so only the previous revision is known to be complete.
            watch.revision = max(watch.revision, event.revision - 1)

        return record

    def save(self, path: Path | str) -> None:
        """Write a file with one JSON object for each operation, readable by its owner only."""
        with open(path, "w", encoding="utf-8", opener=owner_only_opener) as file:
            file.writelines(json.dumps(operation.as_dict()) + "\n" for operation in self)

    @classmethod
    def load(cls, *paths: Path | str) -> History:
        """Load files written by `save` and merge them into one recording.

        Raises:
            OSError: a file cannot be read.
            ValueError: a line is invalid. The message identifies the file, line and field.
        """
        history = cls()
        for path in paths:
            location = str(path)
            try:
                for line_number, line in enumerate(decode_text(Path(path).read_bytes()).split("\n"), 1):
                    location = f"{path}, line {line_number}"
                    if line.strip():
                        history.operations.append(_parse_operation(json.loads(line)))
            except ValueError as error:
                reason = f"it is not valid JSON: {error.msg}" if isinstance(error, json.JSONDecodeError) else error
                raise ValueError(f"{location}: {reason}") from None
        return history

    def _add(self, kind: OperationKind, key: str | bytes, **fields: Any) -> Operation:
        now = self.clock()
        operation = Operation(kind, _text(key), now, now, **fields)
        self.operations.append(operation)
        return operation


def _text(data: str | bytes) -> str:
    return data if isinstance(data, str) else data.decode("utf-8", "surrogateescape")


def _parse_operation(fields: object) -> Operation:
    """Build an operation from one decoded JSON line. Raise ValueError if it is invalid."""
    if not isinstance(fields, dict):
        raise ValueError("it is not a JSON object")
    for name, value in fields.items():
        if name not in _FIELDS:
            raise ValueError(f"unknown field {name!r} (known: {', '.join(_FIELDS)})")
        if name in _CHOICES:
            if value not in _CHOICES[name]:
                raise ValueError(f"{name}: {value!r} is not one of {', '.join(_CHOICES[name])}")
        elif not any(type(value) in _JSON_TYPES[type_name] for type_name in str(_FIELDS[name].type).split(" | ")):
            raise ValueError(f"{name}: {value!r} is not {_FIELDS[name].type}")
    if missing_fields := [name for name in ("kind", "start", "end") if name not in fields]:
        raise ValueError(f"{missing_fields[0]} is missing")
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
