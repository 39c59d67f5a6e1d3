"""The process that calls one system of the benchmark `peers`, and each system's usual Python client."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from typing import Any, NamedTuple

from bench.kit.driver import TIMEOUT_S, TTL_S, VALUE_BYTES, Driver, serve
from bench.kit.peer_recipes import BACKLOG, PERMITS, Hold, QueueCalls, Recipes, Turns, contend, make_step, new_item
from raftkv import AsyncClient, Client
from raftkv.bench.callers import Measurement
from raftkv.bench.keyspace import KEYS_MAX, Keyspace
from raftkv.recipes.blocking import Counter, Queue, Semaphore

Stack = contextlib.AsyncExitStack
LOCK = "/lock"
ATTEMPT_S = 0.3  # a write that a dead leader has taken may never be answered
RETRY_PAUSE_S = 0.005
AROUND_KILL_S = 0.5  # how long the caller writes before a kill, and at least after it


class PeerDriver(Driver):
    script = __file__


class Calls(NamedTuple):
    """What a client can do. Keys begin with a slash and contain no other, because ZooKeeper's are paths."""

    async_put: Callable[[str, bytes], Awaitable[object]] | None = None
    put: Callable[[str, bytes], object] | None = None
    get: Callable[[str], bytes] | None = None
    async_lock: Callable[[str], contextlib.AbstractAsyncContextManager[object]] | None = None
    """Without it, concurrent callers use `lock` in threads."""
    lock: Callable[[str], contextlib.AbstractContextManager[object]] | None = None
    keys: Callable[[], list[str]] | None = None
    status: Callable[[], object] | None = None
    recipes: Recipes = Recipes()


async def called_back(start: Callable[[Callable[[object], None]], object]) -> None:
    """Wait for a client that answers in its own thread. `start` gets a function to call with the error, if any."""
    loop = asyncio.get_running_loop()
    answer = loop.create_future()
    start(lambda error: loop.call_soon_threadsafe(lambda: answer.done() or answer.set_result(error)))
    if error := await answer:
        raise RuntimeError(repr(error))


def reused(lock: contextlib.AbstractContextManager[object]) -> Hold:
    """Acquire one object again and again, because a new one would first spend requests on its paths."""
    return lambda: lock


async def raftkv(stack: Stack, endpoints: list[str]) -> Calls:
    client = stack.enter_context(Client(endpoints, timeout=TIMEOUT_S))

    def queue(name: str) -> QueueCalls:
        items = Queue(client, name)

        def take_and_finish() -> bytes:
            with items.take() as claim:
                return claim.item.value

        return QueueCalls(items.put, take_and_finish)

    return Calls(
        put=client.put,
        get=lambda key: client.get(key).value,
        lock=lambda name: client.lock(name, TTL_S),
        keys=lambda: [item.key.decode() for item in client.scan("/")],
        recipes=Recipes(
            # The threads share one object, as the manual advises.
            counter=cache(lambda name: Counter(client, name).add),
            queue=queue,
            semaphore=lambda name: Semaphore(client, name, PERMITS).permit,
            mutex=lambda name: partial(client.lock, name),
        ),
    )


async def async_raftkv(stack: Stack, endpoints: list[str]) -> Calls:
    client = await stack.enter_async_context(AsyncClient(endpoints, timeout=TIMEOUT_S))
    return Calls(client.put, async_lock=lambda name: client.lock(name, TTL_S))


async def etcd(stack: Stack, endpoints: list[str]) -> Calls:
    import pyetcd

    unlimited = [("grpc.max_receive_message_length", -1)]
    client = stack.enter_context(pyetcd.client(*endpoints[0].split(":"), timeout=TIMEOUT_S, grpc_options=unlimited))
    return Calls(
        put=client.put,
        get=lambda key: client.get(key)[0],
        lock=lambda name: client.lock(name, TTL_S),
        keys=lambda: [about.key.decode() for _, about in client.get_prefix("/", keys_only=True)],
        recipes=Recipes(mutex=lambda name: partial(client.lock, name, TTL_S)),
    )


async def async_etcd(stack: Stack, endpoints: list[str]) -> Calls:
    import aetcd

    host, port = endpoints[0].rsplit(":", 1)
    client = await stack.enter_async_context(aetcd.Client(host, int(port)))
    return Calls(
        lambda key, value: client.put(key.encode(), value), async_lock=lambda name: client.lock(name.encode(), TTL_S)
    )


async def zookeeper(stack: Stack, endpoints: list[str]) -> Calls:
    from kazoo.client import KazooClient

    client = KazooClient(endpoints, randomize_hosts=False)
    client.start(TIMEOUT_S)
    stack.callback(client.close)
    stack.callback(client.stop)

    def counter(name: str) -> Callable[[], int]:
        shared = client.Counter(name)
        return lambda: (shared + 1).post_value

    def queue(name: str) -> QueueCalls:
        items = client.LockingQueue(name)

        def take_and_finish() -> bytes:
            item = items.get()
            assert items.consume()
            return item

        return QueueCalls(items.put, take_and_finish)

    return Calls(
        async_put=lambda key, value: called_back(
            lambda done: client.create_async(key, value).rawlink(lambda result: done(result.exception))
        ),
        put=client.create,
        get=lambda key: client.get(key)[0],
        lock=client.Lock,
        keys=lambda: [f"/{name}" for name in client.get_children("/")],
        recipes=Recipes(
            counter=counter,
            queue=queue,
            semaphore=lambda name: reused(client.Semaphore(name, max_leases=PERMITS)),
            mutex=lambda name: reused(client.Lock(name)),
        ),
    )


async def valkey(stack: Stack, endpoints: list[str]) -> Calls:
    import valkey.asyncio

    url = f"valkey://{endpoints[0]}"
    client = stack.enter_context(valkey.from_url(url))
    async_client = await stack.enter_async_context(valkey.asyncio.from_url(url))
    return Calls(
        async_put=async_client.set,
        put=client.set,
        get=client.get,
        async_lock=lambda name: async_client.lock(name, TTL_S),
        lock=lambda name: client.lock(name, TTL_S),
        keys=lambda: [key.decode() for key in client.keys("*")],
        recipes=Recipes(
            counter=lambda name: partial(client.incr, name), mutex=lambda name: partial(client.lock, name, TTL_S)
        ),
    )


async def pysyncobj(stack: Stack, endpoints: list[str], files: str, batches: bool) -> Calls:
    """PySyncObj is a library, so this process becomes the node at the first endpoint."""
    from pysyncobj import SyncObj, SyncObjConf
    from pysyncobj.batteries import ReplCounter, ReplDict, ReplLockManager

    data, locks, counter = ReplDict(), ReplLockManager(TTL_S), ReplCounter()
    settings = SyncObjConf(journalFile=f"{files}.journal", fullDumpFile=f"{files}.dump", appendEntriesUseBatch=batches)
    node = SyncObj(endpoints[0], endpoints[1:], settings, consumers=[data, locks, counter])

    @contextlib.contextmanager
    def lock(name: str) -> Any:
        assert locks.tryAcquire(name, sync=True, timeout=TIMEOUT_S)
        yield
        locks.release(name, sync=True, timeout=TIMEOUT_S)

    def status() -> object:
        leader = node.getStatus()["leader"]
        is_current = node.isReady() and node.raftLastApplied == node.raftCommitIndex
        return {
            "leader": leader.id if leader and is_current else None,
            "connections": sum(map(node.isNodeConnected, node.otherNodes)),
        }

    return Calls(
        async_put=lambda key, value: called_back(
            lambda done: data.set(key, value, callback=lambda _, error: done(error))
        ),
        put=lambda key, value: data.set(key, value, sync=True, timeout=TIMEOUT_S),
        get=data.get,
        lock=lock,
        keys=lambda: list(data.keys()),
        status=status,
        # Its lock cannot wait, and its queue has no claims.
        recipes=Recipes(counter=lambda _: partial(counter.inc, sync=True, timeout=TIMEOUT_S)),
    )


CLIENTS = {each.__name__: each for each in (raftkv, async_raftkv, etcd, async_etcd, zookeeper, valkey, pysyncobj)}


class Caller:
    """What the process does. A round returns its figure, its errors and the keys of its acknowledged puts."""

    def __init__(self) -> None:
        self._stack, self._keyspace = Stack(), Keyspace("/", KEYS_MAX, VALUE_BYTES)
        self._acknowledged: list[str] = []

    async def connect(self, client: str, *arguments: Any) -> None:
        await self._stack.aclose()
        self._calls: Calls = await CLIENTS[client](self._stack, *arguments)

    async def status(self) -> object:
        return self._calls.status()

    async def keys(self) -> list[str]:
        """All keys. A write comes first, because some systems may otherwise read from the past."""
        await self._surely(self._put)
        return self._calls.keys()

    async def rate(self, work: str, callers: int, seconds: float) -> dict[str, Any]:
        """Operations per second."""
        if work == "read":
            await self._surely(self._put)
        concurrent = {"puts": self._async_put, "locks": self._new_lock}
        operation = (concurrent | {"put": self._put, "read": self._read, "lock": self._lock})[work]
        with ThreadPoolExecutor(callers) as self._threads:
            calls = await self._surely(operation, callers, seconds)
        return self._result(calls.per_second, calls.failed)

    async def has_recipe(self, recipe: str) -> bool:
        return getattr(self._calls.recipes, recipe) is not None

    async def fill_queue(self, name: str) -> None:
        queue = self._calls.recipes.queue(name)
        for _ in range(BACKLOG):
            queue.put(new_item())

    async def prepare(self, recipe: str, name: str, threads: int, hold_s: float) -> None:
        """Make the steps that `contend` repeats. A lock or a permit is held for `hold_s`."""
        self._steps = [make_step(self._calls.recipes, recipe, name, hold_s) for _ in range(threads)]

    async def contend(self, seconds: float) -> list[Turns]:
        return contend(self._steps, seconds)

    async def gap(self, leader_pid: int) -> dict[str, Any]:
        """Kill the leader while one caller writes. The figure is the longest time in ms between acknowledgements."""
        await self._surely(self._async_put)
        times, errors = [time.monotonic()], 0
        asyncio.get_running_loop().call_later(AROUND_KILL_S, os.kill, leader_pid, signal.SIGKILL)
        kill_at = times[0] + AROUND_KILL_S
        async with asyncio.timeout(TIMEOUT_S):
            while times[-1] < kill_at + AROUND_KILL_S:
                try:
                    async with asyncio.timeout(ATTEMPT_S):
                        await self._async_put(0)
                    times.append(time.monotonic())
                except Exception:  # noqa: BLE001 - each client has errors of its own
                    errors += 1
                    await asyncio.sleep(RETRY_PAUSE_S)
        gaps_s = [end - start for start, end in itertools.pairwise(times) if end > kill_at]
        return self._result(max(gaps_s) * 1000, errors)

    async def _surely(self, operation: Any, callers: int = 1, seconds: float = 0.0) -> Measurement:
        """Run a closed loop, and again if nothing succeeded, as during an election."""
        calls, deadline = Measurement(Exception), time.monotonic() + TIMEOUT_S
        while not calls.succeeded:
            assert time.monotonic() < deadline, calls.first_errors
            async with asyncio.timeout(seconds + TIMEOUT_S):
                await calls.closed_loop(operation, callers, seconds)
        return calls

    def _result(self, figure: float, errors: int) -> dict[str, Any]:
        keys, self._acknowledged = self._acknowledged, []
        return {"figure": figure, "errors": errors, "keys": keys}

    def _next_item(self) -> tuple[str, bytes]:
        return "/" + self._keyspace.next_key().decode().replace("/", "-"), self._keyspace.next_value()

    async def _async_put(self, _: int) -> None:
        key, value = self._next_item()
        await self._calls.async_put(key, value)
        self._acknowledged.append(key)

    async def _put(self, _: int) -> None:
        key, value = self._last_item = self._next_item()
        self._calls.put(key, value)
        self._acknowledged.append(key)

    async def _read(self, _: int) -> None:
        key, value = self._last_item
        assert self._calls.get(key) == value

    async def _lock(self, _: int) -> None:
        self._lock_and_unlock(LOCK)

    def _lock_and_unlock(self, name: str) -> None:
        with self._calls.lock(name):
            pass

    async def _new_lock(self, _: int) -> None:
        name = LOCK + self._next_item()[0][1:]
        if self._calls.async_lock is None:
            await asyncio.wrap_future(self._threads.submit(self._lock_and_unlock, name))
        else:
            async with self._calls.async_lock(name):
                pass


if __name__ == "__main__":
    asyncio.run(serve(Caller()))
