"""`LiveIndex`: the live keys with their metadata, in key order, within a limit on memory.

The index is a sorted list of *pieces*, which are pages or summaries (see `pages`). Beyond the limit, the pages that
were not used lately shrink to summaries, and their keys are read from the store. If reads keep asking for the keys of a
summary, a `Load` turns it into pages again. At the start, one summary stands for all keys.

The state machine changes the index as it applies commands, so the index is ahead of the store during a batch. The
methods that may need the store take a `source`, which must show the same moment as the index.
"""

from __future__ import annotations

import copy
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from operator import attrgetter
from typing import Final, TypeVar

from raftkv.state.index.encoded import EncodedKeys
from raftkv.state.index.pages import FINGERPRINT_BYTES, Page, Pair, Summary, fingerprint, pages_of
from raftkv.state.index.past import Pasts
from raftkv.state.layout.keys import LIVE_KEY_PREFIX, live_key_bound
from raftkv.state.steps import BYTES_PER_COST, Steps, in_steps
from raftkv.state.store import ReadableStore

BYTES_DEFAULT: Final = 64 << 20
PAGE_KEYS_MAX = 256
PAGE_BYTES_MAX = 256 << 10
MISSES_BEFORE_LOAD = 4
"""The number of range reads that must go to the database for a summary's keys before these keys are loaded into memory.
A load costs about as much as a read of the same keys, so a single pass over all keys must not trigger any load.
"""
LOAD_KEYS_MAX = 4096
LOAD_BYTES_MAX: Final = 1 << 20
# A summary that has grown beyond the keys of this many pages is loaded into memory, which splits it into pages.
_SUMMARY_PAGES_MAX: Final = 4
# The most keys for which a summary keeps fingerprints. With more, too many absent keys would match a fingerprint by
# chance.
_FINGERPRINTS_MAX: Final = 4096

_Piece = TypeVar("_Piece", Page, Summary)
_count_of = attrgetter("count")


def stored_pairs(source: ReadableStore, start: bytes, stop: bytes | None) -> Iterator[Pair]:
    """Yield the live keys of [start, stop) from the store."""
    return ((key[1:], key_meta) for key, key_meta in source.iterate(LIVE_KEY_PREFIX + start, live_key_bound(stop)))


class Load:
    """A job that reads the first keys of a `Summary` from the database, so that the index can hold them in memory.

    The index may go on changing while the keys are read.
    """

    def __init__(self, start: bytes, stop: bytes | None) -> None:
        self.start = start
        self.stop = stop
        self.found: dict[bytes, bytes | None] = {}
        self.next_key: bytes | None = None
        """The first key that `read` has left out because it reached its size limit, or None if it has read all keys."""
        self.changes: dict[bytes, bytes | None] = {}
        """The keys that have changed since the load began, with their new metadata. None means that the key was
        deleted.
        """

    def read(self, source: ReadableStore) -> None:
        """Read the keys to load from `source`, which must show the database as it was when the load began.

        Any thread may call this.
        """
        bytes_left = LOAD_BYTES_MAX
        for key, key_meta in stored_pairs(source, self.start, self.stop):
            if bytes_left <= 0 or len(self.found) >= LOAD_KEYS_MAX:
                self.next_key = key
                return
            self.found[key] = key_meta
            bytes_left -= len(key)


class LiveIndex:
    """The in-memory index of a state machine's live keys, or a snapshot of that index.

    A new index has no keys in memory. It still gives correct results, because it then reads the database.
    """

    def __init__(self, bytes_max: int = 0) -> None:
        self.bytes_max = bytes_max
        self.encoded = EncodedKeys(bytes_max // 4)
        self.pasts = Pasts(bytes_max // 16)
        # This token marks the pages and summaries that no snapshot shares, and that this index may therefore change in
        # place.
        self._owner = object()
        self._pieces: list[Page | Summary] = [Summary(b"", None, None, self._owner)]
        # The key at which each page or summary in `_pieces` begins, for `bisect`.
        self._firsts = [b""]
        # Whether a snapshot shares the lists `_pieces` and `_firsts`, so that they must be copied before a change.
        self._shares_lists = False
        self._page_bytes = 0
        self._summary_bytes = self._pieces[0].size_bytes
        # The position in `_pieces` of the next page or summary that `trim` considers when it frees memory.
        self._hand = 0
        # A lower bound for the number of keys in the index. `trim` updates it after each full pass over `_pieces`.
        self._counted_keys = 0
        # The `first` keys of the summaries that should be loaded into memory. Snapshots share this dict, and add to it
        # too.
        self._wanted: dict[bytes, None] = {b"": None}
        self._load: Load | None = None
        # For each call of `set` in the running batch, the arguments that undo it. This is None while no calls are being
        # recorded.
        self._undo: list[tuple[bytes, bytes | None, bytes | None]] | None = None
        self._before_batch: LiveIndex | None = None

    @property
    def size_bytes(self) -> int:
        """The bytes of memory that the index uses, not counting old data that only snapshots still hold."""
        return self._page_bytes + self._summary_bytes + self.encoded.size_bytes + self.pasts.size_bytes

    @property
    def keys_in_memory(self) -> int:
        """The number of keys that are in memory, and so can be listed without reading the database."""
        return sum([piece.count for piece in self._pieces if type(piece) is Page])

    # Reading. After each step, a generator finds its place again by key, because pages may be added or removed between
    # steps.

    def get(self, source: ReadableStore, key: bytes) -> bytes | None:
        """Return the metadata of a key, or None if it does not exist."""
        piece = self._pieces[bisect_right(self._firsts, key) - 1]
        if isinstance(piece, Page):
            piece.is_used = True
            position = bisect_left(piece.keys, key)
            return piece.metas[position] if position < piece.count and piece.keys[position] == key else None
        if piece.fingerprints is not None and fingerprint(key) not in piece.fingerprints:
            return None
        return source.get(LIVE_KEY_PREFIX + key)

    def parts(self, start: bytes, stop: bytes | None) -> Iterator[tuple[Page | Summary, bytes, bytes | None]]:
        """Yield each page or summary that overlaps [start, stop), together with the start and stop of the overlap."""
        while stop is None or start < stop:
            following = bisect_right(self._firsts, start)
            piece = self._pieces[following - 1]
            if following == len(self._firsts) or (stop is not None and stop <= self._firsts[following]):
                yield piece, start, stop
                return
            end = self._firsts[following]
            yield piece, start, end
            start = end

    def scan(
        self, source: ReadableStore, start: bytes, stop: bytes | None, keys_per_cost: int = 1
    ) -> Iterator[tuple[list[Pair], int]]:
        """Yield the (key, metadata) pairs of [start, stop) in steps. Each step is a list of pairs and its cost.

        Args:
            keys_per_cost: the number of in-memory keys that count as one unit of cost. Raise it only if the caller runs
                no Python code for each key.
        """
        for piece, low_key, high_key in self.parts(start, stop):
            if isinstance(piece, Page):
                piece.is_used = True
                low, high = piece.bounds(low_key, high_key)
                count = high - low
                cost = 1 + count // keys_per_cost + count * (piece.size_bytes // (piece.count or 1) // BYTES_PER_COST)
                yield list(zip(piece.keys[low:high], piece.metas[low:high], strict=True)), cost
            else:
                self._miss(piece)
                yield from in_steps(stored_pairs(source, low_key, high_key))

    def is_empty(self, source: ReadableStore, start: bytes, stop: bytes | None) -> bool:
        """Return whether [start, stop) has no key."""
        for piece, low_key, high_key in self.parts(start, stop):
            if isinstance(piece, Page):
                piece.is_used = True
                low, high = piece.bounds(low_key, high_key)
                if low < high:
                    return False
            else:
                self._miss(piece)
                if next(stored_pairs(source, low_key, high_key), None) is not None:
                    return False
        return True

    def count(self, source: ReadableStore, start: bytes, stop: bytes | None) -> Steps[int]:
        """Count the keys of [start, stop).

        Pages and summaries know their number of keys, so only those at the two ends of the range have to be read.
        """
        total = 0
        low = bisect_left(self._firsts, start)
        high = len(self._firsts) if stop is None else bisect_right(self._firsts, stop) - 1
        counts = list(map(_count_of, self._pieces[low:high]))
        # Only the index's last key range can have an unknown number of keys.
        if counts and counts[-1] is None:
            counts.pop()
            high -= 1
        ends = [(start, stop)]
        if counts:
            total = sum(counts)
            ends = [(start, self._firsts[low]), *((first, stop) for first in self._firsts[high : high + 1])]
        yield 1 + len(counts) // 32
        for end in ends:
            for piece, low_key, high_key in self.parts(*end):
                if isinstance(piece, Page):
                    piece.is_used = True
                    low, high = piece.bounds(low_key, high_key)
                    total += high - low
                else:
                    for pairs, cost in self.scan(source, low_key, high_key):
                        total += len(pairs)
                        yield cost
        return total

    def count_at_least(self, start: bytes, stop: bytes | None) -> int:
        """Return a lower bound for the number of keys in [start, stop), without reading the database."""
        high = len(self._firsts) if stop is None else bisect_right(self._firsts, stop) - 1
        return sum(filter(None, map(_count_of, self._pieces[bisect_left(self._firsts, start) : high])))

    def by_creation(
        self, start: bytes, stop: bytes | None, oldest: int, newest: int, limit: int, *, descending: bool
    ) -> Steps[list[bytes] | None]:
        """Return the first `limit` keys of [start, stop), sorted by create revision.

        Only keys with a create revision from `oldest` to `newest` count. Return None if a part of the range is not in
        memory.
        """
        best: list[tuple[int, bytes]] = []
        for piece, low_key, high_key in self.parts(start, stop):
            if not isinstance(piece, Page):
                return None
            piece.is_used = True
            found, cost = piece.by_creation(low_key, high_key, oldest, newest, limit, descending=descending)
            if found:
                best += [(-revision, key) for revision, key in found] if descending else found
                best = sorted(best)[:limit]
                if len(best) == limit:
                    # Narrow the range of create revisions, so that later pages return only keys that sort before the
                    # last key in `best`.
                    oldest, newest = (1 - best[-1][0], newest) if descending else (oldest, best[-1][0] - 1)
            yield cost
        return [key for _, key in best]

    def last(self, start: bytes, stop: bytes | None, limit: int) -> list[Pair] | None:
        """Return the last `limit` keys of [start, stop) with their metadata, in descending order.

        Return None if they are not all in memory.
        """
        pairs: list[Pair] = []
        position = len(self._firsts) if stop is None else bisect_left(self._firsts, stop)
        while position and len(pairs) < limit:
            piece = self._pieces[position := position - 1]
            if not isinstance(piece, Page):
                return None
            piece.is_used = True
            low, high = piece.bounds(start, stop)
            low = max(low, high - limit + len(pairs))
            pairs += zip(piece.keys[low:high][::-1], piece.metas[low:high][::-1], strict=True)
            if piece.first <= start:
                break
        return pairs

    def _miss(self, summary: Summary) -> None:
        summary.misses += 1
        if summary.misses >= MISSES_BEFORE_LOAD:
            self._wanted[summary.first] = None

    # Snapshots

    def snapshot(self) -> LiveIndex:
        """Return a snapshot of the current index, which any thread may read.

        The snapshot shares the pages with this index, so the next change of each page has to copy that page.
        """
        self._shares_lists = True
        snapshot = copy.copy(self)
        self._owner = object()
        snapshot._owner = object()
        snapshot._load = snapshot._undo = snapshot._before_batch = None
        return snapshot

    def begin_batch(self) -> None:
        """Start recording the changes of a batch of log entries, so that `before_batch` can undo them in a snapshot."""
        self._undo = []

    def before_batch(self) -> LiveIndex:
        """Return a snapshot of the index as it was before the batch of log entries that is being applied."""
        if self._before_batch is None:
            assert self._undo is not None, "no batch is running"
            self._before_batch = self.snapshot()
            while self._undo:
                self._before_batch.set(*self._undo.pop())
            self._undo = None
        return self._before_batch

    def end_batch(self) -> None:
        """End the running batch, and free memory if necessary. Call this once the database has the batch's changes."""
        self._undo = self._before_batch = None
        self.trim()

    # Changing

    def set(self, key: bytes, key_meta: bytes | None, old_meta: bytes | None) -> None:
        """Change the metadata of a key from `old_meta` to `key_meta`. None means that the key does not exist."""
        if self._undo is not None:
            self._undo.append((key, old_meta, key_meta))
        if self._load is not None:
            self._load.changes[key] = key_meta
        if old_meta in self.encoded.by_meta:
            self.encoded.discard(old_meta)
        number = bisect_right(self._firsts, key) - 1
        piece = self._pieces[number]
        if not isinstance(piece, Page):
            if (key_meta is None) != (old_meta is None):
                self._change_summary(number, piece, key, is_new=old_meta is None)
            return
        page = piece if piece.owner is self._owner else self._own(number, piece)
        page.is_used = True
        position = bisect_left(page.keys, key)
        if position == page.count or page.keys[position] != key:
            if key_meta is not None:
                self._page_bytes += page.insert(position, key, key_meta)
                if page.count > PAGE_KEYS_MAX or page.size_bytes > PAGE_BYTES_MAX:
                    pairs = list(zip(page.keys, page.metas, strict=True))
                    self._replace(number, number + 1, self._pages_of(page.first, pairs, is_used=True))
        elif key_meta is not None:
            page.metas[position] = key_meta
        else:
            self._page_bytes -= page.remove(position)
            if page.count <= PAGE_KEYS_MAX // 8:
                self._merge_pages(number)

    def _own(self, number: int, piece: _Piece) -> _Piece:
        self._own_lists()
        self._pieces[number] = own = piece.copy(self._owner)
        return own

    def _own_lists(self) -> None:
        if self._shares_lists:
            self._pieces, self._firsts, self._shares_lists = self._pieces[:], self._firsts[:], False

    def _replace(self, low: int, high: int, pieces: list[Page | Summary]) -> None:
        self._own_lists()
        for sign, some in ((-1, self._pieces[low:high]), (1, pieces)):
            for piece in some:
                if isinstance(piece, Page):
                    self._page_bytes += sign * piece.size_bytes
                else:
                    self._summary_bytes += sign * piece.size_bytes
        self._pieces[low:high] = pieces
        self._firsts[low:high] = [piece.first for piece in pieces]

    def _pages_of(self, first: bytes, pairs: list[Pair], *, is_used: bool) -> list[Page | Summary]:
        """Split the sorted `pairs` into pages that are at most about half full, so that they can grow."""
        pages = list(pages_of(first, pairs, PAGE_KEYS_MAX // 2 + 1, PAGE_BYTES_MAX // 2, self._owner))
        for page in pages:
            page.is_used = is_used
        return [*pages]

    def _merge_pages(self, number: int) -> None:
        """Merge the page at position `number` with each neighbouring page, if the two fill at most half a page."""
        for low in range(min(number, len(self._pieces) - 2), max(number - 2, -1), -1):
            left, right = self._pieces[low : low + 2]
            if (
                isinstance(left, Page)
                and isinstance(right, Page)
                and left.count + right.count <= PAGE_KEYS_MAX // 2
                and left.size_bytes + right.size_bytes <= PAGE_BYTES_MAX // 2
            ):
                page = Page(left.first, left.keys + right.keys, left.metas + right.metas, self._owner)
                page.is_used = True
                self._replace(low, low + 2, [page])

    def _change_summary(self, number: int, summary: Summary, key: bytes, *, is_new: bool) -> None:
        if summary.count is None:
            return
        count = summary.count + (1 if is_new else -1)
        known = summary.fingerprints
        if count <= 0:
            self._replace(number, number + 1, [Page(summary.first, [], [], self._owner)])
            self._merge_pages(number)
            return
        if summary.owner is not self._owner:
            summary = self._own(number, summary)
        summary.count = count
        if known is not None:
            changed = known + fingerprint(key) if is_new else known.replace(fingerprint(key), "", 1)
            summary.fingerprints = changed if count <= _FINGERPRINTS_MAX else None
            self._summary_bytes += FINGERPRINT_BYTES * (len(summary.fingerprints or "") - len(known))
            if count > _SUMMARY_PAGES_MAX * PAGE_KEYS_MAX:
                self._wanted[summary.first] = None

    # Memory

    def trim(self) -> None:
        """Free memory until the index is within its limit.

        Reads also increase the memory use, because they fill caches, so call this regularly even without writes.
        """
        self.encoded.renew()
        while self.size_bytes > self.bytes_max and (self._page_bytes or self._has_too_many_summaries()):
            if self._hand >= len(self._pieces):
                self._counted_keys = self.count_at_least(b"", None)
                self._hand = 0
            number = self._hand
            self._hand += 1
            piece = self._pieces[number]
            if not isinstance(piece, Page):
                if self._has_too_many_summaries():
                    self._merge_summaries(number)
            elif piece.is_used:
                piece.is_used = False
            elif piece.count or not number:
                self._replace(number, number + 1, [piece.summary(self._owner)])
            else:
                # Drop an empty page instead of summarizing it, because each empty summary would cost reads a seek. The
                # previous piece takes over the page's key range.
                self._replace(number, number + 1, [])

    def _has_too_many_summaries(self) -> bool:
        return self._summary_bytes > self.bytes_max // 2 and len(self._pieces) > 2

    def _merge_summaries(self, number: int) -> None:
        """Merge the summary at position `number` with the next summary, keeping only their total number of keys.

        Counting a range that begins inside a summary has to read the rest of that summary from the database. Therefore
        two summaries are not merged if the result would be far larger than the average piece. Unless pages lie between
        the summaries, some pair of neighbours is always small enough.
        """
        both = [piece.count for piece in self._pieces[number : number + 2] if isinstance(piece, Summary)]
        if len(both) < 2 or both[0] is None or both[1] is None:
            return
        if (count := both[0] + both[1]) * len(self._pieces) <= 4 * self._counted_keys:
            self._replace(number, number + 2, [Summary(self._firsts[number], count, None, self._owner)])

    # Loading

    @property
    def wants_load(self) -> bool:
        """Whether some keys may be waiting to be loaded into memory, so that `begin_load` should be called."""
        return bool(self._wanted)

    def begin_load(self) -> Load | None:
        """Return the next `Load` that should run to bring keys into memory, or None if there is none.

        No batch of log entries may be running. Any earlier load that has not finished is abandoned.
        """
        self._load = None
        while self._wanted and self._load is None:
            piece, start, stop = next(self.parts(self._wanted.popitem()[0], None))
            if isinstance(piece, Summary) and piece.first == start:
                self._load = Load(start, stop)
        return self._load

    def abandon_load(self) -> None:
        """Abandon the running `Load`. Its keys stay out of memory, so reads continue to get them from the database."""
        self._load = None

    def finish_load(self, load: Load) -> None:
        """Replace the summary for which `load` was begun by pages with the keys that `load` has read."""
        assert load is self._load, "the load has missed changes"
        self._load = None
        piece, start, stop = next(self.parts(load.start, None))
        if not isinstance(piece, Summary) or (piece.first, stop) != (load.start, load.stop):
            # Discard the loaded keys, because the `Summary` that they were to replace has been merged or emptied since
            # `begin_load`.
            return
        end = stop if load.next_key is None else load.next_key
        changes = {key: meta for key, meta in load.changes.items() if start <= key and (end is None or key < end)}
        pairs = sorted([(key, key_meta) for key, key_meta in (load.found | changes).items() if key_meta is not None])
        pieces = self._pages_of(start, pairs, is_used=piece.misses >= MISSES_BEFORE_LOAD)
        if load.next_key is not None:
            pieces.append(Summary(load.next_key, piece.count and piece.count - len(pairs), None, self._owner))
            if piece.count is None:
                self._wanted[load.next_key] = None
        number = bisect_left(self._firsts, start)
        self._replace(number, number + 1, pieces)
        self.trim()
