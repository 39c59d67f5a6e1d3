"""Records that a state's files are damaged, whichever reader finds out."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path

from raftkv.storage.errors import CorruptRecord, CorruptState
from raftkv.storage.leveldb.bad_sectors import names_unreadable_table

_SHORTAGES = tuple(map(os.strerror, (errno.EMFILE, errno.ENFILE, errno.ENOMEM)))
_INFO_LOG_TAIL_BYTES = 64 << 10


class StateDamage:
    """The first fault that was found in one open state. Any thread may use it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.fault = ""
        self.on_found: Callable[[str], None] | None = None
        """Called with `fault`, in the thread that has found it."""

    def found(self, key: bytes, fault: str) -> CorruptRecord:
        """Record that reading `key` has failed, and return the error to raise."""
        if fault.endswith(_SHORTAGES):  # the data may be sound, and a restart helps
            return CorruptRecord(self._path, key, fault)
        if not self.fault:
            self.fault = fault
            if (on_found := self.on_found) is not None:
                on_found(fault)
        return CorruptState(self._path, key, fault)


def has_compaction_met_damage(path: Path) -> bool:
    """Return whether a LevelDB compaction has met a corrupt or unreadable table since the database was last opened.

    LevelDB accepts no writes after such a compaction, so the node stops, and must not ask for the same compaction
    again. Opening the database again replaces the evidence.
    """
    with contextlib.suppress(OSError), (path / "LOG").open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _INFO_LOG_TAIL_BYTES))
        for line in file:
            # Other lines quote keys, so the message must come right after the time and the thread.
            message = os.fsdecode(line.split(b" ", 2)[-1])
            if message.startswith("Compaction error: Corruption"):
                return True
            if message.startswith("Compaction error: ") and names_unreadable_table(path, message):
                return True
    return False
