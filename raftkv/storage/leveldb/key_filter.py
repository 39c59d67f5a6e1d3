"""An in-memory Bloom filter that avoids LevelDB lookups for keys that do not exist.

Before the state machine writes a key, it checks whether the key exists. For a missing key, LevelDB searches one table
on each level. That is cheap. But LevelDB charges each such lookup to the first table that it searched, and compacts a
table after about 400 charges. These "seek compactions" cannot be disabled. With many new keys per second, they would
rewrite all tables in the searched key range after every memtable flush. The filter prevents most searches for missing
keys.

The filter also holds each key's *top directory*, which is the key up to its first slash. Looking into an empty
directory would make LevelDB step over all deleted keys that follow it, and every released lock leaves such a key.

The existing keys are loaded incrementally by `step`. Until that is complete, every key is reported as "may exist".

The filter is an array of 64-bit words. A key sets up to three bits in one word. The low bits of the key's hash select
the word, and higher bits select the bit pattern. Deleted keys are never removed from the filter.

When the array is full, it is doubled by appending a copy of itself, and one more bit of the hash selects the half. Both
halves have the bits of all existing keys, so no key has to be added again.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from itertools import islice

WORDS_MIN = 1 << 16
"""0.5 MiB: enough for 130,000 keys."""
WORDS_MAX = 1 << 21
"""16 MiB: enough for four million keys. More keys can be added, but they raise the false positive rate: to 1 in 20 at
eight million keys."""
KEYS_PER_WORD = 2
"""The array doubles when it holds more keys per word than this. Doubling clears no bits, so it only slows the rise of
the false positive rate. The rate is 1 in 500 before the first doubling, and reaches 1 in 80 after three doublings.
"""
_PATTERN_SHIFT = 40  # the hash bits from this position up are an index into `_BIT_PATTERNS`
# The bit patterns that a key can set in its word: any two bits, plus a third bit derived from their positions.
_BIT_PATTERNS = tuple(
    1 << first | 1 << second | 1 << (5 * first + 11 * second + 17) % 64 for first in range(64) for second in range(64)
)
_PATTERN_MASK = len(_BIT_PATTERNS) - 1


class KeyFilter:
    """A growable Bloom filter over the keys of a database."""

    __slots__ = ("_count", "_count_max", "_mask", "_unread_keys", "_words")

    def __init__(self, keys: Iterator[bytes]) -> None:
        """
        Args:
            keys: all existing keys. `step` reads them later.
        """
        self._words = array("Q", bytes(8 * WORDS_MIN))
        self._mask = WORDS_MIN - 1  # the bits of a hash that choose the word
        self._count_max = WORDS_MIN * KEYS_PER_WORD  # the array doubles when `_count` exceeds this
        self._count = 0  # the number of added keys that set at least one new bit
        self._unread_keys: Iterator[bytes] | None = keys  # initial keys that are still to be added; None when done

    @property
    def complete(self) -> bool:
        """Whether the filter has all keys."""
        return self._unread_keys is None

    def step(self, budget: int) -> bool:
        """Add up to `budget` of the initial keys, and return whether more may remain."""
        if self._unread_keys is not None:
            keys = list(islice(self._unread_keys, budget))
            self.add_all(keys)
            if len(keys) < budget:
                self._unread_keys = None
        return self._unread_keys is not None

    def add_all(self, keys: list[bytes]) -> None:
        """Add keys to the filter. Call this for every key that is created in the database."""
        words, mask, count = self._words, self._mask, self._count
        for key in (*keys, *{key[: key.find(b"/") + 1] for key in keys}):
            key_hash = hash(key)
            bits = _BIT_PATTERNS[key_hash >> _PATTERN_SHIFT & _PATTERN_MASK]
            index = key_hash & mask
            word = words[index]
            if word & bits != bits:
                words[index] = word | bits
                count += 1
                if count > self._count_max and mask < WORDS_MAX - 1:
                    self._words = words = words + words
                    self._mask = mask = 2 * mask + 1
                    self._count_max *= 2
        self._count = count

    def may_have(self, key: bytes) -> bool:
        """Return False if `key` definitely does not exist, and True if it may exist."""
        if self._unread_keys is not None:
            return True
        key_hash = hash(key)
        bits = _BIT_PATTERNS[key_hash >> _PATTERN_SHIFT & _PATTERN_MASK]
        index = key_hash & self._mask  # first, because another thread may double the array
        return self._words[index] & bits == bits

    def may_have_range(self, start: bytes, stop: bytes | None) -> bool:
        """Return False if [start, stop) is a top directory that definitely has no key."""
        is_top_directory = start.find(b"/") == len(start) - 1 and stop == start[:-1] + b"0"
        return not is_top_directory or self.may_have(start)
