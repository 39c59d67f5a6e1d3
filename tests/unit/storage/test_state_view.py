"""A view shows one moment through one LevelDB iterator, whatever is written, merged or read meanwhile.

A view takes no LevelDB snapshot, because a compaction during a snapshot can later bring back deleted keys. All its
iterations share one iterator, the *cursor*. A lookup reads the live database instead, unless the key was written after
the view was taken. The state remembers such keys in `_recent_writes`, in two generations of `GENERATION_KEYS` each.
"""

from __future__ import annotations

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import islice, zip_longest
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

import raftkv
from raftkv.storage import recent_writes, state_view
from raftkv.storage.leveldb.files import read_manifest
from raftkv.storage.state_store import STATE_OPTIONS, StateStore

PAIRS = [(b"%05d" % number, b"old %d" % number) for number in range(0, 5000, 2)]


@pytest.fixture
def state(tmp_path):
    """Return a real state with the even keys from 00000 to 04998, and with a memtable of only 64 KiB."""
    options = replace(STATE_OPTIONS, write_buffer_bytes=64 << 10)
    with closing(StateStore.open(tmp_path / "state-1", create=True, options=options)) as state:
        state.write(PAIRS, ())
        yield state


def test_no_code_takes_a_leveldb_snapshot():
    """The typings offer none, so mypy rejects a call. This also covers the C API, and calls that mypy cannot see."""
    package = Path(raftkv.__file__).parent
    bindings = [package.parent / "typings" / "plyvel_next.pyi", package / "storage" / "leveldb" / "c_api.py"]
    for file in bindings:
        assert not re.search(r"(class|def) snapshot|_snapshot|snapshot=", file.read_text(), re.IGNORECASE), file
    for file in (package / "storage").rglob("*.py"):
        # The Raft log has a method of the same name, which is allowed.
        assert not re.search(r"(?<!log)\.snapshot\(", file.read_text()), file


def test_an_open_view_does_not_make_compactions_keep_old_versions(state):
    with closing(state.view()) as view:
        state.write((), [key for key, _ in PAIRS])
        state.compact()
        assert state._engine.size_between(b"", b"z") == 0
        assert list(view.iterate(b"", None)) == PAIRS


def test_reads_take_turns_with_the_cursor(state):
    """Three iterations and some lookups are interleaved. Each finds its place again, and none sees the later writes."""
    with closing(state.view()) as view:
        state.write([(b"%05d" % number, b"new") for number in range(0, 5000, 3)], [b"00002", b"04996"])
        iterations = view.iterate(b"", None), view.iterate(b"", None, reverse=True), view.iterate(b"01", b"03")
        seen = []
        for number, pairs in enumerate(zip_longest(*iterations)):
            seen.append(pairs)
            assert view.get(b"%05d" % number) == (None if number % 2 else b"old %d" % number)
            if number % 97 == 0:
                assert next(view.iterate(b"00010", None)) == PAIRS[5]
        assert seen == list(zip_longest(PAIRS, PAIRS[::-1], PAIRS[500:1500]))


def test_each_view_has_its_own_moment(state):
    """A view is taken before each write. Every third write deletes the key, and the others set it to their number."""
    views = []
    for number in range(20):
        views.append(state.view())
        state.write([(b"key", b"%d" % number)] if number % 3 else (), () if number % 3 else [b"key"])
    assert [view.get(b"key") for view in views[1:]] == [b"%d" % each if each % 3 else None for each in range(19)]


def test_a_write_may_overtake_a_lookup(state):
    """The key is written just as the view reads it from the live database. The view still gives the old answer."""
    with closing(state.view()) as view:

        def write_first(key, **options):
            state.write([(key, b"new")], ())
            return state._handle.get(key, **options)

        view._live = SimpleNamespace(get=write_first)
        assert view.get(b"00002") == b"old 2"
        assert view.get(b"00003") is None


def test_threads_share_a_view_during_writes_and_compactions(state):
    stopped = threading.Event()
    model = dict(PAIRS)

    def read(seed):
        rng = Random(seed)
        while not stopped.is_set():
            key = b"%05d" % rng.randrange(5000)
            first = rng.randrange(len(PAIRS))
            assert view.get(key) == model.get(key)
            assert list(islice(view.iterate(PAIRS[first][0], None), 300)) == PAIRS[first : first + 300]

    with closing(state.view()) as view, ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read, seed) for seed in range(3)]
        try:
            for number in range(0, 5000, 10):
                state.write([(b"%05d" % (number + 1), bytes(1000))], [b"%05d" % number])
        finally:
            stopped.set()
        for reader in readers:
            reader.result()


def test_only_written_keys_are_looked_up_with_the_cursor_and_a_gap_only_once(state):
    """A seek is slow if it steps over deleted keys, so a view remembers the gaps in which it has found no key."""
    state.write((), [key for key, _ in PAIRS[100:]])
    with closing(state.view()) as view:
        view._cursor = cursor = mock.Mock(wraps=view._cursor)
        # No key was written since the view was taken, so the live database answers.
        assert [view.get(key) for key, _ in PAIRS[99:101]] == [PAIRS[99][1], None]
        assert cursor.seek.call_count == 0
        # All these keys lie in one gap of the view, after its last key.
        state.write(PAIRS[100:], ())
        assert not any(view.get(key) for key, _ in PAIRS[100:])
        assert cursor.seek.call_count == 1
        # A second gap costs one more seek, even if the lookups alternate between the two gaps.
        state.write([(b"00001", b"new")], ())
        assert not any(view.get(key) or view.get(b"00001") for key, _ in PAIRS[100:])
        assert cursor.seek.call_count == 2


def test_a_memtable_of_a_rewrite_spans_from_the_first_key(state):
    """A write of `m` during a full compaction ends up in a table that begins at the lowest possible key.

    Otherwise LevelDB could flush it into a gap between the inputs of the compaction, where it would hide keys.
    """
    engine = state._engine

    # This stand-in only flushes the memtable, before and after the write.
    def rewrite(start, stop):
        engine.compact(stop, stop + b"\0")
        state.write([(b"m", b"new")], ())
        engine.compact(stop, stop + b"\0")

    with mock.patch.object(engine, "rewrite", rewrite):
        state.compact()
    newest = max(table for level in read_manifest(state.path).levels for table in level)
    assert newest.smallest == b"\0"
    assert newest.largest == b"m"


def test_large_values_are_not_read_far_ahead(state):
    """Each value fills a whole batch of the cursor, so taking nine of them reads exactly nine."""
    state.write([(b"large/%02d" % number, bytes(state_view.READ_BATCH_BYTES)) for number in range(20)], ())
    with closing(state.view()) as view:
        view._cursor = cursor = mock.Mock(wraps=view._cursor)
        assert len(list(islice(view.iterate(b"large/", None), 9))) == cursor.value.call_count == 9


def test_a_closed_view_gives_no_answer(state):
    view = state.view()
    begun = view.iterate(b"", None)
    next(begun)
    view.close()
    for read in (lambda: view.get(b"00002"), lambda: next(view.iterate(b"", None)), lambda: list(begun)):
        with pytest.raises(RuntimeError, match="closed"):
            read()


def test_the_tables_of_a_view_are_counted_and_can_be_removed_after_it(state):
    """A compaction replaces all tables. `replaced_bytes` counts the old ones for as long as the view holds them."""
    state.compact()
    table_bytes = sum(table.stat().st_size for table in state.path.glob("*.ldb"))
    with closing(state.view()):
        assert state.replaced_bytes() == 0
        state.compact()
        state.remove_replaced()
        assert state.replaced_bytes() == table_bytes
    state.remove_replaced()
    assert state.replaced_bytes() == 0


def test_each_memtable_has_another_number(state):
    """The large write fills the memtable, but LevelDB begins a new one only at the next write."""
    state.compact()
    first = state.memtable_number()
    state.write([(b"large", bytes(100_000))], ())
    assert state.memtable_number() == first
    state.write([(b"next", b"")], ())
    assert state.memtable_number() > first


def test_views_stay_right_when_more_is_written_than_is_remembered(state, monkeypatch):
    monkeypatch.setattr(recent_writes, "GENERATION_KEYS", 10)
    rng = Random(1)
    model = dict(PAIRS[:40])
    views = []
    notes = state._recent_writes
    for step in range(600):
        if rng.random() < 0.15:
            views.append((state.view(), dict(model)))
        if views and rng.random() < 0.15:
            views.pop(rng.randrange(len(views)))[0].close()
        changes = dict.fromkeys(rng.sample(sorted(model), 3), b"%d" % step)
        state.write(iter(changes.items()), ())
        model |= changes
        for view, expected in views:
            assert {key: view.get(key) for key in model} == expected
        # The two generations stay near their limit of ten keys each.
        assert len(notes.newer) + len(notes.older) < 25
    # Some view has outlived the remembered writes. Once all views are gone, nothing is remembered.
    assert notes.forgotten_view
    views = view = None
    assert not notes.newer | notes.older
