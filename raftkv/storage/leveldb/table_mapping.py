"""Stops LevelDB from mapping its tables into memory, so that it uses only bytes that it has verified.

LevelDB verifies a table's index and Bloom filter once, when it opens the table. If the table is mapped, LevelDB goes on
reading both from the file. A later bit flip in the file can then hide a key or bring back its old value, without an
error. If the table is not mapped, the index and the filter are in the process's own memory. The blocks of such a table
are also verified only once, on their way into LevelDB's cache, whereas a mapped block is verified at every read.

LevelDB has no setting to turn mapping off, but it maps at most `_MAPPINGS_MAX` tables in a process. This module uses up
these mappings with a database of empty tables, which stays open after its files are removed.

See: LevelDB util/env_posix.cc, doc/table_format.md.
"""

from __future__ import annotations

import atexit
import os
import struct
from pathlib import Path

from raftkv.common.node_files import COPY
from raftkv.common.own_files import make_scratch_folder, remove_folder
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.files import link_or_copy, manifest_of_tables

_MAPPINGS_MAX = 1000
# The directory is named like an unfinished state, so that the next start removes it if this process is killed.
_DIRECTORY_NAME = "state-000.tmp"
_EMPTY_BLOCK = struct.pack("<II5x", 0, 1)
# A table's footer holds the offset and size of the metaindex block and of the index block, and then the magic number.
_FOOTER = struct.pack("<4B36xQ", 0, 8, 0, 8, 0xDB4775248B80FB57)

_held: list[leveldb.DB] = []


def use_up_mappings(data_dir: Path) -> str:
    """Keep LevelDB from memory-mapping tables in this process. Return "" on success, or else the error message.

    Call this while no database is open.
    """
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
            # The paths are strings, because creating a `Path` for each table would cost as much as creating its link.
            link_or_copy(original, f"{directory}/{number:06}.ldb")
        (directory / "MANIFEST-0").write_bytes(manifest_of_tables(keys, len(table)))
        (directory / "CURRENT").write_text("MANIFEST-0\n")
        database = leveldb.DB(os.fsencode(directory), create_if_missing=False, max_open_files=4 * _MAPPINGS_MAX)
        for key in keys.values():
            database.get(key)  # opens the key's table
        _held.append(database)
        # Close the database in an exit handler, because plyvel cannot close it during the interpreter's final cleanup.
        atexit.register(database.close)
    except (OSError, leveldb.Error) as error:
        return str(error)
    finally:
        remove_folder(directory, COPY)
    return ""
