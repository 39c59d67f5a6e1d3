"""Verifies a snapshot while it arrives, with the standard library alone.

Every snapshot ends with the SHA-256 of what the node has sent. That shows damage on the way. A raftkv snapshot has
another SHA-256 just before it, from the time when the node wrote its file. That shows damage on the node's disk.
"""

from __future__ import annotations

import hashlib
from typing import Final

DIGEST_BYTES: Final = 32
# A raftkv snapshot begins with "rkvSNAP1", the length of its metadata, and the index of its last log entry.
_INDEX: Final = slice(12, 20)


class SnapshotCheck:
    """Takes the parts of one snapshot in order."""

    def __init__(self) -> None:
        self._size_bytes = 0
        self._digest = hashlib.sha256()
        self._head = b""
        self._tail = b""  # the last bytes stay unhashed, because they may be the checksums

    def add(self, blob: bytes) -> None:
        """Take the next part."""
        self._size_bytes += len(blob)
        self._head += blob[: _INDEX.stop - len(self._head)]
        unhashed = self._tail + blob
        self._digest.update(unhashed[: -2 * DIGEST_BYTES])
        self._tail = unhashed[-2 * DIGEST_BYTES :]

    def fault(self) -> str:
        """After the last part, return why the snapshot cannot be restored, or "" if it can."""
        inner = self._tail[:-DIGEST_BYTES]
        outer = self._tail[-DIGEST_BYTES:]
        whole = self._digest.copy()
        whole.update(inner)
        if whole.digest() != outer:
            return f"is damaged or incomplete: {self._size_bytes} bytes, checksum does not match"
        # Either half will do, so that damage to these bytes does not make the snapshot pass for etcd's.
        if self._head[:4] == b"rkvS" or self._head[4:8] == b"NAP1":
            if self._digest.digest() != inner:
                return "was damaged on the node's disk"
            if not any(self._head[_INDEX]):
                return "is empty, because the node has no data yet: use another node"
        return ""
