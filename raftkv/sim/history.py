"""Records the operations of all clients, and checks that their history is linearizable.

The Raft log defines the order of the writes, and `ReferenceModel` executes them in that order. This model keeps its
keys in a plain dict and shares no code with the state machine. Every answer to a client must equal the model's answer.
Reads are not in the log, so a read is compared with the model's state at the revision that the read reports.

In addition, the history must agree with real time: once any client has seen a revision, an operation that begins later
must not return an older revision.

Each operation goes through these steps:

1. A client starts the operation. This is its *call*.
2. If the operation is a write, it is applied from the log, at most once.
3. The operation returns with an `Outcome`: OK, FAILED (never applied) or UNKNOWN (possibly applied).
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple


class InvariantViolation(AssertionError):
    """A guarantee was broken; `rule` is its id, such as K1, in docs/internals/invariants.md."""

    def __init__(self, rule: str, description: str) -> None:
        super().__init__(f"{rule}: {description}")
        self.rule = rule


class OperationKind(enum.Enum):
    """The kind of a client's operation."""

    PUT = "put"
    DELETE = "delete"
    SWAP = "swap"
    """A transaction that puts the key if its version is `expected_version`, and reads it otherwise."""
    READ = "read"
    SCAN = "scan"
    """A read of all keys at one revision."""


READ_KINDS = (OperationKind.READ, OperationKind.SCAN)


class Outcome(enum.Enum):
    """What the client knows about its operation."""

    PENDING = "pending"
    OK = "ok"
    FAILED = "failed"
    """The operation was not applied, and never will be."""
    UNKNOWN = "unknown"
    """The operation may have been applied, or may still be."""


class StoredItem(NamedTuple):
    """A key with its value, as in etcd's `KeyValue`."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int


class Answer(NamedTuple):
    """A node's response to an operation."""

    revision: int
    """The revision in the response's header."""
    result: object
    """The rest of the response as a plain value, such as a `StoredItem`, or True for a successful compare-and-swap."""


@dataclass(slots=True, eq=False)
class SimOperation:
    """One operation of a client, from its call to its return."""

    id: int
    kind: OperationKind
    key: bytes
    value: bytes = b""
    expected_version: int = 0  # for SWAP
    # Whether a PUT returns the key's previous value.
    wants_previous: bool = False
    # The node that the client called.
    node: int = 0
    outcome: Outcome = Outcome.PENDING
    answer: Answer | None = None
    # The highest revision that any client had seen at call time. The answer must not be older.
    min_revision: int = 0
    # The reference model's answer, or None until the model has executed the operation.
    model_answer: Answer | None = None
    # The index of the log entry that contains the operation, or 0 until the operation is applied.
    entry_index: int = 0
    # A callback that runs when the operation returns, with any outcome.
    on_return: Callable[[SimOperation], None] | None = None

    def __str__(self) -> str:
        description = f"#{self.id} {self.kind.value} {self.key.decode()!r}"
        if self.kind is OperationKind.SWAP:
            description += f" if version={self.expected_version}"
        if self.value:
            description += f" = {self.value.decode()!r}"
        return f"{description} on node {self.node}: {self.outcome.value} {self.answer or ''}".rstrip()


class ReferenceModel:
    """A minimal reference implementation of the versioned key space, against which the state machine is checked."""

    def __init__(self) -> None:
        self.revision = 1
        self._items: dict[bytes, StoredItem] = {}
        # key -> two parallel lists: the revisions that changed the key, and the resulting items (None if deleted)
        self._versions: dict[bytes, tuple[list[int], list[StoredItem | None]]] = {}

    def apply(self, operation: SimOperation) -> Answer:
        """Execute a write and return the correct answer."""
        key = operation.key
        previous_item = self._items.get(operation.key)
        if operation.kind is OperationKind.PUT:
            return Answer(self.put(key, operation.value), previous_item if operation.wants_previous else None)
        if operation.kind is OperationKind.DELETE:
            if previous_item is not None:
                self.revision += 1
                del self._items[key]
                self._record_version(key, None)
            return Answer(self.revision, previous_item)
        assert operation.kind is OperationKind.SWAP, f"{operation.kind} is not a write"
        if operation.expected_version == (previous_item.version if previous_item else 0):
            return Answer(self.put(key, operation.value), True)
        return Answer(self.revision, previous_item)

    def read(self, operation: SimOperation, revision: int) -> object:
        """Return the correct result of a read at `revision`."""
        if operation.kind is OperationKind.READ:
            return self._item_at(operation.key, revision)
        items = (self._item_at(key, revision) for key in sorted(self._versions))
        return tuple(item for item in items if item is not None)

    def put(self, key: bytes, value: bytes) -> int:
        """Put a key. Returns the new revision."""
        previous_item = self._items.get(key)
        revision = self.revision + 1
        self.revision = revision
        if previous_item is None:
            item = StoredItem(key, value, create_revision=revision, mod_revision=revision, version=1)
        else:
            item = StoredItem(key, value, previous_item.create_revision, revision, previous_item.version + 1)
        self._items[key] = item
        self._record_version(key, item)
        return revision

    def _record_version(self, key: bytes, item: StoredItem | None) -> None:
        revisions, items = self._versions.setdefault(key, ([], []))
        revisions.append(self.revision)
        items.append(item)

    def _item_at(self, key: bytes, revision: int) -> StoredItem | None:
        revisions, items = self._versions.get(key, ([], []))
        count = bisect_right(revisions, revision)
        return items[count - 1] if count else None


class SimHistory:
    """All operations of a run. Its methods raise `InvariantViolation` at the first wrong answer."""

    def __init__(self) -> None:
        self.model = ReferenceModel()
        self.operations: list[SimOperation] = []
        self.highest_seen_revision = 1
        """The newest revision that any client has seen in an answer."""

    def record_call(self, operation: SimOperation) -> None:
        """Record the start of an operation."""
        operation.min_revision = self.highest_seen_revision
        self.operations.append(operation)

    def record_applied(self, index: int, operations: Sequence[SimOperation]) -> None:
        """Execute the operations of the next log entry on the reference model."""
        for operation in operations:
            if operation.model_answer is not None:
                raise InvariantViolation(
                    "X1", f"applied twice, in entries {operation.entry_index} and {index}: {operation}"
                )
            if operation.outcome is Outcome.FAILED:
                raise InvariantViolation("K3", f"applied in entry {index} after it was reported as FAILED: {operation}")
            operation.model_answer = self.model.apply(operation)
            operation.entry_index = index

    def record_return(self, operation: SimOperation, outcome: Outcome, answer: Answer | None = None) -> None:
        """Record and check the outcome that a client received. `answer` is set only for OK."""
        if operation.outcome is not Outcome.PENDING:
            raise InvariantViolation("K3", f"answered twice, now {outcome.value} {answer}: {operation}")
        operation.outcome = outcome
        operation.answer = answer
        if outcome is Outcome.FAILED and operation.model_answer is not None:
            raise InvariantViolation(
                "K3", f"reported as FAILED, but was applied in entry {operation.entry_index}: {operation}"
            )
        if outcome is not Outcome.OK:
            return
        assert answer is not None, "a successful operation must have an answer"
        if operation.kind in READ_KINDS:
            self._check_read(operation, answer)
        elif operation.model_answer is None:
            raise InvariantViolation("D1", f"acknowledged, but no node has applied it: {operation}")
        elif answer != operation.model_answer:
            raise InvariantViolation("K1", f"wrong answer, the model expects {operation.model_answer}: {operation}")
        if answer.revision < operation.min_revision:
            raise InvariantViolation(
                "K1", f"stale answer, a client saw revision {operation.min_revision} before this call: {operation}"
            )
        self.highest_seen_revision = max(self.highest_seen_revision, answer.revision)

    def _check_read(self, operation: SimOperation, answer: Answer) -> None:
        revision, result = answer
        if revision > self.model.revision:
            raise InvariantViolation(
                "K1", f"read from the future, the newest revision is {self.model.revision}: {operation}"
            )
        expected = self.model.read(operation, revision)
        if result != expected:
            raise InvariantViolation("K1", f"a read at revision {revision} should return {expected}: {operation}")

    def count(self, outcome: Outcome) -> int:
        """Return the number of operations with this outcome."""
        return sum(1 for operation in self.operations if operation.outcome is outcome)
