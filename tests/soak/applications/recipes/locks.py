"""Workers that take a lock, a permit, a read-write lock or a leadership again and again."""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Any

from raftkv import KeyValue, LockLost, LockTimeout
from raftkv.recipes import ReadLock, ReadWriteLock, Semaphore
from tests.soak.applications.worker import OUTAGE, Application, Worker

if TYPE_CHECKING:
    from tests.soak.applications.world import ApplicationSimulation

READERS_MAX = 1000
SEGMENTS = ("b", "7cad", "order/12")
"""What nested names add to a name. The keys sort among those of any contender, among the SDK's, and after both."""
NESTED_OWNER = "a nested holder"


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
        with worker.leaving_a_task(lock):
            await worker.use(self.name, [lock.guard()], self.holders_max, self.longest_s)


class Crowd(Locks):
    """So many waiters for one lock that they can fill a connection to the proxy."""

    workers_per_process = 10
    longest_s = 0.5

    def new_lock(self, worker: Worker, timeout: float | None) -> Any:
        return super().new_lock(worker, timeout=None)


class Permits(Locks):
    workers_per_process = 3
    has_guarding_blocks = False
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
        with worker.leaving_a_task(lock):
            await worker.use(self.name, [lock.guard()], READERS_MAX if isinstance(lock, ReadLock) else 1)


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
                with worker.leaving_a_task(leadership):
                    await worker.use(self.name, [leadership.guard()])
                if leader_key == leadership.key:
                    worker.note_work()

        async with worker.in_background(observe, OUTAGE):
            await worker.keep_calling(lead, Locks.errors)


class Nested(Application):
    """Each worker holds a nested name, such as `a/b`, while it waits for the outer name `a` and works under both.

    If the outer name waited for a nested one, each worker would wait for itself, and the application would not recover.
    """

    errors = (*OUTAGE, LockLost)

    def nested_name(self) -> str:
        return f"{self.name}/{self.draw.choice(SEGMENTS)}"

    async def hold_both(self, worker: Worker, nested: Any, outer: Any) -> None:
        """Enter the block of `outer` inside the open block of `nested`, and work in it."""
        worker.observe(nested)
        try:
            async with outer:
                worker.observe(outer)
                with worker.leaving_a_task(outer, nested):
                    await worker.use(self.name, [outer.guard(), nested.guard()])
                worker.note_work()
        except LockTimeout as error:
            self.require(NESTED_OWNER not in str(error), f"the timeout names {NESTED_OWNER}: {error}")

    def check_holder(self, holder: KeyValue | None) -> None:
        """Require that the SDK has not named the holder of a nested name as that of the outer name."""
        self.require(holder is None or holder.text != NESTED_OWNER, f"the SDK names {NESTED_OWNER}: {holder}")


class NestedLocks(Nested):
    async def run(self, worker: Worker) -> None:
        # A caller that does not wait takes another path through the SDK.
        timeout = self.draw.choice((None, None, self.ttl, 0))
        async with worker.client.lock(self.nested_name(), ttl=self.ttl, owner=NESTED_OWNER) as nested:
            outer = worker.client.lock(self.name, ttl=self.ttl, owner=worker.owner, timeout=timeout)
            self.check_holder(await outer.holder())
            await self.hold_both(worker, nested, outer)


class NestedCandidates(Nested):
    async def run(self, worker: Worker) -> None:
        election = worker.client.election(self.name, ttl=self.ttl)

        async def observe() -> None:
            async with contextlib.aclosing(election.observe()) as changes:
                async for leader in changes:
                    self.check_holder(leader)

        async def lead() -> None:
            async with worker.client.election(self.nested_name(), ttl=self.ttl).campaign(NESTED_OWNER) as nested:
                self.check_holder(await election.leader())
                await self.hold_both(worker, nested, election.campaign(worker.owner))

        async with worker.in_background(observe, OUTAGE):
            await worker.keep_calling(lead, self.errors)
