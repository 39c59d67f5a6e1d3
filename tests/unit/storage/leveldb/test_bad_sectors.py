"""An I/O error is damage only if a file that the database needs still cannot be read.

The databases are real, and read errors are simulated in `os.pread`. `before_each` calls a function before each of the
named system calls. `new_log`, `fill` and `open_log` create, fill and reopen a Raft log.
"""

import errno
import os
from contextlib import closing

import pytest

from raftkv.storage.errors import StoreDamaged
from raftkv.storage.leveldb.bad_sectors import find_unreadable_file, names_unreadable_table
from raftkv.storage.leveldb.folders import database_files, move_database
from raftkv.storage.state_store import StateStore
from tests.unit.storage.stores import before_each, fill, flip, new_log, newest_log_file, open_log


@pytest.fixture
def table(tmp_path):
    """Return the table file of a closed state."""
    with closing(StateStore.open(tmp_path / "state", create=True)) as state:
        state.write([(b"key", b"value")], ())
        state.compact()
    return max(tmp_path.glob("state/*.ldb"))


def fail_reads(patch, file, code=errno.EIO):
    status = file.stat()

    def fail(_, descriptor, *__):
        if os.path.samestat(os.fstat(descriptor), status):
            raise OSError(code, os.strerror(code))

    before_each(patch, "pread", fail)


def verdicts(table):
    """Return whether an I/O error that names this table counts as damage, and which needed file is unreadable."""
    message = f"IO error: {table}: {os.strerror(errno.EIO)}"
    return names_unreadable_table(table.parent, message), find_unreadable_file(table.parent)


def test_a_table_is_damaged_only_while_reading_it_fails(table, monkeypatch):
    assert verdicts(table) == (False, None)
    fail_reads(monkeypatch, table)
    assert verdicts(table) == (True, table)


def test_a_shortage_during_the_second_read_proves_nothing(table, monkeypatch):
    fail_reads(monkeypatch, table, errno.ENOMEM)
    assert verdicts(table) == (False, None)


def test_an_unfinished_table_does_not_count_even_if_it_cannot_be_read(table, monkeypatch):
    """The manifest does not list the table, so the database does not need it."""
    (unfinished := table.with_stem("000099")).write_bytes(b"half")
    fail_reads(monkeypatch, unfinished)
    assert verdicts(unfinished) == (False, None)


def test_an_unreadable_watermark_is_damage_beside_a_torn_write_too(tmp_path, monkeypatch):
    """The log's last write is damaged. Only the watermark file could show that it was never acknowledged."""
    with closing(new_log(tmp_path)) as log:
        fill(log, 3)
    flip(newest_log_file(tmp_path / "log"), -1)
    fail_reads(monkeypatch, tmp_path / "log.watermark")
    with pytest.raises(StoreDamaged, match="watermark: cannot be read"):
        open_log(tmp_path)


def test_an_unreadable_table_stays_behind_when_its_database_moves_to_another_disk(tmp_path, table, monkeypatch):
    def stay_on_the_disk(_, source, target):
        if source.parent != target.parent:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    content = table.read_bytes()
    (tmp_path / "link").symlink_to(table.parent)
    fail_reads(monkeypatch, table)
    before_each(monkeypatch, "rename", stay_on_the_disk)
    move_database(tmp_path / "link", tmp_path / "preserved")
    assert (tmp_path / "preserved" / "CURRENT").exists()
    assert not database_files(table.parent)
    # The unreadable table is the only file left on the old disk, under a name that LevelDB does not use.
    assert [file.read_bytes() for file in table.parent.iterdir()] == [content]
