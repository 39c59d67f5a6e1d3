"""Watches the free space of a node's disk, and keeps the ballast file, which reserves space, at the right size."""

from __future__ import annotations

import contextlib
from typing import Final

import structlog

from raftkv.server.disk.background_job import BackgroundJob
from raftkv.server.disk.budget import reserve_bytes
from raftkv.server.disk.disk_alarm import DiskAlarm
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.state_meter import StateMeter
from raftkv.server.tasks import Clock, Spawn, to_thread_uncancellable
from raftkv.storage import ballast

LOW_BYTES: Final = 1 << 30
"""Free disk space counts as low below this amount or a third of the disk, whichever is smaller."""
LOW_SNAPSHOTS: Final = 2.25
"""Free disk space also counts as low if it cannot hold this many snapshots beyond the reserve for writes.

Receiving a snapshot takes twice its size.
"""
CHECK_BYTES: Final = 2 << 20
"""While free space is low, the disk is also checked each time that this many bytes have been written.

The regular checks are a tenth of a second apart, which is enough time to use up the reserve.
"""


class DiskMonitor:
    """The condition of one node's disk at the last check. Use it only on the event loop.

    Attributes:
        is_full: whether space is so low that a write might fail. A failed write terminates the node.
        is_low: whether `free_bytes` is below `wanted_bytes`.
        free_bytes: the free space.
        wanted_bytes: the free space below which the disk counts as low.
    """

    def __init__(self, storage: NodeStorage, meter: StateMeter, alarm: DiskAlarm, spawn: Spawn, clock: Clock) -> None:
        self._storage = storage
        self._meter = meter
        self._alarm = alarm
        self._clock = clock
        self._ballast_job = BackgroundJob("ballast", spawn)
        # The size of the entries that were applied since the last `check`.
        self._unchecked_bytes = 0
        self.is_full = False
        self.is_low = False
        self.free_bytes = 0
        self.wanted_bytes = 0

    def on_written(self, byte_count: int) -> None:
        """Count `byte_count` bytes of applied entries. If free space is low, check the disk every `CHECK_BYTES`."""
        self._unchecked_bytes += byte_count
        if self.is_low and self._unchecked_bytes >= CHECK_BYTES:
            # If the data directory has disappeared, the next write will report that error.
            with contextlib.suppress(OSError):
                self.check(self._clock())

    def check(self, now: float) -> None:
        """Measure the free space, and update the disk's budget, the alarm and this object's attributes.

        Raises:
            OSError: the data directory cannot be read.
        """
        budget = self._storage.budget
        state = self._storage.state
        budget.long_reads.check(now, state.memtable_number)
        budget.check(now, state.replaced_bytes, state.due_compaction_bytes)
        self._unchecked_bytes = 0
        self._alarm.update(now, self._meter.disk_bytes)
        if budget.is_full and not self.is_full:
            structlog.get_logger().error(
                "disk_nearly_full",
                free=budget.free_bytes,
                directory=str(self._storage.directory),
                detail="this node is rejecting writes",
                way_out="free some space on this disk; the node then resumes by itself",
            )
        self.is_full = budget.is_full
        self.free_bytes = budget.free_bytes
        maintenance_bytes = reserve_bytes(budget.total_bytes) + int(LOW_SNAPSHOTS * self._storage.snapshot_bytes())
        self.wanted_bytes = max(min(LOW_BYTES, budget.total_bytes // 3), maintenance_bytes)
        self.is_low = self.free_bytes < self.wanted_bytes

    def check_ballast(self) -> None:
        """Resize the ballast file in the background if its size is wrong.

        The file is enlarged only if twice the additional space is available.
        """
        size_bytes, wanted_bytes = self._storage.ballast_bytes(self._meter.measured_bytes)
        is_due = size_bytes != wanted_bytes and not self._ballast_job.is_running
        if is_due and (wanted_bytes < size_bytes or self._storage.budget.room() >= 2 * (wanted_bytes - size_bytes)):
            self._ballast_job.start(self._resize_ballast, wanted_bytes)

    async def _resize_ballast(self, size_bytes: int) -> None:
        # If the resizing fails, the next `check_ballast` tries again.
        with contextlib.suppress(OSError):
            await to_thread_uncancellable(ballast.resize, self._storage.directory, size_bytes)
