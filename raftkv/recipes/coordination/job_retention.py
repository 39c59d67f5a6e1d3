"""Expires or deletes the run records of a `LeaderTask` that has ended.

A program may use a new name for each task, so the records would otherwise pile up.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections import OrderedDict
from typing import Final

from raftkv.client import AsyncClient, Branches, Closed, Delete, Duration, Get, Key, Put, RaftkvError, RangeResult
from raftkv.client.for_recipes import SharedLease, lock_queue
from raftkv.common.lock_keys import contender_ranges
from raftkv.recipes.coordination import job_records
from raftkv.recipes.coordination.job_recorder import LOG, WAIT_MAX_S
from raftkv.recipes.coordination.job_records import JobKeys
from raftkv.recipes.support.shared_leases import RetentionLeases, in_background

KEEP_DEFAULT_S: Final = 7 * 86_400.0
# The most ended tasks per client whose records wait to expire. Beyond this number, the client deletes the records of
# the task that ended first, unless they have changed since.
ENDED_MAX: Final = 1000

# For each client (shared with its `with_options` clones), this maps the full key prefix of each ended task to the
# revision at which the task ended. The oldest task comes first.
_ended: Final = weakref.WeakKeyDictionary[AsyncClient, OrderedDict[bytes, int]]()


class Retention:
    """Makes the records of a task that has ended expire after `keep` seconds.

    If a quota applies and no other process stands by, the records are deleted at once, because the user's keys need the
    space. The exception is a task whose last run has failed, as long as the quota is less than half full.

    Attributes:
        fence: the fencing token of this process's last leadership, or 0. Set it when the task becomes the leader.
    """

    def __init__(self, client: AsyncClient, keys: JobKeys, keep: Duration | None) -> None:
        self.fence = 0
        self._client = client
        self._keys = keys
        self._leases = RetentionLeases(client, keep)

    async def task_has_ended(self) -> None:
        """Make the task's records expire, or delete them. Call this after the task has resigned for the last time.

        Like the writes of the run records, this gives up after a few seconds.
        """
        if not self.fence or self._leases.keep_s is None:
            return
        fence, self.fence = self.fence, 0
        retiring = in_background(asyncio.wait_for(self._retire(fence), 2 * WAIT_MAX_S))
        try:
            await asyncio.wait([retiring])
        except asyncio.CancelledError:
            # Let `_retire` finish before passing the cancellation on. Typically, the user has merely left the task's
            # `async with` block as soon as the work finished, and does not mean to abort this cleanup.
            await asyncio.wait([retiring])
            raise
        if not retiring.cancelled() and (error := retiring.exception()) and not isinstance(error, Closed):
            LOG.warning("raftkv job %r: its history stays until the job is removed: %r", self._keys.name, error)

    async def _retire(self, fence: int) -> None:
        client = self._client
        keys = self._keys
        queue = keys.election + b"/"
        reads = Get(keys.prefix, prefix=True), *(Get(start, end) for start, end in contender_ranges(queue))
        result = await client.commit(Branches(then=reads), guards=())
        own, *queued = (read.items for read in result.results if isinstance(read, RangeResult))
        own = tuple(item for item in own if item.key == keys.record or keys.number_of(item.key) is not None)
        with contextlib.suppress(*job_records.DAMAGE):
            if any(item.key == keys.record and job_records.decode_record(item.value).fence > fence for item in own):
                # A later leader has taken over the job, so leave its records alone.
                return
        candidates = await lock_queue(client, queue, (item for items in queued for item in items))
        has_standby = any(item.create_revision != fence for item in candidates)
        unchanged = (Key(keys.prefix, prefix=True).mod_revision <= result.revision,)
        runs = [item for item in own if item.key != keys.record]
        has_failed = bool(runs) and job_records.decode_run(runs[-1])[0].outcome == "failed"
        if not has_standby and await self._must_make_room(has_failed=has_failed):
            await client.commit(Branches(unchanged, tuple(Delete(item.key) for item in own)), guards=())
            return

        async def attach(lease: SharedLease) -> int:
            puts = tuple(Put(item.key, lease=lease.id, ignore_value=True) for item in own)
            attached = await client.commit(Branches(unchanged, puts), guards=())
            return attached.revision if attached else 0

        if own and (revision := await self._leases.write(attach)):
            await self._remember(revision)

    async def _must_make_room(self, *, has_failed: bool) -> bool:
        if not self._client.is_raftkv:
            return False
        try:
            return await self._client.quotas._limits(self._keys.record, unless_roomy=has_failed)
        except RaftkvError:
            # The query of the quotas can fail because a proxy does not forward it.
            return False

    async def _remember(self, revision: int) -> None:
        ended = _ended.setdefault(self._client.root, OrderedDict())
        prefix = self._client.namespace + self._keys.prefix
        ended[prefix] = revision
        ended.move_to_end(prefix)
        if len(ended) > ENDED_MAX:
            prefix, revision = ended.popitem(last=False)
            unchanged = Key(prefix, prefix=True).mod_revision <= revision
            await self._client.with_options(namespace=b"").commit(
                Branches((unchanged,), (Delete(prefix, prefix=True),)), guards=()
            )
