"""etcd's snapshot files. Each part is an entry of a bucket, or a change to a page of the finished file (p).

`snapshot status` and `snapshot restore` agree on what they accept and count. A node can open an imported state, read
its keys and history, and go on writing.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from random import Random

from raftkv._pb.maintenance_pb2 import CORRUPT, AlarmMember
from raftkv.state.backups.etcd_buckets import Converted, export_etcd, import_etcd, summarize_etcd
from raftkv.state.store import MemoryStore, StateDamaged
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.etcd import bolt
from tests.soak.fuzz.inputs import pair, scratch, unpair
from tests.soak.fuzz.targets.commands import histories
from tests.unit.state.driver import Driver
from tests.unit.storage.backups import sealed

INSTRUMENTED = ("raftkv.storage.etcd.bolt", "raftkv.state.backups.etcd_buckets")
_BUCKETS = {
    b"k": b"key",
    b"m": b"meta",
    b"l": b"lease",
    b"a": b"auth",
    b"u": b"authUsers",
    b"r": b"authRoles",
    b"!": b"alarm",
}
_PAGE_BYTES = 4096
_META = slice(16, 72)  # within a meta page; its checksum follows
_LARGE = b"K"  # an entry of `key` with a further 3 KB of value, so that a few of them need a branch


def seeds(chance: Random) -> Iterator[list[bytes]]:
    tags = {name: tag for tag, name in _BUCKETS.items()}
    parts: list[bytes] = []
    for driver in histories():
        parts.clear()
        export_etcd(
            driver.store.iterate(b"", None),
            lambda name, entries: parts.extend([pair(tags[name], *entry) for entry in entries]),
        )
        yield parts.copy()
        large = [_LARGE + part[1:] if part[:1] == b"k" else part for part in parts]
        for page in chance.sample(range(12), 4):
            yield [*large, b"p" + bytes([page, 0, chance.randrange(64), chance.randrange(4)])]
    yield [pair(b"m", b"storageVersion", b"3.6.0"), pair(b"!", AlarmMember(alarm=CORRUPT).SerializeToString(), b"")]


def _database(parts: list[bytes]) -> bytes:
    buckets: dict[bytes, dict[bytes, bytes]] = {b"key": {}, b"meta": {}}
    for part in parts:
        key, value = unpair(part)
        if part[:1] == _LARGE:
            buckets[b"key"][key] = value + b"\x2a\xb8\x17" + bytes(3000)
        elif part[:1] in _BUCKETS:
            buckets.setdefault(_BUCKETS[part[:1]], {})[key] = value
    writer, output = bolt.BoltWriter(io.BytesIO()), bytearray()
    for name, entries in buckets.items():
        writer.add_bucket(name, sorted(entries.items()))
    writer.finish(output.extend)
    content = output[:-32]
    for part in parts:
        if part[:1] == b"p" and len(part) > 4:
            at = (part[1] * _PAGE_BYTES + int.from_bytes(part[2:4]) % _PAGE_BYTES) % len(content)
            content[at : at + len(part[4:])] = part[4:]
    for page in (0, _PAGE_BYTES):
        content[page + _META.stop : page + _META.stop + 8] = bolt._checksum(content[page : page + _META.stop][_META])
    return sealed(bytes(content))


def check(parts: list[bytes]) -> None:
    def read(convert: Callable[[bolt.BoltReader], Converted]) -> tuple[int, ...] | None:
        try:
            with bolt.open_etcd_snapshot(folder / "db") as reader:
                found = convert(reader)
        except SnapshotFailed, StateDamaged:
            return None
        return found.keys, found.revision, found.compact_revision, found.leases, found.users, found.roles

    store = MemoryStore()
    with scratch() as folder:
        (folder / "db").write_bytes(_database(parts))
        counts = read(lambda reader: summarize_etcd(reader.entries))
        assert read(lambda reader: import_etcd(reader.entries, store, reader.digest)) == counts
    if counts is not None:
        driver = Driver(store)
        assert driver.range(b"\0", b"\0").count == counts[0]
        oldest = max(1, driver.machine.compact_revision)
        before = driver.values(revision=oldest)
        list(driver.machine.changes(oldest, 100, prev_kv=True))
        driver.sweep()
        assert driver.values(revision=oldest) == before, "the sweep has removed what is still readable"
        driver.delete(b"\0", b"\0")
