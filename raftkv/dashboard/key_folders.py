"""Lists and searches the keys under a prefix, with a bounded amount of work for each request.

The key space is flat, but the key browser shows *folders*. A folder is a common prefix of keys, which ends at the first
"/" after the prefix that is being listed.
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
"""After this time, a list or search request returns its results so far, and the key at which to continue."""
SEARCHED_KEYS_MAX = 100_000
KEYS_PER_RANGE = 10_000
# The timeout for reading one batch of keys from the `Samples` service.
TIMEOUT_S = 10.0

Item = KeyValue | KeyVersion


async def list_folder(client: AsyncClient, prefix: bytes, start: bytes, *, with_values: bool) -> dict[str, Any]:
    """Return one page of the keys and folders under `prefix`, beginning at the key `start`.

    The result's "next" field is the `start` of the next page in hex, or "" on the last page.
    """
    deadline = time.monotonic() + WORK_S
    reader = _KeyReader(client, prefix)
    # A key is represented by an `Item`, and a folder by its prefix.
    entries: list[Item | bytes] = []
    start = max(start, prefix)
    limit = ROWS_PER_PAGE + 1
    while True:
        items, has_more = await reader.read(start, limit)
        for item in items:
            if item.key < start:
                # This key is inside the folder that has just been added to `entries`.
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
        # Read only two keys after a folder, because the next entry is probably another folder, whose remaining keys
        # would be skipped.
        limit = 2 if is_in_folder else ROWS_PER_PAGE + 1
        if time.monotonic() > deadline:
            break
    rows = await asyncio.gather(*(_row(client, entry, with_values) for entry in entries))
    return {"rows": rows, "next": start.hex() if has_more else ""}


async def search(client: AsyncClient, prefix: bytes, start: bytes, text: bytes, *, with_values: bool) -> dict[str, Any]:
    """Return the keys under `prefix` that contain `text` after the prefix, ignoring case. Begin at the key `start`.

    In the result, "searched" is the number of keys that this request has examined, and "left" is the number of keys
    that remain. "next" is the `start` in hex with which to continue the search.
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
    """Return the prefixes and single keys that the user's roles may read.

    The result is incomplete or empty if reading the user or one of the roles fails.
    """
    places: set[tuple[bytes, bool]] = set()
    with contextlib.suppress(RaftkvError):
        for role in (await client.auth.user(user)).roles if user else ():
            for each in (await client.auth.role(role)).permissions:
                if each.access != "write" and each.end in (None, prefix_end(each.key)):
                    places.add((each.key, each.end is not None))
    return [{"id": key.hex(), "folder": is_prefix} for key, is_prefix in sorted(places)]


class _KeyReader:
    """Reads batches of the keys under a prefix, each beginning at a given key.

    The reader prefers raftkv's `Samples` service to range reads, because a range read counts all remaining keys under
    the prefix, whatever its limit.
    """

    def __init__(self, client: AsyncClient, prefix: bytes) -> None:
        self._client = client
        self._prefix = prefix
        self._has_samples = True

    async def read(self, start: bytes, limit: int) -> tuple[Sequence[Item], bool]:
        """Return a batch of keys that begins at `start`, and whether more keys follow.

        `limit` is only a hint. The batch may be smaller or larger.
        """
        if self._has_samples:
            request = SampleRequest(subject=SampleRequest.KEYS, prefix=self._prefix, start=start, limit=limit)
            try:
                async with contextlib.aclosing(self._client.stream(FOLLOW, request, timeout=TIMEOUT_S)) as samples:
                    async for sample in samples:
                        # If the values are large, a sample contains only the first few of the key versions that
                        # `version_ids` lists.
                        is_partial = len(sample.new_versions) < len(sample.version_ids)
                        return sample.new_versions, is_partial or bool(sample.next_key)
            except RaftkvError as error:
                if error.code not in ("UNIMPLEMENTED", "TOO_MANY_REQUESTS"):
                    raise
            self._has_samples = False
        # Ignore `limit` and read a large batch. Each range read counts all remaining keys, so there should be few
        # reads.
        result = await _range(self._client, self._prefix, start, 20 * ROWS_PER_PAGE)
        return result.items, result.more


async def _range(client: AsyncClient, prefix: bytes, start: bytes, limit: int) -> RangeResult:
    return await client.range(start, prefix_end(prefix), limit=limit, keys_only=True, serializable=True)


def _folded(data: bytes) -> str:
    return data.decode(errors="surrogateescape").casefold()


async def _row(client: AsyncClient, entry: Item | bytes, with_value: bool) -> dict[str, Any]:
    if isinstance(entry, bytes):
        return {"id": entry.hex(), "folder": True}
    if with_value and isinstance(entry, KeyValue):
        # This entry comes from a keys-only range read, so its value must be read separately.
        entry = await client.get(entry.key, serializable=True) or entry
    row = {"id": entry.key.hex(), "version": entry.version, "revision": entry.mod_revision, "leased": bool(entry.lease)}
    return {**row, "value": as_text(entry.value)} if with_value else row
