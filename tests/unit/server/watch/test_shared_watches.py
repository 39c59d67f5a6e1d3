"""Many equal watches of one client begin, read slowly and lose their streams. Each gets every change exactly once.

The SDK lets equal watches share one gRPC stream (`WatchStream`), which feeds a bounded `WatchQueue` for each. A watch
starts on a stream of its own, and moves to the shared stream once it has caught up. If its queue fills up, it is
detached, and later resumes on a stream of its own.

The SDK runs against one real node (`served`), to which `propose` writes directly. A mutant patches a bug into the SDK,
and must make the check fail.
"""

from __future__ import annotations

import asyncio
import random

import pytest

from raftkv._pb.kv_pb2 import PutRequest
from raftkv.client import AsyncClient, Watch
from raftkv.client.coordination.watch_stream import WatchQueue, WatchStream
from raftkv.client.results import WatchBatch
from raftkv.state.commands import CommandKind
from tests.support.mutants import Patch, named
from tests.unit.server.served import Served

WRITES = 400
WRITES_PER_NEW_WATCH = 20
END = b"end"
"""The value that tells a watcher to stop."""


async def put(served: Served, value: bytes) -> None:
    await served.propose(CommandKind.PUT, PutRequest(key=b"k", value=value))


async def each_has_all_from_its_start_on(served: Served, seed: int) -> None:
    """Write to one key while watches start and streams break, and check that each watch sees exactly its writes."""
    rng = random.Random(seed)
    before = served.node.machine.revision
    # This list has the (revision, value) of each write.
    written: list[tuple[int, bytes]] = []
    watchers: list[asyncio.Task[None]] = []

    async def read_and_check(watch: Watch, start: int, pause_s: float) -> None:
        """Read until END, sometimes pausing for `pause_s`, and compare the events with the writes from `start` on."""
        seen: list[tuple[int, bytes]] = []
        async with watch:
            # A watch without a start revision begins after the revision at which it was created.
            first = start or watch.revision + 1
            async for event in watch:
                if event.value == END:
                    break
                seen.append((event.revision, event.value))
                if pause_s and rng.random() < 0.3:
                    await asyncio.sleep(pause_s)
        assert seen == [(revision, value) for revision, value in written if revision >= first]

    async with (
        AsyncClient([served.address], timeout=60) as client,
        asyncio.timeout(40),
        asyncio.TaskGroup() as tasks,
    ):

        def start_watcher() -> None:
            now = served.node.machine.revision
            # The watch starts now, at the next revision, in the past, or in the future.
            start = rng.choice([0, now + 1, rng.randint(before + 1, now + 1), now + rng.randint(1, 30)])
            # Half of the watchers read slowly, so that their queues fill up.
            pause_s = rng.choice([0.0, 0.0, 0.001, 0.01])
            watchers.append(tasks.create_task(read_and_check(client.watch("k", start_revision=start), start, pause_s)))

        for number in range(WRITES):
            if number % WRITES_PER_NEW_WATCH == 0:
                start_watcher()
            await put(served, b"%d" % number)
            written.append((served.node.machine.revision, b"%d" % number))
            # Now and then, break all streams, as the death of a node would.
            if rng.random() < 0.02:
                for connection in client._context.pool.endpoints:
                    connection.cancel_streams()
            if rng.random() < 0.5:
                await asyncio.sleep(rng.random() * 0.004)
        # Repeat END until all watchers have seen it, so that they end even if they have missed changes.
        while not all(each.done() for each in watchers):
            await put(served, END)
            await asyncio.wait(watchers, timeout=0.02)


def repeats_events_after_joining(patch: pytest.MonkeyPatch) -> None:
    """A watch that joins a shared stream gets changes again that it already has."""

    def put_nowait(self: WatchQueue, batch: WatchBatch) -> None:
        self.next_revision = batch.revision + 1
        self._batches.put_nowait(batch)

    patch.setattr(WatchQueue, "put_nowait", put_nowait)


def joins_before_it_has_caught_up(patch: pytest.MonkeyPatch) -> None:
    """A watch joins a shared stream before it has caught up with it."""
    patch.setattr(WatchStream, "can_deliver_from", lambda self, revision, history: self.address != "")


def drops_events_when_the_queue_is_full(patch: pytest.MonkeyPatch) -> None:
    """A watch whose queue is full is not detached from the shared stream, and misses changes."""
    original = WatchQueue.put_nowait

    def put_nowait(self: WatchQueue, batch: WatchBatch) -> None:
        if not self._batches.full():
            original(self, batch)

    patch.setattr(WatchQueue, "put_nowait", put_nowait)
    patch.setattr(WatchQueue, "full", False)


def resumes_at_the_current_revision(patch: pytest.MonkeyPatch) -> None:
    """A detached watch resumes at the current revision, and skips the changes since it was detached."""
    original = WatchStream.copy_starting_at
    patch.setattr(WatchStream, "copy_starting_at", lambda self, next_revision: original(self, 0))


MUTANTS: list[Patch] = [
    repeats_events_after_joining,
    joins_before_it_has_caught_up,
    drops_events_when_the_queue_is_full,
    resumes_at_the_current_revision,
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_sound(seed: int, served: Served) -> None:
    """The check passes on the real SDK."""
    await each_has_all_from_its_start_on(served, seed)


@pytest.mark.parametrize("mutant", MUTANTS, ids=named)
@pytest.mark.full
async def test_mutant_is_found(mutant: Patch, served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the mutant, the check fails for at least one of the five seeds."""

    async def check() -> None:
        for seed in range(5):
            await each_has_all_from_its_start_on(served, seed)

    mutant(monkeypatch)
    with pytest.raises(BaseExceptionGroup) as caught:
        await check()
    # A watcher's own comparison must have failed, and not merely something in the mutant.
    assert caught.group_contains(AssertionError)
