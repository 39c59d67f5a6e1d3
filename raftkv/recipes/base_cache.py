"""What `Cache` and `KeyCache` share: reading through, one load at a time for a key, expiry, and the watch.

Three rules keep an old value from staying in the cache:

1. A change of a key drops its *flight*, the load in progress. The callers that wait for it get its result, but the
   cache does not keep it, and later callers begin a new load.
2. A write drops the entry instead of replacing it. Of two concurrent writers, neither knows which was the last.
3. Whenever the watch begins, at first or after a compaction, everything is dropped.
"""

from __future__ import annotations

import abc
import asyncio
import logging
import math
import random
import sys
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final, Generic, Self, TypedDict

from raftkv.client import AsyncClient, Closed, Compacted, ConfigError, Event, InvalidRequest, RaftkvError
from raftkv.client.keys import Text, to_bytes
from raftkv.client.options import check_seconds
from raftkv.recipes.background import Background, wait_at_most
from raftkv.recipes.cache_entries import ENTRY_BYTES, Entries, Entry, V, estimate_size
from raftkv.recipes.deadlines import deadline
from raftkv.recipes.forks import tell_of_forks
from raftkv.recipes.mixups import check_client
from raftkv.recipes.names import check_count
from raftkv.recipes.write_behind import WriteBehind

LOG: Final = logging.getLogger("raftkv")
WATCH_WAIT_S: Final = 5.0  # the first loads wait this long for the watch; then the cache works without it meanwhile
RELOAD_S: Final = 1.0  # while a stale answer is served, the source is asked for its key this often


class CacheOptions(TypedDict, total=False):
    """The keyword arguments of all caches; `BaseCache` explains them."""

    ttl: float
    miss_ttl: float
    stale_ttl: float
    jitter: float
    max_items: int
    max_bytes: int
    size_of: Callable[[Any], int]
    load_timeout: float
    write_behind: float | None


@dataclass(frozen=True, slots=True)
class CacheStats:
    """What a cache has done since it was made, and what it holds."""

    hits: int
    loads: int
    stale_answers: int
    evictions: int
    items: int
    bytes: int
    pending_writes: int


@dataclass(frozen=True, slots=True)
class _Flight(Generic[V]):
    task: asyncio.Task[V | None]
    revision: int  # the load began after all changes up to this revision


def key_text(key: Text) -> str:
    """A key as the cache knows it. Bytes that are not UTF-8 are escaped as in file names."""
    return to_bytes(key, "key").decode(errors="surrogateescape")


def key_bytes(key: str) -> bytes:
    """The reverse of `key_text`."""
    return key.encode(errors="surrogateescape")


class BaseCache(abc.ABC, Generic[V]):
    """A cache in this process. It begins its watch with the first read; `close` or `async with` ends it.

    Args:
        prefix: the keys to watch.
        ttl: seconds for which a value is served, from the start of its load. It bounds the age while the watch is cut.
        miss_ttl: the same for the answer that a key does not exist, but at most `ttl`; 0 does not remember misses.
        stale_ttl: seconds after that for which the old answer is served if the source fails.
        jitter: each time to live is shortened at random by up to this share.
        max_items, max_bytes: what the cache holds at most. As much again may wait to be written behind.
        size_of: the bytes of a value.
        load_timeout: a `deadline` for each load.
        write_behind: writes return at once, and reach the source after this many seconds; None writes through.
    """

    def __init__(
        self,
        client: AsyncClient,
        prefix: bytes,
        *,
        ttl: float = 60.0,
        miss_ttl: float = 5.0,
        stale_ttl: float = 0.0,
        jitter: float = 0.1,
        max_items: int = 100_000,
        max_bytes: int = 64 * 2**20,
        size_of: Callable[[Any], int] = estimate_size,
        load_timeout: float = 30.0,
        write_behind: float | None = None,
    ) -> None:
        check_seconds("ttl", ttl)
        check_seconds("load_timeout", load_timeout)
        for field, seconds in (("miss_ttl", miss_ttl), ("stale_ttl", stale_ttl)):
            if seconds != 0:
                check_seconds(field, seconds)
        if type(jitter) not in (int, float) or not 0 <= jitter < 1:
            raise ConfigError("jitter", f"{jitter!r} is not a share from 0 to below 1")
        limits = check_count("max_items", max_items, sys.maxsize), check_count("max_bytes", max_bytes, sys.maxsize)
        check_client(client, AsyncClient)
        self._client = client
        self._prefix = prefix
        self._ttl_s, self._miss_ttl_s, self._stale_ttl_s = ttl, min(miss_ttl, ttl), stale_ttl
        self._jitter = jitter
        self._size_of = size_of
        self._load_timeout_s = load_timeout
        self._entries: Entries[V] = Entries(*limits)
        self._pending: Entries[V] = Entries(*limits)  # a key in here has no entry and no flight
        self._lookup: Callable[[Any], Entry[V] | None] = self._entries.by_key.get
        self._flights: dict[str, _Flight[V]] = {}
        self._tasks = Background(f"raftkv cache {prefix!r}")
        self._behind: WriteBehind[V] | None = None
        if write_behind is not None:
            check_seconds("write_behind", write_behind)
            self._behind = WriteBehind(self._write, write_behind, self._pending, self._tasks)
        self._watcher: asyncio.Task[RaftkvError] | None = None
        self._watch_answered = asyncio.Event()  # the watch has begun, or failed
        self._watch_due = 0.0
        self._closed = False
        self._hits = self._loads = self._stale_answers = 0
        tell_of_forks(self)

    @abc.abstractmethod
    async def _read(self, key: str) -> tuple[V | None, int]:
        """The value at the source, and a revision up to which it has all changes."""

    @abc.abstractmethod
    async def _write(self, key: str, value: V | None) -> None:
        """Change the source, and `_drop` the key; None deletes."""

    @abc.abstractmethod
    def _on_event(self, event: Event) -> None:
        """Handle an event of the watch."""

    # --- reading ----------------------------------------------------------------------------------------------------

    async def get(self, key: Text) -> V | None:
        """The value of a key; None if the source has none. All callers get the same object, so do not change it.

        Raises:
            Exception: what the source raised, unless `stale_ttl` allows an old answer. Errors are not remembered.
            TimeIsUp: the load took longer than `load_timeout`.
        """
        entry = self._hit(key)
        return await self._miss(key) if entry is None else entry.value

    def _hit(self, key: Text) -> Entry[V] | None:
        """The entry of a key, if it is fresh. Any thread may call this."""
        entry = self._lookup(key if type(key) is str else key_text(key))
        if entry is None or monotonic() >= entry.fresh_until:
            return None
        entry.used = True
        self._hits += 1
        return entry

    async def _miss(self, given: Text) -> V | None:
        self._check(given)
        await self._ensure_watch()
        key = self._check(given)  # the cache may have been closed meanwhile
        known = self._pending.by_key.get(key) or self._hit(given)
        if known is not None:
            return known.value
        stale = self._stale(key)
        if stale is not None and stale.failed_at is not None:  # the source is down: no caller waits for it again
            if monotonic() - stale.failed_at >= RELOAD_S:
                self._flight(key)
            await asyncio.sleep(0)  # a caller's tight loop must let the load run
        else:
            task = self._flight(key)
            await asyncio.wait((task,))  # cancelling one caller must not cancel the load of all
            if task.cancelled():
                raise Closed("the load was cancelled, or the cache was closed")
            stale = self._stale(key)
            if task.exception() is None or stale is None:
                return task.result()
        stale.used = True
        self._stale_answers += 1
        return stale.value

    def _stale(self, key: str) -> Entry[V] | None:
        entry = self._lookup(key)
        return entry if entry is not None and monotonic() < entry.stale_until else None

    def _flight(self, key: str) -> asyncio.Task[V | None]:
        if key not in self._flights:
            task = self._tasks.start(self._load(key))
            task.add_done_callback(lambda _: task.cancelled() or task.exception())  # all callers may have left
            self._flights[key] = _Flight(task, self._client.revision)
        return self._flights[key].task

    async def _load(self, key: str) -> V | None:
        await asyncio.sleep(0)  # with an eager task factory, the flight is not registered yet
        self._loads += 1
        began = monotonic()
        try:
            async with deadline(self._load_timeout_s):
                value, revision = await self._read(key)
        except InvalidRequest:  # the source has answered, perhaps that the key may no longer be read
            self._entries.remove(key)
            raise
        except Exception as error:
            if (stale := self._stale(key)) is not None:
                if stale.failed_at is None:
                    LOG.warning("raftkv cache: %r is served stale after %r", key, error)
                stale.failed_at = monotonic()
            raise
        finally:
            is_current = key in self._flights and self._flights[key].task is asyncio.current_task()
            if is_current:
                del self._flights[key]
        if is_current:
            ttl_s = self._miss_ttl_s if value is None else self._ttl_s
            self._keep(key, value, revision, began + ttl_s * (1 - self._jitter * random.random()))
        return value

    def _keep(self, key: str, value: V | None, revision: int, fresh_until: float) -> None:
        if value is None and not self._miss_ttl_s:
            self._entries.remove(key)
        else:
            self._entries.add(key, self._entry(key, value, revision, fresh_until))

    def _entry(self, key: str, value: V | None, revision: int, fresh_until: float) -> Entry[V]:
        size = ENTRY_BYTES + sys.getsizeof(key) + (0 if value is None else self._size_of(value))
        return Entry(value, size, revision, fresh_until, fresh_until + self._stale_ttl_s)

    def _check(self, key: Text) -> str:
        if self._closed:
            raise Closed("this cache was closed")
        return key_text(key)

    # --- writing ----------------------------------------------------------------------------------------------------

    async def put(self, key: Text, value: V) -> None:
        """Write a value to the source. This cache shows it from now on, the others when their watch has told them."""
        await self._set(key, value)

    async def delete(self, key: Text) -> None:
        """As `put`, but deletes the key."""
        await self._set(key, None)

    async def _set(self, given: Text, value: V | None) -> None:
        key = self._check(given)
        if self._behind is None:
            await self._write(key, value)
        else:
            await self._behind.add(key, self._entry(key, value, 0, math.inf))
            self._drop(key)
            self._check(given)  # if the cache was closed while this waited for room, the write may never be made

    async def flush(self) -> None:
        """With `write_behind`: return when all earlier writes have reached the source, or raise the error of one."""
        if self._behind is not None:
            await self._behind.flush()

    # --- the watch --------------------------------------------------------------------------------------------------

    async def _ensure_watch(self) -> None:
        if self._watcher is None or self._watcher.done():
            self._watch_answered.clear()
            self._watch_due = monotonic() + WATCH_WAIT_S
            self._watcher = self._tasks.start(self._watch())
        watcher = self._watcher
        if not self._watch_answered.is_set():
            await wait_at_most(self._watch_answered, self._watch_due - monotonic())
        if watcher.done() and not watcher.cancelled():
            raise watcher.result()

    async def _watch(self) -> RaftkvError:
        """Handle events as long as possible. Returns the reason why that has ended."""
        try:
            while True:
                try:
                    async with self._client.watch(self._prefix, prefix=True, timeout=None) as watch:
                        self._drop_all()
                        self._watch_answered.set()
                        async for event in watch:
                            self._on_event(event)
                    return Closed("the client of this cache was closed")
                except Compacted:
                    self._drop_all()
        except RaftkvError as error:
            return error
        finally:
            self._drop_all()
            self._watch_answered.set()

    def _drop(self, key: str, revision: float = math.inf) -> Entry[V] | None:
        """Forget what is known of a key from before `revision`. Returns the entry if it was dropped."""
        if key in self._flights and self._flights[key].revision < revision:
            del self._flights[key]
        entry = self._lookup(key)
        if entry is None or entry.revision >= revision:
            return None
        self._entries.remove(key)
        return entry

    def _after_fork(self) -> None:
        if self._watcher is not None:  # the child has no watch; freeing the entries would make each fork slow
            self._lookup = lambda _: None

    def _drop_all(self) -> None:
        self._flights.clear()
        self._entries.clear()

    # --- the whole --------------------------------------------------------------------------------------------------

    def stats(self) -> CacheStats:
        """The counters now."""
        entries = self._entries
        counts = self._hits, self._loads, self._stale_answers, entries.evictions
        return CacheStats(*counts, len(entries.by_key), entries.bytes, len(self._pending.by_key))

    async def close(self) -> None:
        """`flush`, and end the watch. If writes fail, this raises their error; another `close` tries them again."""
        self._closed = True
        try:
            await self.flush()
        finally:
            await self._tasks.stop()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
