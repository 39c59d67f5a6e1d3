"""What is left of a lost cluster becomes the first node of a new one, with all entries. The old files stay as they are.

The old cluster had the members n1, n2 and n3 (CLUSTER). `survivor` writes the real data directory of one of them from a
list of entries, of which `applied` are in its state and `commit` are known to be committed. `cut_at` compacts its log.
In `history(name, last)`, the entries 1 to 5 publish the member's name, open a session and grant a lease, and include a
member change (4) and a malformed entry (5). Each later entry puts a key of its own, with its index and 300 zero bytes
as the value.

`config` describes the new directory, `started` opens a directory as a node does, and `files` maps each path to its hash
and modification time. `recover` raises the log index by BUMP_MIN, and counts as one revision.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NoReturn

import pytest

from raftkv.raft.types import ConfState, DirectoryRecord, Entry
from raftkv.server.errors import ConfigError
from raftkv.server.recovery import survivors as server_surviving
from raftkv.server.recovery.restore import RecoverConfig, Recovered, RestoreFailed, recover
from raftkv.server.settings.config import founding_conf
from raftkv.state.backups.restoring import BUMP_MIN, convert_for_new_cluster
from raftkv.state.commands import decode_batch
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from raftkv.storage import restoring
from raftkv.storage.leveldb.engine import Engine
from raftkv.storage.log import keys
from raftkv.storage.log.keys import Identity
from raftkv.storage.log.store import LOG_OPTIONS
from raftkv.storage.surviving import lock_survivor
from tests.support import ROOT
from tests.support.survivors import CLUSTER, TOKEN, config, files, history, newest_entry, put, started, survivor
from tests.unit.storage.stores import cut, flip, newest_log_file, place


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """The directory of n3, with 60 entries, of which 50 are committed and 40 are applied."""
    return survivor(tmp_path / "old", "n3", history("n3", 60), applied=40, commit=50)


def expected(entries: Sequence[Entry]) -> StateMachine:
    """The expected state: all entries applied, then renewed, without the code that reads data directories."""
    machine = StateMachine(MemoryStore())
    for each in entries:
        machine.apply(each.index, each.term, decode_batch(each.data) if each.index not in (4, 5) else [])
    convert_for_new_cluster(machine.store)
    return StateMachine(machine.store)


def dump_of(data_dir: Path, name: str, members: dict[str, str]) -> list[bytes]:
    """Check that a node can start consistently on the new directory, and return all records of its state."""
    with started(data_dir, name, members) as storage:
        hard_state, conf = storage.log.initial_state()
        machine = storage.machine
        assert hard_state.term == machine.applied_term
        assert hard_state.commit == machine.applied_index
        assert storage.log.last_index() == machine.applied_index
        assert conf == founding_conf(members, TOKEN)
        assert storage.repaired == []
        return list(machine.dump())


def test_all_entries_are_there_and_the_old_directory_is_as_it_was(tmp_path: Path, old: Path) -> None:
    before = files(old)
    told = recover([old], config(tmp_path / "new"))
    assert files(old) == before
    assert sorted(path.name for path in (tmp_path / "new").iterdir()) == ["log", "log.watermark", "state-1"]
    machine = expected(history("n3", 60))
    assert dump_of(tmp_path / "new", "n3", {"n3": CLUSTER["n3"]}) == list(machine.dump())
    found = told.old_cluster
    assert found.name == "n3"
    assert found.keys == 55
    assert found.last_index == 60
    assert found.last_term == 1
    assert found.uncommitted == 10
    assert found.leases == 1
    assert found.sessions == 1
    assert found.alarms == 0
    assert found.cluster_size == 3
    assert found.has_majority is False
    assert found.others == []
    assert found.damage == []
    assert found.notes == []
    newest = max(mtime for path, (_, mtime) in before.items() if path.suffix in (".log", ".watermark"))
    assert found.last_written_at == pytest.approx(newest / 1e9)
    assert told.restored.backup_revision == found.revision == machine.revision - 1


def test_it_is_private_and_belongs_to_the_node_s_user(tmp_path: Path, old: Path) -> None:
    """Operators run this command as root, but nodes run as another user."""
    user = 12345 if os.geteuid() == 0 else os.geteuid()
    os.chown(old, user, -1)
    recover([old], config(tmp_path / "new"))
    made = [tmp_path / "new", *(tmp_path / "new").rglob("*")]
    assert {path.stat().st_uid for path in made} == {user}
    assert made[0].stat().st_mode & 0o777 == 0o700


def test_nodes_of_one_cluster_begin_alike(tmp_path: Path, old: Path) -> None:
    members = {"a": "127.0.0.1:7", "b": "127.0.0.1:8", "c": "127.0.0.1:9"}
    dumps = []
    for name in members:
        recover([old], config(tmp_path / name, name=name, initial_cluster=members))
        dumps.append(dump_of(tmp_path / name, name, members))
    assert dumps[0] == dumps[1] == dumps[2] == list(expected(history("n3", 60)).dump())


def test_a_compacted_log_is_applied_on_top_of_its_state(tmp_path: Path) -> None:
    old = survivor(tmp_path / "old", "n3", history("n3", 60), applied=40, commit=50, cut_at=30)
    recover([old], config(tmp_path / "new"))
    assert dump_of(tmp_path / "new", "n3", {"n3": CLUSTER["n3"]}) == list(expected(history("n3", 60)).dump())


def test_the_furthest_is_taken_by_term_before_index(tmp_path: Path) -> None:
    """As in an election, the log with the latest term wins over a longer one, and the index breaks a tie."""
    long = survivor(tmp_path / "n1", "n1", history("n1", 60), applied=10, commit=10)
    later = survivor(tmp_path / "n2", "n2", [*history("n2", 20), put(21, 2)], applied=10, commit=10)
    longer = survivor(tmp_path / "n3", "n3", [*history("n3", 20), put(21, 2), put(22, 2)], applied=10, commit=10)
    for number, order in enumerate(([long, later, longer], [longer, long, later])):
        found = recover(order, config(tmp_path / f"new-{number}")).old_cluster
        assert found.path == longer
        assert found.name == "n3"
        assert found.last_index == 22
        assert found.last_term == 2
        assert {(other.name, other.last_term, other.last_index) for other in found.others} == {
            ("n1", 1, 60),
            ("n2", 2, 21),
        }


def refused(directories: Sequence[Path], wanted: RecoverConfig) -> str:
    """Assert that `recover` fails without changing or leaving any file, and return the text of its error."""
    around = wanted.data_dir.parent
    before = files(around)
    # The parent's modification time changes, because a temporary directory was created and removed in it.
    before.pop(around)
    with pytest.raises(RestoreFailed) as caught:
        recover(directories, wanted)
    after = files(around)
    after.pop(around)
    assert after == before
    text = str(caught.value)
    assert ".restoring-" not in text, "it speaks of the old files, not of copies"
    return text


def test_directories_of_two_clusters_are_refused(tmp_path: Path, old: Path) -> None:
    members = {"x": "127.0.0.1:5"}
    with started(tmp_path / "x", "x", members):
        pass
    text = refused([old, tmp_path / "x"], config(tmp_path / "new"))
    assert text.startswith(f"{tmp_path / 'x'}: belongs to cluster ")
    assert text.endswith("specify directories from a single cluster")


@pytest.mark.parametrize("wrong", ["empty", "parent", "log", "other database"])
def test_what_is_no_data_directory_is_refused(tmp_path: Path, old: Path, wrong: str) -> None:
    path = {"empty": tmp_path / "empty", "parent": tmp_path, "log": old / "log"}.get(wrong, tmp_path / "other")
    path.mkdir(exist_ok=True)
    wanted = config(tmp_path.with_name(f"{tmp_path.name}-new") / "data")
    wanted.data_dir.parent.mkdir()
    if wrong == "other database":
        shutil.copytree(old / "state-1", path / "log")
        assert "a LevelDB, but not a raftkv log" in refused([path], wanted)
    else:
        assert "is not a node's data directory: it contains no log" in refused([path], wanted)


def test_a_node_that_never_had_anything_is_refused(tmp_path: Path) -> None:
    with started(tmp_path / "old", "n3"):
        pass
    assert "never had any log entries; there is nothing to recover" in refused(
        [tmp_path / "old"], config(tmp_path / "new")
    )


@pytest.mark.slow
def test_a_directory_in_use_is_refused_and_cannot_be_used_meanwhile(tmp_path: Path, old: Path) -> None:
    script = """
import sys
from pathlib import Path
from tests.support.survivors import started
try:
    with started(Path(sys.argv[1]), "n3"):
        print("started", flush=True)
        sys.stdin.read()
except Exception as error:
    print(error)
"""
    command = [sys.executable, "-c", script, str(old)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT) as node:
        assert node.stdout is not None
        assert node.stdout.readline() == "started\n"
        with pytest.raises(RestoreFailed, match=r"old: a node is running on it; stop that node first"):
            recover([old], config(tmp_path / "new"))
        node.communicate("")
    assert not (tmp_path / "new").exists()
    with lock_survivor(old):
        done = subprocess.run(command, input="", capture_output=True, text=True, cwd=ROOT, timeout=60, check=True)
        assert "open in another process" in done.stdout


def test_the_new_directory_must_be_new_and_elsewhere(tmp_path: Path, old: Path) -> None:
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "x").touch()
    assert "is not empty (x); nothing was changed" in refused([old], config(tmp_path / "full"))
    for place_ in (old, old / "new", old / "a" / "b"):
        with pytest.raises(RestoreFailed, match="surviving directories, which must remain unchanged"):
            recover([old], config(place_))
    assert not (old / "a").exists()


def test_too_little_space_is_said_before_anything_is_copied(
    tmp_path: Path, old: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)
    files_at_check = []

    def little_space(staging_dir: Path) -> Any:
        files_at_check.append([path for path in staging_dir.rglob("*") if path.is_file()])
        return usage._replace(free=5_000_000)

    monkeypatch.setattr(shutil, "disk_usage", little_space)
    # The command wants the size of the small old files plus a margin of 64 MiB.
    assert "5 MB are free on this disk, but 67 MB are needed; choose a --data-dir" in refused(
        [old], config(tmp_path / "new")
    )
    assert files_at_check == [[]]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [10, 3_000, 20_000])
def test_a_disk_that_is_full_leaves_nothing(tmp_path: Path, old: Path, limit: int) -> None:
    """A limit on the size of files makes real writes fail. That must not look like damage to the old files."""
    script = """
import resource, sys
from pathlib import Path
from raftkv.server.recovery.restore import RestoreFailed, recover
from tests.support.survivors import config
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[3]), resource.RLIM_INFINITY))
try:
    recover([Path(sys.argv[1])], config(Path(sys.argv[2])))
except RestoreFailed as error:
    print(error)
"""
    command = [sys.executable, "-c", script, str(old), str(tmp_path / "new"), str(limit)]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=60, check=True)
    assert "File too large" in done.stdout
    assert "--salvage" not in done.stdout
    assert list(tmp_path.iterdir()) == [old]


@pytest.mark.parametrize("step", ["gather", "create_log", "_sync_all"])
def test_nothing_is_left_of_what_was_interrupted(
    tmp_path: Path, old: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """Ctrl-C arrives while entries are replayed, while the new log is created, or during the final sync."""

    def interrupt(*_: object, **__: object) -> NoReturn:
        raise KeyboardInterrupt

    where = {"gather": server_surviving, "create_log": sys.modules[recover.__module__]}.get(step, restoring)
    monkeypatch.setattr(where, "_replay" if step == "gather" else step, interrupt)
    with pytest.raises(KeyboardInterrupt):
        recover([old], config(tmp_path / "a" / "new"))
    assert list(tmp_path.iterdir()) == [old]


# --- damage


def lost_end(old: Path) -> None:
    """Cut 3000 bytes, which is seven entries, off the end of the log."""
    cut(newest_log_file(old / "log"), 3000)


def no_watermark(old: Path) -> None:
    """Delete the file that records how far the log has been written."""
    (old / "log.watermark").unlink()


@pytest.mark.parametrize(
    ("damage", "fault", "last"),
    [
        # This flips a bit in entry 30. The whole log is then unusable, which leaves the state with its 40 entries.
        (newest_entry, "checksum mismatch", 40),
        (lost_end, "the newest part of the log is lost", 53),
        (no_watermark, "cannot be verified as complete", 60),
    ],
)
def test_damage_is_refused_with_what_is_left_and_salvage_goes_on_with_that(
    tmp_path: Path, old: Path, damage: Callable[[Path], None], fault: str, last: int
) -> None:
    """`fault` is part of the error's text, and `last` is the last entry that can still be recovered."""
    damage(old)
    text = refused([old], config(tmp_path / "new", name="n3"))
    assert text.startswith(f"{old}/log")
    assert fault in text
    assert f"The readable data ends with log entry {last}: revision " in text
    assert "use --salvage to continue with this one" in text
    told = recover([old], config(tmp_path / "new", name="n3", salvage=True))
    assert len(told.old_cluster.damage) == 1
    assert fault in told.old_cluster.damage[0]
    assert told.old_cluster.last_index == last
    assert dump_of(tmp_path / "new", "n3", {"n3": CLUSTER["n3"]}) == list(expected(history("n3", last)).dump())


def test_without_a_log_it_asks_for_the_name(tmp_path: Path, old: Path) -> None:
    # The node's name is stored in its log, which this damages.
    newest_entry(old)
    with pytest.raises(ConfigError, match=r"name: is required because .* the members were: n3"):
        recover([old], config(tmp_path / "new", salvage=True))
    with pytest.raises(ConfigError, match=r"initial_cluster: is required: .* no peer address for 'n9'; .* were: n3"):
        recover([old], config(tmp_path / "new", salvage=True, name="n9"))
    assert list(tmp_path.iterdir()) == [old]


@pytest.mark.parametrize("damage", [newest_entry, lost_end, no_watermark])
def test_a_damaged_log_cannot_be_compared(tmp_path: Path, old: Path, damage: Callable[[Path], None]) -> None:
    """A damaged log is not simply passed over, because it may have had entries that the other logs lack."""
    other = survivor(tmp_path / "n1", "n1", history("n1", 20), applied=10, commit=10)
    damage(old)
    for order in ([old, other], [other, old]):
        text = refused(order, config(tmp_path / "new", salvage=True))
        assert text.startswith(f"{old}: cannot be compared with the others: {old}/log")
        assert text.endswith("recover from it alone to see how much data it has, then from the others without it")


def damaged_state(old: Path) -> None:
    """Flip a bit in the value of entry 30, in the write-ahead log of the state's database."""
    file = newest_log_file(old / "state-1")
    flip(file, place(file, b"30" + bytes(300)) + 100)


def missing_table(old: Path) -> None:
    """Delete the file through which LevelDB finds the state's tables."""
    (old / "state-1" / "CURRENT").unlink()


def missing_state(old: Path) -> None:
    shutil.rmtree(old / "state-1")


@pytest.mark.parametrize("damage", [missing_table, missing_state])
def test_a_damaged_state_is_made_anew_from_a_log_that_has_everything(
    tmp_path: Path, old: Path, damage: Callable[[Path], None]
) -> None:
    damage(old)
    told = recover([old], config(tmp_path / "new"))
    assert told.old_cluster.damage == []
    assert str(old / "state-1") in told.old_cluster.notes[0]
    assert "it was rebuilt from the log" in told.old_cluster.notes[0]
    assert dump_of(tmp_path / "new", "n3", {"n3": CLUSTER["n3"]}) == list(expected(history("n3", 60)).dump())


def test_a_torn_end_of_the_state_is_replayed(tmp_path: Path, old: Path) -> None:
    """A power failure can damage the end of the state's write-ahead log. The Raft log has the missing entries."""
    damaged_state(old)
    told = recover([old], config(tmp_path / "new"))
    assert told.old_cluster.last_index == 60
    assert dump_of(tmp_path / "new", "n3", {"n3": CLUSTER["n3"]}) == list(expected(history("n3", 60)).dump())


@pytest.mark.parametrize("damage", [damaged_state, missing_table, missing_state])
def test_a_damaged_state_without_its_entries_is_refused(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    old = survivor(tmp_path / "old", "n3", history("n3", 60), applied=40, commit=50, cut_at=35)
    damage(old)
    text = refused([old], config(tmp_path / "new"))
    assert text.startswith(f"{old}/state-1")


def test_a_table_that_is_damaged_is_found(tmp_path: Path) -> None:
    """Even if applying the entries does not read it: every record is read before the command succeeds."""
    old = survivor(tmp_path / "old", "n3", history("n3", 60), applied=40, commit=50, cut_at=35)
    with started(old, "n3") as storage:
        storage.state.compact()
    table = max((old / "state-1").glob("*.ldb"), key=lambda file: file.stat().st_size)
    flip(table, place(table, b"20" + bytes(300)) + 100)
    assert refused([old], config(tmp_path / "new")).startswith(f"{old}/state-1")


def test_log_and_state_both_damaged(tmp_path: Path, old: Path) -> None:
    newest_entry(old)
    missing_table(old)
    text = refused([old], config(tmp_path / "new", salvage=True))
    assert f"{old}/log" in text
    assert f"{old}/state-1" in text
    assert text.endswith("or a backup with `raftkv snapshot restore`")


def test_a_log_of_another_format_is_named(tmp_path: Path, old: Path) -> None:
    with closing(Engine.open(old / "log", LOG_OPTIONS, create=False)) as engine:
        batch = engine.batch(sync=True)
        batch.put(keys.KEY_IDENTITY, keys.encode_identity(Identity(1, 2, "n3", format_version=99)))
        engine.write(batch, sync=True)
    text = refused([old], config(tmp_path / "new", salvage=True))
    assert text.startswith(f"{old}/log: written in format 99; ")
    assert text.endswith("; run the raftkv version that wrote it, or a later one")


def test_a_majority_is_one_only_if_the_members_are_certain(tmp_path: Path) -> None:
    """`has_majority` promises that the result has every acknowledged write.

    That takes the directories of two different members, which know the current membership, and which are the very
    directories (*stores*) that the cluster has on record.
    """
    entries = history("n1", 20)
    records = []
    one = survivor(tmp_path / "n1", "n1", entries, applied=10, commit=10)
    two = survivor(tmp_path / "n2", "n2", entries, applied=10, commit=10)
    # n3 has not applied the member change in entry 4, so it does not know the current membership.
    changed = survivor(tmp_path / "n3", "n3", entries, applied=3, commit=10)
    # Put the three stores on record in each state.
    for name in CLUSTER:
        with started(tmp_path / name, name) as storage:
            records.append(DirectoryRecord(storage.identity.node_id, storage.directory_identity.id, 10))
    conf = ConfState(founding_conf(CLUSTER, TOKEN).voters, directories=tuple(sorted(records)))
    for name in CLUSTER:
        with started(tmp_path / name, name) as storage:
            assert not list(storage.apply([], conf, must_pause=bool))
    # A copy of n2's directory and a new, empty directory of n2 are other stores.
    copy = shutil.copytree(two, tmp_path / "copy")
    with started(emptied := tmp_path / "emptied", "n2"):
        pass
    n3 = {"name": "n3", "initial_cluster": {"n3": CLUSTER["n3"]}}
    for number, given in enumerate(([one, two], [one, one], [changed, one], [one, copy], [one, emptied])):
        found = recover(given, config(tmp_path / f"new-{number}", **n3)).old_cluster
        assert found.has_majority == (given == [one, two])
        assert found.not_on_record == [path for path in given if path in (copy, emptied)]
    # Data that a node has set aside spoils the promise, unless it is known to have no committed writes.
    for name, facts in (("a", '{"committed": false}'), ("b", '{"committed": true}'), ("c", "damaged")):
        (two / f"preserved-{name}").mkdir()
        (two / f"preserved-{name}" / "differs").write_text(facts)
        (two / f"preserved-{name}" / "reported").touch()
    found = recover([one, two], config(tmp_path / "new", **n3)).old_cluster
    assert found.has_majority is False
    assert found.preserved == [two / "preserved-b", two / "preserved-c"]


@pytest.mark.parametrize(
    ("settings", "field"),
    [
        ({"name": "n4", "initial_cluster": CLUSTER}, "name"),
        ({"initial_cluster_token": ""}, "initial_cluster_token"),
        ({"bump_revision": 5}, "bump_revision"),
    ],
)
def test_wrong_settings_are_named_before_anything_is_read(tmp_path: Path, settings: dict[str, Any], field: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config(tmp_path / "new", **settings)
    assert caught.value.field == field


def test_it_can_be_recovered_from_what_was_recovered(tmp_path: Path, old: Path) -> None:
    first: Recovered = recover([old], config(tmp_path / "1"))
    second = recover([tmp_path / "1"], config(tmp_path / "2", name="n3", initial_cluster={"n3": CLUSTER["n3"]}))
    assert second.old_cluster.revision == first.old_cluster.revision + 1
    assert second.old_cluster.last_index == first.old_cluster.last_index + BUMP_MIN
    assert second.config.conf.voters == (second.restored.node_id,)
