"""Lists and searches the keys under a prefix, with a bounded amount of work for each request.

The store has no folders. A *folder* is a common beginning of keys, up to the first "/" after the listed prefix.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Any

from raftkv._pb.samples_pb2 import KeyVersion, SampleRequest
from raftkv.client import AsyncClient, KeyValue, RaftkvError, RangeResult
from raftkv.client.keys import prefix_end
from raftkv.dashboard.keys import as_text
from raftkv.dashboard.sampled_lists import FOLLOW

ROWS_PER_PAGE = 50
WORK_S = 1.0
"""After this time, a request returns what it has found, and the key at which to continue."""
SEARCHED_KEYS_MAX = 100_000
KEYS_PER_RANGE = 10_000
TIMEOUT_S = 10.0  # for one sample

Item = KeyValue | KeyVersion


async def list_folder(client: AsyncClient, prefix: bytes, start: bytes, *, with_values: bool) -> dict[str, Any]:
    """Return a page of the keys and folders under `prefix`, from the key `start` on. "next" starts the next page."""
    deadline = time.monotonic() + WORK_S
    reader = _KeyReader(client, prefix)
    entries: list[Item | bytes] = []  # a folder is its prefix
    start = max(start, prefix)
    limit = ROWS_PER_PAGE + 1
    while True:
        items, has_more = await reader.read(start, limit)
        for item in items:
            if item.key < start:  # it is in the folder that was just listed
                continue
            if len(entries) == ROWS_PER_PAGE:
                has_more = True
                break
            slash = item.key.find(b"/", len(prefix))
            entries.append(item if slash < 0 else item.key[: slash + 1])
            start = item.key + b"\0" if slash < 0 else prefix_end(item.key[: slash + 1])
        is_in_folder = bool(items) and isinstance(entries[-1], bytes)
        if not has_more or (len(entries) == ROWS_PER_PAGE and items[-1].key >= start):
            break
        # Read few keys after a folder, because the next entry is probably another one.
        limit = 2 if is_in_folder else ROWS_PER_PAGE + 1
        if time.monotonic() > deadline:
            break
    rows = await asyncio.gather(*(_row(client, entry, with_values) for entry in entries))
    return {"rows": rows, "next": start.hex() if has_more else ""}


async def search(client: AsyncClient, prefix: bytes, start: bytes, text: bytes, *, with_values: bool) -> dict[str, Any]:
    """Return the keys under `prefix`, from `start` on, whose remainder contains `text` in upper or lower case.

    "searched" and "left" count the keys that this request has and has not looked at. "next" continues the search.
    """
    deadline = time.monotonic() + WORK_S
    wanted = _folded(text)
    matches: list[KeyValue] = []
    start = max(start, prefix)
    searched = 0
    while True:
        result = await _range(client, prefix, start, KEYS_PER_RANGE)
        left = result.count
        for item in result.items:
            if wanted in _folded(item.key[len(prefix) :]):
                if len(matches) == ROWS_PER_PAGE:
                    break
                matches.append(item)
            start = item.key + b"\0"
            searched = searched + 1
            left = left - 1
        if not left or len(matches) == ROWS_PER_PAGE or searched >= SEARCHED_KEYS_MAX or time.monotonic() > deadline:
            break
    rows = await asyncio.gather(*(_row(client, item, with_values) for item in matches))
    return {"rows": rows, "searched": searched, "left": left, "next": start.hex() if left else ""}


async def readable_places(client: AsyncClient, user: str) -> list[dict[str, Any]]:
    """Return the prefixes and single keys that the user's roles allow reading, as far as the cluster tells."""
    places: set[tuple[bytes, bool]] = set()
    with contextlib.suppress(RaftkvError):
        for role in (await client.auth.user(user)).roles if user else ():
            for each in (await client.auth.role(role)).permissions:
                if each.access != "write" and each.end in (None, prefix_end(each.key)):
                    places.add((each.key, each.end is not None))
    return [{"id": key.hex(), "folder": is_prefix} for key, is_prefix in sorted(places)]


class _KeyReader:
    """Reads the first keys from some key on.

    A range read counts all remaining keys under the prefix, whatever its limit. A sample does not, so it is preferred.
    """

    def __init__(self, client: AsyncClient, prefix: bytes) -> None:
        self._client = client
        self._prefix = prefix
        self._has_samples = True

    async def read(self, start: bytes, limit: int) -> tuple[Sequence[Item], bool]:
        """Return about `limit` keys, and whether more follow."""
        if self._has_samples:
            request = SampleRequest(subject=SampleRequest.KEYS, prefix=self._prefix, start=start, limit=limit)
            try:
                async with contextlib.aclosing(self._client.stream(FOLLOW, request, timeout=TIMEOUT_S)) as samples:
                    async for sample in samples:
                        # If the values are large, a sample has only the first of its versions.
                        is_partial = len(sample.new_versions) < len(sample.version_ids)
                        return sample.new_versions, is_partial or bool(sample.next_key)
            except RaftkvError as error:
                if error.code not in ("UNIMPLEMENTED", "TOO_MANY_REQUESTS"):
                    raise
            self._has_samples = False
        result = await _range(self._client, self._prefix, start, 20 * ROWS_PER_PAGE)  # few reads, as each one counts
        return result.items, result.more


async def _range(client: AsyncClient, prefix: bytes, start: bytes, limit: int) -> RangeResult:
    return await client.range(start, prefix_end(prefix), limit=limit, keys_only=True, serializable=True)


def _folded(data: bytes) -> str:
    return data.decode(errors="surrogateescape").casefold()


async def _row(client: AsyncClient, entry: Item | bytes, with_value: bool) -> dict[str, Any]:
    if isinstance(entry, bytes):
        return {"id": entry.hex(), "folder": True}
    if with_value and isinstance(entry, KeyValue):  # a range read has left the value out
        entry = await client.get(entry.key, serializable=True) or entry
    row = {"id": entry.key.hex(), "version": entry.version, "revision": entry.mod_revision, "leased": bool(entry.lease)}
    return {**row, "value": as_text(entry.value)} if with_value else row
