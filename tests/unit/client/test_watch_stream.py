"""Equal watches of a client share one stream, and each behaves as if it were alone.

The tests run in virtual time on a fake etcd. Each watch buffers up to `QUEUE_BATCHES_MAX` responses. If its buffer is
full while another watch of the stream reads on, it is detached, and catches up later.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import grpc
import pytest

from raftkv._pb import common_pb2, maintenance_pb2, watch_pb2
from raftkv.client import AsyncClient, Compacted, Watch
from raftkv.client.coordination.watch_stream import QUEUE_BATCHES_MAX
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import FakeCluster, FakeNode, Services

MakeClient = Callable[..., AsyncClient]


class WatchedNode(FakeNode):
    """A node with a history. It serves one watch per stream, and sends one revision per response."""

    def __init__(self, fake_cluster: FakeCluster, member_id: int) -> None:
        super().__init__(fake_cluster, member_id)
        self.history: list[common_pb2.Event] = []
        self.compacted = 0
        self.begun = 0  # streams so far
        self.open = 0  # streams that are open
        self._changed = asyncio.Event()

    def write(self, key: str, *values: int) -> int:
        """Write one value, or several in one revision. Returns the new revision."""
        self.cluster.revision += 1
        for value in values or (0,):
            kv = common_pb2.KeyValue(key=key.encode(), value=b"%d" % value, mod_revision=self.cluster.revision)
            self.history.append(common_pb2.Event(kv=kv))
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()
        return self.cluster.revision

    def _services(self) -> Services:
        watch = grpc.stream_stream_rpc_method_handler(
            self._watch,
            request_deserializer=watch_pb2.WatchRequest.FromString,
            response_serializer=watch_pb2.WatchResponse.SerializeToString,
        )
        return super()._services() | {"etcdserverpb.Watch": {"Watch": watch}}

    def _response(self, **fields: Any) -> watch_pb2.WatchResponse:
        response = watch_pb2.WatchResponse(watch_id=1, **fields)
        self.fill(response.header)
        return response

    async def _watch(
        self, requests: AsyncIterator[watch_pb2.WatchRequest], context: Any
    ) -> AsyncIterator[watch_pb2.WatchResponse]:
        wanted = (await anext(requests)).create_request
        first = wanted.start_revision or self.cluster.revision + 1
        self.begun += 1
        self.open += 1
        try:
            yield self._response(created=True)
            if first < self.compacted:
                yield self._response(canceled=True, compact_revision=self.compacted)
                return
            while True:
                changed = self._changed
                new = [each for each in self.history if each.kv.mod_revision >= first]
                for revision, events in itertools.groupby(new, lambda event: event.kv.mod_revision):
                    first = revision + 1
                    if found := [event for event in events if event.kv.key == wanted.key]:
                        yield self._response(events=found)
                await changed.wait()
        finally:
            self.open -= 1


@pytest.fixture
def node(fake_cluster: FakeCluster, run: Callable[..., Any]) -> Iterator[WatchedNode]:
    node = WatchedNode(fake_cluster, 1)
    run(node.start())
    yield node
    run(node.stop())


@pytest.fixture
def client(node: WatchedNode, make_client: MakeClient) -> AsyncClient:
    return make_client(node)


def cut(client: AsyncClient) -> None:
    """End all streams, as the client does when it leaves a node."""
    for endpoint in client._context.pool.endpoints:
        endpoint.cancel_streams()


async def read(watch: Watch, count: int) -> list[int]:
    """The values of the next `count` events."""
    async with asyncio.timeout(10):
        return [int((await anext(watch)).value) for _ in range(count)]


async def test_equal_watches_share_one_stream(node: WatchedNode, client: AsyncClient) -> None:
    async with client.watch("k") as first, client.watch("k") as second, client.watch("k", prev=True) as other:
        await eventually(lambda: node.open == 2)
        for number in range(5):
            node.write("k", number)
        for watch in (first, second, other):
            assert await read(watch, 5) == [0, 1, 2, 3, 4]
        assert first.endpoint == second.endpoint == node.endpoint
        assert first.revision == second.revision == node.cluster.revision
    await eventually(lambda: node.open == 0)


async def test_another_stream_follows_one_that_had_ended_when_it_was_cancelled(
    node: WatchedNode, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stream that has just ended raises CancelledError from its read, although `cancelled()` is False.

    The patch imitates that. The watch must not take the error for its own cancellation.
    """
    async with client.watch("k") as watch:
        node.write("k", 1)
        assert await read(watch, 1) == [1]
        (stream,) = (call for each in client._context.pool.endpoints for call in each.open_streams)
        monkeypatch.setattr(type(stream), "cancelled", lambda call: False)
        cut(client)
        node.write("k", 2)
        assert await read(watch, 1) == [2]


async def test_a_watch_that_does_not_read_holds_up_no_other_and_misses_nothing(
    node: WatchedNode, client: AsyncClient
) -> None:
    count = 5 * QUEUE_BATCHES_MAX
    async with client.watch("k") as quick, client.watch("k") as slow:
        await eventually(lambda: node.open == 1)
        for number in range(count):
            node.write("k", number)
            assert await read(quick, 1) == [number]
        # Each watch has begun on a stream of its own. The slow one gets no further stream until it reads.
        assert node.begun == 2
        assert node.open == 1
        assert await read(slow, count) == list(range(count))
        # It has caught up, so it shares a stream again from the next event on.
        node.write("k", count)
        assert await read(quick, 1) == await read(slow, 1) == [count]
        await eventually(lambda: node.open == 1)
        node.write("k", count + 1)
        assert await read(quick, 1) == await read(slow, 1) == [count + 1]


async def test_a_stream_with_one_watch_waits_for_its_reader(node: WatchedNode, client: AsyncClient) -> None:
    """A stream whose only watch has a full buffer is kept. A new watch must not be held up behind it."""
    count = 5 * QUEUE_BATCHES_MAX
    async with client.watch("k") as slow:
        for number in range(count):
            node.write("k", number)
        stream = slow._queue.stream
        assert stream is not None
        await eventually(lambda: slow._queue.full)
        async with client.watch("k") as quick:
            node.write("k", count)
            assert await read(quick, 1) == [count]
        assert await read(slow, count + 1) == list(range(count + 1))
        assert slow._queue.stream is stream
    await eventually(lambda: node.open == 0)


@pytest.mark.parametrize("number", range(3))
async def test_each_watch_begins_at_its_own_revision(node: WatchedNode, client: AsyncClient, number: int) -> None:
    """The watches begin at the writes of the values 4, 10 and 12, and are opened in three different orders."""
    revisions = [node.write("k", value) for value in range(10)]
    starts = [revisions[4], revisions[-1] + 1, revisions[-1] + 3]
    starts = starts[number:] + starts[:number]
    expected = {revisions[4]: 4, revisions[-1] + 1: 10, revisions[-1] + 3: 12}
    async with (
        client.watch("k", start_revision=starts[0]) as first,
        client.watch("k", start_revision=starts[1]) as second,
        client.watch("k", start_revision=starts[2]) as third,
        client.watch("k") as last,
    ):
        for value in range(10, 20):
            node.write("k", value)
        assert await read(last, 10) == list(range(10, 20))
        for watch, start in zip((first, second, third), starts, strict=True):
            assert await read(watch, 20 - expected[start]) == list(range(expected[start], 20))
        await eventually(lambda: node.open == 1)


async def test_a_watch_that_ends_leaves_the_shared_stream_to_the_others(node: WatchedNode, client: AsyncClient) -> None:
    """Two watches are stopped, and one is garbage collected while open. The remaining watch misses nothing."""
    async with client.watch("k") as last:
        async with client.watch("k") as first, client.watch("k") as second:
            await eventually(lambda: node.open == 1)
            waiting = asyncio.ensure_future(anext(second, None))
            first.stop()
            node.write("k", 1)
            event = await waiting
            assert event is not None
            assert event.value == b"1"
            waiting = asyncio.ensure_future(anext(second, None))
            await asyncio.sleep(0)
            second.stop()
            assert await waiting is None
        forgotten = client.watch("k")
        await forgotten.__aenter__()
        await eventually(lambda: node.open == 1)
        stream = last._queue.stream
        assert stream is not None
        assert len(stream._queues) == 2
        del forgotten
        gc.collect()
        await eventually(lambda: len(stream._queues) == 1)
        node.write("k", 2)
        assert await read(last, 2) == [1, 2]
    await eventually(lambda: node.open == 0)


async def test_all_watches_continue_after_their_stream_breaks(node: WatchedNode, client: AsyncClient) -> None:
    async with client.watch("k") as first, client.watch("k") as second:
        await eventually(lambda: node.open == 1)
        for number in range(20):
            cut(client)
            node.write("k", number)
            assert await read(first, 1) == await read(second, 1) == [number]
        assert node.open == 1


async def test_a_watch_that_needs_no_compacted_history_continues(node: WatchedNode, client: AsyncClient) -> None:
    """While the shared stream is down, the history is compacted. That ends only the watch that needs the lost part."""
    begin = node.cluster.revision
    async with client.watch("k") as first, client.watch("k", start_revision=begin + 100) as later:
        await eventually(lambda: node.open == 1)
        waiting = asyncio.ensure_future(read(later, 1))
        await asyncio.sleep(0)
        cut(client)
        for _ in range(90):
            node.write("elsewhere")
        node.compacted = begin + 50
        with pytest.raises(Compacted) as caught:
            await read(first, 1)
        assert caught.value.compact_revision == begin + 50
        while node.cluster.revision < begin + 99:
            node.write("k", -1)
        node.write("k", 1)
        assert await waiting == [1]


async def test_closing_the_client_ends_all_watches(node: WatchedNode, client: AsyncClient) -> None:
    async with client.watch("k") as first, client.watch("k") as second:
        await eventually(lambda: node.open == 1)
        waiting = [asyncio.ensure_future(anext(watch, None)) for watch in (first, second)]
        await asyncio.sleep(0)
        await client.close()
        assert await asyncio.gather(*waiting) == [None, None]


async def test_closing_a_watch_ends_all_tasks_that_read_it(node: WatchedNode, client: AsyncClient) -> None:
    async with client.watch("k") as watch:
        readers = [asyncio.ensure_future(anext(watch, None)) for _ in range(3)]
        await asyncio.sleep(0)
    assert await asyncio.wait_for(asyncio.gather(*readers), 10) == [None] * 3


async def test_tasks_that_read_one_watch_together_miss_nothing(node: WatchedNode, client: AsyncClient) -> None:
    async with client.watch("k") as watch:
        readers = [asyncio.create_task(read(watch, 1)) for _ in range(2)]
        # Both readers now wait for a batch.
        await asyncio.sleep(0)
        node.write("k", 0, 1)
        node.write("k", 2, 3)
        first = [value for reader in readers for value in await reader]
        assert sorted(first + await read(watch, 2)) == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("version", "has_health", "is_reopened"),
    [("3.5.30", True, True), ("3.5.12", True, False), ("3.5.30", False, False)],
    ids=["etcd", "etcd with untrustworthy reports", "etcd grpc-proxy"],
)
async def test_a_silent_watch_on_etcd_is_reopened_only_if_it_can_be_probed(
    make_client: MakeClient, version: str, has_health: bool, is_reopened: bool
) -> None:
    """The fake never answers a request for progress.

    The client relies on those only from etcd 3.5.13 on, and not through etcd's proxy, which it recognizes by the
    missing health service.
    """
    etcd = WatchedNode(FakeCluster(), 1)
    etcd.has_health = has_health
    etcd._status = lambda _: maintenance_pb2.StatusResponse(version=version, leader=1)
    await etcd.start()
    try:
        async with make_client(etcd).watch("key"):
            await asyncio.sleep(10)
        assert (etcd.begun > 1) is is_reopened
    finally:
        await etcd.stop()
