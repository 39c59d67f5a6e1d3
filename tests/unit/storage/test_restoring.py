"""A backup becomes a complete, durable data directory, or nothing is left. A damaged backup is always refused.

A backup is a snapshot, padded to a multiple of 512 bytes, followed by its SHA-256 (32 bytes). `sealed` appends a
correct SHA-256 to any content. `restore` builds the directory for `NODE` (n5, id 5, of cluster 0xC2) under a temporary
name, and then renames it. In place of the real conversion of the state it calls `renew`, which adds the key `renewed`,
deletes the key `00000`, and lets the log begin at the index and term `BEGIN`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import NoReturn

import pytest

from raftkv.raft.types import ConfState, HardState, SnapshotMeta
from raftkv.state.store import MemoryStore
from raftkv.storage import restoring
from raftkv.storage.errors import SnapshotFailed, StoreForeign, StoreOccupied
from raftkv.storage.log.keys import Identity
from raftkv.storage.log.store import LogStore
from raftkv.storage.restoring import restore_data_dir
from raftkv.storage.snapshots.backup import open_backup
from raftkv.storage.state_store import StateStore
from tests.support import ROOT
from tests.unit.storage.backups import BEGIN, CONF, NODE, renew, restore, sealed, write_backup

META = SnapshotMeta(120, 7, ConfState((1, 2, 3)))


@pytest.fixture
def content() -> dict[bytes, bytes]:
    return {b"%05d" % number: os.urandom(number % 700) for number in range(2000)} | {b"": b"empty", b"\xff": b""}


@pytest.fixture
def file(tmp_path: Path, content: dict[bytes, bytes]) -> Path:
    store = MemoryStore()
    store.write(content.items(), ())
    return write_backup(tmp_path / "backup", store.view(), META)


def read(file: Path) -> dict[bytes, bytes]:
    with open_backup(file) as backup:
        return {key: value for block in backup for key, value in block}


# --- the file


def test_a_backup_is_read(file: Path, content: dict[bytes, bytes]) -> None:
    with open_backup(file) as backup:
        assert backup.meta == META
        assert backup.size == file.stat().st_size
        assert {key: value for block in backup for key, value in block} == content
        assert backup.digest == file.read_bytes()[-32:]


@pytest.mark.parametrize("missing", [1, 31, 32, 33, 500, 512, 1024, 50_000, 400_000])
def test_a_backup_that_is_cut_short_is_refused(file: Path, missing: int) -> None:
    whole = file.read_bytes()
    for cut in (whole[:-missing], whole[: missing - 1]):
        file.write_bytes(cut)
        with pytest.raises(
            SnapshotFailed, match=r"too early|invalid backup size|not a raftkv snapshot|digest"
        ) as caught:
            read(file)
        assert str(caught.value).startswith(f"{file}: ")


def test_a_backup_with_something_behind_it_is_refused(file: Path) -> None:
    whole = file.read_bytes()
    for more in (b"x", bytes(512), bytes(32)):
        file.write_bytes(whole + more)
        with pytest.raises(SnapshotFailed, match=r"extra data|digest|end"):
            read(file)


@pytest.mark.slow
def test_a_flipped_bit_is_found_wherever_it_is(file: Path) -> None:
    """The content reveals the damage, even if the checksum at the end was made for the damaged bytes."""
    whole = bytearray(file.read_bytes())
    offsets = [*range(0, 200, 3), *range(200, len(whole), 4999), *range(len(whole) - 600, len(whole), 17)]
    for offset in offsets:
        damaged = bytearray(whole)
        damaged[offset] ^= 0x10
        file.write_bytes(damaged)
        with pytest.raises(SnapshotFailed):
            read(file)
        if offset < len(whole) - 32:
            file.write_bytes(sealed(damaged[:-32]))
            with pytest.raises(SnapshotFailed):
                read(file)


def test_a_wrong_checksum_alone_is_found(file: Path) -> None:
    whole = file.read_bytes()
    file.write_bytes(whole[:-32] + bytes(32))
    with pytest.raises(SnapshotFailed, match="the checksum at the end of the backup does not match"):
        read(file)


@pytest.mark.parametrize("garbage", [b"", b"x", b"garbage " * 4096, bytes(1 << 20)])
def test_another_file_is_refused(tmp_path: Path, garbage: bytes) -> None:
    file = tmp_path / "garbage"
    file.write_bytes(garbage)
    with pytest.raises(SnapshotFailed, match=r"too early|not a raftkv snapshot"):
        read(file)


def test_a_spooled_snapshot_is_no_backup(file: Path) -> None:
    """The file is complete, but nothing at its end proves that all of it has arrived."""
    file.write_bytes(file.read_bytes()[:-32])
    with pytest.raises(SnapshotFailed, match="invalid backup size"):
        read(file)


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "nothing"):
        with pytest.raises(SnapshotFailed, match=str(path)):
            read(path)


# --- the directory


def check_whole(data_dir: Path, content: dict[bytes, bytes]) -> None:
    """Check that the directory looks like that of a node that has just installed `content` as a snapshot."""
    with closing(LogStore.open(data_dir / "log", NODE, create=False)) as log:
        index, term = BEGIN
        assert log.snapshot() == SnapshotMeta(index, term, CONF)
        assert log.initial_state() == (HardState(term, 0, index), CONF)
        assert log.first_index() == index + 1
        assert log.last_index() == index
        assert log.term(index) == term
        assert log.repaired is None
        with closing(StateStore.open(data_dir / log.state_name, create=False)) as state:
            expected = {key: value for key, value in content.items() if key != b"00000"} | {b"renewed": b"yes"}
            assert dict(state.iterate(b"", None)) == expected


@pytest.mark.parametrize("place", ["new", "empty", "deep", "link"])
def test_a_directory_is_made(tmp_path: Path, file: Path, content: dict[bytes, bytes], place: str) -> None:
    data_dir = tmp_path / "data"
    if place == "empty":
        data_dir.mkdir()
    elif place == "deep":
        data_dir = tmp_path / "a" / "b" / "data"
    elif place == "link":
        (tmp_path / "real").mkdir()
        data_dir.symlink_to(tmp_path / "real")
    restore(file, data_dir)
    check_whole(data_dir, content)
    assert sorted(path.name for path in data_dir.iterdir()) == ["log", "log.watermark", "state-1"]
    assert list(tmp_path.rglob("*.restoring-*")) == []


def test_another_node_cannot_open_the_directory(tmp_path: Path, file: Path) -> None:
    restore(file, tmp_path / "data")
    for other in (Identity(0xC1, 5, "n5"), Identity(0xC2, 6, "n6")):
        with pytest.raises(StoreForeign, match="belongs to node 'n5'"):
            LogStore.open(tmp_path / "data" / "log", other, create=True)


def test_all_files_are_durable_before_the_rename(
    tmp_path: Path, file: Path, content: dict[bytes, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each file was synced with its final content, and each directory after the last change of its names."""
    synced: dict[int, tuple[int, int]] = {}
    fsync = os.fsync
    rename = Path.rename

    def recording(descriptor: int) -> None:
        fsync(descriptor)
        found = os.fstat(descriptor)
        synced[found.st_ino] = (found.st_size, found.st_mtime_ns)

    def at_rename(path: Path, target: Path) -> Path:
        everything = [path, *path.rglob("*")]
        assert len(everything) > 10
        for each in everything:
            found = each.stat()
            assert synced.get(found.st_ino) == (found.st_size, found.st_mtime_ns), each
        done = rename(path, target)
        synced.clear()
        return done

    monkeypatch.setattr(os, "fsync", recording)
    monkeypatch.setattr(Path, "rename", at_rename)
    data_dir = tmp_path / "a" / "b" / "data"
    restore(file, data_dir)
    # The name of each new directory is synced after the rename.
    for made in (data_dir, *list(data_dir.parents)[:2]):
        assert made.parent.stat().st_ino in synced, f"the name of {made}"
    monkeypatch.undo()
    check_whole(data_dir, content)


def occupied(tmp_path: Path, file: Path, data_dir: Path) -> StoreOccupied:
    """Check that a restore into `data_dir` is refused and creates no file, and return the error."""
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(StoreOccupied) as caught:
        restore(file, data_dir)
    assert sorted(tmp_path.rglob("*")) == before
    assert caught.value.path == data_dir
    return caught.value


def test_an_occupied_directory_is_never_changed(tmp_path: Path, file: Path) -> None:
    data_dir = tmp_path / "data"
    data_dir.write_text("a file")
    assert "not a directory" in str(occupied(tmp_path, file, data_dir))
    assert data_dir.read_text() == "a file"
    data_dir.unlink()
    restore(file, data_dir)
    assert "is not empty (log, log.watermark, state-1)" in str(occupied(tmp_path, file, data_dir))


def test_a_restore_says_where_the_replaced_data_is(file: Path, tmp_path: Path) -> None:
    data_dir = tmp_path / "data"
    restore(file, data_dir)
    with open_backup(file) as backup:
        _, replaced = restore_data_dir(data_dir, backup, NODE, CONF, renew, replace=True)
    assert [replaced] == list(data_dir.glob("replaced-*"))


def test_the_faster_command_keeps_the_directory(tmp_path: Path, file: Path, content: dict[bytes, bytes]) -> None:
    """A second restore finishes while the first is under way. The first fails at its rename and leaves nothing."""
    data_dir = tmp_path / "data"

    def restore_by_another_command(state: StateStore) -> restoring.ConvertedState:
        restore(file, data_dir)
        return renew(state)

    with pytest.raises(OSError, match="not empty"), open_backup(file) as backup:
        restore_data_dir(data_dir, backup, NODE, CONF, restore_by_another_command)
    check_whole(data_dir, content)
    assert sorted(tmp_path.iterdir()) == [file, data_dir]


@pytest.mark.parametrize("step", ["backup", "renew", "log", "sync", "rename", "names", "interrupt"])
def test_nothing_is_left_after_an_error(tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    """Whichever step fails, even the parent directories are removed. `names` is the sync that follows the rename."""
    error: BaseException = KeyboardInterrupt() if step == "interrupt" else OSError("no more")

    def fail(*_: object, **__: object) -> NoReturn:
        raise error

    data_dir = tmp_path / "a" / "b" / "data"
    if step == "backup":
        damaged = bytearray(file.read_bytes())
        damaged[-40] ^= 1
        file.write_bytes(damaged)
        error = SnapshotFailed()
    elif step in ("renew", "interrupt"):
        monkeypatch.setattr("tests.unit.storage.backups.renew", fail)
    elif step == "log":
        monkeypatch.setattr(LogStore, "install", fail)
    elif step == "sync":
        monkeypatch.setattr(restoring, "_sync_all", fail)
    elif step == "names":
        sync = restoring.sync_directory
        monkeypatch.setattr(restoring, "sync_directory", lambda path: fail() if path == data_dir.parent else sync(path))
    else:
        monkeypatch.setattr(Path, "rename", fail)
    with pytest.raises(type(error)):
        restore(file, data_dir)
    assert list(tmp_path.iterdir()) == [file]
    monkeypatch.undo()
    if step != "backup":
        # A second attempt succeeds at once.
        restore(file, data_dir)


def test_the_directory_of_a_killed_command_is_no_obstacle(
    tmp_path: Path, file: Path, content: dict[bytes, bytes]
) -> None:
    """In a container, two commands may have the same process id."""
    left = tmp_path / f"data.restoring-{os.getpid()}"
    left.mkdir()
    restore(file, tmp_path / "data")
    check_whole(tmp_path / "data", content)
    assert left.is_dir()


@pytest.mark.slow
def test_a_disk_that_is_full_leaves_nothing(tmp_path: Path, file: Path) -> None:
    """A limit on file sizes makes real writes fail at several places. Only the last limit is large enough."""
    script = """
import resource, sys
from pathlib import Path
from raftkv.storage.errors import NodeFatal, StoreUnusable
from tests.unit.storage.backups import restore
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[3]), resource.RLIM_INFINITY))
try:
    restore(Path(sys.argv[1]), Path(sys.argv[2]))
except (OSError, NodeFatal, StoreUnusable) as error:
    print(type(error).__name__)
else:
    print("done")
"""
    told = []
    for limit in (10, 300, 5_000, 200_000, 100_000_000):
        command = [sys.executable, "-c", script, file, tmp_path / "data", limit]
        run = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=60, cwd=ROOT, check=True)
        told.append(run.stdout.strip())
        if told[-1] != "done":
            assert list(tmp_path.iterdir()) == [file], (limit, run.stderr)
    assert told[-1] == "done"
    assert "done" not in told[:-1]
    assert (tmp_path / "data").is_dir()


@pytest.mark.parametrize(("user", "mode", "needed"), [(12345, 0o750, 0o600), (0, 0o2770, 0o060)])
def test_a_prepared_directory_keeps_its_user(tmp_path: Path, file: Path, user: int, mode: int, needed: int) -> None:
    """An empty directory has the owner `user` and `mode`.

    All restored files get its owner and group, and the bits `needed`.

    Only root can give the directory away. For another user, the test checks only the owner's bits.
    """
    data_dir = tmp_path / "data"
    data_dir.mkdir()
    if os.geteuid() == 0:
        os.chown(data_dir, user, 23456)
    else:
        needed = 0o600
    data_dir.chmod(mode)
    before = data_dir.stat()
    restore(file, data_dir)
    assert data_dir.stat().st_mode == before.st_mode
    for found in map(Path.stat, (data_dir, *data_dir.rglob("*"))):
        assert found.st_uid == before.st_uid
        assert found.st_gid == before.st_gid
        assert found.st_mode & needed == needed
