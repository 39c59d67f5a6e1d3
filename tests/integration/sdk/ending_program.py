"""A program in which background tasks hold things until it ends: ending_program.py ENDING.

ENDING is a key of `ENDINGS`. `test_endings.py` sets these variables:

    ENDPOINT, NAMESPACE, TRANSPORT   the settings of the clients; each holder has its own client and key prefix
    HOLDERS                          the keys of `HOLDERS` that run, separated by commas
    CLIENT                           "closed" puts each client into an `async with`, and "never closed" does not
    CLEANUP                          with "writes", each cancelled holder writes the key "farewell" under its guard

The clients, the cluster and the signals are real.
"""

import asyncio
import contextlib
import functools
import logging
import os
import signal
import sys

import raftkv
from raftkv import recipes

TTL = 600


async def in_block(manager, work):
    async with manager as hold:
        await work(hold)


async def in_background(task):
    async with task:
        await asyncio.Event().wait()


async def acquired(client, work):
    lock = await client.lock("held", TTL).acquire()
    try:
        await work(lock)
    finally:
        await lock.release()


async def lease(client, work):
    async with client.lease(TTL) as granted:
        await client.put("held", "", lease=granted)
        await work(None)


async def registration(client, work):
    async with recipes.Registry(client, "held").register("shop", "here", ttl=TTL):
        await work(None)


async def queue_item(client, work):
    await recipes.Queue(client, "held").put("item")
    await in_block(recipes.Queue(client, "held").take(ttl=TTL), work)


def sharded(client, work):
    return recipes.ShardedTask(client, "held", 1, lambda _, lock: work(lock), ttl=TTL)


HOLDERS = {
    "lock": lambda client, work: in_block(client.lock("held", TTL), work),
    "acquired lock": acquired,
    "lease": lease,
    "leadership": lambda client, work: in_block(client.election("held", TTL).campaign("me"), work),
    "permit": lambda client, work: in_block(recipes.Semaphore(client, "held", 1, ttl=TTL).permit(), work),
    "write lock": lambda client, work: in_block(recipes.ReadWriteLock(client, "held", TTL).write(), work),
    "registration": registration,
    "queue item": queue_item,
    "leader task": lambda client, work: in_background(recipes.LeaderTask(client, "held", work, ttl=TTL)),
    "awaited leader task": lambda client, work: recipes.LeaderTask(client, "held", work, ttl=TTL).run(),
    "schedule": lambda client, work: in_background(recipes.ScheduledTask(client, "held", work, every=0.2, ttl=TTL)),
    "shard": lambda client, work: in_background(sharded(client, work)),
    "awaited shard": lambda client, work: sharded(client, work).run(),
}
"""The things that a task can hold. Each function takes its thing with `TTL`, and calls `work` while it holds it."""
tasks = []


async def hold(kind, is_holding):
    """Hold one kind of thing until this task is cancelled."""
    options = {"namespace": f"{os.environ['NAMESPACE']}{kind}/", "transport": os.environ["TRANSPORT"]}
    client = raftkv.AsyncClient(os.environ["ENDPOINT"], timeout=60, **options)

    async def work(held):
        is_holding.set()
        try:
            await asyncio.Event().wait()
        finally:
            if os.environ["CLEANUP"] == "writes":
                await asyncio.sleep(0.05)
                await client.put("farewell", "", guards=[held] if held else [])

    async with client if os.environ["CLIENT"] == "closed" else contextlib.nullcontext():
        await HOLDERS[kind](client, work)


async def start(create_task=asyncio.create_task):
    """Start a task for each holder, and wait until all of them hold their things."""
    events = {kind: asyncio.Event() for kind in os.environ["HOLDERS"].split(",")}
    tasks.extend(create_task(hold(*each)) for each in events.items())
    for event in events.values():
        await event.wait()


async def run_until(number):
    """Start the holders, raise the signal `number`, and wait forever."""
    await start()
    asyncio.get_running_loop().call_later(0.01, signal.raise_signal, number)
    await asyncio.Event().wait()


async def cancel(others):
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


def handler_exits():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    asyncio.run(run_until(signal.SIGTERM))


def handler_cancels_all():
    async def shut_down():
        await cancel(asyncio.all_tasks() - {asyncio.current_task()})
        loop.stop()

    # Unlike `asyncio.run`, this loop waits for nothing else.
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.add_signal_handler(signal.SIGTERM, lambda: tasks.append(loop.create_task(shut_down())))
        tasks.append(loop.create_task(run_until(signal.SIGTERM)))
        loop.run_forever()


async def start_eagerly():
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    await start()


def ctrl_c():
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(run_until(signal.SIGINT))


def group_fails():
    async def main():
        async with asyncio.TaskGroup() as group:
            await start(group.create_task)
            raise LookupError

    with contextlib.suppress(ExceptionGroup):
        asyncio.run(main())


def under_uvicorn(number):
    import uvicorn

    async def app(scope, receive, send):
        await receive()
        await start()
        await send({"type": "lifespan.startup.complete"})
        asyncio.get_running_loop().call_later(0.2, signal.raise_signal, number)
        await receive()
        # uvicorn dies of this signal right after the lifespan, and cancels no task.
        if number == signal.SIGTERM:
            await cancel(tasks)
        await send({"type": "lifespan.shutdown.complete"})

    uvicorn.run(app, host="127.0.0.1", port=0, log_level="warning")


async def test_that_leaves_its_tasks_running():
    await start()


def under_pytest():
    import pytest

    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    plugins = ["-ppytest_asyncio.plugin", "-pno:logging", "-pno:cacheprovider"]
    sys.exit(pytest.main([__file__, "-s", "-c", os.devnull, "--noconftest", "--asyncio-mode=auto", *plugins]))


ENDINGS = {
    "main returns": lambda: asyncio.run(start()),
    "main returns, eager tasks": lambda: asyncio.run(start_eagerly()),
    "handler exits": handler_exits,
    "handler cancels all": handler_cancels_all,
    "Ctrl-C": ctrl_c,
    "group fails": group_fails,
    "uvicorn at Ctrl-C": functools.partial(under_uvicorn, signal.SIGINT),
    "uvicorn at SIGTERM": functools.partial(under_uvicorn, signal.SIGTERM),
    "pytest-asyncio": under_pytest,
}

if __name__ == "__main__":
    # A shell's background job would ignore SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # The test fails on any output to stderr, and so on an event that a client's lifecycle does not expect.
    logging.getLogger("raftkv.lifecycle").setLevel(logging.DEBUG)
    logging.getLogger("raftkv.lifecycle").addHandler(logging.StreamHandler())
    ENDINGS[sys.argv[1]]()
