"""`Turns`: lets the attempts that append to one event log do so one after the other.

`EventLog.append_with` numbers its events at once, but they are committed only when the attempt ends. Of all attempts
that have read the same version of the log, only one can commit. So an attempt first waits for its *turn*, a lock that
it keeps until it ends.

A turn only avoids conflicts. The log's consistency rests on the conditions of the commit, so an attempt that cannot get
its turn, or loses it, carries on without it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from raftkv.client import AsyncClient, Delete, RaftkvError, Text
from raftkv.client.for_recipes import to_bytes, without_quota_wait
from raftkv.recipes.support.names import recipe_key_prefix

# A turn ends after this long, because its attempt may be waiting for something that a later attempt holds.
TURN_MAX_S: Final = 10.0


class Turns:
    """The turns of one attempt.

    Attributes:
        deletions: the operations that end the turns as part of the attempt's commit.
    """

    def __init__(self) -> None:
        self.deletions: Final[list[Delete]] = []
        # The function that ends each turn, by the full name of its log.
        self._endings: dict[bytes, Callable[[], object]] = {}
        self._one_at_a_time = asyncio.Lock()

    async def take(self, client: AsyncClient, log_name: Text) -> None:
        """Wait for a log's turn, and keep it until `end`, or for `TURN_MAX_S`. Return without it if that fails."""
        full_name = client.namespace + to_bytes(log_name, "name")
        lock = client.lock(recipe_key_prefix(log_name, kind="log") + b"turn", TURN_MAX_S)
        async with self._one_at_a_time:
            # Attempts cannot wait for each other in a circle if each waits only in the order of the names.
            may_wait = all(taken < full_name for taken in self._endings)
            try:
                with without_quota_wait():
                    await lock.acquire(timeout=None if may_wait else 0)
            except RaftkvError:
                return
            loop = asyncio.get_running_loop()
            timer = loop.call_later(TURN_MAX_S, lock.abandon)

            def release() -> None:
                timer.cancel()
                lock.abandon()

            self._endings[full_name] = lambda: loop.call_soon_threadsafe(release)
            self.deletions.append(Delete(lock.key.removeprefix(client.namespace)))

    def end(self) -> None:
        """End all turns in the background."""
        while self._endings:
            # A log may belong to another blocking client than its attempt, and that client's loop may be closed.
            with contextlib.suppress(RuntimeError):
                self._endings.popitem()[1]()
