"""The caches for threads. A hit is answered in the caller's thread, without a lock."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import Final, Generic, Self, Unpack

from raftkv.client import Client
from raftkv.client.keys import Text
from raftkv.recipes import cache, key_cache
from raftkv.recipes.base_cache import BaseCache, CacheOptions, CacheStats, key_text
from raftkv.recipes.blocking.entering import entered
from raftkv.recipes.cache_entries import V
from raftkv.recipes.mixups import call_plain, check_client, check_plain

THREADS_MAX: Final = 64


class BlockingBaseCache(Generic[V]):
    """As `BaseCache`."""

    def __init__(self, client: Client, twin: BaseCache[V]) -> None:
        self._call = client._call
        self._twin = twin

    def get(self, key: Text) -> V | None:
        """As `BaseCache.get`."""
        entry = self._twin._hit(key)
        return self._call(self._twin.get(key)) if entry is None else entry.value

    def flush(self) -> None:
        """As `BaseCache.flush`."""
        self._call(self._twin.flush())

    def stats(self) -> CacheStats:
        """As `BaseCache.stats`."""
        return self._twin.stats()

    def close(self) -> None:
        """As `BaseCache.close`."""
        self._call(self._twin.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class KeyCache(BlockingBaseCache[bytes]):
    """As `raftkv.recipes.KeyCache`."""

    _twin: key_cache.KeyCache

    def __init__(self, client: Client, prefix: Text, **options: Unpack[CacheOptions]) -> None:
        check_client(client, Client)
        super().__init__(client, key_cache.KeyCache(client._twin, prefix, **options))

    def put(self, key: Text, value: Text) -> None:
        """As `KeyCache.put`."""
        self._call(self._twin.put(key, value))

    def delete(self, key: Text) -> None:
        """As `KeyCache.delete`."""
        self._call(self._twin.delete(key))


class Cache(BlockingBaseCache[V]):
    """As `raftkv.recipes.Cache`, with plain functions.

    `load` runs in threads of the cache. So does `store` with `write_behind`; otherwise it runs in its caller's thread.
    """

    _twin: cache.Cache[V]

    def __init__(
        self,
        client: Client,
        name: Text,
        load: Callable[[str], V | None],
        *,
        store: Callable[[str, V | None], object] | None = None,
        writer_ttl: float = 5.0,
        **options: Unpack[CacheOptions],
    ) -> None:
        check_client(client, Client)
        check_plain("load", load)
        if store is not None:
            check_plain("store", store)
        threads = self._threads = ThreadPoolExecutor(THREADS_MAX, "raftkv-cache")

        async def load_in_thread(key: str) -> V | None:
            return await asyncio.wrap_future(threads.submit(contextvars.copy_context().run, call_plain, load, key))

        async def store_in_thread(key: str, value: V | None) -> None:
            assert store is not None, "the twin does not get this function then"
            await asyncio.wrap_future(threads.submit(call_plain, store, key, value))

        in_thread = None if store is None else store_in_thread
        twin = cache.Cache(client._twin, name, load_in_thread, store=in_thread, writer_ttl=writer_ttl, **options)
        super().__init__(client, twin)
        self._client = client
        self._store_through = store if options.get("write_behind") is None else None

    def put(self, key: Text, value: V) -> None:
        """As `Cache.put`."""
        self._set(key, value)

    def delete(self, key: Text) -> None:
        """As `Cache.delete`."""
        self._set(key, None)

    def _set(self, key: Text, value: V | None) -> None:
        if self._store_through is None:
            self._call(self._twin._set(key, value))
        else:
            with self.changing(key):
                call_plain(self._store_through, key_text(key), value)

    def changing(self, key: Text) -> AbstractContextManager[None]:
        """As `Cache.changing`."""
        return entered(self._client, self._twin.changing(key))

    def invalidate(self, key: Text) -> None:
        """As `Cache.invalidate`."""
        self._call(self._twin.invalidate(key))

    def invalidate_all(self) -> None:
        """As `Cache.invalidate_all`."""
        self._call(self._twin.invalidate_all())

    def close(self) -> None:
        """As `Cache.close`."""
        super().close()
        self._threads.shutdown(wait=False)
