"""Decides when LevelDB must reclaim space in the state's tables. `Defragmenter` does the work."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import structlog

from raftkv.common.unreadable import Unreadable
from raftkv.server.disk.background_job import BackgroundJob
from raftkv.server.disk.defragmenter import RETURN_PAUSE_S, Defragmenter
from raftkv.server.disk.disk_monitor import DiskMonitor
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.state_meter import StateMeter
from raftkv.server.errors import NoRoom, Stopping
from raftkv.server.settings.config import NodeConfig
from raftkv.server.tasks import Clock, Spawn
from raftkv.storage.leveldb.engine import COMPACTION_EDGES_BYTES

DEAD_MIN_BYTES: Final = 32 << 20
"""Dead space below this size is ignored, because the estimate of dead space can be too high by about this much. The
estimate includes the files in which LevelDB keeps its recent writes."""
NO_ROOM_PAUSE_S: Final = 60.0
"""The longest pause before the next attempt, after an automatic defragmentation has failed for lack of disk space."""
TOMBSTONES_MAX: Final = 20_000
"""If this many keys are deleted between two checks, LevelDB is made to compact their tables to drop tombstones."""


class TableUpkeep:
    """Starts the jobs that reclaim space in one node's LevelDB tables. Use it only on the event loop."""

    def __init__(
        self,
        config: NodeConfig,
        storage: NodeStorage,
        meter: StateMeter,
        disk: DiskMonitor,
        defragmenter: Defragmenter,
        spawn: Spawn,
        clock: Clock,
    ) -> None:
        self._quota_bytes = config.quota_backend_bytes
        self._storage = storage
        self._meter = meter
        self._disk = disk
        self._defragmenter = defragmenter
        self._clock = clock
        self._tombstone_job = BackgroundJob("drop-tombstones", spawn, exit_fatal=storage.exit_fatal)
        self._removal_job = BackgroundJob("remove-replaced-tables", spawn, exit_fatal=storage.exit_fatal)
        self._rewrite_job = BackgroundJob("rewrite-tables", spawn, exit_fatal=storage.exit_fatal)
        # The value of `machine.deleted_keys` at the last `check_tombstones`.
        self._deleted_keys = 0
        # The size of the tables that were kept only for readers at the last `check`.
        self._replaced_bytes = 0
        # The dead space that the last defragmentation could not reclaim. It does not count towards starting another
        # one.
        self._dead_bytes_after_rewrite = 0

    def check_tombstones(self) -> None:
        """Start dropping tombstones if many keys have been deleted since the last call."""
        deleted_keys = self._storage.machine.deleted_keys
        if deleted_keys - self._deleted_keys >= TOMBSTONES_MAX:
            # Start a new run even if one is under way, because that run may have missed these keys.
            self._tombstone_job.start(self._defragmenter.drop_tombstones)
        self._deleted_keys = deleted_keys

    def check(self) -> None:
        """Start removing the tables that were kept for closed readers, and defragmenting the state, if either is due.

        Raises:
            OSError: the state's directory cannot be read.
        """
        self._check_replaced_tables()
        self._check_dead_space()

    def _check_replaced_tables(self) -> None:
        """Measure the state's tables, and start removing the replaced tables that were kept for a closed reader."""
        state = self._storage.state
        has_closed_reader = state.has_closed_reader
        # Skip the measurement if no reader has been open since the last removal. The only extra tables can then be
        # those of a running LevelDB compaction.
        replaced_bytes = state.replaced_bytes() if state.has_readers or has_closed_reader else 0
        is_settled = replaced_bytes == self._replaced_bytes
        self._replaced_bytes = replaced_bytes
        self._meter.update_disk_bytes(replaced_bytes)
        if not has_closed_reader:
            return
        # Removing the replaced tables flushes the memtable early. While writes continue, LevelDB's own next flush
        # removes them for free. So wait until their size stops changing, unless disk space is low.
        is_due = self._disk.is_low or (is_settled and state.has_closed_oldest_reader)
        if not replaced_bytes:
            state.forget_closed_readers()
        elif is_due and not self._removal_job.is_running:
            self._removal_job.start(self._defragmenter.remove_replaced_tables)

    def _check_dead_space(self) -> None:
        """Start a defragmentation if enough dead space has accumulated.

        The dead space that has accumulated since the last defragmentation must exceed both an eighth of the quota and
        `DEAD_MIN_BYTES`. On a full disk, it must exceed only `DEAD_MIN_BYTES`.
        """
        machine = self._storage.machine
        if self._rewrite_job.is_running or machine.sweeping or not machine.size.known:
            return
        dead_bytes = self._meter.disk_bytes - machine.size.bytes
        allowed_bytes = 0 if self._disk.is_full else self._quota_bytes // 8
        if dead_bytes - self._dead_bytes_after_rewrite > max(DEAD_MIN_BYTES, allowed_bytes):
            self._rewrite_job.start(self._rewrite_tables)

    async def _rewrite_tables(self) -> None:
        """Defragment the state. After a failure, pause, because the next attempt starts when this job has ended."""
        storage = self._storage
        try:
            await self._defragmenter.defragment(is_urgent=self._disk.is_low)
            current_bytes = storage.state.size_bytes() - storage.state.replaced_bytes()
            self._dead_bytes_after_rewrite = max(0, current_bytes - storage.machine.size.bytes)
        except NoRoom as error:
            structlog.get_logger().warning("defragmentation_postponed", reason=str(error))
            await self._wait_for_more_room()
        except Unreadable:
            # Pause before the next attempt. A snapshot may replace the damaged state meanwhile.
            await asyncio.sleep(NO_ROOM_PAUSE_S)
        except Stopping:
            pass

    async def _wait_for_more_room(self) -> None:
        """Wait until the available space has grown by `COMPACTION_EDGES_BYTES`, but for at most `NO_ROOM_PAUSE_S`.

        When a backup ends and frees space, the defragmentation must start again before dead records fill that space.
        """
        budget = self._storage.budget
        retry_at = self._clock() + NO_ROOM_PAUSE_S
        # If the data directory has disappeared, the next write will report that error.
        with contextlib.suppress(OSError):
            least_bytes = budget.room(makes_room=True)
            while (
                self._clock() < retry_at
                and (room := budget.room(makes_room=True)) < least_bytes + COMPACTION_EDGES_BYTES
            ):
                least_bytes = min(least_bytes, room)
                await asyncio.sleep(RETURN_PAUSE_S)
