"""`Backlog`: the sagas that a worker could pick up. A watch keeps the list current.

A saga is a multi-step workflow. It is *open* if it still has steps to run and is not waiting for an operator. The
worker that runs a saga is its *owner*. The backlog holds the open sagas without an owner.
"""

from __future__ import annotations

import asyncio
import random
from collections import OrderedDict
from itertools import islice
from typing import Final

from raftkv.client import AsyncClient, Closed, Compacted, Unavailable
from raftkv.recipes.support.ownership import RETRY_DELAY_S
from raftkv.recipes.workflows.saga.state import SagaKeys

CANDIDATES_MAX: Final = 32  # `take` picks randomly among this many oldest sagas, so that workers rarely collide


class Backlog:
    """The sagas that wait for a worker. The list may be stale, so a worker must still claim a saga in the cluster."""

    def __init__(self, client: AsyncClient, keys: SagaKeys) -> None:
        self._client = client
        # The key `open_prefix + id` exists while a saga is open, and the key `owners_prefix + id` exists while it has
        # an owner. Both keys begin with `work_prefix`.
        self._keys = keys
        self._existing_keys: set[bytes] = set()  # the "open" and "owner" keys that currently exist
        self._available_ids: OrderedDict[bytes, None] = OrderedDict()  # used as an ordered set, oldest first
        self._ignored_ids: set[bytes] = set()  # the sagas that this worker leaves to other workers
        self._changed = asyncio.Event()  # set when a saga becomes available

    async def keep_up_to_date(self) -> None:
        """Keep the backlog up to date, until the client is closed."""
        while True:
            try:
                revision = await self._reload()
                async with self._client.watch(
                    self._keys.work_prefix, prefix=True, start_revision=revision + 1
                ) as watch:
                    async for batch in watch.batches():
                        for event in batch:
                            self._update_key(event.key, exists=event.kind == "put")
                return
            except (Compacted, Unavailable):
                await asyncio.sleep(RETRY_DELAY_S)
            except Closed:
                return

    async def _reload(self) -> int:
        """Rebuild the backlog from the cluster, and return the revision of the read."""
        # This read only finds the current revision, at which all pages of the scan are then read.
        revision = (await self._client.range(self._keys.work_prefix, serializable=False)).revision
        scan = self._client.scan(self._keys.work_prefix, page_size=2000, revision=revision, serializable=False)
        items = sorted([item async for item in scan], key=lambda item: item.create_revision)
        self._existing_keys.clear()
        self._available_ids.clear()
        for item in items:
            self._update_key(item.key, exists=True)
        return revision

    def _update_key(self, key: bytes, exists: bool) -> None:
        (self._existing_keys.add if exists else self._existing_keys.discard)(key)
        _open_or_owners, _, id = key.removeprefix(self._keys.work_prefix).partition(b"/")
        self.refresh(id)

    def refresh(self, id: bytes) -> None:
        """Make this saga available to `take` if it is open, has no owner and is not ignored. Otherwise withdraw it."""
        is_open = self._keys.open_prefix + id in self._existing_keys
        if not is_open:
            self._ignored_ids.discard(id)
        if is_open and self._keys.owners_prefix + id not in self._existing_keys and id not in self._ignored_ids:
            self._available_ids[id] = None
            self._changed.set()
        else:
            self._available_ids.pop(id, None)

    def ignore(self, id: bytes) -> None:
        """Leave this saga to other workers."""
        self._ignored_ids.add(id)
        self.refresh(id)

    async def wait(self) -> None:
        """Wait until a saga is available."""
        while not self._available_ids:
            self._changed.clear()
            await self._changed.wait()

    def take(self) -> bytes | None:
        """Remove an available saga from the backlog, and return its id; None if there is none.

        The saga returns to the backlog when an owner releases it, or when `refresh` is called for it.
        """
        if not self._available_ids:
            return None
        id = random.choice(list(islice(self._available_ids, CANDIDATES_MAX)))
        del self._available_ids[id]
        return id
