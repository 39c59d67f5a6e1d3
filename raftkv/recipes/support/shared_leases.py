"""Leases shared by many keys, so that recipes (coordination helpers) need not grant a lease for each call."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, TypeVar

from raftkv.client import DEFAULT, AsyncClient, Duration, Lease
from raftkv.client.for_recipes import SharedLease, check_ttl, expiry, keep_while_blocked
from raftkv.common.shield import shield
from raftkv.recipes.support.background import BackgroundTasks

T = TypeVar("T")
REVOKE_IDLE_LEASE_AFTER_S: Final = 300.0  # how long an unused `WorkerLease` is kept for reuse
RETENTION_SLACK_FRACTION: Final = 0.1  # the fraction by which a key may outlive `keep_s`; see `RetentionLeases`
RETENTION_TIMES_MAX: Final = 256
NO_LEASE: Final = SharedLease(0, 0.0)

_background: Final = BackgroundTasks(name="raftkv recipe")


def in_background(coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Run `coroutine` in a task that may outlive the caller. An exception is dropped unless the task is awaited."""
    task = _background.start(coroutine)
    # Retrieve the exception, so that asyncio does not log it as "never retrieved".
    task.add_done_callback(lambda done_task: done_task.cancelled() or done_task.exception())
    return task


class WorkerLease:
    """A lease for keys that must disappear if this process (the *worker*) dies. The client renews the lease.

    The lease is reference-counted: code that attaches a key to it holds a reference for as long as it needs the key.
    """

    def __init__(self, client: AsyncClient, ttl_s: float) -> None:
        self.lease: Final[Lease] = client.lease(ttl_s)
        self.retired = False  # a retired lease gets no new references, and is revoked after the last is dropped
        self._grant_task: Final = in_background(self._grant(client))
        self._reference_count = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    async def _grant(self, client: AsyncClient) -> None:
        keep_while_blocked(client, await self.lease.grant())

    @property
    def usable(self) -> bool:
        """Whether the lease can get new references."""
        is_alive = not self._grant_task.done() or self.lease.remaining() > 0
        return is_alive and not self.retired and self._reference_count < expiry.KEYS_MAX

    async def add_reference(self) -> None:
        """Add a reference, and wait until the lease is granted."""
        self._reference_count += 1
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        try:
            await shield(self._grant_task)
        except BaseException:
            self.drop_reference()
            raise

    def drop_reference(self) -> None:
        """Drop a reference. After the last reference, revoke the lease, with a delay if it can still be reused."""
        self._reference_count -= 1
        if self._reference_count:
            return
        if self.usable:
            self._idle_timer = asyncio.get_running_loop().call_later(REVOKE_IDLE_LEASE_AFTER_S, self._revoke)
        else:
            self._revoke()

    def retire(self) -> None:
        """Revoke the lease as soon as it has no references."""
        self.retired = True
        if not self._reference_count:
            self._revoke()

    def _revoke(self) -> None:
        self.retired = True
        self._grant_task.cancel()
        self.lease.abandon()  # revokes the lease in the background


# root client -> (recipe, TTL in seconds) -> lease
_worker_leases: Final = weakref.WeakKeyDictionary[AsyncClient, dict[tuple[bytes, float], WorkerLease]]()


def worker_lease(client: AsyncClient, ttl_s: float, key: bytes) -> WorkerLease:
    """Return the worker lease for `key`, which up to `KEYS_MAX` keys of the same recipe's name share.

    Renewing a lease needs the right to write all its keys. So with one lease for several names, a permission that is
    revoked for one of them would end the work of all.
    """
    leases = _worker_leases.setdefault(client.root, {})
    scope = (client.namespace + key.partition(b"/.")[0], ttl_s)
    if scope not in leases or not leases[scope].usable:
        lease = leases[scope] = WorkerLease(client, ttl_s)
        lease.lease.on_lost(lambda: None if leases.get(scope) is not lease else leases.__delitem__(scope))
    return leases[scope]


# root client -> (retention time, slack) -> leases
_retention_leases: Final = weakref.WeakKeyDictionary[AsyncClient, dict[tuple[float, float], expiry.ExpiryLeases]]()


class RetentionLeases:
    """Writes keys that expire after `keep` (the *retention time*), or up to the fraction `slack` later.

    None keeps them forever.
    """

    def __init__(self, client: AsyncClient, keep: Duration | None, slack: float = RETENTION_SLACK_FRACTION) -> None:
        self._client = client
        self.keep_s: Final = None if keep is None else check_ttl(keep, field="keep")
        self._leases: expiry.ExpiryLeases | None = None
        if self.keep_s is not None:
            slack_s = self.keep_s * slack
            check_ttl(self.keep_s + slack_s, field="keep")
            leases = _retention_leases.setdefault(client.root, {})
            if len(leases) >= RETENTION_TIMES_MAX:  # callers may compute a new one for each write
                leases.clear()
            self._leases = leases.setdefault((self.keep_s, slack), expiry.ExpiryLeases(self.keep_s, slack_s))

    async def write(self, write: Callable[[SharedLease], Awaitable[T]], timeout_s: float | None = None) -> T:
        """Return the result of `write`, which attaches its key to the given lease. It may be called twice."""
        if self._leases is None:
            return await write(NO_LEASE)
        timeout = DEFAULT if timeout_s is None else timeout_s
        grant = partial(self._client.grant_lease, never_renewed=True, timeout=timeout)
        return await self._leases.write(grant, write, timeout_s)
