"""Recipes at a steady rate."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from random import Random

from raftkv import AsyncClient, RaftkvError, recipes
from tests.soak.year.calendar import QUOTA_BYTES, WEEK_DAYS, Calendar
from tests.soak.year.judge import Judge

TURNS_PER_DAY = 3
"""Of each activity. All take their turns together, so that the nodes sleep in between and need little CPU."""
TURN_S = 30.0
"""A turn that takes longer counts as refused."""
RECORD_OVERHEAD_BYTES = 700
"""About what a finished saga stores besides its data."""
DOCUMENT_BYTES = QUOTA_BYTES // 200
"""Overwritten in each turn, so that a year's history is several times the quota."""
DELAY_DAYS = 2


async def _reserve(step: recipes.StepAttempt) -> str:
    return step.saga_id


class Workload:
    def __init__(self, client: AsyncClient, calendar: Calendar, judge: Judge, random: Random) -> None:
        self._client, self._calendar, self._judge, self._random = client, calendar, judge, random
        self._week_s = WEEK_DAYS * calendar.day_s
        steps = [recipes.Step(_reserve)]
        self._invoices = recipes.Saga(client, "invoices", steps)  # without `keep`, as by default
        self._orders = recipes.Saga(client, "orders", steps, keep=self._week_s)
        self._jobs, self._reminders = recipes.Queue(client, "jobs"), recipes.Queue(client, "reminders")
        self._pay = recipes.once(client, key="request", name="pay", keep=calendar.day_s)(self._receipt)
        self._invoice_bytes = int(QUOTA_BYTES / (calendar.full_day * TURNS_PER_DAY))
        self.turns = 0

    def activities(self) -> list[Awaitable[None]]:
        turns = (self._invoice, self._order, self._job, self._remind, self._payment, self._edit, self._log_in)
        return [*map(self._repeat, turns), self._watch_quiet_key()]

    async def _repeat(self, turn: Callable[[int], Awaitable[None]]) -> None:
        """A turn that has failed is repeated with the same number. A backlog is worked off at twice the rate."""
        calendar = self._calendar
        for number in itertools.count():
            await calendar.until(number / TURNS_PER_DAY)
            while not await self._attempt(turn, number):
                await calendar.wait(1 / TURNS_PER_DAY)
            self.turns += 1
            self._judge.counts["turns"] += 1
            await calendar.wait(0.4 / TURNS_PER_DAY)

    async def _attempt(self, turn: Callable[[int], Awaitable[None]], number: int) -> bool:
        began = self._calendar.today
        try:
            async with asyncio.timeout(TURN_S):
                await turn(number)
        except (RaftkvError, TimeoutError) as error:
            self._judge.on_refusal(began, self._calendar.today, turn.__name__, error)
            return False
        return True

    def _text(self, size: int) -> str:
        return self._random.randbytes(size // 2).hex()

    async def _invoice(self, number: int) -> None:
        await self._invoices.run(str(number), self._text(self._invoice_bytes - RECORD_OVERHEAD_BYTES))
        self._judge.live_bytes += self._invoice_bytes

    async def _order(self, number: int) -> None:
        await self._orders.run(str(number), self._text(1000))

    async def _job(self, number: int) -> None:
        await self._jobs.put(self._text(1000))
        async with self._jobs.take() as job:
            await job.done()

    async def _remind(self, number: int) -> None:
        delay_s = DELAY_DAYS * self._calendar.day_s
        await self._reminders.put(repr(time.monotonic() + delay_s), delay=delay_s)
        while await self._reminders.size() > 2 * DELAY_DAYS * TURNS_PER_DAY:
            item = await self._reminders.get()
            if (early_s := float(item.text) - time.monotonic()) > 0:
                self._judge.find("early reminder", self._calendar.today, f"it came {early_s:.2f} s before its time")

    async def _payment(self, number: int) -> None:
        await self._pay(str(number))

    async def _receipt(self, request: str) -> str:
        return self._text(200)

    async def _edit(self, number: int) -> None:
        async with self._client.lock("editor") as lock:
            await self._client.put("document", self._random.randbytes(DOCUMENT_BYTES), guards=[lock.guard()])

    async def _log_in(self, number: int) -> None:
        await self._client.put(f"logins/{number}", self._text(200), ttl=self._calendar.day_s)

    async def _watch_quiet_key(self) -> None:
        while True:
            began = self._calendar.today
            try:
                async with self._client.watch("settings") as watch:
                    async for _ in watch:
                        pass
            except RaftkvError as error:
                if len(self._judge.lacking(self._calendar.today, self._calendar.today)) < 2:
                    self._judge.find("ended watch", self._calendar.today, f"that of day {began:.1f}, with {error!r}")
                await self._calendar.wait(1)
