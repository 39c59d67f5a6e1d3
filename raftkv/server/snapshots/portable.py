"""Writes and reads *portable* backups: snapshots of etcd that raftkv restores without loss.

    etcd's database | "rkvETCD1" | length of the appendix (8) | appendix | zeros up to a whole page | SHA-256

The *appendix* is a raftkv snapshot of the whole state, except that its records lack their keys and values: the
database's bucket `key` has those, in the same order. The appendix lies after the database's last page, so etcd never
reads it, does not count it toward its quota, and leaves it out of its own snapshots.

From the database, etcd restores the keys, their history, the leases, the users and the roles. Only the appendix has the
data that etcd's format cannot hold, such as prefix quotas and alarms.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from raftkv.raft.types import SnapshotMeta
from raftkv.server.snapshots.spool import Spool
from raftkv.state.backups.etcd_buckets import Entry, export_etcd, restore_records, strip_records
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.etcd.bolt import PAGE_BYTES, BoltPages, BoltReader, is_etcd_snapshot, open_etcd_snapshot
from raftkv.storage.snapshots.backup import Backup, ShowProgress, open_backup
from raftkv.storage.snapshots.format import Records, SnapshotParser, Writable, write_snapshot

MAGIC = b"rkvETCD1"
_HEADER: Final = struct.Struct(">8sQ")


class _Stripped:
    def __init__(self, state: Records) -> None:
        self._state = state

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[Entry]:
        return strip_records(self._state.iterate(start, stop))


def plan_portable(state: Records, meta: SnapshotMeta, spool: Spool) -> tuple[int, Callable[[Writable], object]]:
    """Return the size of a portable backup of `state`, and a function that writes the backup sequentially.

    Neither the size nor the written data includes the final SHA-256.
    """

    def write_pages(file: Writable) -> bytes:
        pages = BoltPages(file)
        export_etcd(state.iterate(b"", None), pages.add_bucket)
        return pages.complete()

    pages = spool.measure(write_pages)
    meta_pages = pages.result
    appendix = spool.measure(lambda file: write_snapshot(file, _Stripped(state), meta))
    end = len(meta_pages) + pages.size_bytes + _HEADER.size + appendix.size_bytes
    padding = bytes(-end % PAGE_BYTES)

    def write(file: Writable) -> None:
        file.write(meta_pages)
        pages.write(file)
        file.write(_HEADER.pack(MAGIC, appendix.size_bytes))
        appendix.write(file)
        file.write(padding)

    return end + len(padding), write


class PortableBackup:
    """An open portable backup, with the interface of `Backup`."""

    def __init__(self, database: BoltReader, appendix_bytes: int) -> None:
        self._database = database
        self._appendix_bytes = appendix_bytes
        self._appendix = self.preview()
        self.meta = self._appendix.meta
        self.size = database.size
        self.digest = database.digest

    def preview(self) -> SnapshotParser:
        """Return a new parser for the backup's entries, as `Backup.preview` does. Its records lack their keys and
        values.
        """
        return SnapshotParser(self._database.after_end(_HEADER.size, self._appendix_bytes))

    def __iter__(self) -> Iterator[list[Entry]]:
        return restore_records(self._appendix, self._database.entries)


@contextlib.contextmanager
def open_any_backup(
    path: Path, skip_hash_check: bool = False, show_progress: ShowProgress | None = None
) -> Iterator[Backup | PortableBackup | BoltReader]:
    """Open a backup in raftkv's own format or in the portable format.

    For a file that etcd has created or modified, yield a `BoltReader` instead.

    Raises:
        SnapshotFailed: the file cannot be read, or is damaged.
    """
    if not is_etcd_snapshot(path):
        with open_backup(path, show_progress) as backup:
            yield backup
        return
    with open_etcd_snapshot(path, skip_hash_check, show_progress) as database:
        magic, length = _HEADER.unpack(database.after_end(0, _HEADER.size).read(_HEADER.size).ljust(_HEADER.size))
        # After etcd has restored a portable backup, its database file keeps raftkv's appendix until etcd needs the
        # space. The appendix is stale once etcd has modified the database, so it is then ignored.
        if not database.is_as_written or not magic.startswith(MAGIC[:-1]):
            yield database
        elif magic != MAGIC:
            raise SnapshotFailed("is a backup in a format that this version of raftkv does not know")
        else:
            yield PortableBackup(database, length)
