"""The receiving side of a delta snapshot transfer, which reuses local data and requests only what is missing.

A snapshot consists of a header, *blocks* of sorted key-value records, and a trailer. A transfer has these steps:

1. `open` takes the sender's block list, which has the digest of each block of the snapshot.
2. `next_wants` copies locally available blocks to incoming/<id>.part, and returns a `Want` for each missing range.
3. `add` writes the sender's responses to the file.
4. `finish` builds the node's new state database from the file, in the next numbered directory state-<n>/.

Local blocks come from an earlier unfinished transfer (of any snapshot) or from this node's current state. If the local
version of a block differs, the receiver splits it into *pieces* and sends their digests. The sender responds with a
*recipe*, which describes how to build the block from those pieces and some new bytes (see the module `blocks`).

The .part file is never synced, and no progress is recorded. Instead, a resumed transfer checks the digest of each block
in the file. After a power loss, some blocks may therefore have to be sent again. `finish` does sync the new database.

All methods do blocking I/O. Call them from a worker thread, one at a time.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from raftkv.common.own_files import write_own_file
from raftkv.raft.types import SnapshotMeta
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import ChunkRefused, CorruptRecord, SnapshotFailed
from raftkv.storage.snapshots.blocks import Pieces, SnapshotBlock, block_digest, decode_block_list
from raftkv.storage.snapshots.format import BLOCK_HEADER, Records, pack_block, pack_payload
from raftkv.storage.snapshots.received_file import (
    BuildStateFunction,
    ReceivedFile,
    build_state,
    received_files,
    validated_snapshot_id,
)
from raftkv.storage.state_store import StateStore

COMPARE_STEP_BYTES = 4 << 20
"""How many bytes of the snapshot one call of `next_wants` compares with local data."""
WANT_BYTES_MAX = 1 << 20
"""Adjacent ranges are merged into one request up to this size. A single block is never split, even if it is larger."""
# A placeholder for a snapshot size that is not known.
_UNKNOWN_SIZE = 1 << 62


@dataclass(frozen=True, slots=True)
class Want:
    """A range of the snapshot that this node lacks and requests."""

    offset: int
    length: int
    digest: bytes = b""
    """The digest of the sender's version of the block. Only set together with `pieces`."""
    pieces: Pieces | None = None
    """This node's version of the block. Only set if the range is a single block that differs from the local data."""


class LocalRecords:
    """Reads each key range of a state through a new view, because a view stays unusable after a damaged block."""

    def __init__(self, state: StateStore) -> None:
        self._state = state

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        with contextlib.closing(self._state.view()) as view:
            yield from view.iterate(start, stop)


class AssembledSnapshot(ReceivedFile):
    """A snapshot that is being assembled. `open` copies blocks from unfinished transfers and deletes their files.

    The base class manages the .part file: `write_at` writes to it, and `_descriptor` is its file descriptor.
    """

    def __init__(
        self, data_dir: Path, snapshot_id: str, meta: SnapshotMeta, total: int, block_list: bytes, state: Records
    ) -> None:
        super().__init__(data_dir, snapshot_id, meta, total)
        # `_blocks` iterates over the blocks that `next_wants` has not checked yet.
        first_block_offset, self._blocks = decode_block_list(block_list, total)
        self._state = state
        self._unsent_wants = [Want(offset=0, length=first_block_offset)]  # initially, the snapshot's header
        # The requests that are in flight. Their responses arrive in this order.
        self._requested_wants: deque[Want] = deque()
        self._received_bytes = 0  # bytes received for `_requested_wants[0]`
        # The end of the last block that `next_wants` has checked.
        self._checked_offset = first_block_offset
        self._all_checked = False
        # The size of the file when it was opened.
        self._initial_file_bytes = 0
        self.requested_bytes = 0
        """Total length of the requested ranges that have not been received completely."""

    @classmethod
    def open(
        cls, data_dir: Path, snapshot_id: bytes, meta: SnapshotMeta, total: int, block_list: bytes, state: Records
    ) -> AssembledSnapshot:
        """Start a transfer or resume one.

        Args:
            data_dir: the node's data directory.
            snapshot_id: the id that the sender gave the snapshot.
            meta: the index, term and cluster membership of the snapshot.
            total: size of the snapshot in bytes.
            block_list: the sender's encoded block list.
            state: this node's records. They may change meanwhile, because each block is checked by its digest.
        Raises:
            SnapshotFailed: the id, size or list is invalid, or the disk fails.
        """
        id_text = validated_snapshot_id(snapshot_id, meta, total)
        directory = data_dir / "incoming"
        try:
            directory.mkdir(parents=True, exist_ok=True)
            incoming = cls(data_dir, id_text, meta, total, block_list, state)
            incoming._reuse_blocks(directory, block_list)
            file_stat = os.fstat(incoming._descriptor)
        except OSError as error:
            raise SnapshotFailed(f"{directory}: {error}") from error
        incoming._initial_file_bytes = file_stat.st_size
        return incoming

    @property
    def has_more_wants(self) -> bool:
        """Whether `next_wants` has more to return."""
        return not self._all_checked or bool(self._unsent_wants)

    def next_wants(self) -> list[Want]:
        """Check the next blocks against local data, and return the ranges that the caller must request, in order.

        Raises:
            SnapshotFailed: the block list does not match this snapshot, or the disk is full.
        """
        wants, self._unsent_wants = self._unsent_wants, []
        start_offset = self._checked_offset
        while not self._all_checked and self._checked_offset - start_offset < COMPARE_STEP_BYTES:
            block = next(self._blocks, None)
            if block is None:
                self._all_checked = True
                # Request the snapshot's trailer, which follows the last block.
                _append_or_merge(wants, Want(self._checked_offset, self._total_bytes - self._checked_offset))
                break
            self._checked_offset = block.end
            if not self._has_block(block) and (want := self._fill_from_state(block)) is not None:
                _append_or_merge(wants, want)
        self._requested_wants.extend(wants)
        self.requested_bytes += sum(want.length for want in wants)
        return wants

    def add(self, offset: int, data: bytes, checksum: int, recipe: Sequence[int]) -> None:
        """Add the next bytes that were requested.

        Args:
            offset: where the bytes belong in the snapshot.
            data: the bytes. For a `Want` with pieces, these are only the new bytes that the recipe inserts.
            checksum: CRC32C of `data`.
            recipe: how to combine the pieces with `data`; empty for a `Want` without pieces.
        Raises:
            ChunkRefused: the bytes are damaged or out of order.
            SnapshotFailed: the disk is full.
        """
        if not self._requested_wants:
            raise SnapshotFailed(f"received {len(data)} unrequested bytes at offset {offset}")
        want = self._requested_wants[0]
        expected_offset = want.offset + self._received_bytes
        if crc32c(data) != checksum:
            raise ChunkRefused("the chunk's checksum does not match", expected_offset)
        if want.pieces is not None:
            if offset != expected_offset:
                raise ChunkRefused(f"a block at offset {offset} was not requested", expected_offset)
            payload = want.pieces.build(recipe, data, want.length - BLOCK_HEADER.size)
            if block_digest(payload) == want.digest:
                self.write_at(offset, pack_block(payload))
            else:
                # The rebuilt block is wrong, because two different pieces (parts of a block) had the same short digest.
                # Request the whole block.
                self._unsent_wants.append(Want(offset, want.length))
        else:
            if offset != expected_offset or not 0 < len(data) <= want.length - self._received_bytes:
                raise ChunkRefused(
                    f"a chunk of {len(data)} bytes at offset {offset} was not requested", expected_offset
                )
            self.write_at(offset, data)
            self._received_bytes += len(data)
            if self._received_bytes < want.length:
                return
        self._received_bytes = 0
        self._requested_wants.popleft()
        self.requested_bytes -= want.length

    def finish(self, builder: BuildStateFunction = build_state) -> str:
        """After the last chunk, verify the snapshot and build the state directory. Return the directory's name.

        Args:
            builder: runs `build_state`, in this process or in another one.
        Raises:
            SnapshotFailed: chunks are missing, or `ReceivedFile.build_state_dir` failed.
        """
        if self.has_more_wants or self._requested_wants:
            raise SnapshotFailed(f"{self.requested_bytes} requested bytes have not arrived")
        return self.build_state_dir(builder)

    def _has_block(self, block: SnapshotBlock) -> bool:
        """Return whether the file has the block from an earlier transfer."""
        if block.end > self._initial_file_bytes:
            return False
        header = os.pread(self._descriptor, BLOCK_HEADER.size, block.offset)
        payload_length, _ = BLOCK_HEADER.unpack(header)
        if payload_length != block.length:
            return False
        return block_digest(os.pread(self._descriptor, block.length, block.offset + BLOCK_HEADER.size)) == block.digest

    def _fill_from_state(self, block: SnapshotBlock) -> Want | None:
        """Try to write a block from the local state's records.

        Return None on success. Otherwise return a `Want` for the block.
        """
        # `block.length` counts only the payload, which is the encoded records.
        length = BLOCK_HEADER.size + block.length
        # This node may have far more data in the block's key range, so stop reading at twice the block's length.
        payload = pack_payload(_readable_records(self._state, block), 2 * block.length)
        if not payload:
            return Want(block.offset, length)
        if len(payload) == block.length and block_digest(payload) == block.digest:
            self.write_at(block.offset, pack_block(payload))
            return None
        return Want(block.offset, length, block.digest, Pieces(payload))

    def _reuse_blocks(self, directory: Path, block_list: bytes) -> None:
        """Copy the blocks that other unfinished transfers share with this one, and drop those transfers."""
        own_id = self._part_path.stem
        other_files = [path for path in received_files(self._data_dir) if path.stem != own_id]
        if other_files:
            _, blocks = decode_block_list(block_list, self._total_bytes)
            offsets = {block.digest: block.offset for block in blocks}
            for other_id in {path.stem for path in other_files}:
                for digest, payload in _blocks_in(directory / f"{other_id}.part"):
                    if digest in offsets:
                        self.write_at(offsets[digest], pack_block(payload))
                for path in other_files:
                    if path.stem == other_id:
                        path.unlink()
        # If this transfer is not finished, a later one needs the block list to find the blocks in the .part file.
        write_own_file(self._part_path.with_suffix(".list"), block_list)


def _append_or_merge(wants: list[Want], want: Want) -> None:
    """Append `want` to the list, or merge it into the last item if their ranges are adjacent."""
    if wants and wants[-1].pieces is None and want.pieces is None:
        last = wants[-1]
        if last.offset + last.length == want.offset and last.length + want.length <= WANT_BYTES_MAX:
            wants[-1] = Want(last.offset, last.length + want.length)
            return
    wants.append(want)


def _readable_records(state: Records, block: SnapshotBlock) -> Iterator[tuple[bytes, bytes]]:
    """Yield the state's records in the key range of a block, up to the first damaged one."""
    with contextlib.suppress(CorruptRecord):
        yield from state.iterate(block.first_key, block.end_key)


def _blocks_in(part: Path) -> Iterator[tuple[bytes, bytes]]:
    """Yield (digest, payload) for each intact block that an unfinished transfer has received."""
    with contextlib.suppress(OSError, SnapshotFailed), part.open("rb") as file:
        _, blocks = decode_block_list(part.with_suffix(".list").read_bytes(), _UNKNOWN_SIZE)
        for block in blocks:
            file.seek(block.offset)
            header = file.read(BLOCK_HEADER.size)
            if len(header) == BLOCK_HEADER.size and BLOCK_HEADER.unpack(header)[0] == block.length:
                payload = file.read(block.length)
                if block_digest(payload) == block.digest:
                    yield block.digest, payload
