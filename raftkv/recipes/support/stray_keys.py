"""Deletes the *stray keys* of a lease: those that are attached to it although its holder no longer wants them.

A restore brings back keys that were deleted after the backup. If their lease has other uses, its holder goes on
renewing it, so they would never expire. A client cannot notice every restore, least of all on etcd. The holder
therefore looks at the lease's keys once per TTL, and a stray key lasts no longer than the key of a dead process.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from raftkv.client import AsyncClient, ConditionFailed, Lease, RaftkvError
from raftkv.recipes.support.background import BackgroundTasks

_background: Final = BackgroundTasks("raftkv stray keys")


class StrayKeySweeper:
    """Deletes the stray keys of `lease` once per TTL, from `start` until the lease is lost.

    Args:
        client: a client whose namespace contains all keys of the lease.
        is_wanted: takes a key that includes the namespace. It must return True from before the key is written.
    """

    def __init__(self, client: AsyncClient, lease: Lease, is_wanted: Callable[[bytes], bool]) -> None:
        self._client = client
        self._lease = lease
        self._is_wanted = is_wanted
        self._timer: asyncio.TimerHandle | None = None
        self._sweep: asyncio.Task[None] | None = None
        lease.on_lost(self._stop)

    def start(self) -> None:
        """Start sweeping, unless that has begun already. There is no need before the first key has been given up."""
        if self._timer is None:
            self._set_timer()

    def _set_timer(self) -> None:
        # A timer, unlike a sleeping task, survives when the program cancels all tasks, as the lease may.
        if self._lease.remaining():
            self._timer = asyncio.get_running_loop().call_later(self._lease.ttl_s, self._on_timer)

    def _on_timer(self) -> None:
        self._set_timer()
        if self._lease.remaining() and (self._sweep is None or self._sweep.done()):
            self._sweep = _background.start(self._delete_stray_keys())

    def _stop(self) -> None:
        for pending in (self._timer, self._sweep):
            if pending is not None:
                pending.cancel()

    async def _delete_stray_keys(self) -> None:
        # The next sweep makes up for a failure, and the recipe's own calls report its cause.
        with contextlib.suppress(RaftkvError):
            for key in (await self._client.lease_info(self._lease.id, keys=True)).keys:
                if not self._is_wanted(key):
                    await self._delete_if_stray(key)

    async def _delete_if_stray(self, key: bytes) -> None:
        item = await self._client.get(key.removeprefix(self._client.namespace), serializable=False)
        # This process or another may have written the key anew since it was listed, or may do so before the deletion.
        if item is not None and item.lease == self._lease.id and not self._is_wanted(key):
            with contextlib.suppress(ConditionFailed):
                await self._client.delete(item.key, if_revision=item.mod_revision, guards=())
