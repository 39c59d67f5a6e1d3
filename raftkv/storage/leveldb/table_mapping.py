"""Stops LevelDB from mapping its tables into memory, so that it uses only bytes that it has verified.

LevelDB verifies a table's index and Bloom filter once, when it opens the table. If the table is mapped, it goes on
reading both from the file. A bit that goes bad there later hides a key or brings back its old value, without an error.
A table that is not mapped has both in the process's own memory. Its blocks are verified once too, on their way into
LevelDB's cache, whereas a mapped block is verified at every read.

LevelDB has no setting for this, but it maps at most `_MAPPINGS_MAX` tables in a process. This module uses them up with
a database of empty tables, which stays open after its files are removed.

See: LevelDB util/env_posix.cc, doc/table_format.md.
"""

from __future__ import annotations

import atexit
import struct
from pathlib import Path

from raftkv.common.node_files import COPY
from raftkv.common.own_files import make_scratch_folder, remove_folder
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.files import link_or_copy, manifest_of_tables

_MAPPINGS_MAX = 1000
_DIRECTORY_NAME = "state-000.tmp"  # like an unfinished state, so that a start removes what a killed process has left
_EMPTY_BLOCK = struct.pack("<II5x", 0, 1)
_FOOTER = struct.pack("<4B36xQ", 0, 8, 0, 8, 0xDB4775248B80FB57)  # (offset, size) of both indexes; the magic number

_held: list[leveldb.DB] = []


def use_up_mappings(data_dir: Path) -> str:
    """Keep this process from mapping tables. Call it while no database is open. Return "", or why it has failed."""
    if _held:
        return ""
    directory = data_dir / _DIRECTORY_NAME
    table = _EMPTY_BLOCK + _FOOTER
    keys = {number: number.to_bytes(2, "big") for number in range(1, _MAPPINGS_MAX + 1)}
    try:
        make_scratch_folder(directory, COPY)
        original = f"{directory}/table"
        Path(original).write_bytes(table)
        for number in keys:
            link_or_copy(original, f"{directory}/{number:06}.ldb")  # a `Path` for each would cost as much as its link
        (directory / "MANIFEST-0").write_bytes(manifest_of_tables(keys, len(table)))
        (directory / "CURRENT").write_text("MANIFEST-0\n")
        database = leveldb.DB(str(directory), create_if_missing=False, max_open_files=4 * _MAPPINGS_MAX)
        for key in keys.values():
            database.get(key)  # opens the key's table
        _held.append(database)
        atexit.register(database.close)  # plyvel cannot close it during the interpreter's last cleanup
    except (OSError, leveldb.Error) as error:
        return str(error)
    finally:
        remove_folder(directory, COPY)
    return ""
