"""The checkers of locks, watches and leases. docs/locks.md has the promises."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from operator import attrgetter
from typing import Any

from raftkv.testing.checkers.changes import Evidence, Highest
from raftkv.testing.checkers.history import Operation
from raftkv.testing.checkers.result import Violation


def _grouped(operations: Iterable[Operation], field: str) -> dict[Any, list[Operation]]:
    groups = defaultdict(list)
    for each in operations:
        groups[getattr(each, field)].append(each)
    return groups


def fenced_locks(evidence: Evidence) -> Iterator[Violation]:
    """A lock has one holder at a time, its tokens grow, and no holder's write takes effect after the next has begun."""
    holds = _grouped(evidence.done("hold"), "key")
    for of_lock in holds.values():
        for earlier, later in pairwise(sorted(of_lock, key=attrgetter("start", "fence"))):
            if later.start < earlier.end:
                yield Violation("two clients held one lock at the same time", (earlier, later))
            elif later.fence < earlier.fence:  # a lock that is handed over keeps its token
                yield Violation("a later holder got a lower fencing token", (earlier, later))
    holders = {name: Highest(of_lock, "fence", "start") for name, of_lock in holds.items()}
    newest: dict[str, Operation] = {}  # by lock: the write with the highest token so far
    changes = [change for key in evidence.keys.values() for change in key.changes if change.is_writer_certain]
    for change in sorted(changes, key=attrgetter("revision")):
        write = change.writer
        if write is None or not write.lock:
            continue
        successors = (
            newest.get(write.lock),
            holders[write.lock].before(write.start) if write.lock in holders else None,
        )
        if successor := next((each for each in successors if each and each.fence > write.fence), None):
            yield Violation("a write of a former holder took effect: it needs the lock's guard", (successor, write))
        else:
            newest[write.lock] = write


def complete_watches(evidence: Evidence) -> Iterator[Violation]:
    """A watch delivers each change of its keys once, in order, and no other."""
    events = _grouped(evidence.done("event"), "watch")
    names = sorted(evidence.keys)
    for watch in evidence.done("watch"):
        delivered: dict[tuple[str, int], Operation] = {}
        last: Operation | None = None
        for event in sorted(events[watch.watch], key=attrgetter("start")):
            if twin := delivered.get((event.key, event.revision)):
                yield Violation("a watch delivered a change twice", (twin, event))
            elif last is not None and event.revision < last.revision:
                yield Violation("a watch delivered changes out of order", (last, event))
            elif event.revision < watch.start_revision or not event.key.startswith(watch.key):
                yield Violation("a watch delivered a change that it was not asked for", (watch, event))
            delivered[event.key, event.revision] = last = event
        # Without a start revision, a watch begins at a moment that only its first event tells.
        first = watch.start_revision or min((revision for _, revision in delivered), default=math.inf)
        for index in range(bisect_left(names, watch.key), len(names)):
            if not names[index].startswith(watch.key):
                break
            changes = evidence.keys[names[index]].changes
            begin, end = (
                bisect_left(changes, each, key=attrgetter("revision")) for each in (first, watch.revision + 1)
            )
            for change in changes[begin:end]:
                if (names[index], change.revision) not in delivered:
                    yield Violation("a watch missed a change", (watch, change.witnesses[0]))


def no_lease_ended_early(evidence: Evidence) -> Iterator[Violation]:
    """The keys of a lease stay for as long as its holder was promised, unless a client revokes it or deletes them."""
    promises = {
        lease: max(group, key=attrgetter("end")) for lease, group in _grouped(evidence.done("lease"), "lease").items()
    }
    revokes = _grouped((each for each in evidence.by_kind["revoke"] if each.outcome != "failed"), "lease")
    for lease, sign in _signs_of_ends(evidence):
        promise = promises.get(lease)
        if promise and sign.end < promise.end and not any(each.start <= sign.end for each in revokes[lease]):
            del promises[lease]
            yield Violation(f"a lease ended at least {promise.end - sign.end:.3f} s early", (promise, sign))


def _signs_of_ends(evidence: Evidence) -> Iterator[tuple[int, Operation]]:
    """Leases, each with an operation that shows that it had ended."""
    yield from ((put.lease, put) for put in evidence.by_kind["put"] if put.error == "LeaseNotFound")
    for key in evidence.keys.values():
        absences = sorted(key.absences, key=attrgetter("start"))
        for index, change in enumerate(key.changes):
            if change.writer is None or not change.writer.lease or not change.is_writer_certain:
                continue
            signs, until = [], key.unseen_delete_from  # after `until`, something else may have removed the key
            for following in key.changes[index + 1 : index + 2]:
                if following.writer is not None:
                    until = min(until, following.writer.start)
                elif following.value is None:
                    signs += following.witnesses
            first = bisect_right(absences, min(each.end for each in change.witnesses), key=attrgetter("start"))
            signs += absences[first : first + 1]
            yield from ((change.writer.lease, sign) for sign in signs if sign.end < until)
