"""A data directory can tell whether it is the original or a copy."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from raftkv.storage import store_identity
from raftkv.storage.store_identity import assign_new_id, birth_time_ns, claim


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    made = tmp_path / "data"
    made.mkdir()
    (made / "mark").write_bytes(b"watermark")
    if not birth_time_ns(made / "mark"):
        pytest.fail(f"{tmp_path} is on a file system that keeps no times of birth: copies cannot be told there")
    return made


def claimed(directory: Path, *, new: bool = False) -> store_identity.ClaimedIdentity:
    return claim(directory, directory / "mark", new=new)


def test_a_store_keeps_its_identity(directory: Path) -> None:
    first = claimed(directory, new=True)
    assert first.store.id
    assert first.store.origins == ()
    (directory / "mark").write_bytes(b"written again in place")
    assert claimed(directory) == first


def test_a_directory_that_is_renamed_is_the_same_store(directory: Path) -> None:
    first = claimed(directory, new=True)
    moved = directory.rename(directory.with_name("elsewhere"))
    assert claimed(moved) == first


def test_a_copy_is_another_store_and_remembers_which_it_was(directory: Path) -> None:
    first = claimed(directory, new=True)
    copy = directory.with_name("copy")
    shutil.copytree(directory, copy)  # with all times that a program can set
    second = claimed(copy)
    assert second.copied
    assert second.store.id != first.store.id
    assert second.store.origins == (first.store.id,)
    assert claimed(copy).store == second.store
    assert not claimed(copy).copied
    assert claimed(directory) == first


def test_a_copied_log_gives_the_store_a_new_id(directory: Path) -> None:
    first = claimed(directory, new=True)
    content = (directory / "mark").read_bytes()
    (directory / "mark").unlink()
    (directory / "mark").write_bytes(content)
    assert claimed(directory).store.origins == (first.store.id,)


@pytest.mark.parametrize("content", [None, b"", b"{", b"[]", b'{"store": "x"}', b'{"store": "1"}'])
def test_an_unreadable_identity_is_replaced(directory: Path, content: bytes | None) -> None:
    first = claimed(directory, new=True)
    path = directory / store_identity.FILE_NAME
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    second = claimed(directory)
    assert second.store.id != first.store.id
    assert second.store.origins == ()


def test_a_new_log_does_not_inherit_the_identity_of_the_old_one(directory: Path) -> None:
    first = claimed(directory, new=True)
    assert claimed(directory, new=True).store.id != first.store.id


def test_a_store_that_lost_something_is_another_one(directory: Path) -> None:
    first = claimed(directory, new=True).store
    second = assign_new_id(directory, directory / "mark", first)
    assert second.origins == (first.id,)
    assert claimed(directory).store == second


def test_without_times_of_birth_a_copy_passes(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_identity, "birth_time_ns", lambda _: 0)
    first = claimed(directory, new=True)
    copy = directory.with_name("copy")
    shutil.copytree(directory, copy)
    assert claimed(copy) == first
