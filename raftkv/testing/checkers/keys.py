"""The checkers of reads and writes: linearizable keys, and exactly-once writes.

A key is linearizable if each of its changes can be given a moment, in the order of the revisions:

    not before   the start of its call, and the start of each read that saw an earlier change
    not after    the end of each call or event that names it or a later change
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate
from operator import attrgetter

from raftkv.testing.checkers.changes import Change, Evidence, Highest, KeyHistory
from raftkv.testing.checkers.history import Operation
from raftkv.testing.checkers.result import Violation

_START, _END = attrgetter("start"), attrgetter("end")
_NO_BOUND = Operation("get", "", -math.inf, math.inf)


def linearizable_keys(evidence: Evidence) -> Iterator[Violation]:
    """Each call takes effect at one moment between its start and its end."""
    for key in evidence.keys.values():
        yield from _check_changes(key)
        yield from _check_times(key)
    newest = Highest(evidence.done("put", "delete", "get", "event"), "revision", "end")
    for write in evidence.done("put", "delete"):
        if (seen := newest.before(write.start)) and 0 < write.revision <= seen.revision:
            yield Violation("a write got a revision that the cluster had reached before it began", (seen, write))


def _check_changes(key: KeyHistory) -> Iterator[Violation]:
    """Each change has one value, has a cause, and fits the change before it."""
    written = {write.value for write in key.writes}
    has_leases = any(write.lease for write in key.writes)
    has_unseen_puts = any(write.kind == "put" for write in key.unseen)
    before = Change(0, None)
    for change in key.changes:
        first, writer = change.witnesses[0], change.writer
        writes = [each for each in change.witnesses if each.kind in ("put", "delete")]
        if other := next((each for each in change.witnesses if each.value != change.value), None):
            yield Violation("one revision of a key has two values", (first, other))
        elif len(writes) > 1:
            yield Violation("two writes of a key got the same revision", tuple(writes[:2]))
        elif change.value is None and writer is None and not has_leases:
            yield Violation("a key was deleted, and no call explains it", (first,))
        elif change.value is None and before.value is None and not has_unseen_puts:
            yield Violation("a key was deleted that did not exist", (*before.witnesses[:1], first))
        elif change.value is not None and change.value not in written:
            yield Violation("a value was seen that no client has written", (first,))
        elif writer is not None and writer.if_revision is not None and change.is_writer_certain:
            if writer.if_revision == 0:
                held = before.value is None or before.may_expire or key.unseen_delete_from < math.inf
            elif writer.if_revision == before.revision:
                held = before.value is not None
            else:
                held = has_unseen_puts and before.revision < writer.if_revision < change.revision
            if not held:
                yield Violation("a write was done although its condition was false", (*before.witnesses[:1], writer))
        before = change


def _check_times(key: KeyHistory) -> Iterator[Violation]:
    # Change i had happened by the end of `known_by[i]`.
    firsts = [min(change.witnesses, key=_END) for change in reversed(key.changes)]
    known_by = list(accumulate([_NO_BOUND, *firsts], _ended_first))[::-1]
    # The periods in which the key may have been absent: from when at the earliest, and what proves their end.
    absent = [(-math.inf, known_by[0])]
    not_before = -math.inf
    for index, change in enumerate(key.changes):
        replaced_by = known_by[index + 1]
        if change.writer is not None:
            not_before = max(not_before, change.writer.start)
            if change.writer.start > known_by[index].end:
                yield Violation("a write took effect before it began", (known_by[index], change.writer))
        for read in (each for each in change.witnesses if each.kind == "get"):
            if read.start > replaced_by.end:
                yield Violation("a stale read: the key had changed before it began", (replaced_by, read))
            else:
                not_before = max(not_before, read.start)
        if change.value is None or change.may_expire:
            absent.append((not_before, replaced_by))
        elif key.unseen_delete_from <= replaced_by.end and key.unseen and not _is_continued(key, index):
            absent.append((max(not_before, key.unseen_delete_from), replaced_by))
    ends = [proof.end for _, proof in absent]
    earliest = list(accumulate([math.inf, *(begin for begin, _ in reversed(absent))], min))[::-1]
    for read in key.absences:
        period = bisect_left(ends, read.start)  # the first that need not have ended before the read
        if earliest[period] > read.end:
            yield Violation("a key was not found: the read is stale, or a write is lost", (absent[period - 1][1], read))


def _ended_first(one: Operation, other: Operation) -> Operation:
    return one if one.end <= other.end else other


def _is_continued(key: KeyHistory, index: int) -> bool:
    """Whether the next change has a version that the key cannot have reached after a delete."""
    return index + 1 < len(key.changes) and key.changes[index + 1].version > len(key.unseen)


def exactly_once_writes(evidence: Evidence) -> Iterator[Violation]:
    """A put that returned was done once, one that failed was not done, and one of unknown outcome at most once."""
    for key in evidence.keys.values():
        puts = {write.value: write for write in key.writes if write.kind == "put"}
        for change in key.changes:
            if change.writer is None and (put := puts.get(change.value)):
                text = (
                    "a write was done although it had failed" if put.outcome == "failed" else "a write was done twice"
                )
                yield Violation(text, (put, change.witnesses[0]))
        if not any(write.kind == "delete" or write.lease for write in key.writes):
            yield from _check_versions(key)


def _check_versions(key: KeyHistory) -> Iterator[Violation]:
    """The version of a key that is never deleted counts its puts, also those whose values no client saw."""
    unseen_starts = sorted(map(_START, key.unseen))
    for known, change in enumerate(key.changes, 1):
        for seen in (each for each in change.witnesses if each.version):
            most = known + bisect_right(unseen_starts, seen.end)
            if not known <= seen.version <= most:
                what = f"lost: {known} were" if seen.version < known else f"done twice: at most {most} can have been"
                yield Violation(f"a write was {what} done up to this revision", (seen,))
                return  # all later versions are wrong too
