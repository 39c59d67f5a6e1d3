"""Makes LevelDB rewrite and delete the state's tables, within the space that the disk's budget allows."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Final

from raftkv.common.unreadable import Unreadable
from raftkv.server.disk.background_job import BackgroundJob
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.state_meter import StateMeter
from raftkv.server.errors import NoRoom, Stopping
from raftkv.server.settings.config import NodeConfig
from raftkv.server.tasks import Spawn, to_thread_uncancellable
from raftkv.state.layout.keys import KEYS_BY_LEASE_PREFIX, LIVE_KEY_PREFIX
from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY, COMPACTION_EDGES_BYTES

PART_BYTES_MAX: Final = 64 << 20
PART_BYTES_MIN: Final = 4 << 20
"""A defragmentation rewrites the state in parts, which are as large as the free space allows, between `PART_BYTES_MIN`
and `PART_BYTES_MAX`.
"""
LIVE_MARGIN_BYTES: Final = 8 << 20
"""The amount by which the output of a LevelDB compaction may exceed the size of the live data.

A compaction writes only live records, except for tombstones and for the tables at the ends of its range.
"""
RETURN_PAUSE_S: Final = 1.0
"""How long it may take until the tables that a defragmentation has just replaced are freed.

A reader or `FilePins` may still have them open.
"""


class Defragmenter:
    """Reclaims the disk space of deleted and overwritten records in one node's state. Use it only on the event loop.

    Attributes:
        bytes_left: an estimate of what the running defragmentation has yet to rewrite, or 0 if none runs.
    """

    def __init__(self, config: NodeConfig, storage: NodeStorage, meter: StateMeter, spawn: Spawn) -> None:
        self._tick_s = config.tick_ms / 1000
        self._storage = storage
        self._meter = meter
        self._job = BackgroundJob("defragment", spawn, exit_fatal=storage.exit_fatal)
        self._lock = asyncio.Lock()
        self.bytes_left = 0

    async def defragment(self, *, is_urgent: bool = True) -> None:
        """Rewrite the state's LevelDB tables to reclaim the space of deleted and overwritten records.

        As in etcd, the work continues if the caller is cancelled. If `is_urgent` is set, a running scrub is
        interrupted, and the space is free on return, unless a reader stays open for another `RETURN_PAUSE_S`. Otherwise
        the scrub continues, and the space is freed when it ends.

        Raises:
            NoRoom: even the smallest part does not fit. The space of the parts before it was reclaimed.
            Unreadable: the state is damaged.
            Stopping: the node stops.
        """
        failures: list[Exception] = []

        async def run() -> None:
            try:
                async with self._lock:
                    await self._rewrite_in_parts(is_urgent)
                    if is_urgent:
                        await self._remove_tables_after_readers()
            except (NoRoom, Unreadable) as error:
                failures.append(error)
            finally:
                self.bytes_left = 0

        task = self._job.start(run)
        await asyncio.wait((task,))
        self._meter.on_defragmented()
        if task.cancelled():
            raise Stopping
        if failures:
            raise failures[0]

    async def drop_tombstones(self) -> None:
        """Compact the tables of live keys and of lease attachments after a mass deletion.

        Until LevelDB drops the tombstones, each nearby read has to skip all of them.
        """
        state = self._storage.state
        prefixes = (LIVE_KEY_PREFIX, KEYS_BY_LEASE_PREFIX)
        # If the disk lacks the space for this LevelDB compaction, LevelDB drops the tombstones later by itself.
        with contextlib.suppress(NoRoom):
            async with self._reserve_for_compaction(state.prefix_compaction_bytes(prefixes)):
                await to_thread_uncancellable(state.compact_prefixes, prefixes)

    async def remove_replaced_tables(self) -> None:
        """Delete the replaced tables that were kept for readers that are now closed.

        This takes a memtable flush, so do nothing if the disk lacks the space for one.
        """
        state = self._storage.state
        # If the data directory has disappeared, the next write will report that error.
        with contextlib.suppress(OSError):
            # This does not call `budget.reserve`. Each reservation postpones the NOSPACE alarm, which would then be
            # held back for as long as reads keep ending.
            if self._storage.budget.room(makes_room=True) >= state.flush_bytes():
                state.forget_closed_readers()
                await to_thread_uncancellable(state.remove_replaced)

    async def _rewrite_in_parts(self, is_urgent: bool) -> None:
        storage = self._storage
        # Poll, because no event marks the end of the sweep, which deletes compacted data.
        while storage.machine.sweeping:  # noqa: ASYNC110
            await asyncio.sleep(self._tick_s)
        # If readers are open, pause and retry once after `NoRoom`. Most readers finish or are preempted soon, which
        # frees the tables that they keep.
        may_wait = storage.state.has_readers
        self.bytes_left = max(1, storage.state.size_bytes())
        start = b""
        while start != AFTER_EVERY_KEY:
            if is_urgent and storage.budget.long_reads.has_scrub:
                storage.budget.long_reads.end_scrub()
                # The scrub's view of the state closes only a moment later, so allow a retry after `NoRoom`.
                may_wait = True
            state = storage.state
            room = storage.budget.room(makes_room=True)
            part_bytes = max(PART_BYTES_MIN, min(PART_BYTES_MAX, (room - COMPACTION_EDGES_BYTES) // 2))
            stop, compaction_bytes = await to_thread_uncancellable(state.next_part, start, part_bytes)
            try:
                async with self._reserve_for_compaction(compaction_bytes):
                    # This is a LevelDB compaction, which does not drop the history of keys.
                    await to_thread_uncancellable(state.compact, start, stop)
                start = stop
                may_wait = True
                self.bytes_left = max(1, self.bytes_left - part_bytes)
            except NoRoom:
                if not may_wait:
                    raise
                may_wait = False
                await asyncio.sleep(RETURN_PAUSE_S)
                await self.remove_replaced_tables()

    async def _remove_tables_after_readers(self) -> None:
        """Delete the tables that readers have kept during the rewrite. Wait about `RETURN_PAUSE_S` for open readers."""
        storage = self._storage
        state = storage.state
        if not state.replaced_bytes():
            return
        # A scrub may have begun while the last part was rewritten.
        storage.budget.long_reads.end_scrub()
        for _ in range(math.ceil(RETURN_PAUSE_S / self._tick_s)):
            if not state.has_readers:
                break
            await asyncio.sleep(self._tick_s)
        await self.remove_replaced_tables()

    def _reserve_for_compaction(self, compaction_bytes: int) -> contextlib.AbstractAsyncContextManager[None]:
        storage = self._storage
        compaction_bytes = min(compaction_bytes, storage.snapshot_bytes() + LIVE_MARGIN_BYTES)
        if storage.state.has_readers and storage.budget.is_full:
            # With open readers, the input tables of one level stay on disk while the next level is compacted. A full
            # disk has no reserve left for those tables.
            compaction_bytes *= 2
        return storage.budget.reserve("defragmenting", compaction_bytes, makes_room=True)
