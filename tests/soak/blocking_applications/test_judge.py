"""Each check accepts what the manual allows, and finds what it rules out."""

from __future__ import annotations

import json

import pytest

from tests.soak.blocking_applications import judge
from tests.soak.blocking_applications.journal import Event, Kind
from tests.soak.blocking_applications.judge import Change


def history(steps: str, share: float) -> list[Change]:
    """In `steps`, "+1" creates the key of the holder with the token 1, "w1" is its write, and "-1" deletes its key."""
    changes = []
    for revision, (action, token) in enumerate(steps.split()):
        holder = f"app/lock/{token}"
        if action == "w":
            changes.append(Change(revision, "app/guarded/lock/", json.dumps([holder, int(token), share]).encode()))
        else:
            changes.append(Change(revision, holder, b"" if action == "+" else None))
    return changes


@pytest.mark.parametrize(
    ("steps", "share", "problem"),
    [
        ("+1 +2 w1 w1 -1 w2", 1, ""),
        ("+1 w1 -1 w1", 1, "by the former holder app/lock/1"),
        ("+1 +2 w1 w2 w1", 1, "too many holders"),
        ("+1 +2 w2 w1", 1, "the token 1 after 2"),
        ("+1 +2 w2 w1 w2", 1 / 2, ""),
        ("+1 +2 +3 w1 w2 w3 w2 w1", 1 / 2, "too many holders"),
    ],
)
def test_holders_write_only_in_their_turn(steps: str, share: float, problem: str) -> None:
    problems = judge.unsafe_writes(history(steps, share), "app/")
    assert len(problems) == bool(problem)
    assert problem in "".join(problems)


def test_each_accepted_order_has_its_result_exactly_once() -> None:
    changes = [Change(1, "app/once/a", b""), Change(2, "app/once/a", b"")]
    assert judge.unsafe_writes(changes, "app/") == ["app/once/a was written again at revision 2"]
    assert judge.undone(changes, {"once/a": 1, "once/b": 2, "once/c": 9}, "app/", before=5) == ["once/b is missing"]


def test_a_run_may_not_begin_in_two_workers() -> None:
    events = [Event(1, 7, Kind.RAN, "schedule", "noon"), Event(1, 7, Kind.RAN, "apscheduler", "noon")]
    assert judge.unsafe_events(events) == []
    events.append(Event(2, 8, Kind.RAN, "schedule", "noon"))
    assert judge.unsafe_events(events) == ["schedule has begun the run noon twice"]


def test_a_standby_may_be_idle_but_a_waiter_or_a_shard_may_not() -> None:
    events = [Event(0, 7, Kind.STARTED, "", ""), Event(0, 8, Kind.STARTED, "", "")]
    events += [Event(1, 8, Kind.WORKED, "lock", ""), Event(6, 7, Kind.WORKED, "lock", "")]
    events += [Event(6, 7, Kind.WORKED, "leader", "")]
    events += [Event(6, 7, Kind.WORKED, "shards", shard) for shard in "012"]
    assert judge.idle(events, {7: ["lock", "leader", "shards"], 8: ["lock", "leader"]}, since=5) == [
        "shards does not work on ['3']",
        "lock does not work in worker 8",
    ]


def test_a_candidate_must_have_kept_its_key() -> None:
    changes = [Change(1, "app/leader/a", b"host:7", at=1), Change(2, "app/leader/b", b"host:8", at=2)]
    changes += [Change(3, "app/leader/b", None, at=6), Change(4, "app/leader/c", b"host:8", at=7)]
    problems = judge.absent_candidates(changes, {7: ["leader"], 8: ["leader"]}, "app/", since=5)
    assert problems == ["worker 8 is no lasting candidate for leader"]


def test_neither_a_warning_nor_the_error_of_another_program_reports_an_outage() -> None:
    events = [
        Event(6, 7, Kind.RAISED, "lock", "LockLost()"),
        Event(6, 7, Kind.ERROR, "", "leader task 'app/leader' cannot reach the cluster"),
        Event(6, 7, Kind.WARNING, "", "saga 'app/saga' cannot reach the cluster"),
    ]
    problems = judge.silent(events, {7: ["lock", "leader", "saga", "watch"]}, "app/", since=5)
    assert problems == ["saga has reported no error in worker 7"]
