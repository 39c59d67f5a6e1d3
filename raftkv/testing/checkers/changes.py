"""Reconstructs each key's sequence of changes from a history of client operations, for the consistency checkers.

Each response includes the revision of the change that the request made or observed. The order of changes is therefore
known, and the checkers do not have to search for a valid order. This module also matches each change to the write that
caused it.

A write has an "unknown" outcome if the client never learned whether it was applied. An operation of the kind "event"
is a change that a watch delivered.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from operator import attrgetter

from raftkv.testing.checkers.history import Operation


@dataclass(slots=True)
class ObservedChange:
    """A put or delete that a client has made or seen."""

    revision: int
    value: str | None  # None for a delete
    witnesses: list[Operation] = field(default_factory=list)
    """The writes, reads and watch events that reported this revision of the key."""
    writer: Operation | None = None
    """The operation that caused the change, or None if no recorded write matches."""
    is_writer_certain: bool = True
    """False if several writes with unknown outcomes match the change. `writer` is then the earliest candidate."""
    may_expire: bool = False
    """Whether the written key may be attached to a lease."""
    version: int = 0
    """The key's version after the change, or 0 if no witness reported it."""


class KeyHistory:
    """The operations on one key, and its known changes in the order of their revisions."""

    def __init__(self, operations: list[Operation]) -> None:
        self.writes = sorted((op for op in operations if op.kind in ("put", "delete")), key=lambda w: w.start)
        self.absences = [op for op in operations if op.outcome == "ok" and not op.revision]
        """The reads and deletes that found no key. Their revision is 0."""
        by_revision: dict[int, ObservedChange] = {}
        for op in operations:
            if op.outcome == "ok" and op.revision:
                change = by_revision.setdefault(op.revision, ObservedChange(op.revision, op.value))
                change.witnesses.append(op)
                change.version = change.version or op.version
                if op.kind in ("put", "delete"):
                    change.writer = op
                    change.may_expire = bool(op.lease)
        self.changes = [by_revision[revision] for revision in sorted(by_revision)]
        self.unobserved_writes = self._assign_unknown_writes()
        """The unknown-outcome writes that match no observed change. They may have been applied unnoticed."""
        # A put with a lease can also remove the key, because the lease may expire.
        removal_times = (op.start for op in self.unobserved_writes if op.kind == "delete" or op.lease)
        self.earliest_unobserved_delete = min(removal_times, default=math.inf)
        """The earliest time at which an unobserved write could have removed the key, or infinity if none could."""

    def _assign_unknown_writes(self) -> list[Operation]:
        """Find a writer for each change that no successful write explains.

        The candidates are the writes that have an unknown outcome and the same value as the change. With n
        candidates, at most n changes get a writer. Return the unknown-outcome writes that are left over.
        """
        unknown_writes_by_value: dict[str | None, list[Operation]] = defaultdict(list)
        for write in self.writes:
            if write.outcome == "unknown":
                unknown_writes_by_value[write.value].append(write)
        leased_values = {
            value for value, writes in unknown_writes_by_value.items() if any(write.lease for write in writes)
        }
        has_leased_writes = any(write.lease for write in self.writes)
        # For each value, the number of writes that have been matched so far.
        matched_counts: dict[str | None, int] = defaultdict(int)
        for change in self.changes:
            candidates = unknown_writes_by_value.get(change.value, [])
            if change.writer is None and matched_counts[change.value] < len(candidates):
                if change.value is None and has_leased_writes:
                    # A lease expiry could also explain this deletion.
                    continue
                change.writer = candidates[0]
                change.is_writer_certain = len(candidates) == 1
                change.may_expire = change.value in leased_values
                matched_counts[change.value] += 1
        # Only the number of unmatched writes is known, and not which writes they are. A write may take effect at any
        # time after its start, so the earliest writes can explain the most observations. Return the earliest writes,
        # even if one of them is also a change's `writer`. This lenient choice cannot cause a false violation.
        return [
            write
            for value, writes in unknown_writes_by_value.items()
            for write in writes[: len(writes) - matched_counts[value]]
        ]


class Evidence:
    """The input of every checker: the recorded operations, indexed by kind and by key."""

    def __init__(self, history: Iterable[Operation]) -> None:
        self.by_kind: dict[str, list[Operation]] = defaultdict(list)
        by_key: dict[str, list[Operation]] = defaultdict(list)
        for op in history:
            self.by_kind[op.kind].append(op)
            if op.kind in ("put", "delete", "get", "event"):
                by_key[op.key].append(op)
        self.keys = {key: KeyHistory(operations) for key, operations in by_key.items()}

    def successful(self, *kinds: str) -> list[Operation]:
        """Return the successful operations of these kinds."""
        return [op for kind in kinds for op in self.by_kind[kind] if op.outcome == "ok"]


class RunningMaximum:
    """Finds the operation with the highest `value_field` before a given time.

    For example, it can find the highest revision that any operation had returned before a write started.

    Args:
        value_field: the `Operation` attribute to maximize, such as "revision".
        time_field: the `Operation` attribute to use as the time, "start" or "end".
    """

    def __init__(self, operations: Iterable[Operation], value_field: str, time_field: str) -> None:
        ordered = sorted(operations, key=attrgetter(time_field))
        self._times = list(map(attrgetter(time_field), ordered))
        self._maxima = list(accumulate(ordered, partial(max, key=attrgetter(value_field))))

    def before(self, time: float) -> Operation | None:
        """Return the operation with the maximum among those strictly before `time`, or None if there are none."""
        count = bisect_left(self._times, time)
        return self._maxima[count - 1] if count else None
