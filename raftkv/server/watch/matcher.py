"""Finds the watches whose range contains a given key.

A `Watcher` is one watch. Its range is [watch.key, watch.stop), and a `stop` of None means no upper bound.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from raftkv.state.layout.keys import prefix_end

if TYPE_CHECKING:
    from raftkv.server.watch.hub import Watcher


class Matcher:
    """An index of watches by key range.

    A watch covers a single key, a prefix, or some other range. Matching a key takes one lookup for all single-key
    watches, plus one lookup for each distinct length of a watched prefix. Only the other ranges are scanned linearly.
    Each `dict[Watcher, None]` is an ordered set.
    """

    __slots__ = ("_length_counts", "_prefix_lengths", "_prefixes", "_ranges", "_single_keys")

    def __init__(self, watches: Iterable[Watcher] = ()) -> None:
        self._single_keys: dict[bytes, dict[Watcher, None]] = {}  # single-key watches, by key
        self._prefixes: dict[bytes, dict[Watcher, None]] = {}  # prefix watches, by prefix
        # The number of watched prefixes of each length.
        self._length_counts: Counter[int] = Counter()
        self._prefix_lengths: tuple[int, ...] = ()  # the keys of `_length_counts`
        # The watches that cover neither a single key nor a prefix, by (key, stop).
        self._ranges: dict[tuple[bytes, bytes | None], dict[Watcher, None]] = {}
        for watch in watches:
            self.add(watch)

    def __bool__(self) -> bool:
        return bool(self._single_keys or self._prefixes or self._ranges)

    @property
    def lookup_cost(self) -> int:
        """The approximate cost of matching one key, relative to the cost when there are only a few watches."""
        return 1 + (len(self._ranges) + len(self._prefix_lengths)) // 16

    def add(self, watch: Watcher) -> None:
        key = watch.key
        stop = watch.stop
        if stop == key + b"\0":
            self._single_keys.setdefault(key, {})[watch] = None
        elif (prefix := equivalent_prefix(key, stop)) is not None:
            prefix_watches = self._prefixes.setdefault(prefix, {})
            if not prefix_watches:
                self._length_counts[len(prefix)] += 1
                self._prefix_lengths = tuple(self._length_counts)
            prefix_watches[watch] = None
        else:
            self._ranges.setdefault((key, stop), {})[watch] = None

    def discard(self, watch: Watcher) -> None:
        key = watch.key
        stop = watch.stop
        if stop == key + b"\0":
            remove_from_group(self._single_keys, key, watch)
        elif (prefix := equivalent_prefix(key, stop)) is not None:
            if remove_from_group(self._prefixes, prefix, watch):
                self._length_counts[len(prefix)] -= 1
                if not self._length_counts[len(prefix)]:
                    del self._length_counts[len(prefix)]
                    self._prefix_lengths = tuple(self._length_counts)
        else:
            remove_from_group(self._ranges, (key, stop), watch)

    def watched_predicate(self) -> Callable[[bytes], bool]:
        """Return a function that tests whether a key is watched. Use it only until a watch is added or removed.

        The function is called for every changed key, so the common cases get faster, specialized versions.
        """
        single_keys = self._single_keys
        prefixes = self._prefixes
        lengths = self._prefix_lengths
        ranges = self._ranges
        if not lengths and not ranges:
            return single_keys.__contains__
        if len(lengths) == 1 and not ranges:
            (length,) = lengths
            return lambda key: key[:length] in prefixes or key in single_keys

        def is_watched(key: bytes) -> bool:
            if key in single_keys or any(key[:length] in prefixes for length in lengths):
                return True
            return any(start <= key and (stop is None or key < stop) for start, stop in ranges)

        return is_watched

    def match(self, key: bytes) -> Sequence[Watcher]:
        """Return all watches whose range contains `key`."""
        matches = list(self._single_keys.get(key, ()))
        for length in self._prefix_lengths:
            if len(key) >= length and (watches := self._prefixes.get(key[:length])):
                matches.extend(watches)
        for (start, stop), watches in self._ranges.items():
            if start <= key and (stop is None or key < stop):
                matches.extend(watches)
        return matches


def equivalent_prefix(key: bytes, stop: bytes | None) -> bytes | None:
    """Return the prefix that is equivalent to the range [key, stop), or None."""
    if stop is None:
        # b"\0" is the smallest valid key, so an unbounded range from there covers all keys, as the empty prefix does.
        return b"" if key in (b"", b"\0") else None
    return key if stop == prefix_end(key) else None


def remove_from_group(groups: dict[Any, dict[Watcher, None]], group: object, watch: Watcher) -> bool:
    """Remove `watch` from `groups[group]`. If the group becomes empty, delete it and return True."""
    watches = groups[group]
    del watches[watch]
    if watches:
        return False
    del groups[group]
    return True
