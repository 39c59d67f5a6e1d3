"""Keeps the *state* (the state machine's data) within its quota, and keeps the disk from filling up.

Space is reclaimed in three stages:

    1. A *compaction*, an ordinary command in the Raft log, declares the history before some revision obsolete.
    2. Each node then *sweeps*: it deletes the obsolete revisions from its state in small steps.
    3. Deleted and overwritten records remain on disk as *dead* space. Once it accumulates, a thread makes LevelDB
       rewrite its tables. The old tables stay until the views that were open meanwhile are closed.

A compaction is proposed in three cases: when the state approaches its quota (an *early compaction*), when a write would
exceed the quota, and on the schedule set by `--auto-compaction-retention` (an *auto-compaction*).

Without `--auto-compaction-retention`, all history is kept until the state approaches its quota. The older half of the
history is then compacted repeatedly, until enough space is free.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import Final

import structlog

from raftkv._pb.kv_pb2 import CompactionRequest
from raftkv.common.unreadable import Unreadable
from raftkv.raft.room import Room
from raftkv.server.disk import revision_ages
from raftkv.server.disk.budget import reserve_bytes
from raftkv.server.disk.disk_alarm import DiskAlarm, Propose, ReadBarrier
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import NoRoom, RequestError, Stopping
from raftkv.server.load.limits import stored_results_max
from raftkv.server.settings.config import NodeConfig
from raftkv.server.settings.retention import AutoCompaction, parse_retention
from raftkv.server.tasks import Clock, NewExecutor, Spawn, to_thread_uncancellable
from raftkv.state.commands import CommandKind
from raftkv.state.keys import KEYS_BY_LEASE_PREFIX, LIVE_KEY_PREFIX
from raftkv.state.machine import StateMachine
from raftkv.state.results import Refusal, RefusalCode, Result
from raftkv.state.size import count_steps
from raftkv.storage import ballast
from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY, MERGE_EDGES_BYTES

NEAR_QUOTA: Final = 7 / 8
"""The fraction of the quota at which the leader starts to compact early, so that writes do not have to wait."""
EARLY_COMPACTION_STEP: Final = 1 / 32
"""The fraction of the quota that an early compaction frees. The next early compaction starts only after the state has
grown by the same amount again."""
REVISIONS_KEPT: Final = 1000
"""An early compaction keeps this many recent revisions, because running watches and transactions need them. These
revisions are compacted only if a write would otherwise be rejected."""
DEAD_MIN_BYTES: Final = 32 << 20
"""Dead space below this size is ignored, because the estimate of dead space can be too high by about this much. The
estimate includes the files in which LevelDB keeps its recent writes."""
LOW_BYTES: Final = 1 << 30
"""Free disk space counts as low below this amount or a third of the disk, whichever is smaller."""
LOW_SNAPSHOTS: Final = 2.25
"""It also counts as low if it has no room for this many snapshots. Receiving one takes twice its size."""
PART_BYTES_MAX: Final = 64 << 20
PART_BYTES_MIN: Final = 4 << 20
"""A defragmentation rewrites the state in parts, which are as large as the free space allows."""
LIVE_MARGIN_BYTES: Final = 8 << 20
"""A merge writes only live records, except for tombstones and for the tables at the ends of its range."""
RETURN_PAUSE_S: Final = 1.0
"""How long the space of a rewritten part may take to return, because a reader or `FilePins` has its old tables open."""
NO_ROOM_PAUSE_S: Final = 60.0
"""The longest pause after an automatic defragmentation has found no room."""
TABLE_CHECK_INTERVAL_S: Final = 1.0
"""How often the node checks whether LevelDB should rewrite its tables."""
REMEASURE_SHARE: Final = 0.001
"""The reported size of the state's files is measured again once this share of it has been written."""
CHECK_BYTES: Final = 2 << 20
"""A low disk is also checked after writes of this size, because a tenth of a second is enough to use up the reserve."""
CHANGES_PER_SWEEP_STEP: Final = 100
"""The number of key changes that one sweep step processes. A step blocks the event loop."""
MEASURE_PAUSE_S: Final = 0.002
"""The thread that measures the state pauses this long between steps, to let the event loop run."""


TOMBSTONES_MAX = 20_000
"""When this many keys are deleted at once, LevelDB compacts their tables."""


class SpaceManager:
    """Manages the quota and the disk space of one node. Use it only on the event loop."""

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
            room: is told how much of the disk is free.
            is_leader: returns whether this node is the leader.
            propose: takes (kind, payload, deadline), proposes that command, and waits until it is applied.
            read_barrier: takes a deadline, and waits until this node's state is current.
            submit_as_leader: proposes a command that is valid only during this node's current term as leader.
            spawn: starts background tasks.
        """
        self._storage = storage
        self.alarm = DiskAlarm(storage, room, is_leader, propose, read_barrier, spawn)
        self._is_leader = is_leader
        self._propose = propose
        self._submit_as_leader = submit_as_leader
        self._spawn = spawn
        self._clock = clock
        self._tick_s = config.tick_ms / 1000
        self._quota_bytes = config.quota_backend_bytes
        retention = parse_retention(config.auto_compaction_mode, config.auto_compaction_retention)
        self._auto_compaction = None
        if retention is not None:
            ages = revision_ages.load(storage.directory, storage.store.id, storage.machine.revision)
            self._auto_compaction = AutoCompaction(retention, self._clock(), ages)
        self._compaction_lock = asyncio.Lock()  # held by `make_room`
        self._next_table_check_at = 0.0  # monotonic time
        self._next_early_compaction_bytes = 0  # the state size at which the leader compacts early again
        self._dead_bytes_after_rewrite = 0  # the dead space that the last rewrite could not reclaim
        self._replaced_bytes = 0  # `StateStore.replaced_bytes` at the last check
        self._closed_readers = self._closed_oldest_readers = 0  # the state's counts at the last removal of those tables
        # The state machine whose size measurement was started last. Installing a snapshot replaces `storage.machine`.
        self._measured_machine: StateMachine | None = None
        self._executor = executor(1, "raftkv-space")
        self._is_auto_compacting = self._is_rewriting = self._is_resizing_ballast = self._is_removing = False
        self._defragment_lock = asyncio.Lock()
        self._closing = threading.Event()
        self._disk_bytes = storage.state.size_bytes()  # size of the state's files at the last check
        self._file_bytes = 0  # the same with the tables that are kept for readers; see `file_bytes`
        self._file_bytes_slack = 0.0  # what may still be written before `_file_bytes` is out of date
        self._deleted_keys = 0  # the state machine's count at the last `work`
        self._unchecked_bytes = 0  # written since the last check of the disk
        self.defragment_bytes_left = 0
        """An estimate of what the running defragmentation has yet to rewrite, or 0 if none runs."""
        self.disk_is_full = False
        """True if disk space is so low that a write might fail. A failed write terminates the node."""
        self.disk_is_low = False
        self.disk_free_bytes = 0
        self.disk_wanted_bytes = 0
        """The free space below which the disk counts as low."""

    def close(self) -> None:
        """Wait for the thread that measures the state, because LevelDB must not be closed while that thread reads.

        Call this after the node's tasks have ended.
        """
        self._closing.set()
        self._executor.shutdown(wait=True)

    def used_bytes(self) -> int:
        """Return the size of the state without dead space. If that size is unknown, return the size on disk."""
        machine = self._storage.machine
        return (machine.size.bytes if machine.size.known else self._disk_bytes) + self._overhead_bytes()

    def file_bytes(self) -> int:
        """Return the size of the state's files, as of at most a second ago.

        Measuring takes a system call for each table, and every client that connects asks for the status.
        """
        return self._file_bytes if self._file_bytes_slack > 0 else self._measure_files()

    def _measure_files(self) -> int:
        self._file_bytes = self._storage.state.size_bytes()
        self._file_bytes_slack = self._file_bytes * REMEASURE_SHARE
        return self._file_bytes

    def protected_share(self) -> float:
        """Return the fraction of the history's revisions that --auto-compaction-retention keeps from compaction."""
        if self._auto_compaction is None:
            return 0.0
        machine = self._storage.machine
        compactable = self._auto_compaction.compactable(self._clock(), machine.revision)
        return min(1.0, (machine.revision - compactable) / max(1, machine.revision - max(0, machine.compact_revision)))

    def _overhead_bytes(self) -> int:
        """Return what sessions, their stored results and leases add to the size of the keys."""
        machine = self._storage.machine
        # The leader soon ends sessions whose results exceed their share. Until then they must not raise the alarm.
        return machine.bookkeeping_bytes + min(machine.stored_result_bytes, stored_results_max(self._quota_bytes))

    def work(self) -> None:
        """Start any compaction, measurement or check that is due. Call this about ten times a second."""
        machine = self._storage.machine
        if not machine.size.known and self._measured_machine is not machine:
            self._measured_machine = machine
            self._start_measuring_size(machine)
        is_leader = self._is_leader()
        now = self._clock()
        if self._auto_compaction is not None and not self._is_auto_compacting:
            revision = self._auto_compaction.due_revision(now, machine.revision, is_leader=is_leader)
            if revision is not None:
                self._start_auto_compaction(self._auto_compaction, revision)
            if ages := self._auto_compaction.ages_to_save(now):
                self._executor.submit(revision_ages.save, self._storage.directory, self._storage.store.id, ages)
        if machine.deleted_keys - self._deleted_keys >= TOMBSTONES_MAX:
            self._spawn(self._drop_tombstones(), "drop-tombstones")
        self._deleted_keys = machine.deleted_keys
        size = machine.size
        if size.bytes < NEAR_QUOTA * self._quota_bytes:
            self._next_early_compaction_bytes = 0
        elif (
            is_leader
            and size.known
            and size.bytes >= self._next_early_compaction_bytes
            and not self._compaction_lock.locked()
        ):
            self._spawn(self._compact_early(), "make-room")
        with contextlib.suppress(OSError):  # if the directory has disappeared, the next write will report it
            self._check_disk(now)
            if now >= self._next_table_check_at:
                self._next_table_check_at = now + TABLE_CHECK_INTERVAL_S
                self._check_tables()
                self._check_ballast()

    def on_written(self, byte_count: int) -> None:
        """Record that entries of this size were applied."""
        self._unchecked_bytes += byte_count
        self._file_bytes_slack -= byte_count
        if self.disk_is_low and self._unchecked_bytes >= CHECK_BYTES:
            with contextlib.suppress(OSError):  # as in `work`
                self._check_disk(self._clock())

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
                if machine.is_sweep_stuck or (machine.damage and not machine.size.known):
                    break  # this node would see no gain, and drop the whole cluster's history
                if not machine.size.known:
                    await asyncio.sleep(MEASURE_PAUSE_S * 10)
                    continue
                revision = self._next_compaction_revision(machine, keep)
                if self.used_bytes() < limit or revision <= max(machine.compact_revision, 0):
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
        first, last = max(machine.compact_revision, 1), machine.revision - keep
        return (first + last + 1) // 2 if first < last else 0

    async def _finish_sweep(self) -> None:
        """Finish the sweep now instead of in the background, because a write is waiting for the space."""
        while self._storage.machine.sweeping:
            try:
                self._storage.machine.sweep(CHANGES_PER_SWEEP_STEP)
            except Exception as error:  # noqa: BLE001 - the state could not be written, or read
                self._storage.exit_fatal(error)
            await asyncio.sleep(self._tick_s if self._storage.machine.is_applying else 0)

    async def _compact_early(self) -> None:
        step_bytes = int(self._quota_bytes * EARLY_COMPACTION_STEP)
        try:
            await self.make_room(int(self._quota_bytes * NEAR_QUOTA) - step_bytes, REVISIONS_KEPT)
        except RequestError:
            return  # `work` tries again
        self._next_early_compaction_bytes = self.used_bytes() + step_bytes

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

    def _start_measuring_size(self, machine: StateMachine) -> None:
        """Measure the size of the state in a thread, by counting its bytes.

        A state normally records its own size, but older raftkv versions did not maintain that record.
        """
        view = machine.view()
        # `set_counted_size` stores the result, plus any growth of the state since `view` was taken.
        set_counted_size = machine.size.begin_count()

        def count() -> int | None:
            """Return the size, or None if the node closes or a snapshot replaces the state meanwhile."""
            try:
                steps = count_steps(view)  # a generator that yields between steps and returns the size
                while not self._closing.is_set() and self._storage.machine is machine:
                    try:
                        next(steps)
                    except StopIteration as stop:
                        size: int = stop.value
                        return size
                    self._closing.wait(MEASURE_PAUSE_S)
                return None
            finally:
                view.close()

        async def count_in_thread() -> None:
            try:
                size = await asyncio.wrap_future(self._executor.submit(count))
            except Unreadable:
                return  # the size stays unknown
            except Exception as error:  # noqa: BLE001 - the state could not be read
                self._storage.exit_fatal(error)
                return
            if size is not None:
                set_counted_size(size)

        self._spawn(count_in_thread(), "count-state")

    def _check_disk(self, now: float) -> None:
        budget, state = self._storage.budget, self._storage.state
        budget.long_reads.check(now, state.memtable_number)
        budget.check(now, state.replaced_bytes, state.due_merge_bytes)
        self._unchecked_bytes = 0
        self.alarm.update(now, self._disk_bytes)
        is_full, free_bytes, total_bytes = budget.is_full, budget.free_bytes, budget.total_bytes
        if is_full and not self.disk_is_full:
            structlog.get_logger().error(
                "disk_nearly_full",
                free=free_bytes,
                directory=str(self._storage.directory),
                detail="this node is rejecting writes",
                way_out="free some space on this disk; the node then resumes by itself",
            )
        self.disk_is_full, self.disk_free_bytes = is_full, free_bytes
        maintenance_bytes = reserve_bytes(total_bytes) + int(LOW_SNAPSHOTS * self._storage.snapshot_bytes())
        self.disk_wanted_bytes = max(min(LOW_BYTES, total_bytes // 3), maintenance_bytes)
        self.disk_is_low = free_bytes < self.disk_wanted_bytes

    def _check_ballast(self) -> None:
        """Start giving the ballast its size. It grows only if that leaves as much room again."""
        size_bytes, wanted_bytes = self._storage.ballast_bytes(self._file_bytes)
        is_due = size_bytes != wanted_bytes and not self._is_resizing_ballast
        if is_due and (wanted_bytes < size_bytes or self._storage.budget.room() >= 2 * (wanted_bytes - size_bytes)):
            self._is_resizing_ballast = True
            self._spawn(self._resize_ballast(wanted_bytes), "ballast")

    async def _resize_ballast(self, size_bytes: int) -> None:
        with contextlib.suppress(OSError):  # the next check tries again
            await to_thread_uncancellable(ballast.resize, self._storage.directory, size_bytes)
        self._is_resizing_ballast = False

    def _check_tables(self) -> None:
        """Start removing the tables that readers have left, and rewriting the others if they have enough dead space."""
        state, machine = self._storage.state, self._storage.machine
        # Without a reader now or since the last removal, there can only be the tables of a running merge.
        has_closed = state.closed_readers != self._closed_readers
        replaced_bytes = state.replaced_bytes() if state.has_readers or has_closed else 0
        is_settled, self._replaced_bytes = replaced_bytes == self._replaced_bytes, replaced_bytes
        self._disk_bytes = self._measure_files() - replaced_bytes
        # A removal flushes the memtable early. While writes go on, LevelDB's own next flush does the job for free.
        is_due = self.disk_is_low or (is_settled and state.closed_oldest_readers != self._closed_oldest_readers)
        if has_closed and not replaced_bytes:
            self._closed_readers, self._closed_oldest_readers = state.closed_readers, state.closed_oldest_readers
        elif has_closed and is_due and not self._is_removing:
            self._is_removing = True
            self._spawn(self._remove_replaced(), "remove-replaced-tables")
        if self._is_rewriting or machine.sweeping or not machine.size.known:
            return
        dead_bytes = self._disk_bytes - machine.size.bytes
        allowed_bytes = 0 if self.disk_is_full else self._quota_bytes // 8
        if dead_bytes - self._dead_bytes_after_rewrite > max(DEAD_MIN_BYTES, allowed_bytes):
            self._is_rewriting = True
            self._spawn(self._rewrite_tables(), "rewrite-tables")

    async def _remove_replaced(self) -> None:
        state, budget = self._storage.state, self._storage.budget
        try:
            # Not a reservation, which would hold back the alarm for as long as reads keep ending.
            if budget.room(makes_room=True) >= state.flush_bytes():
                self._closed_readers, self._closed_oldest_readers = state.closed_readers, state.closed_oldest_readers
                await to_thread_uncancellable(state.remove_replaced)
        except OSError:
            pass  # if the directory has disappeared, the next write will report it
        except Exception as error:  # noqa: BLE001 - the state could not be written
            self._storage.exit_fatal(error)
        finally:
            self._is_removing = False

    async def _drop_tombstones(self) -> None:
        """Have LevelDB forget the keys of a large delete. Until then, every read next to them steps over all."""
        state, prefixes = self._storage.state, (LIVE_KEY_PREFIX, KEYS_BY_LEASE_PREFIX)
        try:
            async with self._reserve_for_merge(state.prefix_merge_bytes(prefixes)):
                await to_thread_uncancellable(state.compact_prefixes, prefixes)
        except NoRoom:
            pass  # LevelDB drops them in its own time
        except Exception as error:  # noqa: BLE001 - the state could not be written
            self._storage.exit_fatal(error)

    async def _rewrite_tables(self) -> None:
        storage = self._storage
        try:
            await self.defragment(is_urgent=self.disk_is_low)
            current_bytes = storage.state.size_bytes() - storage.state.replaced_bytes()
            self._dead_bytes_after_rewrite = max(0, current_bytes - storage.machine.size.bytes)
        except NoRoom as error:
            structlog.get_logger().warning("defragmentation_postponed", reason=str(error))
            await self._wait_for_more_room()
        except Unreadable:
            await asyncio.sleep(NO_ROOM_PAUSE_S)  # a snapshot may replace the state
        except Stopping:
            pass
        except Exception as error:  # noqa: BLE001 - the state could not be written
            storage.exit_fatal(error)
        finally:
            self._is_rewriting = False

    async def _wait_for_more_room(self) -> None:
        """A backup that ends returns its space, and dead space must not fill that before the next attempt."""
        budget, retry_at = self._storage.budget, self._clock() + NO_ROOM_PAUSE_S
        with contextlib.suppress(OSError):  # as in `work`
            least_bytes = budget.room(makes_room=True)
            while self._clock() < retry_at and (room := budget.room(makes_room=True)) < least_bytes + MERGE_EDGES_BYTES:
                least_bytes = min(least_bytes, room)
                await asyncio.sleep(RETURN_PAUSE_S)

    async def defragment(self, *, is_urgent: bool = True) -> None:
        """Rewrite the state's LevelDB tables to reclaim their dead space. As in etcd, this outlasts its caller.

        Unless `is_urgent`, a running scrub goes on, and the space returns when it ends.

        Raises:
            NoRoom: even the smallest part does not fit. The space of the parts before it was reclaimed.
            Unreadable: the state is damaged.
            Stopping: the node stops.
        """
        failures: list[Exception] = []

        async def run() -> None:
            try:
                async with self._defragment_lock:
                    await self._rewrite_in_parts(is_urgent)
            except (NoRoom, Unreadable) as error:
                failures.append(error)
            except Exception as error:  # noqa: BLE001 - the state could not be written
                self._storage.exit_fatal(error)
            finally:
                self.defragment_bytes_left = 0

        task = self._spawn(run(), "defragment")
        await asyncio.wait((task,))
        self._file_bytes_slack = 0
        if task.cancelled():
            raise Stopping
        if failures:
            raise failures[0]

    async def _rewrite_in_parts(self, is_urgent: bool) -> None:
        storage, start = self._storage, b""
        while storage.machine.sweeping:  # noqa: ASYNC110 - no event marks the end of a sweep
            await asyncio.sleep(self._tick_s)
        may_wait = storage.state.has_readers  # most end soon, or are about to give way
        self.defragment_bytes_left = max(1, storage.state.size_bytes())
        while start != AFTER_EVERY_KEY:
            if is_urgent and storage.budget.long_reads.has_scrub:
                storage.budget.long_reads.end_scrub()
                may_wait = True  # its view closes a moment later
            state, room = storage.state, storage.budget.room(makes_room=True)
            part_bytes = max(PART_BYTES_MIN, min(PART_BYTES_MAX, (room - MERGE_EDGES_BYTES) // 2))
            stop, merge_bytes = await to_thread_uncancellable(state.next_part, start, part_bytes)
            try:
                async with self._reserve_for_merge(merge_bytes):
                    await to_thread_uncancellable(state.compact, start, stop)  # LevelDB's term; it drops no history
                start, may_wait = stop, True
                self.defragment_bytes_left = max(1, self.defragment_bytes_left - part_bytes)
            except NoRoom:
                if not may_wait:
                    raise
                may_wait = False
                await asyncio.sleep(RETURN_PAUSE_S)
                await self._remove_replaced()

    def _reserve_for_merge(self, merge_bytes: int) -> contextlib.AbstractAsyncContextManager[None]:
        storage = self._storage
        merge_bytes = min(merge_bytes, storage.snapshot_bytes() + LIVE_MARGIN_BYTES)
        if storage.state.has_readers and storage.budget.is_full:
            merge_bytes *= 2  # the input of one level stays while the next is merged, and no reserve is left for that
        return storage.budget.reserve("defragmenting", merge_bytes, makes_room=True)
