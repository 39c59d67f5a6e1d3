"""Streams backups to clients directly from the state, so that a backup needs no free space on the node's disk.

A *producer* writes the backup into a socket pair, and the event loop reads from the other end at the client's pace. The
producer is a worker process if the disk has enough free space for a copy of the state to read from, and a thread
otherwise. If the disk has plenty of space, the worker also gets a temporary file, which saves it a second pass over the
state.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Final

import structlog

from raftkv._pb.activity_pb2 import RunningBackup
from raftkv.common.shield import shield
from raftkv.common.unreadable import Unreadable
from raftkv.common.user_text import escape_surrogates
from raftkv.raft.core import Raft
from raftkv.server.disk.damage import note_damage
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import NoBackup, NoRoom, Stopping
from raftkv.server.snapshots.backup_format import SIZE, write_backup
from raftkv.server.snapshots.sources import StoppableRecords, copy_bytes, copy_of_state, current_meta
from raftkv.server.snapshots.worker_process import WorkerFailed, WorkerProcess
from raftkv.server.tasks import NewExecutor, Spawn
from raftkv.state.integrity.consistency import StateInconsistent
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.large_files import close_gradually

# A worker process reads from a temporary copy of the state. The copy is named like an unfinished state directory, so
# that the next start removes it after a crash.
_COPY_NAME: Final = "state-0000.tmp"
_BUFFER_BYTES: Final = 256 << 10
_UNSOUND: Final = "this node's data is damaged or differs; save the backup from another node, and run `raftkv doctor`"


class BackupStream:
    """A stream from which a backup is read while it is being written.

    The stream omits the backup's final SHA-256. Its size is a multiple of 512 bytes.
    """

    def __init__(self, reader: asyncio.StreamReader, outcome: asyncio.Future[Exception | None]) -> None:
        self._reader = reader
        # This future resolves when the thread or process that writes the backup ends. Its result is the error, or None.
        self._outcome = outcome
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        # The time at which `read` last returned data to the client, or None while the client is waiting for data.
        self._idle_since: float | None = None
        self._sent_bytes = self.remaining_bytes = 0

    def progress(self) -> RunningBackup | None:
        """Return the progress of this download.

        Return None if writing the backup has failed, because the download then no longer holds any resources.
        """
        if self._outcome.done() and (self._outcome.cancelled() or self._outcome.result() is not None):
            return None
        now = self._clock()
        return RunningBackup(
            age_seconds=now - self._started_at,
            idle_seconds=0 if self._idle_since is None else now - self._idle_since,
            sent_bytes=self._sent_bytes,
            remaining_bytes=self.remaining_bytes,
        )

    async def begin(self) -> None:
        """Wait until the size of the backup is known, and store it in `remaining_bytes`."""
        (self.remaining_bytes,) = SIZE.unpack(await self._read_exactly(SIZE.size))

    async def read(self, length: int) -> bytes:
        """Return the next `length` bytes of the backup, or the remaining bytes if there are fewer.

        If writing the backup has failed, raise the error instead of returning the last bytes.
        """
        self._idle_since = None
        data = await self._read_exactly(min(length, self.remaining_bytes))
        self._idle_since = self._clock()
        self._sent_bytes += len(data)
        self.remaining_bytes -= len(data)
        if not self.remaining_bytes:
            if await self._reader.read(1):
                raise NoBackup("the backup is larger than was measured; save it again")
            await self._check_producer()
        return data

    async def _read_exactly(self, length: int) -> bytes:
        try:
            return await self._reader.readexactly(length)
        except asyncio.IncompleteReadError:
            await self._check_producer()
            raise NoBackup("the backup is smaller than was measured; save it again") from None

    async def _check_producer(self) -> None:
        error = await self._outcome
        if isinstance(error, SnapshotFailed | WorkerFailed | OSError):
            raise NoBackup(escape_surrogates(f"this node cannot write the backup: {error}")) from error
        if error is not None:
            raise error


class Backups:
    """The backups that clients are downloading from this node."""

    def __init__(self, storage: NodeStorage, raft: Raft, spawn: Spawn, executor: NewExecutor) -> None:
        self._storage = storage
        self._raft = raft
        self._spawn = spawn
        self._executor = executor
        # True while a worker process is writing a backup. There is at most one worker. Other backups use a thread
        # instead of waiting for it, so that a stalled client cannot block them.
        self._has_worker = False
        self._streams: list[BackupStream] = []

    def running(self) -> list[RunningBackup]:
        """Describe the running backups, oldest first."""
        return [progress for stream in self._streams if (progress := stream.progress()) is not None]

    @contextlib.asynccontextmanager
    async def open(self, *, portable: bool, compact: bool = False) -> AsyncIterator[BackupStream]:
        """Yield a stream from which a backup of the current state can be read.

        A `portable` backup is in etcd's format. A `compact` backup omits the earlier versions of keys.

        Raises:
            NoBackup, NoRoom, Stopping, NodeFatal: the stream's `read` can also raise these errors.
        """
        if not self._storage.machine.applied_index:
            raise NoBackup("this node has no data yet; save the backup from another node")
        self._check_sound()
        async with contextlib.AsyncExitStack() as stack:
            try:
                stream = await self._start(stack, portable, compact, may_use_worker=True)
            except (NoBackup, NoRoom) as error:
                self._check_sound()
                structlog.get_logger().warning("snapshot_written_here", reason=str(error))
                await stack.aclose()
                stream = await self._start(stack, portable, compact, may_use_worker=False)
            yield stream

    def _check_sound(self) -> None:
        if self._storage.machine.soundness.is_unsound:
            raise NoBackup(_UNSOUND)

    async def _start(
        self, stack: contextlib.AsyncExitStack, portable: bool, compact: bool, *, may_use_worker: bool
    ) -> BackupStream:
        ours, theirs = socket.socketpair()
        outcome: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

        async def produce() -> None:
            storage = self._storage
            machine = self._storage.machine
            failure: Exception | None = None
            try:
                # While a backup is written, whether by a worker process or a thread, the tables that LevelDB replaces
                # cannot be freed. So the node must be able to interrupt the backup, for example if disk space runs
                # short.
                async with storage.budget.long_reads.interruptible("this attempt at a backup"):
                    if may_use_worker and not self._has_worker and storage.budget.room() >= copy_bytes(storage):
                        await self._produce_in_worker(theirs, portable, compact)
                    else:
                        await self._produce_in_thread(theirs, portable, compact)
            except StateInconsistent as error:
                note_damage(machine, str(error))
                failure = NoBackup(_UNSOUND)
            except Unreadable:
                failure = NoBackup(_UNSOUND)
            except Exception as error:  # noqa: BLE001 - the call raises it
                failure = error
            if not outcome.done():
                outcome.set_result(failure)

        def on_ended(_: object) -> None:
            theirs.close()
            if not outcome.done():
                outcome.set_result(Stopping())

        # Run the producer as one of the node's tasks, because the node closes its storage only after all its tasks have
        # ended.
        task = self._spawn(produce(), "backup")
        task.add_done_callback(on_ended)
        stack.callback(task.cancel)
        reader, writer = await asyncio.open_unix_connection(sock=ours, limit=_BUFFER_BYTES)
        stack.callback(writer.close)
        self._streams.append(stream := BackupStream(reader, outcome))
        stack.callback(self._streams.remove, stream)
        await stream.begin()
        return stream

    async def _produce_in_worker(self, output: socket.socket, portable: bool, compact: bool) -> None:
        storage = self._storage
        worker = WorkerProcess()
        spool_bytes = _spool_bytes(storage)
        self._has_worker = True
        try:
            async with (
                storage.budget.reserve("this attempt at a backup", copy_bytes(storage) + spool_bytes),
                copy_of_state(storage, _COPY_NAME) as (copy, version_record),
            ):
                meta = current_meta(storage, self._raft)

                def write() -> None:
                    with _spool_file(storage.directory, spool_bytes) as spool:
                        worker.write_backup(copy, version_record, output.fileno(), meta, portable, compact, spool)

                await self._in_own_thread(worker.cancel, write)
        finally:
            self._has_worker = False

    async def _produce_in_thread(self, output: socket.socket, portable: bool, compact: bool) -> None:
        meta = current_meta(self._storage, self._raft)
        with contextlib.closing(self._storage.machine.view()) as view:
            records = StoppableRecords(view)

            def stop() -> None:
                records.stop()
                # The other end of the socket pair may be closed already.
                with contextlib.suppress(OSError):
                    # Shutting down the socket ends a write in which the thread is blocked.
                    output.shutdown(socket.SHUT_RDWR)

            await self._in_own_thread(
                stop, lambda: write_backup(output.fileno(), records, meta, portable=portable, compact=compact)
            )

    async def _in_own_thread(self, stop: Callable[[], None], call: Callable[[], None]) -> None:
        """Run `call` in a dedicated thread. On cancellation, call `stop` and wait for the thread.

        Unlike `in_stoppable_thread`, this does not use the shared thread pool, because a client can block `call`
        forever.
        """
        executor = self._executor(1, "raftkv-backup")
        done = asyncio.wrap_future(executor.submit(call))
        executor.shutdown(wait=False)
        try:
            await shield(done)
        except asyncio.CancelledError:
            stop()
            while not done.done():
                # Ignore further cancellations. The client, the disk budget and the node's shutdown may each cancel this
                # task.
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait((done,))
            # `stop` is expected to make the thread fail. Retrieve the exception, so that asyncio does not log it.
            done.exception()
            raise


def _spool_bytes(storage: NodeStorage) -> int:
    """Return how much disk space a worker may use to keep the backup that it has measured."""
    # A backup can be larger than the state's files, in which keys share their prefixes and no page is half empty.
    wanted_bytes = 2 * (storage.state.size_bytes() - storage.state.replaced_bytes())
    # The file only saves time, so it must leave room for other work, such as a snapshot for a follower.
    return wanted_bytes if storage.budget.room() >= 2 * (copy_bytes(storage) + wanted_bytes) else 0


@contextlib.contextmanager
def _spool_file(directory: Path, bytes_max: int) -> Iterator[tuple[int, int] | None]:
    """Yield the descriptor of a temporary file and `bytes_max`, or None if that is 0.

    The file has no name, so it disappears even if the node is killed.
    """
    if not bytes_max:
        yield None
        return
    with tempfile.TemporaryFile(dir=directory) as file:
        descriptor = os.dup(file.fileno())
    try:
        yield descriptor, bytes_max
    finally:
        close_gradually(descriptor)
