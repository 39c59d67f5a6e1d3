"""The part of plyvel's API that raftkv uses (typings/plyvel_next.pyi), on the system's LevelDB library.

LevelDB requires that iterators are released before their database, and that nothing is used afterwards.
Python finalizes objects in any order and in any thread. So a database's `_Handle` owns all of these pointers, and every
call that uses one goes through the handle. As in plyvel, using a closed object raises `RuntimeError`.

An iterator or a batch is for one thread at a time.

See: LevelDB include/leveldb/c.h.
"""

from __future__ import annotations

import ctypes
import os
import sys
import time
from collections.abc import Callable
from ctypes import POINTER, c_char, c_char_p, c_int, c_size_t, c_uint8, c_uint64, c_void_p
from typing import Any

from raftkv.storage.leveldb import library

_LIBRARY = library.load()
# Unlike `c_char_p`, this pointer type can refer to data that contains zero bytes.
_Buffer = POINTER(c_char)
_SizeOut = POINTER(c_size_t)
_ErrorOut = POINTER(c_char_p)
_SLICE = (c_char_p, c_size_t)


def _function(name: str, result: Any, *parameters: Any, blocks: bool = False) -> Any:
    """Return a ctypes wrapper for the C function `leveldb_<name>`.

    The wrapper releases the GIL only if `blocks` is set, because getting the GIL back can take milliseconds.
    """
    prototype = ctypes.CFUNCTYPE if blocks else ctypes.PYFUNCTYPE
    return prototype(result, *parameters)((f"leveldb_{name}", _LIBRARY))


_free = _function("free", None, c_void_p)
_open = _function("open", c_void_p, c_void_p, c_char_p, _ErrorOut, blocks=True)
_close = _function("close", None, c_void_p, blocks=True)
_get = _function("get", _Buffer, c_void_p, c_void_p, *_SLICE, _SizeOut, _ErrorOut, blocks=True)
_write = _function("write", None, c_void_p, c_void_p, c_void_p, _ErrorOut, blocks=True)
_compact_range = _function("compact_range", None, c_void_p, *_SLICE, *_SLICE, blocks=True)
_property_value = _function("property_value", _Buffer, c_void_p, c_char_p, blocks=True)
_approximate_sizes = _function(
    "approximate_sizes", None, c_void_p, c_int, *(POINTER(c_char_p), _SizeOut) * 2, POINTER(c_uint64), blocks=True
)

_create_iterator = _function("create_iterator", c_void_p, c_void_p, c_void_p, blocks=True)
_iter_destroy = _function("iter_destroy", None, c_void_p, blocks=True)
_iter_seek = _function("iter_seek", None, c_void_p, *_SLICE, blocks=True)
_iter_seek_to_last = _function("iter_seek_to_last", None, c_void_p, blocks=True)
_iter_next = _function("iter_next", None, c_void_p, blocks=True)
_iter_prev = _function("iter_prev", None, c_void_p, blocks=True)
_iter_valid = _function("iter_valid", c_uint8, c_void_p)
_iter_key = _function("iter_key", _Buffer, c_void_p, _SizeOut)
_iter_value = _function("iter_value", _Buffer, c_void_p, _SizeOut)
_iter_get_error = _function("iter_get_error", None, c_void_p, _ErrorOut)

_batch_create = _function("writebatch_create", c_void_p)
_batch_destroy = _function("writebatch_destroy", None, c_void_p)
_batch_put = _function("writebatch_put", None, c_void_p, *_SLICE, *_SLICE)
_batch_delete = _function("writebatch_delete", None, c_void_p, *_SLICE)

_create_cache = _function("cache_create_lru", c_void_p, c_size_t)
_destroy_cache = _function("cache_destroy", None, c_void_p)
_create_filter = _function("filterpolicy_create_bloom", c_void_p, c_int)
_destroy_filter = _function("filterpolicy_destroy", None, c_void_p)


class _Options:
    """Creates LevelDB's open, read or write options. `settings` gives the C type of each setting."""

    def __init__(self, kind: str, **settings: Any) -> None:
        self._create = _function(f"{kind}_create", c_void_p)
        self._setters = {name: _function(f"{kind}_set_{name}", None, c_void_p, each) for name, each in settings.items()}
        self.destroy = _function(f"{kind}_destroy", None, c_void_p)

    def create(self, **values: int | None) -> int:
        """Return a pointer to new LevelDB options with these values. A value of None keeps LevelDB's default."""
        pointer: int = self._create()
        for name, value in values.items():
            if value is not None:
                self._setters[name](pointer, value)
        return pointer


_OPEN_OPTIONS = _Options(
    "options",
    create_if_missing=c_uint8,
    paranoid_checks=c_uint8,
    write_buffer_size=c_size_t,
    max_open_files=c_int,
    block_size=c_size_t,
    max_file_size=c_size_t,
    compression=c_int,
    cache=c_void_p,
    filter_policy=c_void_p,
)
_READ_OPTIONS = _Options("readoptions", verify_checksums=c_uint8, fill_cache=c_uint8)
_WRITE_OPTIONS = _Options("writeoptions", sync=c_uint8)
_WRITE_OPTIONS_BY_SYNC = {sync: _WRITE_OPTIONS.create(sync=sync) for sync in (False, True)}
_READ_OPTIONS_BY_FLAGS = {
    (verify, fill): _READ_OPTIONS.create(verify_checksums=verify, fill_cache=fill)
    for verify in (False, True)
    for fill in (False, True)
}
_COMPRESSIONS = {None: 0, "snappy": 1}


class Error(Exception):
    """An error that LevelDB reports. Its argument is LevelDB's message, as bytes."""


class IOError(Error, OSError):
    """A system call has failed."""


class CorruptionError(Error):
    """A file is damaged."""


class IteratorInvalidError(Error):
    """The iterator is not at a record."""


def _take_error(error: c_char_p) -> Error:
    """Free an error message that LevelDB has allocated, and return the matching exception."""
    message = error.value or b""
    _free(error)
    error.value = None
    if message.startswith(b"Corruption: "):
        return CorruptionError(message)
    return IOError(message) if message.startswith(b"IO error: ") else Error(message)


class _Handle:
    """An open database, and the pointers that must not outlive it. It is closed when nothing refers to it any more."""

    def __init__(self, pointer: int, close: Callable[[], None]) -> None:
        self.pointer = pointer
        self.closed = False
        self._process = os.getpid()
        self._releases: dict[int, Callable[[int], None]] = {pointer: lambda _: close()}  # oldest first
        # This list has one item for each call that is using the database, so that `close` can wait for them. A lock in
        # its place would make reads wait for writes.
        self._calls: list[None] = []

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function, and keep the database open until it returns."""
        try:
            # The append is inside the `try`, because a signal handler may raise an exception right after it.
            self._calls.append(None)
            if self.closed:
                raise RuntimeError("the database is closed")
            return function(*arguments)
        finally:
            self._calls.pop()

    def own(self, pointer: int, release: Callable[[int], None]) -> int:
        """Register `pointer`, so that it is released before the database closes. Use this only inside `call`."""
        self._releases[pointer] = release
        return pointer

    def release(self, pointer: int) -> None:
        """Release a pointer that `own` has registered, unless `close` has begun, which releases all pointers."""
        try:
            self._calls.append(None)
            if not self.closed and self._is_usable():
                self._releases.pop(pointer)(pointer)
        finally:
            self._calls.pop()

    def close(self) -> None:
        """Wait for the running calls of other threads, and then release all registered pointers and the database."""
        was_closed, self.closed = self.closed, True
        if was_closed or not self._is_usable():
            return
        while self._calls:
            time.sleep(0.001)
        while self._releases:
            pointer, release = self._releases.popitem()
            release(pointer)

    __del__ = close

    def _is_usable(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> bool:
        """Return whether it is safe to release LevelDB's objects.

        It is unsafe in a forked child and during interpreter shutdown, where LevelDB could wait for a thread that is
        gone.
        """
        return not is_finalizing() and self._process == os.getpid()


class WriteBatch:
    """Writes that are applied atomically."""

    def __init__(self, handle: _Handle, sync: bool) -> None:
        self._pointer = c_void_p(_batch_create())
        self._handle = handle
        self._sync = sync

    def put(self, key: bytes, value: bytes) -> None:
        _batch_put(self._pointer, key, len(key), value, len(value))

    def delete(self, key: bytes) -> None:
        _batch_delete(self._pointer, key, len(key))

    def write(self) -> None:
        error = c_char_p()
        self._handle.call(_write, self._handle.pointer, _WRITE_OPTIONS_BY_SYNC[self._sync], self._pointer, error)
        if error.value is not None:
            raise _take_error(error)

    # `destroy` is bound as a default argument, because the module's globals may already be gone at exit.
    def __del__(self, destroy: Any = _batch_destroy) -> None:
        destroy(self._pointer)


class RawIterator:
    """A database cursor. If LevelDB has skipped a block that it could not read, every move raises that error."""

    def __init__(self, handle: _Handle, options: int) -> None:
        self._handle = handle
        self._pointer = 0  # 0 if closed
        # The current key, or None if the iterator is not at a record.
        self._key: bytes | None = None
        self._size = c_size_t()
        self._error = c_char_p()
        handle.call(self._create, options)

    def valid(self) -> bool:
        return self._key is not None

    def seek(self, target: bytes) -> None:
        self._handle.call(self._move, _iter_seek, target, len(target))

    def seek_to_last(self) -> None:
        self._handle.call(self._move, _iter_seek_to_last)

    def next(self) -> None:
        # This call raises an exception if the iterator is not at a record. LevelDB would crash in that case.
        self.key()
        self._handle.call(self._move, _iter_next)

    def prev(self) -> None:
        self.key()
        self._handle.call(self._move, _iter_prev)

    def key(self) -> bytes:
        if self._key is None:
            if not self._pointer:
                raise RuntimeError("the iterator is closed")
            raise IteratorInvalidError(b"the iterator is not at a record")
        return self._key

    def value(self) -> bytes:
        self.key()
        value: bytes = self._handle.call(self._copy_value)
        return value

    def close(self) -> None:
        pointer, self._pointer, self._key = self._pointer, 0, None
        if pointer:
            self._handle.release(pointer)

    __del__ = close

    def _create(self, options: int) -> None:
        self._pointer = self._handle.own(_create_iterator(self._handle.pointer, options), _iter_destroy)
        # This move does nothing but raise LevelDB's error if a table cannot be opened.
        self._move(lambda _: None)

    def _move(self, move: Callable[..., None], *arguments: object) -> None:
        pointer = self._pointer
        if not pointer:
            raise RuntimeError("the iterator is closed")
        self._key = None
        move(pointer, *arguments)
        _iter_get_error(pointer, self._error)
        if self._error.value is not None:
            raise _take_error(self._error)
        if _iter_valid(pointer):
            self._key = _iter_key(pointer, self._size)[: self._size.value]

    def _copy_value(self) -> Any:
        return _iter_value(self._pointer, self._size)[: self._size.value]


class DB:
    """An open database."""

    def __init__(
        self,
        name: str | bytes,
        *,
        create_if_missing: bool = False,
        paranoid_checks: bool | None = None,
        write_buffer_size: int | None = None,
        max_open_files: int | None = None,
        lru_cache_size: int | None = None,
        block_size: int | None = None,
        max_file_size: int | None = None,
        compression: str | None = "snappy",
        bloom_filter_bits: int = 0,
    ) -> None:
        cache = None if lru_cache_size is None else _create_cache(lru_cache_size)
        bloom_filter = _create_filter(bloom_filter_bits) if bloom_filter_bits else None
        options = _OPEN_OPTIONS.create(
            create_if_missing=create_if_missing,
            paranoid_checks=paranoid_checks,
            write_buffer_size=write_buffer_size,
            max_open_files=max_open_files,
            block_size=block_size,
            max_file_size=max_file_size,
            compression=_COMPRESSIONS[compression],
            cache=cache,
            filter_policy=bloom_filter,
        )
        error = c_char_p()
        pointer = _open(options, os.fsencode(name), error)
        _OPEN_OPTIONS.destroy(options)

        def close() -> None:
            for destroy, each in ((_close, pointer), (_destroy_cache, cache), (_destroy_filter, bloom_filter)):
                if each:
                    destroy(each)

        if error.value is not None:
            close()
            raise _take_error(error)
        self._handle = _Handle(pointer, close)

    @property
    def closed(self) -> bool:
        return self._handle.closed

    def close(self) -> None:
        self._handle.close()

    def write_batch(self, *, sync: bool = False) -> WriteBatch:
        return WriteBatch(self._handle, sync)

    def get(self, key: bytes, *, verify_checksums: bool = False, fill_cache: bool = True) -> bytes | None:
        options = _READ_OPTIONS_BY_FLAGS[verify_checksums, fill_cache]
        size = c_size_t()
        error = c_char_p()
        buffer = self._handle.call(_get, self._handle.pointer, options, key, len(key), size, error)
        if error.value is not None:
            raise _take_error(error)
        if not buffer:
            return None
        value: bytes = buffer[: size.value]
        _free(buffer)
        return value

    def raw_iterator(self, *, verify_checksums: bool = False, fill_cache: bool = True) -> RawIterator:
        return RawIterator(self._handle, _READ_OPTIONS_BY_FLAGS[verify_checksums, fill_cache])

    def compact_range(self, *, start: bytes, stop: bytes) -> None:
        self._handle.call(_compact_range, self._handle.pointer, start, len(start), stop, len(stop))

    def approximate_size(self, start: bytes, stop: bytes) -> int:
        size = c_uint64()
        bounds = c_char_p(start), c_size_t(len(start)), c_char_p(stop), c_size_t(len(stop))
        self._handle.call(_approximate_sizes, self._handle.pointer, 1, *bounds, size)
        return size.value

    def get_property(self, name: bytes) -> bytes | None:
        buffer = self._handle.call(_property_value, self._handle.pointer, name)
        if not buffer:
            return None
        value = ctypes.string_at(buffer)
        _free(buffer)
        return value
