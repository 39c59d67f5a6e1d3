"""Watch over the wire: everything etcd's clients rely on, under both service names.

`served` is one real node with a grpcio channel, and `serve` starts one with other settings. A new node has revision 1,
so the first put is revision 2. `services.watches` is the node's hub of all watches, and `end_streams` begins its
shutdown. `three` holds a leader and two followers in virtual time, and `lose_leader` freezes all but `three[1]`.

As in etcd, the watch ID -1 marks a refused creation, or a progress report for the whole stream.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest import mock

import grpc
import pytest

from raftkv._pb import kv_pb2
from raftkv._pb.common_pb2 import Event
from raftkv._pb.watch_pb2 import WatchRequest, WatchResponse
from raftkv.server.services import watch as watch_service
from raftkv.server.watch import hub
from raftkv.server.watch.buffers import RESPONSE_CHANGES_MAX, StreamBuffer
from raftkv.server.watch.history import LOOP_REVISIONS_MAX
from raftkv.state.commands import CommandKind
from raftkv.state.reading.mvcc import Reader
from tests.support.waiting import eventually
from tests.unit.server.served import Served, lose_leader, serve, trailers

Code = grpc.StatusCode


class Watching:
    """One watch stream."""

    def __init__(self, served: Served, name: str = "etcdserverpb", metadata: tuple[tuple[str, str], ...] = ()) -> None:
        method: Any = served.channel.stream_stream(f"/{name}.Watch/Watch", bytes, bytes)
        self.call = method(metadata=metadata)
        self._reading: asyncio.Future[Any] | None = None

    async def send(self, **request: Any) -> None:
        message = WatchRequest(**{f"{kind}_request": what for kind, what in request.items()})
        await self.call.write(message.SerializeToString())

    async def next(self, timeout_s: float = 20.0) -> WatchResponse:
        # Cancelling a read would cancel the call, so a read without a result is kept for the next time.
        self._reading = self._reading or asyncio.ensure_future(self.call.read())
        await asyncio.wait((self._reading,), timeout=timeout_s)
        if not self._reading.done():
            raise TimeoutError
        reading, self._reading = self._reading, None
        raw = reading.result()
        if raw is grpc.aio.EOF:
            raise EOFError
        return WatchResponse.FromString(raw)

    async def end(self) -> grpc.aio.AioRpcError:
        """Read until the stream fails, and return the error."""
        while True:
            try:
                await self.next()
            except grpc.aio.AioRpcError as error:
                return error

    async def create(self, **fields: Any) -> WatchResponse:
        await self.send(create=fields)
        created = await self.next()
        assert created.created
        return created

    async def nothing(self) -> None:
        """Assert that no response arrives within 50 ms."""
        with pytest.raises(TimeoutError):
            await self.next(0.05)


@contextlib.asynccontextmanager
async def watching(served: Served, *arguments: Any) -> AsyncIterator[Watching]:
    stream = Watching(served, *arguments)
    try:
        yield stream
    finally:
        stream.call.cancel()


async def put(served: Served, key: bytes, value: bytes = b"v") -> None:
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=key, value=value))


async def delete(served: Served, key: bytes) -> None:
    await served.propose(CommandKind.DELETE_RANGE, kv_pb2.DeleteRangeRequest(key=key))


async def compact(served: Served, revision: int) -> None:
    await served.propose(CommandKind.COMPACT, kv_pb2.CompactionRequest(revision=revision))


@pytest.mark.parametrize("name", ["etcdserverpb", "raftkv.v1"])
async def test_changes_as_they_happen(served: Served, name: str) -> None:
    await put(served, b"k", b"before")
    async with watching(served, name) as stream:
        created = await stream.create(key=b"k", prev_kv=True)
        assert created.watch_id == 0
        assert created.canceled is False
        assert created.header.revision == 2
        assert created.header.member_id == served.node.node_id
        assert created.header.raft_term == served.parts.raft.term > 0
        await put(served, b"other")
        await put(served, b"k", b"new")
        response = await stream.next()
        assert response.watch_id == 0
        assert response.created is False
        assert response.header.revision == 4
        (event,) = response.events
        assert event.type == Event.PUT
        assert event.kv.value == b"new"
        assert event.kv.mod_revision == 4
        assert event.kv.version == 2
        assert event.prev_kv.value == b"before"
        await delete(served, b"k")
        (event,) = (await stream.next()).events
        assert event.type == Event.DELETE
        assert event.kv.key == b"k"
        assert event.kv.mod_revision == 5
        assert event.kv.create_revision == 0
        assert event.kv.version == 0
        assert event.kv.value == b""
        assert event.prev_kv.value == b"new"


async def test_from_a_past_revision_and_from_a_future_one(served: Served) -> None:
    for number in range(5):
        await put(served, b"k", b"%d" % number)
    async with watching(served) as stream:
        await stream.create(key=b"k", start_revision=3)
        assert [event.kv.value for event in (await stream.next()).events] == [b"1", b"2", b"3", b"4"]
    async with watching(served) as stream:
        created = await stream.create(key=b"k", start_revision=9)
        assert created.header.revision == 6
        # The watch has not reached its start, so it gets neither a progress report nor the revisions 7 and 8.
        await stream.send(progress={})
        await put(served, b"k", b"early")
        await stream.nothing()
        await put(served, b"k", b"early")
        await put(served, b"k", b"due")
        assert [event.kv.value for event in (await stream.next()).events] == [b"due"]


async def test_a_long_history_is_read_in_a_thread(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread reads 3000 revisions in chunks of bounded size. The event loop may read only a short remainder."""
    chunk_revisions_max = 500
    monkeypatch.setattr(hub, "THREAD_REVISIONS_MAX", chunk_revisions_max)
    puts = [kv_pb2.PutRequest(key=b"k/%d" % (number % 7), value=b"%d" % number) for number in range(3000)]
    await served.propose(CommandKind.PUT, *puts)
    # These lists have the number of revisions in each read of the history.
    reads_on_loop: list[int] = []
    reads_in_thread: list[int] = []
    read_changes = Reader.changes

    def count_revisions(*arguments: Any, **options: Any) -> Iterator[Any]:
        reads = reads_on_loop if threading.current_thread() is threading.main_thread() else reads_in_thread
        reads.append(0)
        for revision_and_events in read_changes(*arguments, **options):
            reads[-1] += 1
            yield revision_and_events

    monkeypatch.setattr(Reader, "changes", count_revisions)
    async with watching(served) as stream:
        await stream.create(key=b"k/", range_end=b"k0", start_revision=1)
        seen: list[bytes] = []
        while len(seen) < 3000:
            response = await stream.next()
            # A response takes no further chunk once it has RESPONSE_CHANGES_MAX (1000) changes.
            assert len(response.events) < RESPONSE_CHANGES_MAX + chunk_revisions_max
            seen += [event.kv.value for event in response.events]
    assert seen == [b"%d" % number for number in range(3000)]
    assert sum(reads_on_loop) <= LOOP_REVISIONS_MAX
    assert max(reads_in_thread) == chunk_revisions_max


async def test_many_watches_on_a_stream(served: Served) -> None:
    async with watching(served) as stream:
        assert (await stream.create(key=b"a")).watch_id == 0
        assert (await stream.create(key=b"b", watch_id=1)).watch_id == 1
        assert (await stream.create(key=b"", range_end=b"\0")).watch_id == 2
        duplicate = await stream.create(key=b"c", watch_id=1)
        assert (duplicate.watch_id, duplicate.canceled) == (-1, True)
        assert duplicate.cancel_reason == "mvcc: duplicate watch ID provided on the WatchStream"
        empty = await stream.create(key=b"c", range_end=b"b")
        assert (empty.watch_id, empty.canceled) == (-1, True)
        assert empty.cancel_reason == "mvcc: watcher range is empty"
        negative = await stream.create(key=b"c", start_revision=-1)
        assert (negative.watch_id, negative.canceled) == (-1, True)
        assert negative.cancel_reason == "etcdserver: mvcc: required revision has been compacted"
        await put(served, b"a")
        assert {(await stream.next()).watch_id for _ in range(2)} == {0, 2}
        # The cancellation of an unknown watch gets no answer.
        await stream.send(cancel={"watch_id": 7})
        await stream.send(cancel={"watch_id": 2})
        cancelled = await stream.next()
        assert cancelled.watch_id == 2
        assert cancelled.canceled is True
        assert cancelled.cancel_reason == ""
        assert cancelled.compact_revision == 0
        await put(served, b"b")
        assert (await stream.next()).watch_id == 1
        await stream.nothing()
        assert len(served.services.watches) == 2
    await eventually(lambda: not len(served.services.watches))


async def test_a_compacted_start_is_created_and_then_cancelled(served: Served) -> None:
    for _ in range(5):
        await put(served, b"k")
    await compact(served, 4)
    async with watching(served) as stream:
        created = await stream.create(key=b"k", start_revision=3)
        assert not created.canceled
        cancelled = await stream.next()
        assert cancelled.watch_id == 0
        assert cancelled.canceled is True
        assert cancelled.compact_revision == 4
        assert cancelled.cancel_reason == ""
        assert len(cancelled.events) == 0
        # The compact revision itself can still be watched.
        await stream.create(key=b"k", start_revision=4)
        assert [event.kv.mod_revision for event in (await stream.next()).events] == [4, 5, 6]


async def test_filters(served: Served) -> None:
    """Filter 0 is NOPUT, and filter 1 is NODELETE. The watches get the IDs 0, 1 and 2."""
    async with watching(served) as stream:
        await stream.create(key=b"k", filters=[0])
        await stream.create(key=b"k", filters=[1])
        await stream.create(key=b"k", filters=[0, 1])
        await put(served, b"k")
        assert (await stream.next()).watch_id == 1
        await delete(served, b"k")
        assert (await stream.next()).watch_id == 0
        await stream.nothing()


async def test_progress_is_reported_when_asked_for_and_all_are_synced(served: Served) -> None:
    async with watching(served) as stream:
        await stream.create(key=b"k")
        await put(served, b"other")
        await stream.send(progress={})
        progress = await stream.next()
        assert progress.watch_id == -1
        assert len(progress.events) == 0
        assert progress.header.revision == 2
        assert not progress.created
        assert not progress.canceled
        await put(served, b"k")
        await stream.send(progress={})
        # The report never overtakes the changes that it covers.
        assert len((await stream.next()).events) == 1
        assert (await stream.next()).header.revision == 3


async def test_progress_of_a_resumed_watch(served: Served) -> None:
    """A watch that starts at the next revision is up to date. One that starts later suppresses the report."""
    await put(served, b"k")
    async with watching(served) as stream:
        await stream.create(key=b"k", start_revision=3)
        await stream.send(progress={})
        assert (await stream.next()).header.revision == 2
        await stream.create(key=b"k", start_revision=9)
        await stream.send(progress={})
        await stream.nothing()


async def test_progress_is_notified() -> None:
    async with serve(watch_progress_notify_interval=0.2) as served, watching(served) as stream:
        await stream.create(key=b"k")
        await stream.create(key=b"k", progress_notify=True)
        await put(served, b"other")
        # An interval may end before the put.
        while (progress := await stream.next()).header.revision == 1:
            assert (progress.watch_id, len(progress.events)) == (1, 0)
        assert progress.watch_id == 1
        assert progress.header.revision == 2
        assert len(progress.events) == 0


@pytest.mark.slow
async def test_a_client_that_does_not_read_and_the_node_that_stops(served: Served) -> None:
    """A watch that is 30 MB behind costs little memory, loses no event, and does not hold up a shutdown."""
    async with watching(served) as stream:
        await stream.create(key=b"k")
        for _ in range(300):
            await put(served, b"k", bytes(100_000))
            await asyncio.sleep(0)
        assert served.services.watches.buffered_bytes < 2_000_000
        assert served.services.watches.behind_count == 1
        seen = 0
        while seen < 300:
            seen += len((await stream.next()).events)
        for _ in range(300):
            await put(served, b"k", bytes(100_000))
        served.services.end_streams()
        error = await stream.end()
        assert (error.code(), error.details()) == (Code.UNAVAILABLE, "etcdserver: server stopped")
    assert served.services.watches.buffered_bytes == 0


async def test_after_a_half_close_the_watches_go_on_until_the_client_cancels(served: Served) -> None:
    async with watching(served) as stream:
        await stream.create(key=b"k")
        await stream.call.done_writing()
        await stream.nothing()
        for value in (b"1", b"2"):
            await put(served, b"k", value)
            (event,) = (await stream.next()).events
            assert event.kv.value == value
    await eventually(lambda: not len(served.services.watches))


async def test_a_node_that_stops_ends_half_closed_streams(served: Served) -> None:
    async with watching(served) as stream:
        await stream.create(key=b"k")
        await stream.call.done_writing()
        await stream.nothing()
        served.services.end_streams()
        assert (await stream.end()).details() == "etcdserver: server stopped"


async def test_progress_reports_do_not_pile_up_for_a_client_that_does_not_read(served: Served) -> None:
    header = WatchResponse(header={"revision": 1}).SerializeToString()
    buffer = StreamBuffer(
        served.services.watches,
        asyncio.get_running_loop().call_soon,
        lambda revision: header,
        bytes_max=200,
    )
    watches = watch_service._Watches(served.services.watches, buffer)
    watches.handle(WatchRequest(create_request={"key": b"k", "progress_notify": True}))
    # Each round stands for one interval of notifications.
    for _ in range(100):
        watches._report_progress()
    assert buffer.bytes < 250
    while list(buffer.pop()):
        pass
    watches._report_progress()
    assert buffer.bytes, "as soon as it reads it is told again"
    watches.close()
    buffer.close()


async def test_keys_are_bounded() -> None:
    """A watch keeps its keys as long as it lasts, and a stream may have many watches."""
    most = 1000
    async with serve(max_key_bytes=most) as served, watching(served) as stream:
        for fields in ({"key": bytes(most + 1)}, {"key": b"k", "range_end": b"l" * (most + 2)}):
            refused = await stream.create(**fields)
            assert (refused.watch_id, refused.canceled) == (-1, True)
            assert refused.cancel_reason.startswith("etcdserver: key is too large: ")
        assert not (await stream.create(key=b"k" * most, range_end=b"l" * (most + 1))).canceled
        assert len(served.services.watches) == 1


async def test_watched_keys_are_bounded_together(served: Served) -> None:
    # A watch of one key counts the key and the end of its range, which makes 2001 bytes for a key of 1000.
    served.services.watch_service.watches.bytes.limit = 4002
    async with watching(served) as stream:
        first = await stream.create(key=b"k" * 1000)
        assert not (await stream.create(key=b"l" * 1000)).canceled
        refused = await stream.create(key=b"m")
        assert (refused.watch_id, refused.canceled) == (-1, True)
        assert refused.cancel_reason.startswith("raftkv: the keys watched on this node have ")
        await stream.send(cancel={"watch_id": first.watch_id})
        assert (await stream.next()).canceled
        assert not (await stream.create(key=b"m")).canceled
    await eventually(lambda: served.services.watch_service.watches.bytes.total == 0)


async def test_without_a_leader(three: list[Served]) -> None:
    served = three[1]
    wanted = (("hasleader", "true"),)
    async with watching(served, "etcdserverpb", wanted) as stream, watching(served) as patient:
        await stream.create(key=b"k")
        await patient.create(key=b"k")
        await lose_leader(three, 5)
        error = await stream.end()
        assert (error.code(), error.details()) == (Code.UNAVAILABLE, "etcdserver: no leader")
        async with watching(served, "etcdserverpb", wanted) as late:
            assert (await late.end()).details() == "etcdserver: no leader"
        await put(served, b"k")
        assert len((await patient.next()).events) == 1


async def test_malformed_requests_end_the_stream(served: Served) -> None:
    async with watching(served) as stream:
        # An unknown kind of request is ignored.
        await stream.call.write(b"")
        await stream.create(key=b"k")
        await stream.call.write(b"\x0a\xff\xff")
        assert (await stream.end()).code() is Code.INVALID_ARGUMENT


async def test_too_many_watches(served: Served) -> None:
    served.services.watch_service.watches.calls.limit = 2
    served.services.watch_service.streams.calls.limit = 1
    async with watching(served) as stream:
        for _ in range(2):
            assert not (await stream.create(key=b"k")).canceled
        refused = await stream.create(key=b"k")
        assert (refused.canceled, refused.watch_id) == (True, -1)
        assert "too many watches" in refused.cancel_reason
        async with watching(served) as other:
            error = await other.end()
            assert error.code() is Code.RESOURCE_EXHAUSTED
            assert trailers(error)["raftkv-limit"] == "watch_streams_max"


@pytest.mark.parametrize("three", [{"snapshot_entries": 2, "snapshot_catchup_entries": 0}], indirect=True)
async def test_a_snapshot_takes_the_place_of_the_state(three: list[Served]) -> None:
    """After a snapshot is installed, no change comes twice and none from before the start."""
    leader, served, _ = three
    # Without its cache, the leader cannot send compacted entries from memory.
    leader.parts.raft.log._cache_bytes_max = 0
    await put(served, b"k", b"1")
    async with watching(served) as stream:
        await stream.create(key=b"k")
        await put(served, b"k", b"2")
        assert [event.kv.value for event in (await stream.next()).events] == [b"2"]
        before = served.node.machine
        # The follower misses entries, which the leader then compacts away.
        with mock.patch.object(served.parts.replica, "receive"):
            for value in (b"3", b"4"):
                await put(leader, b"k", value)
            await asyncio.sleep(1)
        assert [event.kv.value for event in (await stream.next()).events] == [b"3", b"4"]
        assert served.node.machine is not before
        await put(served, b"k", b"5")
        assert [event.kv.value for event in (await stream.next()).events] == [b"5"]
