"""A data directory (a *store*) can tell whether it is the original or a copy.

Its identity file holds a random id, and the birth times of itself and of the log's watermark, for which the file `mark`
stands here. Copying changes those times. A copy gets a new id, and lists its earlier ids, newest first, in `origins`. A
second file, the *spare*, repeats the identity. If the identity file is damaged, the directory counts as a copy of the
directory that the spare names.
"""

from __future__ import annotations

import itertools
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.raft.types import DirectoryIdentity
from raftkv.storage import identity_file
from raftkv.storage.identity_file import assign_new_id, birth_time_ns, claim


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    made = tmp_path / "data"
    made.mkdir()
    (made / "mark").write_bytes(b"watermark")
    if not birth_time_ns(made / "mark"):
        pytest.fail(f"{tmp_path} is on a file system that keeps no times of birth: copies cannot be told there")
    return made


def claimed(directory: Path, *, new: bool = False) -> identity_file.ClaimedIdentity:
    """Read the directory's identity as a starting node does. `new` says that the log has just been created.

    `batch` is the number of the log's last write, and 0 stands for a log without any.
    """
    return claim(directory, directory / "mark", new=new, batch=0)


def test_a_store_keeps_its_identity(directory: Path) -> None:
    first = claimed(directory, new=True)
    assert first.directory_identity.id
    assert first.directory_identity.origins == ()
    (directory / "mark").write_bytes(b"written again in place")
    assert claimed(directory) == first


def test_a_directory_that_is_renamed_is_the_same_store(directory: Path) -> None:
    first = claimed(directory, new=True)
    moved = directory.rename(directory.with_name("elsewhere"))
    assert claimed(moved) == first


def test_a_copy_is_another_store_and_remembers_which_it_was(directory: Path) -> None:
    first = claimed(directory, new=True)
    copy = directory.with_name("copy")
    # `copytree` copies all the times that a program can set.
    shutil.copytree(directory, copy)
    second = claimed(copy)
    assert second.copied
    assert second.directory_identity.id != first.directory_identity.id
    assert second.directory_identity.origins == (first.directory_identity.id,)
    assert claimed(copy).directory_identity == second.directory_identity
    assert not claimed(copy).copied
    assert claimed(directory) == first


def test_a_copied_log_gives_the_store_a_new_id(directory: Path) -> None:
    first = claimed(directory, new=True)
    content = (directory / "mark").read_bytes()
    (directory / "mark").unlink()
    (directory / "mark").write_bytes(content)
    assert claimed(directory).directory_identity.origins == (first.directory_identity.id,)


@pytest.mark.parametrize(
    "content",
    [
        *(None, b"", b"{", b"[]", b"1", b'{"store": "x"}', b'{"store": "1"}', pytest.param(b"[" * 100_000, id="deep")),
        # The file of an older version has no checksum. These have a negative id, an origin beyond 64 bits, and an
        # infinite birth time.
        b'{"store": "-1", "origins": [], "born": [0, 0]}',
        b'{"store": "1", "origins": ["10000000000000000"], "born": [0, 0]}',
        b'{"store": "1", "origins": [], "born": [1e999, 0]}',
    ],
)
def test_an_unreadable_identity_is_rebuilt_from_its_spare(directory: Path, content: bytes | None) -> None:
    first = claimed(directory, new=True)
    path = directory / identity_file.FILE_NAME
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    second = claimed(directory)
    assert second.copied
    assert second.repaired
    assert second.directory_identity.origins == (first.directory_identity.id,)


def test_no_flipped_bit_changes_the_identity_in_silence(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = claimed(directory, new=True).directory_identity
    # Without a new id, the files are not rewritten, so each round starts from the same ones.
    monkeypatch.setattr(identity_file, "assign_new_id", lambda _, __, directory_identity: directory_identity)
    path = directory / identity_file.FILE_NAME
    content = path.read_bytes()
    for offset, bit in itertools.product(range(len(content)), range(8)):
        with path.open("r+b") as file:
            file.write(content[:offset] + bytes((content[offset] ^ 1 << bit,)) + content[offset + 1 :])
        found = claimed(directory)
        assert found.directory_identity == first
        assert found.repaired


def test_a_damaged_spare_is_rebuilt(directory: Path) -> None:
    first = claimed(directory, new=True)
    (directory / identity_file.SPARE_NAME).write_bytes(b"{")
    second = claimed(directory)
    assert second.directory_identity == first.directory_identity
    assert second.copied is False
    assert bool(second.repaired) is True
    assert claimed(directory) == first


def test_the_file_of_an_older_version_gets_a_checksum_and_a_spare(directory: Path) -> None:
    path = directory / identity_file.FILE_NAME
    path.touch()
    born = [birth_time_ns(path), birth_time_ns(directory / "mark")]
    path.write_text(json.dumps({"store": "b", "origins": ["a"], "born": born}))
    assert claimed(directory) == identity_file.ClaimedIdentity(DirectoryIdentity(0xB, (0xA,)), copied=False)
    written = json.loads(path.read_text())
    assert written["store"] == "b"
    assert written["origins"] == ["a"]
    assert written["born"] == [birth_time_ns(path), born[1]]
    # The checksum now reveals a changed id, and the spare supplies the right one.
    path.write_text(path.read_text().replace('"b"', '"c"'))
    assert claimed(directory).directory_identity.origins == (0xB, 0xA)


def test_on_macos_a_copy_with_the_same_birth_times_is_noticed(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Copy tools preserve birth times on macOS, so the inode numbers are compared too."""
    monkeypatch.setattr(identity_file, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(identity_file, "birth_time_ns", lambda _: 1)
    first = claimed(directory, new=True)
    assert claimed(directory) == first
    assert claimed(shutil.copytree(directory, directory.with_name("copy"))).copied


def test_a_new_log_does_not_inherit_the_identity_of_the_old_one(directory: Path) -> None:
    first = claimed(directory, new=True)
    assert claimed(directory, new=True).directory_identity.id != first.directory_identity.id


def test_a_store_that_lost_something_is_another_one(directory: Path) -> None:
    """A node calls `assign_new_id` when its directory lacks acknowledged writes. The new id is durable."""
    first = claimed(directory, new=True).directory_identity
    second = assign_new_id(directory, directory / "mark", first)
    assert second.origins == (first.id,)
    assert claimed(directory).directory_identity == second


def test_without_times_of_birth_a_copy_passes(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity_file, "birth_time_ns", lambda _: 0)
    monkeypatch.setattr(identity_file, "sys", SimpleNamespace(platform="linux"))
    first = claimed(directory, new=True)
    copy = directory.with_name("copy")
    shutil.copytree(directory, copy)
    assert claimed(copy) == first


def test_on_macos_a_missing_watermark_is_unknown_rather_than_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(identity_file, "sys", SimpleNamespace(platform="darwin"))
    # The traits are two birth times and two inode numbers. Every second one is the watermark's, and 0 means unknown.
    assert identity_file._traits(tmp_path, tmp_path / "missing")[1::2] == [0, 0]
