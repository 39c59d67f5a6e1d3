"""A node opens its directory. It notices an older copy that was put back in place, and takes nothing else for that.

The names of the tests call the identity of a data directory a *store*. A copy gets a new identity, with the old ID
among its `origins`. The *marker* is an empty file whose name has the number of a recent batch of the log, so a marker
that is ahead of the log reveals an older copy. The marker is renamed once in INTERVAL_S, plus BURST extra times, and at
a clean stop.

A damaged node calls `mark` with some facts, and `set_aside` then moves its data into evidence-TERM-INDEX. The file
"rejoining", later "rejoining-STORE", says that the next store may ask the cluster to readmit it.

`fill(log, n)` appends n batches, and `image` copies a directory as a kill would leave it.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest
from raftkv.server.disk.node_storage import NodeStorage, interrupted_join
from raftkv.server.process import open_files
from raftkv.server.settings.config import NodeConfig
from raftkv.state.commands import CommandKind, Group
from raftkv.state.writing import unfinished
from raftkv.state.writing.overlay import SPILL_CHANGES
from raftkv.storage import log_marker
from raftkv.storage.log.store import LogStore
from raftkv.storage.log_marker import marked_batches
from raftkv.storage.set_aside import mark, set_aside
from tests.unit.storage.stores import fill, image


@contextmanager
def opened(data: Path) -> Iterator[NodeStorage]:
    storage = NodeStorage(NodeConfig(name="n1", data_dir=data))
    try:
        yield storage
    finally:
        storage.log.close()
        storage.close()


@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_an_older_copy_that_is_put_back_in_place_is_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    data = tmp_path / "data"
    monkeypatch.setattr(log_marker, "INTERVAL_S", 3600)
    if end == "stopped":
        # Only the stop moves the marker.
        monkeypatch.setattr(log_marker, "BURST", 0)
    with opened(data) as first:
        fill(first.log, 3)
        copy = image(data, tmp_path / "copy")
        fill(first.log, 1)
        if end == "killed":
            # A killed node does not move the marker when it ends.
            first.log._marker = None
    subprocess.run(["cp", "-a", f"{copy}/.", data], check=True)
    with opened(data) as second:
        assert second.is_copy
        assert second.directory_identity.origins == (first.directory_identity.id,)
    with opened(data) as third:
        assert third.is_copy is False
        assert third.directory_identity == second.directory_identity
    assert len(marked_batches(data)) == 1


def test_a_marker_that_lags_or_is_gone_means_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_marker, "INTERVAL_S", 3600)
    with opened(tmp_path) as first:
        fill(first.log, log_marker.BURST + 1)
        (marker,) = marked_batches(tmp_path)
        fill(first.log, 5)
        # This would fail if the marker had moved meanwhile.
        marker.unlink()
    (newest,) = marked_batches(tmp_path)
    # A power cut can undo the last rename.
    newest.rename(marker)
    # A change of permissions must not look like a copy either.
    subprocess.run(["chmod", "-R", "g+r", tmp_path], check=True)
    with opened(tmp_path) as second:
        assert second.is_copy is False
        assert second.directory_identity == first.directory_identity


def test_a_new_log_has_no_marker_of_the_old_one(tmp_path: Path) -> None:
    with opened(tmp_path) as first:
        fill(first.log, 9)
    shutil.rmtree(tmp_path / "log")
    (tmp_path / "log.watermark").unlink()
    # A node creates a new log, and is killed right afterwards.
    LogStore.open(tmp_path / "log", first.identity, create=True).close()
    assert not marked_batches(tmp_path)


def test_everything_is_set_aside(tmp_path: Path) -> None:
    with opened(tmp_path):
        mark(tmp_path, {"term": 1, "index": 2})
    set_aside(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["evidence-1-2", "rejoining"]


def test_a_node_that_is_killed_right_after_setting_its_data_aside_still_joins(tmp_path: Path) -> None:
    with opened(tmp_path):
        mark(tmp_path, {"term": 1, "index": 1, "cluster": "a", "node": "b", "members": {"b": ("n1", "here:1")}})
    evidence, _ = set_aside(tmp_path)
    # The facts have the cluster's ID in hexadecimal.
    assert interrupted_join(tmp_path).cluster_id == 10
    # An operator who reuses the machine deletes everything but the evidence.
    for path in set(tmp_path.iterdir()) - {evidence}:
        path.unlink()
    assert interrupted_join(tmp_path) is None


def awaits_readmission(data: Path) -> bool:
    with opened(data) as storage:
        return storage.awaits_readmission


@pytest.fixture
def emptied(tmp_path: Path) -> Path:
    """A data directory whose data has just been set aside."""
    with opened(data := tmp_path / "data") as storage:
        assert not storage.awaits_readmission
        fill(storage.log, 1)
        mark(data, {"term": 1, "index": 1})
    set_aside(data)
    return data


def test_the_next_store_awaits_readmission_until_it_is_on_record(emptied: Path) -> None:
    with opened(emptied) as storage:
        fill(storage.log, 3)
    with opened(emptied) as storage:
        assert storage.awaits_readmission
        storage.note_readmission()
        assert not storage.awaits_readmission
    assert not awaits_readmission(emptied)


def test_a_start_that_ends_before_the_marker_names_the_store_is_repeated(emptied: Path) -> None:
    assert awaits_readmission(emptied)
    (marker,) = emptied.glob("rejoining*")
    marker.rename(emptied / "rejoining")
    assert awaits_readmission(emptied)


def test_no_other_store_awaits_readmission(emptied: Path, tmp_path: Path) -> None:
    with opened(emptied) as storage:
        fill(storage.log, 3)
        copy = image(emptied, tmp_path / "copy")
        # The node takes a new store, as it does after a rollback.
        storage.renew_directory_id()
        assert not storage.awaits_readmission
    assert not awaits_readmission(emptied)
    # Without this file, the directory counts as a copy even on a file system that has no birth times.
    (copy / "store").unlink()
    assert not awaits_readmission(copy)
    # The directory now looks as if it had been copied into the emptied one.
    (copy / "rejoining").touch()
    assert not awaits_readmission(copy)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the files that a process has mapped")
@pytest.mark.parametrize(("limit", "all_stay_open"), [(4096, False), (65_536, True)])
def test_the_tables_of_a_large_state_stay_open_if_descriptors_abound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int, all_stay_open: bool
) -> None:
    """`limit` is the limit of open files. LevelDB may keep 100 tables open only under the higher limit."""
    monkeypatch.setattr(open_files, "_soft_limit", lambda: limit)
    keys = [b"r%03d" % number for number in range(100)]
    with opened(tmp_path) as storage:
        for key in keys:
            storage.state.write([(key, b"value")], ())
            # The compaction puts the key into a table of its own.
            storage.state.compact_prefixes([b"z"])
        assert all(storage.state.get(key) for key in keys)
        tables = {str(path) for path in storage.state.path.glob("*.ldb")}
        process = psutil.Process()
        held = {each.path for each in (*process.open_files(), *process.memory_maps())}
        assert len(tables) >= len(keys)
        assert (tables <= held) == all_stay_open


def test_a_clean_stop_undoes_a_large_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stop in the middle of a large deletion leaves the state as it was, which an older version can open."""
    puts = [(n, CommandKind.PUT, PutRequest(key=b"k%d" % n).SerializeToString()) for n in range(3 * SPILL_CHANGES)]
    delete = (0, CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"k", range_end=b"l").SerializeToString())
    with opened(tmp_path) as storage:
        storage.machine.apply(1, 1, [Group(1, 1, tuple(puts))])
        before = list(storage.state.iterate(b"", None))
        steps = storage.machine.apply_steps([(2, 1, [Group(1, 1, (delete,))])], None, lambda: True)
        # Run the deletion until it has spilled its first changes into the stored state, and then abandon it.
        while storage.machine.visible is storage.state:
            next(steps)
        steps.close()
    # The second start acts like a version that cannot undo an unfinished command.
    monkeypatch.setattr(unfinished, "undo", lambda store: None)
    # The applied entries are not in the log, which this check would notice.
    monkeypatch.setattr(NodeStorage, "_check_state", lambda self: None)
    with opened(tmp_path) as storage:
        assert list(storage.state.iterate(b"", None)) == before
