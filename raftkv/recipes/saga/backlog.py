"""Knows which open sagas have no owner, from one read and a watch. A worker takes its next saga from here."""

from __future__ import annotations

import asyncio
import random
from collections import OrderedDict
from itertools import islice
from typing import Final

from raftkv.client import AsyncClient, Closed, Compacted, Unavailable
from raftkv.recipes.ownership import PAUSE_S
from raftkv.recipes.saga.state import SagaKeys

CHOICE: Final = 32  # a worker picks among this many of the oldest sagas, so that workers seldom try the same one


class Backlog:
    """The sagas that wait for a worker. It may lag behind the cluster: only `try_to_own` decides who gets a saga."""

    def __init__(self, client: AsyncClient, keys: SagaKeys) -> None:
        self._client = client
        self._keys = keys
        self._existing: set[bytes] = set()  # the keys below `keys.work`
        self._free: OrderedDict[bytes, None] = OrderedDict()  # ids, the oldest first
        self._ignored: set[bytes] = set()
        self._changed = asyncio.Event()

    async def follow(self) -> None:
        """Keep the backlog up to date, until the client is closed."""
        while True:
            try:
                revision = await self._read()
                async with self._client.watch(self._keys.work, prefix=True, start_revision=revision + 1) as watch:
                    async for batch in watch.batches():
                        for event in batch:
                            self._note(event.key, event.kind == "put")
                return
            except (Compacted, Unavailable):
                await asyncio.sleep(PAUSE_S)
            except Closed:
                return

    async def _read(self) -> int:
        revision = (await self._client.range(self._keys.work, serializable=False)).revision
        scan = self._client.scan(self._keys.work, page_size=2000, revision=revision, serializable=False)
        items = sorted([item async for item in scan], key=lambda item: item.create_revision)
        self._existing.clear()
        self._free.clear()
        for item in items:
            self._note(item.key, True)
        return revision

    def _note(self, key: bytes, exists: bool) -> None:
        (self._existing.add if exists else self._existing.discard)(key)
        self.check(key.removeprefix(self._keys.work).partition(b"/")[2])

    def check(self, id: bytes) -> None:
        """Offer this saga if it is open and has no owner."""
        is_open = self._keys.open + id in self._existing
        if not is_open:
            self._ignored.discard(id)
        if is_open and self._keys.owners + id not in self._existing and id not in self._ignored:
            self._free[id] = None
            self._changed.set()
        else:
            self._free.pop(id, None)

    def ignore(self, id: bytes) -> None:
        """Leave this saga to other workers."""
        self._ignored.add(id)
        self.check(id)

    async def take(self) -> bytes:
        """Wait for a saga, and return its id. It is offered again when an owner has left it, or after `check`."""
        while not self._free:
            self._changed.clear()
            await self._changed.wait()
        id = random.choice(list(islice(self._free, CHOICE)))
        del self._free[id]
        return id
