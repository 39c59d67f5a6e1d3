"""`Overflow` opens further connections to an endpoint for the watches and waits that its connection has no room for.

A proxy typically allows about 100 open calls on a connection, and further calls queue in the client until one ends.
Watches and waits for locks are *lasting* calls, which may never end. If they could fill a connection, the call of a
lock's first waiter might queue for ever behind those of the later waiters, and so might reads and lease renewals.

So a lasting call never queues. It runs on a *carrier* that has a stream for it, which is either the endpoint's own
connection or an *overflow connection*. The endpoint's own connection keeps a few streams free for the other calls.

An overflow connection has an `Endpoint` object, but only for its channel. Its calls belong to the main endpoint, so
they move to another node together with that endpoint's other calls. One task owns each overflow connection:

    dialing --connected--> in use --it breaks, it is idle, or the main connection ends--> closed
    dialing --`SETTLED_S` have passed, or the main connection ends--> closed

An endpoint dials only one overflow connection at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, Protocol

from raftkv.client.connections import timing
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.members import MemberTracker
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.tasks import Tasks
from raftkv.common import time_limits
from raftkv.rpc.channel import READY

LOG: Final = logging.getLogger("raftkv")
# The number of streams of an endpoint's own connection that lasting calls leave to sessions, renewals, reads and
# probes. If the connection allows very few streams, they leave half of them.
RESERVED_STREAMS: Final = 8
# grpc.aio does not reveal a connection's limit. At an address that may be a proxy, the client assumes this one, which
# is HAProxy's default and the lowest that RFC 9113 recommends.
ASSUMED_STREAMS_MAX: Final = 100
# A call that waits for a carrier checks at this interval whether another call has ended.
RECHECK_S: Final = 0.5
DIAL_ERROR: Final = (
    "raftkv client: watches and waits for locks cannot start, because %s allows too few open calls on one connection, "
    "and another connection could not be opened within %g s: %s"
)


class OverflowPool(Protocol):
    """The parts of `Pool` that `Overflow` uses."""

    tasks: Tasks
    members: MemberTracker

    def new_endpoint(self, address: str) -> Endpoint: ...
    def wake_waiters(self) -> None: ...
    async def pick(self, purpose: RoutingPurpose, avoid: Collection[Endpoint] = ()) -> Endpoint: ...
    async def wait_for_change(self, deadline: float | None) -> bool: ...


class Overflow:
    """Finds a connection with a free stream for each watch and each wait for a lock of one `Pool`."""

    def __init__(self, pool: OverflowPool) -> None:
        self._pool: Final = pool
        # For each endpoint, its overflow connections in any state, each with the function that cancels its task.
        self._cancels: Final[dict[Endpoint, dict[Endpoint, Callable[[], None]]]] = {}
        # The endpoints for which `DIAL_ERROR` has been logged since their last successful dial.
        self._reported: Final[set[Endpoint]] = set()

    async def pick(self, purpose: RoutingPurpose, avoid: Collection[Endpoint]) -> tuple[Endpoint, Endpoint]:
        """Choose an endpoint as `Pool.pick` does, and wait until it has a free stream. Return it and the carrier.

        The caller must open its call before it awaits anything, or else another call may take the stream.
        """
        while True:
            endpoint = await self._pool.pick(purpose, avoid)
            if (carrier := self._carrier_with_room(endpoint)) is not None:
                return endpoint, carrier
            self._dial(endpoint)
            await self._pool.wait_for_change(endpoint.clock() + RECHECK_S)

    def drop(self, endpoint: Endpoint) -> None:
        """Close the overflow connections of an endpoint whose own connection has ended, as they may be dead too."""
        endpoint.overflows.clear()
        self._reported.discard(endpoint)
        for cancel in self._cancels.pop(endpoint, {}).values():
            cancel()

    def _carrier_with_room(self, endpoint: Endpoint) -> Endpoint | None:
        streams_max = self._streams_max(endpoint)
        if len(endpoint.carried_calls) < streams_max - min(RESERVED_STREAMS, streams_max / 2):
            return endpoint
        usable = (each for each in endpoint.overflows if each.is_ready())
        return next((each for each in usable if len(each.carried_calls) < self._streams_max(each)), None)

    def _streams_max(self, carrier: Endpoint) -> float:
        if (connection := carrier.connection) is not None:
            # A server can allow no calls at all for a while. Further connections would not help then.
            return max(1, connection.peer_calls_max)
        return math.inf if self._pool.members.is_own_address(carrier) else ASSUMED_STREAMS_MAX

    def _dial(self, endpoint: Endpoint) -> None:
        """Start the task of a new overflow connection, unless one is being dialed already."""
        cancels = self._cancels.setdefault(endpoint, {})
        if all(each in endpoint.overflows for each in cancels):
            carrier = self._pool.new_endpoint(endpoint.address)
            work = partial(self._keep, endpoint, carrier)
            cancels[carrier] = self._pool.tasks.spawn(work, "overflow", on_end=partial(cancels.pop, carrier, None))

    async def _keep(self, endpoint: Endpoint, carrier: Endpoint) -> None:
        try:
            if await self._connect(endpoint, carrier) and carrier in self._cancels.get(endpoint, ()):
                endpoint.overflows.append(carrier)
                self._pool.wake_waiters()
                await _wait_until_broken_or_idle(carrier)
        finally:
            if carrier in endpoint.overflows:
                endpoint.overflows.remove(carrier)
            # The owner of a cancelled call sends it again. If the channel failed the call instead, the client would
            # conclude that the node is shutting down.
            for call in tuple(carrier.carried_calls):
                call.cancel()
            await carrier.channel.close()

    async def _connect(self, endpoint: Endpoint, carrier: Endpoint) -> bool:
        """Try to connect for `SETTLED_S`, and return whether that has succeeded. Log an error if calls are stalled."""
        with contextlib.suppress(TimeoutError):
            async with time_limits.timeout(timing.SETTLED_S):
                while (state := carrier.connectivity(connect=True)) is not READY:
                    await carrier.wait_for_state_change(state)
        if carrier.is_ready():
            self._reported.discard(endpoint)
            return True
        if self._carrier_with_room(endpoint) is None and endpoint not in self._reported:
            self._reported.add(endpoint)
            await carrier.fetch_connect_error()
            LOG.error(DIAL_ERROR, endpoint.label, timing.SETTLED_S, carrier.connect_error or "no answer")
        return False


async def _wait_until_broken_or_idle(carrier: Endpoint) -> None:
    """Return when the connection has ended, or when it has no call at a check. The checks are `SETTLED_S` apart."""
    broken = asyncio.create_task(carrier.wait_for_state_change(READY))
    try:
        await asyncio.wait([broken], timeout=timing.SETTLED_S)
        while carrier.carried_calls and not broken.done():
            await asyncio.wait([broken], timeout=timing.SETTLED_S)
    finally:
        broken.cancel()
