"""A new file appears complete or not at all, and never replaces another one by accident.

`NewFile` writes to `<name>.part`, which it locks. `finish` gives that file its final name, and `discard` deletes it if
it is unfinished. An existing part file is reused only if it is unlocked and begins like a file that raftkv writes.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftkv.client.new_file import NewFile
from tests.support.planted import Planted


def write(path: Path, data: bytes, *, replace: bool = False) -> None:
    """Write a whole file, and check that it does not appear before it is finished."""
    file = NewFile(path, replace=replace)
    file.write(data)
    assert not path.exists() or replace
    file.finish()
    file.discard()


def test_it_appears_whole_and_for_its_owner_only(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        write(tmp_path / "file", b"data")
    finally:
        os.umask(before)
    assert (tmp_path / "file").read_bytes() == b"data"
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [tmp_path / "file"]


def test_nothing_is_replaced_unless_asked(tmp_path: Path) -> None:
    """Existing files and links are refused. With `replace`, a link's target is replaced, but a named pipe never is."""
    old = tmp_path / "old"
    link = tmp_path / "link"
    dangling = tmp_path / "dangling"
    old.write_text("old")
    link.symlink_to("old")
    dangling.symlink_to("nowhere")
    for path in (old, link, dangling):
        with pytest.raises(FileExistsError, match="exists"):
            NewFile(path)
    assert old.read_text() == "old"
    write(link, b"new", replace=True)
    assert link.is_symlink()
    assert old.read_bytes() == b"new"
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(FileExistsError, match="not a file"):
        NewFile(tmp_path / "pipe", replace=True)
    assert (tmp_path / "pipe").is_fifo()


def test_a_file_created_meanwhile_is_not_replaced(tmp_path: Path) -> None:
    file = NewFile(tmp_path / "file")
    file.write(b"mine")
    (tmp_path / "file").write_text("theirs")
    with pytest.raises(FileExistsError):
        file.finish()
    file.discard()
    assert (tmp_path / "file").read_text() == "theirs"
    assert list(tmp_path.iterdir()) == [tmp_path / "file"]


def test_a_file_system_without_links_does_as_well(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    write(tmp_path / "file", b"data")
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_the_part_file_of_a_killed_process_is_taken_over_and_not_that_of_a_running_one(tmp_path: Path) -> None:
    # A raftkv snapshot begins with these bytes.
    (tmp_path / "file.part").write_bytes(b"rkvSNAP1, left behind, and longer than the new one")
    running = NewFile(tmp_path / "file")
    with pytest.raises(FileExistsError, match="another process"):
        NewFile(tmp_path / "file")
    running.write(b"data")
    running.finish()
    assert (tmp_path / "file").read_bytes() == b"data"
    assert list(tmp_path.iterdir()) == [tmp_path / "file"]


@pytest.mark.parametrize("start", [b"", bytes(600), bytes(16) + b"\xed\xda\x0c\xed\2", b'{"key":"a","value":"'])
def test_every_kind_of_part_file_is_taken_over(tmp_path, start):
    """The leftover is empty, was zeroed by a power cut, or begins like an etcd snapshot or an export of keys."""
    (tmp_path / "file.part").write_bytes(start)
    (tmp_path / "file.part").chmod(0o600)
    write(tmp_path / "file", b"data")
    assert list(tmp_path.iterdir()) == [tmp_path / "file"]


def test_the_users_file_with_the_name_of_the_part_stays(tmp_path):
    # `Planted` creates a user's text file. `assert_alone` checks that it is unchanged, and that nothing was added.
    planted = Planted(tmp_path, "file.part")
    with pytest.raises(FileExistsError, match=r"not created by raftkv.*file\.part"):
        NewFile(tmp_path / "file", replace=True)
    planted.assert_alone()
    # A download may fill its file with zeros. Unlike raftkv's part files, this one is readable by everybody.
    (tmp_path / "file.part").write_bytes(bytes(1 << 15))
    with pytest.raises(FileExistsError):
        NewFile(tmp_path / "file")


def test_a_finished_file_that_still_has_its_part_name_is_not_emptied(tmp_path: Path) -> None:
    """A killed writer may leave both names on one file. Reusing the part file must not truncate that file."""
    (tmp_path / "file").write_text("precious")
    (tmp_path / "file.part").hardlink_to(tmp_path / "file")
    NewFile(tmp_path / "file", replace=True).discard()
    assert (tmp_path / "file").read_text() == "precious"


def test_a_link_in_the_place_of_the_part_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "precious").write_text("precious")
    (tmp_path / "file.part").symlink_to("precious")
    with pytest.raises(OSError, match=r"file\.part"):
        NewFile(tmp_path / "file")
    assert (tmp_path / "precious").read_text() == "precious"
