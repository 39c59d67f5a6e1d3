"""Blocking wrappers for semaphores, locks, barriers, queues, counters, the registry and `follow`.

Most classes wrap the asyncio class of the same name in `raftkv.recipes`. They run its coroutines in the client's
event-loop thread, the *loop thread*. A parameter named `twin` is the asyncio object to wrap.

Common parameters:

    name      processes that use the same name share the object
    ttl       seconds after which an unresponsive process loses what it holds
    owner     a label that is stored in the cluster, to show who holds something
    timeout   None waits forever; `DEFAULT` selects the client's timeout or, in `acquire`, the handle's own timeout
    guards    make a write conditional on still holding these locks or leaderships
"""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Iterator, Mapping
from types import TracebackType
from typing import ClassVar, Self

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Client,
    Duration,
    Guards,
    KeyValue,
    LeaseArg,
    Op,
    RaftkvError,
    Text,
    TimeoutArg,
)
from raftkv.client.blocking.blocks import Block
from raftkv.client.blocking.coordination import BlockingBaseLock
from raftkv.client.blocking.twins import Wrapper
from raftkv.client.options import Default
from raftkv.recipes.blocking.tasks import LeaderTask as LeaderTask  # earlier releases defined these three here
from raftkv.recipes.blocking.tasks import ScheduledTask as ScheduledTask
from raftkv.recipes.blocking.tasks import T as T
from raftkv.recipes.coordination import (
    barrier,
    counter,
    double_barrier,
    following,
    queue,
    read_write_lock,
    registry,
    semaphore,
)
from raftkv.recipes.coordination import priority_queue as priority_queues
from raftkv.recipes.coordination.recipe_lock import RecipeLock
from raftkv.recipes.support.sync_async_checks import check_client


def _async_client(client: Client) -> AsyncClient:
    check_client(client, Client)
    return client.async_client


class BlockingHolding(BlockingBaseLock):
    """A lock-like handle: a semaphore permit, a read or write lock, a claimed queue item, or a double-barrier place."""

    def __init__(self, client: Client, twin: RecipeLock) -> None:
        super().__init__(twin, client.loop_thread)
        self._recipe_lock = twin

    def acquire(self, *, timeout: Duration | Default | None = DEFAULT) -> Self:
        """Wait up to `timeout` seconds for the lock, and hold it until `release`. Wraps `RecipeLock.acquire`."""
        self._acquire(lambda: self._recipe_lock.acquire(timeout=timeout))
        return self


class Semaphore(Wrapper, twin=semaphore.Semaphore):
    """See `raftkv.recipes.Semaphore`."""

    def __init__(self, client: Client, name: Text, permits: int, ttl: Duration = 10.0) -> None:
        self._client = client
        self._wrapped = semaphore.Semaphore(_async_client(client), name, permits, ttl)

    def permit(self, *, owner: Text = b"", timeout: Duration | None = None) -> BlockingHolding:
        """See `raftkv.recipes.Semaphore.permit`."""
        return BlockingHolding(self._client, self._wrapped.permit(owner=owner, timeout=timeout))

    @property
    def permits(self) -> int:
        """See `raftkv.recipes.Semaphore.permits`."""
        return self._wrapped.permits

    def holders(self) -> tuple[KeyValue, ...]:
        """See `raftkv.recipes.Semaphore.holders`."""
        return self._client.loop_thread.run(self._wrapped.holders())


class ReadWriteLock(Wrapper, twin=read_write_lock.ReadWriteLock):
    """See `raftkv.recipes.ReadWriteLock`."""

    def __init__(self, client: Client, name: Text, ttl: Duration = 10.0) -> None:
        self._client = client
        self._wrapped = read_write_lock.ReadWriteLock(_async_client(client), name, ttl)

    def read(self, *, owner: Text = b"", timeout: Duration | None = None) -> BlockingHolding:
        """See `raftkv.recipes.ReadWriteLock.read`."""
        return BlockingHolding(self._client, self._wrapped.read(owner=owner, timeout=timeout))

    def write(self, *, owner: Text = b"", timeout: Duration | None = None) -> BlockingHolding:
        """See `raftkv.recipes.ReadWriteLock.write`."""
        return BlockingHolding(self._client, self._wrapped.write(owner=owner, timeout=timeout))


class Barrier(Wrapper, twin=barrier.Barrier):
    """See `raftkv.recipes.Barrier`."""

    def __init__(self, client: Client, name: Text) -> None:
        self._wrapped = barrier.Barrier(_async_client(client), name)
        self._loop_thread = client.loop_thread

    def close(self, *, owner: Text = b"", lease: LeaseArg = 0, timeout: TimeoutArg = DEFAULT) -> bool:
        """See `raftkv.recipes.Barrier.close`. If `lease` is not 0, the barrier opens when that lease expires."""
        return self._loop_thread.run(self._wrapped.close(owner=owner, lease=lease, timeout=timeout))

    def open(self, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """See `raftkv.recipes.Barrier.open`."""
        return self._loop_thread.run(self._wrapped.open(timeout=timeout))

    def is_closed(self, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """See `raftkv.recipes.Barrier.is_closed`."""
        return self._loop_thread.run(self._wrapped.is_closed(timeout=timeout))

    def wait(self, *, timeout: Duration | None = None) -> None:
        """See `raftkv.recipes.Barrier.wait`."""
        self._loop_thread.run(self._wrapped.wait(timeout=timeout))


class DoubleBarrier(BlockingHolding, twin=double_barrier.DoubleBarrier):
    """See `raftkv.recipes.DoubleBarrier`."""

    def __init__(
        self,
        client: Client,
        name: Text,
        parties: int,
        ttl: Duration = 10.0,
        *,
        owner: Text = b"",
        timeout: Duration | None = None,
    ) -> None:
        party = double_barrier.DoubleBarrier(_async_client(client), name, parties, ttl, owner=owner, timeout=timeout)
        super().__init__(client, party)
        self._party = party

    def leave(self) -> None:
        """See `raftkv.recipes.DoubleBarrier.leave`."""
        self._loop_thread.run(self._party.leave())


class Queue(Wrapper, twin=queue.Queue):
    """See `raftkv.recipes.Queue`."""

    _twin_class: ClassVar[type[queue.Queue]] = queue.Queue

    def __init__(
        self, client: Client, name: Text, *, retry_delay: Duration = 0.0, max_deliveries: int | None = None
    ) -> None:
        self._client = client
        self._wrapped = self._twin_class(
            _async_client(client), name, retry_delay=retry_delay, max_deliveries=max_deliveries
        )

    @property
    def dead_letters(self) -> Self:
        """See `raftkv.recipes.Queue.dead_letters`."""
        dead_letters = copy.copy(self)
        dead_letters._wrapped = self._wrapped.dead_letters
        return dead_letters

    def put(self, value: Text, *, delay: Duration = 0.0, timeout: TimeoutArg = DEFAULT) -> bytes:
        """See `raftkv.recipes.Queue.put`."""
        return self._client.loop_thread.run(self._wrapped.put(value, delay=delay, timeout=timeout))

    def get(self, *, timeout: Duration | None = None) -> queue.Item:
        """See `raftkv.recipes.Queue.get`."""
        # `undo` puts the item back if this thread is interrupted, for example by Ctrl-C.
        return self._client.loop_thread.run(self._wrapped.get(timeout=timeout), undo=self._wrapped._put_back)

    def take(self, *, ttl: Duration = 10.0, owner: Text = b"", timeout: Duration | None = None) -> BlockingClaim:
        """See `raftkv.recipes.Queue.take`."""
        return BlockingClaim(self._client, self._wrapped.take(ttl=ttl, owner=owner, timeout=timeout))

    def size(self, *, timeout: TimeoutArg = DEFAULT) -> int:
        """See `raftkv.recipes.Queue.size`."""
        return self._client.loop_thread.run(self._wrapped.size(timeout=timeout))


class PriorityQueue(Queue, twin=priority_queues.PriorityQueue):
    """See `raftkv.recipes.PriorityQueue`."""

    _twin_class = priority_queues.PriorityQueue
    _wrapped: priority_queues.PriorityQueue

    def put(
        self,
        value: Text,
        *,
        priority: int = priority_queues.PRIORITY_DEFAULT,
        delay: Duration = 0.0,
        timeout: TimeoutArg = DEFAULT,
    ) -> bytes:
        """See `raftkv.recipes.PriorityQueue.put`."""
        return self._client.loop_thread.run(self._wrapped.put(value, priority=priority, delay=delay, timeout=timeout))


class BlockingClaim(BlockingHolding, twin=queue.Claim):
    """See `raftkv.recipes.Claim`."""

    def __init__(self, client: Client, twin: queue.Claim) -> None:
        super().__init__(client, twin)
        self._claim = twin

    @property
    def item(self) -> queue.Item:
        """See `raftkv.recipes.Claim.item`."""
        return self._claim.item

    @property
    def value(self) -> bytes:
        """See `raftkv.recipes.Claim.value`."""
        return self._claim.value

    @property
    def deliveries(self) -> int:
        """See `raftkv.recipes.Claim.deliveries`."""
        return self._claim.deliveries

    def done(self, *ops: Op) -> None:
        """See `raftkv.recipes.Claim.done`."""
        self._loop_thread.run(self._claim.done(*ops))


class Counter(Wrapper, twin=counter.Counter):
    """See `raftkv.recipes.Counter`."""

    def __init__(self, client: Client, name: Text) -> None:
        self._wrapped = counter.Counter(_async_client(client), name)
        self._loop_thread = client.loop_thread

    def value(self, *, timeout: TimeoutArg = DEFAULT) -> int:
        """See `raftkv.recipes.Counter.value`."""
        return self._loop_thread.run(self._wrapped.value(timeout=timeout))

    def add(
        self,
        amount: int = 1,
        *,
        at_least: int | None = None,
        at_most: int | None = None,
        guards: Guards = (),
        timeout: Duration | None = 30.0,
    ) -> int:
        """See `raftkv.recipes.Counter.add`."""
        return self._loop_thread.run(
            self._wrapped.add(amount, at_least=at_least, at_most=at_most, guards=guards, timeout=timeout)
        )

    def set(self, value: int, *, guards: Guards = (), timeout: TimeoutArg = DEFAULT) -> None:
        """See `raftkv.recipes.Counter.set`."""
        self._loop_thread.run(self._wrapped.set(value, guards=guards, timeout=timeout))


class Registration(Block, twin=registry.Registration):
    """See `raftkv.recipes.Registration`."""

    def __init__(self, client: Client, twin: registry.Registration) -> None:
        self._loop_thread = client.loop_thread
        self._wrapped = twin

    @property
    def instance(self) -> registry.Instance:
        """See `raftkv.recipes.Registration.instance`."""
        return self._wrapped.instance

    @property
    def registered(self) -> bool:
        """Whether the instance is known to be registered now."""
        return self._wrapped._is_registered()

    @property
    def lost(self) -> bool:
        """Whether the registration was lost, and the instance has not yet re-registered."""
        return self._wrapped.lost.is_set()

    @property
    def losses(self) -> int:
        """How many times the registration was lost."""
        return self._wrapped.losses

    @property
    def failure(self) -> RaftkvError | None:
        """Why the last attempt to register again failed. None while the instance is registered."""
        return self._wrapped.failure

    def update(self, *, address: str | None = None, metadata: Mapping[str, str] | None = None) -> None:
        """See `raftkv.recipes.Registration.update`."""
        self._loop_thread.run(self._wrapped.update(address=address, metadata=metadata))

    def __enter__(self) -> Self:
        self._release_if_dropped(self._wrapped.instance, self._wrapped._abandon, is_open=self._wrapped._is_registered)
        # `undo` unregisters the instance if this thread is interrupted, for example by Ctrl-C.
        self._loop_thread.run(self._wrapped.__aenter__(), undo=lambda _: self._wrapped._abandon())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._exit(lambda: self._wrapped.__aexit__(kind, error, traceback), self._wrapped._abandon)


class Registry(Wrapper, twin=registry.Registry):
    """See `raftkv.recipes.Registry`."""

    def __init__(self, client: Client, name: Text = "services") -> None:
        self._client = client
        self._wrapped = registry.Registry(_async_client(client), name)

    def register(
        self,
        service: str,
        address: str,
        *,
        id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl: Duration = 10.0,
    ) -> Registration:
        """See `raftkv.recipes.Registry.register`."""
        return Registration(self._client, self._wrapped.register(service, address, id=id, metadata=metadata, ttl=ttl))

    def instances(self, service: str, *, timeout: TimeoutArg = DEFAULT) -> tuple[registry.Instance, ...]:
        """See `raftkv.recipes.Registry.instances`."""
        return self._client.loop_thread.run(self._wrapped.instances(service, timeout=timeout))

    def services(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """See `raftkv.recipes.Registry.services`."""
        return self._client.loop_thread.run(self._wrapped.services(timeout=timeout))

    def follow(self, service: str) -> Iterator[tuple[registry.Instance, ...]]:
        """See `raftkv.recipes.Registry.follow`."""
        changes: AsyncIterator[tuple[registry.Instance, ...]] = self._wrapped.follow(service)
        return self._client.loop_thread.iterate(changes)


def follow(client: Client, key: Text, *, prefix: bool = True) -> Iterator[following.FollowedKeys]:
    """See `raftkv.recipes.follow`. To stop the iteration from another thread, close the client."""
    states = following.follow(_async_client(client), key, prefix=prefix)
    return client.loop_thread.iterate(states)
