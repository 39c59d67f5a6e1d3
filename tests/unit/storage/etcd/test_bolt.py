"""Tests etcd's file format, and the commands that read and write it, without an etcd.

An etcd snapshot is a bbolt database of 4 KiB pages, followed by its SHA-256 (32 bytes). The first two pages are meta
pages, each with a magic number at offset 16.
"""

from __future__ import annotations

import fcntl
import gzip
import io
import random
from contextlib import closing

import pytest
from click.testing import CliRunner

from raftkv._pb.common_pb2 import KeyValue
from raftkv.cli.admin.maintenance import snapshot
from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.server.recovery.restore import RestoreConfig, RestoreFailed, inspect, restore
from raftkv.state.layout.keys import STATE_KEY, StateHeader
from raftkv.state.store import MemoryStore
from raftkv.storage.etcd.bolt import BoltWriter, open_etcd_snapshot
from raftkv.storage.log.opening import FIRST_STATE_NAME
from raftkv.storage.state_store import StateStore
from tests.unit.storage.backups import write_backup


def database(**buckets):
    """Return an etcd snapshot with these buckets, and with an empty bucket `meta` unless one is given."""
    writer = BoltWriter(io.BytesIO())
    output = io.BytesIO()
    for name, entries in {"meta": (), **buckets}.items():
        writer.add_bucket(name.encode(), entries)
    writer.finish(output.write)
    return output.getvalue()


def history(count):
    """Yield the entries of etcd's bucket `key` for `count` puts, from revision 2 on."""
    for revision in range(2, 2 + count):
        kv = KeyValue(
            key=b"k%d" % revision, create_revision=revision, mod_revision=revision, version=1, value=b"v" * 99
        )
        yield revision.to_bytes(8) + b"_" + bytes(8), kv.SerializeToString()


GOOD = database(key=history(100))


def config(folder, **fields):
    return RestoreConfig(
        name="a", data_dir=folder / "new" / "data", initial_cluster={"a": "h:1"}, initial_cluster_token="t", **fields
    )


@pytest.mark.parametrize(("count", "size"), [(0, 0), (1, 0), (2, 9000), (3, 5000), (500, 9000), (30_000, 150)])
def test_what_is_written_is_read(tmp_path, count, size):
    choose = random.Random(count)
    entries = [(b"%040d" % number, choose.randbytes(choose.randint(0, size))) for number in range(count)]
    (tmp_path / "db").write_bytes(database(key=entries))
    shown = []
    with open_etcd_snapshot(tmp_path / "db", show_progress=lambda done, total: shown.append(done / total)) as reader:
        assert list(reader.entries(b"key")) == entries
        assert list(reader.entries(b"unknown")) == []
    assert shown == sorted(shown)
    # For a large file, the reported progress ends near 100%.
    assert count < 500 or 0.99 < shown[-1] <= 1


def flipped(content, offset):
    return content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :]


# Each key is a pattern for the expected error, and each value is the content of the file.
REFUSED = {
    "is damaged: the checksum at its end": flipped(GOOD, 9000),
    "is damaged: both meta pages": flipped(flipped(GOOD, 40), 4096 + 40),
    "is truncated: it has 12320 bytes, but": GOOD[: 3 * 4096 + 32],
    "is truncated: it has 30 bytes": GOOD[:30],
    "is truncated or has extra data": GOOD[:-1],
    "has no checksum.*--skip-hash-check": GOOD[:-32],
    "was written on a big-endian": GOOD[:16] + GOOD[19:15:-1] + GOOD[20:],
    "is compressed; pipe it through `zcat`": gzip.compress(GOOD),
    "is a bbolt database, but not etcd's": database(other=history(1)),
    "has the storage version '4.0.0'": database(key=(), meta=[(b"storageVersion", b"4.0.0")]),
    "is damaged: page .* out of order": database(key=reversed(list(history(100)))),
}


@pytest.mark.parametrize("text", REFUSED)
def test_a_bad_file_is_refused_by_name_and_nothing_is_left(tmp_path, text):
    (tmp_path / "db").write_bytes(REFUSED[text])
    with pytest.raises(RestoreFailed, match=f"db: {text}"):
        restore(tmp_path / "db", config(tmp_path))
    with pytest.raises(RestoreFailed, match=f"db: {text}"):
        inspect(tmp_path / "db")
    assert [path.name for path in tmp_path.iterdir()] == ["db"]


def test_the_file_of_a_running_etcd_is_refused(tmp_path):
    with (tmp_path / "db").open("wb") as file:
        file.write(GOOD[:-32])
        file.flush()
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(RestoreFailed, match="in use by a running etcd"):
            restore(tmp_path / "db", config(tmp_path, skip_hash_check=True))


@pytest.mark.parametrize(
    ("options", "revision", "compact_revision"),
    [({"keep_revision": True}, 101, -1), ({}, 102, 102), ({"bump_revision": 10**10}, 10**10 + 101, 10**10 + 101)],
)
def test_the_revision_and_the_history_are_kept_only_on_request(tmp_path, options, revision, compact_revision):
    (tmp_path / "db").write_bytes(GOOD)
    # The 100 puts have made the revisions 2 to 101.
    assert restore(tmp_path / "db", config(tmp_path / "a", **options)).backup_revision == 101
    with closing(StateStore.open(tmp_path / "a" / "new" / "data" / FIRST_STATE_NAME, create=False)) as state:
        header = StateHeader.decode(state.get(STATE_KEY))
    assert (header.revision, header.compact_revision) == (revision, compact_revision)


def test_an_export_appears_whole_or_not_at_all(tmp_path):
    """A raftkv backup is exported to a private file. Refused and failed exports change that file no more."""
    state = MemoryStore()
    state.write([(STATE_KEY, StateHeader(9, 2, 42, 42, 0).encode()), (b"m/quota/team/", b"")], ())
    backup = write_backup(tmp_path / "backup", state, SnapshotMeta(9, 2, ConfState((7,))))
    file = tmp_path / "etcd.db"

    def export(*arguments):
        return CliRunner().invoke(snapshot, ["export", *map(str, arguments)])

    done = export("--format", "etcd", backup, file)
    assert done.stdout.startswith(f"Exported revision 42 to {file}: 0 keys, 0 leases, 0 users, 0 roles; 0 B of")
    assert done.stderr == "Note: etcd has no prefix quotas, so these are dropped: 'team/'.\n"
    assert inspect(file).revision == 42
    assert file.stat().st_mode & 0o777 == 0o600
    # An export refuses an existing target, its own source as the target, and a source in etcd's format.
    assert "--overwrite" in export(backup, file).stderr
    assert "the backup itself" in export(backup, backup, "--overwrite").stderr
    assert "of etcd already" in str(export(file, tmp_path / "twice").exception)
    # A damaged backup fails the export, and leaves the earlier file and no temporary one.
    backup.write_bytes(flipped(backup.read_bytes(), backup.stat().st_size - 1))
    assert "checksum" in str(export(backup, file, "--overwrite").exception)
    assert inspect(file).revision == 42
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup", "etcd.db"]
