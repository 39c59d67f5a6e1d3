"""Keeps the *state* (the state machine's data) within its quota, and keeps the disk from filling up.

Space is reclaimed in three stages:

    1. A *compaction*, an ordinary command in the Raft log, declares the history before some revision obsolete.
       `HistoryCompactor` proposes it.
    2. Each node then *sweeps*: it deletes the obsolete revisions from its state in small steps.
    3. Deleted and overwritten records remain on disk as *dead* space. Once it accumulates, `TableUpkeep` has the
       `Defragmenter` make LevelDB rewrite its tables. The old tables stay until the views that were open meanwhile
       are closed.

These decisions rest on the sizes from `StateMeter` and on the free space from `DiskMonitor`.

The manual recommends a disk of four and a half times the quota, plus 1 GiB. The state takes up to the quota, and dead
space takes another eighth of the quota. The Raft log takes up to 512 MiB by default, or up to the size of the state
while a follower catches up. Sending a snapshot takes the size of the state, and receiving one takes twice that size. A
repair receives a snapshot while it keeps the old state. The reserve of free space takes up to 128 MiB, and the ballast
takes up to 64 MiB.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from raftkv.raft.room import Room
from raftkv.server.disk.defragmenter import Defragmenter
from raftkv.server.disk.disk_alarm import DiskAlarm, Propose, ReadBarrier
from raftkv.server.disk.disk_monitor import DiskMonitor
from raftkv.server.disk.history_compactor import HistoryCompactor
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.state_meter import StateMeter
from raftkv.server.disk.table_upkeep import TableUpkeep
from raftkv.server.settings.config import NodeConfig
from raftkv.server.tasks import Clock, NewExecutor, Spawn
from raftkv.state.commands import CommandKind
from raftkv.state.results import Result

TABLE_CHECK_INTERVAL_S: Final = 1.0
"""How often the node checks whether LevelDB should rewrite its tables."""


class SpaceManager:
    """Connects the parts that manage one node's quota and disk space, and runs them. Use it only on the event loop."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        storage: NodeStorage,
        room: Room,
        is_leader: Callable[[], bool],
        propose: Propose,
        read_barrier: ReadBarrier,
        submit_as_leader: Callable[[CommandKind, bytes], asyncio.Future[Result]],
        spawn: Spawn,
        clock: Clock,
        executor: NewExecutor,
    ) -> None:
        """
        Args:
            config: provides the quota and the retention settings.
            storage: the node's state and data directory.
            room: the part of Raft that tracks the cluster's free disk space. It is notified of this disk's free space.
            is_leader: returns whether this node is the leader.
            propose: takes (kind, payload, deadline), proposes that command, and waits until it is applied.
            read_barrier: takes a deadline, and waits until this node's state is current.
            submit_as_leader: proposes a command that is valid only during this node's current term as leader.
            spawn: starts background tasks.
        """
        self._is_leader = is_leader
        self._clock = clock
        self._executor = executor(1, "raftkv-space")
        self._next_table_check_at = 0.0  # monotonic time
        self.alarm: Final = DiskAlarm(storage, room, is_leader, propose, read_barrier, spawn)
        self.meter: Final = StateMeter(config, storage, spawn, self._executor)
        self.history: Final = HistoryCompactor(
            config=config,
            storage=storage,
            meter=self.meter,
            propose=propose,
            submit_as_leader=submit_as_leader,
            spawn=spawn,
            clock=clock,
            executor=self._executor,
        )
        self.disk: Final = DiskMonitor(storage, self.meter, self.alarm, spawn, clock)
        self.defragmenter: Final = Defragmenter(config, storage, self.meter, spawn)
        self.tables: Final = TableUpkeep(config, storage, self.meter, self.disk, self.defragmenter, spawn, clock)

    def close(self) -> None:
        """Wait for the thread that measures the state, because LevelDB must not be closed while that thread reads.

        Call this after the node's tasks have ended.
        """
        self.meter.stop_counting()
        self._executor.shutdown(wait=True)

    def work(self) -> None:
        """Start any compaction, measurement or check that is due. Call this about ten times a second."""
        self.meter.count_if_unknown()
        is_leader = self._is_leader()
        now = self._clock()
        self.history.check_schedule(now, is_leader=is_leader)
        self.tables.check_tombstones()
        self.history.check_quota(is_leader=is_leader)
        # If the data directory has disappeared, the next write will report that error.
        with contextlib.suppress(OSError):
            self.disk.check(now)
            if now >= self._next_table_check_at:
                self._next_table_check_at = now + TABLE_CHECK_INTERVAL_S
                self.tables.check()
                self.disk.check_ballast()

    def on_written(self, byte_count: int) -> None:
        """Record that entries with a total size of `byte_count` were applied."""
        self.meter.on_written(byte_count)
        self.disk.on_written(byte_count)
