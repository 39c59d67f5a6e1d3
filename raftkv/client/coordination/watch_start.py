"""Where a watch starts if it has no start revision and is read without a block.

Such a watch opens its stream at its first read, but the program expects every write since `client.watch` has returned.

The blocking `Client.watch` therefore *pins* the cluster's revision before it returns, and the stream later starts from
there. In the order of preference, the pinned revision is:

1. The result of a linearizable read, which separates the earlier writes from the later ones exactly.
2. If a node responds but that read fails: the highest revision that the client has seen, which it first refreshes with
   a serializable read. The watch misses nothing, but may begin with earlier writes.
3. If no node responds: the result of that serializable read, which goes on in the background until a node answers.

The asyncio `watch` is no coroutine, so it cannot wait for a read. Its watch starts at its first read.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.client.calls.retry import Retry
from raftkv.client.calls.unary import invoke
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.pool_slot import PoolSlot
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination.silence import hedged
from raftkv.client.coordination.watch_stream import START_READ_MAX_S
from raftkv.client.deadline_scope import cancel_on_caller_deadline
from raftkv.client.errors import RaftkvError
from raftkv.client.methods import RANGE
from raftkv.client.options import Timeout
from raftkv.rpc.channel import CONNECTING, IDLE

# The share of the time limit that the linearizable read gets. The serializable read gets the rest.
EXACT_READ_SHARE: Final = 0.8
OUTAGE_CHECK_INTERVAL_S: Final = 0.05


class WatchStart:
    """The start of a watch that pins no revision, because it has a start revision or is for asyncio."""

    def take_revision(self) -> int:
        """Return the revision after which a first read without a block reports events, or 0 to leave it as it is."""
        return 0

    def cancel(self) -> None:
        """Stop any work in the background."""

    def recent_wait_s(self) -> float:
        """Return how much of the time that the watch's creation took counts against the timeout of its block."""
        return 0.0


class PinnedStart(WatchStart):
    """The start of a blocking watch. Use its methods only in the client's event loop."""

    def __init__(self, pool_slot: PoolSlot, key: bytes, timeout_s: float | None) -> None:
        """
        Args:
            key: the first key of the watched range, which a user who may watch that range may also read.
            timeout_s: the watch's timeout for entering its block.
        """
        self._pool_slot: Final = pool_slot
        self._limit_s: Final = START_READ_MAX_S if timeout_s is None else min(START_READ_MAX_S, timeout_s / 2)
        # The pinned revision, or 0 while it is unknown.
        self._revision = 0
        self._key: Final = key
        self._cancel_read: Callable[[], None] = lambda: None
        self._waited_s = 0.0
        self._waited_until = -math.inf

    async def pin(self) -> None:
        """Find the revision, waiting for at most `START_READ_MAX_S` and half of the watch's timeout."""
        pool = self._pool_slot.pool
        began_at = pool.ensure_open().time()
        pool.grace.check_open()
        try:
            await self._wait_for_reads(pool, began_at, self._limit_s)
        finally:
            self._waited_until = asyncio.get_running_loop().time()
            self._waited_s = self._waited_until - began_at
            if not self._revision:
                self.pin_without_waiting()

    def pin_without_waiting(self) -> None:
        """Pin the highest revision that the client has seen, or during an outage the first one that a node reports."""
        pool = self._pool_slot.pool
        pool.ensure_open()
        if pool.view.highest_revision and any(each.is_usable() and not each.suspect for each in pool.endpoints):
            self._revision = pool.view.highest_revision
        else:
            self._cancel_read = pool.tasks.spawn(partial(self._read, pool, serializable=True), "watch start")

    def take_revision(self) -> int:
        """Return the pinned revision, or 0 if no node has answered since the watch was created."""
        self.cancel()
        return self._revision

    def cancel(self) -> None:
        """Stop a read that goes on in the background."""
        self._cancel_read()

    def recent_wait_s(self) -> float:
        """Return how much of the time in `pin` counts against the timeout of a block that is entered now."""
        return max(0.0, self._waited_s - (asyncio.get_running_loop().time() - self._waited_until))

    @cancel_on_caller_deadline
    async def _wait_for_reads(self, pool: Pool, began_at: float, limit_s: float) -> None:
        is_unreachable = pool.outages.has_every_dial_failed
        async with pool.shutdown:
            await self._try_reads(pool, began_at, limit_s, is_unreachable)
            # The client pauses between its dials, so a node may have come back since the last one.
            if not self._revision and is_unreachable() and await _accepts_connections(pool, began_at + limit_s):
                await self._try_reads(pool, began_at, limit_s, lambda: False)

    async def _try_reads(self, pool: Pool, began_at: float, limit_s: float, is_futile: Callable[[], bool]) -> None:
        has_ended = await _run_until(
            hedged(pool, partial(self._read, pool, serializable=False)),
            began_at + EXACT_READ_SHARE * limit_s,
            lambda: pool.view.lacks_quorum or is_futile(),
        )
        if not has_ended:
            await _run_until(self._read(pool, serializable=True), began_at + limit_s, is_futile)

    async def _read(self, pool: Pool, *, serializable: bool) -> None:
        request = RangeRequest(key=self._key, count_only=True, serializable=serializable)
        purpose = RoutingPurpose.STALE_READ if serializable else RoutingPurpose.READ
        # A node that lags must not move the start before a write that this client has already seen.
        seen = pool.view.highest_revision if serializable else 0
        # The watch's first read reports any lasting problem, such as the lack of a permission.
        with contextlib.suppress(RaftkvError):
            read = await invoke(pool, RANGE, request, purpose=purpose, timeout=Timeout(total=None), retry=Retry())
            self._revision = self._revision or max(seen, read.header.revision)


async def _accepts_connections(pool: Pool, deadline: float) -> bool:
    """Dial every endpoint once more, and return whether one of them has connected before `deadline`."""
    probes = [pool.new_endpoint(address, paces_dials=False) for address in pool.addresses]
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                for probe in probes:
                    probe.connectivity(connect=True)
                for probe in probes:
                    while (state := probe.connectivity()) in (IDLE, CONNECTING):
                        await probe.wait_for_state_change(state)
                    if probe.is_ready():
                        break
        return any(probe.is_ready() for probe in probes)
    finally:
        await asyncio.gather(*(probe.channel.close() for probe in probes))


async def _run_until(work: Coroutine[Any, Any, None], deadline: float, is_futile: Callable[[], bool]) -> bool:
    """Run `work`, and cancel it at `deadline` or once `is_futile()` is true. Return whether it has ended by itself."""
    loop = asyncio.get_running_loop()
    task = loop.create_task(work, name="raftkv watch start")
    try:
        while not task.done() and not is_futile() and (left_s := deadline - loop.time()) > 0:
            await asyncio.wait([task], timeout=min(left_s, OUTAGE_CHECK_INTERVAL_S))
    finally:
        if task.cancel():
            await asyncio.wait([task])
    if task.cancelled():
        return False
    task.result()
    return True
