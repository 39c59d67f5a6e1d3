"""Sends snapshots to followers that need entries which have been compacted out of the log.

The state is first written to a snapshot file in the *spool*, a directory that caches the latest snapshot. That file
is reused for later transfers until the log has been compacted past its index.

Only the parts of the file that the receiver lacks are sent; the `transfer` module describes the protocol. An
interrupted transfer therefore resumes where it stopped, even after a restart or with a different sender.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import tempfile
from typing import Protocol

import structlog

from raftkv.raft.core import Raft
from raftkv.raft.types import Index, NodeId, SnapshotMeta, Term
from raftkv.rpc.call import CallStatus
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import NoBackup
from raftkv.server.peers.links import DIAL_TIMEOUT_S, SNAPSHOT_PATH, Peers
from raftkv.server.snapshots.portable import write_portable
from raftkv.server.snapshots.transfer import OutgoingTransfer
from raftkv.server.snapshots.worker_process import WorkerFailed, WorkerProcess
from raftkv.server.tasks import Clock, Spawn, in_stoppable_thread, to_thread_uncancellable
from raftkv.state.keys import STATE_KEY
from raftkv.storage.data_dir import COPY_NAME
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.files import SnapshotFile, SnapshotSpool
from raftkv.storage.snapshots.large_files import close_gradually
from raftkv.storage.snapshots.received_file import check_space
from raftkv.storage.snapshots.state_copy import StateCopy


class OnSent(Protocol):
    """Called after a transfer. `index` is the snapshot's index. `ok` is whether the peer built a state from it."""

    def __call__(self, peer: NodeId, index: Index, ok: bool) -> None: ...


class SpooledBackup:
    """A snapshot file that a client downloads as a backup."""

    def __init__(self, file: SnapshotFile) -> None:
        self._read_next = file.read_verified()
        self.size_bytes = file.size

    def read(self, offset: int, length: int) -> bytes:
        """Return the next `length` bytes. A backup is read in order, so they start at `offset`."""
        try:
            return self._read_next(length)
        except SnapshotFailed as error:
            raise NoBackup("this node's snapshot file is damaged; save the backup again") from error

    def close(self) -> None:
        """Do nothing: the spool decides how long the file is kept."""


class PortableFile:
    """Like `SpooledBackup`, in etcd's format. The file has no name, so not even a crash leaves it behind."""

    def __init__(self, descriptor: int, size: int, digest: str) -> None:
        self._descriptor = descriptor
        self._expected_digest = digest
        self._digest = hashlib.sha256()
        self.size_bytes = size

    def read(self, offset: int, length: int) -> bytes:
        """Return the next `length` bytes, which start at `offset`."""
        try:
            data = os.pread(self._descriptor, length, offset)
        except OSError as error:
            raise NoBackup(f"this node cannot read its snapshot file: {error}") from error
        self._digest.update(data)
        if offset + length == self.size_bytes and self._digest.hexdigest() != self._expected_digest:
            raise NoBackup("this node's snapshot file is damaged; save the backup again")
        return data

    def close(self) -> None:
        """Free the file's space."""
        close_gradually(self._descriptor)


APPLY_POLL_S = 0.005
APPLY_POLLS = 200
"""How long a new snapshot waits for a moment between two batches of entries, in which the files can be copied."""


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
        self._conversion_lock = asyncio.Lock()  # one worker at a time, which also keeps the check of space valid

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
            if peer not in self._peers_in_transfer and (index >= target or progress is None or not progress.active):
                del self._catch_up_indexes[peer]
        return min(self._catch_up_indexes.values(), default=None)

    async def backup(self, *, portable: bool = False) -> SpooledBackup | PortableFile:
        """Return a snapshot of the current state, for a client's backup. A `portable` one is in etcd's format."""
        if not self._storage.machine.applied_index:
            raise NoBackup("this node has no data yet; save the backup from another node")
        file = await self._snapshot_file(self._storage.machine.applied_index)
        if not portable:
            return SpooledBackup(file)
        try:
            async with self._conversion_lock:
                return await self._convert(file)
        except (SnapshotFailed, OSError) as error:
            raise NoBackup(f"this node cannot write a backup in etcd's format: {error}") from error

    async def _convert(self, file: SnapshotFile) -> PortableFile:
        check_space(self._storage.directory, file.size, received_bytes=0)  # for twice the snapshot's size
        with tempfile.TemporaryFile(dir=self._storage.directory) as unnamed:
            target = os.dup(unnamed.fileno())
        try:
            worker = WorkerProcess()
            try:
                written = await in_stoppable_thread(worker.cancel, worker.write_portable, file.fileno(), target)
            except WorkerFailed as error:
                structlog.get_logger().warning("snapshot_written_here", reason=str(error))
                written = await to_thread_uncancellable(write_portable, file.fileno(), target)
            return PortableFile(target, **written)
        except BaseException:
            close_gradually(target)
            raise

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
            for _ in range(APPLY_POLLS):
                if storage.machine.is_applying:
                    await asyncio.sleep(APPLY_POLL_S)
            try:
                return await self._write_in_worker()
            except WorkerFailed as error:
                # Fall back to writing the file here, in a thread of this process.
                structlog.get_logger().warning("snapshot_written_here", reason=str(error))
            meta, view = self._current_meta(), storage.machine.view()  # a point-in-time view
            try:
                return await to_thread_uncancellable(self._spool.create, view, meta)
            finally:
                view.close()

    async def _write_in_worker(self) -> SnapshotFile:
        """Copy the current state, and let a worker process write a snapshot file from the copy.

        If a thread of this process wrote the file, it would hold the GIL and delay requests.
        """
        if self._storage.machine.is_applying:
            raise WorkerFailed("the state's files may hold a part of a large command")
        state, meta = self._storage.state, self._current_meta()
        # `STATE_KEY` is the key of the state's header record, which changes with every write. The worker uses that
        # record to check that the copy is at `meta.index`.
        header_record = (STATE_KEY, state.get(STATE_KEY) or b"")
        try:
            copy = StateCopy(state, self._storage.directory / COPY_NAME)  # a temporary subdirectory
        except OSError as error:
            raise WorkerFailed(str(error)) from error
        worker = WorkerProcess()
        # In a thread, `create_with` calls the lambda to write the file, and adds the file to the spool. If this task is
        # cancelled, `worker.cancel` kills the worker to unblock the thread.
        try:
            return await in_stoppable_thread(
                worker.cancel,
                self._spool.create_with,
                meta,
                lambda path: worker.write(copy, header_record, path, meta),
            )
        finally:
            await to_thread_uncancellable(copy.close)

    def _current_meta(self) -> SnapshotMeta:
        machine = self._storage.machine
        return SnapshotMeta(machine.applied_index, machine.applied_term, self._raft.conf_at(machine.applied_index))

    async def _send(self, peer: NodeId, index: Index, term: Term) -> None:
        log = structlog.get_logger().bind(peer=f"{peer:x}")
        snapshot_index, ok = index, False
        try:
            file = await self._snapshot_file(index)
            snapshot_index = self._catch_up_indexes[peer] = file.meta.index
            started_at = self._clock()
            log.info("snapshot_sending", index=snapshot_index, bytes=file.size)
            sent_bytes = await self._transfer(peer, file, term)
            ok = True
            seconds = round(self._clock() - started_at, 3)
            log.info("snapshot_sent", index=snapshot_index, bytes=file.size, sent_bytes=sent_bytes, seconds=seconds)
        except (CallStatus, SnapshotFailed, OSError) as error:  # `CallStatus` is a gRPC error
            reason = error.reason if isinstance(error, CallStatus) else str(error)
            log.warning("snapshot_failed", index=snapshot_index, reason=reason or type(error).__name__)
        finally:
            self._peers_in_transfer.discard(peer)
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
