"""Tests the checks of the blocking soak on made-up records. Each check returns its problems as a list of sentences.

A `Change(revision, key, value, at)` is a write that was seen on the cluster, and the value None is a deletion. An
`Event(at, pid, kind, program, text)` is a line of a worker's journal. The workers here have the pids 7 and 8, and a
dictionary such as `{7: ["lock"]}` gives the programs that each worker runs. All keys have the prefix "app/".
"""

from __future__ import annotations

import json

import pytest

from tests.soak.blocking_applications import judge
from tests.soak.blocking_applications.journal import Event, Kind
from tests.soak.blocking_applications.judge import Change


def history(steps: str, share: float) -> list[Change]:
    """Return the changes that `steps` describes, for holders that each take `share` of a lock.

    The step "+1" creates the key of the contender with the fencing token 1, "w1" is its guarded write, and "-1" deletes
    its key. A `share` of 1 is an exclusive lock, and 1/2 is a semaphore with two permits.
    """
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
        # Contender 2 waits until the key of holder 1 is gone.
        ("+1 +2 w1 w1 -1 w2", 1, ""),
        ("+1 w1 -1 w1", 1, "by the former holder app/lock/1"),
        # A hold lasts from its first write to its last, so these two overlap.
        ("+1 +2 w1 w2 w1", 1, "too many holders"),
        ("+1 +2 w2 w1", 1, "the token 1 after 2"),
        # Two holders of a semaphore may overlap and write in any order, but three may not.
        ("+1 +2 w2 w1 w2", 1 / 2, ""),
        ("+1 +2 +3 w1 w2 w3 w2 w1", 1 / 2, "too many holders"),
    ],
)
def test_holders_write_only_in_their_turn(steps: str, share: float, problem: str) -> None:
    """The history has exactly the one expected problem, or none if `problem` is empty."""
    problems = judge.unsafe_writes(history(steps, share), "app/")
    assert len(problems) == bool(problem)
    assert problem in "".join(problems)


def test_each_accepted_order_has_its_result_exactly_once() -> None:
    """A key under "once/" is the result of a queue item or a saga, and must be written exactly once."""
    changes = [Change(1, "app/once/a", b""), Change(2, "app/once/a", b"")]
    assert judge.unsafe_writes(changes, "app/") == ["app/once/a was written again at revision 2"]
    # Order "c" was accepted after the time 5, so its result is not due yet.
    accepted_at = {"once/a": 1, "once/b": 2, "once/c": 9}
    assert judge.undone(changes, accepted_at, "app/", before=5) == ["once/b is missing"]


def test_a_run_may_not_begin_in_two_workers() -> None:
    """Two programs may each begin a run called "noon", but one program may begin it only once."""
    events = [Event(1, 7, Kind.RAN, "schedule", "noon"), Event(1, 7, Kind.RAN, "apscheduler", "noon")]
    assert judge.unsafe_events(events) == []
    events.append(Event(2, 8, Kind.RAN, "schedule", "noon"))
    assert judge.unsafe_events(events) == ["schedule has begun the run noon twice"]


def test_a_standby_may_be_idle_but_a_waiter_or_a_shard_may_not() -> None:
    """Only work after the time 5 counts, so worker 8 has done none.

    "lock" must work in each worker, "leader" in any one worker, and "shards" on each of the shards 0 to 3.
    """
    events = [Event(0, 7, Kind.STARTED, "", ""), Event(0, 8, Kind.STARTED, "", "")]
    events += [Event(1, 8, Kind.WORKED, "lock", ""), Event(6, 7, Kind.WORKED, "lock", "")]
    events += [Event(6, 7, Kind.WORKED, "leader", "")]
    events += [Event(6, 7, Kind.WORKED, "shards", shard) for shard in "012"]
    assert judge.idle(events, {7: ["lock", "leader", "shards"], 8: ["lock", "leader"]}, since=5) == [
        "shards does not work on ['3']",
        "lock does not work in worker 8",
    ]


def test_a_candidate_must_have_kept_its_key() -> None:
    """Worker 8 loses its key in the election after the time 5, and its new key does not make up for that.

    The value of a candidate's key is HOST:PID.
    """
    changes = [Change(1, "app/leader/a", b"host:7", at=1), Change(2, "app/leader/b", b"host:8", at=2)]
    changes += [Change(3, "app/leader/b", None, at=6), Change(4, "app/leader/c", b"host:8", at=7)]
    problems = judge.absent_candidates(changes, {7: ["leader"], 8: ["leader"]}, "app/", since=5)
    assert problems == ["worker 8 is no lasting candidate for leader"]


def test_neither_a_warning_nor_the_error_of_another_program_reports_an_outage() -> None:
    """The worker "lock" has raised an error and "leader" has logged one, but "saga" has logged only a warning."""
    events = [
        Event(6, 7, Kind.RAISED, "lock", "LockLost()"),
        Event(6, 7, Kind.ERROR, "", "leader task 'app/leader' cannot reach the cluster"),
        Event(6, 7, Kind.WARNING, "", "saga 'app/saga' cannot reach the cluster"),
    ]
    problems = judge.silent(events, {7: ["lock", "leader", "saga", "watch"]}, "app/", since=5)
    assert problems == ["saga has reported no error in worker 7"]
