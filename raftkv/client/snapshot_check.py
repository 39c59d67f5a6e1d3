"""Verifies a snapshot while it arrives, using only the standard library.

Every snapshot ends with the SHA-256 of the bytes that the node has sent, which detects damage in transit. A raftkv
snapshot has a second SHA-256 just before the final one. The node computed it when it wrote the snapshot file, so it
detects damage on the node's disk.
"""

from __future__ import annotations

import hashlib
from typing import Final

DIGEST_BYTES: Final = 32
# The position of the last log entry's index in a raftkv snapshot. It follows "rkvSNAP1" and the length of the metadata.
_INDEX: Final = slice(12, 20)


class SnapshotCheck:
    """Verifies the checksums of one snapshot. Pass the chunks to `add` in order, and then call `fault`."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._digest = hashlib.sha256()
        self._head = b""
        # The last bytes received. They are not hashed yet, because they may be the two checksums.
        self._tail = b""

    def add(self, blob: bytes) -> None:
        """Process the next chunk of the snapshot."""
        self.size_bytes += len(blob)
        self._head += blob[: _INDEX.stop - len(self._head)]
        unhashed = self._tail + blob
        self._digest.update(unhashed[: -2 * DIGEST_BYTES])
        self._tail = unhashed[-2 * DIGEST_BYTES :]

    def file_digest(self) -> str:
        """Return the SHA-256 of all chunks, including the checksums at their end, in hexadecimal."""
        digest = self._digest.copy()
        digest.update(self._tail)
        return digest.hexdigest()

    def fault(self) -> str:
        """Return why the snapshot cannot be restored, or "" if it can. Call this after the last chunk."""
        inner = self._tail[:-DIGEST_BYTES]
        outer = self._tail[-DIGEST_BYTES:]
        whole = self._digest.copy()
        whole.update(inner)
        if whole.digest() != outer:
            return f"is damaged or incomplete: {self.size_bytes} bytes, checksum does not match"
        # Either half of the magic bytes "rkvSNAP1" identifies a raftkv snapshot. Otherwise, damage to these bytes would
        # make the snapshot look like one of etcd, and the checks below would be skipped.
        if self._head[:4] == b"rkvS" or self._head[4:8] == b"NAP1":
            if self._digest.digest() != inner:
                return "was damaged on the node's disk"
            if not any(self._head[_INDEX]):
                return "is empty, because the node has no data yet: use another node"
        return ""
