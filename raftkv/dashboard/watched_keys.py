"""Keeps the dashboard's Keys view up to date, using a range read followed by a watch.

The view normally uses raftkv's `Samples` gRPC service. This module is the fallback for etcd, which lacks that
service.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator
from typing import Any

from raftkv.client import AsyncClient, Compacted, Watch
from raftkv.dashboard import load
from raftkv.dashboard.keys import CHANGES_SHOWN, key_row

KEYS_SHOWN = 100
# The interval between two updates that are sent to the browser.
UPDATE_INTERVAL_S = 0.1
CHANGES_PER_UPDATE_MAX = 100
"""If more changes arrive between two updates, the watch pauses for `WATCH_PAUSE_S` to save the node's CPU time."""
WATCH_PAUSE_S = 2.0


class _KeyListing:
    """The first `KEYS_SHOWN` keys under a prefix, kept up to date by a watch."""

    def __init__(self) -> None:
        # Maps each key to its row in the browser's table.
        self.rows: dict[bytes, dict[str, Any]] = {}
        # The number of keys under the prefix, including those without a row.
        self.count = 0
        self.changes: deque[dict[str, Any]] = deque(maxlen=CHANGES_SHOWN)
        # The number of changes since the last update.
        self.unsent_change_count = 0

    async def follow(self, watch: Watch) -> None:
        """Apply changes. Return when changes arrive too fast or deletions leave too few rows."""
        async for event in watch:
            row = key_row(event.item)
            # The dashboard's own test load writes to `load.KEY`. Leave those writes out of the list of recent changes,
            # where they would displace all other changes.
            if row["key"] != load.KEY:
                self.changes.appendleft({**row, "kind": "expire" if event.expired else event.kind})
            self.unsent_change_count += 1
            if event.kind == "delete":
                self.count -= 1
                self.rows.pop(event.key, None)
            else:
                # If only the first keys are listed, skip a key that sorts after the last row, because unlisted keys may
                # lie between that row and this key.
                if self.count == len(self.rows) or event.key <= max(self.rows):
                    self.rows[event.key] = row
                # Version 1 means that the put has created a new key.
                self.count += event.item.version == 1
                if len(self.rows) > KEYS_SHOWN:
                    del self.rows[max(self.rows)]
            if self.unsent_change_count > CHANGES_PER_UPDATE_MAX or len(self.rows) < min(self.count, KEYS_SHOWN // 2):
                return

    def update(self, *, has_skipped_changes: bool) -> dict[str, Any]:
        """Return the next update for the browser. Its field "sampled" says that the list of changes may have gaps."""
        self.unsent_change_count = 0
        rows = [row for _, row in sorted(self.rows.items())]
        return {"keys": rows, "count": self.count, "changes": list(self.changes), "sampled": has_skipped_changes}


async def follow_keys(client: AsyncClient, prefix: bytes) -> AsyncGenerator[dict[str, Any]]:
    """Yield the keys with this prefix and their latest changes. Yield again whenever the keys have changed."""
    listing = _KeyListing()
    has_skipped_changes = False
    loop = asyncio.get_running_loop()
    while True:
        started_at = loop.time()
        result = await client.range(prefix, prefix=True, limit=KEYS_SHOWN, serializable=True)
        read_s = loop.time() - started_at
        listing.rows = {item.key: key_row(item) for item in result.items}
        listing.count = result.count
        yield listing.update(has_skipped_changes=has_skipped_changes)
        async with client.watch(prefix, prefix=True, start_revision=result.revision + 1) as watch:
            watch_task = asyncio.create_task(listing.follow(watch))
            try:
                # Send updates until `watch_task` is done.
                while not (await asyncio.wait([watch_task], timeout=UPDATE_INTERVAL_S))[0]:
                    if listing.unsent_change_count:
                        yield listing.update(has_skipped_changes=has_skipped_changes)
                with contextlib.suppress(Compacted):
                    watch_task.result()
            finally:
                watch_task.cancel()
        # The next watch starts after the pause below, so the changes in between will be missed.
        has_skipped_changes = True
        yield listing.update(has_skipped_changes=has_skipped_changes)
        # Pause long enough that at most about 5% of the time is spent on range reads.
        await asyncio.sleep(max(WATCH_PAUSE_S, 20 * read_s))
