"""Workers that keep a copy of something in the cluster: the registry, live settings and watches."""

from __future__ import annotations

import asyncio
import contextlib
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv import AsyncClient, Branches, Compacted, Delete, Key, LockLost, Put
from raftkv.recipes import FollowedKeys, LiveSettings, Registry, follow
from tests.soak.applications.refusals import Refusal
from tests.soak.applications.worker import OUTAGE, Application, Worker

if TYPE_CHECKING:
    from tests.soak.applications.process import Process
    from tests.soak.applications.world import ApplicationSimulation

POLL_S = 0.5


class Services(Application):
    """Each worker registers itself, and follows the list of all instances."""

    errors = (*OUTAGE, LockLost)
    # `follow` logs the outage too, which must not hide the silence of the registration.
    outage_words = "cannot re-register"

    async def run(self, worker: Worker) -> None:
        registry = Registry(worker.client)
        listed: set[str] = set()

        async def keep_listing() -> None:
            nonlocal listed
            async with contextlib.aclosing(registry.follow(self.name)) as lists:
                async for instances in lists:
                    listed = {each.id for each in instances}

        async with (
            registry.register(self.name, worker.process.name, ttl=self.ttl) as registration,
            worker.in_background(keep_listing, OUTAGE),
        ):
            while True:
                await asyncio.sleep(POLL_S)
                stored = self.ledger.items(f"services/.registry/{self.name}/").keys()
                if registration.instance.id in stored and listed == stored:
                    worker.note_work()

    def held_up_by(self, refusal: Refusal, workers: list[Worker], newcomer: Process) -> list[list[Worker]]:
        # A registration that exists needs no more space.
        return [[each] for each in workers if refusal is not Refusal.FULL or each.process is newcomer]


@dataclass
class Version:
    number: int = 0


class View(Application):
    """Another process counts a number up, and each worker must keep seeing its new values."""

    errors = OUTAGE

    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        self.key = f"{name}/version"
        # This key exists only while the number is odd, so that a missed deletion shows.
        self.odd_key = f"{name}/odd"
        self.written_at = {0: -math.inf}
        """For each value, a time that is before its write and after the write of the previous value."""

    async def feed(self, client: AsyncClient) -> None:
        item = self.ledger.item(self.key)
        number = 1 + (item.version if item else 0)
        self.written_at[number] = self.world.now
        # The comparison keeps a write with an unknown outcome from taking effect after a later write.
        put = Put(self.key, f'{{"number": {number}}}')
        mark = Put(self.odd_key, "") if number % 2 else Delete(self.odd_key)
        await client.commit(Branches(when=(Key(self.key).version == number - 1,), then=(put, mark)))

    def held_up_by(self, refusal: Refusal, workers: list[Worker], newcomer: Process) -> list[list[Worker]]:
        return [[each] for each in workers if refusal is Refusal.NO_ACCESS]

    def see(self, worker: Worker, number: int, previous: int) -> int:
        self.require(number >= previous, f"{worker.name} saw the value {number} after {previous}")
        worker.note_work(at=self.written_at[number])
        return number


class Settings(View):
    async def run(self, worker: Worker) -> None:
        settings = LiveSettings(worker.client, self.key, Version, fallback=self.draw.choice((None, Version())))
        number = 0
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(settings.close)
            while True:
                number = self.see(worker, (await settings.get()).number, number)
                if settings.error is None and not worker.may_be_silent:
                    # web.md: "During an outage, the last settings stay in effect."
                    stack.enter_context(worker.waiting_out_outages())
                    stack.enter_context(worker.surviving_denials())
                await asyncio.sleep(POLL_S)


class Watcher(View):
    errors = (*OUTAGE, Compacted)

    async def run(self, worker: Worker) -> None:
        async with worker.client.watch(self.key) as watch:
            # Every write that begins from now on must be reported.
            next_max = max(self.written_at) + 1
            number = 0
            # watches.md: "An open watch waits out an outage of any length, and reports no error meanwhile."
            with worker.waiting_out_outages():
                async for event in watch:
                    self.require(number < event.item.version <= next_max, f"{event.item.version} follows {number}")
                    number = self.see(worker, event.item.version, number)
                    next_max = number + 1
        self.require(worker.is_stopping, "a watch has ended")


class Follower(View):
    async def run(self, worker: Worker) -> None:
        async with contextlib.aclosing(follow(worker.client, f"{self.name}/")) as states:
            number = self._see_state(worker, await anext(states), 0)
            # The reference: "After that read, `follow` waits indefinitely for the cluster."
            with worker.waiting_out_outages():
                async for state in states:
                    number = self._see_state(worker, state, number)
        self.require(worker.is_stopping, "`follow` has ended")

    def _see_state(self, worker: Worker, state: FollowedKeys, previous: int) -> int:
        item = state.get(self.key)
        number = item.version if item else 0
        self.require((state.get(self.odd_key) is not None) == number % 2, f"{[*state.items]} do not go with {number}")
        return self.see(worker, number, previous)
