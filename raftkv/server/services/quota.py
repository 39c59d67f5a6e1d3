"""Enforces the storage quota and the NOSPACE and CORRUPT alarms before a write is proposed.

A write *fits* if the state and this node's in-flight requests together are smaller than the quota. A write that fits is
proposed immediately, unless disks are full (see `DiskAlarm`). Other writes wait, in arrival order, while old revisions
are compacted.

If a write still does not fit after the compaction, the node activates the NOSPACE alarm. Every node then rejects writes
that need space, until an operator deactivates the alarm.
"""

from __future__ import annotations

import asyncio

from raftkv.server.errors import Corrupt, NoSpace, RequestTimeout
from raftkv.server.load.limits import Inflight, stored_results_max
from raftkv.server.node_api import NodeApi

OVERHEAD_BYTES = 128
"""The approximate space that a put needs in addition to its request size, for metadata and a second copy of the key."""
IGNORED_INFLIGHT_BYTES = 64 << 10
"""`_fits` ignores this many bytes of in-flight requests. These bytes may belong to long-running calls that write
nothing, and a write should not wait for such calls to finish."""
BOOKKEEPING_BYTES_MAX = 256 << 20
"""An upper bound on the total size of the session and lease records, when both are at their maximum number."""
APPLIED_POLL_S = 0.005
"""How often `_fits` checks whether earlier writes have been applied."""


class StorageQuota:
    """Decides whether a write may be proposed."""

    def __init__(self, node: NodeApi, inflight: Inflight) -> None:
        self._node = node
        # `inflight` has the number and total size of this node's in-flight requests.
        self._inflight = inflight
        self._limit_bytes = node.config.quota_backend_bytes
        # While the keys and the in-flight requests stay below this size, the storage quota cannot be exceeded, however
        # much space sessions and leases take. `may_lack_space` then need not add up their actual size.
        self._surely_fits_bytes = self._limit_bytes - stored_results_max(self._limit_bytes) - BOOKKEEPING_BYTES_MAX
        # The number of writes in `wait_for_space`.
        self._waiting_writes = 0
        # The total size of the writes in `wait_for_space`, which is also included in `inflight.bytes`.
        self._waiting_bytes = 0
        # This lock serves the waiting writes one at a time.
        self._queue_lock = asyncio.Lock()

    def check_not_corrupt(self) -> None:
        """Reject the request if nodes disagree about the data.

        Raises:
            Corrupt: a cluster-wide CORRUPT alarm is active.
            OutOfService: the node has gone out of service since it admitted the request.
        """
        self._node.verdict.check()
        machine = self._node.machine
        if machine.alarms.is_corrupt:
            raise Corrupt

    async def check_space(self, size: int = 0) -> None:
        """Return once there is space for a write, compacting old revisions if necessary.

        Args:
            size: the size of the request in bytes. The request must already be counted in `inflight`.
        Raises:
            Corrupt, NoSpace: the corresponding alarm is active, or this call has just activated NOSPACE.
            OutOfService: this node's disk is full, and the other nodes continue without this node.
            RequestTimeout: space could not be freed in time; nothing was done.
        """
        if self.may_lack_space():
            await self.wait_for_space(size)

    async def wait_for_space(self, size: int) -> None:
        """Wait until a write of `size` bytes fits under the quota, compacting old revisions if necessary.

        This is the slow path of `check_space`. Call it only after `may_lack_space` has returned True.
        """
        needed_bytes = size + OVERHEAD_BYTES
        self._waiting_writes += 1
        self._waiting_bytes += size
        try:
            async with asyncio.timeout(self._node.config.request_timeout_s), self._queue_lock:
                self._check_alarms()
                await self._node.space.alarm.check()
                # Compact old revisions, to bring the state down to a size at which the write fits.
                await self._node.space.history.make_room(self._limit_bytes - needed_bytes)
                if not await self._fits(needed_bytes):
                    await self._node.space.alarm.raise_and_refuse(for_disks=False)
        except TimeoutError:
            # `executed="no"` tells the client that the write was not executed.
            raise RequestTimeout(executed="no") from None
        finally:
            self._waiting_writes -= 1
            self._waiting_bytes -= size

    def may_lack_space(self) -> bool:
        """Return whether a write might not fit. If so, the caller must call `wait_for_space`.

        The write must already be counted in `inflight`.

        Raises:
            Corrupt, NoSpace: the corresponding alarm is active.
        """
        node = self._node
        inflight = self._inflight
        machine = node.machine
        if machine.alarms.active or node.out_of_service:
            self._check_alarms()
        used_bytes = inflight.bytes + inflight.requests * OVERHEAD_BYTES
        if not machine.size.known or used_bytes + machine.size.bytes >= self._surely_fits_bytes:
            used_bytes += node.space.meter.used_bytes()
        return used_bytes >= self._limit_bytes or self._waiting_writes > 0 or node.space.alarm.may_refuse

    def _check_alarms(self) -> None:
        self.check_not_corrupt()
        if self._node.machine.alarms.is_out_of_space:
            raise NoSpace

    async def _fits(self, needed_bytes: int) -> bool:
        """Return whether a write of `needed_bytes` fits under the storage quota.

        If the write would fit without the other in-flight requests but not with them, first wait for them to finish.
        """
        node = self._node
        inflight = self._inflight
        while (used_bytes := node.space.meter.used_bytes() + needed_bytes) < self._limit_bytes:
            if used_bytes + inflight.bytes - self._waiting_bytes < self._limit_bytes + IGNORED_INFLIGHT_BYTES:
                return True
            await asyncio.sleep(APPLIED_POLL_S)
        return False
