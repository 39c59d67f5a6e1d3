"""A node removes its own leftovers, and leaves the user's files in its data directory as they are.

`Planted(root, *names)` creates a user's files. Its `assert_intact` checks their content and modes, `others` lists all
other paths, and `assert_alone` also checks that there are none. `IN_DATA_DIR` holds many names that resemble a node's.
`leave` creates empty files that stand for an interrupted node's leftovers, and `image` copies a directory as a kill
would leave it.

After `set_aside.mark`, the node moves its data to `evidence-<term>-<index>`, together with the marker `differs`. It
keeps `EVIDENCE_MAX` (2) such folders, and reads the newest through hard links in `comparing`. The *ballast* is a file
that reserves disk space.
"""

import errno
import os
import shutil
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.common.node_files import DATA_DIRECTORY, DATABASE
from raftkv.common.own_files import foreign_paths, own_files, remove_own_files
from raftkv.server.disk import revision_ages
from raftkv.server.disk.node_storage import interrupted_join, must_join
from raftkv.server.settings.config import NodeConfig
from raftkv.storage import ballast, data_dir, set_aside, uncut_state
from raftkv.storage.errors import StoreOccupied, StoreUnusable
from raftkv.storage.leveldb import folders
from raftkv.storage.state_store import StateStore
from tests.support.planted import IN_DATA_DIR, INDEX_AND_TERM, Planted, leave
from tests.support.survivors import started
from tests.unit.storage.stores import before_each, image

# These are the names of temporary files, which a start removes.
SCRATCH = (
    *("state-0.tmp/000009.log.whole", "state-0.tmp/log/CURRENT", "state-0.tmp/state-1/LOCK", "state-00.tmp/CURRENT"),
    *("state-000.tmp/table", "state-000.tmp/MANIFEST-0", "state-000.tmp/state/1000000.ldb", "state-0000.tmp/LOG.old"),
    *("state-000.tmp/copies/0/log/LOG", "state-000.tmp/copies/0/log.watermark", "state-5.tmp/000001.dbtmp"),
    *("comparing/MANIFEST-000004", f"snapshots/{INDEX_AND_TERM}.snap", f"snapshots/{INDEX_AND_TERM}.tmp"),
)
# These are the files of an unfinished snapshot transfer, which a start removes only if the disk is full.
RECEIVED = tuple(f"incoming/{INDEX_AND_TERM}-{1:016x}.{suffix}" for suffix in ("part", "offset", "list"))
# A node would overwrite or remove a user's file with one of these names.
NEEDED = (
    *("log", "log/LOG", "log/2024.log", "log/CURRENT", "state-1", "state-1/LOCK", "state-2024/20240101.log", "store"),
    *("store.spare", "store.tmp", "log.watermark", "log.reached-2024", "ballast", "damaged", "differs", "rejoining"),
    *("last-backup", "peer-addresses", "growth-samples", "revision-ages.tmp", "disk-alarm", "recovered-from"),
    *("snapshots", "incoming", f"snapshots/{INDEX_AND_TERM}.snap", "comparing/LOG", "evidence-2024-12/store"),
)


def start(directory):
    """Do what a node's process does at its start, and return the last index of its log."""
    data_dir.check_first_use(directory)
    ballast.make_room_to_start(directory)
    data_dir.take_damage_note(directory)
    set_aside.set_aside(directory)
    interrupted_join(directory)
    must_join(NodeConfig(name="n1", data_dir=directory))
    with started(directory, "n1") as storage:
        return storage.log.last_index()


def images_of_each_step(directory, target, action):
    """Run `action` on the directory, and return a copy from before each removal or rename that it makes."""
    images = []
    with pytest.MonkeyPatch.context() as patch:
        steps = "unlink rmdir rename replace"
        before_each(patch, steps, lambda *_: images.append(image(directory, target / str(len(images)))))
        action(directory)
    assert len(images) > 10
    return images


@pytest.mark.parametrize("name", NEEDED)
def test_the_first_use_is_refused_if_a_file_has_a_name_that_the_node_needs(tmp_path, name):
    planted = Planted(tmp_path, name)
    with pytest.raises(StoreOccupied, match=f"^{tmp_path / name}: was not created by raftkv"):
        start(tmp_path)
    planted.assert_alone()


@pytest.mark.parametrize("gone", ["log", "log state-1", "log* state-1", "log* state-1 store*"])
def test_what_an_operator_has_left_of_a_node_is_not_in_the_way(tmp_path, gone):
    """After the paths `gone` are deleted, the rest is still recognized as a node's, so the check raises nothing."""
    start(tmp_path)
    ballast.resize(tmp_path, ballast.wanted_bytes(0, 1 << 40))
    (tmp_path / "last-backup").write_text("1798761600\n")
    revision_ages.save(tmp_path, 1, [(60.0, 7)])
    for path in [path for pattern in gone.split() for path in tmp_path.glob(pattern)]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    data_dir.check_first_use(tmp_path)


def test_a_directory_whose_files_are_all_damaged_is_still_a_nodes(tmp_path):
    start(tmp_path)
    for file in own_files(tmp_path, DATA_DIRECTORY):
        file.write_bytes(b"\xff" * 40)
    data_dir.check_first_use(tmp_path)


def test_a_start_removes_leftovers_among_the_users_files(tmp_path):
    planted = Planted(tmp_path, *IN_DATA_DIR)
    start(tmp_path)
    states = ("state-2024/CURRENT", "owns-state-2024", "state-4/000007.ldb", "owns-state-4", "owns-state-6")
    leftovers = leave(tmp_path, *SCRATCH, *states, "uncut-state/CURRENT", "damaged2")
    start(tmp_path)
    planted.assert_intact()
    # The name damaged2 only resembles the name of a node's file.
    assert [path.name for path in leftovers if path.exists()] == ["damaged2"]
    assert not any((tmp_path / name).exists() for name in ("state-4", "state-5.tmp", "state-000.tmp/copies"))


@pytest.mark.parametrize("name", ["state-20270105", "state-2"])
@pytest.mark.parametrize("has_claims", [True, False], ids=["made by this release", "made by 0.11.0"])
def test_an_operators_copy_of_the_state_outlasts_every_cleanup(tmp_path, name, has_claims):
    start(tmp_path)
    copy = shutil.copytree(tmp_path / "state-1", tmp_path / name)
    files = sorted(copy.iterdir())
    if not has_claims:
        (tmp_path / "owns-state-1").unlink()
    start(tmp_path)
    assert sorted(copy.iterdir()) == files
    # A recovery without a log reads the newest of these, so the copy must not be among them.
    assert data_dir.state_directories(tmp_path) == [tmp_path / "state-1"]
    assert data_dir.next_state_name(tmp_path) == ("state-3" if name == "state-2" else "state-2")
    data_dir.remove_node(tmp_path)
    assert not (tmp_path / "state-1").exists()
    # This is how a local cluster is wiped.
    remove_own_files(tmp_path, DATA_DIRECTORY)
    start(tmp_path)
    assert sorted(copy.iterdir()) == files


def test_a_new_node_refuses_to_take_a_spared_copy_for_its_first_state(tmp_path):
    """The node was using state-2 when it was wiped, and state-1 was an operator's copy."""
    start(tmp_path)
    shutil.copytree(tmp_path / "state-1", tmp_path / "state-2")
    (tmp_path / "owns-state-1").rename(tmp_path / "owns-state-2")
    data_dir.remove_node(tmp_path)
    remove_own_files(tmp_path, DATA_DIRECTORY)
    files = sorted(tmp_path.rglob("*"))
    with pytest.raises(StoreOccupied, match=r"state-1.* a new node needs this name.* move it"):
        start(tmp_path)
    assert sorted(tmp_path.rglob("*")) == files
    copy = (tmp_path / "state-1").rename(tmp_path / "state-20270105")
    start(tmp_path)
    assert (copy / "CURRENT").exists()


def test_an_operators_copies_outlast_the_evidence_that_they_resemble_or_were_moved_into(tmp_path):
    start(tmp_path)
    shutil.copytree(tmp_path / "state-1", tmp_path / "state-20270105")
    for index in range(set_aside.EVIDENCE_MAX + 2):
        start(tmp_path)
        set_aside.mark(tmp_path, {"term": 1, "index": index})
        evidence, _ = set_aside.set_aside(tmp_path)
        if index == 0:
            shutil.copytree(evidence, tmp_path / "evidence-20270105-1")
    assert not (tmp_path / "evidence-1-0/state-1").exists()
    assert (tmp_path / "evidence-1-0/state-20270105/CURRENT").exists()
    assert (tmp_path / "evidence-20270105-1/state-1/CURRENT").exists()


def test_a_full_disk_costs_only_our_files(tmp_path, monkeypatch):
    planted = Planted(tmp_path, *IN_DATA_DIR)
    start(tmp_path)
    leftovers = leave(tmp_path, *SCRATCH, *RECEIVED, "ballast")
    ballast.resize(tmp_path, 4096)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    assert ballast.make_room_to_start(tmp_path)
    planted.assert_intact()
    assert not any(path.exists() for path in leftovers)


def test_no_link_with_one_of_our_names_is_followed(tmp_path):
    """Links with a node's names point outside. No write or removal by the node changes what they point to."""
    outside = Planted(tmp_path / "outside", "file", "db/CURRENT", "db/000003.log")
    data = tmp_path / "data"
    start(data)
    planted = Planted(data)
    for name in ("state-7", "state-8.tmp", "state-0.tmp", "state-000.tmp", "comparing", "uncut-state", "evidence-1-1"):
        planted.link(name, outside.root / "db")
    for name in (f"snapshots/{INDEX_AND_TERM}.snap", "state-6/CURRENT"):
        planted.link(name, outside.root / "file")
    for name in ("ballast", "damaged", "differs.tmp", "peer-addresses.tmp", "revision-ages.tmp", "log.watermark.tmp"):
        (data / name).symlink_to(outside.root / "file")
    start(data)
    ballast.resize(data, 4096)
    data_dir.write_peers(data, ["127.0.0.1:1"])
    data_dir.note_damage_for_next_start(data, "a fault")
    revision_ages.save(data, 1, [])
    uncut_state.save(data / "state-1")
    set_aside.mark(data, {"term": 1, "index": 2})
    start(data)
    assert set_aside.open_evidence(data) is None
    data_dir.remove_node(data)
    outside.assert_alone()
    planted.assert_intact()


def test_a_node_starts_after_any_step_of_its_removal_among_the_users_files(tmp_path):
    planted = Planted(tmp_path / "data", "log/app.log", "state-1/README", "snapshots/mine.snap", "state-0.tmp/mine")
    # The second start makes LevelDB write tables.
    for _ in range(2):
        start(planted.root)
    images = images_of_each_step(planted.root, tmp_path, data_dir.remove_node)
    planted.assert_alone()
    for each in images:
        assert start(each) == 0
        # The four files of the user are still there.
        assert len(list(foreign_paths(each, DATA_DIRECTORY))) == 4


def test_data_is_set_aside_whole_after_any_step_and_without_the_users_files(tmp_path):
    planted = Planted(tmp_path / "data", "log/app.log", "state-1/README", "snapshots/mine.snap")
    start(planted.root)
    files = {str(file.relative_to(planted.root)) for file in own_files(planted.root, DATA_DIRECTORY)}
    # An image has no lock files.
    files -= {"log/LOCK", "state-1/LOCK"}
    set_aside.mark(planted.root, {"term": 1, "index": 2})
    for each in images_of_each_step(planted.root, tmp_path, set_aside.set_aside):
        start(each)
        evidence = each / "evidence-1-2"
        assert {str(file.relative_to(evidence)) for file in evidence.rglob("*") if file.is_file()} == {
            *files,
            "differs",
        }
    planted.assert_intact()


def test_old_evidence_goes_without_the_users_files(tmp_path):
    planted = Planted(tmp_path, *IN_DATA_DIR, "evidence-1-0/analysis.md", "evidence-1-0/log/dump.txt")
    for index in range(set_aside.EVIDENCE_MAX + 1):
        start(tmp_path)
        set_aside.mark(tmp_path, {"term": 1, "index": index})
        set_aside.set_aside(tmp_path)
        set_aside.close_evidence(set_aside.open_evidence(tmp_path))
    planted.assert_intact()
    # The oldest of the three has lost the node's files, and only the user's files are left of it.
    assert sorted(path.parent.name for path in tmp_path.glob("evidence-1-*/differs")) == [
        "evidence-1-1",
        "evidence-1-2",
    ]
    assert not [name for name in planted.others() if name.startswith(("evidence-1-0", "comparing"))]
    assert set_aside.unreported(tmp_path) == []


def test_a_log_on_another_disk_is_set_aside_and_begun_there_again(tmp_path, monkeypatch):
    """`log` is a link to another disk, from which no file can be renamed. The log's files are copied instead.

    The link stays, so the next start creates its log on that disk again.
    """
    disk = Planted(tmp_path / "disk", "notes.txt")
    planted = Planted(tmp_path / "data")
    rename = Path.rename
    planted.link("log", disk.root)
    start(planted.root)
    log = {file.name: file.read_bytes() for file in own_files(disk.root, DATABASE)}

    def rename_within_a_disk(path, target):
        if path.resolve().parent == disk.root:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", rename_within_a_disk)
    set_aside.mark(planted.root, {"term": 1, "index": 2})
    evidence, _ = set_aside.set_aside(planted.root)
    assert {file.name: file.read_bytes() for file in (evidence / "log").iterdir()} == log
    disk.assert_alone()
    start(planted.root)
    assert "CURRENT" in disk.others()
    remove_own_files(planted.root, DATA_DIRECTORY)
    disk.assert_alone()
    planted.assert_alone()


def test_the_uncut_state_is_saved_and_dropped_among_the_users_files(tmp_path):
    """The *uncut state* is a copy of the state from before a repair. Dropping it leaves only the state's own files."""
    planted = Planted(tmp_path, *IN_DATA_DIR)
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as state:
        state.write([(b"k", b"v")], ())
    uncut_state.save(tmp_path / "state-1")
    with closing(StateStore.open(tmp_path / "uncut-state", create=False)) as copy:
        assert copy.get(b"k") == b"v"
    uncut_state.drop(tmp_path)
    planted.assert_intact()
    assert all(name.startswith("state-1/") for name in planted.others())


def test_a_nodes_files_that_cannot_be_read_are_not_called_the_users(tmp_path, monkeypatch):
    start(tmp_path)

    # The refusal is simulated, because modes do not stop root, who may run this test.
    def refuse(path, *_, **__):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))

    # A missing log stands for a folder that is closed to this user.
    shutil.rmtree(tmp_path / "log")
    monkeypatch.setattr(Path, "open", refuse)
    with pytest.raises(StoreUnusable, match="Permission denied; give the node's user"):
        data_dir.check_first_use(tmp_path)


def test_a_second_name_of_the_current_state_is_no_leftover(tmp_path):
    (file,) = leave(tmp_path, "state-2/CURRENT")
    (tmp_path / "state-1").symlink_to("state-2")
    for current in ("state-1", "state-2"):
        assert data_dir.remove_leftovers(tmp_path, current) == []
    assert file.exists()


def test_links_to_the_data_are_set_aside_if_the_data_cannot_be(tmp_path, monkeypatch):
    """The log and the state are links, and there is no room to copy their files. The links move, and still work."""
    data = tmp_path / "data"
    start(data)
    for name, folder in {"log": "log", "state-2": "state-1"}.items():
        (data / folder).rename(tmp_path / name)
        (data / name).symlink_to(f"../{name}")
    monkeypatch.setattr(folders, "_has_room", lambda *_: False)
    set_aside.mark(data, {"term": 1, "index": 2})
    evidence, _ = set_aside.set_aside(data)
    assert sorted(path.name for path in data.iterdir()) == ["evidence-1-2", "rejoining"]
    assert data_dir.state_directories(evidence) == [evidence / "state-2"]
    assert (evidence / "log/CURRENT").exists()


def test_a_linked_folder_keeps_its_permissions(tmp_path):
    (shared := tmp_path / "shared").mkdir()
    shared.chmod(0o1777)
    Planted(tmp_path / "data").link("snapshots", shared)
    start(tmp_path / "data")
    assert shared.stat().st_mode & 0o7777 == 0o1777


def test_evidence_on_another_disk_is_not_copied_for_a_comparison(tmp_path, monkeypatch):
    """If the tables cannot be linked into `comparing`, the evidence is not opened, and that folder is removed."""
    with closing(StateStore.open(tmp_path / "evidence-1-2/state-1", create=True)) as state:
        state.write([(b"k", b"v")], ())
        state.compact_prefixes([b"k"])  # writes a table

    def refuse(*_):
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    monkeypatch.setattr(os, "link", refuse)
    assert set_aside.open_evidence(tmp_path) is None
    assert not (tmp_path / "comparing").exists()
