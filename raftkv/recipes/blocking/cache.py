"""Blocking wrappers for the caches. Cache hits are served in the calling thread, without locking.

A cache loads values from its *source*, the system that holds the real data. By default, writes reach the source
immediately. If the option `write_behind` is set, writes are first buffered for `write_behind` seconds. The asynchronous
classes document all arguments and errors.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, Generic, Self, TypeVar, Unpack

from raftkv.client import Client, Duration, Text
from raftkv.client.for_recipes import Block, LoopThread
from raftkv.common.shield import shield
from raftkv.recipes.blocking.context_adapter import BlockingContext
from raftkv.recipes.caches import cache, key_cache
from raftkv.recipes.caches.base_cache import BaseCache, CacheOptions, CacheStats, key_text
from raftkv.recipes.caches.cache_entries import V
from raftkv.recipes.support.failures import FailureLog
from raftkv.recipes.support.sync_async_checks import call_synchronous, check_client, check_synchronous

T = TypeVar("T")
THREADS_MAX: Final = 64  # how many of a `Cache`'s functions run at once, not counting those that wait for a cache
_this_thread: Final = threading.local()  # `pool` is set in the threads of a `_Pool`


def _call_without_exit(function: Callable[..., T], *args: object) -> T:
    try:
        return call_synchronous(function, *args)
    except (SystemExit, KeyboardInterrupt) as error:  # asyncio would let these stop the event loop
        raise RuntimeError(f"{function!r} raised {error!r} in a thread of the cache") from error


class _Pool:
    """Runs functions in threads. One that waits for a cache gives up its slot, which the awaited load may need."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(THREADS_MAX)
        self._failures = FailureLog()
        self.executor = ThreadPoolExecutor(THREADS_MAX**2, "raftkv-cache", lambda: setattr(_this_thread, "pool", self))

    async def run(self, function: Callable[..., T], *args: object) -> T:
        context = contextvars.copy_context()
        await self._slots.acquire()
        future = asyncio.wrap_future(self._submit(partial(context.run, _call_without_exit, function, *args)))
        future.add_done_callback(self._release)
        try:
            return await shield(future)  # a cancelled function goes on running, so it keeps its slot
        except asyncio.CancelledError:
            future.add_done_callback(partial(self._log_late_error, function))
            raise

    def _log_late_error(self, function: object, future: asyncio.Future[Any]) -> None:
        if not future.cancelled() and (error := future.exception()) is not None:
            self._failures.add(error, "raftkv cache: %r failed after its caller had left", function)

    def _submit(self, job: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()

        def run_job() -> None:
            try:
                future.set_result(job())
            except Exception as error:  # noqa: BLE001 - the caller gets it
                future.set_exception(error)

        # At exit, Python starts no more threads, but buffered writes must still be stored.
        if LoopThread.run_at_exit(run_job):
            return future
        try:
            return self.executor.submit(job)
        except RuntimeError as error:
            if "interpreter shutdown" not in str(error):
                future.set_exception(error)
                return future
        # The main thread has ended, and executors with it. Other threads and `atexit` functions still use the cache.
        try:
            threading.Thread(target=run_job, name="raftkv-cache").start()
        except RuntimeError:  # Python 3.12
            run_job()
        return future

    def _release(self, future: asyncio.Future[Any]) -> None:
        self._slots.release()
        if not future.cancelled():
            future.exception()  # otherwise, asyncio logs it if the caller has gone

    async def without_slot(self, waiting: Coroutine[Any, Any, T]) -> T:
        self._slots.release()
        try:
            return await waiting
        finally:
            await self._slots.acquire()


class BlockingBaseCache(Block, Generic[V]):
    """A blocking wrapper for `BaseCache`. `V` is the type of the cached values."""

    def __init__(self, client: Client, async_cache: BaseCache[V]) -> None:
        self._loop_thread = client.loop_thread  # runs a coroutine on the client's event loop, and waits for it
        self._wrapped = async_cache

    def get(self, key: Text) -> V | None:
        """Return the key's value, or None if it does not exist. Callers share the object and must not mutate it."""
        entry = self._wrapped._fresh_entry(key)  # None if the key is not cached, or its entry has expired
        if entry is not None:
            return entry.value
        pool: _Pool | None = getattr(_this_thread, "pool", None)
        miss = self._wrapped.get(key)
        return self._loop_thread.run(miss if pool is None else pool.without_slot(miss))

    # Generated by scripts/blocking.
    def flush(self) -> None:
        """Wait until all buffered `write_behind` writes have reached the source. If a write fails, raise its error."""
        self._loop_thread.run(self._wrapped.flush())

    # Generated by scripts/blocking.
    def stats(self) -> CacheStats:
        """Return the current statistics."""
        return self._wrapped.stats()

    # Generated by scripts/blocking.
    def close(self) -> None:
        """Flush buffered writes and stop the watch.

        If a write fails, raise its error. Calling `close` again retries that write.
        """
        self._loop_thread.run(self._wrapped.close())

    def __enter__(self) -> Self:
        twin = self._wrapped
        self._release_if_dropped(twin, twin._abandon, is_open=lambda: not twin._closed)
        return self

    def __exit__(self, *_: object) -> None:
        if self._begin_exit(self._wrapped._abandon):
            self.close()


class KeyCache(BlockingBaseCache[bytes]):
    """Caches the cluster's keys that begin with `prefix`. Works like `raftkv.recipes.KeyCache`."""

    _wrapped: key_cache.KeyCache

    def __init__(self, client: Client, prefix: Text, **options: Unpack[CacheOptions]) -> None:
        check_client(client, Client)
        super().__init__(client, key_cache.KeyCache(client.async_client, prefix, **options))

    # Docstring generated by scripts/blocking.
    def get(self, key: Text, *, min_revision: int = 0) -> bytes | None:
        """Return the key's value, or None if it does not exist.

        Args:
            key: the full key, including the prefix.
            min_revision: the revision of a completed write that the value must reflect. An older entry is discarded
                and loaded again.

        Raises:
            Unavailable: the cluster did not answer, and `stale_ttl` allows no expired entry. Errors are not cached.
            TimeIsUp: the load took longer than `load_timeout`.
        """
        if min_revision:
            return self._loop_thread.run(self._wrapped.get(key, min_revision=min_revision))
        entry = self._wrapped._fresh_entry(key)
        return super().get(key) if entry is None else entry.value

    # Generated by scripts/blocking.
    def put(self, key: Text, value: Text) -> None:
        """Write a value to the cluster, encoding text as UTF-8.

        This cache sees the new value immediately. Other caches see it when their watch reports the change.
        """
        self._loop_thread.run(self._wrapped.put(key, value))

    # Generated by scripts/blocking.
    def delete(self, key: Text) -> None:
        """Delete a key from the source. The change becomes visible as described for `put`."""
        self._loop_thread.run(self._wrapped.delete(key))


class Cache(BlockingBaseCache[V]):
    """Works like `raftkv.recipes.Cache`, with synchronous functions.

    `load` reads from the source, and runs in the cache's thread pool. `store` writes to the source, or deletes the key
    there if the value is None. With `write_behind`, `store` runs in the same pool. Without `write_behind`, it runs in
    the calling thread.

    All caches with the same `name` invalidate each other's keys. If a process dies while it is changing a key at the
    source, the key is invalidated after `writer_ttl` seconds.
    """

    _wrapped: cache.Cache[V]

    def __init__(
        self,
        client: Client,
        name: Text,
        load: Callable[[str], V | None],
        *,
        store: Callable[[str, V | None], object] | None = None,
        writer_ttl: Duration = 5.0,
        **options: Unpack[CacheOptions],
    ) -> None:
        check_client(client, Client)
        check_synchronous("load", load)
        if store is not None:
            check_synchronous("store", store)
        pool = self._pool = _Pool()

        async def load_in_thread(key: str) -> V | None:
            return await pool.run(load, key)

        async def store_in_thread(key: str, value: V | None) -> None:
            assert store is not None, "store_in_thread must not be used without a store function"
            await pool.run(store, key, value)

        async_store = None if store is None else store_in_thread
        async_cache = cache.Cache(
            client.async_client, name, load_in_thread, store=async_store, writer_ttl=writer_ttl, **options
        )
        super().__init__(client, async_cache)
        self._client = client
        self._write_through_store = store if options.get("write_behind") is None else None

    def put(self, key: Text, value: V) -> None:
        """Write a value to the source."""
        self._set(key, value)

    def delete(self, key: Text) -> None:
        """Delete a key from the source."""
        self._set(key, None)

    def _set(self, key: Text, value: V | None) -> None:
        if self._write_through_store is None:
            self._loop_thread.run(self._wrapped._set(key, value))
        else:
            with self.changing(key):
                call_synchronous(self._write_through_store, key_text(key), value)

    def changing(self, key: Text) -> AbstractContextManager[None]:
        """Return a context manager for code that changes `key` at the source. The key is invalidated afterwards."""
        return BlockingContext(self._client, self._wrapped.changing(key), f"changing({key_text(key)})")

    # Generated by scripts/blocking.
    def invalidate(self, key: Text) -> None:
        """Notify all caches that a key has changed at the source. It is safe to retry after any error."""
        self._loop_thread.run(self._wrapped.invalidate(key))

    # Generated by scripts/blocking.
    def invalidate_all(self) -> None:
        """Invalidate all keys in all caches."""
        self._loop_thread.run(self._wrapped.invalidate_all())

    def close(self) -> None:
        """Flush buffered writes, stop watching for changes, and shut down the thread pool."""
        super().close()
        self._pool.executor.shutdown(wait=False)
