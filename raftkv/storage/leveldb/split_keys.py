"""Keeps a deleted key deleted although its versions are split between two neighbouring tables of one level.

A compaction can leave such a *split key* if a LevelDB snapshot is open, as it was in raftkv 0.5.0 and earlier. LevelDB
1.22 and 1.23 may later merge the level above into the first table alone. If no deeper level has the key, they then drop
the tombstone, and the older value in the second table counts again.

The cure is a second tombstone above the two tables. It hides the old value until it is merged into their level, and
that compaction takes in both tables, because both overlap it. For the same reason, a key is safe if its newest version
is elsewhere. It is also safe if that version is a value, which a compaction drops only for a newer one.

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
    """Return the keys that neighbouring tables share, each with those tables."""
    found: dict[bytes, set[Table]] = {}
    for level in manifest.levels[1:]:  # the tables of level 0 may overlap, and LevelDB merges such tables together
        for first, second in pairwise(sorted(level, key=lambda table: (table.smallest, table.largest))):
            if first.largest == second.smallest:
                found.setdefault(first.largest, set()).update((first, second))
    return found


def protect_split_keys(path: Path) -> int:
    """Delete the endangered keys of a closed database once more, and return their number.

    Call this after the repairs of its manifest and its logs.

    Raises:
        StoreDamaged: a table that may hold such a key is damaged.
        OSError: a file cannot be read or written.
    """
    manifest = read_manifest(path)
    if manifest is None or not (splits := split_keys(manifest)):  # LevelDB reports a damaged manifest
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
            _, next_sequence = record.sequences  # the manifest may also count writes that a power loss has undone
    if keys:
        number = max([manifest.next_file_number, *(int(file.stem) + 1 for file in logs)])
        (path / f"{number:06}.log").write_bytes(log_of_deletes(next_sequence, sorted(keys)))
    return len(keys)


def _ends_with_tombstone_in(tables: set[Table], key: bytes, path: Path, manifest: Manifest) -> bool:
    """Return whether the newest version of `key` in all tables is a tombstone in one of `tables`."""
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
