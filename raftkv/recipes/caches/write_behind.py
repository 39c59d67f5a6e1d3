"""`WriteBehind`: buffers a cache's writes and applies them later to the *source*, the system being cached.

A newer write replaces a buffered write of the same key. Writing None deletes the key.
"""

from __future__ import annotations

import asyncio
import logging
import warnings
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Generic

from raftkv.client import AsyncClient, Closed, InvalidRequest, QuotaExceeded, Unauthenticated
from raftkv.client.deadline_scope import cancel_on_caller_deadline, no_deadline
from raftkv.recipes.caches.cache_entries import CacheEntry, EntryTable, V  # `V` is the type of the cached values
from raftkv.recipes.support.background import BackgroundTasks

LOG: Final = logging.getLogger("raftkv")
CONCURRENT_WRITES_MAX: Final = 16  # maximum number of concurrent writes, each to a different key
RETRY_DELAY_S: Final = 1.0
CLOSE_TIMEOUT_S: Final = 30.0  # for the writes that are pending when the client is closed
# InvalidRequest normally means that a write can never succeed. After these subclasses of it, a retry may succeed.
TRANSIENT_REJECTIONS: Final = (QuotaExceeded, Unauthenticated)


class WriteBehind(Generic[V]):
    """Buffers writes in `pending`, flushes them after `delay_s`, and retries failed writes."""

    def __init__(
        self,
        write: Callable[[str, V | None], Awaitable[None]],
        delay_s: float,
        pending: EntryTable[V],
        tasks: BackgroundTasks,
        client: AsyncClient,
    ) -> None:
        self.pending = pending  # a table of entries by key, bounded by count and size
        self._write = write  # writes one key and its value to the source
        self._delay_s = delay_s
        self._tasks = tasks
        self._client = client
        self._flush_mutex = asyncio.Lock()  # prevents two writes of the same key from being reordered
        self._delayed_flush_task: asyncio.Task[None] | None = None
        self.is_reported = False  # whether the program learns by other means that writes are still pending
        # A permanently rejected write is dropped. `flush` raises its error later.
        self._dropped_write_error: InvalidRequest | None = None

    async def add(self, key: str, entry: CacheEntry[V]) -> None:
        """Buffer a write.

        If the buffer is full, flush it first. If the flush fails and the buffer is still full, raise the error.
        """
        while not self.pending.has_capacity(entry.size):
            previous_entry = self.pending.by_key.get(key)
            if previous_entry is not None and previous_entry.size >= entry.size:
                break  # replacing the previous entry needs no extra room
            if not self.pending.by_key:  # the entry is larger than the whole buffer, so write it directly
                async with self._flush_mutex:
                    return await self._write(key, entry.value)
            error = await self._write_all()
            if error is not None and not self.pending.has_capacity(entry.size):
                raise error
        self.pending.add(key, entry)
        if self._delayed_flush_task is None or self._delayed_flush_task.done():
            self._delayed_flush_task = self._tasks.start(self._write_later())
            remove_callback = self._client.before_close(partial(self._flush_before_close))
            self._delayed_flush_task.add_done_callback(lambda _: self._on_flusher_done(remove_callback))
        return None

    def _on_flusher_done(self, remove_callback: Callable[[], object]) -> None:
        remove_callback()
        task = self._delayed_flush_task
        if task is not None and task.cancelled() and not self.is_reported:  # the event loop is ending
            self._warn_of_loss("neither the cache nor its client was closed")

    async def _flush_before_close(self) -> None:
        error: Exception | None
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                with no_deadline():
                    error = await self._write_all()
        except TimeoutError:
            error = TimeoutError(f"the source took more than {CLOSE_TIMEOUT_S:g} s")
        self._warn_of_loss(repr(error))

    def _warn_of_loss(self, reason: str) -> None:
        # Not a log record, because the program may have no handler, or may have shut logging down already.
        if count := len(self.pending.by_key):
            self.is_reported = True
            warnings.warn(f"raftkv cache: {count} buffered writes are lost: {reason}", RuntimeWarning, stacklevel=1)

    async def flush(self) -> None:
        """Apply all buffered writes. If a write fails, raise its error."""
        error = await self._write_all()
        if error is None:
            error, self._dropped_write_error = self._dropped_write_error, None
        if error is not None:
            raise error

    async def _write_later(self) -> None:
        error = None
        while self.pending.by_key and not isinstance(error, Closed):  # stop once the cache's client is closed
            await asyncio.sleep(self._delay_s if error is None else max(self._delay_s, RETRY_DELAY_S))
            error = await self._write_all()
            if error is not None:
                LOG.warning("raftkv cache: %d writes are still pending: %r", len(self.pending.by_key), error)

    @cancel_on_caller_deadline  # raises a TimeoutError when the caller's deadline passes
    async def _write_all(self) -> Exception | None:
        """Try to apply the buffered writes once, and return an error if any failed.

        The writes continue if the caller is cancelled, because `write` may run in a thread, where it cannot be stopped.
        """
        return await asyncio.shield(self._tasks.start(self._run_writers()))

    async def _run_writers(self) -> Exception | None:
        async with self._flush_mutex:
            keys = list(reversed(self.pending.by_key))  # reversed, because the writers pop keys from the end
            errors = await asyncio.gather(
                *(self._write_keys(keys) for _ in range(min(CONCURRENT_WRITES_MAX, len(keys))))
            )
        return next((error for error in errors if error is not None), None)

    async def _write_keys(self, keys: list[str]) -> Exception | None:
        """Take keys from `keys`, which all concurrent writers share, and write their buffered values.

        Stop at the first retryable error and return it, to avoid flooding a failing source.
        """
        while keys:
            key = keys.pop()
            entry = self.pending.by_key[key]
            try:
                await self._write(key, entry.value)
            except Exception as error:  # noqa: BLE001 - `write` runs the user's code; the caller reports the error
                if not isinstance(error, InvalidRequest) or isinstance(error, TRANSIENT_REJECTIONS):
                    self.pending.by_key.move_to_end(key)  # a key that always fails must not block other keys
                    return error
                LOG.error("raftkv cache: dropping the write of %r: %s", key, error)
                self._dropped_write_error = error
            if self.pending.by_key[key] is entry:  # otherwise, a newer write was buffered meanwhile
                self.pending.remove(key)
        return None
