"""The watch hub against a model, and its limits on memory and time.

Every watch must get exactly the events of its range from its start on, in order and with whole revisions, or be told
the compact revision. A watch whose buffer is full falls behind, and later catches up from the history, which the hub
reads in *chunks* of about 64 KiB. While writes arrive, the hub pauses for PAUSE_S after each SLICE_BYTES of history.

`SteppedHub` is the real hub on a real state machine at revision 1. `apply` applies one log entry. `steps.step` runs one
callback of the fake loop, `run_job` runs one read of the fake threads, and `settle` runs both until nothing is left.
A backlog of up to `loop_revisions_max` revisions (4 by default) is read on the loop, and a longer one in a thread.
`install` replaces the state by a snapshot of itself, and `faults` lists the hub's fatal errors.

A `CheckingStream` is a client's stream with a buffer of `bytes_max` (1 MiB by default), whose watches get the IDs 0, 1,
2 and so on. Its `read(n)` takes n responses from the buffer, or all by default. It fills `responses`, `events` by watch
ID, and `compacted`, the compact revision of each cancelled watch.
"""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv._pb.common_pb2 import Event
from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from raftkv._pb.watch_pb2 import WatchResponse
from raftkv.server.watch import history, hub
from raftkv.server.watch.buffers import RESPONSE_BYTES_MAX, STREAM_BYTES_MAX, Listener
from raftkv.server.watch.change import WatchChange
from raftkv.server.watch.history import (
    BUSY_AFTER_WRITE_S,
    PAUSE_HALVES_EVERY_S,
    PAUSE_S,
    SLICE_BYTES,
    ChunkPlan,
    HistoryChunk,
    HistoryPacer,
)
from raftkv.server.watch.hub import BUFFERED_BYTES_MAX, Watcher
from raftkv.server.watch.matcher import Matcher, equivalent_prefix
from raftkv.state.commands import JUMP_CONTEXT, JUMP_SIZE, groups_in_context
from raftkv.state.index.encoded import varint
from raftkv.state.layout.keys import key_interval, prefix_end
from raftkv.state.reading.mvcc import Reader
from tests.unit.server.watch.stepped import CheckingStream, SteppedHub

KEYS = [b"a", b"a/1", b"a/2", b"a\xff", b"a\xff\xff", b"b", b"b\0", b"c"]
RANGES = [
    *((key, b"") for key in KEYS),
    (b"a/", b"a0"),
    (b"a", b"b"),
    (b"a\xff", b"b"),
    (b"a/1", b"b\0"),
    (b"b", b"\0"),
    (b"\0", b"\0"),
]
requests = st.one_of(
    st.builds(lambda key, value: PutRequest(key=key, value=value), st.sampled_from(KEYS), st.binary(max_size=30)),
    st.builds(lambda pair: DeleteRangeRequest(key=pair[0], range_end=pair[1]), st.sampled_from(RANGES)),
    st.builds(
        lambda keys: TxnRequest(
            success=[RequestOp(request_put=PutRequest(key=key, value=b"txn")) for key in sorted(keys)]
        ),
        st.sets(st.sampled_from(KEYS), min_size=1, max_size=4),
    ),
)

moves = st.one_of(
    st.tuples(st.just("apply"), st.lists(requests, min_size=1, max_size=3)),
    st.tuples(st.just("apply_compact"), requests),
    st.tuples(st.just("compact"), st.integers(0, 10)),
    st.tuples(st.just("sweep"), st.integers(1, 5)),
    st.tuples(st.just("watch"), st.tuples(st.integers(0, 2), st.sampled_from(RANGES), st.integers(-12, 5))),
    st.tuples(st.just("cancel"), st.integers(0, 20)),
    st.tuples(st.just("read"), st.tuples(st.integers(0, 2), st.integers(1, 3))),
    st.tuples(st.just("step"), st.none()),
    st.tuples(st.just("job"), st.none()),
    st.tuples(st.just("install"), st.none()),
)


class Expected:
    """What the model knows of a watch: its first revision, its options, and whether it is still wanted."""

    def __init__(self, client: CheckingStream, watch_id: int, start: int, options: dict[str, bool]) -> None:
        self.client = client
        self.watch_id = watch_id
        self.start = start
        self.options = options
        self.alive = True


def play(node: SteppedHub, clients: list[CheckingStream], expected: list[Expected], move: str, what: Any) -> None:
    """Carry out one of the `moves`, whose argument is `what`."""
    machine = node.machine
    if move == "apply":
        node.apply(*what)
    elif move == "apply_compact":
        # The entry compacts its own first write, before the hub learns of that write.
        node.apply(what, PutRequest(key=b"c"), CompactionRequest(revision=machine.revision + 1))
    elif move == "compact":
        node.apply(CompactionRequest(revision=machine.revision - what))
    elif move == "sweep":
        machine.sweep(what)
    elif move == "watch":
        client_number, (key, range_end), offset = what
        client = clients[client_number]
        # The offset from the current revision also selects the options.
        start = 0 if offset == 0 else max(1, machine.revision + offset)
        options = {"prev_kv": offset % 2 == 0, "no_put": offset % 5 == 1, "no_delete": offset % 5 == 2}
        watch = client.watch(key, range_end, start_revision=start, **options)
        watch_id = len(client.watches) - 1
        assert client.watches[watch_id] is watch
        expected.append(Expected(client, watch_id, start or machine.revision + 1, options))
    elif move == "cancel" and what < len(expected) and expected[what].alive:
        each = expected[what]
        watch = each.client.watches[each.watch_id]
        if watch in each.client.buffer.ids:
            node.hub.remove(watch)
            each.client.buffer.forget(watch)
            each.alive = False
    elif move == "read":
        clients[what[0]].read(what[1])
    elif move == "step":
        node.steps.step()
    elif move == "job":
        node.run_job()
    elif move == "install":
        node.install()


def matches(event: Event, watch: Watcher, options: dict[str, bool]) -> bool:
    inside = watch.key <= event.kv.key and (watch.stop is None or event.kv.key < watch.stop)
    return inside and not options["no_delete" if event.type == Event.DELETE else "no_put"]


@pytest.mark.slow
@given(st.lists(moves, max_size=60), st.sampled_from([1, 60, 300]), st.sampled_from([0, 0, 1, 5, 12]))
@settings(max_examples=500, deadline=None)
def test_watches_get_what_they_must(script: list[tuple[str, Any]], bytes_max: int, cost_max: int) -> None:
    """Run a random script of writes, compactions, watches and reads, and check it with `check_watches`.

    `bytes_max` is the size of the small buffers. A `cost_max` other than 0 replaces the hub's limits on the work of one
    step.
    """
    with pytest.MonkeyPatch.context() as patch:
        if cost_max:
            # With these low limits, small revisions take the paths that are meant for very large ones.
            for name in ("READ_COST_MAX", "SORTING_STEP_COST", "LOOP_COST_MAX"):
                patch.setattr(hub, name, cost_max)
            patch.setattr(history, "THREAD_COST_MAX", cost_max)
            patch.setattr(history, "PACKED_BYTES_MAX", 20 * cost_max)
        check_watches(script, bytes_max)


def check_watches(script: list[tuple[str, Any]], bytes_max: int) -> None:
    """Play the script, let all clients read to the end, and compare each watch's events with all that happened."""
    node = SteppedHub()
    # The first and the last client have hardly any room, so their watches fall behind.
    clients = [CheckingStream(node, bytes_max), CheckingStream(node), CheckingStream(node, bytes_max)]
    expected: list[Expected] = []
    past: list[Event] = []
    for move, what in script:
        before = node.machine.revision
        play(node, clients, expected, move, what)
        # Record the new events for the model. The reader may look behind a compaction, because no sweep has run since.
        reader = node.machine.reader()
        reader.compact_revision = min(reader.compact_revision, before)
        if node.machine.revision > before:
            past += [event for _, events in reader.changes(before + 1, 1 << 30, prev_kv=True) for event in events]
    for _ in range(500):
        node.settle()
        for client in clients:
            client.read(1)
        if not any(client.buffer.bytes for client in clients) and not node.steps.due and not node.hub.behind_count:
            break
    assert node.hub.behind_count == 0
    assert node.hub.buffered_bytes == 0
    for each in expected:
        client = each.client
        watch = each.client.watches[each.watch_id]
        seen = client.events[each.watch_id]
        wanted = [e for e in past if e.kv.mod_revision >= each.start and matches(e, watch, each.options)]
        # The events seen are the first ones of those wanted: from the start revision on, in order, once, and without
        # gaps.
        for event, want in zip(seen, wanted, strict=False):
            assert event.type == want.type
            assert event.kv == want.kv
            if each.options["prev_kv"] and event.HasField("prev_kv"):
                assert event.prev_kv == want.prev_kv
            elif each.options["prev_kv"] and want.HasField("prev_kv"):
                # A previous value may be missing only if it is compacted.
                assert event.kv.mod_revision - 1 < node.machine.compact_revision
            assert each.options["prev_kv"] or not event.HasField("prev_kv")
        assert len(seen) <= len(wanted)
        if each.watch_id in client.compacted:
            compacted = client.compacted[each.watch_id]
            last = seen[-1].kv.mod_revision if seen else each.start - 1
            # The cancellation must be justified: the watch had not got everything before the compaction.
            assert last < compacted <= node.machine.compact_revision
            assert watch not in client.buffer.ids
        elif each.alive:
            assert len(seen) == len(wanted)
            assert node.hub.is_up_to_date(watch) or each.start > node.machine.revision + 1


def watcher_of(start: bytes, stop: bytes | None) -> Watcher:
    """Return a watch of the keys in [start, stop), which belongs to no hub."""
    sink = CheckingStream(SteppedHub()).buffer
    return Watcher(sink, start, stop, start_revision=0, prev_kv=False, filters=(False, False))


@given(st.sampled_from(RANGES), st.sampled_from([*KEYS, b"a\xff0", b"zz", b"\xff", b"\0"]))
def test_the_matcher_finds_the_watches_of_a_key(pair: tuple[bytes, bytes], key: bytes) -> None:
    """A `Matcher` indexes watches by range. `watched_predicate()` is its quick test of whether a key has any watch."""
    start, stop = key_interval(*pair)
    watch = watcher_of(start, stop)
    matcher = Matcher((watch,))
    inside = start <= key and (stop is None or key < stop)
    assert list(matcher.match(key)) == ([watch] if inside else [])
    assert matcher.watched_predicate()(key) == inside
    matcher.discard(watch)
    assert not matcher.match(key)
    assert not matcher.watched_predicate()(key)


@given(st.lists(st.sampled_from(RANGES), max_size=5), st.sampled_from([*KEYS, b"a\xff0", b"zz"]))
def test_many_ranges(pairs: list[tuple[bytes, bytes]], key: bytes) -> None:
    """Among several ranges, which may overlap or be equal, the matcher finds each watch of a key exactly once."""
    watches = [watcher_of(*key_interval(*pair)) for pair in pairs]
    matcher = Matcher(watches)
    expected = [watch for watch in watches if watch.key <= key and (watch.stop is None or key < watch.stop)]
    assert set(matcher.match(key)) == set(expected)
    assert len(matcher.match(key)) == len(expected)
    assert matcher.watched_predicate()(key) == bool(expected)
    for watch in watches:
        matcher.discard(watch)
    assert not matcher.watched_predicate()(key)


@pytest.mark.parametrize("prefix", [b"", b"a", b"a/", b"a\xff", b"\xff"])
def test_prefixes(prefix: bytes) -> None:
    """The range of a prefix is recognized as that prefix, except for 0xff, whose range has no end."""
    start, stop = key_interval(prefix or b"\0", prefix_end(prefix))
    assert equivalent_prefix(start, stop) == (prefix if prefix != b"\xff" else None)


@pytest.mark.parametrize("number", [0, 1, 127, 128, 300, 2**31, 2**63 - 1, -1, -(2**63)])
def test_varints_are_those_of_protobuf(number: int) -> None:
    # The byte 0x10 is the tag of `watch_id`.
    assert WatchResponse.FromString(b"\x10" + varint(number)).watch_id == number


def test_a_client_that_does_not_read_costs_its_buffer_and_misses_nothing() -> None:
    node = SteppedHub(loop_revisions_max=10)
    client = CheckingStream(node, bytes_max=10_000)
    client.watch(b"k")
    for number in range(1000):
        node.put(b"k", b"%04d" % number + bytes(1000))
        node.settle()
        # The buffer may exceed its limit by one event of about 1 kB.
        assert client.buffer.bytes < 12_000
    for _ in range(1000):
        client.read(1)
        node.settle()
    assert [event.kv.value[:4] for event in client.events[0]] == [b"%04d" % number for number in range(1000)]


def test_a_slow_watch_is_cancelled_when_its_next_revision_is_compacted() -> None:
    """The buffer takes only revision 2. Revision 3 is compacted meanwhile, so the watch must not continue."""
    node = SteppedHub()
    client = CheckingStream(node, bytes_max=1)
    client.watch(b"k")
    for _ in range(5):
        node.put(b"k")
    node.apply(CompactionRequest(revision=5))
    while client.buffer.bytes:
        client.read()
        node.settle()
    assert client.compacted == {0: 5}
    assert [event.kv.mod_revision for event in client.events[0]] == [2]


def test_all_streams_together_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.server.watch.buffers.BUFFERED_BYTES_MAX", 50_000)
    node = SteppedHub()
    clients = [CheckingStream(node) for _ in range(20)]
    for client in clients:
        client.watch(b"k")
    for _ in range(100):
        node.put(b"k", bytes(1000))
    # Each stream may exceed the common limit by one event.
    assert node.hub.buffered_bytes <= 50_000 + 20 * 1100
    assert all(client.buffer.bytes for client in clients), "each gets something"
    for _ in range(300):
        for client in clients:
            client.read(1)
        node.settle()
    assert {len(client.events[0]) for client in clients} == {100}


def test_clients_that_catch_up_and_never_read_are_bounded_together() -> None:
    """Each watch begins separately and in the past, so no two share the bytes they hold."""
    node = SteppedHub(loop_revisions_max=64)
    for number in range(300):
        node.put(b"k", b"%03d" % number + bytes(1000))
    clients = [CheckingStream(node, STREAM_BYTES_MAX) for _ in range(300)]
    for client in clients:
        client.watch(b"k", start_revision=2)
        node.settle()
    assert node.hub.buffered_bytes > BUFFERED_BYTES_MAX // 2
    assert node.hub.buffered_bytes <= BUFFERED_BYTES_MAX + len(clients) * (RESPONSE_BYTES_MAX + 1100)
    # The last client reads, and gets its changes although the others do not.
    last = clients[-1]
    for _ in range(100):
        last.read()
        node.settle()
    assert len(last.events[0]) == 300


@pytest.mark.parametrize(("response_cost", "sharing"), [(1, 16), (4, 1)], ids=["grpc", "gateway"])
def test_history_is_delivered_slowly_while_writes_arrive_and_otherwise_at_once(
    response_cost: int, sharing: int
) -> None:
    """Two hundred watches catch up on the same 52 kB. Without pauses, they would keep puts waiting.

    Over gRPC, events that watches share count only a sixteenth of their size, so a slice holds `sharing` times as much.
    The gateway converts them for each stream, so they count in full. A `response_cost` above 1 marks a stream as the
    gateway's.
    """
    node = SteppedHub(loop_revisions_max=1_000)
    for number in range(50):
        node.put(b"k", b"%03d" % number + bytes(1000))
    clients = [CheckingStream(node) for _ in range(200)]
    for client in clients:
        client.buffer.response_cost = response_cost
        client.watch(b"k", start_revision=2)
    begun = node.steps.now
    while node.steps.now < begun + 0.08:
        node.put(b"other")
        node.steps.run(0.001)
        # One slice follows each pause. One more precedes the first pause, and another is a margin.
        slices = (node.steps.now - begun) / PAUSE_S + 2
        # A slice may run over by the 52 kB of the watch that it serves last.
        assert node.hub.buffered_bytes <= slices * (sharing * SLICE_BYTES + 52_000)
    # The hub has delivered at least half of what the pauses allow, and has not finished.
    assert node.hub.buffered_bytes > 0.08 / PAUSE_S * sharing * SLICE_BYTES / 2
    assert node.hub.behind_count
    # The writes have stopped, so the pauses end.
    node.steps.run(BUSY_AFTER_WRITE_S + 2 * PAUSE_S)
    node.steps.run(0.0)
    assert node.hub.behind_count == 0
    for client in clients:
        client.read()
        assert len(client.events[0]) == 50


@pytest.mark.parametrize(
    ("interval_s", "writes_at_once", "paused_share"),
    [(0.125, 1, 0.08), (0.01, 1, 1.0), (0.001, 1, 1.0), (0.2, 20, 1.0), (1.0, 10_000, 0.25)],
    ids=["a trickle", "100 a second", "1,000 a second", "batches on a slow disk", "rare bursts"],
)
def test_the_share_of_time_with_pauses_grows_with_the_writes(
    interval_s: float, writes_at_once: int, paused_share: float
) -> None:
    """For two seconds, a slice is delivered in each millisecond, and the test counts those that a pause follows."""
    now = 0.0
    pacer = HistoryPacer(lambda: now, has_writes_in_flight=lambda: False)
    paused = 0
    for millisecond in range(2_000):
        now = millisecond / 1000
        if millisecond % round(interval_s * 1000) == 0:
            pacer.on_writes(writes_at_once)
        pacer.count_delivered(SLICE_BYTES)
        pacer.end_step()
        paused += pacer.pause_s() > 0
    assert paused / 2_000 == pytest.approx(paused_share, abs=0.01)


def test_history_is_delivered_slowly_while_a_write_is_in_flight() -> None:
    """Fifty watches catch up on 32 kB each, while a write takes long to commit. No other write has come for a while."""
    node = SteppedHub(loop_revisions_max=1_000)
    for number in range(50):
        node.put(b"%d" % number, bytes(32_000))
    node.hub.has_writes_in_flight = lambda: True
    for number in range(50):
        CheckingStream(node).watch(b"%d" % number, start_revision=2)
    node.steps.run(5 * PAUSE_S)
    assert 0 < node.hub.buffered_bytes <= 6 * (SLICE_BYTES + 33_000)
    # The rest follows when the current pause has ended.
    node.hub.has_writes_in_flight = lambda: False
    node.steps.run(2 * PAUSE_S)
    assert node.hub.behind_count == 0


def test_the_longer_a_watch_is_unsynced_the_shorter_are_the_pauses() -> None:
    """With a fixed pause, a client that is fast enough for the writes might never catch up."""
    now = 0.0
    pacer = HistoryPacer(lambda: now, has_writes_in_flight=lambda: False)

    def pause_s() -> float:
        """Deliver one slice during writes, and return the pause that follows."""
        pacer.on_writes(1)
        pacer.set_any_unsynced(True)
        pacer.count_delivered(SLICE_BYTES)
        pacer.end_step()
        return pacer.pause_s()

    assert pause_s() == pytest.approx(PAUSE_S)
    now += 2 * PAUSE_HALVES_EVERY_S
    assert pause_s() == pytest.approx(PAUSE_S / 4)
    now += 5_000 * PAUSE_HALVES_EVERY_S
    # After a week, no pause is left.
    assert pause_s() == 0.0
    # Once all watches have caught up, the next backlog begins with the full pause.
    pacer.set_any_unsynced(False)
    assert pause_s() == pytest.approx(PAUSE_S)
    # Less than a slice causes no pause.
    pacer.count_delivered(SLICE_BYTES - 1)
    now += 1
    pacer.end_step()
    assert pacer.pause_s() == 0.0


def test_a_watch_that_has_nearly_caught_up_does_not_wait_for_those_far_behind() -> None:
    """Twenty watches are far behind in a history of 2,000 revisions, and one lacks only the last four.

    Most chunks begin at the oldest revision that a watch needs, so the hub passes over the history from its beginning.
    But every second chunk is reserved for watches with a much shorter backlog, if there are any. And some chunks go to
    the watch that has waited longest, or among equals to the one with the shortest backlog.
    """
    node = SteppedHub(loop_revisions_max=64)
    for number in range(2_000):
        node.put(b"k", b"%04d" % number + bytes(1000))
    far = [CheckingStream(node) for _ in range(20)]
    # The starts are 70 revisions apart, which is a little more than one chunk holds.
    for number, client in enumerate(far):
        client.watch(b"k", start_revision=2 + 70 * number)
    near = CheckingStream(node)
    near.watch(b"k", start_revision=node.machine.revision - 3)
    # Within four steps, the near watch gets its backlog of four revisions and at least one new one.
    for _ in range(4):
        node.put(b"k")
        node.steps.step()
        node.run_job()
    near.read()
    assert len(near.events[0]) > 4

    def serve_far_watches() -> None:
        for client in far:
            client.read()
        node.steps.step()
        node.run_job()

    # A hundred steps take the pass only part of the way to the start of the last far watch.
    for _ in range(100):
        serve_far_watches()
    last_start = 2 + 70 * 19
    assert 2 < far[0].watches[0].next_revision < last_start
    # That watch has got a chunk all the same.
    assert far[-1].watches[0].next_revision > last_start
    while node.hub.behind_count:
        serve_far_watches()
    for number, client in enumerate(far):
        client.read()
        assert len(client.events[0]) == 2_000 + 4 - 70 * number
    assert node.faults == []


def test_fragments() -> None:
    """A revision of 3 MB is split at 2 MiB for the watch that accepts fragments, and stays whole for the other."""
    node = SteppedHub()
    client = CheckingStream(node)
    client.watch(b"\0", b"\0", fragment=True)
    client.watch(b"\0", b"\0")
    puts = [RequestOp(request_put=PutRequest(key=b"%02d" % number, value=bytes(300_000))) for number in range(10)]
    node.apply(TxnRequest(success=puts))
    raws = list(map(bytes, client.buffer.pop()))
    parts = [WatchResponse.FromString(raw) for raw in raws]
    assert [part.fragment for part in parts] == [True, False]
    assert [len(part.events) for part in parts] == [6, 4]
    assert all(len(raw) < 2 * 1024 * 1024 for raw in raws)
    assert {part.header.revision for part in parts} == {2}
    # The first watch's response had filled the buffer, so the second watch is served only now.
    node.settle()
    (whole,) = (WatchResponse.FromString(raw) for raw in map(bytes, client.buffer.pop()))
    assert len(whole.events) == 10
    assert whole.fragment is False
    assert whole.watch_id == 1


def test_many_changes_for_many_watches_are_delivered_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deletion of 500 keys for 200 watches is too much for one step of the loop, so it is delivered in slices."""
    node = SteppedHub()
    node.apply(*(PutRequest(key=b"a/%d" % number) for number in range(500)))
    clients = [CheckingStream(node) for _ in range(200)]
    idle = CheckingStream(node)
    for client in clients:
        client.watch(b"a/", b"a0")
    bystander = idle.watch(b"b")
    node.apply(DeleteRangeRequest(key=b"a/", range_end=b"a0"))
    assert not node.hub.buffered_bytes
    # No watch counts as up to date meanwhile, because a progress report could overtake the changes.
    assert not node.hub.is_up_to_date(bystander)
    sizes = [0]
    while node.steps.step() or node.jobs:
        node.run_job()
        sizes.append(node.hub.buffered_bytes)
    assert max(after - before for before, after in pairwise(sizes)) < 2 * SLICE_BYTES
    for client in clients:
        client.read()
        assert [len(response.events) for response in client.responses] == [500]
    assert node.hub.is_up_to_date(bystander)


def test_a_compaction_during_a_large_delivery_spares_the_watches_of_other_keys() -> None:
    """The hub is still looking through a large deletion when it is compacted. An unaffected watch must survive."""
    node = SteppedHub()
    node.apply(*(PutRequest(key=b"a/%d" % number) for number in range(7000)))
    client = CheckingStream(node)
    client.watch(b"b")
    node.apply(DeleteRangeRequest(key=b"a/", range_end=b"a0"))
    node.apply(PutRequest(key=b"c"), PutRequest(key=b"c"), CompactionRequest(revision=node.machine.revision + 2))
    node.machine.sweep(1 << 30)
    node.put(b"b")
    node.settle()
    client.read()
    assert len(client.events[0]) == 1
    assert client.compacted == {}


def test_a_large_change_waits_for_room_and_holds_up_no_other_watch() -> None:
    """`_make_room` says whether the node has memory for a large response. It has none until `room` is filled."""
    node = SteppedHub()
    room = []
    node.hub._make_room = lambda size: bool(room)
    waiting = CheckingStream(node)
    other = CheckingStream(node)
    waiting.watch(b"a")
    node.put(b"a", bytes(1 << 20))
    node.put(b"b")
    other.watch(b"b", start_revision=1)
    node.steps.run(1)
    node.run_job()
    node.steps.run(1)
    other.read()
    assert waiting.buffer.bytes == 0
    assert len(other.events[0]) == 1
    room.append(True)
    node.settle()
    waiting.read()
    assert len(waiting.events[0]) == 1


def test_the_hub_asks_for_room_even_for_a_response_that_must_wait() -> None:
    """A real node's `_make_room` frees memory by ending stalled streams, so the hub must call it whatever the result.

    Here a fake records the requested size, and agrees. The hub has a second condition of its own: the response and the
    bytes by which all buffers exceed BUFFERED_BYTES_MAX (16 MiB) must together fit into `_revision_bytes_max`.
    """
    node = SteppedHub()
    asked = []
    node.hub._revision_bytes_max = 32 << 20
    node.hub.buffered_bytes = 60 << 20
    node.hub._make_room = lambda size: asked.append(size) or True
    has_room = node.hub._has_room(1 << 20)
    # The excess of 44 MiB and the response of 1 MiB make 45 MiB, which is more than 32 MiB.
    assert not has_room
    assert asked == [45 << 20]


def test_a_revision_beyond_the_response_limit_cancels_only_the_watches_that_it_is_too_large_for() -> None:
    node = SteppedHub()
    node.hub._revision_bytes_max = 1 << 20
    node.apply(*(PutRequest(key=b"a/%d" % number, value=bytes(1 << 20)) for number in range(30)))
    client = CheckingStream(node)
    # With the previous values, the deletion's events have 30 MiB. Without them, they are small.
    client.watch(b"a/", b"a0", prev_kv=True)
    client.watch(b"a/", b"a0")
    node.apply(DeleteRangeRequest(key=b"a/", range_end=b"a0"))
    node.settle()
    client.read()
    assert [len(client.events[0]), len(client.events[1])] == [0, 30]
    assert "revision 32 exceed 1048576 bytes (--max-response-bytes)" in client.responses[0].cancel_reason


def test_history_comes_in_responses_of_bounded_size() -> None:
    """Small responses keep gRPC from holding much memory for each stream.

    A response is full at RESPONSE_BYTES_MAX, but may run over, because the three events of a revision are never split.
    """
    node = SteppedHub()
    for _ in range(20):
        puts = [PutRequest(key=b"%d" % number, value=bytes(RESPONSE_BYTES_MAX // 5)) for number in range(3)]
        node.apply(TxnRequest(success=[RequestOp(request_put=put) for put in puts]))
    client = CheckingStream(node)
    client.watch(b"\0", b"\0", start_revision=2)
    node.settle()
    client.read()
    assert len(client.events[0]) == 60
    last = 1
    for response in client.responses:
        assert response.ByteSize() <= 2 * RESPONSE_BYTES_MAX
        assert len(response.events) % 3 == 0
        revisions = [event.kv.mod_revision for event in response.events]
        assert revisions[0] == last + 1
        last = revisions[-1]
        assert response.header.revision == last
    assert last == node.machine.revision


def test_later_changes_join_a_response_that_is_not_sent_yet() -> None:
    node = SteppedHub()
    client = CheckingStream(node)
    client.watch(b"k")
    for _ in range(5):
        node.put(b"k")
    client.read()
    assert [len(response.events) for response in client.responses] == [5]
    assert client.responses[0].header.revision == 6
    # A large event fills its response, so the next event begins another one.
    node.put(b"k", bytes(RESPONSE_BYTES_MAX))
    node.put(b"k")
    client.read()
    assert [len(response.events) for response in client.responses] == [5, 1, 1]


def test_an_event_says_that_its_key_has_expired() -> None:
    change = WatchChange(5, Event(type=Event.DELETE, kv={"key": b"k"}, prev_kv={"key": b"k"}, expired=True))
    for prev_kv in (False, True):
        (event,) = WatchResponse.FromString(change.encoded(prev_kv)).events
        assert event.expired
        assert event.HasField("prev_kv") == prev_kv


def test_an_error_in_the_hub_is_fatal(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: object, reader: Reader, cost_max: int) -> HistoryChunk:
        raise ValueError("broken")

    node = SteppedHub()
    node.put(b"k")
    monkeypatch.setattr(ChunkPlan, "read_small", fail)
    CheckingStream(node).watch(b"k", start_revision=1)
    node.steps.step()
    assert [str(fault) for fault in node.faults] == ["broken"]


async def test_a_client_that_only_asks_waits_for_room() -> None:
    """Responses without events count too: while a client does not read them, its requests are not read either."""
    client = CheckingStream(SteppedHub(), bytes_max=100)
    while client.buffer.bytes <= 100:
        await asyncio.wait_for(client.buffer.wait_for_capacity(), 20)
        client.buffer.respond(1, watch_id=-1, created=True, canceled=True, cancel_reason="no")
    waiting = asyncio.ensure_future(client.buffer.wait_for_capacity())
    await asyncio.sleep(0.01)
    assert not waiting.done()
    while client.buffer.bytes:
        client.buffer.pop()
    await asyncio.wait_for(waiting, 20)
    for _ in range(20):
        client.buffer.respond(1, watch_id=-1, created=True, canceled=True, cancel_reason="no")
    waiting = asyncio.ensure_future(client.buffer.wait_for_capacity())
    await asyncio.sleep(0.01)
    # A shutdown of the node ends the wait too.
    client.buffer.on_shutdown()
    await asyncio.wait_for(waiting, 20)


def test_the_hub_reports_its_first_watch_and_the_end_of_the_last() -> None:
    """`node.watched` lists the hub's reports of whether it has any watch.

    A `Listener` holds watches for code inside the node, and removes them when its block ends.
    """
    node = SteppedHub()
    sink = Listener(node.hub)
    with sink:
        sink.add(b"a", stop=None, start_revision=0)
        sink.add(b"b", stop=None, start_revision=0)
        assert node.watched == [True]
    assert node.watched == [True, False]


def test_a_jump_of_the_revision_cancels_watches_that_are_up_to_date_or_ahead() -> None:
    """A cluster that has lost writes skips JUMP_SIZE revisions. Older watches end as compacted, and new ones work."""
    node = SteppedHub()
    client = CheckingStream(node)
    client.watch(b"a")
    # This client has seen revisions that the cluster has lost.
    client.watch(b"a", start_revision=500)
    # This applies the log entry that orders the jump.
    node.machine.apply(1, 1, groups_in_context(JUMP_CONTEXT))
    node.hub.deliver_changes()
    client.watch(b"a")
    node.put(b"a")
    node.settle()
    client.read()
    assert client.compacted == {0: 1 + JUMP_SIZE, 1: 1 + JUMP_SIZE}
    assert [len(events) for events in client.events.values()] == [0, 0, 1]
