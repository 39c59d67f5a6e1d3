"""A restore or recovery removes the copies that killed ones have left, and nothing else.

Both commands build the data directory `data` in a *staging directory* `data.restoring-<random>`, and then rename it.
They first remove each such directory that is unlocked and holds only what these commands write. `Planted` creates a
user's files, and `files` returns the digest and the modification time of everything in a directory.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
from functools import partial

import pytest

from raftkv.server.recovery.restore import recover
from raftkv.storage import restoring
from raftkv.storage.state_store import StateStore
from tests.support.planted import Planted
from tests.support.survivors import CLUSTER, config, files, history, started, survivor
from tests.unit.storage.backups import restore, small_backup


def die_in(function_name, command):
    """Run `command`, and kill this process when it reaches the named function of the module `restoring`."""
    setattr(restoring, function_name, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    command()


def staging_directories(tmp_path):
    return list(tmp_path.glob("data.restoring-*"))


@pytest.fixture
def run_restore(tmp_path):
    """Return a function that restores a small backup into `data`."""
    return partial(restore, small_backup(tmp_path / "backup"), tmp_path / "data")


@pytest.fixture
def old(tmp_path):
    """Return the data directory of a stopped node n3, from which a cluster can be recovered."""
    return survivor(tmp_path / "old", "n3", history("n3", 60), applied=40, commit=50)


@pytest.fixture
def left(tmp_path, old):
    """Return a complete staging directory, as a recovery leaves it if it is killed just before the rename."""
    recover([old], config(tmp_path / "data"))
    return (tmp_path / "data").rename(tmp_path / "data.restoring-abcd1234")


@pytest.mark.parametrize("kind", ["restore", "recover"])
def test_a_repeat_removes_the_directory_of_a_killed_command(tmp_path, run_restore, old, kind):
    command = run_restore if kind == "restore" else partial(recover, [old], config(tmp_path / "data"))
    process = multiprocessing.get_context("spawn").Process(target=die_in, args=("_sync_all", command))
    process.start()
    process.join()
    assert process.exitcode == -signal.SIGKILL
    assert len(staging_directories(tmp_path)) == 1
    command()
    assert staging_directories(tmp_path) == []


def test_a_complete_staging_directory_is_removed(run_restore, left):
    """Each of the following tests changes one thing about this directory, and expects it to stay."""
    run_restore()
    assert not left.exists()


@pytest.mark.parametrize("name", ["notes.txt", "state-1/notes.txt", "damaged"])
def test_a_staging_directory_with_a_users_file_stays_whole(run_restore, left, name):
    Planted(left, name)
    before = files(left)
    run_restore()
    assert files(left) == before


def test_a_users_directory_with_a_similar_name_stays(tmp_path, run_restore, left):
    """The first directory holds no database. The name of the second ends in digits only, which looks like a date."""
    planted = Planted(tmp_path, "data.restoring-incident/log/20270103.log")
    dated = left.rename(tmp_path / "data.restoring-20270104")
    before = files(dated)
    run_restore()
    planted.assert_intact()
    assert files(dated) == before


def test_a_staging_directory_that_a_node_has_used_stays(run_restore, left):
    # A node that opens the directory adds files that no restore writes.
    with started(left, "n3", {"n3": CLUSTER["n3"]}):
        pass
    before = files(left)
    run_restore()
    assert files(left) == before


def test_the_staging_directory_of_a_running_command_stays(tmp_path, run_restore):
    """A second restore overtakes the first, and leaves its directory alone. The first then fails at its rename."""
    with pytest.raises(OSError, match="not empty"), restoring.new_data_dir(tmp_path / "data") as new:  # noqa: PT012
        StateStore.open(new.staging_dir / "state-1", create=True).close()
        run_restore()
        assert (new.staging_dir / "state-1" / "CURRENT").exists()


def test_a_staging_directory_that_is_the_source_of_the_recovery_stays(tmp_path, left):
    before = files(left)
    recover([left], config(tmp_path / "data", initial_cluster=CLUSTER))
    assert files(left) == before


def test_a_link_and_the_staging_directory_of_another_target_stay(tmp_path, run_restore, left):
    other = left.rename(tmp_path / "other.restoring-abcd1234")
    left.symlink_to(other)
    before = files(other)
    run_restore()
    assert files(other) == before
    assert left.is_symlink() is True
