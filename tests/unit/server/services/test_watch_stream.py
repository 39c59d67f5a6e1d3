"""When watch streams write, and in which order.

Each stream has a real `StreamBuffer` and `WatchWriter`, and all share one `WriterQueue`. In one iteration of the event
loop, the queue lets STREAMS_AT_ONCE streams write small responses, and one stream may write TURN_BYTES. `respond`
queues a reply without events, such as a cancellation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftkv._pb.common_pb2 import Event
from raftkv._pb.watch_pb2 import WatchResponse
from raftkv.server.services.watch_writer import ITERATION_BYTES, STREAM_COST_BYTES, TURN_BYTES, WatchWriter, WriterQueue
from raftkv.server.watch.buffers import StreamBuffer
from raftkv.server.watch.change import WatchChange
from raftkv.server.watch.hub import Watcher

STREAMS_AT_ONCE = ITERATION_BYTES // STREAM_COST_BYTES


class FakeLoopAndHub:
    """A fake event loop that runs one round at a time, and the part of a hub that a buffer needs."""

    buffered_bytes = 0

    def __init__(self) -> None:
        self.calls: list[Callable[[], object]] = []
        self.queue = WriterQueue(lambda call: self.calls.append(call))

    def run(self) -> None:
        calls, self.calls = self.calls, []
        for call in calls:
            call()

    def on_sink_drained(self, sink: object) -> None: ...


class FakeStream:
    """A gRPC stream with one watch. Its client reads everything at once while `is_reading` is set.

    `charge` is the rate limit: it takes the size of a write, and returns how long the stream must pause. `tasks` holds
    the tasks that the writer has started in order to wait.
    """

    def __init__(self, node: Any, charge: Callable[[int], float] | None = None) -> None:
        self.buffer = StreamBuffer(node, node.queue.call_soon, lambda revision: b"", bytes_max=1 << 30)
        self.watch = Watcher(self.buffer, b"k", None, 0, False, (False, False))
        self.buffer.ids[self.watch] = (0, False)
        self.responses: list[WatchResponse] = []
        self.tasks: list[asyncio.Task[None]] = []
        self.is_reading = asyncio.Event()
        self.is_reading.set()
        stream: Any = self
        self.writer = WatchWriter(
            stream, self.buffer, node.queue, lambda wait: self.tasks.append(asyncio.create_task(wait)), charge
        )

    def change(self, revision: int, size: int = 1) -> None:
        event = Event(kv={"key": b"k", "value": bytes(size), "mod_revision": revision})
        self.buffer.add_changes(self.watch, [WatchChange(revision, event)], revision)

    def revisions(self) -> list[int]:
        return [event.kv.mod_revision for response in self.responses for event in response.events]

    def write_nowait(self, *responses: bytes) -> bool:
        self.responses += map(WatchResponse.FromString, responses)
        return not self.is_reading.is_set()

    async def drain(self) -> None:
        await self.is_reading.wait()


def test_some_write_in_each_round_in_the_order_in_which_they_asked_and_without_a_task() -> None:
    node = FakeLoopAndHub()
    clients = [FakeStream(node) for _ in range(2 * STREAMS_AT_ONCE + 1)]
    for revision in (2, 3):
        for client in clients:
            client.change(revision)
    for round_ in (1, 2, 3):
        node.run()
        done = min(round_ * STREAMS_AT_ONCE, len(clients))
        assert [client.revisions() for client in clients] == [[2, 3]] * done + [[]] * (len(clients) - done)
    assert not node.calls
    assert all(len(client.responses) == 1 and not client.tasks for client in clients)


def test_a_reply_passes_other_streams_but_not_its_own_events() -> None:
    node = FakeLoopAndHub()
    clients = [FakeStream(node) for _ in range(2 * STREAMS_AT_ONCE)]
    for client in clients:
        client.change(2)
    clients[-1].buffer.respond(2, watch_id=0, canceled=True)
    node.run()
    assert [response.canceled for response in clients[-1].responses] == [False, True]
    assert not clients[-2].responses


def test_a_stream_that_has_much_to_send_lets_others_have_their_turn() -> None:
    node = FakeLoopAndHub()
    busy = FakeStream(node)
    other = FakeStream(node)
    for revision in range(10):
        busy.change(revision, TURN_BYTES // 2)
    other.change(2)
    for round_ in range(1, 6):
        node.run()
        assert busy.revisions() == list(range(2 * round_))
        assert other.revisions() == [2]


@pytest.mark.parametrize("cause", ["slow client", "rate"])
async def test_a_stream_that_must_wait_keeps_its_responses_in_the_buffer(cause: str) -> None:
    node = FakeLoopAndHub()
    # The list is used from its end, so only the first write can exceed the rate.
    pauses = [0.0, 0.001 if cause == "rate" else 0.0]
    client = FakeStream(node, lambda size: pauses.pop())
    if cause == "slow client":
        client.is_reading.clear()
    client.change(2)
    node.run()
    client.change(3)
    client.buffer.respond(3, watch_id=0)
    node.run()
    assert client.revisions() == [2]
    assert node.buffered_bytes > 0
    client.is_reading.set()
    (task,) = client.tasks
    await task
    node.run()
    assert [len(response.events) for response in client.responses] == [1, 1, 0]
    assert node.buffered_bytes == 0


def test_a_closed_writer_does_not_use_its_turn() -> None:
    node = FakeLoopAndHub()
    client = FakeStream(node)
    client.change(2)
    client.buffer.respond(2, watch_id=0)
    client.writer.close()
    node.run()
    assert not client.responses


async def test_an_error_ends_only_its_own_stream() -> None:
    node = FakeLoopAndHub()
    broken = FakeStream(node, lambda size: size / 0)
    other = FakeStream(node)
    broken.change(2)
    other.change(2)
    node.run()
    assert other.revisions() == [2]
    with pytest.raises(ZeroDivisionError):
        await broken.tasks[0]
