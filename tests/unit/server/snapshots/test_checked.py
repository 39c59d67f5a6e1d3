"""A key that has come back reaches no snapshot, backup, export or restored cluster, even before a scrub finds it.

The state stores a live key under the prefix "c", and each change as a record under "r". If LevelDB loses a deletion, an
old entry *comes back*. The tests plant such an entry, with a real state machine (`Driver`), at three stages: while the
history still shows the deletion, after a compaction, and after the sweep has removed the compacted records. A
*portable* backup is in etcd's format, and a *compact* one has no history.
"""

from __future__ import annotations

import hashlib
from contextlib import closing

import pytest

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.server.recovery.restore import RestoreConfig, RestoreFailed, export, inspect, restore
from raftkv.server.snapshots import backup_format
from raftkv.server.snapshots.portable import plan_portable
from raftkv.server.snapshots.spool import Spool
from raftkv.server.snapshots.worker_process import WorkerProcess
from raftkv.state.integrity.consistency import StateInconsistent
from raftkv.state.layout.keys import STATE_KEY
from raftkv.storage.etcd.bolt import open_etcd_snapshot
from raftkv.storage.snapshots.state_copy import StateCopy
from raftkv.storage.state_store import StateStore
from tests.support.commands import call_raftkv
from tests.unit.state.driver import Driver
from tests.unit.storage.backups import write_backup


def state_with(entry_prefix, stage, store=None):
    """Return a store in which the entry of a deleted key has come back, and the metadata of its snapshot."""
    driver = Driver(store)
    driver.put(b"gone", b"old")
    entry = next(iter(list(driver.store.iterate(entry_prefix, None))))
    driver.delete(b"gone")
    driver.put(b"kept", b"1")
    if stage != "uncompacted":
        driver.compact(driver.machine.revision)
    if stage == "swept":
        driver.sweep()
    driver.store.write([entry], ())
    return driver.store, SnapshotMeta(driver.machine.applied_index, 1, ConfState((1,)))


def saved(path, write):
    """Let `write` fill the file, and append the SHA-256 that completes a backup."""
    with path.open("wb") as file:
        write(file)
    path.write_bytes((data := path.read_bytes()) + hashlib.sha256(data).digest())
    return path


stages = pytest.mark.parametrize("stage", ["uncompacted", "compacted", "swept"])


@pytest.mark.slow
@stages
def test_a_worker_writes_neither_snapshot_nor_backup(tmp_path, stage):
    with closing(StateStore.open(tmp_path / "state", create=True)) as state, (tmp_path / "out").open("wb") as out:
        _, meta = state_with(b"c", stage, state)
        # The worker compares this record, to be sure that its copy is of the intended moment.
        mark = (STATE_KEY, state.get(STATE_KEY))
        with closing(StateCopy(state, tmp_path / "copy")) as copy, pytest.raises(StateInconsistent, match="come back"):
            WorkerProcess().write(copy, mark, tmp_path / "snapshot", meta)
        with closing(StateCopy(state, tmp_path / "copy")) as copy, pytest.raises(StateInconsistent, match="come back"):
            WorkerProcess().write_backup(copy, mark, out.fileno(), meta, portable=stage == "swept")
    assert not (tmp_path / "out").read_bytes()


@stages
def test_no_compact_backup_is_written(tmp_path, stage):
    store, meta = state_with(b"c", stage)
    with (tmp_path / "out").open("wb") as out, pytest.raises(StateInconsistent, match="come back"):
        backup_format.write_backup(out.fileno(), store.view(), meta, portable=False, compact=True)
    assert not (tmp_path / "out").read_bytes()


@stages
@pytest.mark.parametrize("portable", [False, True])
def test_an_earlier_backup_is_reported_and_mended_by_a_restore(tmp_path, stage, portable):
    """A backup that already has the key can be neither inspected nor exported. A restore drops the key and says so."""
    store, meta = state_with(b"c", stage)
    file = tmp_path / "backup"
    if portable:
        _, write_portable = plan_portable(store.view(), meta, Spool())
        saved(file, write_portable)
    else:
        write_backup(file, store.view(), meta)
    for read in (inspect, lambda file: export(file, pytest.fail, tmp_path)):
        with pytest.raises(RestoreFailed, match=r"a deleted key has come back.*snapshot restore"):
            read(file)
    options = ("--name=n1", f"--data-dir={tmp_path / 'n1'}", "--initial-cluster=n1=127.0.0.1:1")
    code, _, error = call_raftkv("snapshot", "restore", file, *options)
    assert code == 0
    assert error.splitlines()[-1] == b"  key dropped, because it was deleted or has no value: gone"
    (path,) = (tmp_path / "n1").glob("state-*")
    with closing(StateStore.open(path, create=False)) as state:
        assert Driver(state).values() == {b"kept": b"1"}


def test_a_swept_record_that_has_come_back_is_no_damage_and_does_not_reach_etcd(tmp_path):
    """raftkv ignores a record that no live key refers to. etcd has only records, and would serve the key again."""
    store, meta = state_with(b"r", "swept")
    backup = write_backup(tmp_path / "backup", store.view(), meta)
    assert inspect(backup).keys == 1
    config = RestoreConfig(
        name="n1", data_dir=tmp_path / "n1", initial_cluster={"n1": "127.0.0.1:1"}, initial_cluster_token="t"
    )
    assert restore(backup, config).mended is None
    with (tmp_path / "exported").open("wb") as file:
        export(backup, file.write, tmp_path)
    with (tmp_path / "stream").open("wb") as file:
        backup_format.write_backup(file.fileno(), store.view(), meta, portable=True)
    # The stream begins with its size, which is not part of the file.
    stream = (tmp_path / "stream").read_bytes()[backup_format.SIZE.size :]
    assert inspect(saved(tmp_path / "portable", lambda file: file.write(stream))).keys == 1
    for name in ("exported", "portable"):
        with open_etcd_snapshot(tmp_path / name) as database:
            assert [b"kept" in value for _, value in database.entries(b"key")] == [True]
