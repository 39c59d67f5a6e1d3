"""Keeps a deleted key deleted although its versions are split between two neighbouring tables of one level.

A compaction can leave such a *split key* if a LevelDB snapshot is open, as it was in raftkv 0.5.0 and earlier. LevelDB
1.22 and 1.23 may later merge the level above into the first table alone. If no deeper level has the key, they then drop
the tombstone, and the older value in the second table counts again.

The fix is a second tombstone in a level above the two tables. This tombstone hides the old value until it is compacted
into their level. That compaction includes both tables, because both overlap the tombstone. For the same reason, a key
is safe if its newest version is in neither table. A key is also safe if its newest version is a value, because a
compaction drops a value only in favor of a newer version.

LevelDB may start a compaction as soon as it is open. So this module reads the files itself, and writes the tombstones
into a new log file, which LevelDB turns into a table before any compaction. That file needs no sync: until the table is
durable, nothing else has changed, and the next start finds the same keys. These are ordinary writes, so earlier
releases still open the directory.

See: https://github.com/google/leveldb/issues/887, and LevelDB's commit 13e3c4e.
"""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

from raftkv.storage.errors import DAMAGED_STORE_ADVICE, StoreDamaged
from raftkv.storage.leveldb.files import InternalKey, Manifest, Table, log_files, read_manifest
from raftkv.storage.leveldb.log_format import log_of_deletes, read_log
from raftkv.storage.leveldb.tables import newest_entry


def split_keys(manifest: Manifest) -> dict[bytes, set[Table]]:
    """Return each key whose versions are split between neighbouring tables of one level, with those tables."""
    found: dict[bytes, set[Table]] = {}
    # Level 0 is skipped. Its tables may overlap, and LevelDB compacts overlapping tables together.
    for level in manifest.levels[1:]:
        for first, second in pairwise(sorted(level, key=lambda table: (table.smallest, table.largest))):
            if first.largest == second.smallest:
                found.setdefault(first.largest, set()).update((first, second))
    return found


def protect_split_keys(path: Path) -> int:
    """Write another tombstone for each deleted key that a compaction could bring back. Return the number of these keys.

    The database must be closed. Call this after the repairs of its manifest and its logs.

    Raises:
        StoreDamaged: a table that may hold such a key is damaged.
        OSError: a file cannot be read or written.
    """
    manifest = read_manifest(path)
    # If the manifest is damaged, LevelDB reports that when it opens the database.
    if manifest is None or not (splits := split_keys(manifest)):
        return 0
    keys = {key for key, tables in splits.items() if _ends_with_tombstone_in(tables, key, path, manifest)}
    if not keys:
        return 0
    logs = [file for file in log_files(path) if int(file.stem) >= manifest.log_number]
    next_sequence = manifest.last_sequence + 1
    for file in logs:
        for record in read_log(file).records:
            if any(key in record.payload for key in keys):
                keys.difference_update(record.keys())
            # Continue from the last logged batch, because the manifest's `last_sequence` may also count writes that a
            # power loss has undone.
            _, next_sequence = record.sequences
    if keys:
        number = max([manifest.next_file_number, *(int(file.stem) + 1 for file in logs)])
        (path / f"{number:06}.log").write_bytes(log_of_deletes(next_sequence, sorted(keys)))
    return len(keys)


def _ends_with_tombstone_in(tables: set[Table], key: bytes, path: Path, manifest: Manifest) -> bool:
    """Return whether the newest version of `key` in any table of the database is a tombstone in one of `tables`."""
    versions = [
        (entry, table)
        for level in manifest.levels
        for table in level
        if table.smallest <= key <= table.largest and (entry := _newest_entry(path, table, key)) is not None
    ]
    if not versions:
        return False
    entry, table = max(versions)
    return entry.is_tombstone and table in tables


def _newest_entry(path: Path, table: Table, key: bytes) -> InternalKey | None:
    file = path / f"{table.number:06}.ldb"
    try:
        return newest_entry(file, key)
    except (ValueError, IndexError) as error:
        raise StoreDamaged(file, f"cannot be read: {error}", DAMAGED_STORE_ADVICE) from error
