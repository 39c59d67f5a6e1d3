"""Sends snapshots to followers that need entries which have been compacted out of the log.

The state is first written to a snapshot file in the *spool*, a directory that caches the latest snapshot. That file is
shared by concurrent transfers. It is deleted when the last transfer succeeds, and kept for a while for a retry if the
last transfer fails.

Only the parts of the file that the receiver lacks are sent; the `transfer` module describes the protocol. An
interrupted transfer therefore resumes where it stopped, even after a restart or with a different sender.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Protocol

import structlog

from raftkv.common.unreadable import Unreadable
from raftkv.raft.core import Raft
from raftkv.raft.types import Index, NodeId, SnapshotMeta, Term
from raftkv.rpc.call import CallStatus
from raftkv.server.disk.damage import note_damage
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import NoRoom
from raftkv.server.peers.links import DIAL_TIMEOUT_S, SNAPSHOT_PATH, Peers
from raftkv.server.snapshots.checked import CheckedRecords
from raftkv.server.snapshots.sources import StoppableRecords, copy_bytes, copy_of_state, current_meta
from raftkv.server.snapshots.transfer import NO_ROOM_PAUSE_S, OutgoingTransfer
from raftkv.server.snapshots.worker_process import WorkerFailed, WorkerProcess
from raftkv.server.tasks import Clock, Spawn, in_stoppable_thread, to_thread_uncancellable
from raftkv.state.integrity.consistency import StateInconsistent
from raftkv.storage.data_dir import COPY_NAME
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.files import SnapshotFile, SnapshotSpool

_PURPOSE = "sending a snapshot"


class OnSent(Protocol):
    """Called after a transfer. `index` is the snapshot's index. `ok` is whether the peer built a state from it."""

    def __call__(self, peer: NodeId, index: Index, ok: bool) -> None: ...


class SnapshotSender:
    """Sends the snapshots that Raft requests. At most one transfer per peer runs at a time."""

    def __init__(
        self, storage: NodeStorage, raft: Raft, peers: Peers, spawn: Spawn, on_sent: OnSent, clock: Clock
    ) -> None:
        """
        Args:
            storage: this node's state machine (`machine`), its database (`state`) and the log.
            raft: provides the replication progress of the followers.
            peers: provides the addresses of the followers.
            spawn: starts a task for each transfer.
            on_sent: called with the result of each transfer.
        """
        self._storage = storage
        self._raft = raft
        self._peers = peers
        self._spawn = spawn
        self._on_sent = on_sent
        self._clock = clock
        self._peers_in_transfer: set[NodeId] = set()
        self._catch_up_indexes: dict[NodeId, Index] = {}
        """Maps each follower that is receiving a snapshot, or catching up afterwards, to a log index. The follower
        still needs the entries after that index."""
        self._spool = self._open_spool()
        self._spool_lock = asyncio.Lock()

    def _open_spool(self) -> SnapshotSpool:
        return SnapshotSpool(self._storage.directory / "snapshots")

    def start(self, peer: NodeId, index: Index) -> None:
        """Start sending `peer` a snapshot at `index` or later, unless a transfer to that peer is already running."""
        if peer not in self._peers_in_transfer:
            self._peers_in_transfer.add(peer)
            self._catch_up_indexes[peer] = index
            self._spawn(self._send(peer, index, self._raft.term), f"snapshot-{peer:x}")

    def compactable_to(self, target: Index) -> Index | None:
        """Return how far the log can be compacted without removing entries that a recovering follower needs.

        A follower is recovering while it receives a snapshot, and until it has caught up afterwards.

        Args:
            target: the planned compaction index. A follower that reaches this index has caught up.
        Returns:
            The index, or None if no follower is recovering.
        """
        status = self._raft.status()
        for peer, index in list(self._catch_up_indexes.items()):
            progress = status.progress.get(peer)
            if progress is not None:
                self._catch_up_indexes[peer] = index = max(index, progress.match)
            # A follower is `active` if it has responded within the last election timeout.
            is_waiting = progress is not None and progress.active and not progress.is_left_out and index < target
            if peer not in self._peers_in_transfer and not is_waiting:
                del self._catch_up_indexes[peer]
        return min(self._catch_up_indexes.values(), default=None)

    async def _snapshot_file(self, index: Index) -> SnapshotFile:
        """Return a snapshot file at `index` or later. Reuse the spooled file if it is recent enough and intact."""
        storage = self._storage
        async with self._spool_lock:
            file = self._spool.latest()
            if file is not None and file.meta.index >= max(index, storage.log.first_index() - 1):
                try:
                    await to_thread_uncancellable(file.verify)
                except SnapshotFailed as error:
                    structlog.get_logger().warning("snapshot_damaged", reason=str(error))
                    self._spool.discard()
                else:
                    return file
            # Delete the outdated snapshot file first, so that its disk space is available for the new file.
            self._spool.discard()
            file_bytes = storage.snapshot_bytes()
            if storage.budget.room() >= (with_copy_bytes := file_bytes + copy_bytes(storage)):
                try:
                    async with storage.budget.reserve(_PURPOSE, with_copy_bytes):
                        return await self._write_in_worker()
                except WorkerFailed as error:
                    structlog.get_logger().warning("snapshot_written_here", reason=str(error))
            async with storage.budget.reserve(_PURPOSE, file_bytes, may_borrow=True):
                with contextlib.closing(storage.machine.view()) as view:
                    records = StoppableRecords(view)
                    return await in_stoppable_thread(
                        records.stop, self._spool.create, CheckedRecords(records), self._current_meta()
                    )

    async def _write_in_worker(self) -> SnapshotFile:
        """Copy the current state, and let a worker process write a snapshot file from the copy."""
        async with copy_of_state(self._storage, COPY_NAME) as (copy, header_record):
            meta = self._current_meta()
            worker = WorkerProcess()
            # In a thread, `create_with` calls the lambda to write the file, and adds the file to the spool. If this
            # task is cancelled, `worker.cancel` kills the worker to unblock the thread.
            return await in_stoppable_thread(
                worker.cancel,
                self._spool.create_with,
                meta,
                lambda path: worker.write(copy, header_record, path, meta),
            )

    def _current_meta(self) -> SnapshotMeta:
        return current_meta(self._storage, self._raft)

    async def _send(self, peer: NodeId, index: Index, term: Term) -> None:
        log = structlog.get_logger().bind(peer=f"{peer:x}")
        snapshot_index = index
        ok = False
        budget = self._storage.budget
        budget.resume(self._spool.discard)
        machine = self._storage.machine
        try:
            if machine.soundness.is_unsound or machine.soundness.is_disputed:
                # Pause before failing, because Raft would request another snapshot at once.
                await asyncio.sleep(NO_ROOM_PAUSE_S)
                raise SnapshotFailed("this node's data may be wrong, so it is not copied; run `raftkv doctor`")
            file = await self._snapshot_file(index)
            snapshot_index = self._catch_up_indexes[peer] = file.meta.index
            started_at = self._clock()
            log.info("snapshot_sending", index=snapshot_index, bytes=file.size)
            # The snapshot file already exists, so no more bytes are reserved. The empty reservation lets the disk
            # budget preempt the transfer if the disk fills up.
            async with budget.reserve(_PURPOSE, 0, may_borrow=True):
                sent_bytes = await self._transfer(peer, file, term)
            ok = True
            seconds = round(self._clock() - started_at, 3)
            log.info("snapshot_sent", index=snapshot_index, bytes=file.size, sent_bytes=sent_bytes, seconds=seconds)
        except (CallStatus, SnapshotFailed, OSError) as error:
            reason = error.reason if isinstance(error, CallStatus) else str(error)
            log.warning("snapshot_failed", index=snapshot_index, reason=reason or type(error).__name__)
        except StateInconsistent as error:
            note_damage(machine, str(error))
        except Unreadable:
            log.warning("snapshot_failed", index=snapshot_index, reason=machine.soundness.damage)
        except NoRoom as error:
            log.warning("snapshot_failed", index=snapshot_index, reason=str(error))
            self._raft.room.cannot_send_snapshot()
            if not self._spool_lock.locked():
                self._spool.discard()
            await asyncio.sleep(NO_ROOM_PAUSE_S)
        finally:
            self._peers_in_transfer.discard(peer)
            if not self._peers_in_transfer:
                if ok:
                    self._spool.discard()
                elif self._spool.latest() is not None:
                    budget.keep_for_retry(self._spool.discard)
            self._on_sent(peer, snapshot_index, ok)

    async def _transfer(self, peer: NodeId, file: SnapshotFile, term: Term) -> int:
        """Send the parts of the file that the peer lacks, and return the number of bytes sent."""
        address = self._peers.address(peer)
        if address is None:
            raise SnapshotFailed("the peer is no longer a member")
        connection = await self._peers.dial(address, DIAL_TIMEOUT_S)
        try:
            # `SNAPSHOT_PATH` names the gRPC method that receives snapshots.
            call = connection.open(SNAPSHOT_PATH, self._peers.metadata(peer, with_snapshot=True))
            transfer = OutgoingTransfer(call, file)
            await transfer.run(term)
            return transfer.sent_bytes
        finally:
            connection.abort("the transfer has ended")
