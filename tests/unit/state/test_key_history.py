"""Reading the changes of single keys does not step over the compacted history of other keys.

A watch of one key can *scan* the records of all changes, or *look up* the key's own history entries. A lookup is slow
if LevelDB's iterator runs beyond those entries and over deleted ones. Unless the key's metadata shows where its history
ends, the reader therefore scans unless the rest of the scan seems to cost more than `seek_cost`. One unit of cost is
one small record, or 1 KiB. The `Driver` applies requests to a real state machine on real LevelDB.
"""

from contextlib import closing
from unittest.mock import Mock

import pytest

from raftkv._pb.kv_pb2 import CompactionRequest, PutRequest
from raftkv.state.layout.keys import HISTORY_PREFIX, RECORD_PREFIX, history_prefix
from raftkv.state.reading.mvcc import Reader
from raftkv.storage.state_store import StateStore
from tests.unit.state.driver import Driver

KEY = b"config"
# Each life is the key's changes before a compaction, and those from the start revision on. In these strings, p is a put
# and d is a deletion.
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
    """Play the key's life, followed by 200 puts of another key with the value `filler`.

    Return the start revision, which follows the compaction, and the revisions of the key's changes from there on.
    """

    def change(letter):
        (kv.put if letter == "p" else kv.delete)(KEY)
        return kv.machine.revision

    before, after = LIVES[life]
    list(map(change, before))
    kv.put(b"other")
    kv.call(CompactionRequest(revision=kv.machine.revision))
    start = kv.machine.revision + 1
    revisions = list(map(change, after))
    kv.apply(*[PutRequest(key=b"other", value=filler)] * 200)
    return start, revisions


def read(kv, start, seek_cost=10_000):
    """Return the revisions of the key's changes, and the database keys that LevelDB's iterator has reached."""
    reached = []
    with closing(kv.store.view()) as view:
        cursor = view._cursor
        view._cursor = Mock(wraps=view._cursor)
        view._cursor.key = lambda: reached.append(cursor.key()) or cursor.key()
        reader = Reader(view, kv.machine.revision, kv.machine.compact_revision)
        changes = reader.changes(start, 1000, key_filter=KEY.__eq__, keys=[KEY], seek_cost=lambda _: seek_cost)
        return [revision for revision, events in changes for _ in events], reached


def scanned(reached):
    """Return the number of records among the reached database keys."""
    return sum(key.startswith(RECORD_PREFIX) for key in reached)


@pytest.mark.parametrize("life", LIVES)
def test_while_seeks_are_slow_the_iterator_stays_in_the_history_of_the_key(kv, life):
    start, revisions = live(kv, life)
    found, reached = read(kv, start)
    assert found == revisions
    assert all(key.startswith(history_prefix(KEY)) for key in reached if key.startswith(HISTORY_PREFIX))
    # The metadata of a key that was changed after its creation, or not at all, shows where its history ends. So the
    # reader uses the lookup, and never scans beyond the first record.
    if "changed" in life:
        assert scanned(reached) == 1


@pytest.mark.parametrize("life", LIVES)
@pytest.mark.parametrize(("seek_cost", "filler_bytes"), [(0, 0), (100, 0), (250, 30_000)])
def test_a_scan_of_many_or_large_changes_gives_way_to_a_lookup(kv, life, seek_cost, filler_bytes):
    """If seeks are cheap or the records are large, the reader scans only a few of the 200 other changes."""
    start, revisions = live(kv, life, bytes(filler_bytes))
    found, reached = read(kv, start, seek_cost)
    assert found == revisions
    assert scanned(reached) < 40


@pytest.mark.parametrize("life", LIVES)
def test_a_change_at_the_compact_revision_is_found(kv, life):
    """The sweep has deleted the history entry of that change, but both the scan and the lookup still find it."""
    start, revisions = live(kv, life)
    kv.call(CompactionRequest(revision=start))
    while kv.machine.sweeping:
        kv.machine.sweep(100)
    assert read(kv, start)[0] == read(kv, start, 0)[0] == revisions
