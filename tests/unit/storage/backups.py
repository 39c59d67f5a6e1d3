"""Writes backup files in the real format of `snapshot save`, and restores them, without a cluster.

The restore is real, except that `renew` stands in for the conversion of the state for a new cluster.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.state.layout.keys import STATE_KEY, StateHeader
from raftkv.state.store import MemoryStore
from raftkv.storage.log.keys import Identity
from raftkv.storage.restoring import restore_data_dir
from raftkv.storage.snapshots.backup import open_backup
from raftkv.storage.snapshots.format import Records, write_snapshot
from raftkv.storage.state_store import StateStore


def write_backup(path: Path, records: Records, meta: SnapshotMeta) -> Path:
    """Write a snapshot of `records`, followed by its SHA-256, and return `path`."""
    with path.open("w+b") as file:
        write_snapshot(file, records, meta)
        file.seek(0)
        digest = hashlib.file_digest(file, "sha256").digest()
        file.write(digest)
    return path


def sealed(content: bytes) -> bytes:
    """Append the right checksum to any content, so that only the content itself can reveal damage."""
    return content + hashlib.sha256(content).digest()


NODE = Identity(cluster_id=0xC2, node_id=5, name="n5")
CONF = ConfState((5, 6, 7))
BEGIN = (10_000_000_120, 10_000_000_007)
"""The index and the term at which the restored cluster begins."""


def renew(state: StateStore) -> StateHeader:
    """Stand in for the conversion of a restored state: add the key `renewed`, and delete the key `00000`."""
    state.write([(b"renewed", b"yes")], [b"00000"])
    return StateHeader(*BEGIN, revision=1, compact_revision=-1, rolling_hash=0)


def restore(file: Path, data_dir: Path, identity: Identity = NODE) -> None:
    """Make a data directory for one node of the cluster `CONF` from a backup file."""
    with open_backup(file) as backup:
        restore_data_dir(data_dir, backup, identity, CONF, renew)


def small_backup(path: Path) -> Path:
    """Write a backup of a state without keys, at revision 42."""
    store = MemoryStore()
    store.write([(STATE_KEY, StateHeader(9, 2, 42, -1, 0).encode())], ())
    return write_backup(path, store.view(), SnapshotMeta(9, 2, ConfState((7,))))
