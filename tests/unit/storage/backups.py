"""Backup files as `snapshot save` writes them, made without a cluster."""

from __future__ import annotations

import hashlib
from pathlib import Path

from raftkv.raft.types import SnapshotMeta
from raftkv.storage.snapshots.format import Records, write_snapshot


def write_backup(path: Path, records: Records, meta: SnapshotMeta) -> Path:
    """A snapshot of `records`, followed by its SHA-256."""
    with path.open("w+b") as file:
        write_snapshot(file, records, meta)
        file.seek(0)
        digest = hashlib.file_digest(file, "sha256").digest()
        file.write(digest)
    return path


def sealed(content: bytes) -> bytes:
    """Append the right checksum to any content, so that only the content itself can reveal damage."""
    return content + hashlib.sha256(content).digest()
