"""`KeyCache`: a local cache of the cluster's keys. A watch keeps it up to date with the writes of all clients."""

from __future__ import annotations

import asyncio
import itertools
import sys
from dataclasses import replace
from typing import Unpack

from raftkv.client import AsyncClient, Branches, ConfigError, Delete, Event, Key, Put, Text
from raftkv.client.for_recipes import to_bytes
from raftkv.recipes.caches.base_cache import BaseCache, CacheOptions, key_bytes, key_text
from raftkv.recipes.support.names import check_count
from raftkv.recipes.support.transactions import commit_with_retries, pause_after_conflict


class KeyCache(BaseCache[bytes]):
    """An in-memory cache of the cluster's keys that begin with `prefix`. Each value is loaded when it is first read.

    The cache follows every client's writes with one watch, so its reads can lag behind and are not linearizable. It
    stays correct when a slow load finishes after a write.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.KeyCache`.

    ```python
    async with KeyCache(client, "config/") as config:
        await config.put("config/color", "green")
        assert await config.get("config/color") == b"green"
    ```

    Args:
        client: a raftkv or etcd client.
        prefix: the key prefix to cache; "" means all keys. Methods take full keys, including the prefix.
        options: expiry times such as `ttl`, size limits such as `max_items`, and write buffering. See
            `CacheOptions`.

    A cache that a forked child has inherited raises `Closed`.
    """

    _measuring: asyncio.Task[None] | None = None
    # The keys whose entry sizes the `_measuring` task still has to compute, in order.
    _unmeasured_keys: dict[str, None]

    def __init__(self, client: AsyncClient, prefix: Text, **options: Unpack[CacheOptions]) -> None:
        super().__init__(client, to_bytes(prefix, "prefix"), **options)

    async def get(self, key: Text, *, min_revision: int = 0) -> bytes | None:
        """Return the key's value, or None if it does not exist.

        Args:
            key: the full key, including the prefix.
            min_revision: the revision of a completed write that the value must reflect. A cached value from an earlier
                revision is discarded, and the key is read again.

        Raises:
            Unavailable: the cluster did not respond, and there is no expired entry that `stale_ttl` allows serving.
                Errors are not cached.
            TimeIsUp: the load took longer than `load_timeout`.
        """
        if min_revision:
            self._invalidate_locally(self._validate_key(key), check_count("min_revision", min_revision, sys.maxsize))
        entry = self._fresh_entry(key)
        return await self._get_after_miss(key) if entry is None else entry.value

    async def put(self, key: Text, value: Text) -> None:
        """Write a value to the cluster, encoding text as UTF-8.

        This cache sees the new value immediately. Other caches see it when their watch reports the change.
        """
        await super().put(key, to_bytes(value, "value"))

    def _validate_key(self, key: Text) -> str:
        if not to_bytes(key, "key").startswith(self._prefix):
            raise ConfigError("key", f"{key!r} does not begin with the cache's prefix {self._prefix!r}")
        return super()._validate_key(key)

    async def _read(self, key: str) -> tuple[bytes | None, int]:
        """Return the key's value (None if the key does not exist), and the revision of the read."""
        read_result = await self._client.range(key_bytes(key), serializable=False)
        return read_result.items[0].value if read_result else None, read_result.revision

    async def _write(self, key: str, value: bytes | None) -> None:
        """Write `value` to the cluster, or delete the key if `value` is None."""
        try:
            if self._write_behind is not None and not self._client.is_raftkv:
                await self._compare_and_swap(key_bytes(key), value)
            elif value is None:
                await self._client.delete(key_bytes(key), guards=())
            else:
                await self._client.put(key_bytes(key), value, guards=())
        finally:
            # Even a failed call may have changed the key.
            self._invalidate_locally(key)

    async def _compare_and_swap(self, key: bytes, value: bytes | None) -> None:
        """Put or delete the key, on the condition that it has not changed since it was read. Retry on a conflict.

        A buffered write is repeated after a lost response, and etcd may still execute the first attempt much later. The
        condition keeps that attempt from undoing a newer write.
        """
        for conflicts in itertools.count():
            found = await self._client.range(key, keys_only=True, serializable=False)
            unchanged = Key(key).mod_revision == (found.items[0].mod_revision if found.items else 0)
            write = Branches(when=(unchanged,), then=(Delete(key) if value is None else Put(key, value),))
            if await commit_with_retries(self._client, write):
                return
            await pause_after_conflict(conflicts)

    def _on_event(self, event: Event) -> None:
        key = key_text(event.key)
        old_entry = self._invalidate_locally(key, older_than_revision=event.revision)
        if old_entry is not None:
            # The key was cached, and its entry was older than the event.
            # If the watch lags, the cluster may already have an even newer value. The event therefore does not prove
            # that its value is current, so the new entry keeps the old entry's expiry time.
            value = event.value if event.kind == "put" else None
            self._cache_value(key, value, old_entry.size, event.revision, old_entry.fresh_until)
            self._measure_soon(key)

    def _measure_soon(self, key: str) -> None:
        """Queue the key so that a background task computes the size of its entry.

        The watch then never has to wait for `size_of`, which a blocking cache may run in another thread.
        """
        if self._measuring is None or self._measuring.done():
            self._unmeasured_keys = {key: None}
            self._measuring = self._tasks.start(self._measure_entries())
        else:
            self._unmeasured_keys[key] = None

    async def _measure_entries(self) -> None:
        while self._unmeasured_keys:
            keys, self._unmeasured_keys = self._unmeasured_keys, {}
            for key in keys:
                if (entry := self._lookup(key)) is None:
                    continue
                try:
                    size = await self._entry_size(key, entry.value)
                except Exception:  # noqa: BLE001 - the next load raises it
                    self._entries.remove(key)
                else:
                    # If the key has changed again and is queued for another measurement, this size is the best estimate
                    # until then.
                    latest = self._lookup(key)
                    if latest is not None and (latest is entry or key in self._unmeasured_keys):
                        self._entries.add(key, replace(latest, size=size))
