"""Records that the files of the state machine's database are damaged, no matter which reader finds the damage."""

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
    """Holds the first damage that was found in an open state database. Any thread may use this object."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.fault = ""
        self.on_found: Callable[[str], None] | None = None
        """The callback for the first damage that is found. It is called with `fault`, in the thread that found the
        damage.
        """

    def found(self, key: bytes, fault: str) -> CorruptRecord:
        """Record that reading `key` has failed, and return the error to raise."""
        # A lack of file descriptors or memory is not recorded as damage. The data may be intact, and a restart helps.
        if fault.endswith(_SHORTAGES):
            return CorruptRecord(self._path, key, fault)
        if not self.fault:
            self.fault = fault
            if (on_found := self.on_found) is not None:
                on_found(fault)
        return CorruptState(self._path, key, fault)


def has_compaction_met_damage(path: Path) -> bool:
    """Return whether a LevelDB compaction has met a corrupt or unreadable table since the database was last opened.

    LevelDB accepts no writes after such a compaction, so the node stops, and must not request the same compaction
    again. Call this before opening the database, because opening replaces the file LOG that this function reads.
    """
    with contextlib.suppress(OSError), (path / "LOG").open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _INFO_LOG_TAIL_BYTES))
        for line in file:
            # Other lines of LOG quote keys, which may contain any text. So match only the start of the message, which
            # follows the time and the thread id.
            message = os.fsdecode(line.split(b" ", 2)[-1])
            if message.startswith("Compaction error: Corruption"):
                return True
            if message.startswith("Compaction error: ") and names_unreadable_table(path, message):
                return True
    return False
