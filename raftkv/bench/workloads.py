"""The workloads of `raftkv bench`.

Each workload has a context manager `start`, which prepares the cluster and yields the operation to be measured.
"""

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

LOCK_TTL_S: Final = 10
LOCK_GRACE_S: Final = 1.0
# In the watch workload, each value begins with a tag of this length, which is the sequence number of its put.
TAG_BYTES: Final = 8
Clients: TypeAlias = Sequence[AsyncClient]


class EventMissing(RaftkvError):
    """A put succeeded, but its event did not reach every watcher in time."""


@dataclass(frozen=True)
class Puts:
    """The workload in which each operation writes one key."""

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        yield lambda caller: clients[caller % len(clients)].put(keys.next_key(), keys.next_value())


@dataclass(frozen=True)
class Gets:
    """The workload in which each operation reads one existing key."""

    consistency: str

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        await keys.fill(clients[0])
        serializable = self.consistency == "serializable"
        yield lambda caller: clients[caller % len(clients)].get(keys.next_key(), serializable=serializable)


@dataclass(frozen=True)
class Txns:
    """The workload in which each operation is a compare-and-swap of one key, with a condition that always holds."""

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        def swap(caller: int) -> Awaitable[object]:
            key = keys.next_key()
            txn = clients[caller % len(clients)].txn().when(Key(key).mod_revision < 1 << 62)
            return txn.then(Put(key, keys.next_value())).otherwise(Get(key)).commit()

        yield swap


@dataclass(frozen=True)
class Locks:
    """The workload in which each operation acquires a lock and releases it."""

    contended: bool

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        async def lock_and_unlock(caller: int) -> None:
            name = b"%s%d" % (keys.locks_prefix, 0 if self.contended else caller)
            async with clients[caller % len(clients)].lock(name, LOCK_TTL_S, timeout=timeout_s) as lock:
                # Release the lock explicitly, so that a failure raises an exception. Leaving the block would only log
                # it.
                await lock.release()

        # The latest lock attempt of each caller. An interrupted run gives these attempts `LOCK_GRACE_S` to finish,
        # because cancelling an attempt could leak its lease. A cancelled attempt revokes its lease, but a grant that is
        # still in flight could be applied after that revocation. The cleanup would not find that lease, because no key
        # is attached to it.
        attempts: dict[int, asyncio.Task[None]] = {}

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
    """The workload in which each operation writes one key, and waits until every watcher has received the event."""

    watchers: int

    @contextlib.asynccontextmanager
    async def start(self, clients: Clients, keys: Keyspace, timeout_s: float) -> AsyncIterator[Operation]:
        deliveries: dict[bytes, _Delivery] = {}  # by the value's tag
        tags = itertools.count()
        watch_failure = ""

        async def put_and_wait(caller: int) -> EndedAt:
            tag = next(tags).to_bytes(TAG_BYTES)
            deadline = asyncio.get_running_loop().time() + timeout_s
            delivery = deliveries[tag] = _Delivery(self.watchers)
            try:
                await clients[caller % len(clients)].put(keys.next_key(), tag + keys.next_value()[TAG_BYTES:])
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await delivery.done.wait()
            finally:
                del deliveries[tag]
            if delivery.missing:
                text = f"{delivery.missing} of {self.watchers} watchers had no event after {timeout_s:g} s"
                raise EventMissing(text + watch_failure)
            # Measure until the last watcher got the event, which may be before the put's response arrived.
            return EndedAt(delivery.last_at)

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
                # The SDK would merge identical watches into one, so give each watch a different range end. Every range
                # still covers all keys, because ":" sorts after the digits.
                watch = clients[index % len(clients)].watch(keys.keys_prefix, b"%s:%d" % (keys.keys_prefix, index))
                await stack.enter_async_context(watch)
                stack.callback(asyncio.create_task(listen(watch)).cancel)

            await share_out(add_watcher, range(self.watchers), 32)
            yield put_and_wait


Workload: TypeAlias = Puts | Gets | Txns | Locks | Watches


@dataclass
class _Delivery:
    # The number of watchers that have not received the event yet.
    missing: int
    last_at: float = 0.0
    done: asyncio.Event = field(default_factory=asyncio.Event)
