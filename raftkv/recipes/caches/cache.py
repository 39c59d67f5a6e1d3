"""`Cache`: caches the results of a user-supplied function. The cluster carries only invalidations, not values.

    users = Cache(client, "users", load_user, store=store_user)
    user = await users.get("42")

The *source* is the system that holds the real data. A *key* is a key of the cache, such as "42" above, as opposed to a
*cluster key*. A writer *announces* a change by putting the changed key as the value of the cluster key
`<name>/.cache/changed`, which all caches watch. A put of the cluster key `<name>/.cache/cleared` invalidates all keys.

A writer could die after changing the source but before announcing the change. It therefore first creates a *marker*,
`<name>/.cache/changing/<lease id>/<key>`, attached to a lease. If the writer dies, its lease expires and the cluster
deletes the marker. Caches treat the deletion of a marker as an announcement too.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Unpack, cast

from raftkv.client import (
    AsyncClient,
    ConfigError,
    Delete,
    Duration,
    Event,
    Lease,
    LeaseNotFound,
    OutcomeUnknown,
    Put,
    RaftkvError,
    Text,
    Unavailable,
)
from raftkv.client.for_recipes import check_ttl, no_deadline
from raftkv.recipes.caches.base_cache import LOG, BaseCache, CacheOptions, key_bytes, key_text
from raftkv.recipes.caches.cache_entries import V
from raftkv.recipes.support.background import call_in_own_task
from raftkv.recipes.support.names import recipe_key_prefix
from raftkv.recipes.support.shared_leases import grant_internal_lease


class Cache(BaseCache[V]):
    """An in-memory cache in front of a source such as a database, whose invalidations reach all processes.

    A change made through one cache invalidates the key in all caches with the same name, shortly afterwards. The caches
    stay correct when a slow load finishes after an invalidation, and when a writer dies before it invalidates.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Cache`.

    ```python
    database = {"42": "Ada"}

    async def load(key: str) -> str | None:
        return database.get(key)

    async with Cache(client, "users", load) as users:
        assert await users.get("42") == "Ada"
        async with users.changing("42"):
            database["42"] = "Ada L."
        assert await users.get("42") == "Ada L."
    ```

    Args:
        client: a raftkv or etcd client.
        name: caches with the same name receive each other's invalidations.
        load: returns the value of a key, or None if there is none.
        store: writes a value to the source, or deletes the key if the value is None. `put` and `delete` need it.
        writer_ttl: if a writer dies while changing a key, the key is invalidated after this many seconds.
        options: see `CacheOptions`.

    The cache uses one watch for the invalidations. A cache that a forked child has inherited raises `Closed`.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        load: Callable[[str], Awaitable[V | None]],
        *,
        store: Callable[[str, V | None], Awaitable[object]] | None = None,
        writer_ttl: Duration = 5.0,
        **options: Unpack[CacheOptions],
    ) -> None:
        super().__init__(client, recipe_key_prefix(name, kind="cache"), **options)
        writer_ttl = check_ttl(writer_ttl, "writer_ttl")
        self._load_value = load
        self._store = store
        self._writer_ttl_s = writer_ttl
        self._changed_key = self._prefix + b"changed"
        self._cleared_key = self._prefix + b"cleared"
        self._marker_prefix = self._prefix + b"changing/"

    async def invalidate(self, key: Text) -> None:
        """Notify all caches that a key has changed at the source. It is safe to retry after any error."""
        cache_key = self._validate_key(key)
        self._invalidate_locally(cache_key)
        # The source has already changed, so notify the other caches even after the caller's deadline.
        with no_deadline():
            await self._client.put(self._changed_key, key_bytes(cache_key), guards=())

    async def invalidate_all(self) -> None:
        """Invalidate all keys in all caches."""
        self._invalidate_all_locally()
        with no_deadline():
            await self._client.put(self._cleared_key, "", guards=())

    def changing(self, key: Text) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager to wrap around code that changes `key` at the source.

        All caches invalidate the key after the block ends, or after this process dies inside the block.

        Raises:
            Unavailable: the cluster did not respond, and the block was not run.
        """
        return self._changing(self._validate_key(key))

    @contextlib.asynccontextmanager
    async def _changing(self, key: str) -> AsyncIterator[None]:
        lease = self._client.lease(self._writer_ttl_s)
        try:
            marker = await self._put_marker(lease, key)
            try:
                yield
            finally:
                self._invalidate_locally(key)
                with no_deadline():
                    await self._announce(key, marker)
        finally:
            # This revokes the lease in the background, which deletes the cluster key `marker` if it still exists.
            lease.abandon()

    async def _put_marker(self, lease: Lease, key: str) -> bytes:
        try:
            await grant_internal_lease(self._client, lease)
            marker = self._marker_prefix + b"%x/" % lease.id + key_bytes(key)
            await self._client.put(marker, "", lease=lease.id, guards=())
        except (OutcomeUnknown, LeaseNotFound) as error:
            # The caller's change has not begun, so the source is unchanged. Only the write of the cluster key `marker`
            # is in doubt.
            raise Unavailable(f"{key!r} was not changed: {error}", code=error.code) from error
        return marker

    async def _announce(self, key: str, marker: bytes) -> None:
        # Put `_changed_key` as well as deleting the cluster key `marker`, because the marker's lease may have expired
        # while this process was paused. Deleting a missing marker causes no watch event, so the other caches would not
        # invalidate `key`.
        try:
            await self._client.txn(guards=()).then(Put(self._changed_key, key_bytes(key)), Delete(marker)).commit()
        except RaftkvError as error:
            # Raising would wrongly suggest that the source was not changed.
            LOG.warning("raftkv cache: other caches will not drop %r until the writer's lease ends: %s", key, error)

    async def _read(self, key: str) -> tuple[V | None, int]:
        """Return the source's value and a cluster revision. The value includes all changes up to that revision."""
        # This is the highest revision that the client has seen.
        revision = self._client.revision
        # A cancellation that the loader catches must not make this task look cancelled, because `load_timeout` would
        # then raise CancelledError instead of TimeIsUp.
        return await call_in_own_task(lambda: _await_if_needed(self._load_value(key))), revision

    async def _set(self, raw_key: Text, value: V | None, value_size: int | None = None) -> None:
        if self._store is None:
            raise ConfigError("store", "required by put() and delete(); without it, use changing() or invalidate()")
        await super()._set(raw_key, value, value_size)

    async def _write(self, key: str, value: V | None) -> None:
        assert self._store is not None, "`_set` must reject writes if there is no store function"
        async with self._changing(key):
            await _await_if_needed(self._store(key, value))

    def _on_event(self, event: Event) -> None:
        """Invalidate the key that a watch event reports as changed, if its value was loaded at an earlier revision.

        A put of the `cleared` key invalidates all keys.
        """
        if event.kind == "delete":
            if event.key.startswith(self._marker_prefix):
                _lease_id, _, changed_key = event.key.removeprefix(self._marker_prefix).partition(b"/")
                self._invalidate_locally(key_text(changed_key), older_than_revision=event.revision)
        elif event.key == self._changed_key:
            self._invalidate_locally(key_text(event.value), older_than_revision=event.revision)
        elif event.key == self._cleared_key:
            self._invalidate_all_locally()


async def _await_if_needed(result: Awaitable[V]) -> V:
    # The user's `load` or `store` may be synchronous. Awaiting the plain value that such a function returns would raise
    # TypeError, although the function has succeeded. A cache that buffers its writes (the option `write_behind`) would
    # then retry a successful write forever.
    return await result if hasattr(result, "__await__") else cast("V", result)
