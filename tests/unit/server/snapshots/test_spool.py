"""A backup is measured before it is sent. A `Spool` keeps the measured bytes in a file, if they fit."""

from __future__ import annotations

import os

import pytest

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.server.snapshots.backup_format import write_backup
from raftkv.server.snapshots.spool import Spool
from raftkv.storage.errors import SnapshotFailed
from tests.unit.state.driver import Driver

META = SnapshotMeta(9, 2, ConfState((7,)))


class CountedState:
    """A state of 1.2 MB, which counts how often it is read from its start."""

    def __init__(self):
        driver = Driver()
        for number in range(12):
            driver.put(b"k%d" % (number % 10), bytes([number]) * 100_000)
        self.view = driver.store.view()
        self.passes = 0

    def iterate(self, start, stop):
        self.passes += start == b""
        return self.view.iterate(start, stop)


def stream_of(tmp_path, state, spool_bytes, **options):
    with (tmp_path / "stream").open("wb") as stream, (tmp_path / "spool").open("w+b") as file:
        write_backup(stream.fileno(), state, META, spool=Spool(file.fileno(), spool_bytes), **options)
    return (tmp_path / "stream").read_bytes()


@pytest.mark.parametrize("compact", [False, True])
@pytest.mark.parametrize("portable", [False, True])
def test_a_spool_halves_the_passes_and_changes_no_byte(tmp_path, portable, compact):
    without, spooled = CountedState(), CountedState()
    expected = stream_of(tmp_path, without, 0, portable=portable, compact=compact)
    assert stream_of(tmp_path, spooled, 2 << 20, portable=portable, compact=compact) == expected
    # etcd's format has two parts, the database and the appendix.
    assert spooled.passes == (2 if portable else 1)
    assert without.passes == 2 * spooled.passes


@pytest.mark.parametrize("portable", [False, True])
def test_a_backup_that_outgrows_the_spool_is_complete_and_keeps_to_its_limit(tmp_path, portable):
    expected = stream_of(tmp_path, CountedState(), 2 << 20, portable=portable)
    needed_bytes = (tmp_path / "spool").stat().st_size
    for spool_bytes in (1, needed_bytes // 2, needed_bytes - 1, needed_bytes):
        assert stream_of(tmp_path, CountedState(), spool_bytes, portable=portable) == expected
        assert (tmp_path / "spool").stat().st_size <= spool_bytes


@pytest.mark.parametrize("damage", [lambda fd: os.pwrite(fd, b"?", 3), lambda fd: os.ftruncate(fd, 3)])
def test_a_spool_that_has_changed_on_the_disk_fails_the_backup(tmp_path, damage):
    with (tmp_path / "stream").open("wb") as stream, (tmp_path / "spool").open("w+b") as file:
        part = Spool(file.fileno(), 100).measure(lambda spool: spool.write(b"content"))
        damage(file.fileno())
        with pytest.raises(SnapshotFailed, match="changed on the disk"):
            part.write(stream)
