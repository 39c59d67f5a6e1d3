"""Exceptions of the storage layer.

There are three base classes, with different consequences:
- `StoreUnusable` is raised while opening a data directory, or a database in it. The node has not started yet, so the
  command prints the error and exits.
- `NodeFatal` is raised while the node is running. The process must exit immediately, with code 70, without responding
  to any request. Clients never see this error. The subclass `CorruptState` is the only one that a node may survive.
- `SnapshotFailed` aborts the transfer or reading of one snapshot. The node keeps running.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from raftkv.common.safe_messages import SafeToLog
from raftkv.common.unreadable import Unreadable

REPLACE_NODE_ADVICE = (
    "check the disk, move the contents of the data directory aside, restart the node, and run "
    "`raftkv member replace NAME`"
)
"""Advice for replacing one node in a running cluster. The code that prints it fills in the node's name for NAME."""

MAJORITY_LOST_ADVICE = "if a majority of the nodes are lost, rebuild the cluster with `raftkv recover` or from a backup"

DAMAGE_ADVICE = f"{REPLACE_NODE_ADVICE}; {MAJORITY_LOST_ADVICE}"

DAMAGED_STORE_ADVICE = f"nothing was changed; {DAMAGE_ADVICE}"
"""The advice shown to the operator for a damaged data directory."""

READ_ONLY_ADVICE = (
    "under systemd, add the data directory to ReadWritePaths= with `systemctl edit raftkv`; "
    "in a container, put it on a volume; otherwise check how its disk is mounted"
)

FAILING_DISK_ADVICE = "check whether the disk is full or failing, then restart the node"

OTHER_CAUSE_ADVICE = "this is not a sign of damage; remove the cause, and start the node again"

# These are the errors that reading a missing, truncated or unreadable file can cause.
_DAMAGE_ERRORS = ("ENOENT", "EINVAL", "EIO", "EBADMSG", "EUCLEAN")
_OTHER_CAUSES = [os.strerror(code) for code, name in errno.errorcode.items() if name not in _DAMAGE_ERRORS]


def has_other_cause(fault: str) -> bool:
    """Return whether `fault` quotes an OS error that does not indicate damaged files, such as a lack of memory."""
    return any(text in fault for text in _OTHER_CAUSES)


class StoreUnusable(SafeToLog):
    """A data directory or database that cannot be opened.

    Attributes:
        path: the file or directory that has the problem.
        fault: what is wrong with it.
        advice: how the operator can fix the problem.
    """

    def __init__(self, path: Path, fault: str, advice: str) -> None:
        super().__init__(f"{path}: {fault}; {advice}")
        self.path = path
        self.fault = fault
        self.advice = advice


class StoreMissing(StoreUnusable):
    """The data directory or database does not exist, and the caller did not ask to create it."""


class StoreLocked(StoreUnusable):
    """The data directory or database is already open, in another process or in this one."""


class StoreForeign(StoreUnusable):
    """The data directory or database belongs to another node, another cluster, or another program."""


class StoreOccupied(StoreUnusable):
    """The data directory cannot be created, because its path or the path of one of its files is already in use."""


class StoreFormatUnknown(StoreUnusable):
    """The database has an unknown format. It was written by a later version of raftkv, or by a pre-release version."""


class StoreDamaged(StoreUnusable):
    """The data directory or database is corrupt, or cannot be opened because of missing permissions or a full disk."""


class DiskFailed(StoreDamaged):
    """The disk has reported an I/O error, but all files can be read, so the data counts as intact."""


class NodeFatal(SafeToLog):
    """The node must stop now, because it cannot trust its own disk."""


class CorruptRecord(NodeFatal):
    """The data read from disk differs from what was written.

    Attributes:
        path: the database.
        key: the record's key. It may contain a client's key, so no message may quote it.
        index: the log index, if the record is a log entry.
        fault: what is wrong with it.
    """

    def __init__(self, path: Path, key: bytes, fault: str, *, index: int | None = None) -> None:
        where = "a record cannot be read" if index is None else f"log entry {index}"
        damage = f"the data read from this node's disk differs from what was written; {DAMAGE_ADVICE}"
        super().__init__(f"{path}: {where}: {fault}; {OTHER_CAUSE_ADVICE if has_other_cause(fault) else damage}")
        self.path = path
        self.key = key
        self.index = index
        self.fault = fault


class CorruptState(CorruptRecord, Unreadable):
    """A corrupt record in the state machine's database, as opposed to the Raft log."""


class WriteFailed(NodeFatal):
    """A write to disk failed, or was rejected because an earlier write had failed."""

    is_damage = False
    """Whether LevelDB rejects writes because one of its compactions has found a corrupt or unreadable table."""


class SyncFailed(WriteFailed):
    """A synced write failed, so its data may or may not be on disk.

    Retrying the sync is unsafe, because fsync can report success even though the data was lost.
    """


class SnapshotFailed(SafeToLog):
    """A snapshot could not be transferred, or is damaged. The node can keep running."""


class ChunkRefused(SnapshotFailed):
    """A snapshot chunk was corrupted in transit or arrived out of order."""

    def __init__(self, reason: str, expected_offset: int) -> None:
        super().__init__(f"{reason}; expected offset {expected_offset}")
