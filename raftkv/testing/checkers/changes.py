"""Finds out from a history which changes each key went through, and which call made each. All checkers start here.

An answer names the revision of the change that it made or saw. So the order of the changes is known, and no checker has
to search for one.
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
class Change:
    """A put or delete that a client has made or seen."""

    revision: int
    value: str | None
    witnesses: list[Operation] = field(default_factory=list)
    """The writes, reads and events that name this revision of the key."""
    writer: Operation | None = None
    """None if no call explains the change."""
    is_writer_certain: bool = True
    """False if several calls of unknown outcome may have made it. Then `writer` is the one that began first."""
    may_expire: bool = False
    version: int = 0
    """0 if no witness says it."""


class KeyHistory:
    """The operations on one key, and its known changes in the order of their revisions."""

    def __init__(self, operations: list[Operation]) -> None:
        self.writes = sorted((each for each in operations if each.kind in ("put", "delete")), key=lambda w: w.start)
        self.absences = [each for each in operations if each.outcome == "ok" and not each.revision]
        """Reads and deletes that found no key."""
        by_revision: dict[int, Change] = {}
        for each in operations:
            if each.outcome == "ok" and each.revision:
                change = by_revision.setdefault(each.revision, Change(each.revision, each.value))
                change.witnesses.append(each)
                change.version = change.version or each.version
                if each.kind in ("put", "delete"):
                    change.writer, change.may_expire = each, bool(each.lease)
        self.changes = [by_revision[revision] for revision in sorted(by_revision)]
        self.unseen = self._assign_unknown_writes()
        """Writes of unknown outcome that explain no known change. They may have made one that no client saw."""
        removals = (each.start for each in self.unseen if each.kind == "delete" or each.lease)
        self.unseen_delete_from = min(removals, default=math.inf)
        """From this time on, the key may have been deleted without a witness."""

    def _assign_unknown_writes(self) -> list[Operation]:
        unknown: dict[str | None, list[Operation]] = defaultdict(list)  # by value
        for write in self.writes:
            if write.outcome == "unknown":
                unknown[write.value].append(write)
        leased = {value for value, writes in unknown.items() if any(write.lease for write in writes)}
        may_expire = any(write.lease for write in self.writes)
        used: dict[str | None, int] = defaultdict(int)
        for change in self.changes:
            candidates = unknown.get(change.value, [])
            if change.writer is None and used[change.value] < len(candidates):
                if change.value is None and may_expire:
                    continue  # the end of a lease may have made this change
                change.writer, change.is_writer_certain = candidates[0], len(candidates) == 1
                change.may_expire = change.value in leased
                used[change.value] += 1
        return [write for value, writes in unknown.items() for write in writes[: len(writes) - used[value]]]


class Evidence:
    """A history, sorted for the checkers."""

    def __init__(self, history: Iterable[Operation]) -> None:
        self.by_kind: dict[str, list[Operation]] = defaultdict(list)
        by_key: dict[str, list[Operation]] = defaultdict(list)
        for each in history:
            self.by_kind[each.kind].append(each)
            if each.kind in ("put", "delete", "get", "event"):
                by_key[each.key].append(each)
        self.keys = {key: KeyHistory(operations) for key, operations in by_key.items()}

    def done(self, *kinds: str) -> list[Operation]:
        """The successful operations of these kinds."""
        return [each for kind in kinds for each in self.by_kind[kind] if each.outcome == "ok"]


class Highest:
    """Finds the operation with the highest value of a field among those that had happened before some time."""

    def __init__(self, operations: Iterable[Operation], value: str, time: str) -> None:
        ordered = sorted(operations, key=attrgetter(time))
        self._times = list(map(attrgetter(time), ordered))
        self._highest = list(accumulate(ordered, partial(max, key=attrgetter(value))))

    def before(self, time: float) -> Operation | None:
        """None if no operation had happened."""
        count = bisect_left(self._times, time)
        return self._highest[count - 1] if count else None
