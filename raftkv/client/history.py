"""Reads the past changes of one key, from the newest to the oldest.

etcd's API has no such call. While the key exists, a single read just before each version's revision finds the previous
version. At a revision where the key does not exist, only a watch can tell whether and when the key was deleted. This
module calls such a watch a *search*. A watch makes etcd scan the changes of all keys, so the first search covers only a
few revisions, and earlier revisions are searched only if the caller wants more changes.

A search ends when the watch delivers a later change of the key, or a progress notification. An old etcd may send a
progress notification ahead of earlier events. So on such an etcd, a search that expects no later change watches all
keys instead. That watch is certain to reach its end, because every revision changes at least one key.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftkv._pb import common_pb2, watch_pb2
from raftkv.client.connections.grace import as_one_call
from raftkv.client.coordination.watch import WATCH_ID, Watch, WatchCalls
from raftkv.client.coordination.watch_stream import WatchStream
from raftkv.client.errors import Closed, Compacted, DeadlineExceeded, FutureRevision, InvalidRequest, PermissionDenied
from raftkv.client.keys import Text
from raftkv.client.kv import KV
from raftkv.client.options import DEFAULT, Timeout, TimeoutArg, timeout_from
from raftkv.client.results import Event, KeyHistory, RangeResult, WatchBatch

# The revision of a cluster's first write. An empty cluster is at revision 1.
FIRST_WRITE_REVISION: Final = 2
FIRST_SEARCH_REVISIONS: Final = 4096
SEARCH_GROWTH: Final = 16
PROGRESS_INTERVAL_S: Final = 0.02


class HistoryCalls(KV, WatchCalls):
    """The `history` method of `AsyncClient`."""

    @as_one_call
    async def history(
        self,
        key: Text,
        *,
        limit: int = 20,
        revision: int = 0,
        since_created: bool = False,
        keys_only: bool = False,
        serializable: bool | None = None,
        timeout: TimeoutArg = DEFAULT,
    ) -> KeyHistory:
        """Return the puts and deletions of one key, the newest first, as far back as they have not been compacted.

        On raftkv, the cost depends mainly on the changes of that key. To find deletions, etcd searches the changes of
        all keys. On etcd before 3.4.31 and 3.5.13, the search for a missing key also downloads those changes, and
        needs permission to read all keys.

        Args:
            key: the key, which need not exist now.
            limit: the maximum number of changes; 0 is no limit.
            revision: leave out the changes after this revision; 0 is the latest one.
            since_created: stop at the put that created the key. This avoids the search for earlier deletions. That
                search needs a leader, and on etcd it takes longer the more revisions the cluster keeps.
            keys_only: leave the values out.
            serializable: as in `get`.
            timeout: seconds for each read, and for each search for deletions.

        Raises:
            Compacted, FutureRevision: `revision` cannot be read.
            Unavailable: a read or a search did not finish in time.
        """
        for name, number in (("limit", limit), ("revision", revision)):
            if number < 0:
                raise InvalidRequest(f"{name}: {number} must be at least 0", code="INVALID_RANGE")
        newest = await self.range(
            key, revision=revision, keys_only=keys_only, serializable=serializable, timeout=timeout
        )
        past = _Past(self, key, keys_only, serializable, timeout_from(timeout, self._context.timeout))
        revision = revision or newest.revision
        events: list[Event] = []
        # All changes after the revision `position` are already in `events`.
        position = revision
        oldest = FIRST_WRITE_REVISION
        span = FIRST_SEARCH_REVISIONS
        while position >= oldest:
            try:
                found = newest if position == revision else await past.read(position)
                # Check the limit only after the read has succeeded. Otherwise `more=True` could send the caller to a
                # compacted revision.
                if limit and len(events) >= limit:
                    return KeyHistory(tuple(events), revision, more=True)
                if found:
                    (item,) = found
                    events.append(Event("put", item))
                    position = item.mod_revision - 1
                elif not since_created:
                    start = max(oldest, position - span + 1)
                    wanted = limit - len(events) if limit else None
                    changes = await past.search(start, position, wanted, has_later_change=bool(events))
                    events += changes
                    # Continue just before the oldest change found, if the search has returned all `wanted` changes or
                    # if the key existed before that change. A read at that revision finds the key's previous version,
                    # even if the revision that wrote this version has been compacted.
                    if changes and (len(changes) == wanted or changes[-1].item.version != 1):
                        start = changes[-1].revision
                    position = start - 1
                    span *= SEARCH_GROWTH
                if since_created and (not found or found.items[0].version == 1):
                    return KeyHistory(tuple(events), revision)
            except Compacted as error:
                if error.code == "HISTORY_REPLACED":
                    raise
                oldest = error.compact_revision or await past.oldest_readable(position + 1, revision)
        return KeyHistory(tuple(events), revision, compact_revision=oldest if oldest > FIRST_WRITE_REVISION else 0)


@dataclass(frozen=True)
class _Past:
    """Makes the reads and watches of one `history` call."""

    client: HistoryCalls
    key: Text
    keys_only: bool
    serializable: bool | None
    timeout: Timeout

    async def read(self, revision: int) -> RangeResult:
        try:
            return await self.client.range(
                self.key,
                revision=revision,
                keys_only=self.keys_only,
                serializable=self.serializable,
                timeout=self.timeout,
            )
        except FutureRevision:
            if self.serializable is False:
                raise
            # This node lags behind `revision`. A linearizable read makes the node catch up.
            return await replace(self, serializable=False).read(revision)

    async def oldest_readable(self, low: int, high: int) -> int:
        """Return the oldest revision from `low` to `high` that has not been compacted.

        This takes a binary search, because etcd's error for a compacted revision does not report the oldest readable
        one.
        """
        while low < high:
            middle = (low + high) // 2
            try:
                await replace(self, keys_only=True).read(middle)
                high = middle
            except Compacted:
                low = middle + 1
        return low

    async def search(self, first: int, last: int, limit: int | None, *, has_later_change: bool) -> Sequence[Event]:
        """Return the key's last `limit` changes between the revisions `first` and `last`, the newest first."""
        if not has_later_change and await self._is_old_etcd():
            # Only the oldest readable revision is left to search. An old etcd has dropped the deletions of that
            # revision, so a watch might never receive anything.
            if first == last:
                return ()
            try:
                return await self._collect(self._watch_all_keys(first), last, limit)
            except PermissionDenied as error:
                text = "before etcd 3.4.31 and 3.5.13, the history of a missing key needs permission to read all keys"
                raise PermissionDenied(text, code=error.code) from error
        watch = self.client.watch(self.key, start_revision=first, progress=True, timeout=self.timeout)
        return await self._collect(watch, last, limit)

    async def _is_old_etcd(self) -> bool:
        pool = self.client._context.pool
        try:
            async with asyncio.timeout(self.timeout.total):
                # Wait for a node's status, which reveals the kind and version of the server. A new client's first read
                # may finish before that status arrives.
                while not (pool.view.is_raftkv or pool.view.cluster_id):
                    pool.ensure_open()
                    await asyncio.sleep(PROGRESS_INTERVAL_S)
        except TimeoutError:
            raise DeadlineExceeded("no node with a leader reported its status in time", code="NO_LEADER") from None
        return pool.view.is_etcd and not any(node.reports_progress for node in pool.endpoints)

    def _watch_all_keys(self, first: int) -> Watch:
        context = self.client._context
        request = watch_pb2.WatchCreateRequest(
            key=b"\0", range_end=b"\0", start_revision=first, fragment=True, watch_id=WATCH_ID
        )
        stream = _FilteredStream(context.pool_slot, context.namespace, request, retry=context.retry)
        stream.wanted_key = context.namespace.prefixed_key(self.key)
        return Watch(context.pool_slot, stream, self.timeout.total, progress=True)

    async def _collect(self, watch: Watch, last: int, limit: int | None) -> Sequence[Event]:
        events: deque[Event] = deque(maxlen=limit)
        async with watch:
            asking = asyncio.create_task(_ask_for_progress(watch), name="raftkv history progress")
            try:
                async with asyncio.timeout(self.timeout.total):
                    async for batch in watch.batches():
                        events.extendleft(self._trimmed(event) for event in batch if event.revision <= last)
                        if batch.revision >= last:
                            return events
            except TimeoutError:
                text = (
                    "the search for deletions did not finish in time; "
                    "allow more time, or ask only for the changes since the key was created"
                )
                raise DeadlineExceeded(text, code="DEADLINE_EXCEEDED") from None
            finally:
                asking.cancel()
        raise Closed("the client was closed")

    def _trimmed(self, event: Event) -> Event:
        return replace(event, item=replace(event.item, value=b"")) if self.keys_only else event


class _FilteredStream(WatchStream):
    """A watch stream that delivers only the events of `wanted_key`. Events of other keys only advance its revision."""

    wanted_key: bytes

    def make_batch(
        self, events: Sequence[common_pb2.Event], revision: int, header: common_pb2.ResponseHeader
    ) -> WatchBatch:
        return super().make_batch([event for event in events if event.kv.key == self.wanted_key], revision, header)


async def _ask_for_progress(watch: Watch) -> None:
    # Repeat the request, because a node ignores progress requests until the watch has caught up.
    while True:
        watch.request_progress()
        await asyncio.sleep(PROGRESS_INTERVAL_S)
