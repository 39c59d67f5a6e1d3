"""Checks a recorded client history for linearizability and exactly-once writes.

`Evidence` holds the recorded operations, indexed by kind and by key. An operation of kind "event" is a watch event.

A *change* (`ObservedChange`) is a put or delete that was reported to a client. Its attributes include:

    value               the new value, or None for a delete
    writer              the operation that caused the change, or None if no recorded write matches
    is_writer_certain   False if several writes with unknown outcomes could be the writer
    witnesses           all operations that reported the change
    may_expire          whether the written key may be attached to a lease

Each key has a `KeyHistory`, whose attributes include:

    writes              all puts and deletes of the key, whatever their outcome
    changes             the key's changes, in revision order
    absences            the reads and deletes that found no key
    unobserved_writes   writes that have an unknown outcome and match no change

Its `earliest_unobserved_delete` is the earliest time at which an unobserved write could have removed the key, or
infinity if none could.

A key is linearizable if each change can be assigned a time at which it took effect. These times must follow revision
order and satisfy three rules:

- A change cannot take effect before its writer starts.
- If a read saw a change, no later change can take effect before that read starts.
- If an operation reported a change, that change must take effect by the time the operation ends.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate
from operator import attrgetter

from raftkv.testing.checkers.changes import Evidence, KeyHistory, ObservedChange, RunningMaximum
from raftkv.testing.checkers.history import Operation
from raftkv.testing.checkers.result import Violation

_START = attrgetter("start")
_END = attrgetter("end")
# This sentinel imposes no time constraint.
_NO_BOUND = Operation("get", key="", start=-math.inf, end=math.inf)


def linearizable_keys(evidence: Evidence) -> Iterator[Violation]:
    """Check that each request takes effect atomically at some point between its start and its end."""
    for key_history in evidence.keys.values():
        yield from _check_changes(key_history)
        yield from _check_times(key_history)
    highest_revision = RunningMaximum(
        evidence.successful("put", "delete", "get", "event"), value_field="revision", time_field="end"
    )
    for write in evidence.successful("put", "delete"):
        # Of the operations that ended before this write started, `earlier_op` has the highest revision.
        # A write has revision 0 if it is a delete that found no key.
        if (earlier_op := highest_revision.before(write.start)) and 0 < write.revision <= earlier_op.revision:
            yield Violation(
                "a write got a revision that the cluster had reached before the write began", (earlier_op, write)
            )


def _check_changes(key_history: KeyHistory) -> Iterator[Violation]:
    """Check that each change has a single value, has a cause, and is consistent with the previous change."""
    written_values = {write.value for write in key_history.writes}
    has_leases = any(write.lease for write in key_history.writes)
    has_unobserved_puts = any(write.kind == "put" for write in key_history.unobserved_writes)
    previous = ObservedChange(revision=0, value=None)
    for change in key_history.changes:
        first_witness = change.witnesses[0]
        writer = change.writer
        writes = [op for op in change.witnesses if op.kind in ("put", "delete")]
        if conflicting_witness := next((op for op in change.witnesses if op.value != change.value), None):
            yield Violation("one revision of a key has two values", (first_witness, conflicting_witness))
        elif len(writes) > 1:
            yield Violation("two writes of a key got the same revision", tuple(writes[:2]))
        elif change.value is None and writer is None and not has_leases:
            yield Violation("a key was deleted, and no call explains it", (first_witness,))
        elif change.value is None and previous.value is None and not has_unobserved_puts:
            yield Violation("a nonexistent key was deleted", (*previous.witnesses[:1], first_witness))
        elif change.value is not None and change.value not in written_values:
            yield Violation("a client saw a value that no client has written", (first_witness,))
        elif writer is not None and writer.if_revision is not None and change.is_writer_certain:
            # A conditional write requires the key's mod revision to equal `if_revision`, where 0 means absent.
            if writer.if_revision == 0:
                # The key can be absent after an observed delete, a lease expiry, or an unobserved delete.
                condition_possible = (
                    previous.value is None or previous.may_expire or key_history.earliest_unobserved_delete < math.inf
                )
            elif writer.if_revision == previous.revision:
                condition_possible = previous.value is not None
            else:
                # The required revision can only come from an unobserved put between the two changes.
                condition_possible = has_unobserved_puts and previous.revision < writer.if_revision < change.revision
            if not condition_possible:
                yield Violation(
                    "a write was applied although its condition was false", (*previous.witnesses[:1], writer)
                )
        previous = change


def _check_times(key_history: KeyHistory) -> Iterator[Violation]:
    """Check the real-time constraints described in the module docstring."""
    # A *proof* of change i is an operation that reported change i or a later change. Change i must have taken effect
    # before any of its proofs ended. `earliest_proofs[i]` is the proof that ended first.
    earliest_witnesses = [min(change.witnesses, key=_END) for change in reversed(key_history.changes)]
    earliest_proofs = list(accumulate([_NO_BOUND, *earliest_witnesses], _ended_first))[::-1]
    # Each item (start, proof) means that the key may have been absent from `start` to `proof.end`.
    # The first period precedes the key's creation.
    absence_periods = [(-math.inf, earliest_proofs[0])]
    # The changes that the loop has yet to visit cannot take effect before this time.
    not_before = -math.inf
    for index, change in enumerate(key_history.changes):
        # By the end of the operation `overwrite_proof`, the next change of the key had replaced the current change.
        overwrite_proof = earliest_proofs[index + 1]
        if change.writer is not None:
            not_before = max(not_before, change.writer.start)
            if change.writer.start > earliest_proofs[index].end:
                yield Violation("a write took effect before it began", (earliest_proofs[index], change.writer))
        for read in (op for op in change.witnesses if op.kind == "get"):
            if read.start > overwrite_proof.end:
                yield Violation("a stale read: the key had changed before the read began", (overwrite_proof, read))
            else:
                not_before = max(not_before, read.start)
        if change.value is None or change.may_expire:
            absence_periods.append((not_before, overwrite_proof))
        elif (
            key_history.earliest_unobserved_delete <= overwrite_proof.end
            and key_history.unobserved_writes
            and not _version_rules_out_delete(key_history, index)
        ):
            absence_periods.append((max(not_before, key_history.earliest_unobserved_delete), overwrite_proof))
    # Every read that found no key must overlap one of these periods. `earliest_starts[i]` is the minimum start time of
    # period i and all later periods.
    period_ends = [proof.end for _, proof in absence_periods]
    earliest_starts = list(accumulate([math.inf, *(begin for begin, _ in reversed(absence_periods))], min))[::-1]
    for read in key_history.absences:
        # Of the periods in which the key may have been absent, skip those that were over before the read started.
        period_index = bisect_left(period_ends, read.start)
        if earliest_starts[period_index] > read.end:
            yield Violation(
                "a key was not found: the read is stale, or a write is lost",
                (absence_periods[period_index - 1][1], read),
            )


def _ended_first(one: Operation, other: Operation) -> Operation:
    return one if one.end <= other.end else other


def _version_rules_out_delete(key_history: KeyHistory, index: int) -> bool:
    """Return whether the next change's version proves that the key was not deleted after change `index`.

    A delete resets the version to 0, and each put adds 1. Suppose there are 3 unobserved writes, and one of them
    removed the key. At most 3 puts can follow: the other two writes, and the next change itself. So a version above 3
    rules out a delete.
    """
    return index + 1 < len(key_history.changes) and key_history.changes[index + 1].version > len(
        key_history.unobserved_writes
    )


def exactly_once_writes(evidence: Evidence) -> Iterator[Violation]:
    """Check that each put was applied once if it succeeded, never if it failed, and at most once otherwise."""
    for key_history in evidence.keys.values():
        puts_by_value = {write.value: write for write in key_history.writes if write.kind == "put"}
        for change in key_history.changes:
            # If a change has a put's value but no writer, that put has either failed or already caused another change.
            if change.writer is None and (put := puts_by_value.get(change.value)):
                text = (
                    "a write was applied although it had failed"
                    if put.outcome == "failed"
                    else "a write was applied twice"
                )
                yield Violation(text, (put, change.witnesses[0]))
        if not any(write.kind == "delete" or write.lease for write in key_history.writes):
            yield from _check_versions(key_history)


def _check_versions(key_history: KeyHistory) -> Iterator[Violation]:
    """Check the versions of a key that was never deleted.

    Each put adds 1 to the version, so the nth observed change must have at least version n. Each unobserved put may
    have added 1 more.
    """
    unobserved_starts = sorted(map(_START, key_history.unobserved_writes))
    for min_version, change in enumerate(key_history.changes, 1):
        # A version of 0 means that the operation reported no version.
        for witness in (op for op in change.witnesses if op.version):
            max_version = min_version + bisect_right(unobserved_starts, witness.end)
            if not min_version <= witness.version <= max_version:
                problem = (
                    f"lost: {min_version} writes were"
                    if witness.version < min_version
                    else f"applied twice: at most {max_version} writes could have been"
                )
                yield Violation(f"a write was {problem} applied up to this revision", (witness,))
                # All later versions are wrong too.
                return
