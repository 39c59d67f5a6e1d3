"""The application of the benchmark `age`: its live keys, and each call that it makes."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
import uuid
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

from bench.kit.commands import Commands
from bench.kit.load import commit_all
from raftkv import AsyncClient, Delete, Get, Key, Put, recipes
from raftkv.bench.callers import share_out
from raftkv.common.lock_keys import contender_key

VALUE = b"v" * 256
KEYS, HOT, ORDERS = "app/keys/", "app/keys/0000000", "app/orders/"
RESULTS = "app/results/"  # has the keys that calls leave behind
TTL_S = 3600  # so that renewals are rare


async def nothing(*_: object) -> None:
    pass


async def pay(order: str) -> str:
    return order


async def enter(block: AbstractAsyncContextManager[Any], use: Callable[[Any], Awaitable[object]] = nothing) -> None:
    async with block as entered:
        await use(entered)


async def drain(items: AsyncIterable[object]) -> None:
    async for _ in items:
        pass


async def first(items: AsyncGenerator[object]) -> None:
    async with contextlib.aclosing(items):
        await anext(items)


async def in_turn(*calls: Awaitable[object]) -> None:
    for call in calls:
        await call


def new_id() -> str:
    return uuid.uuid4().hex


def new_order() -> str:
    return f"{ORDERS}{random.randrange(10**9)}"


class Application:
    """One client and its recipes. What stays open is closed by `stack`."""

    def __init__(self, client: AsyncClient, endpoint: str, stack: contextlib.AsyncExitStack) -> None:
        self.client, self._endpoint, self._stack, self._keys = client, endpoint, stack, 0
        self.commands = stack.enter_context(Commands())
        self.queue = recipes.Queue(client, "app/work")
        self.priority_queue = recipes.PriorityQueue(client, "app/work")
        self.semaphore = recipes.Semaphore(client, "app/pool", 5)
        self.bulkhead = recipes.Bulkhead(client, "app/pool", 5, service="web", share=2)
        self.catalog = recipes.ReadWriteLock(client, "app/catalog")
        self.gate = recipes.Barrier(client, "app/gate")
        self.registry = recipes.Registry(client, "app/services")
        self.saga = recipes.Saga(client, "app/trips", [recipes.Step(nothing)])
        self.log = recipes.EventLog(client, "app/events")
        self.pay = recipes.once(client, key="order", name=f"{RESULTS}pay")(pay)

    async def grow(self, keys: int) -> None:
        """Have this many plain keys, and items, held locks and jobs in proportion. Remove what calls have left."""
        client, before, self._keys = self.client, self._keys, keys
        hold = self._stack.enter_async_context
        await client.delete(RESULTS, prefix=True)
        await commit_all(client, (Put(f"{KEYS}{number:07}", VALUE) for number in range(before, keys)))
        adders: list[tuple[int, Callable[[int], Awaitable[object]]]] = [  # one for so many plain keys
            (10, lambda _: self.queue.put(VALUE)),
            (10, lambda _: self.priority_queue.put(VALUE)),
            (10, lambda number: self.log.append(number)),
            (20, self._leave_locked),
            (100, lambda _: hold(self.registry.register("web", "127.0.0.1:80", ttl=TTL_S))),
            (100, lambda _: self.saga.start(new_id())),
            (100, self._schedule),
        ]
        for each, add in adders:
            await share_out(add, range(before // each, keys // each), 4)
        if not before:
            await client.put("app/settings", "{}")
            self.cache = await hold(recipes.Cache(client, "app/prices", nothing))

    async def _leave_locked(self, number: int) -> None:
        """Have a lock held as if by another process. Its upkeep in this one would be charged to the calls."""
        lease = (await self.client.grant_lease(TTL_S)).id
        await self.client.put(contender_key(f"{ORDERS}{number}".encode(), lease), "holder", lease=lease)

    async def _schedule(self, number: int) -> None:
        """Start a job, and wait until it has run once."""
        name, jobs, ran = f"app/jobs/{number}", recipes.Jobs(self.client), asyncio.Event()

        async def work(_: object) -> None:
            ran.set()

        async with self.client.watch(f"{name}/.schedule/record") as records:
            task = recipes.ScheduledTask(self.client, name, work, cron="0 0 1 1 *", timezone="UTC", ttl=TTL_S)
            await self._stack.enter_async_context(task)
            await anext(records)
        await jobs.run_now(name)
        await ran.wait()

    async def scan_beside_a_writer(self, prefix: str) -> None:
        """The later pages are read from the past, as in a cluster that is in use."""
        async for _ in self.client.pages(prefix):
            await self.client.put(HOT, VALUE)

    async def read_the_past(self) -> None:
        written = await self.client.put(HOT, VALUE)
        await self.client.get(HOT, revision=written.revision - 1)

    async def watch(self, *, is_replay: bool) -> None:
        start = (await self.client.put(HOT, VALUE)).revision if is_replay else 0
        async with self.client.watch("app/", prefix=True, start_revision=start) as events:
            await self.client.put(HOT, VALUE)
            await anext(events)

    async def use_lease(self, lease: Any) -> None:
        await self.client.put(f"{new_order()}/note", VALUE, lease=lease.id)
        await self.client.lease_info(lease.id, keys=True)

    async def hand_over(self) -> None:
        await asyncio.gather(*(enter(self.client.lock("app/locks/stock")) for _ in range(5)))

    async def run_saga(self) -> None:
        state = await self.saga.run(new_id())
        await self.client.delete(f"app/trips/.saga/states/{state.id}")  # as its retention would

    async def read_settings(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            settings = recipes.LiveSettings(self.client, "app/settings", dict)
            stack.push_async_callback(settings.close)
            await settings.get()

    async def command(self, line: str) -> None:
        code, text = await asyncio.to_thread(
            self.commands.call, f"--endpoints={self._endpoint}", "--timeout=10m", *line.split()
        )
        # `doctor` has findings on any cluster of one node.
        assert code == 0 or (line, code) == ("doctor", 1), f"`raftkv {line}` has exited with {code}: {text}"


COMMANDS = {
    "ls": "ls app/",
    "ls-recursive": "ls -r app/",
    "get-prefix": f"get --prefix {KEYS}",
    "get-count": "get --prefix --count-only app/",
    "export": "export app/",
    "locks": "locks",
    "jobs-list": "jobs list",
    "jobs-show": "jobs show app/jobs/0",
    "jobs-check": "jobs check",
    "lease-list": "lease list",
    "quota-list": "quota list",
    "status": "status",
    "health": "health",
    "doctor": "doctor",
}
CALLS: dict[str, Callable[[Application], Awaitable[object]]] = {
    "idle-100-ms": lambda app: asyncio.sleep(0.1),
    "get": lambda app: app.client.get(HOT),
    "get-missing": lambda app: app.client.get(new_order()),
    "get-many": lambda app: app.client.get_many([f"{KEYS}{number:07}" for number in range(20)]),
    "get-past": Application.read_the_past,
    "history": lambda app: in_turn(
        app.client.put(key := new_order(), VALUE), app.client.delete(key), app.client.history(key)
    ),
    "put": lambda app: app.client.put(HOT, VALUE),
    "put-and-delete": lambda app: in_turn(app.client.put(key := new_order(), VALUE), app.client.delete(key)),
    "update": lambda app: app.client.update(HOT, lambda _: VALUE),
    "delete-prefix": lambda app: in_turn(
        app.client.put("app/locks/stock/note", VALUE), app.client.delete("app/locks/", prefix=True)
    ),
    "txn-swap": lambda app: app.client.txn().when(Key(HOT).version > 0).then(Put(HOT, VALUE)).commit(),
    "txn-compare-prefix": lambda app: (
        app.client.txn().when(Key(ORDERS, prefix=True).version > 0).then(Put(HOT, VALUE)).commit()
    ),
    "txn-list": lambda app: app.client.txn().then(Delete(new_order()), Get(ORDERS, prefix=True)).commit(),
    "range": lambda app: app.client.range(KEYS, prefix=True),
    "range-of-locks": lambda app: app.client.range(ORDERS, prefix=True),
    "range-first": lambda app: app.client.range("app/work/", prefix=True, limit=1),
    "range-last": lambda app: app.client.range(ORDERS, prefix=True, limit=1, sort="-key"),
    "range-newest": lambda app: app.client.range(ORDERS, prefix=True, limit=10, sort="-mod"),
    "range-keys": lambda app: app.client.range("app/", prefix=True, keys_only=True),
    "range-count": lambda app: app.client.range("app/", prefix=True, count_only=True),
    "scan": lambda app: drain(app.client.scan("")),
    "scan-beside-a-writer": lambda app: app.scan_beside_a_writer(""),
    "watch": lambda app: app.watch(is_replay=False),
    "watch-replay": lambda app: app.watch(is_replay=True),
    "lease": lambda app: enter(app.client.lease(60), app.use_lease),
    "leases": lambda app: app.client.leases(),
    "quota": lambda app: in_turn(app.client.quotas.set(ORDERS, max_keys=10**7), app.client.quotas.delete(ORDERS)),
    "status": lambda app: app.client.cluster.status(),
    "lock-one-name": lambda app: enter(app.client.lock("app/locks/stock")),
    "lock-new-name": lambda app: enter(app.client.lock(new_order())),
    "lock-id-in-the-middle": lambda app: enter(app.client.lock(f"{new_order()}/pay")),
    "lock-five-callers": Application.hand_over,
    "election": lambda app: enter(
        (election := app.client.election("app/leader")).campaign(), lambda _: election.leader()
    ),
    "queue-take": lambda app: in_turn(app.queue.put(VALUE), enter(app.queue.take())),
    "queue-get": lambda app: in_turn(app.queue.put(VALUE), app.queue.get()),
    "queue-size": lambda app: app.queue.size(),
    "priority-queue": lambda app: in_turn(app.priority_queue.put(VALUE), enter(app.priority_queue.take())),
    "semaphore": lambda app: enter(app.semaphore.permit(), lambda _: app.semaphore.holders()),
    "bulkhead": lambda app: enter(app.bulkhead.permit()),
    "read-lock": lambda app: enter(app.catalog.read()),
    "write-lock": lambda app: enter(app.catalog.write()),
    "barrier": lambda app: in_turn(app.gate.close(), app.gate.open(), app.gate.wait()),
    "double-barrier": lambda app: enter(recipes.DoubleBarrier(app.client, "app/phase", 1)),
    "counter": lambda app: recipes.Counter(app.client, "app/visits").add(),
    "rate-limit": lambda app: recipes.RateLimit(app.client, "app/api", 10**6).acquire(),
    "ids": lambda app: enter(recipes.Ids(app.client, f"{RESULTS}ids"), recipes.Ids.next),
    "register": lambda app: enter(app.registry.register("web", "127.0.0.1:80")),
    "registry-instances": lambda app: app.registry.instances("web"),
    "registry-services": lambda app: app.registry.services(),
    "follow": lambda app: first(recipes.follow(app.client, KEYS)),
    "live-settings": Application.read_settings,
    "key-cache": lambda app: enter(recipes.KeyCache(app.client, KEYS), lambda cache: cache.get(HOT)),
    "cache-change": lambda app: enter(app.cache.changing("tea")),
    "cache-start": lambda app: enter(recipes.Cache(app.client, "app/prices", nothing), lambda cache: cache.get("tea")),
    "jobs-list": lambda app: recipes.Jobs(app.client).list(),
    "jobs-get": lambda app: recipes.Jobs(app.client).get("app/jobs/0"),
    "saga": Application.run_saga,
    "saga-states": lambda app: drain(app.saga.states()),
    "event-log-read": lambda app: drain(app.log.read()),
    **{f"raftkv-{name}": functools.partial(Application.command, line=line) for name, line in COMMANDS.items()},
    # These come last, because they leave keys that the listings would return.
    "event-log-append": lambda app: recipes.EventLog(app.client, f"{RESULTS}events").append("paid"),
    "once": lambda app: app.pay(new_id()),
}
