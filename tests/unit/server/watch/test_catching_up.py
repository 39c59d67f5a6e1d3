"""What it costs to bring many watches up to date, who waits for whom, and that sharing changes no watch's events.

A watch that is behind is served from the history, one *chunk* of revisions at a time, and watches at nearby revisions
share a chunk. While writes arrive, the hub pauses for 10 ms after each *slice* of 64 KiB.

`SteppedHub` is the real hub on a real state machine at revision 1. `steps.step` runs one callback of its fake loop,
`run_job` runs one read of its fake threads, and `settle` runs both until nothing is left. Only the hub's pauses advance
the clock `steps.now`. A `CheckingStream` is a client's stream with a buffer of the given size. Its `read` fills
`events`, by watch ID, and `compacted` for the watches that were cancelled.
"""

import random

import pytest

from raftkv._pb.common_pb2 import Event
from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from raftkv.common.unreadable import Unreadable
from raftkv.server.watch import history, hub, turns
from raftkv.state.reading.mvcc import Reader
from tests.unit.server.watch.stepped import CheckingStream, SteppedHub


@pytest.fixture
def revisions_read(monkeypatch):
    """Limit chunks to 50 revisions, and return a list that receives every revision that is read."""
    for module in (hub, turns):
        monkeypatch.setattr(module, "THREAD_REVISIONS_MAX", 50)
    read = []
    changes = Reader.changes

    def counted(*args, **kwargs):
        for revision, events in changes(*args, **kwargs):
            read.append(revision)
            yield revision, events

    monkeypatch.setattr(Reader, "changes", counted)
    return read


def node_with_history(count, size=1):
    """Return a hub whose revisions 2 to `count` + 1 each put `size` bytes to the key "busy"."""
    node = SteppedHub()
    node.apply(*[PutRequest(key=b"busy", value=bytes(size))] * count)
    return node


@pytest.mark.parametrize(("is_busy", "groups"), [(False, 1), (True, 1), (False, 4)])
def test_watches_from_different_revisions_share_a_pass(revisions_read, monkeypatch, is_busy, groups):
    """Eighty watches start at different revisions. Each of the `groups` that a chunk can serve takes about one pass."""
    monkeypatch.setattr(hub, "CHUNK_WATCHES_MAX", 80 // groups)
    node = node_with_history(1000)
    for start in random.Random(0).sample(range(2, 802, 10), 80):
        CheckingStream(node).watch(b"busy" if is_busy else b"%d" % start, start_revision=start)
    node.settle()
    assert not node.hub.behind_count
    # One pass reads 1000 revisions. Separate passes for all watches would read about 48,000.
    assert len(revisions_read) <= 1400 * groups


@pytest.mark.parametrize("cost_max", [history.THREAD_COST_MAX, 0], ids=["small", "packed"])
def test_a_watch_of_one_key_reads_only_its_changes(revisions_read, monkeypatch, cost_max):
    """The hub looks the key's four changes up among 1000 revisions, also if each revision counts as very large."""
    monkeypatch.setattr(history, "THREAD_COST_MAX", cost_max)
    node = node_with_history(200)
    for change in (PutRequest, PutRequest, DeleteRangeRequest, PutRequest):
        node.apply(change(key=b"quiet"), *[PutRequest(key=b"busy")] * 199)
    client = CheckingStream(node)
    client.watch(b"quiet", start_revision=2)
    node.settle()
    client.read()
    assert [event.kv.mod_revision for event in client.events[0]] == [202, 402, 602, 802]
    assert len(revisions_read) < 10


def test_new_watches_of_old_revisions_starve_no_other(revisions_read):
    node = node_with_history(1000)
    watch = CheckingStream(node).watch(b"busy", start_revision=900)
    for _ in range(200):
        CheckingStream(node).watch(b"other", start_revision=2)
        node.steps.step()
        node.run_job()
    assert node.hub.is_up_to_date(watch)


@pytest.mark.parametrize("backlogs", [[990], [990, 200]])
def test_a_short_backlog_does_not_grow_while_long_ones_are_read(backlogs):
    """The last watch is only 20 revisions behind. It catches up within 0.3 s, whereas a long backlog takes 1.5 s."""
    node = node_with_history(1000, 10_000)
    for backlog in (*backlogs, 20):
        watch = CheckingStream(node, 1 << 30).watch(b"busy", start_revision=1000 - backlog)
    while not node.hub.is_up_to_date(watch):
        assert node.steps.now < 0.3, "the sum of the pauses"
        # A writer adds 100 revisions a second.
        while node.machine.revision - 1001 <= node.steps.now * 100:
            node.put(b"busy", bytes(10_000))
        node.steps.step()
        node.run_job()


def test_a_quiet_watch_overtakes_a_busy_one():
    node = node_with_history(200, 20_000)
    busy, quiet = (CheckingStream(node, 1 << 30).watch(key, start_revision=2) for key in (b"busy", b"quiet"))
    while not node.hub.is_up_to_date(quiet):
        node.steps.step()
        node.run_job()
    # The busy watch has got through less than a fifth of the 200 revisions.
    assert busy.next_revision < 40


@pytest.mark.parametrize("streams", [50, 1])
def test_watches_that_share_events_catch_up_with_a_writer(streams):
    """Fifty different ranges cover the same key. Their shared events are cheap, so they outrun ten writes a second."""
    node = SteppedHub(loop_revisions_max=64)
    node.apply(*[PutRequest(key=b"doc", value=bytes(25_000))] * 30)
    clients = [CheckingStream(node, 256 << 10) for _ in range(streams)]
    for number in range(50):
        clients[number % streams].watch(b"doc", b"doc%d" % number, start_revision=2)
    writes = 0
    while node.hub.behind_count:
        assert node.steps.now < 1.5, "the sum of the pauses"
        if node.steps.now >= writes / 10:
            node.put(b"doc", bytes(25_000))
            writes += 1
        before = node.hub.buffered_bytes
        node.steps.step()
        node.run_job()
        assert node.hub.buffered_bytes - before < 3 * history.SLICE_BYTES, "heartbeats wait for one step"
        for client in clients:
            while client.buffer.pop():
                pass


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_each_watch_of_a_crowd_gets_exactly_its_events(seed, monkeypatch):
    """Random writes, watches, compactions and reads run with random limits, and are compared with a list of all events.

    With odd seeds, the previous values of three revisions are unreadable.
    """
    rng = random.Random(seed)
    for module, name, values in (
        (hub, "THREAD_REVISIONS_MAX", (7, 4096)),
        (hub, "CHUNK_WATCHES_MAX", (5, 1024)),
        (history, "CHUNK_BYTES_MAX", (40, 400, 65536)),
        (history, "SLICE_BYTES", (200, 65536)),
        (history, "THREAD_COST_MAX", (4, 60, 20_000)),
    ):
        monkeypatch.setattr(module, name, rng.choice(values))
    node = SteppedHub(rng.choice((4, 64)))
    keys = [b"a", b"a1", b"a2", b"b", b"b1", b"c"]
    clients = [CheckingStream(node, rng.choice((1, 300, 1 << 20))) for _ in range(6)]
    damaged = rng.sample(range(2, 150), seed % 2 * 3)
    read_event = Reader.event
    # The model consists of (revision, type, key, value) for every event, and of the keys that exist.
    past = []
    present = set()

    def event(reader, revision, position, record, key, prev_kv):
        if prev_kv and revision in damaged:
            raise Unreadable("a previous value")
        return read_event(reader, revision, position, record, key, prev_kv)

    def write():
        key = rng.choice(keys)
        value = rng.randbytes(rng.randrange(30))
        revision = node.machine.revision + 1
        if rng.random() < 0.8:
            node.put(key, value)
            present.add(key)
            past.append((revision, Event.PUT, key, value))
        else:
            node.apply(DeleteRangeRequest(key=key, range_end=b"\0"))
            for each in sorted(each for each in present if each >= key):
                present.remove(each)
                past.append((revision, Event.DELETE, each, b""))

    def add_watch():
        key = rng.choice(keys)
        options = {name: rng.random() < 0.3 for name in ("prev_kv", "no_put", "no_delete")}
        start = rng.randint(1, node.machine.revision + 3)
        rng.choice(clients).watch(key, rng.choice((b"", b"\0", key + b"2", b"d")), start_revision=start, **options)

    def compact():
        node.apply(CompactionRequest(revision=rng.randint(1, node.machine.revision // 2)))
        node.machine.sweep(1 << 30)

    monkeypatch.setattr(Reader, "event", event)
    moves = (write, add_watch, compact, node.steps.step, node.run_job, lambda: rng.choice(clients).read(2))
    for move in [write] * 100 + [add_watch] * 15 + rng.choices(moves, (20, 5, 0.5, 60, 30, 20), k=400):
        move()
    node.settle()
    while node.hub.buffered_bytes:
        for client in clients:
            client.read()
        node.settle()

    for client in clients:
        for watch_id, watch in client.watches.items():
            # The watch must get the events of its range from its start on, except those that it filters out.
            in_range = [
                (revision, kind, key, value)
                for revision, kind, key, value in past
                if revision >= watch.start_revision and watch.key <= key < (watch.stop or b"z")
            ]
            wanted = [
                (revision, kind, key, value)
                for revision, kind, key, value in in_range
                if not (watch.no_delete if kind == Event.DELETE else watch.no_put)
            ]
            if watch_id in client.compacted:
                # A cancelled watch ends early, and its next revision must be compacted or unreadable for it.
                end = watch.next_revision
                wanted = [(revision, *rest) for revision, *rest in wanted if revision < end]
                next_is_damaged = any(revision == max(2, end) and revision in damaged for revision, *_ in in_range)
                needs_damage = watch.prev_kv and next_is_damaged
                assert end < client.compacted[watch_id] or needs_damage
            assert [(e.kv.mod_revision, e.type, e.kv.key, e.kv.value) for e in client.events[watch_id]] == wanted
            # No watch of previous values has got an event whose previous value is unreadable.
            assert not (watch.prev_kv and any(revision in damaged for revision, *_ in wanted))
