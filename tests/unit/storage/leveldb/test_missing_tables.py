"""A table file that has disappeared gives an error, and never reads as a key that does not exist.

LevelDB reports both cases as "not found". The state therefore confirms a miss with an iterator, which does report the
missing file, but only if the lookup itself has set `errno` to ENOENT.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

import pytest

from raftkv.storage.errors import CorruptRecord, NodeFatal, StoreDamaged
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.engine import Engine
from raftkv.storage.snapshots.state_copy import StateCopy, opened_copy
from raftkv.storage.state_store import STATE_OPTIONS, StateStore

PAIRS = [(b"k%d" % number, bytes(600_000)) for number in range(6)]
KEY = b"k2"
READS = {
    "get": lambda source: source.get(KEY),
    "iterate": lambda source: list(source.iterate(b"", None)),
    "iterate within": lambda source: list(source.iterate(KEY, KEY + b"\0")),
    "reverse": lambda source: list(source.iterate(b"", None, reverse=True)),
}


@pytest.fixture
def path(tmp_path):
    """Return a closed state of three tables with two keys each. LevelDB opens a table only when a read needs it."""
    options = replace(STATE_OPTIONS, table_bytes=1 << 20)
    with closing(StateStore.open(tmp_path / "state-1", create=True, options=options)) as state:
        state.write(PAIRS, ())
        state.compact()
    return tmp_path / "state-1"


@pytest.fixture
def state(path):
    with closing(StateStore.open(path, create=False)) as state:
        yield state


def remove_table(path):
    """Delete the middle table, which holds `KEY`, and return its name."""
    _, table, _ = sorted(path.glob("*.ldb"))
    table.unlink()
    return table.name


@pytest.mark.parametrize("read", [name for name in READS if name != "count"])
def test_the_state(state, read):
    """Each kind of read fails, also when it is repeated. The keys of the other tables can still be read."""
    name = remove_table(state.path)
    for _ in range(2):
        with pytest.raises(CorruptRecord, match=f"{name}.*No such file"):
            READS[read](state)
    assert state.get(b"k0") == PAIRS[0][1]
    assert state.get(b"k00") is None


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("is_written", [False, True])
def test_a_view_in_another_thread(state, read, is_written):
    """A view reads a key from the live database, or with its own iterator once the key is written. Both ways fail."""
    with closing(state.view()) as view, ThreadPoolExecutor(1) as pool:
        state.write([(KEY, b"new")] * is_written, ())
        name = remove_table(state.path)
        with pytest.raises(CorruptRecord, match=name):
            pool.submit(READS[read], view).result()


def test_an_iteration_that_has_begun(state):
    with closing(state.view()) as view:
        iterations = state.iterate(b"", None), view.iterate(b"", None)
        assert [next(each) for each in iterations] == [PAIRS[0]] * 2
        name = remove_table(state.path)
        for each in iterations:
            with pytest.raises(CorruptRecord, match=name):
                list(each)


def test_the_engine_that_the_log_uses(path):
    with closing(Engine.open(path, STATE_OPTIONS, create=False)) as engine:
        name = remove_table(path)
        for read in (partial(engine.get, KEY), lambda: list(engine.iterate(b"", None))):
            with pytest.raises(leveldb.Error, match=name):
                read()


def test_a_compaction_does_not_go_on_without_it(state):
    """The compaction fails within LevelDB, which reports that at the next write."""
    remove_table(state.path)
    state.compact()
    with pytest.raises(NodeFatal, match="No such file"):
        state.write([(KEY, b"new")], ())


def test_a_copy_and_a_start(path, tmp_path):
    """Neither a copy of the state for a snapshot nor the state itself can be opened without the table."""
    with closing(StateStore.open(path, create=False)) as state, closing(StateCopy(state, tmp_path / "copy")) as copy:
        name = remove_table(path)
        with pytest.raises(FileNotFoundError, match=name):
            opened_copy(copy.directory, copy.source, copy.content, PAIRS[0]).__enter__()
    with pytest.raises(StoreDamaged, match=name):
        StateStore.open(path, create=False)


def test_another_missing_file_is_no_reason_for_an_error_or_a_scan(state, monkeypatch):
    """An unrelated call has left ENOENT in `errno`. A miss is still answered without an iterator."""

    class WithoutIterators:
        get = state._handle.get

    monkeypatch.setattr(state, "_handle", WithoutIterators)
    with suppress(FileNotFoundError):
        os.close(os.open(state.path / "absent", os.O_RDONLY))
    assert state.get(b"k20") is None
