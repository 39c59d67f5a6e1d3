"""Leases shared by many keys, so that recipes (coordination helpers) need not grant a lease for each call."""

from __future__ import annotations

import asyncio
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, TypeVar

from raftkv.client import DEFAULT, AsyncClient, Closed, Duration, Lease, LeaseLost
from raftkv.client.for_recipes import SharedLease, check_ttl, expiry, grant_shared_for, keep_while_blocked
from raftkv.common.shield import shield
from raftkv.recipes.support.background import BackgroundTasks
from raftkv.recipes.support.stray_keys import StrayKeySweeper

T = TypeVar("T")
# An unused `WorkerLease` is kept for reuse for this long.
REVOKE_IDLE_LEASE_AFTER_S: Final = 300.0
# By default, a key may expire late by up to this fraction of its retention time; see `RetentionLeases`.
RETENTION_SLACK_FRACTION: Final = 0.1
RETENTION_TIMES_MAX: Final = 256
NO_LEASE: Final = SharedLease(0, 0.0)

_background: Final = BackgroundTasks(name="raftkv recipe")


def in_background(coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Run `coroutine` in a task that may outlive the caller. An exception is dropped unless the task is awaited."""
    task = _background.start(coroutine)
    # Retrieve the exception, so that asyncio does not log it as "never retrieved".
    task.add_done_callback(lambda done_task: done_task.cancelled() or done_task.exception())
    return task


async def grant_internal_lease(client: AsyncClient, lease: Lease) -> None:
    """Get and keep alive a lease that the recipe's caller never sees. Raise Closed if the client closes meanwhile."""
    try:
        keep_while_blocked(client, await lease.grant())
    except LeaseLost as error:
        # Only a close can end such a lease during its grant.
        raise Closed("this client is closed") from error


class WorkerLease:
    """A lease for keys that must disappear if this process (the *worker*) dies. The client renews the lease.

    The lease is reference-counted: code that attaches a key to it holds a reference for as long as it needs the key.
    A key without a reference is deleted within a TTL, in case a restore brings it back. Keys include their namespace.
    """

    def __init__(self, client: AsyncClient, ttl_s: float) -> None:
        self.lease: Final[Lease] = client.lease(ttl_s)
        # A retired lease gets no new references, and is revoked after its last reference is dropped.
        self.retired = False
        self._grant_task: Final = in_background(grant_internal_lease(client, self.lease))
        self._reference_count = 0
        self._references_by_key = Counter[bytes]()
        self._sweeper: Final = StrayKeySweeper(client, self.lease, self._references_by_key.__contains__)
        self._idle_timer: asyncio.TimerHandle | None = None

    @property
    def usable(self) -> bool:
        """Whether the lease can get new references."""
        is_alive = not self._grant_task.done() or self.lease.remaining() > 0
        return is_alive and not self.retired and self._reference_count < expiry.KEYS_MAX

    async def add_reference(self, key: bytes) -> None:
        """Add a reference for `key`, and wait until the lease is granted."""
        self._reference_count += 1
        self._references_by_key[key] += 1
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        try:
            await shield(self._grant_task)
        except BaseException:
            self.drop_reference(key)
            raise

    def drop_reference(self, key: bytes) -> None:
        """Drop a reference. After the last reference, revoke the lease, with a delay if it can still be reused."""
        self._reference_count -= 1
        self._references_by_key[key] -= 1
        if not self._references_by_key[key]:
            del self._references_by_key[key]
        self._sweeper.start()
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
        # Revoke the lease in the background.
        self.lease.abandon()


# For each client (shared with its `with_options` clones), this maps a recipe's name and a TTL in seconds to the
# `WorkerLease` that the recipe's keys share.
_worker_leases: Final = weakref.WeakKeyDictionary[AsyncClient, dict[tuple[bytes, float], WorkerLease]]()


def worker_lease(client: AsyncClient, ttl_s: float, key: bytes) -> WorkerLease:
    """Return the worker lease for `key`. Up to `KEYS_MAX` keys of recipes with the same name share one lease.

    Renewing a lease needs the permission to write all its keys. If recipes with different names shared a lease, losing
    the permission for one name would make the keys of all those recipes expire.
    """
    leases = _worker_leases.setdefault(client.root, {})
    scope = (client.namespace + key.partition(b"/.")[0], ttl_s)
    if scope not in leases or not leases[scope].usable:
        lease = leases[scope] = WorkerLease(client, ttl_s)
        lease.lease.on_lost(lambda: None if leases.get(scope) is not lease else leases.__delitem__(scope))
    return leases[scope]


# The cache of the leases that `RetentionLeases` supplies, by client and then by the arguments `keep` and `slack`. A
# client shares its entry with its `with_options` clones.
_retention_leases: Final = weakref.WeakKeyDictionary[AsyncClient, dict[tuple[float, float], expiry.ExpiryLeases]]()


class RetentionLeases:
    """Supplies leases for keys that must expire after `keep` seconds, which is their *retention time*.

    A key may expire late, by up to the fraction `slack` of that time. If `keep` is None, the keys never expire.
    """

    def __init__(self, client: AsyncClient, keep: Duration | None, slack: float = RETENTION_SLACK_FRACTION) -> None:
        self._client = client
        self.keep_s: Final = None if keep is None else check_ttl(keep, field="keep")
        self._leases: expiry.ExpiryLeases | None = None
        if self.keep_s is not None:
            slack_s = self.keep_s * slack
            check_ttl(self.keep_s + slack_s, field="keep")
            leases = _retention_leases.setdefault(client.root, {})
            # Limit the size of the cache, because a caller may compute a new retention time for each write.
            if len(leases) >= RETENTION_TIMES_MAX:
                leases.clear()
            self._leases = leases.setdefault((self.keep_s, slack), expiry.ExpiryLeases(self.keep_s, slack_s))

    async def write(self, write: Callable[[SharedLease], Awaitable[T]], timeout_s: float | None = None) -> T:
        """Call the function `write` with a lease to attach its key to, and return its result.

        If the cluster rejects the lease, the function is called once more with a new lease.
        """
        if self._leases is None:
            return await write(NO_LEASE)
        timeout = DEFAULT if timeout_s is None else timeout_s
        grant = partial(grant_shared_for, self._client, timeout=timeout)
        return await self._leases.write(grant, write, timeout_s)
