"""Reading the changes of single keys does not step over the compacted history of other keys."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from raftkv._pb.kv_pb2 import CompactionRequest, PutRequest
from raftkv.state.keys import HISTORY_PREFIX, RECORD_PREFIX, history_prefix
from raftkv.state.mvcc import Reader
from raftkv.storage.state_store import StateStore
from tests.unit.state.driver import Driver

KEY = b"config"
# p is a put of the key, and d a deletion: before the compaction, and from the start revision on.
LIVES = {
    "unchanged": ("p", ""),
    "changed": ("p", "p"),
    "changed often": ("pp", "ppppp"),
    "created": ("", "p"),
    "created and changed": ("", "pp"),
    "created again": ("p", "dp"),
    "deleted": ("p", "d"),
    "came and went": ("", "pd"),
    "missing": ("", ""),
}


@pytest.fixture
def kv(tmp_path):
    with closing(StateStore.open(tmp_path, create=True)) as store:
        yield Driver(store)


def live(kv, life, filler=b""):
    """Return the start revision, and the revisions of the key's changes from there on."""

    def change(letter):
        (kv.put if letter == "p" else kv.delete)(KEY)
        return kv.machine.revision

    before, after = LIVES[life]
    list(map(change, before))
    kv.put(b"other")
    kv.call(CompactionRequest(revision=kv.machine.revision))
    start, revisions = kv.machine.revision + 1, list(map(change, after))
    kv.apply(*[PutRequest(key=b"other", value=filler)] * 200)
    return start, revisions


def read(kv, start, seek_cost=10_000):
    """Return the revisions of the key's changes, and the database keys that LevelDB's iterator has reached."""
    reached = []
    with closing(kv.store.view()) as view:
        cursor, view._cursor = view._cursor, Mock(wraps=view._cursor)
        view._cursor.key = lambda: reached.append(cursor.key()) or cursor.key()
        reader = Reader(view, kv.machine.revision, kv.machine.compact_revision)
        changes = reader.changes(start, 1000, key_filter=KEY.__eq__, keys=[KEY], seek_cost=lambda _: seek_cost)
        return [revision for revision, events in changes for _ in events], reached


def scanned(reached):
    return sum(key.startswith(RECORD_PREFIX) for key in reached)


@pytest.mark.parametrize("life", LIVES)
def test_while_seeks_are_slow_the_iterator_stays_in_the_history_of_the_key(kv, life):
    start, revisions = live(kv, life)
    found, reached = read(kv, start)
    assert found == revisions
    assert all(key.startswith(history_prefix(KEY)) for key in reached if key.startswith(HISTORY_PREFIX))
    if "changed" in life:
        assert scanned(reached) == 1


@pytest.mark.parametrize("life", LIVES)
@pytest.mark.parametrize(("seek_cost", "filler_bytes"), [(0, 0), (100, 0), (250, 30_000)])
def test_a_scan_of_many_or_large_changes_gives_way_to_a_lookup(kv, life, seek_cost, filler_bytes):
    start, revisions = live(kv, life, bytes(filler_bytes))
    found, reached = read(kv, start, seek_cost)
    assert found == revisions
    assert scanned(reached) < 40


@pytest.mark.parametrize("life", LIVES)
def test_a_change_at_the_compact_revision_is_found(kv, life):
    start, revisions = live(kv, life)
    kv.call(CompactionRequest(revision=start))
    while kv.machine.sweeping:
        kv.machine.sweep(100)
    assert read(kv, start)[0] == read(kv, start, 0)[0] == revisions
