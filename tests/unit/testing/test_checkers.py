"""Each checker finds what it is for, and none objects to a correct history.

A history is a list of operations, here nearly all on the key "k". Besides puts, gets and deletes, there are these:
"hold" is the time in which a lock was held with the token `fence`. "lease" promises that a lease lives until `end`.
"watch" says that all events from `start_revision` to `revision` were delivered, and "event" is one of them. A value of
None means that the key is absent or deleted. `version` counts the puts since the key was created.
"""

from __future__ import annotations

import itertools
import random
from pathlib import Path
from typing import Any

import pytest

from raftkv import NoLeader, OutcomeUnknown
from raftkv.testing.checkers import History, Operation, check


def op(kind: Any, start: float, value: str | None = None, revision: int = 0, **fields: Any) -> Operation:
    """Return an operation on "k" that begins at the second `start`, and by default lasts one second."""
    return Operation(kind, "k", start, fields.pop("end", start + 1), value=value, revision=revision, **fields)


A = op("put", 0, "a", 2)
B = op("put", 2, "b", 3)
SEEN_A = op("event", 4, "a", 2)
SEEN_B = op("event", 6, "b", 3)
WATCH = op("watch", 0, None, 3, start_revision=2)
LEASED = [op("put", 0, "a", 2, lease=7), op("lease", 0, end=10, lease=7)]
# Each of these histories has a violation. Its key is a part of the text that must describe it.
WRONG = {
    "a stale read": [A, B, op("get", 4, "a", 2)],
    "had changed before": [A, op("put", 2, "b", outcome="unknown"), op("get", 4, "b", 3), op("get", 6, "a", 2)],
    "not found": [A, op("get", 2)],
    "before it began": [op("get", 0, "b", 3), B],
    "no client has written": [op("get", 0, "x", 2)],
    "two values": [A, op("get", 2, "b", 2)],
    "no call explains": [A, op("event", 2, None, 3)],
    "condition was false": [A, B, op("put", 4, "c", 4, if_revision=2)],
    # A later write gets the revision that the store had reached already.
    "had reached": [B, Operation("put", "other", 5, 6, value="", revision=3)],
    "applied twice": [A, op("get", 2, "a", 3)],
    # Two puts cannot make version 3, nor leave version 1.
    "at most 2": [A, op("put", 2, "b", 4), op("get", 4, "b", 4, version=3)],
    "lost: 2": [A, B, op("get", 4, "b", 3, version=1)],
    "had failed": [op("put", 0, "a", outcome="failed"), op("get", 2, "a", 2)],
    "at the same time": [op("hold", 0, end=5, fence=1), op("hold", 2, fence=2)],
    "lower fencing token": [op("hold", 0, fence=2), op("hold", 2, fence=1)],
    "former holder": [op("put", 0, "a", 2, lock="k", fence=2), op("put", 0, "b", 3, lock="k", fence=1)],
    "needs the lock's guard": [op("hold", 0, fence=2), op("put", 2, "b", 3, lock="k", fence=1)],
    "missed a change": [A, B, WATCH, SEEN_B],
    "a change twice": [A, B, WATCH, SEEN_A, op("event", 5, "a", 2), SEEN_B],
    "out of order": [A, B, WATCH, SEEN_B, op("event", 8, "a", 2)],
    # The key is gone by second 5 or 7, but its lease was promised until second 10.
    "5.000 s early": [*LEASED, op("event", 4, None, 3)],
    "3.000 s early": [*LEASED, op("get", 6)],
}
RIGHT = {
    "a watch": [A, B, WATCH, SEEN_A, SEEN_B],
    "a lease runs out": [*LEASED, op("event", 11, None, 3), op("get", 9.5)],
    "a lease is revoked": [*LEASED, op("revoke", 3, lease=7, outcome="unknown"), op("event", 4, None, 3)],
    "a lease's key is deleted": [*LEASED, op("delete", 2, None, 3), op("get", 4)],
    "a late write is refused": [op("hold", 0, fence=2), op("put", 2, "b", lock="k", fence=1, outcome="failed")],
}


@pytest.mark.parametrize("text", WRONG)
def test_a_violation_is_found(text: str) -> None:
    verdict = check(WRONG[text])
    assert not verdict
    assert text in str(verdict)


@pytest.mark.parametrize("name", RIGHT)
def test_no_false_alarm(name: str) -> None:
    assert check(RIGHT[name]).ok


def register_history(chance: random.Random, count: int, unknown: float) -> list[Operation]:
    """Return `count` overlapping calls of a correct register, in which values repeat.

    Call number N takes effect at the second N, and begins and ends within 3 s of that. The share `unknown` of the
    writes gets no answer, and half of those are not applied.
    """
    history = []
    value = None
    revision = 1
    version = 0
    for moment in range(count):
        each = op(chance.choice(["put", "put", "get", "get", "delete"]), moment - 3 * chance.random())
        each.end = moment + 3 * chance.random()
        history.append(each)
        if each.kind == "get":
            each.value = value
            each.revision = revision * bool(value)
            each.version = version
            continue
        if each.kind == "put":
            each.value, each.if_revision = chance.choice("abcd"), chance.choice([None, revision * bool(value)])
        is_unknown = chance.random() < unknown
        if (each.value or value) and not (is_unknown and chance.random() < 0.5):
            value = each.value
            revision = revision + 1
            version = version + 1 if each.value else 0
            each.revision = revision
        if is_unknown:
            each.outcome = "unknown"
            each.revision = 0
            each.end = each.start
    return history


def test_correct_histories_with_unknown_outcomes_pass() -> None:
    for seed in range(1500):
        verdict = check(register_history(random.Random(seed), 12, unknown=0.3))
        assert verdict.ok, f"seed {seed}:\n{verdict}"


def is_sequential(order: tuple[Operation, ...]) -> bool:
    """Return whether a register could have run the operations in this order, without contradicting their times."""
    newest = visible = 0
    for each in order:
        if each.kind != "get" and each.revision:
            if each.revision < newest:
                return False
            newest, visible = each.revision, each.revision * (each.kind == "put")
        elif each.revision != visible:
            return False
    return all(one.start <= other.end for one, other in itertools.combinations(order, 2))


def test_the_verdict_is_that_of_a_search_through_all_orders() -> None:
    """Two of six calls are moved to random times. The checker must agree with a brute-force test of linearizability."""
    verdicts = []
    for seed in range(600):
        chance = random.Random(seed)
        history = register_history(chance, 6, unknown=0)
        for moved in chance.sample(history, 2):
            moved.start = moved.end = chance.uniform(-1, 7)
        verdicts.append(check(history).ok)
        assert verdicts[-1] == any(map(is_sequential, itertools.permutations(history))), f"seed {seed}"
    # Both verdicts must be common among the 600 histories.
    assert 100 < sum(verdicts) < 500


@pytest.mark.slow
def test_one_stale_read_among_50000_operations_is_found() -> None:
    history = register_history(random.Random(1), 50_000, unknown=0.05)
    stale = next(each for each in history if each.kind == "get" and each.value)
    # An early read now happens in the middle of the history, long after its value was overwritten.
    stale.start = stale.end = 25_000
    (violation,) = check(history).results[0].violations
    assert stale in violation.operations


def test_errors_decide_the_outcome_and_any_bytes_survive_a_file(tmp_path: Path) -> None:
    """Only an error that rules the write out counts as "failed". The saved history also loads as UTF-16 with CRLF."""
    history = History()
    for error in (NoLeader(""), OutcomeUnknown(""), KeyboardInterrupt()):
        with pytest.raises(type(error)), history.call("put", b"\xff\n", "\u2028", if_revision=0):
            raise error
    assert [each.outcome for each in history] == ["failed", "unknown", "unknown"]
    history.save(file := tmp_path / "history")
    file.write_text(file.read_text(), "utf-16", newline="\r\n")
    assert [each.as_dict() for each in History.load(file)] == [each.as_dict() for each in history]


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("{", "it is not valid JSON"),
        ('{"kind": "read"}', "kind: 'read' is not one of"),
        ('{"kind": "get", "start": "0"}', "start: '0' is not float"),
        ('{"kind": "get", "start": 0}', "end is missing"),
        ('{"kind": "put", "start": 0, "end": 1, "value": ""}', "revision is missing"),
    ],
)
def test_a_wrong_line_is_named(tmp_path: Path, line: str, text: str) -> None:
    (tmp_path / "history").write_text(f"\n{line}\n")
    with pytest.raises(ValueError, match=f"line 2: {text}"):
        History.load(tmp_path / "history")
