"""A node starts after a crash or a disk error in rare steps. `tests/soak/crashes` explores such steps at large.

The stores are real LevelDB databases: the Raft log in `log`, and the state in `state-1`. `started` opens both as a node
does. `image` copies a directory as a kill would leave it, and `before_each` calls a function before each of the named
system calls. `write_numbers(store, first, count)` makes numbered writes, and `history` opens a state and returns how
many of them it has. `mark` and `set_aside` move a diverged node's data away, with the marker file `differs`.
"""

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
    """`files` are what LevelDB has written at some step of a creation. The node treats the database as absent."""
    (tmp_path / database).mkdir()
    for name in files.split():
        (tmp_path / database / name).write_text("MANIFEST-000001\n" if name == "CURRENT" else "")
    assert must_join(NodeConfig(name="n1", data_dir=tmp_path, join="127.0.0.1:1"))
    with started(tmp_path, "n1") as storage:
        assert storage.log.boot_count == 1


def test_a_database_with_data_is_never_created_again(tmp_path: Path) -> None:
    """CURRENT names the first manifest, as during a creation, but the database has data and so counts as damaged."""
    with closing(StateStore.open(tmp_path, create=True)) as state:
        write_numbers(state, 0, 1)
    (tmp_path / "CURRENT").write_text("MANIFEST-000001\n")
    with pytest.raises(StoreDamaged):
        StateStore.open(tmp_path, create=True)


def test_a_start_syncs_the_names_that_a_killed_process_has_left(tmp_path: Path) -> None:
    """The directory is synced once, before LevelDB changes any file in it.

    Otherwise a power cut could keep the new manifest, and undo the rename that finished the creation.
    """
    Engine.open(tmp_path, EngineOptions(), create=True).close()
    left = sorted(tmp_path.iterdir())
    synced = []
    with pytest.MonkeyPatch.context() as patch:
        before_each(patch, "fsync", lambda *_: synced.append(sorted(tmp_path.iterdir())))
        Engine.open(tmp_path, EngineOptions(), create=False).close()
    assert synced == [left]


def test_a_watermark_is_never_half_made(tmp_path: Path) -> None:
    """The watermark file records the log's last durable write. A kill before any write to it does no harm."""
    images: list[Path] = []
    with pytest.MonkeyPatch.context() as patch:
        before_each(patch, "pwrite", lambda *_: images.append(image(tmp_path / "data", tmp_path / str(len(images)))))
        open_log(tmp_path / "data", create=True).close()
    assert images
    for each in images:
        open_log(each, create=True).close()


@pytest.mark.parametrize("has_old_log", [True, False])
def test_a_manifest_may_name_a_table_whose_name_was_not_durable(tmp_path: Path, has_old_log: bool) -> None:
    """A power cut keeps the manifest's edit that adds a table, but not the table's file.

    While the write-ahead file still exists, it has all five writes. If that file is gone, the table had been durable,
    so its loss is damage.
    """
    with closing(StateStore.open(tmp_path / "state", create=True)) as state:
        write_numbers(state, 0, 5)
        left = image(state.path, tmp_path / "left")
        state.compact_prefixes([b"z"])  # writes a table
    # The image gets the later manifest, up to the end of the first edit that the image lacks.
    (manifest,) = left.glob("MANIFEST-*")
    edits = len(read_log(manifest).records)
    shutil.copy(state.path / manifest.name, manifest)
    cut(manifest, manifest.stat().st_size - read_log(manifest).records[edits].end)
    if has_old_log:
        assert history(left) == 5
    else:
        next(left.glob("*.log")).unlink()
        with pytest.raises(StoreDamaged, match="missing files"):
            history(left)


def test_a_node_starts_after_any_step_of_its_removal(tmp_path: Path) -> None:
    data = tmp_path / "data"
    images = list[Path]()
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
    """Each directory that has gained a new subdirectory is synced."""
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
    """If opening a state fails for lack of space, the error advises freeing space."""

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    Engine.open(tmp_path, EngineOptions(), create=True).close()
    before_each(monkeypatch, "fsync", fail)
    with pytest.raises(StoreDamaged, match="free some space"):
        StateStore.open(tmp_path, create=False)


@contextmanager
def unreadable(name: str) -> Iterator[None]:
    """Make opening each existing file whose name begins with `name` fail with an I/O error."""
    real_open = Path.open

    def failing_open(path: Path, *args: Any, **kwargs: Any) -> Any:
        if path.name.startswith(name) and path.exists():
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_open(path, *args, **kwargs)

    # From Python 3.14 on, `Path.read_bytes` does not call `Path.open`.
    def read_bytes(path: Path) -> bytes:
        with path.open("rb") as file:
            return file.read()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "open", failing_open)
        patch.setattr(Path, "read_bytes", read_bytes)
        yield


@pytest.mark.parametrize("name", ["MANIFEST", "LOCK"])
def test_a_read_error_does_not_hide_a_gap_in_the_state(tmp_path: Path, name: str) -> None:
    """Two write-ahead files hold the writes 0 to 2 and 10 to 19. A start that cannot check for that gap fails.

    The next start finds the gap, and keeps only the three writes before it.
    """
    two_logs(tmp_path, numbers(0, 3), numbers(10, 10))
    with unreadable(name), pytest.raises(StoreDamaged, match="Input/output error"):
        StateStore.open(tmp_path, create=False)
    assert history(tmp_path) == 3


def test_an_error_at_the_lock_of_the_log_comes_with_advice(tmp_path: Path) -> None:
    """The I/O error is raised as `StoreDamaged`, which carries advice for the operator, and not as a bare `OSError`."""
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
    # Once the node has members again, the old marker does not matter.
    with unreadable("differs"):
        assert interrupted_join(tmp_path) is None
