"""The two ways to read the whole state, for a snapshot or a backup.

A worker process reads a *copy* of the database, which does not slow down the node's event loop but may take disk space.
A thread reads a view of the live database, which needs no disk space at first, but competes with the event loop for the
GIL.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import Final

from raftkv.raft.core import Raft
from raftkv.raft.types import SnapshotMeta
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.snapshots.worker_process import WorkerFailed
from raftkv.server.tasks import to_thread_uncancellable
from raftkv.state.layout.keys import STATE_KEY
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.format import Records
from raftkv.storage.snapshots.state_copy import StateCopy

APPLY_POLL_S: Final = 0.005
APPLY_POLLS: Final = 200
"""How many times `copy_of_state` waits `APPLY_POLL_S` for a batch of entries to be completely applied. The database's
files can be copied only between two batches.
"""
OPENING_BYTES_MAX: Final = 64 << 20
"""An upper estimate of the extra disk space for opening a copy of the state. LevelDB's logs are duplicated and
converted to tables, which LevelDB may then compact together with other tables.
"""


def current_meta(storage: NodeStorage, raft: Raft) -> SnapshotMeta:
    """Return the index, term and membership of the state as it is now."""
    machine = storage.machine
    return SnapshotMeta(machine.applied_index, machine.applied_term, raft.conf_at(machine.applied_index))


def copy_bytes(storage: NodeStorage) -> int:
    """Return the maximum disk space that a copy of the state can take.

    The copy only hard-links LevelDB's tables, but the live database may replace all of them while the copy exists.
    """
    size_bytes = storage.state.size_bytes() - storage.state.replaced_bytes()
    return size_bytes + min(2 * size_bytes, OPENING_BYTES_MAX)


@contextlib.asynccontextmanager
async def copy_of_state(storage: NodeStorage, name: str) -> AsyncIterator[tuple[StateCopy, tuple[bytes, bytes]]]:
    """Yield a copy of the current state, in the temporary subdirectory `name`, and the state's header record.

    The header record changes with every write, so a worker process uses it to verify that the copy has the right
    version.

    Raises:
        WorkerFailed: no copy can be made now.
    """
    for _ in range(APPLY_POLLS):
        if storage.machine.is_applying:
            await asyncio.sleep(APPLY_POLL_S)
    if storage.machine.is_applying:
        raise WorkerFailed("the state's files may hold a part of a large command")
    header_record = (STATE_KEY, storage.state.get(STATE_KEY) or b"")
    try:
        copy = StateCopy(storage.state, storage.directory / name)
    except OSError as error:
        raise WorkerFailed(str(error)) from error
    try:
        yield copy, header_record
    finally:
        await to_thread_uncancellable(copy.close)


class StoppableRecords:
    """Wraps a view of the database, so that the event loop can stop a thread that is iterating over the view."""

    def __init__(self, view: Records) -> None:
        self._view = view
        self._is_stopped = False

    def stop(self) -> None:
        """Make the reading thread raise `SnapshotFailed`."""
        self._is_stopped = True

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        for pair in self._view.iterate(start, stop):
            if self._is_stopped:
                raise SnapshotFailed("the snapshot job was cancelled")
            yield pair
