"""Looks a key up in one of LevelDB's table files, without LevelDB. Only uncompressed tables can be read.

The file format, with sizes in bytes:

    table         data blocks, other blocks, the index block, and a footer (48)
    footer        two handles, of which the second is the index block's; padding; a magic number
    handle        a block's offset and size, as varints
    block         entries, restart offsets (4 each), their count (4); then, beyond its size, compression (1) and CRC (4)
    entry         three varints: the length that its key shares with the previous one, the length of the key's rest,
                  and the length of the value; then that rest and the value
    internal key  the key, followed by 8 bytes: the sequence number times 256, plus 1 for a value or 0 for a tombstone

Entries are sorted by key, and then newest first. The index has an entry for each data block, whose key is at or after
the block's last key, and whose value is the block's handle.

See: LevelDB doc/table_format.md, table/block_builder.cc.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from raftkv.storage.checksum import crc32c
from raftkv.storage.leveldb.files import InternalKey
from raftkv.storage.leveldb.log_format import read_varint, unmask

_FOOTER_BYTES = 48
_TRAILER_BYTES = 5


def newest_entry(table: Path, key: bytes) -> InternalKey | None:
    """Return the newest value or tombstone that a table has for `key`, or None.

    Raises:
        ValueError, IndexError: the table is damaged.
    """
    with table.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _FOOTER_BYTES))
        footer = file.read()
        _, offset = read_varint(footer, 0)
        _, offset = read_varint(footer, offset)
        for bound, handle in _entries(file, footer[offset:]):
            if bound.key >= key:
                for entry, _ in _entries(file, handle):
                    if entry.key >= key:
                        return entry if entry.key == key else None
    return None


def _entries(file: BinaryIO, handle: bytes) -> Iterator[tuple[InternalKey, bytes]]:
    start, offset = read_varint(handle, 0)
    size, _ = read_varint(handle, offset)
    if start + size + _TRAILER_BYTES > file.seek(0, os.SEEK_END):
        raise ValueError("a block lies beyond the end of the file")
    file.seek(start)
    block = file.read(size + _TRAILER_BYTES)
    if unmask(int.from_bytes(block[-4:], "little")) != crc32c(block[:-4]):
        raise ValueError("a block's checksum does not match")
    if block[size]:
        raise ValueError("a block is compressed")
    end = size - 4 - 4 * int.from_bytes(block[size - 4 : size], "little")
    key = b""
    offset = 0
    while offset < end:
        shared, offset = read_varint(block, offset)
        rest, offset = read_varint(block, offset)
        value_bytes, offset = read_varint(block, offset)
        key = key[:shared] + block[offset : offset + rest]
        offset += rest + value_bytes
        yield InternalKey.decode(key), block[offset - value_bytes : offset]
