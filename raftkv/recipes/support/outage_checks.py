"""`OutageChecks` finds the outages that a recipe's own calls do not reveal, because they wait without a limit."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raftkv.client import AsyncClient, RaftkvError, Text, Unavailable
from raftkv.client.for_recipes import has_close_begun, known_outage
from raftkv.recipes.support.background import BackgroundTasks
from raftkv.recipes.support.trouble import Trouble, classify

CHECK_INTERVAL_S: Final = 5.0
# While the cluster answers, only every second check reads a key.
READ_INTERVAL_S: Final = 9.0
READ_TIMEOUT_S: Final = 4.5


class _Listener(NamedTuple):
    client: AsyncClient
    key: Text
    on_outage: Callable[[RaftkvError], object]


class OutageChecks:
    """Checks the cluster for all waiting recipes of one client, so that their number does not add to the load.

    The client's connections show most outages. But the connection to a proxy stays healthy when the nodes behind it
    fail, so the checks also read a key.
    """

    def __init__(self, _pool: object) -> None:
        self._listeners: dict[object, _Listener] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = BackgroundTasks("raftkv outage check")
        self._read: asyncio.Task[None] | None = None
        self._next_read_at = 0.0

    @contextlib.contextmanager
    def listening(self, client: AsyncClient, key: Text, on_outage: Callable[[RaftkvError], object]) -> Iterator[None]:
        """During the block, call `on_outage` every few seconds of an outage. `client` should be able to read `key`."""
        if not self._listeners:
            self._next_read_at = asyncio.get_running_loop().time() + READ_INTERVAL_S
            self._set_timer()
        # An empty prefix is no valid key.
        self._listeners[token := object()] = _Listener(client, key or b"\0", on_outage)
        try:
            yield
        finally:
            del self._listeners[token]
            if not self._listeners:
                self._stop()

    def _set_timer(self) -> None:
        # A timer, unlike a sleeping task, survives when the program cancels all tasks, as a listener may.
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(CHECK_INTERVAL_S, self._check, context=contextvars.Context())

    def _stop(self) -> None:
        for pending in (self._timer, self._read):
            if pending is not None:
                pending.cancel()

    def _check(self) -> None:
        client, key, _ = next(iter(self._listeners.values()))
        if has_close_begun(client):
            return
        self._set_timer()
        if cause := known_outage(client):
            self._report(Unavailable(cause))
        elif asyncio.get_running_loop().time() >= self._next_read_at and (self._read is None or self._read.done()):
            self._read = self._tasks.start(self._try_to_read(client, key))

    async def _try_to_read(self, client: AsyncClient, key: Text) -> None:
        began_at = asyncio.get_running_loop().time()
        try:
            await client.get(key, serializable=False, timeout=READ_TIMEOUT_S)
        except RaftkvError as error:
            # Any other error also reaches a recipe itself if it keeps that recipe from working.
            if classify(error) is Trouble.OUTAGE:
                self._report(error)
                return
        self._next_read_at = began_at + READ_INTERVAL_S

    def _report(self, error: RaftkvError) -> None:
        for listener in tuple(self._listeners.values()):
            listener.on_outage(error)
