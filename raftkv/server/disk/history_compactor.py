"""Proposes the compactions that keep the history of keys within the quota and the retention.

A compaction is proposed in three cases: when the state approaches its quota (an *early compaction*), when a write would
exceed the quota, and on the schedule set by `--auto-compaction-retention` (an *auto-compaction*).

Without `--auto-compaction-retention`, all history is kept until the state approaches its quota. The older half of the
history is then compacted repeatedly, until enough space is free.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

import structlog

from raftkv._pb.kv_pb2 import CompactionRequest
from raftkv.server.disk import revision_ages
from raftkv.server.disk.background_job import BackgroundJob
from raftkv.server.disk.disk_alarm import Propose
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.state_meter import StateMeter
from raftkv.server.errors import RequestError
from raftkv.server.settings.config import NodeConfig
from raftkv.server.settings.retention import AutoCompaction, parse_retention
from raftkv.server.tasks import Clock, Spawn
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import Refusal, RefusalCode, Result

NEAR_QUOTA: Final = 7 / 8
"""The fraction of the quota at which the leader starts to compact early, so that writes do not have to wait."""
EARLY_COMPACTION_STEP: Final = 1 / 32
"""The fraction of the quota that an early compaction frees. The next early compaction starts only after the state has
grown by the same amount again."""
REVISIONS_KEPT: Final = 1000
"""An early compaction keeps this many recent revisions, because running watches and transactions need them. These
revisions are compacted only if a write would otherwise be rejected."""
CHANGES_PER_SWEEP_STEP: Final = 100
"""The number of key changes that one step of deleting compacted data examines. A step blocks the event loop."""
SIZE_POLL_S: Final = 0.02
"""How often a waiting compaction checks whether the size of the state has been counted."""


class HistoryCompactor:
    """Decides when one node proposes a compaction. Use it only on the event loop."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        storage: NodeStorage,
        meter: StateMeter,
        propose: Propose,
        submit_as_leader: Callable[[CommandKind, bytes], asyncio.Future[Result]],
        spawn: Spawn,
        clock: Clock,
        executor: Executor,
    ) -> None:
        self._storage = storage
        self._meter = meter
        self._propose = propose
        self._submit_as_leader = submit_as_leader
        self._clock = clock
        self._executor = executor
        self._tick_s = config.tick_ms / 1000
        self._quota_bytes = config.quota_backend_bytes
        retention = parse_retention(config.auto_compaction_mode, config.auto_compaction_retention)
        self._auto_compaction = None
        if retention is not None:
            ages = revision_ages.load(storage.directory, storage.directory_identity.id, storage.machine.revision)
            self._auto_compaction = AutoCompaction(retention, self._clock(), ages)
        self._compaction_lock = asyncio.Lock()  # held by `make_room`
        # `_compaction_lock` keeps the runs of this job from overlapping with each other, and with the compactions that
        # writes wait for.
        self._early_compaction_job = BackgroundJob("make-room", spawn)
        # The leader compacts early again when the state has reached this size.
        self._next_early_compaction_bytes = 0
        self._is_auto_compacting = False

    def check_schedule(self, now: float, *, is_leader: bool) -> None:
        """Propose an auto-compaction if one is due, and save the ages of the revisions if that is due."""
        schedule = self._auto_compaction
        if schedule is None or self._is_auto_compacting:
            return
        revision = schedule.due_revision(now, self._storage.machine.revision, is_leader=is_leader)
        if revision is not None:
            self._start_auto_compaction(schedule, revision)
        if ages := schedule.ages_to_save(now):
            self._executor.submit(
                revision_ages.save, self._storage.directory, self._storage.directory_identity.id, ages
            )

    def check_quota(self, *, is_leader: bool) -> None:
        """On the leader, start compacting old history if the state is approaching its quota."""
        size = self._storage.machine.size
        if size.bytes < NEAR_QUOTA * self._quota_bytes:
            self._next_early_compaction_bytes = 0
        elif (
            is_leader
            and size.known
            and size.bytes >= self._next_early_compaction_bytes
            and not self._compaction_lock.locked()
        ):
            self._early_compaction_job.start(self._compact_early)

    def protected_share(self) -> float:
        """Return the fraction of the history's revisions that --auto-compaction-retention keeps from compaction."""
        if self._auto_compaction is None:
            return 0.0
        machine = self._storage.machine
        compactable = self._auto_compaction.compactable(self._clock(), machine.revision)
        return min(1.0, (machine.revision - compactable) / max(1, machine.revision - max(0, machine.compact_revision)))

    async def make_room(self, limit: int, keep: int = 1) -> None:
        """Compact old revisions until the state is smaller than `limit`, or there are none left to compact.

        Args:
            limit: in bytes.
            keep: the minimum number of recent revisions to keep.
        Raises:
            RequestError: the cluster does not commit the compaction.
        """
        initial_bytes = None
        async with self._compaction_lock:
            while True:
                await self._finish_sweep()
                machine = self._storage.machine
                if machine.is_sweep_stuck or (machine.soundness.damage and not machine.size.known):
                    # This node's state is damaged, so the node would see no space being freed. Stop, or it would keep
                    # compacting until the whole cluster's history is gone.
                    break
                if not machine.size.known:
                    await asyncio.sleep(SIZE_POLL_S)
                    continue
                revision = self._next_compaction_revision(machine, keep)
                if self._meter.used_bytes() < limit or revision <= max(machine.compact_revision, 0):
                    break
                initial_bytes = initial_bytes or machine.size.bytes
                request = CompactionRequest(revision=revision).SerializeToString()
                result = await self._propose(CommandKind.COMPACT, request, None)  # no deadline
                # The refusal "already compacted" is harmless.
                if isinstance(result, Refusal) and result.code is not RefusalCode.COMPACTED:
                    break
        if initial_bytes is not None:
            structlog.get_logger().info(
                "history_dropped",
                revision=machine.compact_revision,
                before=initial_bytes,
                size=machine.size.bytes,
                quota=self._quota_bytes,
            )

    def _next_compaction_revision(self, machine: StateMachine, keep: int) -> int:
        """Return the next revision to compact to. If there is none, the result is <= `machine.compact_revision`."""
        if self._auto_compaction is not None:
            # `compactable` is the highest revision to which the retention setting allows compacting.
            return min(self._auto_compaction.compactable(self._clock(), machine.revision), machine.revision - keep)
        first = max(machine.compact_revision, 1)
        last = machine.revision - keep
        return (first + last + 1) // 2 if first < last else 0

    async def _finish_sweep(self) -> None:
        """Finish deleting compacted data now instead of in the background, because a write is waiting for the space."""
        while self._storage.machine.sweeping:
            try:
                self._storage.machine.sweep(CHANGES_PER_SWEEP_STEP)
            except Exception as error:  # noqa: BLE001
                # The node must stop if its state cannot be written or read.
                self._storage.exit_fatal(error)
            await asyncio.sleep(self._tick_s if self._storage.machine.is_applying else 0)

    async def _compact_early(self) -> None:
        step_bytes = int(self._quota_bytes * EARLY_COMPACTION_STEP)
        try:
            await self.make_room(int(self._quota_bytes * NEAR_QUOTA) - step_bytes, REVISIONS_KEPT)
        except RequestError:
            # `check_quota` will try again.
            return
        self._next_early_compaction_bytes = self._meter.used_bytes() + step_bytes

    def _start_auto_compaction(self, schedule: AutoCompaction, revision: int) -> None:
        request = CompactionRequest(revision=revision).SerializeToString()
        future = self._submit_as_leader(CommandKind.COMPACT, request)
        structlog.get_logger().info("auto_compaction", revision=revision)
        self._is_auto_compacting = True

        def on_done(done: asyncio.Future[Result]) -> None:
            self._is_auto_compacting = False
            if done.cancelled() or done.exception() is not None:
                return
            result = done.result()
            if not isinstance(result, Refusal) or result.code is RefusalCode.COMPACTED:
                schedule.record_compaction(self._clock(), revision)

        future.add_done_callback(on_done)
