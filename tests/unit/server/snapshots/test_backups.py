"""Backups in both formats, as a node streams them from a worker process or from a thread.

If the disk has room, a worker process reads from a copy of the state, "state-0000.tmp". Otherwise a thread reads from a
view. Either is a *reader*, for which LevelDB keeps the tables that a compaction replaces. The disk is short if less
than RESERVE_BYTES is free.

A *portable* backup is an etcd database, followed by an *appendix* with the data that etcd's format cannot hold. The
other format is raftkv's own. `sealed` appends the SHA-256 that completes a backup file.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import stat
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import psutil
import pytest

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.server.disk import space, table_upkeep
from raftkv.server.disk.budget import RESERVE_BYTES, DiskBudget
from raftkv.server.disk.long_reads import LONG_S
from raftkv.server.errors import NoBackup, NoRoom
from raftkv.server.snapshots.backups import Backups
from raftkv.server.snapshots.portable import PortableBackup, open_any_backup
from raftkv.server.snapshots.sources import copy_bytes
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.etcd import bolt
from raftkv.storage.snapshots.format import write_snapshot
from raftkv.storage.state_store import StateStore
from tests.support.waiting import eventually
from tests.unit.state.driver import Driver
from tests.unit.storage.backups import sealed

META = SnapshotMeta(9, 2, ConfState((7,)))
DISK_BYTES = 1 << 40


class FakeBackupHost:
    """Stands in for a node's storage, around the real `Backups` and `SpaceManager`.

    The state is a real LevelDB database of 4.5 MB, whose records are in `content`. The free space is `free_bytes`.
    """

    def __init__(self, directory):
        driver = Driver()
        for number in range(300):
            driver.put(b"k\0%d" % (number % 70), b"v" * (number * 100))
        driver.delete(b"k\0" + b"1")
        # These are a quota and a session's answer, which only the appendix can hold.
        driver.store.write([(b"m/quota/team", b"limits"), (b"e/a12345678", b"answered")], ())
        self.content = list(driver.store.iterate(b"", None))
        self.directory = directory
        self.state = StateStore.open(directory / "state-1", create=True)
        self.state.write(self.content, ())
        self.machine = SimpleNamespace(applied_index=9, applied_term=2, is_applying=False, view=self.state.view)
        self.machine.soundness = driver.machine.soundness
        self.machine.alarms = driver.machine.alarms
        self.free_bytes = DISK_BYTES
        self.tasks = []
        self.budget = DiskBudget(lambda: (self.free_bytes, DISK_BYTES))
        self.machine.sweeping = False
        self.machine.size = SimpleNamespace(known=True, bytes=0)
        config = SimpleNamespace(
            tick_ms=10, quota_backend_bytes=0, auto_compaction_mode="periodic", auto_compaction_retention=""
        )
        room = mock.Mock()
        self.space = space.SpaceManager(
            config=config,
            storage=self,
            room=room,
            is_leader=lambda: False,
            propose=None,
            read_barrier=None,
            submit_as_leader=None,
            spawn=self.spawn,
            clock=lambda: 0,
            executor=ThreadPoolExecutor,
        )
        raft = SimpleNamespace(conf_at=lambda _: META.conf)
        self.backups = Backups(self, raft, self.spawn, ThreadPoolExecutor)

    def spawn(self, coroutine, name):
        self.tasks.append(asyncio.create_task(coroutine))
        return self.tasks[-1]

    def exit_fatal(self, error):
        raise error

    def snapshot_bytes(self):
        return 0

    def files(self):
        return sorted(path.name for path in self.directory.iterdir())


def files_and_pipes():
    """Count the open ones. Sockets do not count, because the clusters that tests share open them at any time."""
    count = 0
    for path in Path("/dev/fd").iterdir():
        with contextlib.suppress(OSError):
            count += not stat.S_ISSOCK(os.fstat(int(path.name)).st_mode)
    return count


@pytest.fixture
async def node(tmp_path):
    """Whatever happens in the test, the backups leave nothing behind."""
    descriptors = files_and_pipes()
    node = FakeBackupHost(tmp_path / "node")
    with contextlib.closing(node.state):
        yield node
        await asyncio.wait(node.tasks)
        assert node.files() == ["state-1"]
        assert node.state.has_readers is False
        assert node.budget.room() == node.free_bytes - RESERVE_BYTES
    # Only now, because an open database may keep a descriptor for each of its tables.
    await eventually(lambda: files_and_pipes() <= descriptors)


@pytest.fixture(params=["worker", "worker without a spool", "full disk", "no worker"])
def producer(request, node, monkeypatch):
    """Choose who writes the backup: a worker, or a thread because the disk is full or no process can start."""
    if request.param == "full disk":
        node.free_bytes = 0
    elif request.param == "worker without a spool":
        node.free_bytes = RESERVE_BYTES + copy_bytes(node)
    elif request.param == "no worker":
        monkeypatch.setattr(sys, "executable", str(node.directory / "no-python"))
    return request.param


async def save(node, path, *, portable):
    async with node.backups.open(portable=portable) as backup:
        path.write_bytes(sealed(await backup.read(backup.remaining_bytes)))
    return path


@pytest.mark.slow
@pytest.mark.parametrize("portable", [True, False])
async def test_the_whole_state_comes_back_without_later_writes(node, producer, tmp_path, portable):
    async with node.backups.open(portable=portable) as stream:
        assert node.files() == (["state-0000.tmp", "state-1"] if producer.startswith("worker") else ["state-1"])
        node.state.write([(b"r\xff", b"later")], [node.content[-1][0]])
        (tmp_path / "backup").write_bytes(sealed(await stream.read(stream.remaining_bytes)))
    with open_any_backup(tmp_path / "backup") as backup:
        assert isinstance(backup, PortableBackup) == portable
        assert backup.meta == META
        assert list(chain.from_iterable(backup)) == node.content
        write_snapshot(plain := io.BytesIO(), node.state, META)
        # Even the portable format stores each value only once.
        assert backup.size < 1.5 * plain.tell()


@pytest.mark.slow
async def test_a_worker_spools_the_backup_only_within_reserved_space(node):
    """The node holds the spool open, as a file without a name."""

    def nameless_file_sizes():
        statuses = []
        for path in Path("/dev/fd").iterdir():
            with contextlib.suppress(OSError):
                statuses.append(os.fstat(int(path.name)))
        return [each.st_size for each in statuses if stat.S_ISREG(each.st_mode) and not each.st_nlink]

    async with node.backups.open(portable=False) as backup:
        assert backup.remaining_bytes in nameless_file_sizes()
        assert node.free_bytes - RESERVE_BYTES - node.budget.room() >= copy_bytes(node) + backup.remaining_bytes


async def test_the_appendix_is_void_after_another_transaction(node, tmp_path):
    """Once etcd has written to a portable backup, the appendix is outdated, and the file is read as etcd's alone."""
    content = bytearray((await save(node, tmp_path / "backup", portable=True)).read_bytes()[:-32])
    # Raise the transaction ID in the database's first meta page, and correct that page's checksum.
    content[64:72] = (4).to_bytes(8, "little")
    content[72:80] = bolt._checksum(content[16:72])
    (tmp_path / "db").write_bytes(content)
    with open_any_backup(tmp_path / "db", skip_hash_check=True) as backup:
        assert isinstance(backup, bolt.BoltReader)


@pytest.mark.slow
async def test_a_stalled_client_keeps_no_other_backup_waiting(node, producer, tmp_path):
    async with node.backups.open(portable=False) as stalled:
        await stalled.read(100)
        with open_any_backup(await save(node, tmp_path / "backup", portable=False)) as backup:
            assert list(chain.from_iterable(backup)) == node.content


async def test_a_backup_may_be_cancelled_before_its_first_byte(node, producer, tmp_path):
    """The fixture checks that no file, reader or reservation remains."""
    task = asyncio.create_task(save(node, tmp_path / "backup", portable=True))
    while not node.state.has_readers:  # noqa: ASYNC110 - there is no event for it
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_failure_in_a_directory_whose_name_is_not_utf_8_can_be_sent_to_the_client(node, tmp_path):
    # On a full disk, the backup is written in a thread of this process.
    node.free_bytes = 0
    failure = SnapshotFailed("/caf\udce9: the disk fails")
    with (
        mock.patch("raftkv.server.snapshots.backups.write_backup", side_effect=failure),
        pytest.raises(NoBackup, match=r"/caf\\udce9: the disk fails"),
    ):
        await save(node, tmp_path / "backup", portable=False)


async def test_a_backup_whose_worker_dies_is_not_completed(node):
    async with node.backups.open(portable=False) as backup:
        (worker,) = [child for child in psutil.Process().children() if child.cmdline()[-1:] == ["backup"]]
        worker.kill()
        with pytest.raises(NoBackup, match="exited with code -9"):
            await backup.read(backup.remaining_bytes)


async def test_the_copy_is_preempted_when_the_disk_fills_up_and_the_next_backup_needs_none(node, tmp_path):
    async with node.backups.open(portable=False) as backup:
        node.free_bytes = RESERVE_BYTES - 1
        node.budget.check(0)
        await asyncio.wait(node.tasks)
        with pytest.raises(NoRoom, match="disk has filled up"):
            await backup.read(backup.remaining_bytes)
    await save(node, tmp_path / "backup", portable=False)


async def test_tables_that_only_the_copy_has_kept_go_with_it(node):
    node.state.compact()
    old_tables = set(node.state.path.glob("*.ldb"))
    async with node.backups.open(portable=False):
        node.state.compact()
        assert old_tables < set(node.state.path.glob("*.ldb"))
    await asyncio.wait(node.tasks)
    assert not old_tables & set(node.state.path.glob("*.ldb"))


async def check_tables(node):
    """Let the node look at its tables a few times, and wait for what it starts."""
    for _ in range(3):
        started = len(node.tasks)
        node.space.tables.check()
        await asyncio.gather(*node.tasks[started:])


@pytest.mark.slow
async def test_the_space_of_a_defragmentation_during_a_backup_comes_back_after_it(node, producer, monkeypatch):
    """All keys are deleted during a backup. The node defragments once, and the old tables go when the backup ends."""
    monkeypatch.setattr(table_upkeep, "DEAD_MIN_BYTES", 1 << 20)
    node.state.compact()
    async with node.backups.open(portable=False):
        node.state.write((), [key for key, _ in node.content])
        node.free_bytes = DISK_BYTES
        await check_tables(node)
        assert node.state.size_bytes() > node.state.replaced_bytes() > 4 << 20
        started = len(node.tasks)
        await check_tables(node)
        assert len(node.tasks) == started, "another defragmentation would free nothing"
    await asyncio.wait(node.tasks)
    await check_tables(node)
    assert node.state.size_bytes() < 1 << 20


async def test_a_backup_in_a_thread_is_preempted_only_if_its_tables_fill_the_disk(node):
    node.state.compact()
    node.free_bytes = RESERVE_BYTES
    async with node.backups.open(portable=False) as backup:
        # The disk fills up, but no tables are kept for the backup, so the backup continues although it is old.
        node.free_bytes = 5 << 20
        for now in (0, LONG_S):
            node.space.disk.check(now)
        await backup.read(1 << 20)
        assert node.state.has_readers
        # Now the backup keeps 4.5 MB of replaced tables, beside only 5 MiB of free space.
        node.state.compact()
        node.space.disk.check(2 * LONG_S)
        await asyncio.wait(node.tasks)
        with pytest.raises(NoRoom, match="disk has filled up"):
            await backup.read(backup.remaining_bytes)
    node.space.tables.check()
    await asyncio.wait(node.tasks)
    assert node.state.replaced_bytes() == 0
