"""One round's callers, and the audit of what they were told against what the cluster holds."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from raftkv import AsyncClient, ConditionFailed, KeyValue, LockLost, OutcomeUnknown, Put, Unavailable, recipes
from raftkv.chaos.workload import CALL_TIMEOUT_S, DATA_PREFIX, Worker
from raftkv.testing.checkers import History

PREFIX = "app/"
"""All that the callers' user may read and write."""
PERMITS = 2
TTL_S = 3.0
PAUSE_S = 1.5  # the average between two turns of an activity, which sets the use of CPU
EXPECTED = (Unavailable, OutcomeUnknown, ConditionFailed, LockLost)
"""What a fault may cause. Any other error is a finding."""


@dataclass
class Writes:
    """Writes of unique values. A value that is in neither collection was refused."""

    acknowledged: dict[str, int] = field(default_factory=dict)  # with the number that the recipe returned, if any
    unknown: set[str] = field(default_factory=set)

    @contextlib.contextmanager
    def attempt(self, value: str) -> Iterator[None]:
        try:
            yield
        except OutcomeUnknown:
            self.unknown.add(value)
            raise

    def audit(self, what: str, stored: Sequence[str]) -> None:
        assert not (twice := [value for value, n in Counter(stored).items() if n > 1]), f"{what} twice: {twice}"
        assert not (lost := self.acknowledged.keys() - set(stored)), f"{what} lost: {lost}"
        assert not (extra := set(stored) - self.acknowledged.keys() - self.unknown), f"{what} despite refusal: {extra}"


@dataclass
class Ledger:
    """What the callers of recipes were told."""

    additions: Writes = field(default_factory=Writes)
    jobs: Writes = field(default_factory=Writes)
    events: Writes = field(default_factory=Writes)
    finished_jobs: list[str] = field(default_factory=list)
    receipts: dict[int, list[str]] = field(default_factory=lambda: defaultdict(list))  # by request
    permits_max: int = 0  # the most that were held at once

    def audit(self, stored: Mapping[str, KeyValue], events: Sequence[str]) -> None:
        """`stored` is from one revision. The rules hold even if a write with an unknown outcome is still to come."""

        def under(prefix: str) -> list[KeyValue]:
            return [item for key, item in stored.items() if key.startswith(prefix)]

        assert self.permits_max <= PERMITS, f"{self.permits_max} permits were held at once"

        numbers = list(self.additions.acknowledged.values())
        total = sum(int(item.value) for item in under("counter/"))
        assert len(set(numbers)) == len(numbers), f"the counter returned a number twice: {sorted(numbers)}"
        assert max(numbers) <= total <= len(numbers) + len(self.additions.unknown), (
            f"the counter is {total} after {self.additions}"
        )

        done = [item.text for item in under("done/") for _ in range(item.version)]
        self.jobs.audit("jobs", done + [item.text for item in under("jobs/.queue/all/item/")])
        assert not (lost := Counter(self.finished_jobs) - Counter(done)), f"results of jobs lost: {lost}"

        self.events.audit("events", events)
        for value, version in self.events.acknowledged.items():
            assert events.index(value) + 1 == version, f"event {value} has moved from version {version}"

        assert not (twice := [item.key for item in under("paid/") if item.version > 1]), f"paid twice: {twice}"
        for request, receipts in self.receipts.items():
            paid = stored.get(f"paid/{request}")
            assert set(receipts) == {paid and paid.text}, f"request {request} has receipts {receipts} for {paid}"


@dataclass
class Round:
    """What the callers of one round share. Each round has its own keys, so that a late write disturbs no other."""

    number: int
    history: History = field(default_factory=History)
    ledger: Ledger = field(default_factory=Ledger)
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    permits: set[recipes.Permit] = field(default_factory=set)
    turns: Counter[str] = field(default_factory=Counter)
    succeeded_since: dict[str, float] = field(default_factory=dict)  # activity -> start of its latest successful turn

    @property
    def prefix(self) -> str:
        return f"{PREFIX}{self.number}/"


class Caller(Worker):
    """Adds recipes to the chaos workload of registers, fenced locks, leases and a watch, and slows it down."""

    def __init__(self, name: str, client: AsyncClient, round: Round, seed: int) -> None:
        own = client.with_options(namespace=round.prefix, timeout=CALL_TIMEOUT_S)
        super().__init__(name, own, round.history, seed)
        self._round, self._ledger = round, round.ledger
        self._queue, self.log = recipes.Queue(own, "jobs"), recipes.EventLog(own, "events")
        self._request = 0
        # One name for all rounds, because a client keeps a lease for each name for minutes.
        shared = own.with_options(namespace=PREFIX)
        once = recipes.once(shared, key="request", name="pay", keep=None, ttl=TTL_S, timeout=CALL_TIMEOUT_S)
        self._pay_once = once(self._pay)

    async def work(self, stop: asyncio.Event) -> None:
        activities = {
            "register calls": self._use_register,
            "register reads": self._read,
            "tallies": self._put_tally,
            "locks": self._hold_lock,
            "leaderships": self._lead,
            "permits": self._hold_permit,
            "counter additions": self._count,
            "queued jobs": self._produce,
            "finished jobs": self._consume,
            "log events": self._append,
            "idempotent requests": self._request_payment,
        }
        async with asyncio.TaskGroup() as tasks:
            for name, turn in activities.items():
                self._round.succeeded_since.setdefault(name, 0.0)
                tasks.create_task(self._repeat(name, turn))
            tasks.create_task(self._repeat("leases", lambda: self._keep_lease(stop)))

    async def _repeat(self, name: str, turn: Callable[[], Awaitable[None]]) -> None:
        round = self._round
        while not round.stop.is_set():
            began = time.monotonic()
            with contextlib.suppress(*EXPECTED):
                await turn()
                round.turns[name] += 1
                if name in round.succeeded_since:  # nobody waits for a lease's turn, which takes seconds
                    round.succeeded_since[name] = max(began, round.succeeded_since[name])
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(round.stop.wait(), self._rng.uniform(0, 2 * PAUSE_S))

    async def _lead(self) -> None:
        async with self._client.election("boss", ttl=TTL_S).campaign(self.name, timeout=CALL_TIMEOUT_S) as leadership:
            self._history.held("boss", leadership, self.name)
            await asyncio.sleep(self._rng.uniform(0, 0.3))
            key, value = f"{DATA_PREFIX}orders", self._new_value()
            with self._history.call("put", key, value, client=self.name, lock="boss", fence=leadership.fence) as call:
                call.answer(await self._client.put(key, value, guards=[leadership.guard()]))
            self._history.held("boss", leadership, self.name)

    async def _hold_permit(self) -> None:
        permits = self._round.permits
        async with recipes.Semaphore(self._client, "pool", PERMITS, TTL_S).permit(timeout=CALL_TIMEOUT_S) as permit:
            permits.add(permit)
            try:
                # A lost permit stays lost, so all that are held during this count were held at its start.
                self._ledger.permits_max = max(self._ledger.permits_max, sum(each.held for each in permits))
                await asyncio.sleep(self._rng.uniform(0, 0.8))
            finally:
                permits.remove(permit)

    async def _count(self) -> None:
        additions = self._ledger.additions
        highest = max(additions.acknowledged.values(), default=0)
        with additions.attempt(value := self._new_value()):
            number = await recipes.Counter(self._client, "counter").add(timeout=CALL_TIMEOUT_S)
        additions.acknowledged[value] = number
        assert number > highest, f"the counter went from {highest} to {number}"

    async def _produce(self) -> None:
        with self._ledger.jobs.attempt(value := self._new_value()):
            await self._queue.put(value)
        self._ledger.jobs.acknowledged[value] = 0

    async def _consume(self) -> None:
        async with self._queue.take(ttl=TTL_S, timeout=1) as job:
            value = job.item.text
            await job.done(Put(f"done/{value}", value))
            self._ledger.finished_jobs.append(value)

    async def _append(self) -> None:
        with self._ledger.events.attempt(value := self._new_value()):
            self._ledger.events.acknowledged[value] = await self.log.append(value)

    async def _request_payment(self) -> None:
        """All callers make the same requests, and each repeats a request until it has a receipt."""
        receipt = await self._pay_once(f"{self._round.number}/paid/{self._request}")
        self._ledger.receipts[self._request].append(receipt)
        self._request += 1

    async def _pay(self, request: str) -> str:
        receipt = self._new_value()
        await asyncio.sleep(self._rng.uniform(0, 0.2))
        recipes.current_attempt().write(Put(request, receipt))
        return receipt
