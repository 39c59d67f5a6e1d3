"""A cache of any source behind a function. The cluster carries only the news that a key has changed.

    users = Cache(client, "users", load_user, store=store_user)
    user = await users.get("42")

A change is *announced* by a put of `<name>/.cache/changed`, with the changed key as its value. A writer may die between
its change and the announcement. So it first puts a *marker*, `<name>/.cache/changing/<id>/<key>`, with a lease. The
deletion of a marker is an announcement too, and the cluster makes that one when the lease ends.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Unpack, cast

from raftkv.client import (
    AsyncClient,
    ConfigError,
    Delete,
    Event,
    Lease,
    LeaseNotFound,
    OutcomeUnknown,
    Put,
    RaftkvError,
    Unavailable,
)
from raftkv.client.coordination.lease import check_ttl
from raftkv.client.keys import Text
from raftkv.recipes.base_cache import LOG, BaseCache, CacheOptions, key_bytes, key_text
from raftkv.recipes.cache_entries import V
from raftkv.recipes.names import prefix_of


class Cache(BaseCache[V]):
    """The answers of `load`, kept coherent with all caches of the same name.

    Args:
        client: of raftkv or etcd.
        name: caches of the same name tell each other of changes.
        load: returns the value of a key, or None if there is none.
        store: writes a value to the source, or deletes the key if the value is None. `put` and `delete` need it.
        writer_ttl: seconds after which the change of a writer that is not heard from is announced.
        options: see `BaseCache`.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        load: Callable[[str], Awaitable[V | None]],
        *,
        store: Callable[[str, V | None], Awaitable[object]] | None = None,
        writer_ttl: float = 5.0,
        **options: Unpack[CacheOptions],
    ) -> None:
        super().__init__(client, prefix_of(name, "cache"), **options)
        check_ttl(writer_ttl, "writer_ttl")
        self._load_value = load
        self._store = store
        self._writer_ttl_s = writer_ttl
        self._changed, self._cleared = self._prefix + b"changed", self._prefix + b"cleared"
        self._markers = self._prefix + b"changing/"

    async def invalidate(self, key: Text) -> None:
        """Tell all caches that a key has changed at the source. After any error, this may be repeated."""
        text = self._check(key)
        self._drop(text)
        await self._client.put(self._changed, key_bytes(text))

    async def invalidate_all(self) -> None:
        """As `invalidate`, for all keys."""
        self._drop_all()
        await self._client.put(self._cleared, "")

    def changing(self, key: Text) -> contextlib.AbstractAsyncContextManager[None]:
        """For a block that changes a key at the source. All caches drop the key afterwards, even if this process dies.

        Raises:
            Unavailable: the cluster did not answer, and the block was not run.
        """
        return self._changing(self._check(key))

    @contextlib.asynccontextmanager
    async def _changing(self, key: str) -> AsyncIterator[None]:
        lease = self._client.lease(self._writer_ttl_s)
        try:
            marker = await self._put_marker(lease, key)
            try:
                yield
            finally:
                self._drop(key)
                await self._announce(key, marker)
        finally:
            lease.abandon()  # each change has its own lease, so that this removes a marker that was left

    async def _put_marker(self, lease: Lease, key: str) -> bytes:
        try:
            await lease.grant()
            marker = self._markers + b"%x/" % lease.id + key_bytes(key)
            await self._client.put(marker, "", lease=lease.id)
        except (OutcomeUnknown, LeaseNotFound) as error:  # that is about the marker, not about the caller's change
            raise Unavailable(f"{key!r} was not changed: {error}", code=error.code) from error
        return marker

    async def _announce(self, key: str, marker: bytes) -> None:
        try:  # the put is for a writer that was paused for so long that its marker is gone
            await self._client.txn().then(Put(self._changed, key_bytes(key)), Delete(marker)).commit()
        except RaftkvError as error:  # the source has changed, so the caller must not be told that nothing was done
            LOG.warning("raftkv cache: the change of %r is announced only when its lease ends: %s", key, error)

    async def _read(self, key: str) -> tuple[V | None, int]:
        revision = self._client.revision
        return await _result_of(self._load_value(key)), revision

    async def _set(self, given: Text, value: V | None) -> None:
        if self._store is None:
            raise ConfigError("store", "put and delete need this function; without it, use changing() or invalidate()")
        await super()._set(given, value)

    async def _write(self, key: str, value: V | None) -> None:
        assert self._store is not None, "`_set` has checked it"
        async with self._changing(key):
            await _result_of(self._store(key, value))

    def _on_event(self, event: Event) -> None:
        if event.kind == "delete":
            if event.key.startswith(self._markers):
                self._drop(key_text(event.key.removeprefix(self._markers).partition(b"/")[2]), event.revision)
        elif event.key == self._changed:
            self._drop(key_text(event.value), event.revision)
        elif event.key == self._cleared:
            self._drop_all()


async def _result_of(returned: Awaitable[V]) -> V:
    # A plain function has done its work by now. After an error here, its write behind would be repeated for ever.
    return await returned if hasattr(returned, "__await__") else cast("V", returned)
