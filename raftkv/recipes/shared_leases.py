"""Leases shared by many keys, so that recipes (coordination helpers) need not grant a lease for each call."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from raftkv.client import AsyncClient, Lease, clock
from raftkv.client.coordination.lease import check_ttl
from raftkv.recipes.background import BackgroundTasks

T = TypeVar("T")
REVOKE_IDLE_LEASE_AFTER_S: Final = 300.0  # how long an unused `WorkerLease` is kept for reuse
RETENTION_SLACK_FRACTION: Final = 0.1  # the fraction by which a key may outlive `keep_s`; see `RetentionLeases`
RETENTION_KEYS_MAX: Final = 1_000  # the keys of a lease expire in one revision, which holds up all other writes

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
        self._grant_task: Final = in_background(self.lease.grant())
        self._reference_count = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    @property
    def usable(self) -> bool:
        """Whether the lease can get new references."""
        return not self.retired and (not self._grant_task.done() or self.lease.remaining() > 0)

    async def add_reference(self) -> None:
        """Add a reference, and wait until the lease is granted."""
        self._reference_count += 1
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        try:
            await asyncio.shield(self._grant_task)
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

    def _revoke(self) -> None:
        self.retired = True
        self._grant_task.cancel()
        self.lease.abandon()  # revokes the lease in the background


# `client.root` -> TTL in seconds -> lease. `root` is the original client, from which `with_options` makes clones.
_worker_leases: Final[weakref.WeakKeyDictionary[AsyncClient, dict[float, WorkerLease]]] = weakref.WeakKeyDictionary()


def worker_lease(client: AsyncClient, ttl_s: float) -> WorkerLease:
    """Return the worker lease with this TTL, which is shared by `client` and its `with_options` clones."""
    leases = _worker_leases.setdefault(client.root, {})
    if ttl_s not in leases or not leases[ttl_s].usable:
        leases[ttl_s] = WorkerLease(client, ttl_s)
    return leases[ttl_s]


@dataclass(slots=True)
class _RetentionLease:
    """The current lease for new keys. There is one such lease per retention time."""

    grant_task: asyncio.Task[int] | None = None  # returns the lease id
    usable_until: float = 0.0  # a key attached after this time would expire too early
    key_count: int = 0


# root client -> retention time in seconds -> lease
_retention_leases: Final = weakref.WeakKeyDictionary[AsyncClient, dict[float | None, _RetentionLease]]()


class RetentionLeases:
    """Provides leases for keys that should expire after `keep_s` seconds (the *retention time*).

    If `keep_s` is None, the keys never expire.

    Keys that are written at about the same time share a lease. For example, with `keep_s=100`, a lease lasts 110
    seconds and accepts new keys during the first 10 seconds, up to `RETENTION_KEYS_MAX` of them.
    """

    def __init__(self, client: AsyncClient, keep_s: float | None) -> None:
        if keep_s is not None:
            check_ttl(keep_s, field="keep")  # `field` is the argument's name in the error message
            check_ttl(keep_s * (1 + RETENTION_SLACK_FRACTION), field="keep")  # the leases' actual TTL
        self._client = client
        self._keep_s = keep_s
        self._shared_lease = _retention_leases.setdefault(client.root, {}).setdefault(keep_s, _RetentionLease())

    async def lease_id(self) -> int:
        """Return the id of a lease that lasts at least another `keep_s` seconds, or 0 if keys never expire."""
        if self._keep_s is None:
            return 0
        lease = self._shared_lease
        if lease.grant_task is None or clock.now() > lease.usable_until or lease.key_count >= RETENTION_KEYS_MAX:
            lease.usable_until, lease.key_count = clock.now() + self._keep_s * RETENTION_SLACK_FRACTION, 0
            lease.grant_task = in_background(self._grant(self._keep_s * (1 + RETENTION_SLACK_FRACTION)))
        lease.key_count += 1
        return await asyncio.shield(lease.grant_task)

    async def _grant(self, ttl_s: float) -> int:
        try:
            return (await self._client.grant_lease(ttl_s)).id
        except BaseException:
            self.discard_current_lease()
            raise

    def discard_current_lease(self) -> None:
        """Use a new lease from now on."""
        self._shared_lease.grant_task = None
