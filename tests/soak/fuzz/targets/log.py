"""The files of the Raft log, as a starting node reads them.

A part is a record that gets its checksum (r) or not (R), a slot of the watermark (w), a marker's name (n), the identity
file (j), or bytes at the end of LevelDB's write-ahead file (l) or manifest (m). The log is refused as
damaged or foreign, or each of its entries can be read and is what was stored.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random

from raftkv.raft.types import ConfState, DirectoryRecord, Entry, EntryKind, HardState, SnapshotMeta, TermStart
from raftkv.replica.admission.lineage import Lineage, lineage_at_start
from raftkv.state.store import StateDamaged
from raftkv.storage import identity_file
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import StoreUnusable
from raftkv.storage.leveldb.engine import Engine
from raftkv.storage.log import keys
from raftkv.storage.log.opening import log_has_members, watermark_path
from raftkv.storage.log.store import LOG_OPTIONS, LogStore
from tests.soak.fuzz.inputs import pair, scratch, unpair

INSTRUMENTED = (
    "raftkv.storage.log",
    "raftkv.storage.watermark",
    "raftkv.storage.identity_file",
    "raftkv.storage.leveldb.files",
    "raftkv.replica.admission.lineage",
)
_NODE = keys.Identity(cluster_id=5, node_id=1, name="n1")


def seeds(chance: Random) -> Iterator[list[bytes]]:
    conf = ConfState((1, 2), (1,), (3,), joining=(3,), directories=(DirectoryRecord(1, 7, 2),))
    entries = [Entry(index, 1 + index // 3, chance.choice(list(EntryKind)), b"data") for index in range(1, 6)]
    for is_compacted in (False, True):
        with scratch() as folder:
            with closing(LogStore.open(folder / "log", _NODE, create=True)) as log:
                log.bootstrap(ConfState((1, 2, 3)))
                log.append(HardState(2, 1, 4), entries)
                if is_compacted:
                    log.compact(SnapshotMeta(3, 2, conf))
                    log.save_lineage(Lineage(7, began_s=100).encode())
                    log.save_term_starts([TermStart(1, 1, 5, 0)])
            written = _newest(folder / "log", "*.log").read_bytes()
            manifest = _newest(folder / "log", "MANIFEST-*").read_bytes()
            with closing(Engine.open(folder / "log", LOG_OPTIONS, create=False)) as engine:
                parts = [pair(b"r", key, value[:-4]) for key, value in engine.iterate(b"", None)]
            parts += [b"w" + watermark_path(folder / "log").read_bytes()[at : at + 32] for at in (0, 4096)]
        yield parts
        yield [*parts, b"n3", b"j" + json.dumps({"store": "7", "origins": ["5"], "born": [0, 0]}).encode()]
        yield [*parts, b"j" + json.dumps({"store": "7", "origins": [], "born": [1, 2], "inodes": [0, 0]}).encode()]
        yield [*parts, b"l" + written[:40], pair(b"R", *keys.encode_entry(entries[-1], 2))]
        yield [*parts, b"m" + manifest[:20]]


def _newest(path: Path, pattern: str) -> Path:
    return max(path.glob(pattern))


def _write(path: Path, parts: list[bytes]) -> dict[bytes, bytes]:
    """Write the files, and return the records."""
    records, slots = {}, b""
    for part in parts:
        key, value = unpair(part)
        if part[:1] in b"rR":
            records[key] = keys.append_checksum(key, value) if part[:1] == b"r" else value
    with closing(Engine.open(path, LOG_OPTIONS, create=True)) as engine:
        batch = engine.batch(sync=False)
        for record in records.items():
            batch.put(*record)
        engine.write(batch, sync=False)
    for part in parts:
        tag, body = part[:1], part[1:]
        if tag == b"w":
            slots += (body + struct.pack(">I", crc32c(body))).ljust(4096, b"\0")
            watermark_path(path).write_bytes(slots)
        elif tag == b"n":
            path.with_name("log.reached-" + "".join(filter(str.isalnum, body[:99].decode(errors="ignore")))).touch()
        elif tag == b"j":
            with suppress(ValueError, RecursionError):
                if isinstance(fields := json.loads(body), dict) and "inodes" in fields:
                    body = json.dumps(fields | {"crc32c": identity_file._checksum(fields)}).encode()
            path.with_name(identity_file.FILE_NAME).write_bytes(body)
        elif tag in b"lm":
            with _newest(path, "*.log" if tag == b"l" else "MANIFEST-*").open("ab") as file:
                file.write(body)
    return records


def check(parts: list[bytes]) -> None:
    with scratch() as folder, suppress(StoreUnusable, StateDamaged):
        path = folder / "log"
        records = _write(path, parts)
        if len(parts) % 4 == 0:  # opening takes most of the time
            log_has_members(path)
        with closing(LogStore.open(path, _NODE, create=False)) as log:
            first, last = log.first_index(), log.last_index()
            entries = log.entries(first, last + 1, 1 << 20)
            assert [entry.index for entry in entries] == list(range(first, last + 1))
            assert log.hard_state.commit <= last
            for entry in entries:
                key, value = keys.encode_entry(entry, log.term(entry.index - 1))
                assert records[key] == value
            lineage_at_start(log.lineage, log, state_hash=0, state_format=2)
            directory_identity = identity_file.claim(
                folder, watermark_path(path), new=False, batch=log.batch_at_open
            ).directory_identity
            assert all(0 <= number < 1 << 64 for number in (directory_identity.id, *directory_identity.origins)), (
                "no greeting can hold this id"
            )
