"""Blocking wrappers for the leases, watches, locks and elections of `raftkv.client.coordination`.

Each constructor takes the asyncio object to wrap (`twin`) and the *loop thread* (`call`), which runs the client's event
loop. `BlockingLease` wraps `Lease`, and so on. The docstrings of the wrapped classes give the details.

A signal handler may raise an exception, such as KeyboardInterrupt, while a method waits for the loop thread. The
interrupted call must not leak a lease or lock, or lose a watch event. Two mechanisms prevent that:

- If a call succeeds but its caller was interrupted, `LoopThread.run` reverts the call with its `undo` callback.
- If a release is interrupted, the wrapped object's `abandon` method finishes the release in the background.
  `LoopThread.schedule_release` arranges that. It does nothing if it is passed a raftkv error or a cancellation, because
  the failed call has then cleaned up by itself.

A thread cannot be cancelled. When a lock is lost, the body of its `with` block therefore keeps running. LockLost is
raised when the block exits. The body can detect the loss earlier through `check()`, `remaining()` or `lost`. These
checks detect an expired lease even while the loop thread is blocked. But only the loop thread can run callbacks, or
notice that a lock's key was deleted.
"""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Awaitable, Callable, Collection, Iterator
from types import TracebackType
from typing import Any, Final, ParamSpec, Self, TypeVar

from raftkv.client.blocking.blocks import Block
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.blocking.lost_event import LostEvent, lost_event_of
from raftkv.client.blocking.twins import Wrapper
from raftkv.client.client import AsyncClient
from raftkv.client.coordination.base_lock import BaseLock, LockState
from raftkv.client.coordination.decorating import check_function, check_result
from raftkv.client.coordination.election import Election, Leadership
from raftkv.client.coordination.lease import Lease, LeaseGrant, LeaseInfo, LeaseState
from raftkv.client.coordination.lock import Lock
from raftkv.client.coordination.watch import Filter, Watch
from raftkv.client.deadline_scope import TimeIsUp
from raftkv.client.keys import LeaseArg, Text  # `Text` is str or bytes
from raftkv.client.options import DEFAULT, Default, Duration, TimeoutArg, to_seconds
from raftkv.client.results import Event, KeyValue, WatchBatch
from raftkv.client.slips import UngrantedId
from raftkv.client.txn import Guard
from raftkv.host_process import ctrl_c

P = ParamSpec("P")
T = TypeVar("T")


class BlockingLease(Block, twin=Lease):
    """A blocking `Lease`. Use `with client.lease(10) as lease:` or `client.lease(10).grant()`."""

    def __init__(self, twin: Lease, call: LoopThread) -> None:
        self._wrapped = twin
        self._loop_thread = call
        self.lost: Final = LostEvent(
            is_lost=lambda: bool(twin.id) and twin.state is LeaseState.LOST, remaining=twin.remaining
        )
        """A `threading.Event` that is set when the lease is lost or explicitly revoked."""

    def grant(self) -> Self:
        """See `Lease.grant`."""
        self._loop_thread.run(self._grant(), undo=lambda _: self._wrapped.abandon())
        return self

    async def _grant(self) -> None:
        await self._wrapped.grant()
        self._wrapped.on_lost(self.lost.set)

    @property
    def id(self) -> int:
        """The lease's id; 0 before it was granted."""
        return self._wrapped.id or UngrantedId()

    @property
    def ttl_s(self) -> float:
        """The time to live, as granted."""
        return self._wrapped.ttl_s

    @property
    def state(self) -> LeaseState:
        """See `Lease.state`."""
        return self._wrapped.state

    @property
    def deadline(self) -> float:
        """The time until which the lease is guaranteed to be alive. See `Lease.deadline`."""
        return self._wrapped.deadline

    @property
    def why_lost(self) -> str:
        """See `Lease.why_lost`."""
        return self._wrapped.why_lost

    def on_lost(self, callback: Callable[[], None]) -> Callable[[], None]:
        """See `Lease.on_lost`. `callback` is called in the loop thread, and must not block."""
        remove_callback = self._loop_thread.run(as_coroutine(lambda: self._wrapped.on_lost(callback)))
        return lambda: self._loop_thread.run(as_coroutine(remove_callback))

    def remaining(self) -> float:
        """Return the seconds for which the lease is certainly still alive, or 0.0 if it is lost."""
        return self._wrapped.remaining()

    def check(self) -> None:
        """Raise LeaseLost unless the lease is certainly alive."""
        self._wrapped.check()

    def revoke(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """See `Lease.revoke`."""
        try:
            self._loop_thread.run(self._wrapped.revoke(timeout=timeout))
        except BaseException as error:
            self._loop_thread.schedule_release(self._wrapped.abandon, error)
            raise

    def abandon(self) -> None:
        """Revoke the lease in the background. See `Lease.abandon`."""
        self._loop_thread.run(as_coroutine(self._wrapped.abandon))

    def let_run_out(self) -> None:
        """Stop renewing the lease, so that it expires. See `Lease.let_run_out`."""
        self._loop_thread.run(as_coroutine(self._wrapped.let_run_out))

    def __enter__(self) -> Self:
        self._release_if_dropped(self._wrapped, self._wrapped.abandon, is_open=self._wrapped.remaining)
        return self if self.id else self.grant()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._exit(lambda: self._wrapped.__aexit__(kind, error, traceback), self._wrapped.abandon)


class BlockingWatch(Block, twin=Watch):
    """A blocking `Watch`. Use `with client.watch("config/", prefix=True) as watch:`, and iterate over `watch`."""

    def __init__(self, twin: Watch, call: LoopThread) -> None:
        self._wrapped = twin
        self._loop_thread = call

    @property
    def revision(self) -> int:
        """The revision up to which all events have been read, or 0 before the watch starts."""
        return self._wrapped.revision

    @property
    def endpoint(self) -> str:
        """The address of the node that serves this watch. See `Watch.endpoint`."""
        return self._wrapped.endpoint

    def get(self, timeout: Duration | None = None) -> Event | None:
        """Return the next event, or None if `timeout` seconds pass or the watch was closed."""
        # If this call is interrupted, `_put_back` saves the event for the next call.
        return self._loop_thread.run(
            self._get(None if timeout is None else to_seconds(timeout)), undo=self._wrapped._put_back
        )

    async def _get(self, timeout_s: float | None) -> Event | None:
        try:
            async with asyncio.timeout(timeout_s):
                return await anext(self._wrapped)
        except TimeIsUp:
            # The caller's `with deadline(...)` block has expired. TimeIsUp is a TimeoutError, but it must not reach the
            # next clause: returning None would silently end `__iter__`.
            raise
        except (TimeoutError, StopAsyncIteration):
            return None

    def batches(self) -> Iterator[WatchBatch]:
        """See `Watch.batches`."""
        yield from self._loop_thread.iterate(self._wrapped.batches())  # a generator keeps `self` alive

    def request_progress(self) -> bool:
        """See `Watch.request_progress`."""
        return self._loop_thread.run(as_coroutine(self._wrapped.request_progress))

    def close(self) -> None:
        """Close the watch. If another thread is iterating over it, that iteration stops."""
        self._loop_thread.run(self._wrapped.aclose())

    def __iter__(self) -> Iterator[Event]:
        while (event := self.get()) is not None:
            yield event

    def __enter__(self) -> Self:
        watch = self._wrapped
        self._release_if_dropped(watch, watch.stop, is_open=lambda: watch._queue.failure is None)
        self._loop_thread.run(watch.__aenter__(), undo=lambda _: watch.stop())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._exit(self._wrapped.aclose, self._wrapped.stop)


async def as_coroutine(function: Callable[[], T]) -> T:
    """Wrap `function` in a coroutine for the loop thread. Only that thread may modify the asyncio objects."""
    return function()


class BlockingBaseLock(Block, twin=BaseLock):
    """A blocking `BaseLock`, the base class of locks, leaderships and everything else that is held under a lease."""

    def __init__(self, twin: BaseLock[Any], call: LoopThread) -> None:
        self._wrapped = twin
        self._loop_thread = call
        # Recipes may replace this hook. It runs in the loop thread, and can abort an acquisition by raising an error.
        self._before_acquire: Callable[[], object] = lambda: None
        self.lost: threading.Event = ctrl_c.Event()
        """Set when the lock is lost; each acquisition has its own event."""

    @property
    def state(self) -> LockState:
        """See `BaseLock.state`."""
        return self._wrapped.state

    @property
    def held(self) -> bool:
        """See `BaseLock.held`."""
        return self._wrapped.held

    @property
    def fence(self) -> int:
        """The fencing token. See `BaseLock.fence`."""
        return self._wrapped.fence

    @property
    def key(self) -> bytes:
        """See `BaseLock.key`."""
        return self._wrapped.key

    def remaining(self) -> float:
        """Return the seconds for which the lock is certainly still held, or 0.0 if it is lost."""
        return self._wrapped.remaining()

    def check(self) -> None:
        """Raise LockLost unless the lock is certainly held."""
        self._wrapped.check()

    def guard(self) -> Guard:
        """Return a condition that makes a write fail unless this lock is held. See `BaseLock.guard`."""
        return self._wrapped.guard()

    def when_lost(self, callback: Callable[[], None]) -> None:
        """See `BaseLock.when_lost`. `callback` is called in the loop thread, and must not block."""
        self._loop_thread.run(as_coroutine(lambda: self._wrapped.when_lost(callback)))

    def _acquire(self, acquire: Callable[[], Awaitable[object]]) -> None:
        """Run `acquire` in the loop thread, then create a new `lost` event for this acquisition."""

        async def acquire_and_track_loss() -> None:
            self._before_acquire()
            await acquire()
            acquisition = self._wrapped._current_acquisition()
            self.lost = lost = lost_event_of(acquisition)
            self._wrapped.when_lost(lost.set)

        self._loop_thread.run(acquire_and_track_loss(), undo=lambda _: self._wrapped.abandon())

    def release(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """See `BaseLock.release`."""
        try:
            self._loop_thread.run(self._wrapped.release(timeout=timeout))
        except BaseException as error:
            self._loop_thread.schedule_release(self._wrapped.abandon, error)
            raise

    def abandon(self) -> None:
        """Release the lock in the background. See `BaseLock.abandon`.

        Callable from any thread. `state` changes once the loop thread handles the call.
        """
        self._loop_thread.schedule_release(self._wrapped.abandon)

    def __call__(self, function: Callable[P, T]) -> Callable[P, T]:
        """Decorate a function, so that each call acquires the lock, as `with` does."""
        check_function(function, self._wrapped._name, is_async=False)
        template, loop_thread = self._wrapped._unacquired_copy(), self._loop_thread

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            with BlockingBaseLock(template._for_call(args, kwargs), loop_thread):
                return check_result(function, function(*args, **kwargs))

        return call

    def __enter__(self) -> Self:
        self._release_if_dropped(self._wrapped, self._wrapped.abandon, is_open=self._wrapped.remaining)
        self._acquire(self._wrapped.acquire)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._exit(lambda: self._wrapped.__aexit__(kind, error, traceback), self._wrapped.abandon)
        if error is None and self._loop_thread.is_inherited and self._wrapped.state is LockState.LOST:
            self._wrapped.check()  # the block has run in a forked child, without the lock


class BlockingLock(BlockingBaseLock, twin=Lock):
    """A blocking `Lock`. Use `with client.lock("name") as lock:`."""

    def __init__(self, twin: Lock, call: LoopThread) -> None:
        super().__init__(twin, call)
        self._lock = twin  # the same object as `_wrapped`, with its exact type

    def acquire(self, *, timeout: TimeoutArg | Default = DEFAULT) -> Self:
        """See `Lock.acquire`."""
        self._acquire(lambda: self._lock.acquire(timeout=timeout))
        return self

    def holder(self, *, timeout: TimeoutArg = DEFAULT) -> KeyValue | None:
        """See `Lock.holder`."""
        return self._loop_thread.run(self._lock.holder(timeout=timeout))

    def hand_over(self) -> str:
        """Return a token with which another process can take over this lock. See `Lock.hand_over`."""
        return self._loop_thread.run(as_coroutine(self._lock.hand_over))


class BlockingLeadership(BlockingLock, twin=Leadership):
    """A blocking `Leadership`, the lock that the winner of an election holds."""

    def __init__(self, twin: Leadership, call: LoopThread) -> None:
        super().__init__(twin, call)
        self._leadership = twin  # the same object as `_wrapped`, with its exact type

    def proclaim(self, value: Text, *, timeout: TimeoutArg = DEFAULT) -> None:
        """See `Leadership.proclaim`."""
        self._loop_thread.run(self._leadership.proclaim(value, timeout=timeout))

    def resign(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """See `Leadership.resign`."""
        try:
            self._loop_thread.run(self._leadership.resign(timeout=timeout))
        except BaseException as error:
            self._loop_thread.schedule_release(self._wrapped.abandon, error)
            raise


class BlockingElection(Wrapper, twin=Election):
    """See `Election`."""

    def __init__(self, twin: Election, call: LoopThread) -> None:
        self._wrapped = twin
        self._loop_thread = call

    def campaign(self, value: Text = b"", *, timeout: TimeoutArg = None) -> BlockingLeadership:
        """See `Election.campaign`."""
        return BlockingLeadership(self._wrapped.campaign(value, timeout=timeout), self._loop_thread)

    def leader(self, *, timeout: TimeoutArg = DEFAULT) -> KeyValue | None:
        """See `Election.leader`."""
        return self._loop_thread.run(self._wrapped.leader(timeout=timeout))

    def guard(self) -> Guard:
        """See `Election.guard`."""
        if self._loop_thread.is_current:
            return self._wrapped.guard()
        return self._loop_thread.run(as_coroutine(self._wrapped.guard))

    def observe(self) -> Iterator[KeyValue]:
        """See `Election.observe`."""
        return self._loop_thread.iterate(self._wrapped.observe())


class BlockingCoordination(Wrapper, twin=AsyncClient):
    """The lease, watch, lock and election calls of `Client`, which inherits them and sets the two attributes below."""

    _wrapped: AsyncClient
    _loop_thread: LoopThread

    def lease(self, ttl: Duration, *, keep_alive: bool = True, timeout: TimeoutArg = DEFAULT) -> BlockingLease:
        """See `AsyncClient.lease`."""
        return BlockingLease(self._wrapped.lease(ttl, keep_alive=keep_alive, timeout=timeout), self._loop_thread)

    def keep_alive(self, id: LeaseArg, *, timeout: TimeoutArg = DEFAULT) -> BlockingLease:
        """Take over an existing lease. See `AsyncClient.keep_alive`."""
        return BlockingLease(self._wrapped.keep_alive(id, timeout=timeout), self._loop_thread)

    def grant_lease(
        self, ttl: Duration, *, id: int = 0, never_renewed: bool = False, timeout: TimeoutArg = DEFAULT
    ) -> LeaseGrant:
        """Grant a lease without keeping it alive. See `AsyncClient.grant_lease`."""
        return self._loop_thread.run(
            self._wrapped.grant_lease(ttl, id=id, never_renewed=never_renewed, timeout=timeout)
        )

    def revoke_lease(self, id: LeaseArg, *, timeout: TimeoutArg = DEFAULT) -> None:
        """See `AsyncClient.revoke_lease`."""
        self._loop_thread.run(self._wrapped.revoke_lease(id, timeout=timeout))

    def lease_info(self, id: LeaseArg, *, keys: bool = False, timeout: TimeoutArg = DEFAULT) -> LeaseInfo:
        """See `AsyncClient.lease_info`."""
        return self._loop_thread.run(self._wrapped.lease_info(id, keys=keys, timeout=timeout))

    def leases(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[int, ...]:
        """See `AsyncClient.leases`."""
        return self._loop_thread.run(self._wrapped.leases(timeout=timeout))

    def watch(
        self,
        key: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev: bool = False,
        progress: bool = False,
        filters: Collection[Filter] = (),
        timeout: TimeoutArg = DEFAULT,
    ) -> BlockingWatch:
        """See `AsyncClient.watch`."""
        async_watch = self._wrapped.watch(
            key,
            end,
            prefix=prefix,
            start_revision=start_revision,
            prev=prev,
            progress=progress,
            filters=filters,
            timeout=timeout,
        )
        return BlockingWatch(async_watch, self._loop_thread)

    def lock(
        self,
        name: Text | Callable[..., Text],
        ttl: Duration = 10.0,
        *,
        owner: Text | None = None,
        timeout: TimeoutArg = None,
        lock_delay: Duration = 0.0,
    ) -> BlockingLock:
        """Works like `AsyncClient.lock`, but the `with` block keeps running if the lock is lost.

        If the holder stops renewing its lease, others must wait an extra `lock_delay` seconds before they get the lock.
        """
        async_lock = self._wrapped.lock(name, ttl, owner=owner, timeout=timeout, lock_delay=lock_delay)
        return BlockingLock(async_lock, self._loop_thread)

    def adopt_lock(self, token: str) -> BlockingLock:
        """Take over another process's lock, given the token from `hand_over`. See `AsyncClient.adopt_lock`."""
        return BlockingLock(self._wrapped.adopt_lock(token), self._loop_thread)

    def election(self, name: Text, ttl: Duration = 10.0) -> BlockingElection:
        """See `AsyncClient.election`."""
        return BlockingElection(self._wrapped.election(name, ttl), self._loop_thread)
