"""Receives snapshots from a leader.

A snapshot is divided into blocks of key-value pairs. The leader sends only the blocks that this node does not already
have. The receiver combines them with the unchanged blocks of its current state to build a new *state directory*: a
subdirectory of the data directory that holds the state machine's database.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Protocol

import structlog

from raftkv._pb import raft_pb2
from raftkv.common.user_text import escape_surrogates
from raftkv.raft.core import Raft
from raftkv.raft.types import NodeId, SnapshotMeta, Term
from raftkv.rpc.call import Call
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import NoRoom
from raftkv.server.peers import codec
from raftkv.server.snapshots.transfer import NO_ROOM_PAUSE_S, acknowledge, receive, sending_keepalives
from raftkv.server.snapshots.worker_process import WorkerProcess
from raftkv.server.tasks import in_stoppable_thread, to_thread_uncancellable
from raftkv.storage import ballast
from raftkv.storage.errors import NodeFatal, SnapshotFailed
from raftkv.storage.set_aside import close_evidence, open_evidence
from raftkv.storage.snapshots.assembly import LocalRecords
from raftkv.storage.snapshots.received_file import received_bytes, received_files, remove_received


class OnReceived(Protocol):
    """Called when a snapshot is complete and verified.

    `term` is the sender's term, or this node's if that is higher. `state_name` is the name of the new state directory.
    """

    def __call__(self, sender: NodeId, term: Term, meta: SnapshotMeta, state_name: str) -> None: ...


class SnapshotReceiver:
    """Implements the gRPC method `Peer.Snapshot`. Only one transfer runs at a time."""

    def __init__(
        self, check_caller: Callable[[Call], NodeId], storage: NodeStorage, raft: Raft, on_received: OnReceived
    ) -> None:
        """
        Args:
            check_caller: returns the caller's id, or raises a gRPC error if the caller is not a member.
            storage: this node's state and data directory.
            raft: provides this node's current term.
            on_received: called for each complete snapshot.
        """
        self._check_caller = check_caller
        self._storage = storage
        self._raft = raft
        self._on_received = on_received
        # This lock is held while a snapshot arrives and while a state is built from it.
        self._lock = asyncio.Lock()
        # The task of the current transfer, which is cancelled if a new transfer starts.
        self._cancellable_transfer: asyncio.Task[object] | None = None
        # If the previous process exited during a transfer, keep the received files for a while so that a retry can use
        # them.
        self._keep_for_retry()

    def _keep_for_retry(self) -> None:
        if received_files(self._storage.directory):
            self._storage.budget.keep_for_retry(self._remove_received)

    def _remove_received(self) -> None:
        remove_received(self._storage.directory)

    async def snapshot(self, call: Call) -> None:
        """Receive one snapshot. Cancel any earlier transfer that is still receiving data."""
        sender = self._check_caller(call)
        call.send_response_headers()
        message = await call.read()
        if message is None:
            return
        # The first chunk describes the snapshot, and has no data.
        header = raft_pb2.SnapshotChunk.FromString(message)
        async with sending_keepalives(call):
            if self._cancellable_transfer is not None:
                # The sender of the earlier transfer has disconnected, or is no longer the leader.
                self._cancellable_transfer.cancel()
            self._cancellable_transfer = asyncio.current_task()
            async with self._lock:
                budget = self._storage.budget
                total_bytes = header.total_bytes
                budget.resume(self._remove_received)
                try:
                    # Space is needed for both the received file and the state that is built from it, because not every
                    # file system can free the parts of the file that have already been read.
                    needed_bytes = 2 * total_bytes - min(total_bytes, received_bytes(self._storage.directory))
                    # Delete the ballast file, which only reserves disk space, if that lets this follower receive the
                    # snapshot. The freed space may take a moment to show as free, so then reserve only the space that
                    # was free before.
                    missing_bytes = needed_bytes - budget.room(may_borrow=True)
                    if ballast.release_for(self._storage.directory, missing_bytes):
                        needed_bytes -= missing_bytes
                    async with budget.reserve("receiving a snapshot", needed_bytes, may_borrow=True):
                        await self._receive(sender, header, call)
                except NoRoom as error:
                    structlog.get_logger().warning("snapshot_refused", reason=str(error))
                    self._remove_received()
                    await asyncio.sleep(NO_ROOM_PAUSE_S)
                    acknowledge(call, raft_pb2.SnapshotAck(error=str(error)))
                except SnapshotFailed as error:
                    acknowledge(call, raft_pb2.SnapshotAck(error=escape_surrogates(str(error))))
                except NodeFatal as error:
                    # This node can no longer trust its disk.
                    self._storage.exit_fatal(error)
                finally:
                    self._keep_for_retry()

    async def _receive(self, sender: NodeId, header: raft_pb2.SnapshotChunk, call: Call) -> None:
        storage = self._storage
        # A corrupt node restarts with an empty state, whose applied index is 0. It keeps the corrupt state as
        # *evidence* for investigation. Most blocks of the corrupt state are still correct, so reuse them.
        # `open_evidence` returns None if there is no evidence.
        corrupt_state = (
            None if storage.machine.applied_index else await to_thread_uncancellable(open_evidence, storage.directory)
        )
        try:
            records = LocalRecords(corrupt_state or storage.state)
            # This view is never read. It only keeps the current state's database open, in case an earlier snapshot
            # replaces that state during the transfer.
            with contextlib.closing(storage.state.view()):
                snapshot = await receive(call, header, storage.directory, records)
        finally:
            if corrupt_state is not None:
                close_evidence(corrupt_state)
        if snapshot is None:
            return
        if self._cancellable_transfer is asyncio.current_task():
            # All data has arrived, so a new transfer must wait instead of cancelling this task.
            self._cancellable_transfer = None
        worker = WorkerProcess()
        # `snapshot.finish` verifies the data, and calls `worker.build` to build the state directory in another process.
        # If this task is cancelled, `worker.cancel` kills that process.
        built: list[str] = []
        try:
            await in_stoppable_thread(worker.cancel, lambda: built.append(snapshot.finish(worker.build)))
        except asyncio.CancelledError:
            # If the worker finished just before the cancellation, remove the state directory that it has built.
            for name in built:
                await to_thread_uncancellable(storage.remove_unused_state, name)
            raise
        (state_name,) = built
        # Our term may have advanced during the transfer. The snapshot is still valid, since it holds only committed
        # state. So report it with the higher term, because Raft would ignore a message from an older term.
        term = max(header.term, self._raft.term)
        self._on_received(sender, term, codec.meta_from_wire(header.meta), state_name)
        acknowledge(call, raft_pb2.SnapshotAck(done=True))
