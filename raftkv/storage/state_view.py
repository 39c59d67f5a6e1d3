"""`StateView`, the state at one moment, without a LevelDB snapshot.

While a snapshot is open, a LevelDB compaction can split the versions of one key between two tables, and a later one can
then bring a deleted key back (see `leveldb.split_keys`). An open iterator also shows one moment, but has no effect on
compactions. It keeps the tables and memtables of that moment instead.

A view therefore owns one iterator, the *cursor*, which all its iterations share. Each iteration uses the cursor for one
batch of records at a time. A lookup with the cursor cannot use the Bloom filters and has to step over deleted keys. So
`get` reads the live database, unless the key has been written since the view was taken (see `recent_writes`). A view
that is older than the writes that `RecentWrites` remembers does all its lookups with the cursor.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import CorruptRecord
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.engine import Engine, error_text, seek_before
from raftkv.storage.leveldb.missing_tables import confirm_miss
from raftkv.storage.log.keys import CRC_RESIDUE
from raftkv.storage.recent_writes import RecentWrites
from raftkv.storage.state_damage import StateDamage

READ_BATCH_SIZE = 200
READ_BATCH_BYTES = 128 << 10
PAUSE_S = 0.0001
"""A reader sleeps this long after each full batch of records, to release the GIL.

A batch takes about 0.2 ms. Without the pauses, the event loop would wait for Python's switch interval whenever it needs
the GIL, which would delay every client.
"""
_GAPS_MAX = 32
"""The number of empty key ranges that a view remembers. A lookup in such a range then needs no seek, which might have
to step over a million deleted keys.
"""


class StateView:
    """The state as it was when the view was taken. Any number of threads may read it.

    Until the view is closed, it keeps obsolete LevelDB tables on disk, and up to two memtables in memory. Once the view
    has run into a damaged or missing table, all its iterations raise `CorruptRecord`.
    """

    def __init__(
        self,
        engine: Engine,
        damage: StateDamage,
        cursor: leveldb.RawIterator,
        number: int,
        recent_writes: RecentWrites,
        on_close: Callable[[int], None],
    ) -> None:
        self._damage = damage
        self._live = engine.handle
        self._cursor = cursor
        # The view's number. It becomes 0 when the view is closed, so that `get` treats every key as written since the
        # view was taken.
        self._number = number
        self._writes = recent_writes
        # This callback is called once, with the view's number, when the view is closed.
        self._on_close = on_close
        # This lock protects `_cursor`, `_position` and `_gaps`.
        self._lock = threading.Lock()
        # The key at which the last batch has left the cursor, or None if the position is unknown.
        self._position: bytes | None = None
        # This maps the end of each known empty key range to its start. The most recently used range comes last.
        self._gaps: dict[bytes | None, bytes] = {}

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None.

        Raises:
            CorruptRecord: the stored data is corrupt.
        """
        writes = self._writes
        number = self._number
        try:
            if number <= writes.forgotten_view:
                value = self._get_with_cursor(key)
            else:
                value = self._live.get(key, verify_checksums=True)
                if value is None:
                    value = confirm_miss(self._live, key)
                # Check for a write to the key only after the live read, because a write may happen during the read. The
                # test of the hash is only a shortcut that avoids calling `may_have` for most keys.
                if (
                    number <= writes.written_view
                    and (
                        (key_hash := hash(key)) in writes.newer
                        or key_hash in writes.older
                        or number <= writes.forgotten_view
                    )
                    and writes.may_have(key, number)
                ) or not self._number:
                    value = self._get_with_cursor(key)
        except leveldb.Error as error:
            raise self._damage.found(key, error_text(error)) from error
        if value is None:
            return None
        if crc32c(key + value) != CRC_RESIDUE:
            raise self._damage.found(key, "checksum does not match")
        return value[:-4]

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs with start <= key < stop in key order, descending if `reverse`.

        A `stop` of None is unbounded.
        """
        last_key = None
        # The batch size starts at 1 and doubles, because many callers want only a few pairs.
        size = 1
        unpaused = 0
        has_more = True
        while has_more:
            pairs: list[tuple[bytes, bytes]] = []
            try:
                has_more = self._read_batch(pairs, size, start, stop, last_key, reverse)
            except CorruptRecord:
                # First yield the pairs that precede the damage, because the caller may not need any more.
                yield from pairs
                raise
            yield from pairs
            if has_more:
                last_key = pairs[-1][0]
                size = min(2 * size, READ_BATCH_SIZE)
                if (unpaused := unpaused + len(pairs)) >= READ_BATCH_SIZE:
                    unpaused = 0
                    time.sleep(PAUSE_S)

    def close(self) -> None:
        """Release the view. Repeated calls do nothing, and later reads raise `RuntimeError`."""
        with self._lock:
            number, self._number = self._number, 0
            if number:
                self._cursor.close()
        if number:
            self._on_close(number)

    # Garbage collection closes a view too, because a reader of a shared view cannot close it while other readers may
    # still need it.
    __del__ = close

    def _get_with_cursor(self, key: bytes) -> bytes | None:
        cursor = self._cursor
        with self._lock:
            self._check_open()
            gaps = self._gaps
            for stop, start in gaps.items():
                if start <= key and (stop is None or key < stop):
                    gaps[stop] = gaps.pop(stop)
                    return None
            self._position = None
            cursor.seek(key)
            found = cursor.key() if cursor.valid() else None
            if found == key:
                return cursor.value()
            gaps[found] = key
            if len(gaps) > _GAPS_MAX:
                del gaps[next(iter(gaps))]
            return None

    def _read_batch(
        self,
        pairs: list[tuple[bytes, bytes]],
        size: int,
        start: bytes,
        stop: bytes | None,
        last_key: bytes | None,
        reverse: bool,
    ) -> bool:
        """Append up to `size` pairs that follow `last_key` to `pairs`. Return False if the end of the range is reached.

        The batch ends early once it exceeds `READ_BATCH_BYTES`.
        """
        cursor = self._cursor
        key = last_key or start
        bytes_left = READ_BATCH_BYTES
        step = cursor.prev if reverse else cursor.next
        get_key = cursor.key
        get_value = cursor.value
        # If `stop` is a key plus a zero byte, that key is the last possible one in the range. The scan ends there,
        # because a further step might have to skip a million deleted keys.
        final_key = stop[:-1] if stop and not reverse and stop.endswith(b"\0") else None
        with self._lock:
            try:
                self._move_on(start, stop, last_key, reverse)
                while True:
                    key = get_key()
                    if key < start if reverse else stop is not None and key >= stop:
                        return False
                    value = get_value()
                    if crc32c(record := key + value) != CRC_RESIDUE:
                        raise self._damage.found(key, "checksum does not match")
                    pairs.append((key, value[:-4]))
                    if key == final_key:
                        return False
                    size -= 1
                    if not size or (bytes_left := bytes_left - len(record)) < 0:
                        self._position = key
                        return True
                    step()
            except leveldb.IteratorInvalidError:  # no key is left
                return False
            except leveldb.Error as error:
                raise self._damage.found(key, error_text(error)) from error

    def _move_on(self, start: bytes, stop: bytes | None, last_key: bytes | None, reverse: bool) -> None:
        """Move the cursor to the key that follows `last_key`, or to the first one of the range."""
        self._check_open()
        cursor = self._cursor
        position, self._position = self._position, None
        if last_key is not None:
            if position != last_key:
                cursor.seek(last_key)
            (cursor.prev if reverse else cursor.next)()
        elif reverse:
            seek_before(cursor, stop)
        else:
            cursor.seek(start)

    def _check_open(self) -> None:
        if not self._number:
            raise RuntimeError("the view is closed")
