"""Copies of an open state: each has the records of the moment at which it was started, whatever happens meanwhile."""

from __future__ import annotations

import errno
import os
import threading
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftkv.storage import state_store
from raftkv.storage.errors import StoreDamaged
from raftkv.storage.leveldb.engine import EngineOptions
from raftkv.storage.snapshots.state_copy import StateCopy, opened_copy
from raftkv.storage.state_store import StateStore

SMALL = EngineOptions(write_buffer_bytes=64 << 10, bloom_filter_bits=10)
MARK = b"mark"


def change(store: StateStore, content: dict[bytes, bytes], random: Random, count: int) -> None:
    """Some writes, each of which changes the marked record."""
    for _ in range(count):
        key, value = b"%04d" % random.randrange(3000), random.randbytes(500)
        mark = random.randbytes(8)
        store.write([(key, value), (MARK, mark)], ())
        content |= {key: value, MARK: mark}


def read(copy: StateCopy, mark: bytes) -> dict[bytes, bytes]:
    with opened_copy(copy.directory, copy.source, copy.content, (MARK, mark)) as state:
        return dict(state.iterate(b"", None))


def test_a_copy_has_the_records_of_its_beginning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Meanwhile, LevelDB turns logs into tables, merges tables, and is told to merge all of them."""
    monkeypatch.setattr(state_store, "STATE_OPTIONS", SMALL)
    random, content = Random(1), dict[bytes, bytes]()
    ended = threading.Event()
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:

        def compact() -> None:
            while not ended.wait(0.01):
                store.compact()

        compacting = threading.Thread(target=compact)
        compacting.start()
        try:
            for _ in range(30):
                change(store, content, random, random.randrange(300))
                if MARK not in content:
                    continue
                expected = dict(content)
                copy = StateCopy(store, tmp_path / "copy")
                change(store, content, random, random.randrange(300))
                with closing(copy):
                    assert read(copy, expected[MARK]) == expected
        finally:
            ended.set()
            compacting.join()
        assert dict(store.iterate(b"", None)) == content


def test_a_copy_of_another_moment_is_refused(tmp_path: Path) -> None:
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        store.write([(MARK, b"1")], ())
        with (
            closing(StateCopy(store, tmp_path / "copy")) as copy,
            pytest.raises(StoreDamaged, match="different point in time"),
        ):
            read(copy, b"2")


def test_a_file_system_without_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        store.write([(MARK, b"1")], ())
        monkeypatch.setattr(os, "link", link)
        with pytest.raises(OSError, match="not permitted"):
            StateCopy(store, tmp_path / "copy")
