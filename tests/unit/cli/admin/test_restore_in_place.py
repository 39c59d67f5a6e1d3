"""Restores and recoveries into a directory that must stay: a mount point, or one that holds a node's data.

With --replace, the old data moves into a subdirectory `replaced-…`. A recovery in place also writes the note
`recovered-from`. Until a node runs, that note makes the directory stand for the replaced data as a source, so that all
nodes can be recovered from the same state. Each recovery adds 1 to its source's revision.

`run` runs the real command in this process. `survivor` writes the directory of a member of `CLUSTER` (n1 to n3). Its
log `history(name, N)` writes N - 5 keys, and ends at revision N - 4. `started` opens a directory as a node does,
`check_usable` is a node's check before its start, and `files` returns the hash and the modification time of each path.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.storage.data_dir import check_usable
from raftkv.storage.errors import StoreUnusable
from tests.support.ports import own_port
from tests.support.survivors import CLUSTER, files, history, started, survivor
from tests.unit.cli.running import run
from tests.unit.storage.backups import small_backup

NEW_FILES = {"log", "log.watermark", "state-1"}


@pytest.fixture
def backup(tmp_path):
    return small_backup(tmp_path / "backup")


@pytest.fixture
def data(tmp_path):
    """The directory of n3, with 55 keys at revision 56.

    It also has data that the node once set aside, and lost+found.
    """
    directory = survivor(tmp_path / "data", "n3", history("n3", 60), applied=40, commit=50)
    for name in ("lost+found", "preserved-1"):
        (directory / name).mkdir()
    return directory


def words(backup, data):
    """Return the command that restores `backup` into `data`."""
    return ["snapshot", "restore", backup, "--name=n1", f"--data-dir={data}", "--initial-cluster=n1=127.0.0.1:1"]


def names(directory):
    return {path.name for path in directory.iterdir()}


def test_the_old_data_moves_aside_whole_and_other_files_stay(backup, data):
    old_names = names(data) - {"lost+found"}
    (data / "notes").touch()
    assert "--replace" in run(*words(backup, data)).stderr
    done = run(*words(backup, data), "--replace")
    [replaced] = data.glob("replaced-*")
    assert f"The previous data is in {replaced}." in done.stdout
    assert names(data) == {*NEW_FILES, "lost+found", "notes", replaced.name}
    assert names(replaced) == old_names
    assert "keys             55" in run("recover", replaced, "--data-dir", data.with_name("check")).stdout


def test_a_damaged_backup_changes_nothing(backup, data):
    before = files(data)
    backup.write_bytes(backup.read_bytes()[:-1] + b"?")
    assert run(*words(backup, data), "--replace").returncode == 1
    # Only the modification time of the directory itself may differ.
    assert files(data) | {data: before[data]} == before


def test_a_running_node_keeps_its_data(backup, data):
    with started(data, "n3", CLUSTER):
        before = names(data)
        assert "stop its node first" in run(*words(backup, data), "--replace").stderr
        assert names(data) == before


def test_a_directory_that_is_no_node_s_is_refused(backup, tmp_path):
    # A directory such as /var has a subdirectory `log` too.
    (tmp_path / "log").mkdir()
    assert "is not empty (backup, log)" in run(*words(backup, tmp_path), "--replace").stderr


def test_a_directory_of_the_operator_is_not_taken_for_a_leftover(backup, data):
    """A restore deletes the leftovers of earlier runs, `raftkv-restoring-…`, but not a directory of a similar name."""
    (own := data / "restoring-20260301").mkdir()
    backup = backup.rename(own / "backup")
    assert run(*words(backup, data), "--replace").returncode == 0
    assert backup.exists()


def interrupted_runs(tmp_path, command, new_files=NEW_FILES):
    """Yield a data directory for each rename at which `command(data)` can be interrupted.

    The command runs on a fresh directory with 5 keys, and fails after 0, 1, 2, ... renames, until one run succeeds. No
    node may start on an interrupted directory. The caller must finish the command. Afterwards a node may start, the
    directory has `new_files`, and all old files are together in one `replaced-…`.
    """
    rename = Path.rename
    for allowed in range(100):
        data = survivor(tmp_path / str(allowed), "n3", history("n3", 10), applied=10, commit=10, cut_at=8)
        old_names = names(data)
        left = iter(range(allowed))

        def fail_in_the_end(path, target, data=data, left=left):
            if data in (path.parent, target.parent) and next(left, None) is None:
                raise OSError("power cut")
            return rename(path, target)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Path, "rename", fail_in_the_end)
            if run(*command(data)).returncode == 0:
                break
        with pytest.raises(StoreUnusable, match="run it again with --replace"):
            check_usable(data)
        yield data
        check_usable(data)
        assert {name for name in names(data) if not name.startswith("replaced-")} == new_files
        assert old_names in [names(path) for path in data.glob("replaced-*")]
    # There is one rename for each old file, one for their directory, and one for each new file.
    assert allowed == len(old_names) + 1 + len(new_files)


@pytest.mark.slow
def test_after_any_interrupted_move_no_node_starts_until_the_command_is_repeated(backup, tmp_path):
    for data in interrupted_runs(tmp_path, lambda data: [*words(backup, data), "--replace"]):
        # A killed process also leaves its staging directory behind.
        (data / "raftkv-restoring-12345678").mkdir()
        assert run(*words(backup, data), "--replace").returncode == 0


@pytest.mark.slow
def test_an_interrupted_recovery_of_its_own_source_can_be_finished(tmp_path):
    """The repeated command either succeeds, or names the directory with the old data, from which it then succeeds."""

    def command(data, source=None):
        return ["recover", source or data, "--data-dir", data, "--replace", "--initial-cluster=n3=127.0.0.1:1"]

    for data in interrupted_runs(tmp_path, command, {*NEW_FILES, "recovered-from"}):
        if (done := run(*command(data))).returncode:
            [replaced] = data.glob("replaced-*")
            assert f"specify its earlier data: {replaced}" in done.stderr
            done = run(*command(data, replaced))
        assert "keys             5\n" in done.stdout


def test_a_recovery_can_replace_its_own_source(data):
    members = "--initial-cluster=n3=127.0.0.1:1"
    assert "--replace" in run("recover", data, "--data-dir", data).stderr
    done = run("recover", data, "--data-dir", data, "--replace", members)
    [replaced] = data.glob("replaced-*")
    assert f"Found in {replaced}," in done.stdout
    assert names(data) == {*NEW_FILES, "lost+found", "recovered-from", replaced.name}
    assert "keys             55" in run("recover", data, "--data-dir", data.with_name("check"), members).stdout


def recover_in_place(name, target, *sources):
    """Recover the node `name` into `target`. Return the report, and the revision of the recovered source."""
    members = ",".join(f"{name}={address}" for name, address in CLUSTER.items())
    done = run("recover", *sources, "--replace", "--name", name, "--data-dir", target, "--initial-cluster", members)
    assert done.returncode == 0, done.stderr
    return done.stdout, int(re.search(r"revision +(\d+)", done.stdout)[1])


def test_a_recovery_in_place_gives_the_same_state_for_every_node_and_every_repetition(data):
    """After n3's recovery in place, every further recovery reads the replaced data, whichever directory is given."""
    report, revision = recover_in_place("n3", data, data)
    [replaced] = data.glob("replaced-*")
    assert f"As OLD_DIR, give them {replaced} " in report
    for name, source in (("n3", data), ("n3", data), ("n1", data), ("n3", replaced), ("n2", data), ("n2", replaced)):
        report, again = recover_in_place(name, data if name == "n3" else data.with_name(name), source)
        assert again == revision
        assert report.partition(",")[0] == f"Found in {replaced}"


def test_a_recovery_warns_if_the_replaced_data_has_been_taken_away(data):
    """Without the replaced data, n1 is recovered from n3's new data. It would differ from the other two nodes."""
    assert "cannot form a cluster" not in recover_in_place("n3", data, data)[0]
    assert "cannot form a cluster" not in recover_in_place("n2", data.with_name("n2"), data)[0]
    [replaced] = data.glob("replaced-*")
    replaced.rename(data.with_name("kept"))
    assert "cannot form a cluster" in recover_in_place("n1", data.with_name("n1"), data)[0]


def test_two_survivors_are_recovered_in_place_one_after_the_other(data, tmp_path):
    """All three nodes get the state of the longer log, at revision 56, although the sources are replaced on the way."""
    shorter = survivor(tmp_path / "n1", "n1", history("n1", 20), applied=10, commit=10)
    targets = {"n1": shorter, "n3": data, "n2": tmp_path / "n2"}
    assert {recover_in_place(name, path, shorter, data)[1] for name, path in targets.items()} == {56}


@pytest.mark.parametrize("version", ["this one", "an older one"])
def test_once_its_node_has_run_a_recovered_directory_stands_for_itself(data, version):
    """A recovery after the node's start reads the node's own data, and so raises the revision a second time.

    An older version of raftkv does not remove the note when it starts.
    """
    _, revision = recover_in_place("n3", data, data)
    note = (data / "recovered-from").read_text()
    with started(data, "n3"):
        assert "recovered-from" not in names(data)
    if version == "an older one":
        (data / "recovered-from").write_text(note)
    assert recover_in_place("n3", data, data)[1] == revision + 1


def test_a_restored_directory_does_not_stand_for_the_data_that_it_has_replaced(backup, data):
    recover_in_place("n3", data, data)
    assert run(*words(backup, data), "--replace").returncode == 0
    assert recover_in_place("n1", data.with_name("n1"), data)[0].startswith(f"Found in {data},")


def in_own_mounts(script, *arguments):
    """Run a script in a private mount namespace, with `raftkv` as a command. Return all that the script prints."""
    script = f'raftkv() {{ {sys.executable} -m raftkv "$@"; }}; {script}'
    command = ["unshare", "--map-root-user", "--mount", "bash", "-c", script, "bash", *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=100).stdout


@pytest.mark.system
@pytest.mark.parametrize("mount", ['mount -t tmpfs tmpfs "$D" && mkdir "$D/lost+found"', 'mount --bind "$D" "$D"'])
def test_an_empty_disk_takes_a_restore(backup, tmp_path, mount):
    (data := tmp_path / "a disk").mkdir()
    said = in_own_mounts(f'D="{data}" && {mount} && raftkv "$@" && ls "$D"', *words(backup, data))
    assert said.startswith("Restored n1")
    assert set(said.splitlines()[1:]) - {"lost+found"} == NEW_FILES


@pytest.mark.system
@pytest.mark.parametrize("name", ["data", "data/preserved-1", "missing"])
def test_a_node_in_a_read_only_sandbox_names_the_unit_s_setting(data, tmp_path, name):
    """A node that cannot write its directory suggests the systemd setting that would allow it."""
    flags = [
        "--name=n3",
        f"--data-dir={tmp_path / name}",
        *(f"--listen-{side}=127.0.0.1:{own_port()}" for side in ("client", "peer")),
    ]
    said = in_own_mounts(f'mount --bind -o ro {tmp_path} {tmp_path} && raftkv node "$@"', *flags)
    assert "ReadWritePaths=" in said
