"""Saves the ages of revisions across restarts, so that `AutoCompaction` knows which revisions are old enough.

Losing the file only postpones a compaction.
"""

from __future__ import annotations

import contextlib
import struct
import zlib
from collections.abc import Sequence
from pathlib import Path

from raftkv.common.own_files import write_own_file
from raftkv.server.settings.retention import RevisionAge

_NAME = "revision-ages"
_CHECKSUM = struct.Struct(">I")
_AGE = struct.Struct(">dq")


def load(data_dir: Path, directory_id: int, revision: int) -> list[RevisionAge]:
    """Return the saved ages of revisions.

    The list is empty if the file is damaged, or was saved for another data directory id, for example before a restore.

    Args:
        revision: the state's current revision. No returned revision exceeds it, even if a power cut has set the state
            back.
    """
    with contextlib.suppress(OSError, struct.error):
        data = (data_dir / _NAME).read_bytes()
        if data.startswith(_checksum(directory_id, body := data[_CHECKSUM.size :])):
            return [RevisionAge(age_s, min(saved, revision)) for age_s, saved in _AGE.iter_unpack(body)]
    return []


def save(data_dir: Path, directory_id: int, ages: Sequence[RevisionAge]) -> None:
    """Replace the saved ages of revisions. On a full disk, the old file stays, and makes the revisions seem younger."""
    body = b"".join(_AGE.pack(*each) for each in ages)
    unfinished = data_dir / f"{_NAME}.tmp"
    with contextlib.suppress(OSError):
        write_own_file(unfinished, _checksum(directory_id, body) + body)
        unfinished.replace(data_dir / _NAME)


def _checksum(directory_id: int, body: bytes) -> bytes:
    return _CHECKSUM.pack(zlib.crc32(b"%d " % directory_id + body))
