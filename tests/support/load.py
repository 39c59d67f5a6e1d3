"""Workloads of real clients for tests that kill nodes. For plain puts and gets, use `raftkv.local.load.Load`."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator

from raftkv.client import AsyncClient, Event, Key, Put
from raftkv.local import AsyncLocalCluster, LocalCluster
from tests.support.waiting import eventually


class Pace:
    """Paces tasks that loop with `while await pace.next_turn():`, and waits for their progress.

    They run at full speed around a kill, so that it meets calls in flight, and slowly while a node starts. Each task
    then rests for `rest_s` times the number of tasks, so the load does not grow with their number.
    """

    def __init__(self, rest_s: float = 0.05, turns: int = 2) -> None:
        self._enough = turns
        self._rest_s = rest_s
        self._turns: Counter[asyncio.Task[object] | None] = Counter()
        self._hurry = asyncio.Event()
        self._hurry.set()
        self._stopped = False

    async def next_turn(self) -> bool:
        """Count a turn of the calling task, rest if the pace is slow, and return whether the task shall go on."""
        self._turns[asyncio.current_task()] += 1
        if not self._hurry.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._rest_s * len(self._turns)):
                    await self._hurry.wait()
        return not self._stopped

    def stop(self) -> None:
        self._stopped = True

    async def wait_turns(self, count: int = 0) -> None:
        """Wait until each task has begun and finished `count` more turns, or the constructor's `turns`."""
        count = count or self._enough
        # This lets tasks that were just created ask for their first turn.
        await asyncio.sleep(0)
        before = self._turns.copy()
        assert before, "no task takes turns"
        await eventually(lambda: all(self._turns[task] > before[task] + count for task in before), "turns", 90)

    @contextlib.contextmanager
    def slowly(self) -> Iterator[None]:
        self._hurry.clear()
        try:
            yield
        finally:
            self._hurry.set()

    async def kill_and_restart(self, cluster: LocalCluster | AsyncLocalCluster, *targets: str) -> None:
        """Kill and restart one target after the other.

        Every task must make progress before, during and after each outage.
        """
        for target in targets:
            await self.wait_turns()
            (name,) = await _call(cluster.kill, target)
            await self.wait_turns()
            with self.slowly():
                await _call(cluster.restart, name, timeout_s=60)
        await self.wait_turns()


def _call(method, *arguments, **options):
    if inspect.iscoroutinefunction(method):
        return method(*arguments, **options)
    return asyncio.to_thread(method, *arguments, **options)


class Writers:
    """Repeats five kinds of write on one client, with `each` tasks for each kind, until `pace` is stopped.

    `counts` and `revisions` record the acknowledged writes, so that a test can show that each was applied exactly once.
    """

    def __init__(self, client: AsyncClient, pace: Pace, each: int) -> None:
        self._client = client
        self._each = each
        self._pace = pace
        self.counts: Counter[str] = Counter()
        self.revisions: dict[tuple[bytes, bytes], int] = {}  # of each (key, value) that was put

    def tasks(self) -> list[Awaitable[None]]:
        kinds = (self._put, self._put_and_delete, self._transact, self._update, self._update_shared)
        return [self._repeat(kind, number) for kind in kinds for number in range(self._each)]

    async def _repeat(self, write: Callable[[int, int], Awaitable[None]], writer: int) -> None:
        number = 0
        while await self._pace.next_turn():
            number += 1
            await write(writer, number)

    def _was_put(self, key: str, value: str, revision: int) -> None:
        assert self.revisions.setdefault((key.encode(), value.encode()), revision) == revision

    async def _put(self, writer: int, number: int) -> None:
        key = f"x/put/{writer}"
        self._was_put(key, str(number), (await self._client.put(key, str(number))).revision)
        self.counts[key] += 1

    async def _put_and_delete(self, writer: int, number: int) -> None:
        """Put a key and delete it. A delete that was applied twice would report that it found nothing."""
        key = f"x/delete/{writer}"
        self._was_put(key, str(number), (await self._client.put(key, str(number))).revision)
        assert (await self._client.delete(key)).deleted == 1
        self.counts[key] += 1

    async def _transact(self, writer: int, number: int) -> None:
        """Commit a transaction that leaves a mark. If it were applied twice, it would find its own mark and fail."""
        mark, key = f"x/mark/{writer}/{number}", f"x/txn/{writer}"
        txn = self._client.txn().when(Key(mark).create_revision == 0).then(Put(mark, ""), Put(key, str(number)))
        result = await txn.commit()
        assert result.succeeded, "done before, by the same call"
        self._was_put(key, str(number), result.revision)
        self.counts[key] += 1

    async def _update(self, writer: int, number: int) -> None:
        """Increment a counter.

        If the write were applied twice, its comparison would fail, and the retry would count again.
        """
        key = f"x/update/{writer}"
        written = await self._client.update(key, lambda old: str(int(old.text) + 1 if old else 1))
        self._was_put(key, written.text, written.mod_revision)
        self.counts[key] += 1

    async def _update_shared(self, writer: int, number: int) -> None:
        """Increment a counter that all tasks share, so that most comparisons fail and are retried."""
        key = "x/shared"
        mine = json.dumps([writer, number])
        await self._client.update(
            key, lambda old: f"{int(old.text.split()[0]) + 1 if old else 1} {mine}", max_retries=10_000
        )
        self.counts[key] += 1


async def history(client: AsyncClient, prefix: str) -> list[Event]:
    """Return all changes under a prefix, from the cluster's first revision on."""
    end = f"{prefix}/end of history"
    await client.put(end, "")
    events: list[Event] = []
    async with client.watch(prefix, prefix=True, start_revision=1) as watch, asyncio.timeout(60):
        while (event := await anext(watch)).key != end.encode():
            events.append(event)
    return events
