"""Both sides of the snapshot transfer protocol. Each transfer is one call to the gRPC method `Peer.Snapshot`.

A snapshot is a file of *records*, the key-value pairs of a node's state. A *block* is a sequence of consecutive
records. Every message from the receiver is called an *acknowledgement*, even if it is a request. `CallStatus` is the
exception that reports the end of a gRPC call.

A transfer has these steps:

1. The sender sends a header. The header's flag `lists_blocks` says that the sender can list the snapshot's blocks.
2. The receiver asks for that list with the flag `wants_list`, and checks which blocks it already has.
3. The receiver sends *wants*, which are requests for the byte ranges that it lacks. The sender responds with the data.
   This step repeats until the receiver has every block.
4. The receiver builds its new state, and then responds with the flag `done`.

If the receiver has a different version of a block, only the difference is sent, much as in rsync. The receiver splits
its version into *pieces* and includes their digests in the want. The sender responds with a *recipe*. The recipe
says which pieces to reuse, and which new bytes to insert.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import grpc

from raftkv._pb import raft_pb2
from raftkv.raft.types import Term
from raftkv.rpc.call import Call, CallStatus
from raftkv.server.peers import codec
from raftkv.server.tasks import to_thread_uncancellable
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.assembly import AssembledSnapshot, Want
from raftkv.storage.snapshots.files import SnapshotFile
from raftkv.storage.snapshots.format import Records

CHUNK_BYTES: Final = 256 << 10
"""The maximum amount of snapshot data in one message."""
BYTES_PER_S_MAX: Final = 64 << 20
"""The sender pauses between chunks to stay below this rate, so that its event loop has time for clients."""
REQUESTED_BYTES_MIN: Final = 4 << 20
"""The receiver requests more blocks whenever fewer than this many requested bytes are still to arrive."""
KEEPALIVE_INTERVAL_S: Final = 2.0
"""How often a receiver reports that it is still working."""
SILENCE_S: Final = 10.0
"""The transfer fails if the receiver is silent for this long."""
NO_ROOM_PAUSE_S: Final = 1.0
"""The sender or receiver pauses this long before it reports a lack of disk space, because Raft then requests another
transfer at once.
"""


class OutgoingTransfer:
    """The sender's side of one transfer."""

    def __init__(self, call: Call, file: SnapshotFile) -> None:
        self.sent_bytes = 0
        """Size of all messages sent so far."""
        self._call = call
        self._file = file

    async def run(self, term: Term) -> None:
        """Send the snapshot, and wait until the receiver has built its new state from it.

        Raises:
            SnapshotFailed, CallStatus: the transfer failed.
        """
        file = self._file
        await self._send(
            raft_pb2.SnapshotChunk(
                term=term,
                meta=codec.meta_to_wire(file.meta),
                snapshot_id=file.snapshot_id,
                total_bytes=file.size,
                digest=file.digest,
                # Without this flag, a node of 0.11.0 expects the whole file.
                lists_blocks=True,
            )
        )
        await self._read_ack()
        await self._send_requested_blocks()

    async def _send_requested_blocks(self) -> None:
        """Send the list of blocks, then the blocks that the receiver wants."""
        block_list = await to_thread_uncancellable(self._file.blocks)
        for start in range(0, len(block_list), CHUNK_BYTES):
            part = block_list[start : start + CHUNK_BYTES]
            is_last = start + CHUNK_BYTES >= len(block_list)
            await self._send(raft_pb2.SnapshotChunk(list=part, crc32c=crc32c(part), last=is_last))
        while not (ack := await self._read_ack()).done:
            for want in ack.wants:
                if want.pieces:
                    recipe, data = await to_thread_uncancellable(
                        self._file.recipe, want.offset, want.length, want.pieces
                    )
                    await self._send(
                        raft_pb2.SnapshotChunk(offset=want.offset, data=data, crc32c=crc32c(data), recipe=recipe)
                    )
                else:
                    await self._send_range(want.offset, want.offset + want.length)

    async def _send_range(self, offset: int, end: int) -> None:
        while offset < end:
            chunk = await to_thread_uncancellable(self._file.read, offset, min(CHUNK_BYTES, end - offset))
            await self._send(raft_pb2.SnapshotChunk(offset=offset, data=chunk.data, crc32c=chunk.crc32c))
            offset += len(chunk.data)
            await asyncio.sleep(len(chunk.data) / BYTES_PER_S_MAX)

    async def _send(self, chunk: raft_pb2.SnapshotChunk) -> None:
        message = chunk.SerializeToString()
        self._call.send(message)
        self.sent_bytes += len(message)
        try:
            async with asyncio.timeout(SILENCE_S):
                await self._call.drain()
        except TimeoutError:
            raise SnapshotFailed(f"the receiver accepted no data for {SILENCE_S:g} s") from None

    async def _read_ack(self) -> raft_pb2.SnapshotAck:
        """Return the next acknowledgement, skipping keepalives."""
        while True:
            try:
                async with asyncio.timeout(SILENCE_S):
                    message = await self._call.read()
            except TimeoutError:
                raise SnapshotFailed(f"the receiver did not respond for {SILENCE_S:g} s") from None
            if message is None:
                raise SnapshotFailed("the receiver ended the transfer")
            ack = raft_pb2.SnapshotAck.FromString(message)
            if ack.error:
                raise SnapshotFailed(ack.error)
            # Skip keepalives, which have the flag `working`.
            if not ack.working:
                return ack


def acknowledge(call: Call, ack: raft_pb2.SnapshotAck) -> None:
    """Send an acknowledgement to the snapshot's sender."""
    call.send(ack.SerializeToString())


@contextlib.asynccontextmanager
async def sending_keepalives(call: Call) -> AsyncIterator[None]:
    """Send a keepalive to the sender every `KEEPALIVE_INTERVAL_S` seconds while the context is active."""

    async def send_keepalives() -> None:
        while True:
            await asyncio.sleep(KEEPALIVE_INTERVAL_S)
            acknowledge(call, raft_pb2.SnapshotAck(working=True))

    # "life" in the task's name is short for "signs of life", that is, keepalives.
    keepalive_task = asyncio.create_task(send_keepalives(), name="snapshot-life")
    try:
        yield
    finally:
        keepalive_task.cancel()


async def receive(
    call: Call, header: raft_pb2.SnapshotChunk, data_dir: Path, state: Records
) -> AssembledSnapshot | None:
    """Receive a complete snapshot.

    Args:
        call: the call from which `header` was read.
        header: the header message, which describes the snapshot.
        data_dir: this node's data directory.
        state: this node's current records, from which blocks are reused. They are not read after this function returns.
    Returns:
        The received snapshot, whose `finish` method builds the new state. None if the call was interrupted.
    Raises:
        SnapshotFailed: the transfer cannot continue.
        NodeFatal: the disk fails.
    """
    try:
        return await _receive_missing_blocks(call, header, data_dir, state)
    except CallStatus:
        return None


async def _receive_missing_blocks(
    call: Call, header: raft_pb2.SnapshotChunk, data_dir: Path, state: Records
) -> AssembledSnapshot:
    """Receive only the blocks that cannot be copied from `state`."""
    acknowledge(call, raft_pb2.SnapshotAck(wants_list=True))
    block_list = await _receive_block_list(call)
    meta = codec.meta_from_wire(header.meta)
    snapshot = await to_thread_uncancellable(
        AssembledSnapshot.open, data_dir, header.snapshot_id, meta, header.total_bytes, block_list, state
    )
    try:
        # `requested_bytes` counts the bytes that were requested but have not arrived yet.
        while snapshot.has_more_wants or snapshot.requested_bytes:
            if snapshot.has_more_wants and snapshot.requested_bytes < REQUESTED_BYTES_MIN:
                if wants := await to_thread_uncancellable(snapshot.next_wants):
                    acknowledge(call, raft_pb2.SnapshotAck(wants=[_want_to_wire(want) for want in wants]))
            else:
                chunk = await _next_chunk(call)
                await to_thread_uncancellable(snapshot.add, chunk.offset, chunk.data, chunk.crc32c, chunk.recipe)
    finally:
        # Close the snapshot's file, but leave it on disk.
        snapshot.release()
    return snapshot


async def _receive_block_list(call: Call) -> bytes:
    parts = []
    is_last = False
    while not is_last:
        chunk = await _next_chunk(call)
        if crc32c(chunk.list) != chunk.crc32c:
            raise SnapshotFailed("the snapshot's block list was damaged in transit")
        parts.append(chunk.list)
        is_last = chunk.last
    return b"".join(parts)


async def _next_chunk(call: Call) -> raft_pb2.SnapshotChunk:
    message = await call.read()
    if message is None:
        raise CallStatus(grpc.StatusCode.CANCELLED, "the sender closed the stream early")
    return raft_pb2.SnapshotChunk.FromString(message)


def _want_to_wire(want: Want) -> raft_pb2.SnapshotWant:
    pieces = want.pieces.digests if want.pieces is not None else b""
    return raft_pb2.SnapshotWant(offset=want.offset, length=want.length, pieces=pieces)
