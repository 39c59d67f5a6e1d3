"""Which of LevelDB's files a node keeps open (pins), and that it releases them.

Deleting a pinned file is quick, because its blocks are freed only when the pin is closed. `FilePins` starts a task once
START_BYTES have been written, pins the .ldb and .log files with the highest numbers, and stops after IDLE_S without a
write.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from pathlib import Path

import pytest

from raftkv.server.disk import file_pins
from raftkv.server.disk.file_pins import START_BYTES, FilePins
from tests.support.waiting import eventually


class Database:
    """A directory with files like LevelDB's. It finds open files by their inodes, which works after a deletion too."""

    def __init__(self, directory):
        self.directory = directory
        self.names = {}
        self.tasks = []
        for name in ("LOCK", "CURRENT", "MANIFEST-000002", "000003.ldb", "999999.ldb", "1000000.log"):
            self.create(name)

    def create(self, name):
        (self.directory / name).touch()
        status = (self.directory / name).stat()
        self.names[status.st_dev, status.st_ino] = name

    def pins(self, pins_max):
        """Return a `FilePins` for this directory and a missing one. Each gets half of the `pins_max` descriptors."""
        directories = (self.directory, self.directory / "replaced")
        return FilePins(
            lambda: directories, pins_max, lambda work, _: self.tasks.append(asyncio.create_task(work)), time.monotonic
        )

    def open_names(self):
        names = set()
        for descriptor in Path("/dev/fd").iterdir():
            with contextlib.suppress(OSError, KeyError):
                status = os.fstat(int(descriptor.name))
                names.add(self.names[status.st_dev, status.st_ino])
        return names

    async def wait_for_open(self, *names):
        await eventually(lambda: self.open_names() == set(names))


@pytest.fixture
async def database(tmp_path, monkeypatch):
    monkeypatch.setattr(file_pins, "REFRESH_S", 0.005)
    monkeypatch.setattr(file_pins, "IDLE_S", 600.0)
    database = Database(tmp_path)
    yield database
    for task in database.tasks:
        task.cancel()
        await asyncio.wait([task])
    assert not database.open_names()


async def test_only_data_files_are_pinned_and_deleted_files_are_released(database):
    database.pins(100).on_written(START_BYTES)
    await database.wait_for_open("000003.ldb", "999999.ldb", "1000000.log")
    (database.directory / "999999.ldb").unlink()
    await database.wait_for_open("000003.ldb", "1000000.log")


async def test_the_newest_files_get_the_descriptors(database):
    database.pins(4).on_written(START_BYTES)
    await database.wait_for_open("999999.ldb", "1000000.log")
    database.create("1000001.ldb")
    await database.wait_for_open("1000000.log", "1000001.ldb")


async def test_an_idle_node_pins_nothing_until_it_is_written_again(database, monkeypatch):
    pins = database.pins(2)
    for round_number in range(2):
        monkeypatch.setattr(file_pins, "IDLE_S", 600.0)
        pins.on_written(START_BYTES - 1)
        assert len(database.tasks) == round_number
        pins.on_written(1)
        await database.wait_for_open("1000000.log")
        monkeypatch.setattr(file_pins, "IDLE_S", 0.0)
        await database.tasks[-1]
        assert not database.open_names()


async def test_nothing_is_pinned_without_spare_descriptors(database):
    database.pins(0).on_written(START_BYTES)
    assert not database.tasks
