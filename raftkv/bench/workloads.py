"""What the callers do. Each workload has a `start` that prepares the cluster, and then provides the operation."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Sequence
from dataclasses import dataclass, field
from time import perf_counter
from typing import Final, TypeAlias

from raftkv.bench.callers import EndedAt, Operation, share_out
from raftkv.bench.keyspace import Keyspace
from raftkv.client import AsyncClient, Get, Key, Put, RaftkvError
from raftkv.client.coordination.watch import Watch
from raftkv.common import time_limits

LOCK_TTL_S: Final = 10
LOCK_GRACE_S: Final = 1.0
TAG_BYTES: Final = 8  # a watched value begins with the number of its put
Clients: TypeAlias = Sequence[AsyncClient]


class EventMissing(RaftkvError):
    """A put succeeded, but its event did not reach every watcher in time."""


@dataclass(frozen=True)
class Puts:
    """Write one key."""

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        yield lambda caller: clients[caller % len(clients)].put(keys.next_key(), keys.next_value())


@dataclass(frozen=True)
class Gets:
    """Read one key that exists."""

    consistency: str

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        await keys.fill(clients[0])
        serializable = self.consistency == "serializable"
        yield lambda caller: clients[caller % len(clients)].get(keys.next_key(), serializable=serializable)


@dataclass(frozen=True)
class Txns:
    """Compare a key's revision and write the key: a compare-and-swap that never conflicts."""

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        def swap(caller: int) -> Awaitable[object]:
            key = keys.next_key()
            txn = clients[caller % len(clients)].txn().when(Key(key).mod_revision < 1 << 62)
            return txn.then(Put(key, keys.next_value())).otherwise(Get(key)).commit()

        yield swap


@dataclass(frozen=True)
class Locks:
    """Acquire a lock and release it."""

    contended: bool

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        async def lock_and_unlock(caller: int) -> None:
            name = b"%s%d" % (keys.locks_prefix, 0 if self.contended else caller)
            async with clients[caller % len(clients)].lock(name, LOCK_TTL_S, timeout=timeout_s) as lock:
                await lock.release()  # the end of the block would only log a failure

        # A lease that is cancelled during its grant may be granted after its revocation, and has no key by which the
        # cleanup could find it. So an interrupted run lets the attempts go on for a moment.
        attempts: dict[int, asyncio.Task[None]] = {}  # the latest of each caller

        async def attempt(caller: int) -> None:
            task = attempts[caller] = asyncio.create_task(lock_and_unlock(caller))
            await asyncio.wait([task])
            task.result()

        try:
            yield attempt
        finally:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*attempts.values(), return_exceptions=True), LOCK_GRACE_S)


@dataclass(frozen=True)
class Watches:
    """Write one key, and wait until every watcher has the event."""

    watchers: int

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        deliveries: dict[bytes, _Delivery] = {}  # by tag
        tags = itertools.count()
        watch_failure = ""

        async def put_and_wait(caller: int) -> EndedAt:
            tag = next(tags).to_bytes(TAG_BYTES)
            deadline = asyncio.get_running_loop().time() + timeout_s
            delivery = deliveries[tag] = _Delivery(self.watchers)
            try:
                await clients[caller % len(clients)].put(keys.next_key(), tag + keys.next_value()[TAG_BYTES:])
                with contextlib.suppress(TimeoutError):
                    async with time_limits.timeout_at(deadline):
                        await delivery.done.wait()
            finally:
                del deliveries[tag]
            if delivery.missing:
                text = f"{delivery.missing} of {self.watchers} watchers had no event after {timeout_s:g} s"
                raise EventMissing(text + watch_failure)
            return EndedAt(delivery.last_at)  # the event may arrive before the put's response

        async def listen(watch: Watch) -> None:
            nonlocal watch_failure
            try:
                async for event in watch:
                    if delivery := deliveries.get(event.value[:TAG_BYTES]):
                        delivery.missing -= 1
                        if not delivery.missing:
                            delivery.last_at = perf_counter()
                            delivery.done.set()
            except RaftkvError as error:
                watch_failure = f"; a watch has failed: {error}"

        async with contextlib.AsyncExitStack() as stack:

            async def add_watcher(index: int) -> None:
                # The SDK would merge equal watches into one. These differ in their end, which lies after all digits.
                watch = clients[index % len(clients)].watch(keys.keys_prefix, b"%s:%d" % (keys.keys_prefix, index))
                await stack.enter_async_context(watch)
                stack.callback(asyncio.create_task(listen(watch)).cancel)

            await share_out(add_watcher, range(self.watchers), 32)
            yield put_and_wait


Workload: TypeAlias = Puts | Gets | Txns | Locks | Watches


@dataclass
class _Delivery:
    missing: int  # the watchers that do not have the event yet
    last_at: float = 0.0
    done: asyncio.Event = field(default_factory=asyncio.Event)
