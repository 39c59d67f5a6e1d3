"""Blocking wrappers for semaphores, locks, barriers, queues, counters, leader tasks, the registry and `follow`.

Most classes wrap the asyncio class of the same name in `raftkv.recipes`. They run its coroutines in the client's
event-loop thread, the *loop thread*. A parameter named `twin` is the asyncio object to wrap.

Common parameters:

    name      processes that use the same name share the object
    ttl       seconds after which an unresponsive process loses what it holds
    owner     a label that is stored in the cluster, to show who holds something
    timeout   None waits forever; `DEFAULT` selects the client's timeout or, in `acquire`, the handle's own timeout
    guards    each `Guard` makes a write conditional on still holding a lock or leadership
"""

from __future__ import annotations

import copy
import logging
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from datetime import tzinfo
from functools import partial
from types import TracebackType
from typing import ClassVar, Final, Generic, Self, TypeVar

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    BlockingLeadership,
    Client,
    Closed,
    ConfigError,
    Duration,
    Guard,
    KeyValue,
    LeaseArg,
    LockLost,
    NotLeading,
    Op,
    RaftkvError,
    Text,
    TimeoutArg,
)
from raftkv.client.blocking.coordination import BlockingBaseLock, as_coroutine
from raftkv.client.blocking.twins import Wrapper
from raftkv.client.options import Default
from raftkv.recipes.coordination import (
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
from raftkv.recipes.coordination import priority_queue as priority_queues
from raftkv.recipes.coordination.recipe_lock import RecipeLock
from raftkv.recipes.coordination.timetables import timetable
from raftkv.recipes.support.names import Named
from raftkv.recipes.support.sync_async_checks import call_synchronous, check_client, check_synchronous

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")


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
        guards: Sequence[Guard] = (),
        timeout: Duration | None = 30.0,
    ) -> int:
        """See `raftkv.recipes.Counter.add`."""
        return self._loop_thread.run(
            self._wrapped.add(amount, at_least=at_least, at_most=at_most, guards=guards, timeout=timeout)
        )

    def set(self, value: int, *, guards: Sequence[Guard] = (), timeout: TimeoutArg = DEFAULT) -> None:
        """See `raftkv.recipes.Counter.set`."""
        self._loop_thread.run(self._wrapped.set(value, guards=guards, timeout=timeout))


class LeaderTask(Named, Wrapper, Generic[T], twin=leader_task.LeaderTask):
    """See `raftkv.recipes.LeaderTask`. `work` is synchronous, and must check for lost leadership itself.

    After lost leadership or a failed campaign, this process waits `pause_s` seconds before campaigning again.
    """

    def __init__(
        self,
        client: Client,
        name: Text,
        work: Callable[[BlockingLeadership], T],
        *,
        value: Text = b"",
        ttl: Duration = 10.0,
        pause_s: float = 0.5,
    ) -> None:
        check_client(client, Client)
        check_synchronous("work", work)
        self._name = name
        self._election = client.election(name, ttl)
        self._work = work
        self._value = value  # what observers of the election see while this process leads
        self._pause_s = pause_s
        self._leadership: BlockingLeadership | None = None
        self._times_led = 0
        self._client = client
        self._candidate: BlockingLeadership | None = None  # the newest candidacy; used only in the loop thread
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None  # runs the task during a `with` block

    def __enter__(self) -> Self:
        """Run the task in a thread until the block ends. The end of the block waits for `work` to return."""
        if self._thread is not None:
            raise ConfigError("task", f"{self._name!r} has already been started")
        self._thread = threading.Thread(target=self._run_until_done, name="raftkv-leader-task", daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._thread is not None
        self.stop()
        self._thread.join()

    def _run_until_done(self) -> None:
        while True:
            try:
                self.run()
            except Closed:
                return
            except Exception:
                LOG.exception(leader_task.WORK_FAILED_LOG_FORMAT, self._name)
                if not self._stopped.wait(leader_task.BACKOFF.max_s):
                    continue
            return

    @property
    def leading(self) -> bool:
        """See `raftkv.recipes.LeaderTask.leading`."""
        leadership = self._leadership
        return leadership is not None and leadership.held

    @property
    def times_led(self) -> int:
        """See `raftkv.recipes.LeaderTask.times_led`."""
        return self._times_led

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called. `work` can poll this to return early."""
        return self._stopped.is_set()

    def stop(self) -> None:
        """Stop campaigning. Callable from any thread.

        If `work` is running, `run` still returns its result. Otherwise `run` returns None.
        """

        def withdraw() -> None:
            self._stopped.set()
            if self._candidate is not None and not self._candidate.held:
                self._candidate._wrapped.abandon()  # leaves the election in the background

        self._client.loop_thread.run(as_coroutine(withdraw))

    def _register_candidate(self, candidate: BlockingLeadership) -> None:
        """Record `candidate` just before it campaigns, or raise NotLeading if the task was stopped.

        `stop` cannot miss a new candidate, because `stop` and this method both access `_candidate` in the loop thread.
        """
        if self._stopped.is_set():
            raise NotLeading("this task was stopped", code="LOCK_LOST")
        self._candidate = candidate

    def run(self) -> T | None:
        """See `raftkv.recipes.LeaderTask.run`. Return None if `stop` was called before this process became leader."""
        while True:
            was_elected = False
            results: list[T] = []  # empty until `work` has returned; a list, because the result may be None
            candidate = self._election.campaign(self._value)
            # This hook runs in the loop thread, just before the campaign starts.
            candidate._before_acquire = partial(self._register_candidate, candidate)
            try:
                with candidate as leadership:
                    if self._stopped.is_set():
                        return None
                    was_elected = True
                    self._leadership = leadership
                    self._times_led += 1
                    results.append(call_synchronous(self._work, leadership))
            except LockLost:
                pass
            except RaftkvError as error:
                if not (results or leader_task.is_outage(error)):
                    raise
                if was_elected and not results:
                    LOG.warning(leader_task.WORK_INTERRUPTED_LOG_FORMAT, self._name, error)
            finally:
                self._leadership = None
            if results:
                return results[0]  # a failure to resign is ignored, because the lease will expire anyway
            if self._stopped.wait(self._pause_s):
                return None


class ScheduledTask(Named, Wrapper, twin=scheduled_task.ScheduledTask):
    """See `raftkv.recipes.ScheduledTask`. `work` is synchronous, and is not cancelled if leadership is lost."""

    def __init__(
        self,
        client: Client,
        name: Text,
        work: Callable[[scheduled_task.ScheduledRun], object],
        *,
        every: Duration | None = None,
        offset: Duration = 0.0,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        at_least_once: bool = False,
        owner: Text = b"",
        ttl: Duration = 10.0,
    ) -> None:
        self._schedule = scheduled_task.Schedule(_async_client(client), name, timetable(every, offset, cron, timezone))
        self._name = name
        check_synchronous("work", work)
        self._loop_thread = client.loop_thread
        self._work = work
        self._at_least_once = at_least_once
        self._stopped = threading.Event()
        self._leader_task = LeaderTask(client, self._schedule.election_name, self._run_as_leader, value=owner, ttl=ttl)

    def __enter__(self) -> Self:
        """Run the task in a thread until the block ends. The end of the block waits for `work` to return."""
        self._leader_task.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._leader_task.__exit__()

    def run(self) -> None:
        """Works like `raftkv.recipes.ScheduledTask.run`, until `stop` is called."""
        self._leader_task.run()

    def stop(self) -> None:
        """Make `run` return, once any running `work` has finished. Callable from any thread."""
        self._stopped.set()
        self._leader_task.stop()

    def _run_as_leader(self, leadership: BlockingLeadership) -> None:
        schedule, guard = self._schedule, leadership.guard()
        last_done_time = self._loop_thread.run(schedule.read_last_done_time(guard))
        while not self._stopped.is_set():
            leadership.check()  # raises LockLost unless this process is certainly the leader
            scheduled_time = schedule.time_to_run(last_done_time)  # None if no run is due
            if scheduled_time is None:
                self._stopped.wait(schedule.seconds_until_next_check())
                continue
            if not self._at_least_once:
                self._loop_thread.run(schedule.mark_done(scheduled_time, guard))
            try:
                call_synchronous(self._work, scheduled_task.ScheduledRun(scheduled_time, guard))
            except LockLost:
                raise
            except Exception:
                LOG.exception(scheduled_task.WORK_FAILED_LOG_FORMAT, scheduled_time)
            if self._at_least_once:
                self._loop_thread.run(schedule.mark_done(scheduled_time, guard))
            last_done_time = scheduled_time


class Registration(Wrapper, twin=registry.Registration):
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
        return self._wrapped.registered.is_set()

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
        # A signal handler can raise an exception just before the first statement of `__exit__`. The instance would
        # then stay registered for ever, so this finalizer unregisters it when the object is garbage collected.
        weakref.finalize(self, self._loop_thread.schedule_release, self._wrapped._abandon).atexit = False
        # `undo` unregisters the instance if this thread is interrupted, for example by Ctrl-C.
        self._loop_thread.run(self._wrapped.__aenter__(), undo=lambda _: self._wrapped._abandon())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self._loop_thread.run(self._wrapped.__aexit__(kind, error, traceback))
        except BaseException as failure:
            # If this thread was interrupted, for example by Ctrl-C, unregister the instance in the background.
            self._loop_thread.schedule_release(self._wrapped._abandon, failure)
            raise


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
