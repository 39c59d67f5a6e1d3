"""Many equal watches of one client, which begin, stop, read slowly and lose streams; each gets every change once.

The SDK against a real node. A mutant is our own code with a bug added; the check must
fail with it.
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
END = b"end"


async def put(served: Served, value: bytes) -> None:
    await served.propose(CommandKind.PUT, PutRequest(key=b"k", value=value))


async def each_has_all_from_its_start_on(served: Served, seed: int) -> None:
    rng = random.Random(seed)
    before = served.node.machine.revision
    written: list[tuple[int, bytes]] = []
    looks: list[asyncio.Task[None]] = []

    async def look(watch: Watch, start: int, pause_s: float) -> None:
        seen: list[tuple[int, bytes]] = []
        async with watch:
            first = start or watch.revision + 1
            async for event in watch:
                if event.value == END:
                    break
                seen.append((event.revision, event.value))
                if pause_s and rng.random() < 0.3:
                    await asyncio.sleep(pause_s)
        assert seen == [each for each in written if first <= each[0]]

    async with (
        AsyncClient([served.address], timeout=60) as client,
        asyncio.timeout(40),
        asyncio.TaskGroup() as tasks,
    ):

        def begin() -> None:
            now = served.node.machine.revision
            start = rng.choice([0, now + 1, rng.randint(before + 1, now + 1), now + rng.randint(1, 30)])
            pause_s = rng.choice([0.0, 0.0, 0.001, 0.01])
            looks.append(tasks.create_task(look(client.watch("k", start_revision=start), start, pause_s)))

        for number in range(WRITES):
            if number % 20 == 0:
                begin()
            await put(served, b"%d" % number)
            written.append((served.node.machine.revision, b"%d" % number))
            if rng.random() < 0.02:
                for connection in client._context.pool.endpoints:
                    connection.cancel_streams()
            if rng.random() < 0.5:
                await asyncio.sleep(rng.random() * 0.004)
        while not all(each.done() for each in looks):  # so that watches end even if they have missed something
            await put(served, END)
            await asyncio.wait(looks, timeout=0.02)


def tells_what_was_before(patch: pytest.MonkeyPatch) -> None:
    """A watch that joins a shared stream gets changes again that it already has."""

    def put_nowait(self: WatchQueue, batch: WatchBatch) -> None:
        self.next_revision = batch.revision + 1
        self._batches.put_nowait(batch)

    patch.setattr(WatchQueue, "put_nowait", put_nowait)


def moves_too_early(patch: pytest.MonkeyPatch) -> None:
    """A watch joins a shared stream before it has caught up with it."""
    patch.setattr(WatchStream, "can_deliver_from", lambda self, revision, history: self.address != "")


def leaves_out_what_has_no_room(patch: pytest.MonkeyPatch) -> None:
    """A watch whose queue is full stays on the shared stream and misses changes."""
    original = WatchQueue.put_nowait

    def put_nowait(self: WatchQueue, batch: WatchBatch) -> None:
        if not self._batches.full():
            original(self, batch)

    patch.setattr(WatchQueue, "put_nowait", put_nowait)
    patch.setattr(WatchQueue, "full", False)


def goes_on_from_now(patch: pytest.MonkeyPatch) -> None:
    """A detached watch continues from the current revision."""
    original = WatchStream.copy_starting_at
    patch.setattr(WatchStream, "copy_starting_at", lambda self, next_revision: original(self, 0))


MUTANTS: list[Patch] = [tells_what_was_before, moves_too_early, leaves_out_what_has_no_room, goes_on_from_now]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_sound(seed: int, served: Served) -> None:
    await each_has_all_from_its_start_on(served, seed)


@pytest.mark.parametrize("mutant", MUTANTS, ids=named)
@pytest.mark.full
async def test_mutant_is_found(mutant: Patch, served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    async def check() -> None:
        for seed in range(5):
            await each_has_all_from_its_start_on(served, seed)

    mutant(monkeypatch)
    with pytest.raises(BaseExceptionGroup) as caught:
        await check()
    assert caught.group_contains(AssertionError)
