"""`BaseCache`: the read-through loading, expiry and watch-based invalidation shared by `Cache` and `KeyCache`.

A cache holds data from a *source*. The source of a `KeyCache` is the cluster. That of a `Cache` can be any system.
Both learn of changes through a watch on the cluster. Concurrent misses for a key share one load, called a *flight*.

An entry is *fresh* until its TTL expires. It is then *stale* for `stale_ttl`, and is served only if the source fails.

Three rules prevent an outdated value from staying in the cache:

1. If a key changes during a flight, the flight's result is not cached. Callers that are already waiting still get
   that result. Later callers start a new load.
2. A write invalidates the entry instead of updating it, because concurrent writers cannot tell which write the source
   applied last.
3. The whole cache is cleared whenever the watch starts, or restarts after a compaction, a restore or a wipe.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import logging
import math
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, Final, Generic, Self, TypedDict

from raftkv.client import (
    AsyncClient,
    Closed,
    Compacted,
    ConfigError,
    Duration,
    Event,
    InvalidRequest,
    PermissionDenied,
    QuotaExceeded,
    RaftkvError,
    Text,
    Unauthenticated,
)
from raftkv.client.for_recipes import (
    cancel_on_caller_deadline,
    check_seconds,
    has_close_begun,
    keep_open_during,
    no_deadline,
    to_bytes,
)
from raftkv.common.backoff import Backoff
from raftkv.common.cancelling import being_cancelled
from raftkv.common.randomness import RANDOM
from raftkv.common.shield import shield
from raftkv.host_process import register_for_fork
from raftkv.recipes.caches.cache_entries import ENTRY_OVERHEAD_BYTES, CacheEntry, EntryTable, V, estimate_size
from raftkv.recipes.resilience.deadlines import deadline
from raftkv.recipes.support.background import BackgroundTasks, call_in_own_task, wait_until_set
from raftkv.recipes.support.failures import FailureLog, TroubleLog
from raftkv.recipes.support.names import check_count
from raftkv.recipes.support.shared_leases import in_background
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.user_code import UserCodeCaller, call_in_loop
from raftkv.recipes.support.worker import TryAgain, Worker

LOG: Final = logging.getLogger("raftkv")
# Loads wait this long for the watch to start, and then proceed without it.
WATCH_WAIT_S: Final = 5.0
# The interval between attempts to reload a stale entry.
RELOAD_INTERVAL_S: Final = 1.0
# The maximum number of concurrent writes, each to a different key.
CONCURRENT_WRITES_MAX: Final = 16
RETRY_DELAY_S: Final = 1.0
# When the client is closed, the buffered writes get this much time to reach the source.
CLOSE_TIMEOUT_S: Final = 30.0
# InvalidRequest normally means that a write can never succeed. But after these subclasses of it, a retry may succeed.
TRANSIENT_REJECTIONS: Final = (QuotaExceeded, Unauthenticated, PermissionDenied)


class WriteBehind(Generic[V]):
    """Buffers writes in `pending`, flushes them after `delay_s`, and retries failed writes.

    A newer write replaces a buffered write of the same key. Writing None deletes the key.
    """

    def __init__(
        self,
        write: Callable[[str, V | None], Awaitable[None]],
        delay_s: float,
        pending: EntryTable[V],
        tasks: BackgroundTasks,
        client: AsyncClient,
        title: str,
        prefix: bytes,
    ) -> None:
        # The buffered writes by key, bounded by count and size.
        self.pending = pending
        # The function that writes one key and its value to the source.
        self._write = write
        self._delay_s = delay_s
        self._tasks = tasks
        self._title = title
        self._prefix = prefix
        self._client = client
        # This mutex prevents two writes of the same key from being reordered.
        self._flush_mutex = asyncio.Lock()
        self._delayed_flush_task: asyncio.Task[None] | None = None
        self._trouble = TroubleLog(title, "buffered writes are still pending")
        # True once the cache's `close` has begun, which then reports any loss itself.
        self.is_closing = False
        # True if a write was buffered after the last report of a loss.
        self._has_unreported_writes = False
        # The buffered keys that the user was not permitted to write at their last attempt.
        self._denied_keys: set[str] = set()
        # A permanently rejected write is dropped. `flush` raises its error later.
        self._dropped_write_error: InvalidRequest | None = None

    async def add(self, key: str, entry: CacheEntry[V]) -> None:
        """Buffer a write.

        If the buffer is full, flush it first. If the flush fails and the buffer is still full, raise the error.
        """
        while not self.pending.has_capacity(entry.size):
            previous_entry = self.pending.by_key.get(key)
            if previous_entry is not None and previous_entry.size >= entry.size:
                # Replacing the previous entry needs no extra capacity.
                break
            if not self.pending.by_key:
                # The entry is larger than the whole buffer, so write it directly.
                return await self._write_directly(key, entry.value)
            error = await self._write_all()
            if error is not None and not self.pending.has_capacity(entry.size):
                raise error
        if has_close_begun(self._client):
            # The client's last flush may be over, so the caller must learn whether this write was stored.
            return await self._write_directly(key, entry.value)
        self.pending.add(key, entry)
        self._has_unreported_writes = True
        if self._delayed_flush_task is None or self._delayed_flush_task.done():
            self._delayed_flush_task = self._tasks.start(self._write_later())
            keep_open_during(self._client, self._delayed_flush_task)
            remove_callback = self._client.before_close(partial(self._flush_before_close))
            self._delayed_flush_task.add_done_callback(lambda _: self._on_flusher_done(remove_callback))
        return None

    async def _write_directly(self, key: str, value: V | None) -> None:
        async with self._flush_mutex:
            older = self.pending.by_key.get(key)
            await self._write(key, value)
            if older is not None and self.pending.by_key.get(key) is older:
                self.pending.remove(key)

    def _on_flusher_done(self, remove_callback: Callable[[], object]) -> None:
        remove_callback()
        task = self._delayed_flush_task
        # `add` may have started the next task already.
        if self.is_closing or task is None or not task.done():
            return
        # Only the cache's `close` and the end of the event loop cancel the task.
        reason = "neither the cache nor its client was closed" if task.cancelled() else "the client is closed"
        self.report_loss(f"are lost, because {reason}")

    async def _flush_before_close(self) -> None:
        error: Exception | None
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                with no_deadline():
                    error = await self._write_all()
        except TimeoutError:
            error = TimeoutError(f"the source took more than {CLOSE_TIMEOUT_S:g} s")
        except asyncio.CancelledError:
            # The client finishes a cancelled close in the background, which must include this flush.
            self._client.before_close(partial(self._flush_before_close))
            # The program may end before that, so the report cannot wait for the outcome.
            self.report_loss("may be lost, because the client's `close` was cancelled")
            raise
        self.report_loss(f"are lost: {error!r}")

    def report_loss(self, verdict: str) -> None:
        """Log an error about the writes that are still buffered, unless they were reported already."""
        if self._has_unreported_writes and (count := len(self.pending.by_key)):
            self._has_unreported_writes = False
            LOG.error("%s: %d buffered writes %s", self._title, count, verdict)

    async def flush(self) -> None:
        """Apply all buffered writes. If a write fails, raise its error."""
        error = await self._write_all()
        if error is None:
            error, self._dropped_write_error = self._dropped_write_error, None
        if error is not None:
            raise error

    async def _write_later(self) -> None:
        pause_s = max(self._delay_s, RETRY_DELAY_S)
        worker = Worker(None, has_caller=False, pauses=Backoff(pause_s, pause_s))

        async def write() -> None:
            if (error := await self._write_all()) is None:
                return
            # The source may raise any exception, and only a closed client ends the retries.
            if isinstance(error, Closed):
                raise error
            self._trouble.add(error, is_repeat=worker.failures > 0)
            raise TryAgain

        with contextlib.suppress(Closed):
            while self.pending.by_key:
                await asyncio.sleep(self._delay_s)
                with self._trouble.reporting_outages(self._client, self._prefix):
                    await worker.persist(write)
                self._trouble.note_progress()

    @cancel_on_caller_deadline
    async def _write_all(self) -> Exception | None:
        """Try to apply the buffered writes once, and return an error if any failed.

        The writes continue if the caller is cancelled, because `write` may run in a thread, where it cannot be stopped.
        """
        return await shield(self._tasks.start(self._run_writers()))

    async def _run_writers(self) -> Exception | None:
        async with self._flush_mutex:
            # The writers pop keys from the end of this list. They reach the denied keys last, because the user may
            # never get their permission, and they must not delay the other keys.
            keys = sorted(self.pending.by_key, key=self._denied_keys.__contains__)[::-1]
            errors = await asyncio.gather(
                *(self._write_keys(keys) for _ in range(min(CONCURRENT_WRITES_MAX, len(keys))))
            )
        return next((error for error in errors if error is not None), None)

    async def _write_keys(self, keys: list[str]) -> Exception | None:
        """Take keys from `keys`, which all concurrent writers share, and write their buffered values.

        Stop at the first retryable error and return it, to avoid flooding a failing source. The first denial of a key
        is returned only at the end, because it says nothing about the other keys.
        """
        denial = None
        while keys:
            key = keys.pop()
            entry = self.pending.by_key[key]
            try:
                await self._write_in_background(key, entry.value)
            except Exception as error:  # noqa: BLE001
                # `_write` runs the user's code, which may raise any exception. The caller reports the error.
                if not isinstance(error, InvalidRequest) or isinstance(error, TRANSIENT_REJECTIONS):
                    # A key that always fails must not block the other keys.
                    self.pending.by_key.move_to_end(key)
                    if not isinstance(error, PermissionDenied) or key in self._denied_keys:
                        return error
                    self._denied_keys.add(key)
                    denial = error
                    continue
                LOG.error("%s: the buffered write of %r is lost: %s", self._title, key, error)
                self._dropped_write_error = error
            self._denied_keys.discard(key)
            # Keep the key in the buffer if a newer write has replaced the entry meanwhile.
            if self.pending.by_key[key] is entry:
                self.pending.remove(key)
        return denial

    async def _write_in_background(self, key: str, value: V | None) -> None:
        """Write one value to the source, and raise CancelledError only if the current task is being cancelled.

        A CancelledError from the user's code would otherwise end the flush and all its retries without a message.
        """
        try:
            await call_in_own_task(partial(self._write, key, value))
        except asyncio.CancelledError as error:
            if being_cancelled():
                raise
            raise RuntimeError(f"the write of {key!r} awaited something that was cancelled") from error


class CacheOptions(TypedDict, total=False):
    """The keyword arguments of `Cache` and `KeyCache`, which set their expiry times, capacity and write buffering.

    ```python
    from raftkv.recipes.blocking import KeyCache

    with KeyCache(client, "config/", ttl=30, max_items=1000) as config:
        print(config.get("config/color"))
    ```

    Attributes:
        ttl: seconds to serve a value, counted from the start of its load; 60 by default. While the watch is
            disconnected, the cache learns of no changes, and only this TTL limits how outdated a value can be.
        miss_ttl: seconds to remember that a key does not exist, capped at `ttl`; 5 by default. With 0, missing keys are
            not cached.
        stale_ttl: seconds to keep serving an expired entry if the source fails; 0 by default. Meanwhile, reads of the
            key reload it in the background, at most once a second.
        jitter: the largest fraction by which each TTL is randomly shortened. The default, 0.1, shortens it by 0 to 10%.
        max_items: the capacity, 100,000 by default. Beyond it, entries that were not read recently are evicted.
        max_bytes: the capacity in bytes, 64 MiB by default. The write-behind buffer has its own capacity of `max_items`
            and `max_bytes`, and `put` waits while the buffer is full.
        size_of: returns the size of a value in bytes. The default estimate includes the contents of containers and
            dataclasses, but not those of other nested objects. A blocking cache calls your function in a worker thread
            or, for a buffered write, in the thread that calls `put`. When a cached key changes, a `KeyCache` serves the
            new value before measuring it, and can exceed `max_bytes` until then.
        load_timeout: seconds allowed for each load, 30 by default. After that, the reads that wait for the load raise
            `TimeIsUp`, and the next read starts a new load.
        write_behind: if set, writes are buffered and reach the source after this many seconds. Failed writes are
            retried unless the cluster rejects them permanently; a full quota, a failed login or a missing permission
            only delays them. Closing the cache or its client flushes the buffer, as does a normal exit with a blocking
            client. Every loss is logged as an error. By default, each write waits for the source.
    """

    ttl: Duration
    miss_ttl: Duration
    stale_ttl: Duration
    jitter: float
    max_items: int
    max_bytes: int
    size_of: Callable[[Any], int]
    load_timeout: Duration
    write_behind: Duration | None


@dataclass(frozen=True, slots=True)
class CacheStats:
    """A cache's cumulative counters and current size."""

    hits: int
    loads: int
    stale_answers: int
    """The number of reads that returned an expired value because the source failed."""
    evictions: int
    items: int
    bytes: int
    pending_writes: int


@dataclass(slots=True)
class _Flight(Generic[V]):
    task: asyncio.Task[V | None]
    # The highest cluster revision that the client had seen when the load began.
    revision: int
    waiters: int = 0


def key_text(key: Text) -> str:
    """Return `key` as text. Bytes that are not valid UTF-8 become surrogate escapes."""
    return to_bytes(key, "key").decode(errors="surrogateescape")


def key_bytes(key: str) -> bytes:
    """Convert the result of `key_text` back to bytes."""
    return key.encode(errors="surrogateescape")


class BaseCache(abc.ABC, Generic[V]):
    """An in-process cache. Its watch starts on the first read, and stops on `close` or when `async with` exits.

    `V` is the type of the cached values. `prefix` selects the keys to watch, and `CacheOptions` describes the other
    arguments.
    """

    # The function through which the cache calls the user's `size_of`. A blocking cache may replace it to use a thread.
    _call_user_code: UserCodeCaller = staticmethod(call_in_loop)

    def __init__(
        self,
        client: AsyncClient,
        prefix: bytes,
        *,
        ttl: Duration = 60.0,
        miss_ttl: Duration = 5.0,
        stale_ttl: Duration = 0.0,
        jitter: float = 0.1,
        max_items: int = 100_000,
        max_bytes: int = 64 * 2**20,
        size_of: Callable[[Any], int] = estimate_size,
        load_timeout: Duration = 30.0,
        write_behind: Duration | None = None,
    ) -> None:
        ttl = check_seconds("ttl", ttl)
        load_timeout = check_seconds("load_timeout", load_timeout)
        miss_ttl = check_seconds("miss_ttl", miss_ttl, allow_zero=True)
        stale_ttl = check_seconds("stale_ttl", stale_ttl, allow_zero=True)
        if type(jitter) not in (int, float) or not 0 <= jitter < 1:
            raise ConfigError("jitter", f"{jitter!r} must be a number that is at least 0 and less than 1")
        limits = check_count("max_items", max_items, sys.maxsize), check_count("max_bytes", max_bytes, sys.maxsize)
        check_client(client, AsyncClient)
        self._client = client
        self._prefix = prefix
        self._ttl_s = ttl
        self._miss_ttl_s = min(miss_ttl, ttl)
        self._stale_ttl_s = stale_ttl
        self._jitter = jitter
        self._size_of = size_of
        self._load_timeout_s = load_timeout
        self._entries: EntryTable[V] = EntryTable(*limits)
        # The write-behind buffer. While a key is buffered here, it has no entry in `_entries` and no load in
        # `_flights`.
        self._pending_writes: EntryTable[V] = EntryTable(*limits)
        # This function returns a key's entry, or None. It is an attribute so that `_after_fork` can replace it.
        self._lookup: Callable[[Any], CacheEntry[V] | None] = self._entries.by_key.get
        self._flights: dict[str, _Flight[V]] = {}
        title = f"raftkv cache {key_text(prefix)!r}"
        self._tasks = BackgroundTasks(title)
        self._write_behind: WriteBehind[V] | None = None
        if write_behind is not None:
            write_behind = check_seconds("write_behind", write_behind)
            self._write_behind = WriteBehind(
                self._write, write_behind, self._pending_writes, self._tasks, client, title, prefix
            )
        # The task that runs the watch. Its result is the error that ended the watch.
        self._watcher: asyncio.Task[RaftkvError] | None = None
        self._watch_started_or_failed = asyncio.Event()
        # After this `monotonic()` time, loads no longer wait for the watch to start.
        self._watch_wait_deadline = 0.0
        self._closed = False
        self._failures = FailureLog()
        self._hits = self._loads = self._stale_answers = 0
        register_for_fork(self)

    @abc.abstractmethod
    async def _read(self, key: str) -> tuple[V | None, int]:
        """Read a key from the source. Return its value and a cluster revision.

        If the watch reports a change at or below that revision, the value already includes the change.
        """

    @abc.abstractmethod
    async def _write(self, key: str, value: V | None) -> None:
        """Write `value` to the source and invalidate the key. A value of None deletes the key."""

    @abc.abstractmethod
    def _on_event(self, event: Event) -> None:
        """Handle a watch event."""

    # --- reading ----------------------------------------------------------------------------------------------------

    async def get(self, key: Text) -> V | None:
        """Return the key's value, or None if it does not exist. Callers share the object and must not mutate it.

        Raises:
            Exception: the source's error, unless `stale_ttl` allows serving an expired entry. Errors are not cached.
            TimeIsUp: the load took longer than `load_timeout`.
        """
        entry = self._fresh_entry(key)
        return await self._get_after_miss(key) if entry is None else entry.value

    def _fresh_entry(self, key: Text) -> CacheEntry[V] | None:
        """Return the entry of a key, if it is fresh. Thread-safe."""
        entry = self._lookup(key if type(key) is str else key_text(key))
        if entry is None or monotonic() >= entry.fresh_until:
            return None
        # This flag makes the entry less likely to be evicted.
        entry.recently_used = True
        self._hits += 1
        return entry

    @cancel_on_caller_deadline
    async def _get_after_miss(self, raw_key: Text) -> V | None:
        self._validate_key(raw_key)
        await self._ensure_watch()
        # Validate again, because the cache may have been closed meanwhile.
        key = self._validate_key(raw_key)
        cached_entry = self._pending_writes.by_key.get(key) or self._fresh_entry(raw_key)
        if cached_entry is not None:
            return cached_entry.value
        stale_entry = self._stale_entry(key)
        if stale_entry is not None and stale_entry.failed_at is not None:
            # The last reload failed, so serve the stale entry and retry in the background.
            if monotonic() - stale_entry.failed_at >= RELOAD_INTERVAL_S:
                self._ensure_flight(key)
            # Yield, so that a caller's tight loop cannot starve the background task that reloads the key.
            await asyncio.sleep(0)
        else:
            flight = self._ensure_flight(key)
            task = flight.task
            flight.waiters += 1
            try:
                # With `await task`, a cancelled caller would cancel the shared load.
                await asyncio.wait((task,))
            finally:
                flight.waiters -= 1
            if task.cancelled():
                raise Closed("the load was cancelled, or the cache was closed")
            stale_entry = self._stale_entry(key)
            if task.exception() is None or stale_entry is None:
                return task.result()
        stale_entry.recently_used = True
        self._stale_answers += 1
        return stale_entry.value

    def _stale_entry(self, key: str) -> CacheEntry[V] | None:
        entry = self._lookup(key)
        return entry if entry is not None and monotonic() < entry.stale_until else None

    def _ensure_flight(self, key: str) -> _Flight[V]:
        if key not in self._flights:
            # `client.revision` is the highest revision that the client has seen.
            flight = self._flights[key] = _Flight(self._tasks.start(self._load(key)), self._client.revision)
            flight.task.add_done_callback(lambda _: self._log_unreceived_error(key, flight))
        return self._flights[key]

    def _log_unreceived_error(self, key: str, flight: _Flight[V]) -> None:
        error = None if flight.task.cancelled() else flight.task.exception()
        # Log nothing here if the key has a stale entry, because `_load` logs the first failed reload of such an entry.
        if error is not None and not flight.waiters and self._stale_entry(key) is None:
            self._failures.add(error, "raftkv cache: loading %r failed, and no caller waits for it", key)

    async def _load(self, key: str) -> V | None:
        # Yield, so that `_ensure_flight` can register this task even under `asyncio.eager_task_factory`.
        await asyncio.sleep(0)
        self._loads += 1
        started_at = monotonic()
        try:
            async with deadline(self._load_timeout_s):
                value, revision = await self._read(key)
            size = await self._entry_size(key, value)
        except InvalidRequest:
            # The user's permission may have been revoked, in which case no stale entry may be served.
            self._entries.remove(key)
            raise
        except Exception as error:
            if (stale_entry := self._stale_entry(key)) is not None:
                if stale_entry.failed_at is None:
                    self._failures.add(error, "raftkv cache: serving a stale value for %r, as reloading failed", key)
                stale_entry.failed_at = monotonic()
            raise
        finally:
            # An invalidation during this load removes the load from `_flights`. The result is cached only if that has
            # not happened.
            is_current = key in self._flights and self._flights[key].task is asyncio.current_task()
            if is_current:
                del self._flights[key]
        if is_current:
            ttl_s = self._miss_ttl_s if value is None else self._ttl_s
            self._cache_value(key, value, size, revision, started_at + ttl_s * (1 - self._jitter * RANDOM.random()))
        return value

    def _cache_value(self, key: str, value: V | None, size: int, revision: int, fresh_until: float) -> None:
        if value is None and not self._miss_ttl_s:
            self._entries.remove(key)
        else:
            self._entries.add(key, CacheEntry(value, size, revision, fresh_until, fresh_until + self._stale_ttl_s))

    async def _entry_size(self, key: str, value: V | None, value_size: int | None = None) -> int:
        """Return the size of an entry in bytes. In a blocking cache, other tasks may run while `size_of` is called.

        Args:
            value_size: the result of `size_of`, if the caller has it already.
        """
        if value_size is None:
            value_size = 0 if value is None else await self._call_user_code(self._size_of, value)
        return ENTRY_OVERHEAD_BYTES + sys.getsizeof(key) + value_size

    def _validate_key(self, key: Text) -> str:
        if self._closed:
            raise Closed("this cache was closed")
        return key_text(key)

    # --- writing ----------------------------------------------------------------------------------------------------

    async def put(self, key: Text, value: V) -> None:
        """Write a value to the source.

        This cache sees the new value immediately. Other caches see it when their watch reports the change.
        """
        await self._set(key, value)

    async def delete(self, key: Text) -> None:
        """Delete a key from the source. The change becomes visible as described for `put`."""
        await self._set(key, None)

    async def _set(self, raw_key: Text, value: V | None, value_size: int | None = None) -> None:
        key = self._validate_key(raw_key)
        if self._write_behind is None:
            await self._write(key, value)
        else:
            size = await self._entry_size(key, value, value_size)
            entry = CacheEntry(value, size, revision=0, fresh_until=math.inf, stale_until=math.inf)
            await self._write_behind.add(key, entry)
            self._invalidate_locally(key)
            # Raise Closed if the cache was closed while `add` waited, because the write may then never be flushed.
            self._validate_key(raw_key)

    @cancel_on_caller_deadline
    async def flush(self) -> None:
        """Wait until all buffered `write_behind` writes have reached the source. If a write fails, raise its error."""
        if self._write_behind is not None:
            await self._write_behind.flush()

    # --- the watch --------------------------------------------------------------------------------------------------

    async def _ensure_watch(self) -> None:
        if self._watcher is None or self._watcher.done():
            self._watch_started_or_failed.clear()
            self._watch_wait_deadline = monotonic() + WATCH_WAIT_S
            self._watcher = self._tasks.start(self._watch())
        watcher = self._watcher
        if not self._watch_started_or_failed.is_set():
            await wait_until_set(self._watch_started_or_failed, timeout_s=self._watch_wait_deadline - monotonic())
        if watcher.done() and not watcher.cancelled():
            raise watcher.result()

    async def _watch(self) -> RaftkvError:
        """Process watch events until the watch fails or the client closes, and return the corresponding error."""
        try:
            while True:
                try:
                    async with self._client.watch(self._prefix, prefix=True, timeout=None) as watch:
                        self._invalidate_all_locally()
                        self._watch_started_or_failed.set()
                        async for event in watch:
                            self._on_event(event)
                    return Closed("the client of this cache was closed")
                except Compacted:
                    self._invalidate_all_locally()
        except RaftkvError as error:
            return error
        finally:
            self._invalidate_all_locally()
            self._watch_started_or_failed.set()

    def _invalidate_locally(self, key: str, older_than_revision: float = math.inf) -> CacheEntry[V] | None:
        """Discard the key's entry and running load if they predate the revision. Return the discarded entry, if any."""
        if key in self._flights and self._flights[key].revision < older_than_revision:
            del self._flights[key]
        entry = self._lookup(key)
        if entry is None or entry.revision >= older_than_revision:
            return None
        self._entries.remove(key)
        return entry

    def _after_fork(self) -> None:
        if self._watcher is not None:
            # The watch does not run in a forked child, so the entries would become outdated. Make every lookup a miss.
            # Clearing the entries would also work, but would slow down every fork.
            self._lookup = lambda _: None

    def _invalidate_all_locally(self) -> None:
        self._flights.clear()
        self._entries.clear()

    # --- statistics and shutdown ------------------------------------------------------------------------------------

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._prefix!r} with {len(self._entries.by_key)} items>"

    def stats(self) -> CacheStats:
        """Return the current statistics."""
        return CacheStats(
            hits=self._hits,
            loads=self._loads,
            stale_answers=self._stale_answers,
            evictions=self._entries.evictions,
            items=len(self._entries.by_key),
            bytes=self._entries.bytes,
            pending_writes=len(self._pending_writes.by_key),
        )

    async def close(self) -> None:
        """Flush buffered writes and stop the watch.

        If a write fails, raise its error. Calling `close` again retries that write.
        """
        self._closed = True
        if (buffer := self._write_behind) is None:
            await self._tasks.stop()
            return
        buffer.is_closing = True
        try:
            # Flush even if the caller's `deadline` block has run out of time.
            with no_deadline():
                await self.flush()
        except asyncio.CancelledError:
            buffer.report_loss("may be lost, because `close` was cancelled")
            raise
        except Exception as error:
            buffer.report_loss(f"are lost unless `close` is called again: {error!r}")
            raise
        finally:
            await self._tasks.stop()

    def _abandon(self) -> None:
        """Close the cache in the background."""

        async def close() -> None:
            # `close` has logged the loss that its error stands for.
            with contextlib.suppress(Exception):
                await self.close()

        if not self._closed:
            self._client.delay_close(in_background(close()), CLOSE_TIMEOUT_S)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
