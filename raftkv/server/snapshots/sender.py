"""Sends snapshots to followers that need log entries which are already compacted.

    view of the state -> spool file -> the blocks that the receiver lacks

`transfer` describes the protocol. After a break, the next transfer sends only what has not arrived yet, even if either
side has restarted or another node sends. The spool file is kept and sent again until the log is compacted past it.
"""

from __future__ import annotations

import asyncio
import time
from typing import Protocol

import structlog

from raftkv.raft.core import Raft
from raftkv.raft.types import Index, NodeId, SnapshotMeta, Term
from raftkv.rpc.call import CallStatus
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.peers.links import DIAL_S, SNAPSHOT_PATH, Peers
from raftkv.server.snapshots.transfer import OutgoingTransfer
from raftkv.server.snapshots.worker_process import WorkerFailed, WorkerProcess
from raftkv.server.tasks import Spawn, in_stoppable_thread, in_thread
from raftkv.state.keys import STATE_KEY
from raftkv.storage.data_dir import COPY_NAME
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots import SnapshotFile, SnapshotSpool
from raftkv.storage.state_copy import StateCopy


class OnSent(Protocol):
    """Called when a transfer has ended: with the snapshot's index, and whether the peer has built a state from it."""

    def __call__(self, peer: NodeId, index: Index, ok: bool) -> None: ...


class SpooledBackup:
    """A snapshot for a client to keep; see `node_api.SpooledSnapshot`."""

    def __init__(self, file: SnapshotFile) -> None:
        self._file = file
        self.size_bytes = file.size

    def read(self, offset: int, length: int) -> bytes:
        """Exactly these bytes."""
        return self._file.read(offset, length).data

    def close(self) -> None:
        """Do nothing: the spool decides how long the file is kept."""


class SnapshotSender:
    """Sends the snapshots that consensus asks for, at most one to each peer at a time."""

    def __init__(self, storage: NodeStorage, raft: Raft, peers: Peers, spawn: Spawn, on_sent: OnSent) -> None:
        """
        Args:
            storage: this node's state and log.
            raft: says how far the logs of the followers reach.
            peers: says where the followers listen.
            spawn: starts a task for each transfer.
            on_sent: gets the result of each transfer.
        """
        self._storage = storage
        self._raft = raft
        self._peers = peers
        self._spawn = spawn
        self._on_sent = on_sent
        self._sending: set[NodeId] = set()  # peers to which a transfer is running
        self._catching_up: dict[NodeId, Index] = {}
        """For each follower that gets a snapshot or catches up after one, the index up to which it needs no log
        entries: the snapshot has them, or the follower does."""
        self._spool = SnapshotSpool(storage.directory / "snapshots")
        self._spool_lock = asyncio.Lock()

    def start(self, peer: NodeId, index: Index) -> None:
        """Start to send `peer` a snapshot at `index` or later, unless a transfer is running."""
        if peer not in self._sending:
            self._sending.add(peer)
            self._catching_up[peer] = index
            self._spawn(self._send(peer, index, self._raft.term), f"snapshot-{peer:x}")

    def compactable_to(self, target: Index) -> Index | None:
        """The index up to which the log may be compacted, so that followers find the entries they need.

        Only followers that get a snapshot, or catch up after one, matter here.

        Args:
            target: the index up to which the log would otherwise be compacted. A follower that has reached it has
                caught up.
        Returns:
            None if no follower gets a snapshot or catches up after one.
        """
        status = self._raft.status()
        for peer, index in list(self._catching_up.items()):
            progress = status.progress.get(peer)
            if progress is not None:
                self._catching_up[peer] = index = max(index, progress.match)
            if peer not in self._sending and (index >= target or progress is None or not progress.active):
                del self._catching_up[peer]
        return min(self._catching_up.values(), default=None)

    async def backup(self) -> SpooledBackup:
        """A copy of the present state, for a client."""
        return SpooledBackup(await self._snapshot_file(self._storage.machine.applied_index))

    async def _snapshot_file(self, index: Index) -> SnapshotFile:
        """A file with the state as of `index` or later: the one in the spool, or a new one."""
        storage = self._storage
        async with self._spool_lock:
            file = self._spool.latest()
            if file is not None and file.meta.index >= max(index, storage.log.first_index() - 1):
                return file
            try:
                return await self._write_in_worker()
            except WorkerFailed as fault:
                structlog.get_logger().warning("snapshot_written_here", reason=str(fault))
            meta, view = self._current_meta(), storage.state.view()
            try:
                return await in_thread(self._spool.create, view, meta)
            finally:
                view.close()

    async def _write_in_worker(self) -> SnapshotFile:
        """Have a worker process write the state as of now, from a copy."""
        state, meta = self._storage.state, self._current_meta()
        mark = (STATE_KEY, state.get(STATE_KEY) or b"")  # proves that the copy is as of `meta`
        try:
            copy = StateCopy(state, self._storage.directory / COPY_NAME)
        except OSError as error:
            raise WorkerFailed(str(error)) from error
        worker = WorkerProcess()
        try:  # if this task is cancelled, `worker.end` stops the thread
            return await in_stoppable_thread(
                worker.end, self._spool.create_with, meta, lambda path: worker.write(copy, mark, path, meta)
            )
        finally:
            await in_thread(copy.close)

    def _current_meta(self) -> SnapshotMeta:
        machine = self._storage.machine
        return SnapshotMeta(machine.applied_index, machine.applied_term, self._raft.conf_at(machine.applied_index))

    async def _send(self, peer: NodeId, index: Index, term: Term) -> None:
        log = structlog.get_logger().bind(peer=f"{peer:x}")
        sent, ok = index, False  # `sent` is the index of the snapshot
        try:
            file = await self._snapshot_file(index)
            sent = self._catching_up[peer] = file.meta.index
            began = time.monotonic()
            log.info("snapshot_sending", index=sent, bytes=file.size)
            sent_bytes = await self._transfer(peer, file, term)
            ok = True
            seconds = round(time.monotonic() - began, 3)
            log.info("snapshot_sent", index=sent, bytes=file.size, sent_bytes=sent_bytes, seconds=seconds)
        except (CallStatus, SnapshotFailed, OSError) as fault:
            reason = fault.reason if isinstance(fault, CallStatus) else str(fault)
            log.warning("snapshot_failed", index=sent, reason=reason or type(fault).__name__)
        finally:
            self._sending.discard(peer)
            self._on_sent(peer, sent, ok)

    async def _transfer(self, peer: NodeId, file: SnapshotFile, term: Term) -> int:
        """Send the file. Returns how many bytes were sent, which are fewer if the peer has some of its blocks."""
        address = self._peers.address(peer)
        if address is None:
            raise SnapshotFailed("the peer is no member any more")
        connection = await self._peers.dial(address, DIAL_S)
        try:
            sending = OutgoingTransfer(connection.open(SNAPSHOT_PATH, self._peers.metadata(peer)), file)
            await sending.run(term)
            return sending.sent_bytes
        finally:
            connection.abort("the transfer has ended")
