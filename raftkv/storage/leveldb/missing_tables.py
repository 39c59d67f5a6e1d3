"""Distinguishes a key that does not exist from a key whose table file has disappeared.

LevelDB reports both as "not found", and neither plyvel nor the C API passes on the rest of the message. An iterator
does report the missing file, but is too slow to confirm every miss: it skips the Bloom filters, and steps over all
deleted keys that follow. So a miss is checked with an iterator only if the thread's `errno` is ENOENT, as it is after a
failed `open`.

See: LevelDB util/env_posix.cc, db/c.cc.
"""

from __future__ import annotations

import contextlib
import ctypes
import threading
from errno import ENOENT

from raftkv.storage.leveldb.binding import leveldb

_LIBC = ctypes.PyDLL(None)
# The function is named `__errno_location` on Linux, and `__error` on macOS and FreeBSD.
_errno_location = getattr(_LIBC, "__errno_location", None) or _LIBC["__error"]
_errno_location.restype = ctypes.POINTER(ctypes.c_int)


class _Thread(threading.local):
    def __init__(self) -> None:
        # Access the C library's `errno` directly, because `ctypes.get_errno` covers only the calls that ctypes has
        # made.
        self.errno = _errno_location().contents


_thread = _Thread()


def confirm_miss(database: leveldb.DB, key: bytes) -> bytes | None:
    """Check that a lookup has not missed `key` because of a missing table file. Return the key's value, or None.

    Call this right after `database.get` has returned None for `key`.

    Raises:
        leveldb.Error: a table that may hold the key is missing.
    """
    errno = _thread.errno
    if errno.value != ENOENT:
        return None
    # Clear `errno` and repeat the lookup, because the ENOENT may be left over from any earlier call.
    errno.value = 0
    value = database.get(key, verify_checksums=True)
    if value is not None or errno.value != ENOENT:
        return value
    with contextlib.closing(database.raw_iterator(verify_checksums=True)) as cursor:
        cursor.seek(key)
        return cursor.value() if cursor.valid() and cursor.key() == key else None
