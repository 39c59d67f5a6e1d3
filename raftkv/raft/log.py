"""The Raft log: durable entries on disk, recent entries in memory, and the commit index.

Entries to write and entries to apply are *handed out* to the caller in numbered batches called Readys. The log tracks
these indexes:

    first            the first entry that is not compacted
    stable           the last entry that is durable on disk
    last_submitted   the last entry that was handed out to be written
    last             the last entry

    applied          the last entry that the caller has applied
    applying         the last entry that was handed out to be applied
    commit           the last committed entry

Entries after `stable` are always in memory. Recent durable entries stay cached, up to `cache_bytes_max`. Older entries
are read through `LogReader`.

Invariants (ids such as R6 refer to docs/internals/invariants.md):

- applied <= applying <= commit <= last, and stable <= last_submitted <= last.
- applying <= stable, so only locally durable entries are applied. (Exception: `stable` is 0 during a snapshot install.)
- Indexes have no gaps, and terms never decrease (R6).

Several disk writes may be in flight, and a truncation may replace entries that are still being written. The replaced
entries must not count as durable when their write completes. Each write therefore tracks the last index that it makes
durable (`_Write.last`), and a truncation lowers that index.

A simpler design would mark an entry durable if the completed write has the same term as the entry in memory. That is
not safe. Suppose that three writes are in flight for the same index: entry A, entry B, and entry A again. When the
first write completes, its term matches the entry in memory. But A is not durable yet, because the second write is about
to overwrite it with B.

See: Ongaro 3.5, 3.6, 5.1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raftkv.raft.types import Entry, EntryKind, HardState, Index, LogReader, SnapshotMeta, Term

ENTRY_OVERHEAD_BYTES = 32
"""Added to the size of each entry's data, so that limits in bytes also limit the number of small entries."""


def entry_bytes(entry: Entry) -> int:
    """Return the size of an entry for the purpose of byte limits."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


class _Write:
    """The in-flight disk write of one Ready."""

    __slots__ = ("last", "number", "old_log_last")

    def __init__(self, number: int, last: Index) -> None:
        self.number = number  # the Ready's sequence number
        # The last index that this write makes durable. A truncation lowers it.
        self.last = last
        # When a snapshot replaces the log during this write, `last` is reset to 0 and its old value is kept here.
        self.old_log_last: Index = 0


class Log:
    """The log of one node."""

    def __init__(self, storage: LogReader, hard_state: HardState, applied: Index, cache_bytes_max: int) -> None:
        self._storage = storage
        self._cache_bytes_max = cache_bytes_max
        self.first = storage.first_index()
        # The term of the entry before `first`.
        self._compacted_term = storage.term(self.first - 1) if self.first > 1 else 0
        self.last: Index = storage.last_index()
        assert self.last >= self.first - 1, f"log ends at {self.last}, before its beginning at {self.first}"
        self.last_term: Term = storage.term(self.last) if self.last >= self.first else self._compacted_term
        self.stable = self.last
        # The end of the old log on disk, while a received snapshot is replacing it.
        self._old_log_last: Index = 0
        self.last_submitted = self.last
        assert self.first - 1 <= applied <= self.last, (
            f"the state machine has applied {applied}, which is outside the log range {self.first}..{self.last}"
        )
        # The commit index is saved only along with other writes, so the saved value may be behind the applied index.
        self.commit = max(min(hard_state.commit, self.last), applied)
        self.applied = applied
        self.applying = applied
        # A received snapshot, to be handed out in the next Ready.
        self.snapshot_to_install: SnapshotMeta | None = None
        # The log index of `_entries[0]`. Earlier entries are read from disk, so `_offset - 1 <= stable`.
        self._offset = self.last + 1
        self._entries: list[Entry] = []  # the entries in memory
        self._bytes = 0  # total `entry_bytes` of `_entries`
        self._writes: deque[_Write] = deque()

    # Queries.

    def term(self, index: Index) -> Term | None:
        """Return the term of the entry at `index`, or None if the entry is compacted or does not exist yet."""
        if index == self.last:
            return self.last_term
        position = index - self._offset
        if position >= 0:
            return self._entries[position].term if position < len(self._entries) else None
        if index < self.first:
            return self._compacted_term if index == self.first - 1 else None
        try:
            return self._storage.term(index)
        except LookupError:
            return None

    def matches(self, index: Index, term: Term) -> bool:
        """Return whether the entry at `index` has this term. Until the first compaction, index 0 has term 0."""
        return self.term(index) == term

    def up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Return whether the given log is at least as up to date as ours (Ongaro 3.6.1)."""
        return last_term > self.last_term or (last_term == self.last_term and last_index >= self.last)

    def in_memory(self, index: Index) -> bool:
        """Return whether the entries from `index` on can be read without disk access."""
        return index >= self._offset

    def slice(self, low: Index, high: Index, bytes_max: int) -> tuple[Entry, ...] | None:
        """Return the entries in [low, high), or None if `low` is compacted.

        The result is limited to `bytes_max`, but includes the first entry whatever its size.
        """
        if low >= high:
            return ()
        position = low - self._offset
        if position < 0:
            if low < self.first:
                return None
            try:
                return tuple(self._storage.entries(low, min(high, self._offset), bytes_max))
            except LookupError:
                return None
        entries = self._entries
        stop = high - self._offset
        if stop - position == 1:
            return (entries[position],)
        size = entry_bytes(entries[position])
        for end in range(position + 1, stop):
            size += entry_bytes(entries[end])
            if size > bytes_max:
                return tuple(entries[position:end])
        return tuple(entries[position:stop])

    def find_conflict_by_term(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Find our last entry at or before `index` whose term is at most `term`. Return its index and term.

        If the entry is compacted, its term is unknown, and the returned term is 0.

        The result is the last point at which our log can match a peer's log, given that the peer's entry at `index` has
        the term `term`. None of the peer's earlier entries has a higher term, so our entries with higher terms cannot
        match. One rejected append thus rules out whole terms instead of a single entry (Ongaro 3.5). Terms never
        decrease along the log, which allows a binary search.
        """
        low = self.first - 1
        high = min(index, self.last)
        if high < low or (self.term(low) or 0) > term:
            return max(min(low - 1, high), 0), 0
        while low < high:
            middle = (low + high + 1) // 2
            middle_term = self.term(middle)
            if middle_term is not None and middle_term > term:
                high = middle - 1
            else:
                # The term is low enough, or it is None because `middle` has just been compacted.
                low = middle
        return low, self.term(low) or 0

    def has_conf_change(self, low: Index, high: Index, bytes_max: int = 1 << 20) -> bool:
        """Return whether [low, high) holds a conf change. Return True if the entries are compacted.

        The entries are read in slices of up to `bytes_max`.
        """
        while low < high:
            entries = self.slice(low, high, bytes_max)
            if not entries:
                return True
            if any(entry.kind is EntryKind.CONF_CHANGE for entry in entries):
                return True
            low += len(entries)
        return False

    @property
    def durable(self) -> Index:
        """The last index on disk. It equals `stable`, but during a snapshot install it is the end of the old log."""
        return self.stable or self._old_log_last

    # Changes.

    def append(self, entries: Sequence[Entry]) -> int:
        """Add entries after the last one. Return their size in bytes."""
        last = self.last
        term = self.last_term
        size = 0
        for entry in entries:
            assert entry.index == last + 1, f"gap in the log: entry {entry.index} follows entry {last}"  # R6
            assert entry.term >= term, f"the term decreases from {term} to {entry.term} at entry {entry.index}"  # R6
            last = entry.index
            term = entry.term
            size += len(entry.data) + ENTRY_OVERHEAD_BYTES
        self._entries.extend(entries)
        self.last = last
        self.last_term = term
        self._bytes += size
        if self._bytes > self._cache_bytes_max:
            self._trim_cache()
        return size

    def truncate(self, start: Index) -> None:
        """Remove all entries from `start` on, because they conflict with the leader's log."""
        # R7: committed entries are never removed.
        assert self.commit < start <= self.last, f"cannot truncate at {start}: commit={self.commit}, last={self.last}"
        if start <= self._offset:
            self._entries.clear()
            self._offset = start
            self._bytes = 0
        else:
            removed_entries = self._entries[start - self._offset :]
            del self._entries[start - self._offset :]
            self._bytes -= sum(map(entry_bytes, removed_entries))
        term = self.term(start - 1) if start > self.first else self._compacted_term
        assert term is not None, f"no entry at {start - 1}"
        self.last = start - 1
        self.last_term = term
        self.stable = min(self.stable, self.last)
        self.last_submitted = min(self.last_submitted, self.last)
        for write in self._writes:
            write.last = min(write.last, self.last)

    def commit_to(self, index: Index) -> bool:
        """Advance the commit index to `index`. Return whether it changed."""
        if index <= self.commit:
            # The commit index never decreases (R7).
            return False
        assert index <= self.last, f"cannot commit index {index}: the log ends at {self.last}"  # R7
        self.commit = index
        return True

    def restore(self, meta: SnapshotMeta) -> None:
        """Replace the log with a received snapshot, which the next Ready hands out to be persisted."""
        assert meta.index > self.commit, f"snapshot {meta.index} is behind commit {self.commit}"  # R10
        self._entries.clear()
        self._bytes = 0
        self._offset = meta.index + 1
        self.first = meta.index + 1
        self._compacted_term = meta.term
        self.last = meta.index
        self.last_term = meta.term
        self.commit = self.applying = meta.index
        self.last_submitted = meta.index
        self._old_log_last = self.durable
        # No part of the new log is durable until the snapshot is persisted.
        self.stable = 0
        self.snapshot_to_install = meta
        for write in self._writes:
            # This write belongs to the old log, so it must not advance `stable`. Its entries are still acknowledged to
            # the leader, so `old_log_last` makes them count toward `durable`.
            write.old_log_last, write.last = write.last or write.old_log_last, 0

    def compacted(self, index: Index) -> None:
        """Record that the on-disk log was compacted up to `index`. Compacted entries may remain cached in memory."""
        if index < self.first:
            return
        assert index <= self.applied, f"the log was compacted up to {index}, but applied only up to {self.applied}"
        term = self.term(index)
        if term is None:
            # The log on disk has meanwhile been compacted beyond `index`.
            meta = self._storage.snapshot()
            index = meta.index
            term = meta.term
        self.first = index + 1
        self._compacted_term = term

    # Writing and applying.

    @property
    def writing(self) -> bool:
        """Whether a disk write is in flight."""
        return bool(self._writes)

    @property
    def oldest_write_number(self) -> int:
        """The Ready number of the oldest in-flight write, or 0 if there is none."""
        return self._writes[0].number if self._writes else 0

    def take_unstable(self) -> tuple[Entry, ...]:
        """Return the entries whose write has not started yet, and mark them as handed out."""
        if self.last_submitted == self.last:
            return ()
        entries = tuple(self._entries[self.last_submitted + 1 - self._offset :])
        self.last_submitted = self.last
        return entries

    def take_snapshot_to_install(self) -> SnapshotMeta | None:
        """Return and clear the received snapshot, if any. The caller must install it before writing entries."""
        meta, self.snapshot_to_install = self.snapshot_to_install, None
        return meta

    def write_begins(self, number: int) -> None:
        """Record the start of the disk write of Ready `number`. The write covers the log up to `last_submitted`."""
        self._writes.append(_Write(number, self.last_submitted))

    def persisted(self, number: int) -> bool:
        """Record that all writes up to `number` are durable. Return whether `stable` advanced."""
        stable = self.stable
        while self._writes and self._writes[0].number <= number:
            write = self._writes.popleft()
            stable = max(stable, write.last)
            self._old_log_last = max(self._old_log_last, write.old_log_last)
        if stable == self.stable:
            return False
        assert self.stable < stable <= self.last_submitted, (
            f"the new stable index {stable} must be above {self.stable} and at most {self.last_submitted}"
        )
        self.stable = stable
        # An installed snapshot counts as applied.
        self.applied = max(self.applied, min(self.first - 1, stable))
        if self._bytes > self._cache_bytes_max:
            self._trim_cache()
        return True

    @property
    def has_committed(self) -> bool:
        """Whether `take_committed` would return entries."""
        return self.applying < self.commit and self.applying < self.stable

    def take_committed(self, bytes_max: int) -> tuple[Entry, ...]:
        """Return the next committed and locally durable entries, and mark them as being applied."""
        high = min(self.commit, self.stable)
        if self.applying >= high:
            return ()
        entries = self.slice(self.applying + 1, high + 1, bytes_max)
        assert entries, f"entry {self.applying + 1} was compacted before it was applied"
        self.applying = entries[-1].index
        return entries

    def applied_to(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to `index`."""
        assert index <= self.applying, (
            f"entry {index} was applied, but only entries up to {self.applying} were handed out"
        )
        self.applied = max(self.applied, index)

    def _trim_cache(self) -> None:
        """Drop the oldest durable entries from memory until a quarter of the cache is free."""
        target_bytes = self._cache_bytes_max - self._cache_bytes_max // 4
        count = 0
        size = self._bytes
        for entry in self._entries:
            if size <= target_bytes or entry.index > self.stable:
                break
            size -= entry_bytes(entry)
            count += 1
        if count:
            del self._entries[:count]
            self._offset += count
            self._bytes = size
