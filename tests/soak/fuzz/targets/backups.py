"""Backups and snapshots, as `snapshot status`, `export`, `restore` and a transfer between nodes read them.

The first part is the metadata. Each other part is a record (r), the payload of a block (b), raw bytes between blocks
(x), or a change to the finished file (p). What is accepted is what was written, and a recipe rebuilds its block.
"""

from __future__ import annotations

import io
import struct
from collections.abc import Iterator
from contextlib import suppress
from random import Random

from raftkv.raft.types import ConfState, DirectoryRecord, SnapshotMeta
from raftkv.server.recovery.restore import RestoreFailed, export, inspect
from raftkv.state.backups.restoring import BUMP_MIN, BumpOverflow, convert_for_new_cluster
from raftkv.state.integrity.mending import mend
from raftkv.state.store import MemoryStore, StateDamaged
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.log.keys import pack_meta, unpack_meta
from raftkv.storage.snapshots import blocks
from raftkv.storage.snapshots.format import ALIGNMENT_BYTES, MAGIC, SnapshotParser, pack_block, pack_payload
from tests.soak.fuzz.inputs import pair, scratch, unpair
from tests.soak.fuzz.targets.commands import histories
from tests.unit.storage.backups import sealed

INSTRUMENTED = (
    "raftkv.storage.snapshots.format",
    "raftkv.storage.snapshots.backup",
    "raftkv.storage.snapshots.blocks",
    "raftkv.storage.log.keys",
    "raftkv.state.backups.restoring",
    "raftkv.state.backups.etcd_buckets",
    "raftkv.state.layout.keys",
)


def seeds(chance: Random) -> Iterator[list[bytes]]:
    confs = (ConfState((1, 2, 3)), ConfState((1, 2), (1,), (3,), joining=(3,), directories=(DirectoryRecord(1, 7, 2),)))
    for driver in histories():
        records = list(driver.store.iterate(b"", None))
        for conf in confs:
            meta = pack_meta(SnapshotMeta(driver.machine.applied_index, 1, conf))
            parts = [
                meta,
                *[pair(b"r", *record) for record in records[:-2]],
                b"b" + pack_payload(records[-2:], 1 << 20),
            ]
            yield parts
        yield [*parts, b"p" + bytes([0, chance.randrange(256), 1])]
    yield [meta, b"x" + pack_block(pack_payload(records[:1], 1 << 20))]


def _snapshot(parts: list[bytes]) -> tuple[bytes, list[bytes]]:
    """Return a snapshot, and the payloads of its blocks."""
    meta, *parts = parts
    records = sorted(dict(unpair(part) for part in parts if part[:1] == b"r").items())
    payloads = [pack_payload(records, 1 << 20), *[part[1:] for part in parts if part[:1] == b"b"]]
    payloads = [payload for payload in payloads if payload]
    count = 0
    for payload in payloads:
        while len(payload) >= 8:
            payload, count = payload[8 + sum(struct.unpack_from(">II", payload)) :], count + 1
    content = bytearray(MAGIC + len(meta).to_bytes(4) + meta + crc32c(meta).to_bytes(4))
    content += b"".join([*map(pack_block, payloads), *[part[1:] for part in parts if part[:1] == b"x"]])
    padding = -(len(content) + 48) % ALIGNMENT_BYTES
    content += struct.pack(">IQI", 0, count, padding) + bytes(padding)
    for part in parts:
        if part[:1] == b"p":
            at = int.from_bytes(part[1:3]) % len(content)
            content[at : at + len(part[3:])] = part[3:]
    return sealed(bytes(content)), payloads


def check(parts: list[bytes]) -> None:
    if not parts:
        return
    snapshot, payloads = _snapshot(parts)
    with suppress(SnapshotFailed):
        list(blocks.decode_block_list(blocks.list_blocks(io.BytesIO(snapshot)), len(snapshot))[1])
    with suppress(SnapshotFailed):
        list(blocks.decode_block_list(parts[-1][1:], len(snapshot))[1])
    for payload in payloads:
        with suppress(SnapshotFailed):
            pieces = blocks.Pieces(payloads[0])
            assert pieces.build(*blocks.make_recipe(payload, pieces.digests), len(payload)) == payload
    with suppress(SnapshotFailed, StateDamaged, BumpOverflow):
        parser, store = SnapshotParser(io.BytesIO(snapshot)), MemoryStore()
        assert unpack_meta(pack_meta(parser.meta)) == parser.meta
        for records in parser:
            assert pack_block(pack_payload(records, 1 << 20)) in snapshot
            store.write(records, ())
        assert len(store) == parser.count
        mend(store)
        convert_for_new_cluster(store, BUMP_MIN)
    with scratch() as folder, suppress(RestoreFailed):
        (folder / "backup").write_bytes(sealed(snapshot))
        status = inspect(folder / "backup")
        exported = export(folder / "backup", lambda _: None, folder)
        assert exported.revision == status.revision
