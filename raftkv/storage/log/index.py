"""Keeps the Raft log's terms and newest entries in memory, so that Raft rarely has to read the disk.

The log holds the entries from index `first` to index `last`. The *compacted index* is `first - 1`.

Terms change rarely, so they are kept as *runs* of entries with the same term. Only the start index and the term of each
run are stored. The newest entries are cached whole in `_recent`, because they are about to be sent and applied.

Invariants:
- The first run starts at the compacted index, because Raft still needs the term of that entry.
- Each run has a higher start index and a higher term than the run before it.
- `_recent` is contiguous and ends at `last`.

A background thread writes the log while the event loop reads it, so each public method takes a lock. The property
`last_term` does not.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Sequence

from raftkv.raft.types import Compacted, Entry

RECENT_BYTES_MAX = 2 << 20
"""If `_recent` grows beyond this size, its oldest entries are evicted until it is down to half this size."""
# The approximate memory use of an entry, excluding its data.
_ENTRY_OVERHEAD_BYTES = 128


class LogIndex:
    """The terms of the whole log, and its newest entries."""

    def __init__(self, compacted_index: int, compacted_term: int) -> None:
        self.first = compacted_index + 1
        self.last = compacted_index
        # The first index of each run of entries with the same term.
        self._run_starts = [compacted_index]
        self._run_terms = [compacted_term]
        self._recent: list[Entry] = []
        self._recent_bytes = 0
        self._lock = threading.Lock()

    @property
    def last_term(self) -> int:
        """The term of the last entry, or the term at the compacted index if the log is empty."""
        return self._run_terms[-1]

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`. The lowest valid `index` is the compacted index.

        Raises:
            Compacted: `index` is below the compacted index.
            LookupError: `index` is after the last entry.
        """
        with self._lock:
            return self._term(index)

    def _term(self, index: int) -> int:
        if index > self.last:
            raise LookupError(f"index {index} is beyond the last index {self.last}")
        if index >= self._run_starts[-1]:
            return self._run_terms[-1]
        if index < self.first - 1:
            raise Compacted(f"index {index} is compacted; the log starts at {self.first}")
        return self._run_terms[bisect_right(self._run_starts, index) - 1]

    def term_starts(self, high: int) -> list[int]:
        """Return the indexes up to `high` of the entries that begin a term."""
        with self._lock:
            return [index for index in self._run_starts if self.first <= index <= high]

    def recent(self, low: int, high: int) -> tuple[int, list[Entry]]:
        """Return the cached part of [low, high) as (first index, entries). Return (high, []) if nothing is cached.

        Raises:
            Compacted: `low` is compacted.
            LookupError: `low` is after the last entry.
        """
        with self._lock:
            if low < self.first:
                raise Compacted(f"index {low} is compacted; the log starts at {self.first}")
            if low > self.last:
                raise LookupError(f"index {low} is beyond the last index {self.last}")
            high = min(high, self.last + 1)
            recent_start = self.last + 1 - len(self._recent)
            start = max(low, recent_start)
            if start >= high:
                return high, []
            return start, self._recent[start - recent_start : high - recent_start]

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries. All existing entries from `entries[0].index` on are replaced."""
        with self._lock:
            first_new_index = entries[0].index
            if first_new_index <= self.last:
                self._truncate(first_new_index)
            terms = self._run_terms
            if entries[-1].term != terms[-1]:
                for entry in entries:
                    if entry.term != terms[-1]:
                        self._run_starts.append(entry.index)
                        terms.append(entry.term)
            self._recent.extend(entries)
            for entry in entries:
                self._recent_bytes += len(entry.data) + _ENTRY_OVERHEAD_BYTES
            self.last = entries[-1].index
            if self._recent_bytes > RECENT_BYTES_MAX:
                self._shrink_recent(RECENT_BYTES_MAX // 2)

    def append_term(self, index: int, term: int) -> None:
        """Record the term of the next entry without caching the entry. This is used while the log is loaded."""
        with self._lock:
            if term != self._run_terms[-1]:
                self._run_starts.append(index)
                self._run_terms.append(term)
            self.last = index

    def compact(self, index: int) -> None:
        """Forget all entries up to `index`, but keep the term of the entry at `index`."""
        with self._lock:
            term = self._term(index)
            first_kept_run = bisect_right(self._run_starts, index)
            self._run_starts[:first_kept_run] = [index]
            self._run_terms[:first_kept_run] = [term]
            self.first = index + 1
            recent_start = self.last + 1 - len(self._recent)
            if recent_start <= index:
                self._drop_recent(index + 1 - recent_start)

    def reset(self, index: int, term: int) -> None:
        """Forget everything. The log continues after (index, term)."""
        with self._lock:
            self._run_starts[:] = [index]
            self._run_terms[:] = [term]
            self._recent.clear()
            self._recent_bytes = 0
            self.first = index + 1
            self.last = index

    def _truncate(self, index: int) -> None:
        """Remove the entry at `index` and all after it."""
        kept_run_count = max(1, bisect_right(self._run_starts, index - 1))
        del self._run_starts[kept_run_count:]
        del self._run_terms[kept_run_count:]
        recent_start = self.last + 1 - len(self._recent)
        kept_entry_count = max(0, index - recent_start)
        for entry in self._recent[kept_entry_count:]:
            self._recent_bytes -= len(entry.data) + _ENTRY_OVERHEAD_BYTES
        del self._recent[kept_entry_count:]
        self.last = index - 1

    def _shrink_recent(self, bytes_max: int) -> None:
        """Evict the oldest entries until the cache fits `bytes_max`.

        The newest entry is kept even if it is too large, because it is about to be read.
        """
        count = 0
        size = self._recent_bytes
        while size > bytes_max and count < len(self._recent) - 1:
            size -= len(self._recent[count].data) + _ENTRY_OVERHEAD_BYTES
            count += 1
        del self._recent[:count]
        self._recent_bytes = size

    def _drop_recent(self, count: int) -> None:
        for entry in self._recent[:count]:
            self._recent_bytes -= len(entry.data) + _ENTRY_OVERHEAD_BYTES
        del self._recent[:count]
