"""A state in which an earlier release has split a deleted key between two tables is made safe when it is opened.

While a LevelDB snapshot is open (`take_snapshot`), a compaction can leave a key's tombstone at the end of one table and
its old value at the start of the next. If LevelDB later compacts the first table alone, it drops the tombstone, and the
value comes back. The *cure* is a second tombstone, which `protect_split_keys` writes into a new write-ahead file before
LevelDB opens. That function returns the number of keys that it has cured.
"""

from __future__ import annotations

import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from raftkv.storage import state_store
from raftkv.storage.errors import StoreDamaged
from raftkv.storage.leveldb import split_keys
from raftkv.storage.leveldb.engine import Engine
from raftkv.storage.leveldb.files import log_files, read_manifest
from raftkv.storage.leveldb.tables import newest_entry
from raftkv.storage.set_aside import close_evidence, open_evidence
from raftkv.storage.snapshots.state_copy import StateCopy, opened_copy
from raftkv.storage.state_store import STATE_OPTIONS, StateStore
from tests.unit.storage.old_releases import take_snapshot
from tests.unit.storage.stores import flip

OPTIONS = replace(STATE_OPTIONS, table_bytes=1 << 20, block_bytes=1024)
# The key fills a block of a table by itself, and needs two fragments of a write-ahead file.
KEY = b"k" * 40_000
# These are the successive values of KEY, where None is a deletion.
HISTORIES = {
    "the tombstone ends the table": [b"old", None],
    "a value ends the table": [b"older", b"old", None],
}


def as_old_release(path: Path) -> closing[StateStore]:
    """Open the state without the cure."""
    engine = Engine.open(path, OPTIONS, create=True)
    return closing(StateStore(engine, engine.handle))


def split(path: Path, history: list[bytes | None]) -> None:
    """Write `history` to KEY, so that its first value begins a table and the later versions end the one before."""
    with as_old_release(path) as state:
        # The filling makes the first table reach its full size just before the oldest version of KEY.
        filling = bytes(OPTIONS.table_bytes - (len(KEY) // 2 if len(history) == 2 else len(KEY) + 20_000))
        state.write([(b"a", filling), (b"z", b"last")], ())
        releases = []
        for value in history:
            state.write(() if value is None else [(KEY, value and value * 10_000)], [KEY] if value is None else ())
            releases.append(take_snapshot(state))
        state.compact()
    assert list(split_keys.split_keys(read_manifest(path))) == [KEY]


def compact_first_table(state: StateStore) -> bytes | None:
    """Make LevelDB merge a write into the first table alone, and return the value of KEY afterwards."""
    state.write([(b"a", b"new")], ())
    state._engine.compact(b"a", b"b")
    return state.get(KEY)


def reopened(path: Path) -> closing[StateStore]:
    return closing(StateStore.open(path, create=False, options=OPTIONS))


@pytest.fixture(params=HISTORIES)
def path(request, tmp_path):
    split(tmp_path / "state-1", HISTORIES[request.param])
    return tmp_path / "state-1"


def test_the_key_comes_back_without_the_cure(path):
    with as_old_release(path) as state:
        assert state.get(KEY) is None
        assert compact_first_table(state).startswith(b"old")


def test_the_key_stays_deleted(path):
    with reopened(path) as state:
        value = compact_first_table(state)
        assert value is None
        assert state.repaired is None
        state.compact()
        assert list(state.iterate(b"", None)) == [(b"a", b"new"), (b"z", b"last")]
    assert not split_keys.split_keys(read_manifest(path))


def test_a_compaction_that_starts_with_the_database_comes_too_late(path, tmp_path):
    """LevelDB has a compaction due as soon as it opens. That brings the key back, unless the cure precedes it."""
    # Each opening adds a table to level 0, and LevelDB merges that level once it has four.
    for _ in range(4):
        with as_old_release(path) as state:
            state.write([(b"a", b"new")], ())
    with as_old_release(shutil.copytree(path, tmp_path / "uncured")) as state:
        state._engine.compact(b"a", b"b")
        assert state.get(KEY) is not None
    with reopened(path) as state:
        state._engine.compact(b"a", b"b")
        assert state.get(KEY) is None


def test_the_cure_is_made_once_and_outlasts_a_downgrade(path):
    with reopened(path):
        pass
    assert split_keys.protect_split_keys(path) == 0
    with as_old_release(path) as state:
        assert compact_first_table(state) is None


def test_a_key_that_is_split_after_a_downgrade_is_found_too(tmp_path):
    StateStore.open(tmp_path, create=True).close()
    split(tmp_path, [b"old", None])
    with reopened(tmp_path) as state:
        assert compact_first_table(state) is None


@pytest.mark.parametrize("is_in_table", [False, True])
def test_a_later_value_is_kept(path, is_in_table):
    with as_old_release(path) as state:
        state.write([(b"b", b""), (KEY, b"again")], [b"c"])
    if is_in_table:
        with as_old_release(path):
            pass
    with reopened(path) as state:
        assert compact_first_table(state) == b"again"


def test_a_key_within_a_logged_value_is_not_taken_for_a_write(path):
    with as_old_release(path) as state:
        state.write([(b"b", KEY)], ())
    with reopened(path) as state:
        value = compact_first_table(state)
        assert value is None
        assert state.get(b"b") == KEY


@pytest.mark.parametrize("history", [[b"old", b""], [b"old", None, b"new"]])
def test_a_split_key_that_exists_is_left_alone(tmp_path, history):
    split(tmp_path, history)
    assert split_keys.protect_split_keys(tmp_path) == 0
    with reopened(tmp_path) as state:
        assert compact_first_table(state) == history[-1] * 10_000


@pytest.mark.slow
@pytest.mark.parametrize("has_logged_write", [False, True])
def test_a_crash_during_the_cure_loses_nothing(path, tmp_path, has_logged_write):
    """The cure's file is left cut off or partly zeroed. The next start repeats the cure, and keeps earlier writes."""
    with as_old_release(path) as state:
        if has_logged_write:
            state.write([(b"b", b"logged")], ())
    assert split_keys.protect_split_keys(path) == 1
    log = log_files(path)[-1]
    content = log.read_bytes()
    torn = [content[:size] for size in (0, 3, 100, 32768, len(content) - 1, len(content))]
    for left in (*torn, bytes(len(content)), bytes(4096) + content[4096:], content[:-512] + bytes(512)):
        copy = shutil.copytree(path, tmp_path / "copy")
        (copy / log.name).write_bytes(left)
        with reopened(copy) as state:
            value = compact_first_table(state)
            assert value is None
            assert state.get(b"b") == (b"logged" if has_logged_write else None)
        shutil.rmtree(copy)


def test_the_copies_of_a_state_and_of_evidence_are_safe(path, tmp_path):
    """The cure also covers the scratch copies from which a set-aside state (evidence) and a snapshot are read."""
    shutil.copytree(path, evidence := tmp_path / "evidence-1-9" / "state-1")
    files = sorted(evidence.iterdir())
    state = open_evidence(tmp_path)
    assert compact_first_table(state) is None
    close_evidence(state)
    assert sorted(evidence.iterdir()) == files

    with (
        reopened(path) as state,
        closing(StateCopy(state, tmp_path / "copy")) as copy,
        opened_copy(copy.directory, copy.source, copy.content, (b"z", b"last")) as opened,
    ):
        assert compact_first_table(opened) is None


def test_a_damaged_table_is_reported_instead_of_guessed_at(path):
    table = min(path.glob("*.ldb"))
    flip(table, table.read_bytes().index(KEY))
    with pytest.raises(StoreDamaged, match=f"{table.name}.*checksum"):
        StateStore.open(path, create=False)


def test_a_sound_state_costs_only_a_look_at_the_manifest(tmp_path, monkeypatch):
    monkeypatch.setattr(state_store, "STATE_OPTIONS", OPTIONS)
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(b"%d" % number, bytes(300_000)) for number in range(10)], ())
        state.compact()
    assert len(list(tmp_path.glob("*.ldb"))) > 1
    # Calling any of the functions that read or write other files would now raise an error.
    for name in ("newest_entry", "read_log", "log_of_deletes"):
        monkeypatch.setattr(split_keys, name, None)
    StateStore.open(tmp_path, create=False).close()


def test_a_table_is_read_as_leveldb_reads_it(tmp_path):
    """`newest_entry` parses a table by hand. It finds each key's last put or deletion, and None for any other key."""
    rng = Random(1)
    keys = [b"key/%d" % number for number in range(400)]
    is_deleted = {}
    with as_old_release(tmp_path) as state:
        for key in rng.choices(keys, k=600):
            is_deleted[key] = rng.random() < 0.4
            state.write(() if is_deleted[key] else [(key, bytes(rng.randrange(300)))], [key] * is_deleted[key])
    # Opening the state again turns the write-ahead file into a table.
    with as_old_release(tmp_path):
        (table,) = tmp_path.glob("*.ldb")
    for key in (b"", *keys, b"z"):
        entry = newest_entry(table, key)
        assert (entry and entry.is_tombstone) == is_deleted.get(key)
