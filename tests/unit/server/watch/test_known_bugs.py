"""Known watch bugs of other systems: raftkv must not have them, and the checks must see them.

`mutation_tests` runs every check on the real code, and again with each mutant, which patches a bug in and must make its
check fail. W1 to W6 are rules in docs/internals/invariants.md.

`SteppedHub` is the real hub on a real state machine at revision 1, with a fake loop and fake threads, which `settle`
runs until nothing is left. A `CheckingStream` is a client's stream with a buffer of `bytes_max`, whose watches get the
IDs 0, 1, 2 and so on. Its `read` fills `events` by watch ID, and `compacted`, the compact revision of each cancelled
watch. `_Watches` is the real handler of a stream's requests.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv._pb.common_pb2 import Event
from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from raftkv._pb.watch_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from raftkv.server.services.watch import _Watches
from raftkv.server.watch.buffers import StreamBuffer
from raftkv.server.watch.hub import Matcher, Watcher, WatchHub
from raftkv.state.machine import StateMachine
from raftkv.state.reading.mvcc import Reader
from tests.support.mutants import mutation_tests
from tests.unit.server.watch.stepped import CheckingStream, SteppedHub


def values(client: CheckingStream, watch_id: int = 0) -> list[tuple[int, bytes]]:
    """Return the (revision, value) of each event that the watch has read."""
    return [(event.kv.mod_revision, event.kv.value) for event in client.events[watch_id]]


def drain(node: SteppedHub, *clients: CheckingStream) -> None:
    """Read until all clients have everything."""
    for _ in range(200):
        node.settle()
        for client in clients:
            client.read()


def numbered(node: SteppedHub, key: bytes, first: int, last: int) -> list[tuple[int, bytes]]:
    """Put the values `first` to `last`, padded to about 40 bytes, and return each (revision, value)."""
    written = []
    for number in range(first, last + 1):
        node.put(key, b"%d" % number + bytes(40))
        written.append((node.machine.revision, b"%d" % number + bytes(40)))
    return written


def other_node(node: SteppedHub) -> StateMachine:
    """A copy of the state machine, which then changes independently."""
    assert not node.machine.sweeping
    return StateMachine(node.machine.store.copy())  # type: ignore[attr-defined]


# W3: a watch that cannot get all of its events is told so.


def a_slow_watch_gets_everything_or_is_told_that_history_has_gone() -> None:
    """Tries every revision at which a compaction can hit a slow client."""
    for ahead in range(14):
        node = SteppedHub()
        slow = CheckingStream(node, bytes_max=120)
        slow.watch(b"k")
        written = numbered(node, b"k", 1, 12)
        slow.read(1)
        node.settle()
        node.apply(CompactionRequest(revision=min(2 + ahead, node.machine.revision)))
        while node.machine.sweep(5):
            pass
        numbered(node, b"other", 1, 2)
        drain(node, slow)
        seen = values(slow)
        assert seen == written[: len(seen)], "a gap"
        assert len(seen) == len(written) or 0 in slow.compacted, "silence"
        if 0 in slow.compacted:
            assert slow.compacted[0] == node.machine.compact_revision
            assert written[len(seen)][0] < node.machine.compact_revision


def goes_on_where_history_begins(patch: pytest.MonkeyPatch) -> None:
    """A watch that needs compacted revisions continues with what is left, as if nothing was missing."""
    original = WatchHub._read_chunk

    def catch_up(self: WatchHub) -> None:
        for watch in self._unsynced:
            watch.next_revision = max(watch.next_revision, self._machine.compact_revision)
        original(self)

    patch.setattr(WatchHub, "_read_chunk", catch_up)


def drops_it_silently(patch: pytest.MonkeyPatch) -> None:
    """A watch whose history was compacted ends, but its client is not told."""
    patch.setattr(StreamBuffer, "on_compacted", lambda self, watch, compact_revision: self.forget(watch))


# W3: a compaction hides no deletion from a watch that may still start.


def deletes_are_seen_whatever_revision_is_compacted() -> None:
    """A running watch and one that starts at the compact revision see every deletion, unless they are cancelled."""
    for compacted, sweep, slow in itertools.product(range(2, 9), (0, 1, 100), (False, True)):
        node = SteppedHub()
        watching = CheckingStream(node, bytes_max=1 if slow else 1 << 20)
        for key in (b"a", b"b"):
            node.put(key)
        watching.watch(b"\0", b"\0", start_revision=4 if slow else 0)
        node.apply(DeleteRangeRequest(key=b"a"))  # revision 4
        node.apply(PutRequest(key=b"a"), DeleteRangeRequest(key=b"a", range_end=b"c"))  # revisions 5 and 6
        node.put(b"c")  # revision 7
        node.apply(DeleteRangeRequest(key=b"c"))  # revision 8
        node.apply(CompactionRequest(revision=compacted))
        if sweep:
            while node.machine.sweep(sweep):
                pass
        drain(node, watching)
        late = CheckingStream(node)
        late.watch(b"\0", b"\0", start_revision=max(4, compacted))
        drain(node, late)
        everything = [
            (4, Event.DELETE, b"a"), (5, Event.PUT, b"a"), (6, Event.DELETE, b"a"), (6, Event.DELETE, b"b"),
            (7, Event.PUT, b"c"), (8, Event.DELETE, b"c"),
        ]  # fmt: skip
        for client in (watching, late):
            seen = [(event.kv.mod_revision, event.type, event.kv.key) for event in client.events[0]]
            first = 4 if client is watching else max(4, compacted)
            wanted = [each for each in everything if each[0] >= first]
            assert seen == wanted[: len(seen)], (compacted, sweep, slow)
            assert len(seen) == len(wanted) or 0 in client.compacted, (compacted, sweep, slow)


def has_no_tombstone_at_the_compact_revision(patch: pytest.MonkeyPatch) -> None:
    """The compaction keeps only what a read at its revision returns, so it removes the tombstone."""
    original = Reader.changes

    def changes(self: Reader, *arguments: Any, **options: Any) -> Iterator[tuple[int, list[Event]]]:
        for revision, events in original(self, *arguments, **options):
            if revision == self.compact_revision:
                events = [event for event in events if event.type != Event.DELETE]
            yield revision, events

    patch.setattr(Reader, "changes", changes)


# W1 and W2: no event is skipped or repeated.


def an_installed_snapshot_neither_repeats_nor_skips() -> None:
    """A follower that is far behind installs a snapshot while its watches are in different states."""
    for compacted in (0, 6, 9, 13):
        node = SteppedHub()
        before = numbered(node, b"k", 1, 6)
        ready = CheckingStream(node)
        slow = CheckingStream(node, bytes_max=120)
        late = CheckingStream(node)
        ready.watch(b"k")
        slow.watch(b"k")
        late.watch(b"k", start_revision=3)
        future = late.watch(b"k", start_revision=14)
        before += numbered(node, b"k", 7, 8)
        drain(node, ready)
        # The leader goes on with the revisions 10 to 15, perhaps compacts, and sends its state as a snapshot.
        ahead = SteppedHub()
        ahead.machine = other_node(node)
        between = numbered(ahead, b"k", 9, 14)
        if compacted:
            ahead.apply(CompactionRequest(revision=compacted))
            while ahead.machine.sweep(100):
                pass
        node.machine = ahead.machine
        node.hub.deliver_changes()
        after = numbered(node, b"k", 15, 17)
        drain(node, ready, slow, late)
        everything = before + between + after
        assert future.start_revision == 14
        for client, watch_id, first in ((ready, 0, 8), (slow, 0, 8), (late, 0, 3), (late, 1, 14)):
            seen = values(client, watch_id)
            wanted = [each for each in everything if each[0] >= first]
            assert seen == wanted[: len(seen)], (compacted, watch_id)
            assert len(seen) == len(wanted) or watch_id in client.compacted, (compacted, watch_id)
        # The ready watch needs revision 10 next, so only a later compaction may cancel it.
        assert 0 not in ready.compacted or compacted > 10


def begins_anew_after_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    """After a snapshot, watches begin again from their start."""
    original = WatchHub._switch_machine

    def reattach(self: WatchHub, machine: StateMachine) -> None:
        synced = [watch for watch in self._watches if watch not in self._unsynced]
        original(self, machine)
        for watch in synced:
            watch.next_revision = max(watch.start_revision, 1)

    patch.setattr(WatchHub, "_switch_machine", reattach)


def skips_what_a_snapshot_brought(patch: pytest.MonkeyPatch) -> None:
    """Watches count as synced with the new state without reading its history."""

    def reattach(self: WatchHub, machine: StateMachine) -> None:
        self._machine = machine
        self.revision = machine.revision

    patch.setattr(WatchHub, "_switch_machine", reattach)


# W5: a progress report never overtakes events.


def progress_is_never_ahead_of_changes() -> None:
    """A progress report of revision r always comes after all changes up to r for all watches of the stream."""
    for bytes_max, asked_at in itertools.product((1, 200, 1 << 20), range(9)):
        node = SteppedHub()
        numbered(node, b"k", 1, 9)
        client = CheckingStream(node, bytes_max)
        watches = _Watches(node.hub, client.buffer)
        # The state is at revision 10. The watches 0, 1 and 2 start in the past, now and in the future.
        for start in (1, 0, 12):
            watches.handle(create(b"k", start))
        for step in range(9):
            if step >= asked_at:
                # Ask for a report on the stream, and also trigger the periodic report of each watch.
                watches.handle(progress())
                watches._with_progress_notify = {0, 1, 2}
                watches._report_progress()
                watches._timer.cancel()
            numbered(node, b"k", step, step)
            node.steps.step()
            node.run_job()
        got = list(responses(client))
        watches.handle(progress())
        got += responses(client)
        # For each watch, this is the revision up to which it has got all of its changes.
        told = {0: 0, 1: 10, 2: 11}
        reported = 0
        for response in got:
            if response.events:
                told[response.watch_id] = max(event.kv.mod_revision for event in response.events)
                assert all(event.kv.mod_revision > reported for event in response.events), "overtaken"
            elif not response.created:
                # A report with the watch ID -1 speaks for all watches of the stream.
                wanted = told.values() if response.watch_id < 0 else (told[response.watch_id],)
                assert min(wanted) >= response.header.revision, "ahead"
                reported = max(reported, response.header.revision) if response.watch_id < 0 else reported
        assert reported == node.machine.revision, "no report at all"


def test_progress_never_falls_behind_changes() -> None:
    """etcd's client resumes after the revision of the last report, so a late report would repeat events (W2, W5)."""
    node = SteppedHub()
    client = CheckingStream(node)
    watches = _Watches(node.hub, client.buffer)
    watches.handle(create(b"k", 0))
    node.put(b"k")
    watches.handle(progress())
    node.put(b"k")
    # As (revision, number of events), these are the creation, the first put, the report, and the second put.
    assert [(each.header.revision, len(each.events)) for each in responses(client)] == [(1, 0), (2, 1), (2, 0), (3, 1)]


def create(key: bytes, start_revision: int) -> WatchRequest:
    return WatchRequest(create_request=WatchCreateRequest(key=key, start_revision=start_revision))


def cancel(watch_id: int) -> WatchRequest:
    return WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id))


def progress() -> WatchRequest:
    return WatchRequest(progress_request=WatchProgressRequest())


def responses(client: CheckingStream) -> Iterator[WatchResponse]:
    """Everything that the stream sends until it has no more."""
    client.node.settle()
    while parts := list(client.buffer.pop()):
        yield from map(WatchResponse.FromString, parts)
        client.node.settle()


def reports_before_all_are_synced(patch: pytest.MonkeyPatch) -> None:
    """The hub takes every watch for up to date, so a progress report overtakes changes that are still unread."""
    patch.setattr(WatchHub, "is_up_to_date", lambda self, watch: True)


def reports_past_what_is_queued(patch: pytest.MonkeyPatch) -> None:
    """In the stream, a report overtakes the changes that wait to be sent."""
    original = StreamBuffer.respond

    def respond(self: StreamBuffer, revision: int, **fields: Any) -> None:
        original(self, revision, **fields)
        if not fields.get("created"):
            self.responses.rotate(1)

    patch.setattr(StreamBuffer, "respond", respond)


# W6: a watch gets nothing from before its start revision.


def nothing_comes_from_before_a_future_start() -> None:
    for offset, snapshot in itertools.product(range(1, 8), (False, True)):
        node = SteppedHub()
        numbered(node, b"k", 1, 3)
        client = CheckingStream(node)
        start = node.machine.revision + offset
        client.watch(b"k", start_revision=start)
        assert not node.hub.is_up_to_date(client.watches[0]) or offset == 1, "told as complete what has not begun"
        numbered(node, b"k", 4, 6)
        if snapshot:
            node.install()
        written = numbered(node, b"k", 7, 12)
        drain(node, client)
        seen = values(client)
        assert [revision for revision, _ in seen] == list(range(start, node.machine.revision + 1))
        # The last events, at most six, also have the values that were written.
        assert seen[-6:] == written[-len(seen) :][-6:]


def begins_at_once(patch: pytest.MonkeyPatch) -> None:
    """A watch from a future revision gets earlier changes."""
    original = WatchHub.add

    def add(self: WatchHub, *arguments: Any, **options: Any) -> Watcher:
        watch = original(self, *arguments, **options)
        watch.next_revision = min(watch.next_revision, self.revision + 1)
        return watch

    patch.setattr(WatchHub, "add", add)


# W2: no event is delivered twice.


def an_event_comes_once_whatever_ways_lead_to_it() -> None:
    """A transaction changes many keys, which are watched by key, by prefix and by ranges."""
    node = SteppedHub()
    client = CheckingStream(node)
    ranges = [(b"a/1", b""), (b"a/", b"a0"), (b"a", b"b"), (b"\0", b"\0"), (b"a/1", b"a/2"), (b"a/1", b"a/1\0")]
    for pair in ranges:
        client.watch(*pair)
        client.watch(*pair, start_revision=1)
    for number in range(3):
        puts = [RequestOp(request_put=PutRequest(key=b"a/%d" % each, value=b"%d" % number)) for each in range(4)]
        node.apply(TxnRequest(success=puts), TxnRequest(success=puts[:1]))
    drain(node, client)
    for seen in client.events.values():
        pairs = [(event.kv.mod_revision, event.kv.key) for event in seen]
        assert len(set(pairs)) == len(pairs)
        assert (2, b"a/1") in pairs
        assert [revision for revision, _ in pairs] == sorted(revision for revision, _ in pairs)


def finds_a_watch_by_each_way(patch: pytest.MonkeyPatch) -> None:
    """The lookup of a key returns one of its watches twice, so that watch gets the event twice."""
    original = Matcher.match
    patch.setattr(Matcher, "match", lambda self, key: [*original(self, key), *original(self, key)[:1]])


def watch_0_and_negative_revisions_are_as_others() -> None:
    """Watch id 0 is valid, not "none", and a negative revision harms no other watch."""
    node = SteppedHub()
    client = CheckingStream(node)
    watches = _Watches(node.hub, client.buffer)
    for key, start in ((b"a", 0), (b"b", 0), (b"c", -5)):
        watches.handle(create(key, start))
    watches.handle(cancel(-1))
    node.put(b"a")
    node.put(b"b")
    watches.handle(cancel(0))
    node.put(b"a")
    node.put(b"b")
    got = list(responses(client))
    refused = [(each.watch_id, each.created) for each in got if each.canceled]
    # The creation with the negative revision is refused, with the ID -1, and watch 0 is cancelled.
    assert refused == [(-1, True), (0, False)]
    events = [(each.watch_id, event.kv.mod_revision) for each in got for event in each.events]
    assert sorted(events) == [(0, 2), (1, 3), (1, 5)]
    assert node.hub.behind_count == 0


def takes_0_for_none(patch: pytest.MonkeyPatch) -> None:
    """The stream takes the watch ID 0 for "no watch", and ignores its cancellation."""
    original = _Watches._cancel
    patch.setattr(_Watches, "_cancel", lambda self, watch_id: original(self, watch_id) if watch_id else None)


CHECKS = [
    a_slow_watch_gets_everything_or_is_told_that_history_has_gone,
    deletes_are_seen_whatever_revision_is_compacted,
    an_installed_snapshot_neither_repeats_nor_skips,
    progress_is_never_ahead_of_changes,
    nothing_comes_from_before_a_future_start,
    an_event_comes_once_whatever_ways_lead_to_it,
    watch_0_and_negative_revisions_are_as_others,
]
MUTANTS = [
    (goes_on_where_history_begins, a_slow_watch_gets_everything_or_is_told_that_history_has_gone),
    (drops_it_silently, a_slow_watch_gets_everything_or_is_told_that_history_has_gone),
    (has_no_tombstone_at_the_compact_revision, deletes_are_seen_whatever_revision_is_compacted),
    (begins_anew_after_a_snapshot, an_installed_snapshot_neither_repeats_nor_skips),
    (skips_what_a_snapshot_brought, an_installed_snapshot_neither_repeats_nor_skips),
    (reports_before_all_are_synced, progress_is_never_ahead_of_changes),
    (reports_past_what_is_queued, progress_is_never_ahead_of_changes),
    (begins_at_once, nothing_comes_from_before_a_future_start),
    (finds_a_watch_by_each_way, an_event_comes_once_whatever_ways_lead_to_it),
    (takes_0_for_none, watch_0_and_negative_revisions_are_as_others),
]
test_sound, test_mutant_is_found = mutation_tests(CHECKS, MUTANTS)
