"""`snapshot save --keep` on real small file systems, and what the node knows of its backups.

With `--keep N`, the command saves into a directory under a name such as 20010102T000000Z.backup, and deletes all but
the newest N. It deletes further old backups to keep `--min-free` bytes free, which is by default a third of the disk.
The nodes are real processes. `ask_raftkv` runs a command, and returns its exit code, stdout and stderr.
"""

import fcntl
import json
import os
import shutil
import subprocess
import sysconfig

import pytest

from tests.support import places
from tests.support.commands import RAFTKV, ask_raftkv, environment
from tests.support.nodes import Nodes, metric
from tests.support.waiting import until

pytestmark = pytest.mark.integration

MIB = 1 << 20
METRIC = "raftkv_last_backup_timestamp_seconds"


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    """A node whose backups take 4 MiB."""
    with Nodes(tmp_path_factory.mktemp("node"), 1) as nodes, nodes.running("n1") as client:
        for number in range(4):
            client.put(f"key/{number}", os.urandom(MIB))
        yield nodes.client["n1"]


@pytest.fixture
def disk(tmp_path):
    """24 MiB, of which a third must stay free, so three backups fit."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


def save(endpoint, directory, *options, day=None, code=0):
    """Run `snapshot save` with `options`, or else with `--keep 48`. Assert the exit code, and return stderr.

    With `day`, the new backup is renamed as if it had been saved on that day of January 2001.
    """
    result, out, error = ask_raftkv(endpoint, "snapshot", "save", directory, *(options or ("--keep", 48)))
    assert result == code, out + error
    if day:
        (directory / out.split()[-1]).rename(dated(directory, day))
    return error


def dated(directory, day, year=2001):
    """Return the path of a backup that was saved on that day of January."""
    return directory / f"{year}01{day:02}T000000Z.backup"


def fill(directory):
    """Fill the disk with a file that is not a backup."""
    with pytest.raises(OSError, match="No space"):
        (directory / "other").write_bytes(bytes(24 * MIB))


def test_only_the_newest_stay_and_other_files_are_left_alone(endpoint, tmp_path):
    """The shipped script `raftkv-backup DIRECTORY 3` keeps the new backup and the two newest old ones.

    It deletes the remains of a killed run, and a backup that is dated in the future. Files with other names stay, and
    so do a link and a folder with the names of backups.
    """
    foreign = {tmp_path / name for name in ("0.backup", "1T1Z.backup", "mine.part")}
    killed = tmp_path / f"{dated(tmp_path, 9).name}.part"
    future = dated(tmp_path, 1, 9999)
    for path in (*foreign, killed, future, *(dated(tmp_path, day) for day in (1, 2, 3))):
        path.touch()
    link = dated(tmp_path, 1, 2000)
    link.symlink_to("0.backup")
    folder = tmp_path / f"{dated(tmp_path, 8).name}.part"
    folder.mkdir()
    foreign |= {link, folder}
    script = ["sh", places.FOLDER / "raftkv-backup", tmp_path, "3"]
    path = f"{sysconfig.get_path('scripts')}:/usr/bin:/bin"
    subprocess.run(script, env=environment(RAFTKV_ENDPOINTS=endpoint, PATH=path), check=True)
    *old, new = sorted(set(tmp_path.iterdir()) - foreign)
    assert old == [dated(tmp_path, 2), dated(tmp_path, 3)]
    assert all(path.exists() for path in foreign)
    assert ask_raftkv(endpoint, "snapshot", "status", new)[0] == 0


def test_bad_input_and_a_second_run_are_refused(endpoint, tmp_path):
    assert "does not exist" in save(endpoint, tmp_path / "missing", code=2)
    assert "x>=1" in save(endpoint, tmp_path, "--keep", 0, code=2)
    assert "is a directory" in save(endpoint, tmp_path, "--overwrite", code=2)
    assert "--min-free needs --keep" in save(endpoint, tmp_path / "file", "--min-free", "1G", code=2)
    # A running `snapshot save` holds this lock on the directory.
    descriptor = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    assert "another backup is being saved" in save(endpoint, tmp_path, code=1)
    os.close(descriptor)
    assert not list(tmp_path.iterdir())


@pytest.mark.system
def test_a_small_disk_keeps_fewer_and_a_third_stays_free(endpoint, disk):
    for day in range(1, 7):
        assert ("deleted" in save(endpoint, disk, day=day)) == (day > 3)
        assert shutil.disk_usage(disk).free >= 8 * MIB
    assert sorted(disk.iterdir()) == [dated(disk, day) for day in (4, 5, 6)]


@pytest.mark.system
def test_a_full_disk_recovers_and_keeps_the_last_good_backup(endpoint, disk):
    """The disk is full, and the newest of five backups is damaged. The sound backup of day 4 stays instead."""
    for day in range(1, 6):
        save(endpoint, disk, "--keep", 48, "--min-free", 1, day=day)
    with dated(disk, 5).open("r+b") as file:
        file.write(b"damage")
    fill(disk)
    # A new backup of 4 MiB and 10 MB of free space need the room of four of the five backups.
    save(endpoint, disk, "--keep", 48, "--min-free", "10M", day=6)
    assert sorted(disk.glob("*.backup")) == [dated(disk, 4), dated(disk, 6)]


@pytest.mark.system
def test_a_backup_that_cannot_fit_deletes_nothing(endpoint, disk):
    for day in (1, 2, 3):
        save(endpoint, disk, day=day)
    fill(disk)
    before = sorted(disk.iterdir())
    # The number is 8 MiB, a third of the disk.
    assert "8388608 must stay free (--min-free)" in save(endpoint, disk, code=1)
    assert sorted(disk.iterdir()) == before


def test_a_node_without_a_quorum_displaces_no_backup(tmp_path):
    (backups := tmp_path / "backups").mkdir()
    dated(backups, 1).touch()
    with Nodes(tmp_path, 2) as nodes:
        nodes.start("n2")
        with nodes.running("n1") as client:
            client.put("key", "value")
            nodes.kill("n2")
            until(lambda: metric(nodes.client["n1"], "etcd_server_has_leader") == 0)
            save(nodes.client["n1"], backups, "--keep", 1, "--timeout", "1s", code=1)
    assert list(backups.iterdir()) == [dated(backups, 1)]


def test_only_a_backup_that_was_saved_counts_and_a_restart_keeps_its_time(tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        [endpoint] = nodes.endpoints
        with nodes.running("n1") as client:
            client.put("key", "value")
            assert "No space left" in save(endpoint, "/dev/full", "--overwrite", code=1)
            assert "Last backup: none recorded." in ask_raftkv(endpoint, "doctor")[1]
            assert metric(endpoint, METRIC) == 0
            save(endpoint, tmp_path / "backup", "--overwrite")
            saved_at = metric(endpoint, METRIC)
            assert saved_at == pytest.approx((tmp_path / "backup").stat().st_mtime, abs=60)
        with nodes.running("n1"):
            assert metric(endpoint, METRIC) == saved_at
            assert " ago, from n1." in ask_raftkv(endpoint, "doctor")[1]
            assert json.loads(ask_raftkv(endpoint, "doctor", "-o", "json")[1])["last_backup"]["member"] == "n1"


def test_doctor_shows_a_stalled_backup_which_counts_only_once_it_is_confirmed(tmp_path):
    """A backup goes to a pipe that nobody reads at first. With --no-confirm, only `snapshot confirm` records it."""
    with Nodes(tmp_path, 1) as nodes, nodes.running("n1") as client:
        [endpoint] = nodes.endpoints

        def running():
            return json.loads(ask_raftkv(endpoint, "doctor", "-o", "json")[1])["running_backups"]

        # 30 MiB are more than the buffers hold.
        for number in range(30):
            client.put(f"key{number}", bytes(MIB))
        command = [*RAFTKV, "snapshot", "save", "-", "--no-confirm", f"--endpoints={endpoint}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as saver:
            until(lambda: "its client has read nothing" in ask_raftkv(endpoint, "doctor")[1])
            [backup] = running()
            assert 0 < backup["sent_bytes"] < backup["total_bytes"]
            assert len(saver.stdout.read()) > backup["total_bytes"]
        assert saver.returncode == 0
        assert running() == []
        assert metric(endpoint, METRIC) == 0
        assert ask_raftkv(endpoint, "snapshot", "confirm")[0] == 0
        assert metric(endpoint, METRIC) > 0
        nodes.stop("n1")
        assert ask_raftkv(endpoint, "snapshot", "confirm", "--timeout=100ms")[0] == 1


def test_the_backup_of_another_client_counts_once_it_is_sent(tmp_path):
    """The SDK, like etcdctl, never confirms a backup, so the node records the backup when it has sent all of it."""
    with Nodes(tmp_path, 1) as nodes, nodes.running("n1") as client:
        client.put("key", "value")
        client.maintenance.save_snapshot(tmp_path / "backup")
        assert metric(nodes.client["n1"], METRIC) > 0
