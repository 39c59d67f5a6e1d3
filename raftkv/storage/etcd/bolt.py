"""Reads and writes etcd's snapshot files: a bbolt database, followed by its SHA-256.

A database is a sequence of *pages*. Pages 0 and 1 are *meta pages*, which name the root of a B+ tree. That tree's
entries are the *buckets*, each a B+ tree of keys and values. A node that is larger than a page continues in the
following pages. Free pages hold old data, and no page but the meta pages has a checksum.

`raftkv.state.backups.etcd_buckets` knows what etcd keeps in the buckets. See: bbolt, internal/common/page.go and
meta.go.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO

from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.backup import ShowProgress
from raftkv.storage.snapshots.files import SequentialReader
from raftkv.storage.snapshots.format import ALIGNMENT_BYTES, DIGEST_BYTES, Writable

Entry = tuple[bytes, bytes]

_MAGIC = b"\xed\xda\x0c\xed"
_FORMAT = 2
# A page header holds the page's number, its kind, its element count, and the number of overflow pages that follow.
_PAGE = struct.Struct("<QHHI")
_BRANCH = 1
_LEAF = 2
_META_KIND = 4
# A meta page holds the magic, the format, the page size, flags, the root page, a sequence number, the page of the free
# list, the page count, and the transaction id.
_META = struct.Struct("<4sIIIQQQQQ")
_META_END = _PAGE.size + _META.size + 8  # includes the checksum
_NO_FREE_LIST = (1 << 64) - 1
# A leaf element holds flags, the offset of the key from this element, the key's length, and the value's length.
_LEAF_ELEMENT = struct.Struct("<IIII")
# A branch element holds the offset of the key from this element, the key's length, and the child's page number.
_BRANCH_ELEMENT = struct.Struct("<IIQ")
_ELEMENT_BYTES = 16
_IS_BUCKET = 1
# A bucket header holds the root page and a sequence number. If the root page is 0, a leaf follows inline.
_BUCKET = struct.Struct("<QQ")
# The page size of the files that raftkv writes.
PAGE_BYTES = 4096
# The transaction ids in the two meta pages that raftkv writes. bbolt expects an even id in page 0.
_TRANSACTIONS = (2, 3)
_CHUNK_BYTES = 1 << 20
_DECOMPRESSORS = {b"\x1f\x8b": "zcat", b"PK\3\4": "funzip", b"\x28\xb5\x2f\xfd": "zstdcat", b"\xfd7zXZ": "xzcat"}
# In progress reports, verifying the hash counts as an eighth of the work.
_HASH_SHARE = 8


def is_etcd_snapshot(path: Path) -> bool:
    """Return whether a file begins like a bbolt database, in either byte order.

    Raises:
        SnapshotFailed: the file cannot be read, or is compressed.
    """
    try:
        with path.open("rb") as file:
            head = os.pread(file.fileno(), 20, 0)
    except OSError as error:
        raise SnapshotFailed(str(error)) from error
    for magic, command in _DECOMPRESSORS.items():
        if head.startswith(magic):
            raise SnapshotFailed(f"{path}: is compressed; pipe it through `{command}`, and give - as the file")
    return head[16:] in (_MAGIC, _MAGIC[::-1])


@contextlib.contextmanager
def open_etcd_snapshot(
    path: Path, skip_hash_check: bool = False, show_progress: ShowProgress | None = None
) -> Iterator[BoltReader]:
    """Open an etcd snapshot. Each `SnapshotFailed` that is raised while it is open gets the file's name as a prefix.

    Args:
        skip_hash_check: accept a file without a hash. A wrong hash is never accepted.
    """
    try:
        with path.open("rb") as file:
            reader = BoltReader(file, hash_required=not skip_hash_check, show_progress=show_progress)
            if b"key" not in reader or b"meta" not in reader:
                raise SnapshotFailed("is a bbolt database, but not etcd's")
            yield reader
    except SnapshotFailed as error:
        raise SnapshotFailed(f"{path}: {error}") from error


class BoltReader:
    """An open etcd snapshot whose hash, if it has one, has been verified. It reads one B+ tree node at a time.

    Raises:
        SnapshotFailed: from any method, if the file is damaged or of a kind that cannot be read.
    """

    def __init__(self, file: IO[bytes], *, hash_required: bool, show_progress: ShowProgress | None = None) -> None:
        self._descriptor = file.fileno()
        self.size = os.fstat(self._descriptor).st_size
        self.has_hash = self.size % ALIGNMENT_BYTES == DIGEST_BYTES
        self._show_progress = show_progress or (lambda done, total: None)
        self._walked_bytes = 0
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SnapshotFailed("is in use by a running etcd; take a snapshot with `etcdctl snapshot save`") from None
        except OSError:
            # The file system does not support locks.
            pass
        self._page_bytes, root, page_count, transaction = self._read_meta()
        self.is_as_written = transaction == _TRANSACTIONS[-1]
        """Whether the database is as `BoltWriter` wrote it. False if bbolt has changed it since."""
        if self.size < (expected := page_count * self._page_bytes):
            raise SnapshotFailed(f"is truncated: it has {self.size} bytes, but its database needs {expected}")
        if not self.has_hash and self.size % self._page_bytes:
            raise SnapshotFailed(f"is truncated or has extra data: etcd writes no file of {self.size} bytes")
        if not self.has_hash and hash_required:
            raise SnapshotFailed(
                "has no checksum. Use a file from `etcdctl snapshot save`, or pass --skip-hash-check if this is the "
                "member/snap/db of a stopped etcd"
            )
        self.digest = self._hash()
        """The SHA-256 of the database."""
        self._is_visited = bytearray(page_count)
        self._buckets = {name: value for flags, name, value in self._walk(self._node(root)) if flags & _IS_BUCKET}

    def __contains__(self, bucket: bytes) -> bool:
        return bucket in self._buckets

    def entries(self, bucket: bytes) -> Iterator[Entry]:
        """Yield a bucket's entries in key order, or nothing if it is missing. A bucket can be read only once."""
        if (value := self._buckets.get(bucket)) is None:
            return
        root = int.from_bytes(value[:8], "little")
        for flags, key, data in self._walk(self._node(root) if root else value[_BUCKET.size :]):
            if flags & _IS_BUCKET:
                raise _damaged(f"the bucket {bucket.decode()} contains a bucket")
            yield key, data

    def after_end(self, offset: int, length: int) -> SequentialReader:
        """Return a reader for `length` bytes that begin `offset` bytes after the database's last page."""
        return SequentialReader(self._descriptor, len(self._is_visited) * self._page_bytes + offset, length)

    def _read_meta(self) -> tuple[int, int, int, int]:
        """Return the page size, root page, page count and transaction from the newer valid meta page."""
        head = os.pread(self._descriptor, _META_END, 0)
        if len(head) < _META_END:
            raise SnapshotFailed(f"is truncated: it has {self.size} bytes")
        magic, version, page_bytes, *_ = _META.unpack_from(head, _PAGE.size)
        if magic != _MAGIC:
            raise SnapshotFailed("was written on a big-endian machine, such as s390x, which is not supported")
        pages = (head, os.pread(self._descriptor, _META_END, page_bytes))
        valid = [
            _META.unpack_from(page, _PAGE.size)
            for page in pages
            if len(page) == _META_END and _checksum(page[_PAGE.size : -8]) == page[-8:]
        ]
        if not valid or page_bytes < ALIGNMENT_BYTES:
            raise _damaged("both meta pages are invalid")
        _, version, _, _, root, _, _, page_count, transaction = max(valid, key=lambda meta: meta[-1])
        if version != _FORMAT:
            raise SnapshotFailed(f"is in bbolt format {version}; this version of raftkv reads format {_FORMAT}")
        return page_bytes, root, page_count, transaction

    def _hash(self) -> bytes:
        digest = hashlib.sha256()
        end = self.size - DIGEST_BYTES * self.has_hash
        for offset in range(0, end, _CHUNK_BYTES):
            digest.update(os.pread(self._descriptor, min(_CHUNK_BYTES, end - offset), offset))
            self._show_progress(offset // _HASH_SHARE, self.size)
        if self.has_hash and os.pread(self._descriptor, DIGEST_BYTES, end) != digest.digest():
            raise _damaged("the checksum at its end does not match its content")
        return digest.digest()

    def _node(self, page: int) -> bytes:
        if not 2 <= page < len(self._is_visited) or self._is_visited[page]:
            raise _damaged(f"page {page} does not exist, or is used twice")
        self._is_visited[page] = True
        offset = page * self._page_bytes
        node = os.pread(self._descriptor, self._page_bytes, offset)
        number, _, _, further = _PAGE.unpack_from(node.ljust(_PAGE.size))
        if number != page or page + further >= len(self._is_visited):
            raise _damaged(f"page {page} has an invalid header")
        if further:
            node = os.pread(self._descriptor, (1 + further) * self._page_bytes, offset)
        self._walked_bytes += len(node)
        self._show_progress((self.size + (_HASH_SHARE - 1) * self._walked_bytes) // _HASH_SHARE, self.size)
        return node

    def _walk(self, root: bytes) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (flags, key, value) for each entry of a tree."""
        node = root
        unread_pages = list[int]()
        last_key = b""
        while True:
            page, kind, count, _ = _PAGE.unpack_from(node.ljust(_PAGE.size))
            offsets = range(_PAGE.size, _PAGE.size + count * _ELEMENT_BYTES, _ELEMENT_BYTES)
            if kind not in (_BRANCH, _LEAF) or offsets.stop > len(node):
                raise _damaged(f"page {page} is neither a branch nor a leaf")
            if kind == _BRANCH:
                unread_pages += [_BRANCH_ELEMENT.unpack_from(node, offset)[2] for offset in reversed(offsets)]
            for offset in offsets if kind == _LEAF else ():
                flags, key_offset, key_bytes, value_bytes = _LEAF_ELEMENT.unpack_from(node, offset)
                value_start = offset + key_offset + key_bytes
                key = node[offset + key_offset : value_start]
                if value_start + value_bytes > len(node) or key <= last_key:
                    raise _damaged(f"page {page} has an entry that is out of bounds or out of order")
                yield flags, key, node[value_start : value_start + value_bytes]
                last_key = key
            if not unread_pages:
                return
            node = self._node(unread_pages.pop())


class BoltPages:
    """Writes the pages of a bbolt database in order, except for the two meta pages, which `complete` returns."""

    def __init__(self, file: Writable) -> None:
        self._file = file
        self._page_count = 2
        self._buckets: dict[bytes, bytes] = {}

    def add_bucket(self, name: bytes, entries: Iterable[Entry]) -> None:
        """Write a bucket. Its entries must be in key order."""
        self._buckets[name] = _BUCKET.pack(self._write_tree(entries, flags=0), 0)

    def complete(self) -> bytes:
        """Write the last pages, and return the meta pages."""
        root = self._write_tree(sorted(self._buckets.items()), _IS_BUCKET)
        pages = b""
        for page, transaction in enumerate(_TRANSACTIONS):
            meta = _META.pack(_MAGIC, _FORMAT, PAGE_BYTES, 0, root, 0, _NO_FREE_LIST, self._page_count, transaction)
            pages += (_PAGE.pack(page, _META_KIND, 0, 0) + meta + _checksum(meta)).ljust(PAGE_BYTES, b"\0")
        return pages

    def _write_tree(self, entries: Iterable[Entry], flags: int) -> int:
        """Write the leaves, then each level of branches. Return the root page."""
        level = [self._write_node(_LEAF, node, flags) for node in _nodes(entries)]
        while len(level) > 1:
            level = [self._write_node(_BRANCH, node, flags) for node in _nodes(level)]
        return int.from_bytes(level[0][1], "little")

    def _write_node(self, kind: int, entries: list[Entry], flags: int) -> Entry:
        """Write a node, and return its entry for the branch above it: its first key and its page number."""
        elements = []
        data = []
        offset = len(entries) * _ELEMENT_BYTES
        for key, value in entries:
            if kind == _LEAF:
                elements.append(_LEAF_ELEMENT.pack(flags, offset, len(key), len(value)))
                data.append(key + value)
            else:
                elements.append(_BRANCH_ELEMENT.pack(offset, len(key), int.from_bytes(value, "little")))
                data.append(key)
            offset += len(data[-1]) - _ELEMENT_BYTES
        body = b"".join(elements + data)
        page = self._page_count
        pages = -(-(_PAGE.size + len(body)) // PAGE_BYTES)
        self._file.write((_PAGE.pack(page, kind, len(entries), pages - 1) + body).ljust(pages * PAGE_BYTES, b"\0"))
        self._page_count += pages
        return entries[0][0] if entries else b"", page.to_bytes(8, "little")


class BoltWriter(BoltPages):
    """Writes a bbolt database into an empty, seekable scratch file. `finish` outputs it with its SHA-256."""

    def __init__(self, scratch: IO[bytes]) -> None:
        super().__init__(scratch)
        self._scratch = scratch

    def finish(self, write: Callable[[bytes], None]) -> None:
        """Complete the database, and pass the whole snapshot to `write`."""
        digest = hashlib.sha256()
        chunk = self.complete()
        self._scratch.seek(0)
        while chunk:
            digest.update(chunk)
            write(chunk)
            chunk = self._scratch.read(_CHUNK_BYTES)
        write(digest.digest())


def _nodes(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    """Split entries into B+ tree nodes that fill their pages.

    As in bbolt, each node has at least two entries, unless it is the only node.
    """
    previous: list[Entry] = []
    node: list[Entry] = []
    size = _PAGE.size
    for entry in entries:
        entry_bytes = _ELEMENT_BYTES + len(entry[0]) + len(entry[1])
        if len(node) >= 2 and entry_bytes > -size % PAGE_BYTES:
            if previous:
                yield previous
            previous, node = node, []
            size = _PAGE.size
        node.append(entry)
        size += entry_bytes
    yield from (previous, node) if previous and len(node) >= 2 else (previous + node,)


def _checksum(data: bytes) -> bytes:
    """Return the 64-bit FNV-1a hash."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % (1 << 64)
    return value.to_bytes(8, "little")


def _damaged(detail: str) -> SnapshotFailed:
    return SnapshotFailed(f"is damaged: {detail}")
