"""Finds out whether a leader lacks entries that a peer has committed.

Raft rules this out. It happens when a disk that had such an entry was rolled back, and voted before any node that knew
better was reachable.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence

from raftkv.raft.core import Raft
from raftkv.raft.log import Log
from raftkv.raft.types import TERM_STARTS_MAX, Index, Term
from raftkv.replica.admission.greeting import EntryMark, Greeting


def mark_of(log: Log, index: Index) -> EntryMark:
    """Return the mark of the entry at `index`. Its term is 0 if the log does not know it."""
    entries = log.slice(index, index + 1, 0) if log.first <= index <= log.last else None
    return EntryMark(index, log.term(index) or 0, zlib.crc32(entries[0].data) | 1 if entries else 0)


def leader_lacks_entries_of(raft: Raft, greeting: Greeting, term_starts: Iterable[tuple[Index, Term]]) -> bool:
    """Return whether the log of the leader `raft` contradicts that of the peer which sent `greeting`.

    Args:
        term_starts: the index and term of some committed entries that the leader has compacted.
    """
    log, committed, newest = raft.log, greeting.committed, greeting.newest
    if greeting.term > raft.term:
        return False  # a later leader may have committed what this one lacks
    # A rolled-back voter can elect a second leader in one term. Then entries differ although their terms are equal.
    for theirs in (committed, newest):
        own = mark_of(log, theirs.log_index)
        if own.term == theirs.term and own.checksum and theirs.checksum and own.checksum != theirs.checksum:
            return True
    if newest.term == raft.term and newest.log_index > log.last:
        return True
    if not committed.term:
        return False
    if committed.log_index > log.last:
        return True
    if (own_term := log.term(committed.log_index)) is not None:
        return own_term != committed.term
    return contradicts(committed, (*term_starts, (log.first - 1, log.term(log.first - 1) or 0)))


def contradicts(entry: EntryMark, others: Iterable[tuple[Index, Term]]) -> bool:
    """Return whether `entry` cannot be in one log with entries of these indexes and terms, which never decrease."""
    return any(
        (entry.log_index >= index and entry.term < term) or (entry.log_index <= index and entry.term > term)
        for index, term in others
    )


def committed_term_starts(log: Log, compacted: Sequence[tuple[Index, Term]]) -> tuple[tuple[Index, Term], ...]:
    """Return `compacted`, followed by the index and term of the first entry of each later committed term."""
    starts, index = list(compacted), log.first - 1
    while index <= log.commit:
        term = log.term(index) or 0
        if term and not (starts and starts[-1][1] >= term):
            starts.append((index, term))
        last_of_term, _ = log.find_conflict_by_term(log.commit, term)
        index = max(index, last_of_term) + 1
    return tuple(starts[-TERM_STARTS_MAX:])
