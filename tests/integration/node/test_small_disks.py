"""Maintenance on real file systems that are nearly full, and the remedies that doctor prints for them.

A real node has a tmpfs of 512 MiB as its data directory. Its *reserve* is 128 MiB. With less free space, the disk
counts as full (`disk_full`) and the node logs `disk_nearly_full`. With little more, doctor warns of `disk_low`. The
node also keeps a *ballast* file, which it deletes when it needs that space to start.

`facts(nodes, name, event)` returns a node's log lines of one event, `votes(client, name)` whether a member is a voter,
and `ask_raftkv` a command's exit code, stdout and stderr. `Operator` runs `raftkv doctor`: `find(name)` waits for a
finding, `is_told(text)` asserts that its remedy has the text, `run` and `compact` run the remedy's commands, and
`sees_it_clear(*remaining)` waits until no other problem is left.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import re
import shutil
import subprocess

import psutil
import pytest

import raftkv
from raftkv.server.disk.node_storage import EXIT_FATAL
from raftkv.storage import ballast
from tests.support.clusters import Etcdctl
from tests.support.commands import ask_raftkv
from tests.support.nodes import OFTEN, Nodes, facts, votes, wait_voters
from tests.support.remedies import Operator
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.system, pytest.mark.timeout(300)]

MIB = 1 << 20
DISK_MIB = 512
RESERVE_MIB = 128
# These flags make a node compact its Raft log after 4 MiB or 20 entries, so that the log takes little of the disk.
SHORT_LOG = ("--snapshot-log-bytes", str(4 * MIB), *OFTEN)


class Disk:
    """A tmpfs as a node's data directory, on which another program takes space."""

    def __init__(self, path):
        self.path = path
        path.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", path], check=True)

    def unmount(self):
        subprocess.run(["umount", "--lazy", self.path], check=True)

    def leave_free(self, mib):
        """Grow the other program's file until at most `mib` MiB are free."""
        with (self.path / "other").open("ab") as file:
            while (excess := shutil.disk_usage(self.path).free - mib * MIB) > 0:
                # The allocation fails if the node has written meanwhile.
                with contextlib.suppress(OSError):
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), excess)

    def free_other_files(self):
        (self.path / "other").unlink()

    def holds_only(self, state_mib):
        """Whether all the used space belongs to a state of this size, its ballast and the Raft log."""
        try:
            log_bytes = sum(path.stat().st_size for path in (self.path / "log").iterdir())
        # LevelDB may still be deleting files.
        except FileNotFoundError:
            return False
        ballast_bytes = ballast.wanted_bytes(state_mib * MIB, DISK_MIB * MIB)
        if ballast.size_bytes(self.path) != ballast_bytes:
            return False
        return shutil.disk_usage(self.path).used < (state_mib + 2) * MIB + ballast_bytes + log_bytes

    def copies(self):
        """Return the temporary files of backups, snapshots and comparisons."""
        patterns = ("snapshots/*", "incoming/*", "*.tmp", "comparing")
        return [path for pattern in patterns for path in self.path.glob(pattern)]


@pytest.fixture
def disks(tmp_path):
    """A function that mounts a small disk as the data directory of the named node."""
    with contextlib.ExitStack() as stack:

        def mount(name):
            stack.callback((disk := Disk(tmp_path / name)).unmount)
            return disk

        yield mount


@pytest.fixture
def disk(disks):
    return disks("n1")


@pytest.fixture
def nodes(tmp_path, disk):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", *SHORT_LOG)
        yield nodes


@pytest.fixture
def client(nodes):
    nodes.wait_logged("n1", "node_started")
    with raftkv.Client(nodes.endpoints, timeout=60) as client:
        yield client


def value(number):
    """Return 0.5 MiB that cannot be compressed, and that are always the same for one number."""
    return random.Random(number).randbytes(MIB // 2)


def load(client, disk, mib):
    """Write `mib` MiB as 2 * `mib` keys under data/, set `tick` to 0, ..., 99, and wait until the files are at rest."""
    for number in range(2 * mib):
        client.put(f"data/{number:03}", value(number))
    for number in range(100):
        client.put("tick", str(number))
    # This leaves LevelDB nothing to merge.
    client.maintenance.defragment()
    # The node keeps replaced tables open for a while, for example during its background check of the data. Their space
    # must not return in the middle of a test.
    until(lambda: disk.holds_only(mib), "the replaced tables are gone, and the ballast has its size")
    # The ballast grows with the state, up to an eighth of the disk.
    assert (disk.path / "ballast").stat().st_size > min(mib, 63) * MIB


def check_data(endpoint, numbers):
    """Assert that the keys under data/ are exactly those with these numbers, and have their values."""
    with raftkv.Client([endpoint], timeout=60) as client:
        assert client.range("data/", prefix=True, count_only=True).count == len(numbers)
        assert all(client.get(f"data/{number:03}").value == value(number) for number in numbers)


def check_takes_writes(nodes, client):
    """Assert that n1 accepts a write, has no alarm, and has never found its disk full."""
    client.put("tick", "again")
    assert client.maintenance.alarms() == ()
    assert not facts(nodes, "n1", "disk_nearly_full")


@pytest.mark.parametrize("free_mib", [RESERVE_MIB + 8, 1], ids=["low", "full"])
def test_a_backup_in_either_format_needs_no_room(nodes, client, disk, tmp_path, free_mib):
    load(client, disk, 20)
    disk.leave_free(free_mib)
    assert ask_raftkv(nodes.client["n1"], "snapshot", "save", tmp_path / "own")[0] == 0
    Etcdctl(tuple(nodes.endpoints))("snapshot", "save", str(tmp_path / "etcd"))
    for name in ("own", "etcd"):
        assert (tmp_path / name).stat().st_size > 20 * MIB
        assert ask_raftkv(nodes.client["n1"], "snapshot", "status", tmp_path / name)[0] == 0
    assert disk.copies() == []
    if free_mib > RESERVE_MIB:
        check_takes_writes(nodes, client)


@pytest.mark.full
def test_a_crash_during_a_backup_leaves_no_copy(nodes, client, disk):
    load(client, disk, 20)
    with contextlib.closing(client.maintenance.snapshot()) as backup:
        next(backup)
        assert disk.copies()
        nodes.kill("n1")
    with nodes.running("n1"):
        assert disk.copies() == []


@pytest.mark.full
def test_a_node_stops_during_a_backup_that_nobody_reads(nodes, client, disk):
    """Two stalled backups, of which a worker process makes one and a thread the other, do not hold up the stop.

    The first backup gets the node's only worker process, which reads from a copy of the state.
    """
    load(client, disk, 30)
    node = psutil.Process(nodes.processes["n1"].pid)
    with contextlib.ExitStack() as stack:
        next(stack.enter_context(contextlib.closing(client.maintenance.snapshot())))
        workers = node.children()
        assert len(workers) == 1
        assert disk.copies()
        next(stack.enter_context(contextlib.closing(client.maintenance.snapshot())))
        # The second backup has delivered data without another process, so a thread makes it.
        assert node.children() == workers
        nodes.stop("n1")
    assert disk.copies() == []


@pytest.mark.full
def test_a_stalled_backup_is_preempted_before_its_tables_stop_writes(nodes, client, disk):
    """A stalled backup pins 40 MiB of tables that a defragmentation replaces. The node ends it to free that space."""
    load(client, disk, 40)
    # There is no room for a copy, so a thread reads a view of the live database.
    disk.leave_free(RESERVE_MIB + 20)
    free_bytes = shutil.disk_usage(disk.path).free
    with raftkv.Client(nodes.endpoints) as saver, contextlib.closing(saver.maintenance.snapshot()) as backup:
        next(backup)
        client.maintenance.defragment()
        until(lambda: shutil.disk_usage(disk.path).free > free_bytes - 10 * MIB, "the replaced tables are gone")
        check_takes_writes(nodes, client)
        with pytest.raises(raftkv.RaftkvError, match="disk has filled up"):
            list(backup)


@pytest.mark.full
def test_defragmenting_a_low_disk_works_in_parts(nodes, client, disk):
    """The 150 MiB of data are more than the free space, so the node cannot rewrite them all at once."""
    load(client, disk, 150)
    disk.leave_free(RESERVE_MIB + 8)
    for _ in range(2):
        assert ask_raftkv(nodes.client["n1"], "defrag")[0] == 0
        check_takes_writes(nodes, client)
    check_data(nodes.client["n1"], range(300))


def test_defragmenting_without_room_is_refused_with_the_bytes_needed(nodes, client, disk):
    """etcdctl gets an error that it does not retry. With just the space that the error names, the command succeeds."""
    load(client, disk, 20)
    disk.leave_free(8)
    Operator(nodes.endpoints).find("disk_full")
    refusal = Etcdctl(tuple(nodes.endpoints)).refused("defrag")
    assert "ResourceExhausted" in refusal
    assert refusal.count("retrying of unary invoker failed") <= 1
    code, _, error = ask_raftkv(nodes.client["n1"], "defrag")
    needed_bytes = int(re.search(r"defragmenting needs (\d+) free bytes", error)[1])
    assert code == 1
    disk.free_other_files()
    disk.leave_free(needed_bytes // MIB + 1)
    code, _, error = ask_raftkv(nodes.client["n1"], "defrag")
    assert code == 0, error
    check_data(nodes.client["n1"], range(40))


@pytest.mark.full
@pytest.mark.parametrize("name", ["disk_low", "disk_full"])
@pytest.mark.parametrize("way", ["other files", "keys"])
def test_the_remedies_for_a_disk(nodes, client, disk, name, way):
    """Doctor advises freeing other files or deleting keys. Each way ends each of the two findings."""
    load(client, disk, 60)
    operator = Operator(nodes.endpoints)

    def is_reported():
        """The disk is filled again each time, because the node may still be returning the space of its log."""
        disk.leave_free(RESERVE_MIB + 10 if name == "disk_low" else RESERVE_MIB - 3)
        return name in operator.examine()

    until(is_reported)
    operator.find(name)
    if name == "disk_full":
        with pytest.raises(raftkv.RaftkvError, match="space exceeded"):
            client.put("tick", "refused")
    if way == "keys":
        operator.is_told("delete keys")
        client.delete("data/", prefix=True)
        operator.compact()
        operator.run("defrag")
    else:
        operator.is_told("Free space on the disk")
        disk.free_other_files()
    operator.sees_it_clear()
    assert client.get("tick").value == b"99"
    client.put("tick", "again")
    check_data(nodes.client["n1"], range(0 if way == "keys" else 120))


@pytest.mark.full
def test_a_node_that_died_on_a_full_disk_starts_far_enough_to_make_room(nodes, client, disk):
    """With no byte free, the node exits. It starts again by releasing its ballast, and doctor's remedy then works."""
    load(client, disk, 100)
    # LevelDB must turn these writes into a table when it opens, which needs space.
    for number in range(200, 212):
        client.put(f"data/{number:03}", value(number))
    while nodes.processes["n1"].poll() is None:
        disk.leave_free(0)
        with contextlib.suppress(raftkv.RaftkvError):
            # A full disk refuses puts, so only a delete can make the node write.
            client.delete("x" * 4000, timeout=2)
    assert nodes.processes["n1"].returncode == EXIT_FATAL
    disk.leave_free(0)
    with nodes.running("n1", *SHORT_LOG) as again:
        nodes.wait_logged("n1", "ballast_released")
        check_data(nodes.client["n1"], range(212))
        operator = Operator(nodes.endpoints)
        operator.find("disk_full")
        for number in range(40, 212):
            again.delete(f"data/{number:03}")
        operator.compact()
        operator.run("defrag")
        operator.sees_it_clear("disk_low")
        again.put("tick", "again")
        check_data(nodes.client["n1"], range(40))
        disk.free_other_files()
        until((disk.path / "ballast").exists, "the ballast is back")


@pytest.mark.full
@pytest.mark.parametrize(("short", "work"), [("n1", "sending"), ("n2", "receiving")])
def test_a_snapshot_waits_for_room_and_doctor_has_warned(nodes, client, disk, disks, short, work):
    """n2 joins while the disk of the node `short` has no room for the snapshot. It catches up once there is room."""
    both = {"n1": disk, "n2": disks("n2")}
    # This is more than a snapshot may borrow from the reserve.
    load(client, disk, 80)
    if short == "n1":
        # Doctor warns early: over a third of the disk is free, and a snapshot still fits.
        disk.leave_free(RESERVE_MIB + 110)
        Operator(nodes.endpoints).find("disk_low")
    both[short].leave_free(RESERVE_MIB + 12)
    nodes.start("n2", "--join", nodes.client["n1"])
    until(lambda: facts(nodes, "n1", "snapshot_failed"), "the refusal")
    assert re.match(rf"{work} a snapshot needs \d+ free bytes", facts(nodes, "n1", "snapshot_failed")[0]["reason"])
    assert both[short].copies() == []
    check_takes_writes(nodes, client)

    both[short].free_other_files()
    if short == "n1":
        # This is room for the snapshot's file, but not for a copy of the state to write it from.
        disk.leave_free(RESERVE_MIB + 110)
    until(lambda: votes(client, "n2"), "the new member has caught up")
    check_data(nodes.client["n2"], range(160))
    until(lambda: not any(each.copies() for each in both.values()), "the transfer's files are gone")
    check_takes_writes(nodes, client)


@pytest.mark.full
@pytest.mark.parametrize("leader", ["n3", "n1"])
def test_one_full_disk_of_three(tmp_path, disks, leader):
    """The disk of n3 is full. The cluster keeps taking writes, and n3 stays alive and catches up once it has room."""
    disk = disks("n3")
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, "--election-ms=2000", *SHORT_LOG)
        with raftkv.Client(nodes.endpoints, timeout=60) as client:
            wait_voters(client, 3)
            client.cluster.move_leader(leader)
            disk.leave_free(20)
            nodes.wait_logged("n3", "disk_nearly_full")
            Operator(nodes.endpoints).find("disk_full")
            # These 30 MiB are more than the 20 MiB that were free.
            for number in range(60):
                client.put(f"data/{number:03}", value(number))
            assert client.maintenance.alarms() == ()
            disk.free_other_files()
            check_data(nodes.client["n3"], range(60))
            assert nodes.processes["n3"].poll() is None


@contextlib.contextmanager
def three_nodes(tmp_path, *flags):
    """Yield the nodes, and a client of n1, which leads."""
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, "--election-ms=2000", *flags)
        with raftkv.Client(nodes.endpoints, timeout=60) as client:
            wait_voters(client, 3)
            client.cluster.move_leader("n1")
        with raftkv.Client([nodes.client["n1"]], discover="none", timeout=30) as client:
            yield nodes, client


@pytest.mark.full
@pytest.mark.parametrize(("flags", "rounds"), [((), 1), (SHORT_LOG, 3)], ids=["backlog", "snapshot"])
def test_a_needed_node_with_half_of_its_reserve_gone_catches_up(tmp_path, disks, flags, rounds):
    """The full n3 lags behind. When n2 dies, the majority needs n3, which catches up within the 55 MiB that it has.

    With the default flags it gets the missing entries, and with a short log it gets a snapshot.
    """
    disk = disks("n3")
    with three_nodes(tmp_path, *flags) as (nodes, client):
        disk.leave_free(55)
        nodes.wait_logged("n3", "disk_nearly_full")
        for number in [*range(20)] * rounds:
            revision = client.put(f"data/{number:03}", value(number)).revision
        # This drops the overwritten values, so that a snapshot has only the 10 MiB of the 20 current ones.
        client.compact(revision)
        nodes.kill("n2")
        assert client.delete("data/000").deleted == 1
        check_data(nodes.client["n3"], range(1, 20))
        # The log is complete once the node has stopped.
        nodes.stop("n3")
        assert bool(facts(nodes, "n3", "snapshot_installed")) == bool(flags)


@pytest.mark.full
@pytest.mark.parametrize(("way", "kept"), [("snapshot", 20), ("backlog", 120), ("replace", 120)])
def test_a_node_that_its_data_has_filled_returns_after_a_delete(tmp_path, disks, way, kept):
    """The cluster's data fills the disk of n3. The operator deletes all but `kept` keys, as doctor advises.

    The column `way` says how n3 returns. If it has missed only two writes, it catches up from the log ("backlog"). If
    it has missed 100, it needs a snapshot, which fits if few keys are kept ("snapshot"). Otherwise doctor advises
    emptying its directory ("replace").
    """
    disk = disks("n3")
    # The 260 keys below have 130 MiB. With the ballast and the log, they take most of the 250 MiB above the reserve.
    disk.leave_free(RESERVE_MIB + 250)
    with three_nodes(tmp_path, f"--snapshot-log-bytes={32 * MIB}") as (nodes, client):
        operator = Operator(nodes.endpoints)
        numbers = itertools.count()

        def write(count):
            for number in itertools.islice(numbers, count):
                client.put(f"data/{number:03}", value(number))

        write(260)
        until(lambda: disk.leave_free(RESERVE_MIB - 5) or "disk_full" in operator.examine(), "the disk is full")
        write(2 if way == "backlog" else 100)
        # The node may have returned some space meanwhile.
        disk.leave_free(RESERVE_MIB - 5)
        operator.find("disk_full")
        operator.is_told("delete keys")
        for number in range(kept, next(numbers)):
            client.delete(f"data/{number:03}")
        operator.compact()
        operator.run("defrag")
        if way == "replace":
            operator.find("disk_full")
            operator.is_told("empty data directory")
            nodes.stop("n3")
            for path in set(disk.path.iterdir()) - {disk.path / "other"}:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            nodes.start("n3", "--election-ms=2000")
            operator.find("store_not_on_record")
            operator.run("member replace")
            wait_voters(client, 3)
        until(lambda: shutil.disk_usage(disk.path).free > (RESERVE_MIB + 30) * MIB, "the disk has room")
        check_data(nodes.client["n3"], range(kept))
        # The log is complete once the node has stopped.
        nodes.stop("n3")
        assert bool(facts(nodes, "n3", "snapshot_installed")) == (way != "backlog")


@pytest.mark.full
def test_the_alarm_ends_without_the_node_that_raised_it(tmp_path, disks):
    """Two of three disks are full, so the leader n1 raises the alarm. After n1 has died, its successor ends it."""
    full = {name: disks(name) for name in ("n2", "n3")}
    with three_nodes(tmp_path) as (nodes, client):
        for name, disk in full.items():
            disk.leave_free(100)
            nodes.wait_logged(name, "disk_nearly_full")
        until(lambda: "space exceeded" in ask_raftkv(nodes.client["n1"], "put", "tick", "1")[2], "the alarm")
        assert client.maintenance.alarms()
        nodes.kill("n1")
        for disk in full.values():
            disk.free_other_files()
        with raftkv.Client(nodes.endpoints, timeout=60) as survivors:
            until(lambda: survivors.maintenance.alarms() == (), "the end of the alarm")
            survivors.put("tick", "again")
