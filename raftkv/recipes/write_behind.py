"""The writes that a cache has accepted, and has not yet made at its source. A later write of a key replaces one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, Generic

from raftkv.client import Closed, InvalidRequest, QuotaExceeded, Unauthenticated
from raftkv.recipes.background import Background
from raftkv.recipes.cache_entries import Entries, Entry, V

LOG: Final = logging.getLogger("raftkv")
WRITERS: Final = 16  # writes of different keys that are under way at a time
RETRY_S: Final = 1.0
PASSING_REFUSALS: Final = (QuotaExceeded, Unauthenticated)  # they say nothing against the write itself


class WriteBehind(Generic[V]):
    """Makes writes after `delay_s`, and repeats those that fail. `pending` has them until then."""

    def __init__(
        self, write: Callable[[str, V | None], Awaitable[None]], delay_s: float, pending: Entries[V], tasks: Background
    ) -> None:
        self.pending = pending
        self._write = write
        self._delay_s = delay_s
        self._tasks = tasks
        self._flushing = asyncio.Lock()  # so that two writes of one key never overtake each other
        self._timer: asyncio.Task[None] | None = None
        self._refused: InvalidRequest | None = None  # why a write was given up; the next `flush` raises it

    async def add(self, key: str, entry: Entry[V]) -> None:
        """Accept a write. If too many wait, make them first; if that fails, raise the error and accept nothing."""
        while not self.pending.has_room(entry.size):
            replaced = self.pending.by_key.get(key)
            if replaced is not None and replaced.size >= entry.size:
                break
            if not self.pending.by_key:  # it is larger than the limit
                async with self._flushing:
                    return await self._write(key, entry.value)
            error = await self._write_all()
            if error is not None and not self.pending.has_room(entry.size):
                raise error
        self.pending.add(key, entry)
        if self._timer is None or self._timer.done():
            self._timer = self._tasks.start(self._write_later())
        return None

    async def flush(self) -> None:
        """Make all writes that were accepted so far, or raise the error of one of them."""
        error = await self._write_all()
        if error is None:
            error, self._refused = self._refused, None
        if error is not None:
            raise error

    async def _write_later(self) -> None:
        error = None
        while self.pending.by_key and not isinstance(error, Closed):
            await asyncio.sleep(self._delay_s if error is None else max(self._delay_s, RETRY_S))
            error = await self._write_all()
            if error is not None:
                LOG.warning("raftkv cache: %d writes are not made yet: %r", len(self.pending.by_key), error)

    async def _write_all(self) -> Exception | None:
        """One attempt at the pending writes. It goes on if the caller is cancelled, as a write in a thread would."""
        return await asyncio.shield(self._tasks.start(self._run_writers()))

    async def _run_writers(self) -> Exception | None:
        async with self._flushing:
            keys = list(reversed(self.pending.by_key))
            errors = await asyncio.gather(*(self._writer(keys) for _ in range(min(WRITERS, len(keys)))))
        return next((error for error in errors if error is not None), None)

    async def _writer(self, keys: list[str]) -> Exception | None:
        """Write keys until one fails: a source that is down is not asked for each of them."""
        while keys:
            key = keys.pop()
            entry = self.pending.by_key[key]
            try:
                await self._write(key, entry.value)
            except Exception as error:  # noqa: BLE001 - the source is the user's code; the caller reports it
                if not isinstance(error, InvalidRequest) or isinstance(error, PASSING_REFUSALS):
                    self.pending.by_key.move_to_end(key)  # so that keys which always fail do not hold up the others
                    return error
                LOG.error("raftkv cache: the write of %r is given up: %s", key, error)  # it can never succeed
                self._refused = error
            if self.pending.by_key[key] is entry:
                self.pending.remove(key)
        return None
