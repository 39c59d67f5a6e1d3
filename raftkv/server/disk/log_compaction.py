"""Compacts the Raft log: removes entries that the *state* (the state machine's database) already contains.

A compaction starts after every `snapshot_entries` entries or `snapshot_log_bytes` bytes. It syncs the state to disk and
then removes the applied entries from the log, with two exceptions.

First, the most recent entries are kept, so that a slightly lagging follower can catch up without a snapshot. Second,
while a follower is receiving a snapshot, the entries after that snapshot are kept, because the follower will need them
next. But if their total size grows so large that sending a newer snapshot would be cheaper, they are removed anyway.

The disk space of removed entries is reclaimed a few megabytes at a time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import structlog

from raftkv.raft.core import Raft
from raftkv.raft.types import Index, SnapshotMeta
from raftkv.replica.effects import Apply
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.settings.config import NodeConfig
from raftkv.server.tasks import Spawn, to_thread_uncancellable

MARK_INTERVAL_BYTES = 1 << 20
"""The approximate distance between two `_Mark` positions in the log."""
RECLAIM_PAUSE_S = 0.2
"""The pause between two steps of reclaiming disk space, which leaves LevelDB time for its other work."""
KEPT_LOG_FACTOR = 8
"""Limits the log kept for followers that are receiving a snapshot.

The limit in bytes is max(KEPT_LOG_FACTOR * snapshot_log_bytes, size of the state).
"""

WriteLog = Callable[[Callable[[], None]], asyncio.Future[None]]
"""Runs a function on the thread that writes the Raft log, and returns a future for its completion."""


class _Mark(NamedTuple):
    """A sampled position in the log. Marks are used to estimate how many bytes of log follow an index."""

    log_index: Index
    # The total size of the entries applied up to `log_index`.
    applied_bytes: int


class LogCompaction:
    """Counts what was applied, and compacts the log in the background, one compaction at a time."""

    def __init__(
        self,
        config: NodeConfig,
        storage: NodeStorage,
        raft: Raft,
        compactable_to: Callable[[Index], Index | None],
        write_log: WriteLog,
        spawn: Spawn,
    ) -> None:
        """
        Args:
            config: provides the compaction thresholds.
            storage: provides `log` (the Raft log), `machine` (the state machine) and `state` (the machine's database).
            raft: is notified of each compaction.
            compactable_to: takes the planned compaction index. If any followers are receiving a snapshot or catching up
                after one, it returns the index after which they still need the log. Otherwise it returns None.
            write_log: runs a function on the thread that writes the log, between two of that thread's writes.
            spawn: starts a background task.
        """
        self._config = config
        self._storage = storage
        self._raft = raft
        self._compactable_to = compactable_to
        self._write_log = write_log
        self._spawn = spawn
        # The total size of the entries applied since the node started.
        self._applied_bytes = 0
        self._marks: deque[_Mark] = deque([_Mark(log_index=0, applied_bytes=0)])
        self._target_index = storage.log.first_index() - 1
        """The index that the last compaction aimed for. It may have stopped earlier to keep entries for followers."""
        # The approximate value of `_applied_bytes` at `_target_index`.
        self._target_bytes = 0
        self._is_running = False
        self._removed_bytes_at_last_reclaim: int | None = None
        """How many bytes of entries had been removed when disk space was last reclaimed. None if unknown."""

    def applied(self, applies: Sequence[Apply]) -> None:
        """Count newly applied entries, and start a compaction if one is due. Each `Apply` holds one entry."""
        for apply in applies:
            self._applied_bytes += len(apply.entry.data)
        last_index = applies[-1].entry.index
        if self._applied_bytes - self._marks[-1].applied_bytes >= MARK_INTERVAL_BYTES:
            self._marks.append(_Mark(last_index, self._applied_bytes))
        config = self._config
        # A compaction keeps the last `snapshot_catchup_entries` entries, so those do not count as new.
        is_due = (
            last_index - self._target_index >= config.snapshot_entries + config.snapshot_catchup_entries
            or self._applied_bytes - self._target_bytes >= config.snapshot_log_bytes
        )
        if is_due and not self._is_running:
            self._is_running = True
            self._spawn(self._compact(), "compaction")

    def installed(self, index: Index) -> None:
        """Reset the counters after a received snapshot has replaced the log up to `index`."""
        self._target_index = index
        self._marks = deque([_Mark(index, self._applied_bytes)])
        self._target_bytes = self._applied_bytes
        self._removed_bytes_at_last_reclaim = None

    async def _compact(self) -> None:
        storage = self._storage
        config = self._config
        try:
            machine = storage.machine
            applied_index = storage.machine.applied_index
            state_bytes = await asyncio.to_thread(self._sync_state)
            if storage.machine is not machine:
                # A received snapshot has compacted the log meanwhile.
                return
            # Keep the last `snapshot_catchup_entries` entries. Keep fewer if they exceed `snapshot_log_bytes / 2`.
            mark_index, self._target_bytes = self._oldest_mark_within(config.snapshot_log_bytes // 2)
            self._target_index = target = max(
                applied_index - config.snapshot_catchup_entries, min(mark_index, applied_index)
            )
            followers_need_after = self._compactable_to(target)
            if followers_need_after is None:
                index = target
            else:
                kept_bytes = max(KEPT_LOG_FACTOR * config.snapshot_log_bytes, state_bytes)
                index = min(target, max(followers_need_after, self._oldest_mark_within(kept_bytes).log_index))
            if index >= storage.log.first_index():
                # `conf_at` returns the cluster membership as of that index.
                meta = SnapshotMeta(index, storage.log.term(index), self._raft.conf_at(index))
                await self._write_log(lambda: storage.log.compact(meta))
                self._raft.compacted(index)
                structlog.get_logger().info(
                    "compacted", index=index, applied=applied_index, kept_for_followers=target - index
                )
                while len(self._marks) > 1 and self._marks[1].log_index <= index:
                    self._marks.popleft()
                await self._free_space(self._marks[0].applied_bytes)
        finally:
            self._is_running = False

    async def _free_space(self, removed_bytes: int) -> None:
        """Reclaim disk space if enough of the log has been removed since space was last reclaimed.

        `removed_bytes` is the approximate size of all entries removed so far.
        """
        if (
            self._removed_bytes_at_last_reclaim is None
            or removed_bytes - self._removed_bytes_at_last_reclaim >= self._config.snapshot_log_bytes // 4
        ):
            self._removed_bytes_at_last_reclaim = removed_bytes
            # Each call of `reclaim_space` does one step, and returns whether there is more to reclaim.
            # The sleep between the steps limits their rate.
            while await to_thread_uncancellable(self._storage.log.reclaim_space):  # noqa: ASYNC110
                await asyncio.sleep(RECLAIM_PAUSE_S)

    def _sync_state(self) -> int:
        """Make the state durable, and return its size in bytes."""
        state = self._storage.state
        state.sync()
        try:
            return state.size_bytes()
        except FileNotFoundError:
            # A snapshot has replaced the state directory.
            return 0

    def _oldest_mark_within(self, bytes_max: int) -> _Mark:
        """Return the oldest mark within the last `bytes_max` applied bytes, or the newest mark if there is none."""
        return next(
            (mark for mark in self._marks if self._applied_bytes - mark.applied_bytes <= bytes_max), self._marks[-1]
        )
