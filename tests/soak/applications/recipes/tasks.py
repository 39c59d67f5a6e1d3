"""Workers that run a `LeaderTask`, a `ScheduledTask` or a `ShardedTask`."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv import Lock
from raftkv.recipes import LeaderTask, ScheduledRun, ScheduledTask, ShardedTask
from tests.soak.applications.judge import Rule
from tests.soak.applications.worker import Application, Worker

if TYPE_CHECKING:
    from tests.soak.applications.world import ApplicationSimulation


class Task(Application):
    async def run_task(self, worker: Worker, task: Any) -> None:
        """Run the task in the background or with `run`, whichever this worker always does. Only a stop may end it."""
        if worker.prefers_blocks:
            with worker.surviving_denials():
                async with task:
                    await asyncio.Event().wait()
        await task.run()
        self.world.judge.require(worker.is_stopping, Rule.RECOVERY, f"`run` has returned in {worker.name}")

    async def work_until_lost(self, worker: Worker, lock: Lock, part: str = "its work") -> None:
        """Make guarded writes for as long as `lock` is held."""
        worker.observe(lock)
        write = partial(worker.write, f"{self.name}/{part}", [lock.guard()])
        with worker.leaving_a_task(lock):
            async with worker.by_habit(write):
                while lock.held:
                    await write()
                    worker.note_work(part)
                    await worker.labour(longest_s=self.ttl)


class Leader(Task):
    async def run(self, worker: Worker) -> None:
        # The work returns only after a loss or a stop. After a loss, the task must campaign again.
        work = partial(self.work_until_lost, worker)
        await self.run_task(worker, LeaderTask(worker.client, self.name, work, value=worker.owner, ttl=self.ttl))


class Shards(Task):
    count = 5

    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        self.done_at = {f"shard {number}": -math.inf for number in range(self.count)}

    async def run(self, worker: Worker) -> None:
        async def work(shard: int, lock: Lock) -> None:
            await self.work_until_lost(worker, lock, f"shard {shard}")

        task = ShardedTask(worker.client, self.name, self.count, work, owner=worker.owner, ttl=self.ttl)
        await self.run_task(worker, task)


class Schedule(Task):
    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        self._every = self.draw.choice((2, 4))
        self._at_least_once = self.draw.random() < 0.5
        self._times: set[float] = set()
        self._started = -math.inf  # the latest scheduled time
        self._owed: float | None = None
        """The latest time for which the next run may be. It is None for as long as trouble can make runs drop out."""

    async def run(self, worker: Worker) -> None:
        work = partial(self._report, worker)
        options = {"every": self._every, "at_least_once": self._at_least_once, "ttl": self.ttl}
        await self.run_task(worker, ScheduledTask(worker.client, self.name, work, owner=worker.owner, **options))

    async def _report(self, worker: Worker, run: ScheduledRun) -> None:
        time = run.time.timestamp()
        self._check_start(time, is_leader=run.held)
        is_healthy = self.world.judge.expects_no_trouble
        # An interrupted run is repeated "unless a later run is already due", as it may be after a late start.
        is_on_time = self.world.wall_clock() < time + self._every / 2
        if is_healthy:
            self._owed = time if self._at_least_once and is_on_time else time + self._every
        await worker.use(self.name, [run.guard], longest_s=self._every / 4 if is_healthy else math.inf)
        if is_healthy:
            self._owed = time + self._every
        worker.note_work()

    def _check_start(self, time: float, *, is_leader: bool) -> None:
        self.require(time <= self.world.wall_clock(), f"the run for {time} is early")
        self.require(self._owed is None or time <= self._owed, f"the run for {self._owed} was left out")
        self.require(self._at_least_once or time not in self._times, f"the run for {time} was started twice")
        self._times.add(time)
        # locks.md: "A process can be paused between checking its lock and writing", and so just before its run.
        if is_leader:
            self.require(time >= self._started, f"the run for {time} comes after the run for {self._started}")
            self._started = time
