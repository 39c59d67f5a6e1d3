"""`LiveIndex`: the live keys with their metadata, in key order, within a limit on memory.

The index is a sorted list of pages (`pages`). Beyond the limit, the pages that were not used lately shrink to
summaries, and their keys are read from the store. A summary that reads keep asking for becomes a page again by a
`Load`. At the start, one summary stands for all keys.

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
from raftkv.state.keys import LIVE_KEY_PREFIX, live_key_bound
from raftkv.state.steps import BYTES_PER_COST, Steps, in_steps
from raftkv.state.store import ReadableStore

BYTES_DEFAULT: Final = 64 << 20
PAGE_KEYS_MAX = 256
PAGE_BYTES_MAX = 256 << 10
MISSES_BEFORE_LOAD = 4
"""A load costs about as much as a read of the same keys, so one pass over all keys must not cause any."""
LOAD_KEYS_MAX = 4096
LOAD_BYTES_MAX: Final = 1 << 20
_SUMMARY_PAGES_MAX: Final = 4  # a summary that has grown to this many pages is loaded, which splits it
_FINGERPRINTS_MAX: Final = 4096  # more would match too many keys

_Piece = TypeVar("_Piece", Page, Summary)
_count_of = attrgetter("count")


def stored_pairs(source: ReadableStore, start: bytes, stop: bytes | None) -> Iterator[Pair]:
    """Yield the live keys of [start, stop) from the store."""
    return ((key[1:], key_meta) for key, key_meta in source.iterate(LIVE_KEY_PREFIX + start, live_key_bound(stop)))


class Load:
    """Reads the first keys of a summary, while the index goes on changing."""

    def __init__(self, start: bytes, stop: bytes | None) -> None:
        self.start = start
        self.stop = stop
        self.found: dict[bytes, bytes | None] = {}
        self.next_key: bytes | None = None
        """The first key that `read` has left out, if any."""
        self.changes: dict[bytes, bytes | None] = {}
        """What the index has been told since the load began."""

    def read(self, source: ReadableStore) -> None:
        """Read the store as it was when the load began. Any thread may do this."""
        bytes_left = LOAD_BYTES_MAX
        for key, key_meta in stored_pairs(source, self.start, self.stop):
            if bytes_left <= 0 or len(self.found) >= LOAD_KEYS_MAX:
                self.next_key = key
                return
            self.found[key] = key_meta
            bytes_left -= len(key)


class LiveIndex:
    """The index of one state machine, or a snapshot of it. A new one has no key in memory, but answers all the same."""

    def __init__(self, bytes_max: int = 0) -> None:
        self.bytes_max = bytes_max
        self.encoded = EncodedKeys(bytes_max // 4)
        self.pasts = Pasts(bytes_max // 16)
        self._owner = object()  # of the pieces that no snapshot shares
        self._pieces: list[Page | Summary] = [Summary(b"", None, None, self._owner)]
        self._firsts = [b""]  # the `first` of each piece, for `bisect`
        self._shares_lists = False  # whether a snapshot has these two lists too
        self._page_bytes = 0
        self._summary_bytes = self._pieces[0].size_bytes
        self._hand = 0  # the position of the next piece that `trim` looks at
        self._counted_keys = 0  # of all pieces, when the hand last came round
        self._wanted: dict[bytes, None] = {b"": None}  # keys of the summaries to load; snapshots add to it too
        self._load: Load | None = None
        self._undo: list[tuple[bytes, bytes | None, bytes | None]] | None = None  # the batch's calls of `set`, reversed
        self._before_batch: LiveIndex | None = None

    @property
    def size_bytes(self) -> int:
        """The memory in use, without what only snapshots still hold."""
        return self._page_bytes + self._summary_bytes + self.encoded.size_bytes + self.pasts.size_bytes

    @property
    def keys_in_memory(self) -> int:
        """How many keys can be listed without the store."""
        return sum([piece.count for piece in self._pieces if type(piece) is Page])

    # Reading. A generator finds its place by key after each step, because pages may come and go in between.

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
        """Yield each piece that overlaps [start, stop), with the bounds of the overlap."""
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
        """Yield the pairs of [start, stop) in steps, each with its cost.

        Args:
            keys_per_cost: for keys in memory. Raise it only if the caller runs no Python code for each key.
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
        """Count the keys of [start, stop). Only the pieces at its two ends have to be read."""
        total = 0
        low = bisect_left(self._firsts, start)
        high = len(self._firsts) if stop is None else bisect_right(self._firsts, stop) - 1
        counts = list(map(_count_of, self._pieces[low:high]))
        if counts and counts[-1] is None:  # only the last piece can be without a count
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
        """Return a lower bound of `count` without reading anything."""
        high = len(self._firsts) if stop is None else bisect_right(self._firsts, stop) - 1
        return sum(filter(None, map(_count_of, self._pieces[bisect_left(self._firsts, start) : high])))

    def by_creation(
        self, start: bytes, stop: bytes | None, oldest: int, newest: int, limit: int, *, descending: bool
    ) -> Steps[list[bytes] | None]:
        """Return the keys that `Page.by_creation` describes, in order. Return None if some are not in memory."""
        best: list[tuple[int, bytes]] = []
        for piece, low_key, high_key in self.parts(start, stop):
            if not isinstance(piece, Page):
                return None
            piece.is_used = True
            found, cost = piece.by_creation(low_key, high_key, oldest, newest, limit, descending=descending)
            if found:
                best += [(-revision, key) for revision, key in found] if descending else found
                best = sorted(best)[:limit]
                if len(best) == limit:  # later pages need to offer only better keys
                    oldest, newest = (1 - best[-1][0], newest) if descending else (oldest, best[-1][0] - 1)
            yield cost
        return [key for _, key in best]

    def last(self, start: bytes, stop: bytes | None, limit: int) -> list[Pair] | None:
        """Return the last `limit` pairs of [start, stop), descending. Return None if they are not in memory."""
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
        """Return the index as it is now, for any thread. This costs the next change of each page a copy."""
        self._shares_lists = True
        snapshot = copy.copy(self)
        self._owner = object()
        snapshot._owner = object()
        snapshot._load = snapshot._undo = snapshot._before_batch = None
        return snapshot

    def begin_batch(self) -> None:
        """Note the moment that `before_batch` shows."""
        self._undo = []

    def before_batch(self) -> LiveIndex:
        """Return a snapshot without the changes of the running batch."""
        if self._before_batch is None:
            assert self._undo is not None, "no batch is running"
            self._before_batch = self.snapshot()
            while self._undo:
                self._before_batch.set(*self._undo.pop())
            self._undo = None
        return self._before_batch

    def end_batch(self) -> None:
        """Call this once the store has the changes of the batch."""
        self._undo = self._before_batch = None
        self.trim()

    # Changing

    def set(self, key: bytes, key_meta: bytes | None, old_meta: bytes | None) -> None:
        """Replace the metadata of a key. None means that the key does not exist."""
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
        """Return pages that have room to grow."""
        pages = list(pages_of(first, pairs, PAGE_KEYS_MAX // 2 + 1, PAGE_BYTES_MAX // 2, self._owner))
        for page in pages:
            page.is_used = is_used
        return [*pages]

    def _merge_pages(self, number: int) -> None:
        """Join a small page with its neighbours, where two make at most half a page."""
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
        """Free memory until the index is within its limit. Reads add to it too, so call this now and then."""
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
            else:  # the piece before it takes over its range, because empty summaries would each cost a seek
                self._replace(number, number + 1, [])

    def _has_too_many_summaries(self) -> bool:
        return self._summary_bytes > self.bytes_max // 2 and len(self._pieces) > 2

    def _merge_summaries(self, number: int) -> None:
        """Join a summary with the next one, and keep only their count.

        A count that begins in a summary reads the rest of it, so none may grow far beyond the average. Unless pages lie
        between them, some two are always small enough.
        """
        both = [piece.count for piece in self._pieces[number : number + 2] if isinstance(piece, Summary)]
        if len(both) < 2 or both[0] is None or both[1] is None:
            return
        if (count := both[0] + both[1]) * len(self._pieces) <= 4 * self._counted_keys:
            self._replace(number, number + 2, [Summary(self._firsts[number], count, None, self._owner)])

    # Loading

    @property
    def wants_load(self) -> bool:
        """Whether `begin_load` may find work."""
        return bool(self._wanted)

    def begin_load(self) -> Load | None:
        """Return the next load, if any. No batch may be running, and an earlier load is given up."""
        self._load = None
        while self._wanted and self._load is None:
            piece, start, stop = next(self.parts(self._wanted.popitem()[0], None))
            if isinstance(piece, Summary) and piece.first == start:
                self._load = Load(start, stop)
        return self._load

    def abandon_load(self) -> None:
        """Give up the running load. Its keys go on being read from the store."""
        self._load = None

    def finish_load(self, load: Load) -> None:
        """Take the keys that `load` has read."""
        assert load is self._load, "the load has missed changes"
        self._load = None
        piece, start, stop = next(self.parts(load.start, None))
        if not isinstance(piece, Summary) or (piece.first, stop) != (load.start, load.stop):
            return  # the summary was merged or emptied meanwhile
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
