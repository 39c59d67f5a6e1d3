"""`--replace` warns if the data that it moves aside has used revisions that the new data would issue again.

The commands and the data directories are real. In place of a running node, `run_node_on` opens a directory as a node
does, and adds writes to its log. A restore or recovery begins a billion revisions above its source, unless
--bump-revision asks for more. `survivor` writes the directory of a node that was never restored, at revision 56.
"""

import re
import shutil

import pytest

from raftkv.raft.types import HardState
from raftkv.server.recovery.replaced_data import bump_beyond
from tests.support.survivors import files, history, put, started, survivor
from tests.unit.cli.running import run
from tests.unit.storage.backups import small_backup

MEMBERS = {"n1": "127.0.0.1:1"}
BILLION = 1_000_000_000
BACKUP_REVISION = 42


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


@pytest.fixture
def restore(tmp_path, data):
    """A function that restores the same backup into `data`, checks the exit code, and returns stderr."""
    backup = small_backup(tmp_path / "backup")
    return lambda *options: replace_data(data, "snapshot", "restore", backup, *options)


def replace_data(data, *words):
    result = run(*words, "--replace", "--name=n1", f"--data-dir={data}", "--initial-cluster=n1=127.0.0.1:1")
    assert result.returncode == 0, result.stderr
    return result.stderr


def run_node_on(data, writes):
    """Leave `data` as a killed node would: the writes are in its log, but its state does not have them yet."""
    with started(data, "n1", MEMBERS) as storage:
        last = storage.log.last_index()
        term = storage.log.term(last)
        storage.log.append(HardState(term, 0, last), [put(last + 1 + each, term) for each in range(writes)])


def advised_bump(stderr):
    (bump,) = re.findall(r"--bump-revision \d+", stderr)
    return bump.split()


def test_a_second_restore_warns_and_its_advice_ends_the_warning(restore, data):
    restore()
    run_node_on(data, writes=5)

    warning = restore()

    assert f"has reached revision {BACKUP_REVISION + BILLION + 5}," in warning
    assert advised_bump(warning) == ["--bump-revision", "2000000000"]
    assert restore(*advised_bump(warning)) == ""


def test_repeating_the_second_restore_without_the_bump_warns_again(restore, data):
    restore()
    run_node_on(data, writes=5)
    restore()

    assert advised_bump(restore()) == ["--bump-revision", "2000000000"]


def test_a_first_restore_does_not_warn(restore, data):
    survivor(data, "n1", history("n1", 60), applied=40, commit=50)

    assert restore() == ""


@pytest.mark.parametrize("first_bump", [BILLION, 5 * BILLION])
def test_a_restore_that_was_never_started_has_used_no_revisions(restore, first_bump):
    restore(f"--bump-revision={first_bump}")

    assert restore() == ""


def test_a_second_recovery_from_the_same_directory_warns(tmp_path, data):
    old = survivor(tmp_path / "old", "n1", history("n1", 60), applied=40, commit=50)
    replace_data(data, "recover", old)
    run_node_on(data, writes=5)

    warning = replace_data(data, "recover", old)

    assert replace_data(data, "recover", old, *advised_bump(warning)) == ""


def test_reading_the_replaced_data_changes_no_file_of_it(restore, data):
    restore()
    run_node_on(data, writes=5)
    before = {path.relative_to(data): content for path, content in files(data).items() if path.is_file()}

    restore()

    (replaced,) = data.glob("replaced-*")
    after = {path.relative_to(replaced): content for path, content in files(replaced).items() if path.is_file()}
    assert after == before
    assert {path.name for path in data.iterdir()} == {"log", "log.watermark", "state-1", replaced.name}


@pytest.mark.parametrize("damaged", ["state-1/CURRENT", "state-1/MANIFEST-*", "state-1", "log"])
def test_unreadable_data_gets_a_note_and_does_not_fail_the_restore(restore, data, damaged):
    restore()
    run_node_on(data, writes=5)
    for path in data.glob(damaged):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.write_bytes(b"garbage")

    assert "Note: the last revision of" in restore()


@pytest.mark.parametrize(
    ("used_revisions", "bump"),
    [
        pytest.param(50, BILLION, id="a snapshot of etcd, which gets no bump by default"),
        pytest.param(2 * BILLION - 90, 3 * BILLION, id="a node that was slightly behind"),
        pytest.param(2 * BILLION + 90, 3 * BILLION, id="a node that was slightly ahead"),
        pytest.param(1000 * BILLION, None, id="more than the highest bump"),
    ],
)
def test_the_advised_bump_leaves_room_for_the_other_nodes(used_revisions, bump):
    """The bump is a whole number of billions with at least half a billion to spare, or None if that is too high."""
    assert bump_beyond(BACKUP_REVISION + used_revisions, BACKUP_REVISION) == bump
