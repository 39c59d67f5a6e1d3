"""`SimHistory`, the simulator's check of what clients see, accepts correct histories and reports wrong ones.

`SimHistory` raises `InvariantViolation` at the first wrong step, so the tests of correct histories need no assertion.
It executes the logged writes on a model of etcd's key space, which is empty at revision 1. Each change adds 1 to the
revision. An answer is a revision and a result:

    PUT      None, or the previous item if the put asks for it
    DELETE   the deleted item, or None
    SWAP     True if the key had the expected version (0 for a missing key) and was put; otherwise the key's item
    READ     the key's item at that revision, or None
    SCAN     all items at that revision

A violation names the rule that was broken:

    K1   Answers are linearizable.
    K3   An operation has one outcome, and one that is reported as failed is never applied.
    D1   A write is acknowledged only after it has been committed and applied.
    X1   A write is applied at most once.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv.sim.history import Answer, InvariantViolation, OperationKind, Outcome, SimHistory, SimOperation, StoredItem


class Story:
    """Builds a history step by step. Operations use the key `a` unless they name another."""

    def __init__(self) -> None:
        self.history = SimHistory()
        self._index = 0

    def call(
        self, kind: OperationKind, key: bytes = b"a", value: bytes = b"", expected: int = 0, previous: bool = False
    ) -> SimOperation:
        """Start an operation. `expected` is the version for a SWAP, and `previous` asks for a PUT's previous item."""
        operation = SimOperation(len(self.history.operations) + 1, kind, key, value, expected, previous)
        self.history.record_call(operation)
        return operation

    def put(self, value: bytes, key: bytes = b"a", previous: bool = False) -> SimOperation:
        """Start a put."""
        return self.call(OperationKind.PUT, key, value, previous=previous)

    def log(self, *operations: SimOperation) -> None:
        """Apply the operations, in this order, as the next entry of the Raft log."""
        self._index += 1
        self.history.record_applied(self._index, operations)

    def ok(self, operation: SimOperation, revision: int, seen: object = None) -> None:
        """Answer the operation successfully, with `revision` and the result `seen`."""
        self.history.record_return(operation, Outcome.OK, Answer(revision, seen))

    def done(self, value: bytes, revision: int, key: bytes = b"a") -> None:
        """Start a put, apply it, and answer it with `revision`."""
        operation = self.put(value, key)
        self.log(operation)
        self.ok(operation, revision)

    def read(self, answer: Answer, key: bytes = b"a") -> None:
        """Start a read, and give it `answer`."""
        operation = self.call(OperationKind.READ, key)
        self.ok(operation, *answer)


def item(value: bytes, create: int, mod: int, version: int, key: bytes = b"a") -> StoredItem:
    """Return a stored key with its value, create revision, modification revision and version."""
    return StoredItem(key, value, create, mod, version)


# Good histories.


def test_reads_between_writes() -> None:
    story = Story()
    story.read(Answer(1, None))
    story.done(b"1", 2)
    story.done(b"2", 3)
    story.read(Answer(3, item(b"2", 2, 3, 2)))
    delete = story.call(OperationKind.DELETE)
    story.log(delete)
    story.ok(delete, 4, item(b"2", 2, 3, 2))
    story.read(Answer(4, None))
    story.done(b"3", 5)
    story.read(Answer(5, item(b"3", 5, 5, 1)))


def test_concurrent_operations_in_any_order() -> None:
    """The log may order overlapping puts differently from their calls, and their answers may come in any order."""
    story = Story()
    first = story.put(b"1")
    second = story.put(b"2", previous=True)
    reader = story.call(OperationKind.READ)
    story.log(second, first)
    story.ok(first, 3)
    # The read may return revision 2 after `first` has seen revision 3, because the read began before that answer.
    story.ok(reader, 2, item(b"2", 2, 2, 1))
    story.ok(second, 2, None)


def test_one_of_two_swaps_wins() -> None:
    """Both swaps expect a missing key. The first in the log creates the key, and the second gets its item."""
    story = Story()
    first = story.call(OperationKind.SWAP, value=b"1")
    second = story.call(OperationKind.SWAP, value=b"2")
    story.log(first, second)
    story.ok(second, 2, item(b"1", 2, 2, 1))
    story.ok(first, 2, True)


def test_deleting_nothing_makes_no_revision() -> None:
    story = Story()
    delete = story.call(OperationKind.DELETE)
    story.log(delete)
    story.ok(delete, 1, None)
    story.done(b"1", 2)


def test_a_scan_sees_one_moment() -> None:
    story = Story()
    story.done(b"1", 2, b"a")
    story.done(b"2", 3, b"b")
    scan = story.call(OperationKind.SCAN)
    story.ok(scan, 3, (item(b"1", 2, 2, 1), item(b"2", 3, 3, 1, b"b")))


@pytest.mark.parametrize("applied", [False, True])
def test_unknown_is_once_or_never(applied: bool) -> None:
    """A put with an unknown outcome may be applied later, or never. The next put's revision shows which."""
    story = Story()
    lost = story.put(b"1")
    story.history.record_return(lost, Outcome.UNKNOWN)
    if applied:
        story.log(lost)
    story.done(b"2", 3 if applied else 2)


def test_failed_is_never() -> None:
    """A failed put that is never applied takes no revision, so the next put gets revision 2."""
    story = Story()
    failed = story.put(b"1")
    story.history.record_return(failed, Outcome.FAILED)
    story.done(b"2", 2)
    story.read(Answer(2, item(b"2", 2, 2, 1)))


# Bad histories.


def stale_read(story: Story) -> None:
    """A read returns revision 2, although it began after a put was acknowledged at revision 3."""
    story.done(b"1", 2)
    story.done(b"2", 3)
    story.read(Answer(2, item(b"1", 2, 2, 1)))


def read_goes_back(story: Story) -> None:
    """One read sees an unacknowledged put at revision 3, and a later read returns revision 2."""
    story.done(b"1", 2)
    slow = story.put(b"2")
    story.log(slow)
    story.read(Answer(3, item(b"2", 2, 3, 2)))
    story.read(Answer(2, item(b"1", 2, 2, 1)))


def read_of_a_value_never_written(story: Story) -> None:
    story.done(b"1", 2)
    story.read(Answer(2, item(b"7", 2, 2, 1)))


def read_from_the_future(story: Story) -> None:
    """A read sees a put that has been called, but is not in the log yet."""
    story.done(b"1", 2)
    story.put(b"2")
    story.read(Answer(3, item(b"2", 2, 3, 2)))


def read_at_another_revision_than_it_says(story: Story) -> None:
    """A read reports revision 3, but returns the item of revision 2."""
    story.done(b"1", 2)
    story.done(b"2", 3)
    story.read(Answer(3, item(b"1", 2, 2, 1)))


def wrong_version(story: Story) -> None:
    """A read returns version 2 of a key that was put only once."""
    story.done(b"1", 2)
    story.read(Answer(2, item(b"1", 2, 2, 2)))


def lost_update(story: Story) -> None:
    """Two swaps both expect version 1, and both report success."""
    story.done(b"1", 2)
    for value in (b"2", b"3"):
        swap = story.call(OperationKind.SWAP, value=value, expected=1)
        story.log(swap)
        story.ok(swap, story.history.model.revision, True)


def scan_torn(story: Story) -> None:
    """A scan at revision 4 returns the value that `a` had before that revision."""
    story.done(b"1", 2, b"a")
    story.done(b"2", 3, b"b")
    story.done(b"3", 4, b"a")
    scan = story.call(OperationKind.SCAN)
    story.ok(scan, 4, (item(b"1", 2, 2, 1), item(b"2", 3, 3, 1, b"b")))


def scan_misses_a_key(story: Story) -> None:
    story.done(b"1", 2, b"a")
    story.done(b"2", 3, b"b")
    scan = story.call(OperationKind.SCAN)
    story.ok(scan, 3, (item(b"2", 3, 3, 1, b"b"),))


def revision_repeats(story: Story) -> None:
    story.done(b"1", 2)
    story.done(b"2", 2)


def revision_skips(story: Story) -> None:
    """The first put reports revision 3 instead of 2."""
    story.done(b"1", 3)


def wrong_previous_value(story: Story) -> None:
    """A put that overwrites a key reports that there was no previous item."""
    story.done(b"1", 2)
    put = story.put(b"2", previous=True)
    story.log(put)
    story.ok(put, 3, None)


def delete_says_that_nothing_was_there(story: Story) -> None:
    story.done(b"1", 2)
    delete = story.call(OperationKind.DELETE)
    story.log(delete)
    story.ok(delete, 2, None)


def acknowledged_and_lost(story: Story) -> None:
    """A put is acknowledged, but is not in the log."""
    put = story.put(b"1")
    story.ok(put, 2)


def applied_twice(story: Story) -> None:
    put = story.put(b"1")
    story.log(put)
    story.ok(put, 2)
    story.log(put)


def applied_twice_in_one_entry(story: Story) -> None:
    put = story.put(b"1")
    story.log(put, put)


def unknown_applied_twice(story: Story) -> None:
    put = story.put(b"1")
    story.history.record_return(put, Outcome.UNKNOWN)
    story.log(put)
    story.log(put)


def failed_but_applied_before(story: Story) -> None:
    put = story.put(b"1")
    story.log(put)
    story.history.record_return(put, Outcome.FAILED)


def failed_but_applied_later(story: Story) -> None:
    put = story.put(b"1")
    story.history.record_return(put, Outcome.FAILED)
    story.log(put)


def answered_twice(story: Story) -> None:
    put = story.put(b"1")
    story.log(put)
    story.ok(put, 2)
    story.ok(put, 2)


# Each row has the rule that must be reported, and the function that builds the wrong history.
BAD: list[tuple[str, Callable[[Story], None]]] = [
    ("K1", stale_read),
    ("K1", read_goes_back),
    ("K1", read_of_a_value_never_written),
    ("K1", read_from_the_future),
    ("K1", read_at_another_revision_than_it_says),
    ("K1", wrong_version),
    ("K1", lost_update),
    ("K1", scan_torn),
    ("K1", scan_misses_a_key),
    ("K1", revision_repeats),
    ("K1", revision_skips),
    ("K1", wrong_previous_value),
    ("K1", delete_says_that_nothing_was_there),
    ("D1", acknowledged_and_lost),
    ("X1", applied_twice),
    ("X1", applied_twice_in_one_entry),
    ("X1", unknown_applied_twice),
    ("K3", failed_but_applied_before),
    ("K3", failed_but_applied_later),
    ("K3", answered_twice),
]


@pytest.mark.parametrize(("rule", "tell"), BAD, ids=[tell.__name__ for _, tell in BAD])
def test_a_bad_history_is_reported(rule: str, tell: Callable[[Story], None]) -> None:
    with pytest.raises(InvariantViolation) as caught:
        tell(Story())
    assert caught.value.rule == rule
