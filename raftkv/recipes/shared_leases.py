"""Leases that many keys share, so that a call of a recipe needs no round trip for a lease of its own."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

from raftkv.client import AsyncClient, Lease, clock
from raftkv.client.coordination.lease import check_ttl
from raftkv.recipes.background import Background

T = TypeVar("T")
IDLE_S: Final = 300.0  # a worker's lease is revoked after this time without a user
KEEP_SLACK: Final = 0.1  # a kept key may live longer than asked for, by this share

_background: Final = Background("raftkv recipe")


def in_background(coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Run `coroutine` in a task that outlives its caller. Its error goes only to callers that await the task."""
    task = _background.start(coroutine)
    task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
    return task


class WorkerLease:
    """A lease that stands for a living worker, and a count of its users."""

    def __init__(self, client: AsyncClient, ttl_s: float) -> None:
        self.lease: Final[Lease] = client.lease(ttl_s)
        self.retired = False  # if True, the lease gets no new users, and is revoked when its last user has left
        self._granted: Final = in_background(self.lease.grant())
        self._users = 0
        self._idle: asyncio.TimerHandle | None = None

    @property
    def usable(self) -> bool:
        """Whether the lease can get new users."""
        return not self.retired and (not self._granted.done() or self.lease.remaining() > 0)

    async def join(self) -> None:
        """Become a user, and wait until the lease is granted."""
        self._users += 1
        if self._idle is not None:
            self._idle.cancel()
        try:
            await asyncio.shield(self._granted)
        except BaseException:
            self.leave()
            raise

    def leave(self) -> None:
        """Stop being a user."""
        self._users -= 1
        if self._users:
            return
        if self.usable:
            self._idle = asyncio.get_running_loop().call_later(IDLE_S, self._end)
        else:
            self._end()

    def _end(self) -> None:
        self.retired = True
        self._granted.cancel()
        self.lease.abandon()


_workers: Final[weakref.WeakKeyDictionary[AsyncClient, dict[float, WorkerLease]]] = weakref.WeakKeyDictionary()


def worker_lease(client: AsyncClient, ttl_s: float) -> WorkerLease:
    """The lease that all recipes of this client share if they have this time to live."""
    leases = _workers.setdefault(client, {})
    if ttl_s not in leases or not leases[ttl_s].usable:
        leases[ttl_s] = WorkerLease(client, ttl_s)
    return leases[ttl_s]


class Expiry:
    """Leases for keys that stay for `keep_s` seconds. Keys that are written at about the same time share one."""

    def __init__(self, client: AsyncClient, keep_s: float | None) -> None:
        if keep_s is not None:
            check_ttl(keep_s, "keep")
            check_ttl(keep_s * (1 + KEEP_SLACK), "keep")
        self._client = client
        self._keep_s = keep_s
        self._granted: asyncio.Task[int] | None = None
        self._usable_until = 0.0

    async def lease(self) -> int:
        """A lease that lives for at least `keep_s` from now on; 0 if keys stay for ever."""
        if self._keep_s is None:
            return 0
        if self._granted is None or clock.now() > self._usable_until:
            self._usable_until = clock.now() + self._keep_s * KEEP_SLACK
            self._granted = in_background(self._grant(self._keep_s * (1 + KEEP_SLACK)))
        return await asyncio.shield(self._granted)

    async def _grant(self, ttl_s: float) -> int:
        try:
            return (await self._client.grant_lease(ttl_s)).id
        except BaseException:
            self.reset()
            raise

    def reset(self) -> None:
        """Use a new lease from now on."""
        self._granted = None
