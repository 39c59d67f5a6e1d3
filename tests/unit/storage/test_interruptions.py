"""A node starts after a crash or a disk error in rare steps. `tests/soak/crashes` has found these cases."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.disk.node_storage import interrupted_join, must_join
from raftkv.server.settings.config import NodeConfig
from raftkv.storage.data_dir import make_private, remove_node
from raftkv.storage.errors import StoreDamaged
from raftkv.storage.leveldb.engine import Engine, EngineOptions
from raftkv.storage.leveldb.log_format import read_log
from raftkv.storage.set_aside import mark, set_aside
from raftkv.storage.state_store import StateStore
from tests.support.survivors import started
from tests.unit.storage.numbered_writes import history, numbers, two_logs, write_numbers
from tests.unit.storage.stores import before_each, cut, image, open_log


@pytest.mark.parametrize("database", ["log", "state-1"])
@pytest.mark.parametrize("files", ["MANIFEST-000001", "MANIFEST-000001 CURRENT", "MANIFEST-000002 000003.log CURRENT"])
def test_an_interrupted_creation_of_a_database_is_repeated(tmp_path: Path, database: str, files: str) -> None:
    (tmp_path / database).mkdir()
    for name in files.split():
        (tmp_path / database / name).write_text("MANIFEST-000001\n" if name == "CURRENT" else "")
    assert must_join(NodeConfig(name="n1", data_dir=tmp_path, join="127.0.0.1:1"))
    with started(tmp_path, "n1") as storage:
        assert storage.log.boot_count == 1


def test_a_database_with_data_is_never_created_again(tmp_path: Path) -> None:
    with closing(StateStore.open(tmp_path, create=True)) as state:
        write_numbers(state, 0, 1)
    (tmp_path / "CURRENT").write_text("MANIFEST-000001\n")
    with pytest.raises(StoreDamaged):
        StateStore.open(tmp_path, create=True)


def test_a_start_syncs_the_names_that_a_killed_process_has_left(tmp_path: Path) -> None:
    """Otherwise a power cut could keep the new manifest, and undo the rename that finished the creation."""
    Engine.open(tmp_path, EngineOptions(), create=True).close()
    left, synced = sorted(tmp_path.iterdir()), []
    with pytest.MonkeyPatch.context() as patch:
        before_each(patch, "fsync", lambda *_: synced.append(sorted(tmp_path.iterdir())))
        Engine.open(tmp_path, EngineOptions(), create=False).close()
    assert synced == [left]


def test_a_watermark_is_never_half_made(tmp_path: Path) -> None:
    images: list[Path] = []
    with pytest.MonkeyPatch.context() as patch:
        before_each(patch, "pwrite", lambda *_: images.append(image(tmp_path / "data", tmp_path / str(len(images)))))
        open_log(tmp_path / "data", create=True).close()
    assert images
    for each in images:
        open_log(each, create=True).close()


@pytest.mark.parametrize("has_old_log", [True, False])
def test_a_manifest_may_name_a_table_whose_name_was_not_durable(tmp_path: Path, has_old_log: bool) -> None:
    with closing(StateStore.open(tmp_path / "state", create=True)) as state:
        write_numbers(state, 0, 5)
        left = image(state.path, tmp_path / "left")
        state.compact_prefixes([b"z"])  # writes a table
    (manifest,) = left.glob("MANIFEST-*")
    edits = len(read_log(manifest).records)
    shutil.copy(state.path / manifest.name, manifest)
    cut(manifest, manifest.stat().st_size - read_log(manifest).records[edits].end)
    if has_old_log:
        assert history(left) == 5
    else:  # the table was durable, and is lost
        next(left.glob("*.log")).unlink()
        with pytest.raises(StoreDamaged, match="missing files"):
            history(left)


def test_a_node_starts_after_any_step_of_its_removal(tmp_path: Path) -> None:
    data, images = tmp_path / "data", list[Path]()
    with started(data, "n1"):
        pass
    with pytest.MonkeyPatch.context() as patch:
        before_each(patch, "unlink rmdir rename", lambda *_: images.append(image(data, tmp_path / str(len(images)))))
        remove_node(data)
    assert not list(data.iterdir())
    assert len(images) > 10
    for each in images:
        with started(each, "n1") as storage:
            assert storage.log.last_index() == 0


def test_the_path_to_a_new_data_directory_is_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = set()
    before_each(monkeypatch, "fsync", lambda _, descriptor: synced.add(os.fstat(descriptor).st_ino))
    make_private(tmp_path / "new" / "data")
    assert synced >= {tmp_path.stat().st_ino, (tmp_path / "new").stat().st_ino}


def test_data_is_moved_only_into_a_durable_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "log").mkdir()
    mark(tmp_path, {"term": 1, "index": 2})
    calls = []
    before_each(monkeypatch, "mkdir fsync rename", lambda name, *_: calls.append(name))
    set_aside(tmp_path)
    assert calls[:3] == ["mkdir", "fsync", "rename"]


def test_a_full_disk_is_no_reason_to_replace_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    Engine.open(tmp_path, EngineOptions(), create=True).close()
    before_each(monkeypatch, "fsync", fail)
    with pytest.raises(StoreDamaged, match="free some space"):
        StateStore.open(tmp_path, create=False)


@contextmanager
def unreadable(name: str) -> Iterator[None]:
    real_open = Path.open

    def failing_open(path: Path, *args: Any, **kwargs: Any) -> Any:
        if path.name.startswith(name) and path.exists():
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_open(path, *args, **kwargs)

    def read_bytes(path: Path) -> bytes:  # Python 3.14's own does not call `Path.open`
        with path.open("rb") as file:
            return file.read()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "open", failing_open)
        patch.setattr(Path, "read_bytes", read_bytes)
        yield


@pytest.mark.parametrize("name", ["MANIFEST", "LOCK"])
def test_a_read_error_does_not_hide_a_gap_in_the_state(tmp_path: Path, name: str) -> None:
    two_logs(tmp_path, numbers(0, 3), numbers(10, 10))
    with unreadable(name), pytest.raises(StoreDamaged, match="Input/output error"):
        StateStore.open(tmp_path, create=False)
    assert history(tmp_path) == 3


def test_an_error_at_the_lock_of_the_log_comes_with_advice(tmp_path: Path) -> None:
    open_log(tmp_path, create=True).close()
    with unreadable("LOCK"), pytest.raises(StoreDamaged, match="Input/output error"):
        open_log(tmp_path)


def test_a_node_that_cannot_read_how_to_rejoin_does_not_bootstrap(tmp_path: Path) -> None:
    mark(tmp_path, {"term": 1, "index": 2})
    set_aside(tmp_path)
    with unreadable("differs"), pytest.raises(StoreDamaged, match="Input/output error"):
        interrupted_join(tmp_path)
    with started(tmp_path, "n1"):
        pass
    with unreadable("differs"):  # once the node has members again, old evidence does not matter
        assert interrupted_join(tmp_path) is None
