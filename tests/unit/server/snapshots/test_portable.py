"""Backups in etcd's format, as the node's worker process writes them."""

from __future__ import annotations

import asyncio
import os
from itertools import chain
from types import SimpleNamespace
from unittest import mock

import psutil
import pytest

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.server.errors import NoBackup
from raftkv.server.snapshots.portable import PortableBackup, open_any_backup
from raftkv.server.snapshots.sender import SnapshotSender
from raftkv.server.snapshots.worker_process import WorkerFailed, WorkerProcess
from raftkv.storage.etcd import bolt
from raftkv.storage.snapshots import received_file
from raftkv.storage.snapshots.files import SnapshotSpool
from tests.support.waiting import eventually
from tests.unit.state.driver import Driver
from tests.unit.storage.backups import sealed

META = SnapshotMeta(9, 2, ConfState((7,)))


@pytest.fixture
def state():
    driver = Driver()
    for number in range(300):
        driver.put(b"k\0%d" % (number % 70), b"v" * (number * 40))
    driver.delete(b"k\0" + b"1")
    driver.store.write([(b"m/quota/team", b"limits"), (b"e/a12345678", b"answers")], ())
    return driver.store


@pytest.fixture
def sender(tmp_path, state):
    storage = SimpleNamespace(directory=tmp_path, machine=SimpleNamespace(applied_index=META.index))
    sender = SnapshotSender(storage, None, None, None, None, None)
    sender._snapshot_file = mock.AsyncMock(return_value=SnapshotSpool(tmp_path / "snapshots").create(state, META))
    return sender


async def save(sender, path):
    backup = await sender.backup(portable=True)
    path.write_bytes(sealed(backup.read(0, backup.size_bytes)))
    backup.close()
    return path


@pytest.mark.parametrize("has_worker", [True, False])
async def test_the_whole_state_comes_back(sender, state, tmp_path, monkeypatch, has_worker):
    if has_worker:
        monkeypatch.setattr("raftkv.server.snapshots.sender.write_portable", None)
    else:
        monkeypatch.setattr(WorkerProcess, "write_portable", mock.Mock(side_effect=WorkerFailed("cannot start")))
    with open_any_backup(await save(sender, tmp_path / "backup")) as backup:
        assert isinstance(backup, PortableBackup)
        assert (backup.meta, list(chain.from_iterable(backup))) == (META, list(state.iterate(b"", None)))
        assert backup.size < 1.5 * sender._snapshot_file.return_value.size  # values are stored once


async def test_the_appendix_is_void_after_another_transaction(sender, tmp_path):
    content = bytearray((await save(sender, tmp_path / "backup")).read_bytes()[:-32])
    content[64:72] = (4).to_bytes(8, "little")
    content[72:80] = bolt._checksum(content[16:72])
    (tmp_path / "db").write_bytes(content)
    with open_any_backup(tmp_path / "db", skip_hash_check=True) as backup:
        assert isinstance(backup, bolt.BoltReader)


async def test_a_cancelled_conversion_leaves_no_file(sender, tmp_path, monkeypatch):
    workers, run = [], WorkerProcess._run
    monkeypatch.setattr(WorkerProcess, "_run", lambda self, *a, **k: workers.append(self) or run(self, *a, **k))
    before = sorted(tmp_path.rglob("*")), psutil.Process().num_fds()
    task = asyncio.create_task(sender.backup(portable=True))
    while not workers and not task.done():  # noqa: ASYNC110 - set by a thread
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert workers[0]._process.returncode is not None
    assert sorted(tmp_path.rglob("*")) == before[0]
    await eventually(lambda: psutil.Process().num_fds() <= before[1])


async def test_a_file_that_changes_on_the_nodes_disk_is_not_sent_whole(sender):
    backup = await sender.backup(portable=True)
    os.pwrite(backup._descriptor, b"damage", 9000)
    with pytest.raises(NoBackup, match="damaged"):
        backup.read(0, backup.size_bytes)
    backup.close()


async def test_a_backup_does_not_fill_the_disk(sender, monkeypatch):
    monkeypatch.setattr(received_file, "DISK_RESERVE_BYTES", 1 << 60)
    with pytest.raises(NoBackup, match="bytes are free"):
        await sender.backup(portable=True)
