"""Keys for the page: a list, the history of one key, and a live watch. Bytes are turned into harmless text here."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator
from typing import Any

from raftkv.client import AsyncClient, Compacted, KeyValue, Watch
from raftkv.dashboard import load

KEYS_SHOWN = 100
CHANGES_SHOWN = 50
VERSIONS_SHOWN = 20
PREVIEW_BYTES = 200
VALUE_BYTES = 64 << 10
UPDATE_S = 0.1
CHANGES_PER_UPDATE_MAX = 100
"""If more changes come than this, the watch rests for `REST_S`: no eye follows them, and they cost the node time."""
REST_S = 2.0


def as_text(data: bytes, limit: int = PREVIEW_BYTES) -> str:
    """`data` as text. Bytes that are not UTF-8, and characters that hide or reorder text, are shown as escapes."""
    text = data[:limit].decode(errors="backslashreplace")
    shown = "".join(each if each.isprintable() or each in "\n\t" else ascii(each)[1:-1] for each in text)
    return shown + ("…" if len(data) > limit else "")


def _row(item: KeyValue, limit: int = PREVIEW_BYTES) -> dict[str, Any]:
    return {
        "id": item.key.hex(),
        "key": as_text(item.key, limit),
        "value": as_text(item.value, limit),
        "bytes": len(item.value),
        "version": item.version,
        "revision": item.mod_revision,
        "lease": f"{item.lease:x}" if item.lease else "",
    }


async def history(client: AsyncClient, key: bytes) -> dict[str, Any]:
    """The latest versions of a key, the newest first, and why there are no more."""
    versions: list[dict[str, Any]] = []
    end = "The key does not exist now."
    try:
        item = await client.get(key, serializable=False)
        while item is not None:
            versions.append(_row(item, VALUE_BYTES))
            end = "The key was created here." if item.version == 1 else "`raftkv get --rev` reads older versions."
            if item.version == 1 or len(versions) == VERSIONS_SHOWN:
                break
            item = await client.get(key, revision=item.mod_revision - 1)
    except Compacted:
        end = "Older versions are compacted."
    return {"versions": versions, "end": end}


class _Listing:
    """The first keys with a prefix, kept up to date by a watch."""

    def __init__(self) -> None:
        self.rows: dict[bytes, dict[str, Any]] = {}
        self.count = 0
        self.changes: deque[dict[str, Any]] = deque(maxlen=CHANGES_SHOWN)
        self.unsent = 0  # changes since the last update

    async def follow(self, watch: Watch) -> None:
        """Take in changes. Returns when there are too many, or when the list must be read again to fill it."""
        async for event in watch:
            row = _row(event.item)
            if row["key"] != load.KEY:  # the test load would push all other changes out of sight
                self.changes.appendleft({**row, "kind": "expire" if event.expired else event.kind})
            self.unsent += 1
            if event.kind == "delete":
                self.count -= 1
                self.rows.pop(event.key, None)
            else:
                if self.count == len(self.rows) or event.key <= max(self.rows):
                    self.rows[event.key] = row
                self.count += event.item.version == 1
                if len(self.rows) > KEYS_SHOWN:
                    del self.rows[max(self.rows)]
            if self.unsent > CHANGES_PER_UPDATE_MAX or len(self.rows) < min(self.count, KEYS_SHOWN // 2):
                return

    def update(self, *, sampled: bool) -> dict[str, Any]:
        self.unsent = 0
        rows = [row for _, row in sorted(self.rows.items())]
        return {"keys": rows, "count": self.count, "changes": list(self.changes), "sampled": sampled}


async def follow_keys(client: AsyncClient, prefix: bytes) -> AsyncGenerator[dict[str, Any], None]:
    """Yield the keys with this prefix and their latest changes, again after each change."""
    listing, sampled = _Listing(), False
    loop = asyncio.get_running_loop()
    while True:
        began = loop.time()
        found = await client.range(prefix, prefix=True, limit=KEYS_SHOWN, serializable=True)
        read_s = loop.time() - began
        listing.rows, listing.count = {item.key: _row(item) for item in found.items}, found.count
        yield listing.update(sampled=sampled)
        async with client.watch(prefix, prefix=True, start_revision=found.revision + 1) as watch:
            following = asyncio.create_task(listing.follow(watch))
            try:
                while not (await asyncio.wait([following], timeout=UPDATE_S))[0]:
                    if listing.unsent:
                        yield listing.update(sampled=sampled)
                with contextlib.suppress(Compacted):
                    following.result()
            finally:
                following.cancel()
        sampled = True
        yield listing.update(sampled=sampled)
        await asyncio.sleep(max(REST_S, 20 * read_s))  # counting a million keys keeps a node busy
