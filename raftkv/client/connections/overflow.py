"""`Overflow` opens further connections to an endpoint for the watches and waits that its connection has no room for.

A proxy typically allows about 100 open calls on a connection, and further calls queue in the client until one ends.
Watches and waits for locks are *lasting* calls, which may never end. If they could fill a connection, the call of a
lock's first waiter might queue for ever behind those of the later waiters, and so might reads and lease renewals.

So a lasting call never queues. It runs on a *carrier* that has a stream for it, which is either the endpoint's own
connection or an *overflow connection*. The endpoint's own connection keeps a few streams free for the other calls.

One task owns each overflow connection, and `overflow_connection` has the steps of that task:

    dialing --it reaches a node--> in use --it breaks, fails its probes or is idle, or the main one ends--> closed
    dialing --the attempt fails, or the main connection ends--> closed

An endpoint dials only one overflow connection at a time.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.members import MemberTracker
from raftkv.client.connections.overflow_connection import connect, wait_until_useless
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.tasks import Tasks

LOG: Final = logging.getLogger("raftkv")
# The number of streams of an endpoint's own connection that lasting calls leave to sessions, renewals, reads and
# probes. If the connection allows very few streams, they leave half of them.
RESERVED_STREAMS: Final = 8
# grpc.aio does not reveal a connection's limit. At an address that may be a proxy, the client assumes this one, which
# is HAProxy's default and the lowest that RFC 9113 recommends.
ASSUMED_STREAMS_MAX: Final = 100
# A call that waits for a carrier checks at this interval whether another call has ended. It is also the pause after a
# failed dial.
RECHECK_S: Final = 0.5
# The error is logged before the default timeout for opening a watch, so that the log explains that timeout.
DIAL_ERROR_AFTER_S: Final = 3.0
DIAL_ERROR: Final = (
    "raftkv client: watches and waits for locks cannot start, because %s allows too few open calls on one connection, "
    "and another connection could not be opened within %g s: %s"
)


class OverflowPool(Protocol):
    """The parts of `Pool` that `Overflow` uses."""

    tasks: Tasks
    members: MemberTracker

    def new_endpoint(self, address: str, *, paces_dials: bool = True) -> Endpoint: ...
    def wake_waiters(self) -> None: ...
    async def pick(self, purpose: RoutingPurpose, avoid: Collection[Endpoint] = ()) -> Endpoint: ...
    async def wait_for_change(self, deadline: float | None) -> bool: ...


@dataclass(slots=True)
class _Dials:
    """The overflow connections that have been dialed since an endpoint's own connection began."""

    # The time at which the latest dial succeeded, or else the time of the first dial.
    progress_at: float
    # The connections that are not closed yet, each with the function that cancels its task.
    cancels: dict[Endpoint, Callable[[], None]] = field(default_factory=dict)
    # The reason for the latest failure since `progress_at`.
    failure: str = ""
    # The time at which `DIAL_ERROR` was last logged.
    reported_at: float = -math.inf


class Overflow:
    """Finds a connection with a free stream for each watch and each wait for a lock of one `Pool`."""

    def __init__(self, pool: OverflowPool) -> None:
        self._pool: Final = pool
        self._dials: Final[dict[Endpoint, _Dials]] = {}

    async def pick(
        self, purpose: RoutingPurpose, avoid: Collection[Endpoint], is_needed: asyncio.Event | None = None
    ) -> tuple[Endpoint, Endpoint]:
        """Choose an endpoint as `Pool.pick` does, and wait until it has a free stream. Return it and the carrier.

        The caller must open its call before it awaits anything, or else another call may take the stream.

        Args:
            is_needed: if the endpoint's own connection is full, the call is put off until this event is set.
        """
        stalled_at = math.inf
        while True:
            endpoint = await self._pool.pick(purpose, avoid)
            if self._has_room(endpoint):
                return endpoint, endpoint
            if is_needed is not None and not is_needed.is_set():
                await is_needed.wait()
                continue
            if (carrier := self._overflow_with_room(endpoint)) is not None:
                return endpoint, carrier
            stalled_at = min(stalled_at, endpoint.clock())
            dials = self._dials.setdefault(endpoint, _Dials(endpoint.clock()))
            _report_stall(endpoint, dials, stalled_at)
            self._dial(endpoint, dials)
            await self._pool.wait_for_change(endpoint.clock() + RECHECK_S)

    def drop(self, endpoint: Endpoint) -> None:
        """Close the overflow connections of an endpoint whose own connection has ended, as they may be dead too."""
        endpoint.overflows.clear()
        if (dials := self._dials.pop(endpoint, None)) is not None:
            for cancel in tuple(dials.cancels.values()):
                cancel()

    def _has_room(self, endpoint: Endpoint) -> bool:
        streams_max = self._streams_max(endpoint)
        return len(endpoint.carried_calls) < streams_max - min(RESERVED_STREAMS, streams_max / 2)

    def _overflow_with_room(self, endpoint: Endpoint) -> Endpoint | None:
        for carrier in endpoint.overflows:
            # One stream stays free for the probes.
            if carrier.is_ready() and len(carrier.carried_calls) < max(1, self._streams_max(carrier) - 1):
                return carrier
        return None

    def _streams_max(self, carrier: Endpoint) -> float:
        if (connection := carrier.connection) is not None:
            # A server can allow no calls at all for a while. Further connections would not help then.
            return max(1, connection.peer_calls_max)
        return math.inf if self._pool.members.is_own_address(carrier) else ASSUMED_STREAMS_MAX

    def _dial(self, endpoint: Endpoint, dials: _Dials) -> None:
        """Start the task of a new overflow connection, unless one is being dialed already."""
        cancels = dials.cancels
        if all(each in endpoint.overflows for each in cancels):
            # The pool's limit on dials is meant for outages. It would take seconds to reopen a thousand watches.
            carrier = self._pool.new_endpoint(endpoint.address, paces_dials=False)
            work = partial(self._keep, endpoint, dials, carrier)
            cancels[carrier] = self._pool.tasks.spawn(work, "overflow", on_end=partial(cancels.pop, carrier, None))

    async def _keep(self, endpoint: Endpoint, dials: _Dials, carrier: Endpoint) -> None:
        try:
            dials.failure = await connect(endpoint, carrier)
            if dials.failure:
                await asyncio.sleep(RECHECK_S)
            # A cancellation by `drop` arrives one iteration of the event loop later.
            elif self._dials.get(endpoint) is dials:
                dials.progress_at = endpoint.clock()
                endpoint.overflows.append(carrier)
                self._pool.wake_waiters()
                await wait_until_useless(endpoint, carrier)
        finally:
            if carrier in endpoint.overflows:
                endpoint.overflows.remove(carrier)
            # The owner of a cancelled call sends it again. If the channel failed the call instead, the client would
            # conclude that the node is shutting down.
            for call in tuple(carrier.carried_calls):
                call.cancel()
            await carrier.channel.close()


def _report_stall(endpoint: Endpoint, dials: _Dials, stalled_at: float) -> None:
    """Log an error if no dial has succeeded for a call that waits since `stalled_at`. Log it once until one does."""
    now = endpoint.clock()
    if dials.reported_at < dials.progress_at and now >= max(stalled_at, dials.progress_at) + DIAL_ERROR_AFTER_S:
        dials.reported_at = now
        LOG.error(DIAL_ERROR, endpoint.label, DIAL_ERROR_AFTER_S, dials.failure or "no answer")
