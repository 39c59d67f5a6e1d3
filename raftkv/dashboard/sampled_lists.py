"""Builds the updates for the Keys, Locks and Leases views from one node's samples.

A *sample* describes only the rows that are on screen; see `proto/raftkv/v1/samples.proto`. etcd does not send
samples. For etcd, this module falls back to `watched_keys` and `polled_leases`.

Samples come from the *best* node: the leader, or else any responding node. A *page* is one screenful of a list.

Besides its rows, a page can have these fields:

    next     the cursor of the next page; empty on the last page
    count    the number of rows on all pages
    sampled  whether the list of recent changes has gaps
    polled   whether the page comes from the fallback rather than from samples
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator
from typing import Any

from raftkv._pb.samples_pb2 import KeyVersion, Sample, SampledLease, SampleRequest
from raftkv.client import AsyncClient, Overloaded, RaftkvError, Unavailable
from raftkv.client.methods import Method
from raftkv.dashboard import load, polled_leases, watched_keys
from raftkv.dashboard.keys import CHANGES_SHOWN, as_text, contender_row, key_row
from raftkv.dashboard.lease_holdings import LeaseDescriber
from raftkv.dashboard.live import LiveCluster, wait_at_most
from raftkv.dashboard.lock_holders import REUSE_S, LockDescriber
from raftkv.dashboard.node_feed import RECONNECT_DELAY_S, dashboard_time

FOLLOW = Method("/raftkv.v1.Samples/Follow", SampleRequest.SerializeToString, Sample.FromString)
ROWS_PER_PAGE = {SampleRequest.KEYS: 20, SampleRequest.LEASES: 50, SampleRequest.LOCKS: 20}
SOURCE_CHECK_S = 0.03
"""How often to check whether the samples should come from another node, such as a new leader."""
RECOUNT_S = 10.0
"""The minimum pause before the keys under the displayed prefix are counted again."""
RECOUNT_S_PER_KEY = 0.002
"""The extra pause per key. Counting is costly, because it visits every key with the prefix."""

JsonObject = dict[str, Any]
"""One page of a list, or one row of such a page, in the form in which it is sent to the browser."""


def request_for(subject: SampleRequest.Subject.ValueType, prefix: str, cursor: str) -> SampleRequest:
    """Return the request for one page.

    Args:
        subject: what to list: KEYS, LOCKS or LEASES.
        prefix: for KEYS, the prefix of the keys to list.
        cursor: the previous page's `next` field, or empty for the first page.
    """
    request = SampleRequest(subject=subject, limit=ROWS_PER_PAGE[subject])
    try:
        if subject == SampleRequest.KEYS:
            request.prefix = prefix.encode()
            # The dashboard's test load writes `load.KEY`. `unlogged_key` omits that key from the recent changes.
            request.unlogged_key = load.KEY.encode()
            request.start = bytes.fromhex(cursor)
        else:
            request.offset = int(cursor or 0)
    except ValueError:
        raise ValueError(f"cursor: {cursor!r} is not the `next` value of a page") from None
    return request


async def follow_list(live: LiveCluster, request: SampleRequest) -> AsyncGenerator[JsonObject]:
    """Yield the requested page of keys, locks or leases whenever it changes. A slow consumer skips intermediate states.

    `live` holds the dashboard's connections to the cluster.
    """
    updater = _PageUpdater(live, request)
    task = asyncio.create_task(updater.run())
    task.add_done_callback(lambda _: updater.changed.set())
    locks = LockDescriber()
    leases = LeaseDescriber()
    # `open_list_count` counts the browser tabs that show a list. If all tabs do, the nodes can report less often.
    live.open_list_count += 1
    try:
        while not task.done():
            # Refresh the Leases view periodically, because a lease that waits for a lock can become the lock's holder
            # without any change to the lease itself.
            await wait_at_most(updater.changed, REUSE_S if request.subject == SampleRequest.LEASES else None)
            updater.changed.clear()
            if page := dict(updater.page):
                client = live.best_node_client() or live.client
                if request.subject == SampleRequest.LOCKS:
                    page["locks"] = await locks.describe(client, page["locks"])
                elif request.subject == SampleRequest.LEASES:
                    page["leases"] = await leases.describe(client, page["leases"])
                yield page
        task.result()
    finally:
        live.open_list_count -= 1
        task.cancel()


class SampleDecoder:
    """Turns samples, which omit unchanged rows, into complete pages."""

    def __init__(self, request: SampleRequest) -> None:
        self._request = request
        # The key versions by version id, which identifies one change of a key.
        self._versions: dict[bytes, KeyVersion] = {}
        self._leases: dict[int, JsonObject] = {}  # rows by lease id
        self._changes: deque[JsonObject] = deque(maxlen=CHANGES_SHOWN)  # the newest first

    def decode(self, sample: Sample) -> JsonObject:
        """Return the page as of `sample`. All samples of a stream must be decoded, in order."""
        version_ids = [*sample.version_ids, *(version_id for lock in sample.locks for version_id in lock.version_ids)]
        versions = self._versions | {item.id: item for item in sample.new_versions}
        self._versions = {version_id: versions[version_id] for version_id in version_ids if version_id in versions}
        return (
            self._keys_page(sample)
            if self._request.subject == SampleRequest.KEYS
            else self._leases_and_locks_page(sample)
        )

    def _keys_page(self, sample: Sample) -> JsonObject:
        for item in sample.changes:
            # A change with version 0 is a deletion.
            kind = "put" if item.version else "expire" if item.expired else "delete"
            self._changes.appendleft({**_version_row(item), "kind": kind})
        page = {
            "keys": [_version_row(item) for item in self._versions.values()],
            "changes": list(self._changes),
            "sampled": sample.has_skipped_changes,
            "next": sample.next_key.hex(),
        }
        if not sample.next_key and not self._request.start:
            # All keys fit on this page, so their total number is known.
            page["count"] = len(sample.version_ids)
        return page

    def _leases_and_locks_page(self, sample: Sample) -> JsonObject:
        leases = self._leases | {lease.id: _lease_row(lease) for lease in sample.changed_leases}
        self._leases = {lease_id: leases[lease_id] for lease_id in sample.lease_ids}
        locks = []
        for lock in sample.locks:
            # A lock's queue lists the keys of its first *contenders*: the holder, then waiters. Show the lock only once
            # all these keys have arrived, because a partial queue could lack the holder.
            if all(version_id in self._versions for version_id in lock.version_ids):
                queue = [self._versions[version_id] for version_id in lock.version_ids]
                name = queue[0].key.rpartition(b"/")[0]
                more = lock.contender_count - len(queue)
                locks.append(
                    {"id": name.hex(), "name": as_text(name), "queue": list(map(contender_row, queue)), "more": more}
                )
        next_offset = self._request.offset + self._request.limit
        return {
            "count": sample.count,
            "leases": list(self._leases.values()),
            "locks": locks,
            "mayOmitLocks": sample.may_omit_locks,
            "next": str(next_offset) if next_offset < sample.count else "",
        }


def _version_row(item: KeyVersion) -> JsonObject:
    return {**key_row(item), "bytes": item.value_bytes}


def _lease_row(lease: SampledLease) -> JsonObject:
    return {
        "id": f"{lease.id:x}",
        "ttl": lease.ttl_ms / 1000,
        # The Unix time at which the lease expires. Only the leader knows the remaining time.
        "ends": dashboard_time() + lease.remaining_s if lease.HasField("remaining_s") else None,
        "keys": [as_text(key) for key in lease.keys],
        "keyIds": [key.hex() for key in lease.keys],
        "keyCount": lease.key_count,
        "hasUnreadableKeys": lease.has_unreadable_keys,
    }


class _PageUpdater:
    """Keeps `page` current, and sets `changed` after each change."""

    def __init__(self, live: LiveCluster, request: SampleRequest) -> None:
        self.page: JsonObject = {}
        self.changed = asyncio.Event()
        self._live = live
        self._request = request
        self._decoder = SampleDecoder(request)
        self._needs_count = asyncio.Event()

    async def run(self) -> None:
        """Stream samples from the leader, or else any responding node. Raises RaftkvError if a request is rejected."""
        counting = asyncio.create_task(self._count_keys())
        try:
            while True:
                if client := self._live.best_node_client():
                    await self._follow_while_best(client)
                else:
                    await asyncio.sleep(SOURCE_CHECK_S)
        finally:
            counting.cancel()

    async def _follow_while_best(self, client: AsyncClient) -> None:
        reading = asyncio.create_task(self._read(client))
        try:
            # If no node responds, `best_node_client` returns None. In that case, keep following the current node.
            while self._live.best_node_client() in (client, None):
                if reading.done():
                    return reading.result()
                await asyncio.sleep(SOURCE_CHECK_S)
        except Overloaded:
            # The browser shows this error, and retries more slowly.
            raise
        except Unavailable:
            await asyncio.sleep(RECONNECT_DELAY_S)
        finally:
            reading.cancel()

    async def _read(self, client: AsyncClient) -> None:
        # If `page` already has data, this stream replaces an earlier stream, and the key changes in between were
        # missed. The field "sampled" tells the browser that the list of changes has gaps.
        gap_fields = {"sampled": True} if self.page else {}
        try:
            async with contextlib.aclosing(client.stream(FOLLOW, self._request)) as samples:
                async for sample in samples:
                    page = self._decoder.decode(sample)
                    self._publish({**page, **gap_fields, "polled": False})
                    if "count" not in page:
                        # The keys fill several pages, so `_count_keys` must count them.
                        self._needs_count.set()
        except RaftkvError as error:
            if error.code != "UNIMPLEMENTED":
                raise
            async with contextlib.aclosing(self._fallback()) as pages:
                async for page in pages:
                    self._publish({**page, "next": "", "polled": True})

    def _fallback(self) -> AsyncGenerator[JsonObject]:
        if self._request.subject == SampleRequest.KEYS:
            return watched_keys.follow_keys(self._live.client, self._request.prefix)
        return polled_leases.follow_leases(self._live.client, lambda: self._live.view.commit_index)

    async def _count_keys(self) -> None:
        """Count the keys with the prefix periodically, while they fill more than one page."""
        while await self._needs_count.wait():
            self._needs_count.clear()
            count = 0
            try:
                count = (await self._live.client.range(self._request.prefix, prefix=True, count_only=True)).count
            except RaftkvError:
                self._needs_count.set()
            else:
                if self.page["next"] or self._request.start:
                    self._publish({"count": count})
            await asyncio.sleep(RECOUNT_S + count * RECOUNT_S_PER_KEY)

    def _publish(self, fields: JsonObject) -> None:
        self.page |= fields
        self.changed.set()
