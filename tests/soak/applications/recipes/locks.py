"""Workers that take a lock, a permit, a read-write lock or a leadership again and again."""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Any

from raftkv import LockLost, LockTimeout
from raftkv.recipes import ReadLock, ReadWriteLock, Semaphore
from tests.soak.applications.worker import OUTAGE, Application, Worker

if TYPE_CHECKING:
    from tests.soak.applications.world import ApplicationSimulation

READERS_MAX = 1000


class Locks(Application):
    errors = (*OUTAGE, LockLost)
    longest_s = math.inf
    holders_max = 1

    async def run(self, worker: Worker) -> None:
        # A waiter that gives up must not keep those behind it waiting.
        timeout = self.draw.choice((None, None, None, self.ttl))
        with contextlib.suppress(LockTimeout):
            async with self.new_lock(worker, timeout) as lock:
                worker.observe(lock)
                await self.hold(worker, lock)
                worker.note_work()

    def new_lock(self, worker: Worker, timeout: float | None) -> Any:
        return worker.client.lock(self.name, ttl=self.ttl, owner=worker.owner, timeout=timeout)

    async def hold(self, worker: Worker, lock: Any) -> None:
        await worker.use(self.name, lock.guard(), self.holders_max, self.longest_s)


class Crowd(Locks):
    """So many waiters for one lock that they can fill a connection to the proxy."""

    workers_per_process = 10
    longest_s = 0.5

    def new_lock(self, worker: Worker, timeout: float | None) -> Any:
        return super().new_lock(worker, timeout=None)


class Permits(Locks):
    workers_per_process = 3
    holders_max = 3

    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        # A permit that has leaked would otherwise only slow the application down.
        self.done_at["work under all permits"] = -math.inf
        self._holder_count = 0

    def new_lock(self, worker: Worker, timeout: float | None) -> Any:
        semaphore = Semaphore(worker.client, self.name, self.holders_max, ttl=self.ttl)
        return semaphore.permit(owner=worker.owner, timeout=timeout)

    async def hold(self, worker: Worker, lock: Any) -> None:
        self._holder_count += 1
        if self._holder_count >= self.holders_max:
            self.done_at["work under all permits"] = self.world.now
        try:
            await super().hold(worker, lock)
        finally:
            self._holder_count -= 1


class ReadersAndWriters(Locks):
    def new_lock(self, worker: Worker, timeout: float | None) -> Any:
        lock = ReadWriteLock(worker.client, self.name, ttl=self.ttl)
        return self.draw.choice((lock.read, lock.write))(owner=worker.owner, timeout=timeout)

    async def hold(self, worker: Worker, lock: Any) -> None:
        await worker.use(self.name, lock.guard(), READERS_MAX if isinstance(lock, ReadLock) else 1)


class Candidates(Application):
    """Each worker campaigns, and has done its job when its own observer shows it as the leader."""

    async def run(self, worker: Worker) -> None:
        election = worker.client.election(self.name, ttl=self.ttl)
        leader_key = b""

        async def observe() -> None:
            nonlocal leader_key
            async with contextlib.aclosing(election.observe()) as changes:
                async for leader in changes:
                    leader_key = leader.key

        async def lead() -> None:
            async with election.campaign(worker.owner) as leadership:
                worker.observe(leadership)
                await worker.use(self.name, leadership.guard())
                if leader_key == leadership.key:
                    worker.note_work()

        async with worker.in_background(observe, OUTAGE):
            await worker.keep_calling(lead, Locks.errors)
