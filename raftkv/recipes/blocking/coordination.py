"""For threads: semaphores, locks, barriers, queues, counters, leader tasks, the registry and `follow`."""

from __future__ import annotations

import logging
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Final, Generic, Self, TypeVar

from raftkv.client import DEFAULT, Client, Guard, KeyValue, LockLost, NotLeading, RaftkvError
from raftkv.client.blocking.coordination import BlockingBaseLock, BlockingLeadership, in_loop
from raftkv.client.keys import Text
from raftkv.client.options import Default, TimeoutArg
from raftkv.client.txn import Op
from raftkv.recipes import (
    barrier,
    counter,
    double_barrier,
    following,
    leader_task,
    queue,
    read_write_lock,
    registry,
    scheduled_task,
    semaphore,
)
from raftkv.recipes import priority_queue as priority_queues
from raftkv.recipes.recipe_lock import RecipeLock

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")


class BlockingHolding(BlockingBaseLock):
    """A lock of a recipe: a permit, a read lock, a write lock, a claim, or a place in a double barrier."""

    def __init__(self, client: Client, twin: RecipeLock) -> None:
        super().__init__(twin, client._call)
        self._recipe_lock = twin

    def acquire(self, *, timeout: float | Default | None = DEFAULT) -> Self:
        """As `RecipeLock.acquire`: wait for the lock, `timeout` seconds at most, and hold it until `release`."""
        self._acquire(lambda: self._recipe_lock.acquire(timeout=timeout))
        return self


class Semaphore:
    """As `raftkv.recipes.Semaphore`."""

    def __init__(self, client: Client, name: Text, permits: int, ttl: float = 10.0) -> None:
        self._client = client
        self._twin = semaphore.Semaphore(client._twin, name, permits, ttl)

    def permit(self, *, owner: Text = b"", timeout: float | None = None) -> BlockingHolding:
        """As `Semaphore.permit`."""
        return BlockingHolding(self._client, self._twin.permit(owner=owner, timeout=timeout))

    @property
    def permits(self) -> int:
        """As `Semaphore.permits`."""
        return self._twin.permits

    def holders(self) -> tuple[KeyValue, ...]:
        """As `Semaphore.holders`."""
        return self._client._call(self._twin.holders())


class ReadWriteLock:
    """As `raftkv.recipes.ReadWriteLock`."""

    def __init__(self, client: Client, name: Text, ttl: float = 10.0) -> None:
        self._client = client
        self._twin = read_write_lock.ReadWriteLock(client._twin, name, ttl)

    def read(self, *, owner: Text = b"", timeout: float | None = None) -> BlockingHolding:
        """As `ReadWriteLock.read`."""
        return BlockingHolding(self._client, self._twin.read(owner=owner, timeout=timeout))

    def write(self, *, owner: Text = b"", timeout: float | None = None) -> BlockingHolding:
        """As `ReadWriteLock.write`."""
        return BlockingHolding(self._client, self._twin.write(owner=owner, timeout=timeout))


class Barrier:
    """As `raftkv.recipes.Barrier`."""

    def __init__(self, client: Client, name: Text) -> None:
        self._call = client._call
        self._twin = barrier.Barrier(client._twin, name)

    def close(self, *, owner: Text = b"", lease: int = 0, timeout: TimeoutArg = DEFAULT) -> bool:
        """As `Barrier.close`."""
        return self._call(self._twin.close(owner=owner, lease=lease, timeout=timeout))

    def open(self, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """As `Barrier.open`."""
        return self._call(self._twin.open(timeout=timeout))

    def is_closed(self, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """As `Barrier.is_closed`."""
        return self._call(self._twin.is_closed(timeout=timeout))

    def wait(self, *, timeout: float | None = None) -> None:
        """As `Barrier.wait`."""
        self._call(self._twin.wait(timeout=timeout))


class DoubleBarrier(BlockingHolding):
    """As `raftkv.recipes.DoubleBarrier`."""

    def __init__(
        self,
        client: Client,
        name: Text,
        parties: int,
        ttl: float = 10.0,
        *,
        owner: Text = b"",
        timeout: float | None = None,
    ) -> None:
        party = double_barrier.DoubleBarrier(client._twin, name, parties, ttl, owner=owner, timeout=timeout)
        super().__init__(client, party)
        self._party = party

    def leave(self) -> None:
        """As `DoubleBarrier.leave`."""
        self._call(self._party.leave())


class Queue:
    """As `raftkv.recipes.Queue`."""

    def __init__(self, client: Client, name: Text) -> None:
        self._client = client
        self._twin = queue.Queue(client._twin, name)

    def put(self, value: Text, *, timeout: TimeoutArg = DEFAULT) -> bytes:
        """As `Queue.put`."""
        return self._client._call(self._twin.put(value, timeout=timeout))

    def get(self, *, timeout: float | None = None) -> queue.Item:
        """As `Queue.get`."""
        return self._client._call(self._twin.get(timeout=timeout))

    def take(self, *, ttl: float = 10.0, owner: Text = b"", timeout: float | None = None) -> BlockingClaim:
        """As `Queue.take`."""
        return BlockingClaim(self._client, self._twin.take(ttl=ttl, owner=owner, timeout=timeout))

    def size(self, *, timeout: TimeoutArg = DEFAULT) -> int:
        """As `Queue.size`."""
        return self._client._call(self._twin.size(timeout=timeout))


class PriorityQueue(Queue):
    """As `raftkv.recipes.PriorityQueue`."""

    def __init__(self, client: Client, name: Text) -> None:
        super().__init__(client, name)
        self._twin = self._priorities = priority_queues.PriorityQueue(client._twin, name)

    def put(
        self, value: Text, *, priority: int = priority_queues.PRIORITY_DEFAULT, timeout: TimeoutArg = DEFAULT
    ) -> bytes:
        """As `PriorityQueue.put`."""
        return self._client._call(self._priorities.put(value, priority=priority, timeout=timeout))


class BlockingClaim(BlockingHolding):
    """As `Claim`."""

    def __init__(self, client: Client, twin: queue.Claim) -> None:
        super().__init__(client, twin)
        self._claim = twin

    @property
    def item(self) -> queue.Item:
        """As `Claim.item`."""
        return self._claim.item

    @property
    def value(self) -> bytes:
        """As `Claim.value`."""
        return self._claim.value

    def done(self, *ops: Op) -> None:
        """As `Claim.done`."""
        self._call(self._claim.done(*ops))


class Counter:
    """As `raftkv.recipes.Counter`."""

    def __init__(self, client: Client, name: Text) -> None:
        self._call = client._call
        self._twin = counter.Counter(client._twin, name)

    def value(self, *, timeout: TimeoutArg = DEFAULT) -> int:
        """As `Counter.value`."""
        return self._call(self._twin.value(timeout=timeout))

    def add(
        self,
        amount: int = 1,
        *,
        at_least: int | None = None,
        at_most: int | None = None,
        guards: Sequence[Guard] = (),
        timeout: float | None = 30.0,
    ) -> int:
        """As `Counter.add`."""
        return self._call(self._twin.add(amount, at_least=at_least, at_most=at_most, guards=guards, timeout=timeout))

    def set(self, value: int, *, guards: Sequence[Guard] = (), timeout: TimeoutArg = DEFAULT) -> None:
        """As `Counter.set`."""
        self._call(self._twin.set(value, guards=guards, timeout=timeout))


class LeaderTask(Generic[T]):
    """As `raftkv.recipes.LeaderTask`. `work` is a plain function, which must itself check whether it still leads.

    After a lost leadership or a failed candidacy, this process waits `pause_s` seconds before it is a candidate again.
    """

    def __init__(
        self,
        client: Client,
        name: Text,
        work: Callable[[BlockingLeadership], T],
        *,
        value: Text = b"",
        ttl: float = 10.0,
        pause_s: float = 0.5,
    ) -> None:
        self._election = client.election(name, ttl)
        self._work = work
        self._value = value
        self._pause_s = pause_s
        self._leadership: BlockingLeadership | None = None
        self._times_led = 0
        self._client = client
        self._candidate: BlockingLeadership | None = None  # the newest candidacy; used only in the loop thread
        self._stopped = threading.Event()

    @property
    def leading(self) -> bool:
        """As `LeaderTask.leading`."""
        leadership = self._leadership
        return leadership is not None and leadership.held

    @property
    def times_led(self) -> int:
        """As `LeaderTask.times_led`."""
        return self._times_led

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called. `work` can look at this, and return."""
        return self._stopped.is_set()

    def stop(self) -> None:
        """End `run`, from any thread: it returns None. A candidate that still waits leaves the queue at once.

        If `work` is running, it continues, and `run` returns its result.
        """

        def give_up() -> None:
            self._stopped.set()
            if self._candidate is not None and not self._candidate.held:
                self._candidate._twin._give_up()

        self._client._call(in_loop(give_up))

    def _stand(self, candidate: BlockingLeadership) -> None:
        """Begin a candidacy, in the loop thread, as `stop`. So `stop` cannot miss a candidate that is about to wait."""
        if self._stopped.is_set():
            raise NotLeading("this task was stopped", code="LOCK_LOST")
        self._candidate = candidate

    def run(self) -> T | None:
        """As `LeaderTask.run`. Returns None if `stop` was called before this process led."""
        while True:
            leads = False
            results: list[T] = []
            candidate = self._election.campaign(self._value)
            candidate._before_acquire = partial(self._stand, candidate)
            try:
                with candidate as leadership:
                    if self._stopped.is_set():
                        return None
                    leads = True
                    self._leadership = leadership
                    self._times_led += 1
                    results.append(self._work(leadership))
            except LockLost:
                pass
            except RaftkvError as error:
                if not results and not (not leads and isinstance(error, leader_task.CAMPAIGN_AGAIN)):
                    raise
            finally:
                self._leadership = None
            if results:
                return results[0]  # also if resigning has failed: the leadership then ends with its lease
            if self._stopped.wait(self._pause_s):
                return None


class ScheduledTask:
    """As `raftkv.recipes.ScheduledTask`. `work` is a plain function. It is not cancelled when another process leads."""

    def __init__(
        self,
        client: Client,
        name: Text,
        work: Callable[[scheduled_task.ScheduledRun], object],
        *,
        every: float,
        offset: float = 0.0,
        at_least_once: bool = False,
        owner: Text = b"",
        ttl: float = 10.0,
    ) -> None:
        self._call = client._call
        self._schedule = scheduled_task.Schedule(client._twin, name, every, offset)
        self._work = work
        self._at_least_once = at_least_once
        self._stopped = threading.Event()
        self._leader_task = LeaderTask(client, self._schedule.leader, self._lead, value=owner, ttl=ttl)

    def run(self) -> None:
        """As `ScheduledTask.run`, until `stop` is called."""
        self._leader_task.run()

    def stop(self) -> None:
        """End `run`, from any thread. If the work is running, `run` returns when the work has ended."""
        self._stopped.set()
        self._leader_task.stop()

    def _lead(self, leadership: BlockingLeadership) -> None:
        schedule, guard = self._schedule, leadership.guard()
        done = self._call(schedule.read(guard))
        while not self._stopped.is_set():
            leadership.check()
            time = schedule.due(done)
            if time is None:
                self._stopped.wait(schedule.pause_s())
                continue
            if not self._at_least_once:
                self._call(schedule.mark(time, guard))
            try:
                self._work(scheduled_task.ScheduledRun(time, guard))
            except LockLost:
                raise
            except Exception:
                LOG.exception(scheduled_task.WORK_FAILED, time)
            if self._at_least_once:
                self._call(schedule.mark(time, guard))
            done = time


class Registration:
    """As `raftkv.recipes.Registration`."""

    def __init__(self, client: Client, twin: registry.Registration) -> None:
        self._call = client._call
        self._twin = twin

    @property
    def instance(self) -> registry.Instance:
        """As `Registration.instance`."""
        return self._twin.instance

    @property
    def registered(self) -> bool:
        """Whether the instance is certainly registered now."""
        return self._twin.registered.is_set()

    @property
    def lost(self) -> bool:
        """Whether the registration was lost, and the instance is not registered again yet."""
        return self._twin.lost.is_set()

    @property
    def losses(self) -> int:
        """As `Registration.losses`."""
        return self._twin.losses

    @property
    def failure(self) -> RaftkvError | None:
        """As `Registration.failure`."""
        return self._twin.failure

    def update(self, *, address: str | None = None, metadata: Mapping[str, str] | None = None) -> None:
        """As `Registration.update`."""
        self._call(self._twin.update(address=address, metadata=metadata))

    def __enter__(self) -> Self:
        self._call.run(self._twin.__aenter__(), lambda _: self._twin._give_up())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self._call(self._twin.__aexit__(kind, error, traceback))
        except BaseException as failure:
            self._call.complete(self._twin._give_up, failure)
            raise


class Registry:
    """As `raftkv.recipes.Registry`."""

    def __init__(self, client: Client, name: Text = "services") -> None:
        self._client = client
        self._twin = registry.Registry(client._twin, name)

    def register(
        self,
        service: str,
        address: str,
        *,
        id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl: float = 10.0,
    ) -> Registration:
        """As `Registry.register`."""
        return Registration(self._client, self._twin.register(service, address, id=id, metadata=metadata, ttl=ttl))

    def instances(self, service: str, *, timeout: TimeoutArg = DEFAULT) -> tuple[registry.Instance, ...]:
        """As `Registry.instances`."""
        return self._client._call(self._twin.instances(service, timeout=timeout))

    def services(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """As `Registry.services`."""
        return self._client._call(self._twin.services(timeout=timeout))

    def follow(self, service: str) -> Iterator[tuple[registry.Instance, ...]]:
        """As `Registry.follow`."""
        changes: AsyncIterator[tuple[registry.Instance, ...]] = self._twin.follow(service)
        return self._client._call.iterate(changes)


def follow(client: Client, key: Text, *, prefix: bool = True) -> Iterator[following.FollowedKeys]:
    """As `raftkv.recipes.follow`. To end the loop of another thread, close the client."""
    return client._call.iterate(following.follow(client._twin, key, prefix=prefix))
