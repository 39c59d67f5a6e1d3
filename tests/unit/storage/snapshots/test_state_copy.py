"""Copies of an open state: each has the records of the moment at which it was started, whatever happens meanwhile.

`StateCopy` notes the lengths of LevelDB's manifest and write-ahead files, and keeps the current tables on disk. The
noted `version` also has the number of tables in each level, which shows how many of the manifest's edits LevelDB had
applied. `opened_copy` later links those tables and opens the copy. It verifies the moment by one record, here `MARK`.
"""

from __future__ import annotations

import errno
import os
import threading
import tracemalloc
from contextlib import closing
from dataclasses import replace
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
    """Make `count` random writes to the store and to `content`. Each also changes the record `MARK`."""
    for _ in range(count):
        key = b"%04d" % random.randrange(3000)
        value = random.randbytes(500)
        mark = random.randbytes(8)
        store.write([(key, value), (MARK, mark)], ())
        content |= {key: value, MARK: mark}


def read(copy: StateCopy, mark: bytes) -> dict[bytes, bytes]:
    """Open the copy, in which `MARK` must have the value `mark`, and return its records."""
    with opened_copy(copy.directory, copy.source, copy.content, (MARK, mark)) as state:
        return dict(state.iterate(b"", None))


@pytest.mark.slow
def test_a_copy_has_the_records_of_its_beginning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Meanwhile, LevelDB turns logs into tables, merges tables, and is told to merge all of them."""
    monkeypatch.setattr(state_store, "STATE_OPTIONS", SMALL)
    random = Random(1)
    content = dict[bytes, bytes]()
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


def test_later_tables_are_not_mistaken_for_as_many_earlier_ones(tmp_path: Path) -> None:
    """A later compaction gives the same number of tables in each level. The copy has the earlier table."""
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        for mark in (b"0", b"1"):
            store.write([(MARK, mark)], ())
            store.compact()
        with closing(StateCopy(store, tmp_path / "copy")) as copy:
            store.write([(MARK, b"2")], ())
            store.compact()
            with closing(store.hold_tables()) as later:
                assert later.version.table_counts == copy.content.version.table_counts
            assert read(copy, b"1") == {MARK: b"1"}
        # The replaced table is removed when the copy is closed.
        assert len(list(store.path.glob("*.ldb"))) == 1


def test_an_edit_that_is_written_but_not_applied_yet_is_left_out(tmp_path: Path) -> None:
    """The copy is given a manifest with one more edit than its counts of tables show, and must ignore that edit.

    The edit's table is not held for the copy, so LevelDB may remove it before the copy is opened, as it does here.
    """
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        store.write([(MARK, b"1")], ())
        with closing(StateCopy(store, tmp_path / "copy")) as copy:
            # Compacting an empty range only flushes the memtable.
            store.compact_prefixes([b"\xff"])
            with closing(store.hold_tables()) as later:
                ahead = later.version._replace(table_counts=copy.content.version.table_counts)
                assert ahead != later.version
            store.write([(MARK, b"2")], ())
            store.compact()
            copy.content = replace(copy.content, version=ahead)
            assert read(copy, b"1") == {MARK: b"1"}


def test_closing_a_copy_flushes_nothing_unless_tables_were_replaced(tmp_path: Path) -> None:
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        store.write([(MARK, b"1")], ())
        with closing(StateCopy(store, tmp_path / "copy")):
            # Compacting an empty range only flushes the memtable.
            store.compact_prefixes([b"\xff"])
            store.write([(MARK, b"2")], ())
            files = set(store.path.iterdir())
        assert set(store.path.iterdir()) == files


def test_the_node_reads_no_keys_to_make_a_copy_or_to_plan_a_compaction(tmp_path: Path) -> None:
    """Both happen on the event loop. With long keys, a list of the tables' bounds is as large as the data."""
    key_bytes = 1 << 20
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        content = {MARK: b"1"} | {bytes([number]) * key_bytes: b"" for number in range(1, 7)}
        store.write(content.items(), ())
        store.compact()
        tracemalloc.start()
        try:
            StateCopy(store, tmp_path / "copy").close()
            store.prefix_compaction_bytes([MARK])
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak_bytes < key_bytes
        with closing(StateCopy(store, tmp_path / "copy")) as copy:
            assert read(copy, b"1") == content


def test_a_copy_of_another_moment_is_refused(tmp_path: Path) -> None:
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        store.write([(MARK, b"1")], ())
        with (
            closing(StateCopy(store, tmp_path / "copy")) as copy,
            pytest.raises(StoreDamaged, match="different point in time"),
        ):
            read(copy, b"2")


def test_a_file_system_without_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy fails as soon as it is started, and not only when another process opens it."""

    def link(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        store.write([(MARK, b"1")], ())
        monkeypatch.setattr(os, "link", link)
        with pytest.raises(OSError, match="not permitted"):
            StateCopy(store, tmp_path / "copy")
