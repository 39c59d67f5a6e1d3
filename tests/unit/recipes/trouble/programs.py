"""One small program for each recipe that works in the background, or that waits for the cluster without a limit.

A program gets a client and the function `worked`, which it calls whenever the recipe has done a piece of work. All its
keys begin with `app/`. A recipe that waits for input also has a *feed*, which another client calls every few seconds.
"""

import asyncio
import contextlib
import itertools
from typing import Any, NamedTuple

from raftkv import Json, RaftkvError
from raftkv.recipes import (
    Cache,
    CircuitBreaker,
    EventLog,
    JobGroup,
    JobPlan,
    KeyCache,
    LeaderTask,
    LiveSettings,
    PriorityQueue,
    Queue,
    RateLimit,
    Registry,
    Saga,
    ScheduledTask,
    ShardedTask,
    Step,
    follow,
    share_breaker,
)

STEP_S = 5


class Program(NamedTuple):
    recipe: str
    run: Any
    feed: Any = None


PROGRAMS: dict[str, Program] = {}


def program(name, feed=None):
    """Add a row to the table. `name` begins with the name of the recipe."""

    def add(run):
        PROGRAMS[name] = Program(name.replace(".", " ").split()[0], run, feed)
        return run

    return add


async def steps():
    """Yield a growing number every `STEP_S` seconds."""
    for number in itertools.count(1):
        yield number
        await asyncio.sleep(STEP_S)


def writer(client, worked):
    """Return the work of a task, which keeps writing new keys."""
    numbers = itertools.count()

    async def write(*_):
        while True:
            await client.put(f"app/written/{next(numbers)}", "value")
            worked()
            await asyncio.sleep(STEP_S)

    return write


def scheduled_task(client, worked):
    async def job(run):
        worked()

    return ScheduledTask(client, "app/job", job, every=STEP_S)


def add_task(name, make_task):
    @program(f"{name} in a block")
    async def in_a_block(client, worked):
        async with make_task(client, worked):
            await asyncio.Event().wait()

    @program(f"{name}.run")
    async def run(client, worked):
        await make_task(client, worked).run()


add_task("LeaderTask", lambda client, worked: LeaderTask(client, "app/job", writer(client, worked)))
add_task("ScheduledTask", scheduled_task)
add_task("ShardedTask", lambda client, worked: ShardedTask(client, "app/job", 1, writer(client, worked)))


@program("JobGroup")
async def job_group(client, worked):
    async with JobGroup(client, "app/group") as group:
        async for number in steps():
            if (states := await group.states()) is not None:
                group.publish({"job": JobPlan("often")})
                with contextlib.suppress(RaftkvError):
                    if await group.claim("job", states["job"].mod_revision if states else 0, "x" * number):
                        worked()


def orders(client, worked=None):
    async def charge(step):
        await asyncio.sleep(2 * STEP_S)
        worked()

    return Saga(client, "app/orders", [Step(charge)])


def start_order(client, number):
    return orders(client).start(number)


@program("Saga.work", start_order)
async def saga(client, worked):
    """The worker is slower than the feed, so sagas are waiting when the trouble begins."""
    await orders(client, worked).work(concurrency=1)


@program("Saga.work that is idle")
async def idle_saga(client, worked):
    """No saga is started. The worker counts as working for as long as it has not ended."""
    working = asyncio.create_task(orders(client).work())
    try:
        while not (await asyncio.wait([working], timeout=STEP_S))[0]:
            worked()
    finally:
        working.cancel()
        await working


@program("Queue.take", feed=lambda client, number: Queue(client, "app/mails").put("mail"))
async def slow_consumer(client, worked):
    """The consumer is slower than the feed, so items are waiting when the trouble begins."""
    queue = Queue(client, "app/mails")
    while True:
        async with queue.take():
            await asyncio.sleep(STEP_S + 3)
            worked()


@program("Queue.work", feed=lambda client, number: Queue(client, "app/mails").put("mail"))
async def slow_worker(client, worked):
    async def send(mail):
        await asyncio.sleep(STEP_S + 3)
        worked()

    await Queue(client, "app/mails").work(send)


@program("Queue.work that is idle", feed=lambda client, number: Queue(client, "app/mails").put("mail"))
async def idle_worker(client, worked):
    await Queue(client, "app/mails").work(lambda mail: worked())


@program("PriorityQueue.get", feed=lambda client, number: PriorityQueue(client, "app/mails").put("mail", priority=1))
async def waiting_consumer(client, worked):
    queue = PriorityQueue(client, "app/mails")
    while await queue.get():
        worked()


@program("Registration")
async def registration(client, worked):
    async with Registry(client, "app/services").register("billing", "here", id="1") as instance:
        async for _ in steps():
            if instance.registered.is_set():
                worked()


async def register_briefly(client, number):
    async with Registry(client, "app/services").register("billing", "here"):
        pass


@program("Registry.follow", register_briefly)
async def registry(client, worked):
    async for _ in Registry(client, "app/services").follow("billing"):
        worked()


def change_limits(client, number):
    return client.put_json("app/limits", {"name": "x" * number})


@program("follow", change_limits)
async def follower(client, worked):
    async for _ in follow(client, "app/limits"):
        worked()


@program("EventLog.subscribe", feed=lambda client, number: EventLog(client, "app/events", codec=Json()).append(number))
async def subscriber(client, worked):
    async for _ in EventLog(client, "app/events", codec=Json()).subscribe():
        worked()


async def count_changes(read, worked):
    seen = None
    async for _ in steps():
        with contextlib.suppress(RaftkvError, TimeoutError):
            if seen != (seen := await read()):
                worked()


@program("LiveSettings", change_limits)
async def live_settings(client, worked):
    await count_changes(LiveSettings(client, "app/limits", dict, fallback={}).get, worked)


@program("KeyCache", change_limits)
async def key_cache(client, worked):
    async with KeyCache(client, "app/") as cache:
        await count_changes(lambda: cache.get("app/limits"), worked)


async def write_behind(cache, worked):
    """Buffer a write at each step. It counts as work if the buffer has been flushed since the last step."""
    async with cache:
        async for number in steps():
            if not cache.stats().pending_writes:
                worked()
            await cache.put("app/visits", "x" * number)


@program("KeyCache with write_behind")
async def buffered_key_cache(client, worked):
    await write_behind(KeyCache(client, "app/", write_behind=1), worked)


@program("Cache with write_behind")
async def buffered_cache(client, worked):
    async def use_database(*_):
        pass

    await write_behind(Cache(client, "app/users", use_database, store=use_database, write_behind=1), worked)


@program("share_breaker", feed=lambda client, number: client.put("app/api/.breaker/open", "x" * number))
async def listening_breaker(client, worked):
    """Another process opens its breaker at each step, and this process follows."""
    async with share_breaker(client, CircuitBreaker("app/api")) as breaker:
        async for _ in steps():
            if breaker.retry_after():
                worked()
                breaker.allow_trials()


@program("share_breaker that opens")
async def opening_breaker(client, worked):
    """This process opens its breaker at each step. That counts as work if the shared key has changed."""

    async def open_and_read():
        breaker.allow_trials()
        breaker.trip()
        await asyncio.sleep(1)
        return await client.get("app/api/.breaker/open")

    async with share_breaker(client, CircuitBreaker("app/api")) as breaker:
        await count_changes(open_and_read, worked)


@program("RateLimit")
async def rate_limit(client, worked):
    limit = RateLimit(client, "app/api", 100)
    async for _ in steps():
        if await limit.allow():
            worked()
