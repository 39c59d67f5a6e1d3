"""Checks a recorded client history against the guarantees for locks, watches and leases (see docs/build/locks.md).

Each checker yields the violations that it finds. It takes an `Evidence` object, which indexes the recorded operations.

An `Operation` is one action or observation of a client, with a `start` time and an `end` time. Its `outcome` is "ok",
"failed" (certainly not applied) or "unknown" (possibly applied).

`Evidence.keys` holds the history of each key, with its changes in revision order. A change's `writer` is the operation
that caused it, and its `witnesses` are all the operations that reported it. `is_writer_certain` is false if several
writes could have caused the change.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from operator import attrgetter
from typing import Any

from raftkv.testing.checkers.changes import Evidence, RunningMaximum
from raftkv.testing.checkers.history import Operation
from raftkv.testing.checkers.result import Violation


def _group_by(operations: Iterable[Operation], field: str) -> dict[Any, list[Operation]]:
    groups = defaultdict(list)
    for op in operations:
        groups[getattr(op, field)].append(op)
    return groups


def fenced_locks(evidence: Evidence) -> Iterator[Violation]:
    """Check mutual exclusion and fencing.

    A lock must have one holder at a time, and its fencing token (`fence`) must never decrease. A holder's write must
    not take effect after the next holder has acquired the lock. A "hold" operation spans a period in which a client
    held a lock.
    """
    holds_by_lock = _group_by(evidence.successful("hold"), "key")
    for lock_holds in holds_by_lock.values():
        for earlier, later in pairwise(sorted(lock_holds, key=attrgetter("start", "fence"))):
            if later.start < earlier.end:
                yield Violation("two clients held one lock at the same time", (earlier, later))
            # Equal tokens are allowed. A client can pass a held lock to another client, and the token stays the same.
            elif later.fence < earlier.fence:
                yield Violation("a later holder got a lower fencing token", (earlier, later))
    # Of a lock's holds that began before `time`, `RunningMaximum.before(time)` returns the one with the highest token.
    highest_token_holds = {
        name: RunningMaximum(lock_holds, value_field="fence", time_field="start")
        for name, lock_holds in holds_by_lock.items()
    }
    # For each lock name, the write with the highest token so far.
    highest_token_writes: dict[str, Operation] = {}
    changes = [change for key in evidence.keys.values() for change in key.changes if change.is_writer_certain]
    for change in sorted(changes, key=attrgetter("revision")):
        write = change.writer
        # `write.lock` names the lock under which the client wrote.
        if write is None or not write.lock:
            continue
        # The writer had lost the lock if a higher token was already in use. Look for such a token among the writes at
        # earlier revisions, and among the holds that began before this write.
        possible_newer_holders = (
            highest_token_writes.get(write.lock),
            highest_token_holds[write.lock].before(write.start) if write.lock in highest_token_holds else None,
        )
        if newer_holder := next((op for op in possible_newer_holders if op and op.fence > write.fence), None):
            # The "guard" in this message is the condition that makes a write depend on the lock still being held.
            yield Violation("a former holder's write took effect; it needs the lock's guard", (newer_holder, write))
        else:
            highest_token_writes[write.lock] = write


def complete_watches(evidence: Evidence) -> Iterator[Violation]:
    """Check that each watch delivers exactly the changes under its prefix, once each and in order.

    In a "watch" operation, `key` is the prefix, and `revision` is the revision that the watch has caught up to.
    """
    # The `watch` field is the watch's id.
    events = _group_by(evidence.successful("event"), "watch")
    sorted_keys = sorted(evidence.keys)
    for watch in evidence.successful("watch"):
        delivered_events: dict[tuple[str, int], Operation] = {}  # (key, revision) -> event
        previous_event: Operation | None = None
        for event in sorted(events[watch.watch], key=attrgetter("start")):
            if duplicate := delivered_events.get((event.key, event.revision)):
                yield Violation("a watch delivered a change twice", (duplicate, event))
            elif previous_event is not None and event.revision < previous_event.revision:
                yield Violation("a watch delivered changes out of order", (previous_event, event))
            elif event.revision < watch.start_revision or not event.key.startswith(watch.key):
                yield Violation("a watch delivered a change outside its requested range", (watch, event))
            delivered_events[event.key, event.revision] = previous_event = event
        # If the watch has no start revision, check from the revision of its first event.
        first_revision = watch.start_revision or min((revision for _, revision in delivered_events), default=math.inf)
        for index in range(bisect_left(sorted_keys, watch.key), len(sorted_keys)):
            if not sorted_keys[index].startswith(watch.key):
                break
            changes = evidence.keys[sorted_keys[index]].changes
            # The watch should have delivered every change up to and including `watch.revision`.
            begin, end = (
                bisect_left(changes, revision, key=attrgetter("revision"))
                for revision in (first_revision, watch.revision + 1)
            )
            for change in changes[begin:end]:
                if (sorted_keys[index], change.revision) not in delivered_events:
                    yield Violation("a watch missed a change", (watch, change.witnesses[0]))


def no_lease_ended_early(evidence: Evidence) -> Iterator[Violation]:
    """Check that a lease's keys do not disappear before the lease is due to expire.

    It is not a violation if a client revoked the lease or deleted the keys.
    """
    # The `end` of a "lease" operation is the time until which the lease is guaranteed to live.
    guarantees = {
        lease: max(group, key=attrgetter("end"))
        for lease, group in _group_by(evidence.successful("lease"), "lease").items()
    }
    revokes = _group_by((op for op in evidence.by_kind["revoke"] if op.outcome != "failed"), "lease")
    for lease, observation in _observed_lease_ends(evidence):
        guarantee = guarantees.get(lease)
        if (
            guarantee
            and observation.end < guarantee.end
            and not any(op.start <= observation.end for op in revokes[lease])
        ):
            # Report each lease only once.
            del guarantees[lease]
            yield Violation(
                f"a lease ended at least {guarantee.end - observation.end:.3f} s early", (guarantee, observation)
            )


def _observed_lease_ends(evidence: Evidence) -> Iterator[tuple[int, Operation]]:
    """Yield a (lease id, operation) pair for each operation that proves that a lease no longer existed."""
    yield from ((put.lease, put) for put in evidence.by_kind["put"] if put.error == "LeaseNotFound")
    for key_history in evidence.keys.values():
        # These are the operations that found the key missing.
        absences = sorted(key_history.absences, key=attrgetter("start"))
        for index, change in enumerate(key_history.changes):
            if change.writer is None or not change.writer.lease or not change.is_writer_certain:
                continue
            # This change attached the key to a lease. A later absence proves that the lease ended, if the absence was
            # seen before `cutoff_time`. After `cutoff_time`, another write may have removed the key.
            # `earliest_unobserved_delete` is the earliest time at which a write could have removed the key unnoticed.
            # Such a write has an unknown outcome and matches no observed change.
            observations = []
            cutoff_time = key_history.earliest_unobserved_delete
            # This loop runs once for the next change, or not at all if there is none.
            for next_change in key_history.changes[index + 1 : index + 2]:
                if next_change.writer is not None:
                    cutoff_time = min(cutoff_time, next_change.writer.start)
                elif next_change.value is None:
                    # The key was deleted, but not by a recorded operation.
                    observations += next_change.witnesses
            next_absence_index = bisect_right(absences, min(op.end for op in change.witnesses), key=attrgetter("start"))
            observations += absences[next_absence_index : next_absence_index + 1]
            yield from (
                (change.writer.lease, observation) for observation in observations if observation.end < cutoff_time
            )
