"""Detects whether the logs of two nodes of one lineage have *forked*, so that their committed entries conflict.

Raft rules this out, but it can happen when a disk is rolled back, and its node votes before any node that knows of the
rollback is reachable. That node can even help to elect a second leader in one term. So each leader makes the first
entry of its term unique, and nodes remember where each term begins and ends, even after log compaction.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftkv.raft.core import Raft
from raftkv.raft.log import Log
from raftkv.raft.types import TERM_STARTS_MAX, EntryMark, Index, TermStart
from raftkv.replica.admission.greeting import Greeting


def mark_of(log: Log, index: Index) -> EntryMark:
    """Return the `EntryMark` that identifies the entry at `index`. The mark's term is 0 if the log does not know it."""
    entries = log.slice(index, index + 1, 0) if log.first <= index <= log.last else None
    return EntryMark.of(entries[0]) if entries else EntryMark(index, log.term(index) or 0)


class Evidence:
    """What one node knows about its committed entries, in order to detect a conflict with a peer's log."""

    def __init__(self, raft: Raft, compacted_term_starts: Callable[[], Sequence[TermStart]]) -> None:
        self._raft = raft
        self._compacted_term_starts = compacted_term_starts
        self._term_starts: list[TermStart] = []

    def term_starts(self) -> Sequence[TermStart]:
        """Return the first entry of each of the latest committed terms, as far as it is known."""
        log = self._raft.log
        starts = self._term_starts
        known_term = starts[-1].term if starts else 0
        starts += [start for start in self._compacted_term_starts() if start.term > known_term]
        term = max(starts[-1].term if starts else 0, log.term(log.first - 1) or 0)
        while term < (log.term(log.commit) or 0):
            last_of_term, _ = log.find_conflict_by_term(log.commit, term)
            start = TermStart(*mark_of(log, last_of_term + 1), log.term(last_of_term) or 0)
            if start.term <= term:
                # The term's first entry is being compacted. `_compacted_term_starts` returns it on the next call.
                break
            starts.append(start)
            term = start.term
        del starts[:-TERM_STARTS_MAX]
        return starts

    def replace_term_starts(self, starts: Sequence[TermStart]) -> None:
        """Replace the remembered first entries of terms by those that came with a received snapshot."""
        self._term_starts = list(starts)

    def has_forked_from(self, greeting: Greeting) -> bool:
        """Return whether this node and the sender of `greeting` have committed entries that contradict each other."""
        raft = self._raft
        log = self._raft.log
        own = mark_of(log, log.commit)
        other = greeting.committed
        own_starts = self.term_starts()
        other_starts = greeting.term_starts
        own_by_term = {start.term: start for start in own_starts}
        return (
            any(_differ(own_by_term.get(start.term, start), start) for start in other_starts)
            or _contradict(own, other)
            or any(_contradict(other, mark) for start in own_starts for mark in start.marks)
            or any(_contradict(own, mark) for start in other_starts for mark in start.marks)
            or (other.log_index <= log.commit and _contradict(other, mark_of(log, other.log_index)))
            or (raft.leader == raft.node_id and self._leader_lacks_entries_of(greeting))
        )

    def _leader_lacks_entries_of(self, greeting: Greeting) -> bool:
        """Return whether the sender of `greeting` has entries that this node, as the leader, must have but lacks.

        A leader has all entries of its own term, and all entries that were committed before that term.
        """
        raft = self._raft
        log = self._raft.log
        newest = greeting.newest
        if greeting.term > raft.term:
            return False
        own = mark_of(log, newest.log_index)
        return (
            greeting.committed.log_index > log.last
            or _contradict(greeting.committed, mark_of(log, greeting.committed.log_index))
            or (newest.term == raft.term and newest.log_index > log.last)
            or (newest.term == own.term and _contradict(newest, own))
        )


def _differ(one: TermStart, other: TermStart) -> bool:
    """Return whether two logs disagree about the first entry of a term, or about the entry before it."""
    return one.log_index != other.log_index or any(map(_contradict, one.marks, other.marks, strict=False))


def _contradict(one: EntryMark, other: EntryMark) -> bool:
    """Return whether two entries cannot both be in the same log, given that terms never decrease along a log."""
    if not (one.term and other.term):
        return False
    if one.log_index == other.log_index:
        return one.term != other.term or bool(one.checksum and other.checksum and one.checksum != other.checksum)
    return one.term != other.term and (one.term < other.term) != (one.log_index < other.log_index)
