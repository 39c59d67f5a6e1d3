"""Tracks the size of the key space in bytes.

The size covers three kinds of entries in the database: *live keys* (the current metadata of each key), *history*
(earlier metadata), and *records* (the key and value of each change).

The storage quota is checked before every write, so the size is maintained incrementally. Both puts and deletes increase
the size, because they add to the history. Only the removal of compacted data decreases it. The size is not replicated,
because each replica deletes compacted data at its own pace.

The size and the applied index are saved under the database key `m/size`, atomically with each change of the key space.
Older versions of raftkv apply log entries without updating that key. So if the saved index differs from the applied
index, the saved size is ignored, and `count_steps` recounts the key space.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from raftkv.state.layout.keys import (
    CHANGE_ID_BYTES,
    HISTORY_END,
    HISTORY_PREFIX,
    INDEX_AND_SIZE,
    KEY_META_BYTES,
    LIVE_KEY_END,
    LIVE_KEY_PREFIX,
    RECORD_PREFIX,
    SIZE_KEY,
)
from raftkv.state.store import KeyValueStore, KeyValueView

LIVE_KEY_OVERHEAD = 1 + KEY_META_BYTES
"""The bytes that a live key's database entry needs besides the user's key: a one-byte prefix and the metadata."""
RECORD_STORE_KEY_BYTES = 1 + CHANGE_ID_BYTES
"""A record's database key consists of a one-byte prefix and the change's id."""


class KeySpaceSize:
    """The size of one replica's key space."""

    __slots__ = ("_freed_bytes", "bytes", "known")

    def __init__(self, store: KeyValueStore, applied_index: int) -> None:
        """Load the size from `store`. An empty database has size 0."""
        self.bytes = self._freed_bytes = 0
        # If no entry has been applied yet, the database is empty, so its size is known.
        self.known = not applied_index
        """Whether `bytes` is the total size. If False, `bytes` is only the growth since the node started, and the key
        space has to be recounted.
        """
        stored = store.get(SIZE_KEY)
        if stored is not None and len(stored) == INDEX_AND_SIZE.size:
            index, size = INDEX_AND_SIZE.unpack(stored)
            if index == applied_index:
                self.bytes = size
                self.known = True

    @property
    def written_bytes(self) -> int:
        """The size plus all bytes that compactions have freed since loading, so that only changes of keys affect it."""
        return self.bytes + self._freed_bytes

    def free(self, size: int) -> None:
        """Account for compacted data that has been removed."""
        self.bytes -= size
        self._freed_bytes += size

    def encode(self, applied_index: int) -> bytes:
        """Return the value for `m/size`.

        While the size is unknown, return an empty value, which is ignored on loading.
        """
        return INDEX_AND_SIZE.pack(applied_index, max(0, self.bytes)) if self.known else b""

    def begin_count(self) -> Callable[[int], None]:
        """Start a recount. Call this right after taking the database view for `count_steps`, with no write in between.

        Returns:
            A function to call with the counted size. It adds the growth since the view was taken.
        """
        bytes_at_start = self.bytes

        def finish_count(size: int) -> None:
            self.bytes += size - bytes_at_start
            self.known = True

        return finish_count


def count_steps(view: KeyValueView, step_bytes: int = 256 << 10) -> Generator[None, None, int]:
    """Return the size of the key space in `view`. Yield after every `step_bytes` bytes, so that other work can run."""
    total = bytes_in_step = 0
    # The database ranges of the live keys, of their history, and of the records of changes.
    for start, stop in ((LIVE_KEY_PREFIX, LIVE_KEY_END), (HISTORY_PREFIX, HISTORY_END), (RECORD_PREFIX, None)):
        for key, value in view.iterate(start, stop):
            bytes_in_step += len(key) + len(value)
            if bytes_in_step >= step_bytes:
                total += bytes_in_step
                bytes_in_step = 0
                yield
    return total + bytes_in_step
