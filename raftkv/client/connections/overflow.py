"""`Overflow` opens further connections to an endpoint for the watches and waits that its connection has no room for.

A proxy typically allows about 100 open calls on a connection, and further calls queue in the client until one ends.
Watches and waits for locks are *lasting* calls, which may never end. If they could fill a connection, the call of a
lock's first waiter might queue for ever behind those of the later waiters, and so might reads and lease renewals.

So a lasting call never queues. It runs on a *carrier* that has a stream for it, which is either the endpoint's own
connection or an *overflow connection*. The endpoint's own connection keeps a few streams free for the other calls.

One task owns each overflow connection, and `overflow_connection` has the steps of that task:

    dialing --it reaches a node--> in use --it gets a GOAWAY or breaks--> draining --its last call ends--> closed
    dialing --the attempt fails--> closed
    in use --it fails its probes or is idle--> closed
    any state --the endpoint's own connection breaks or is replaced, or its node stops--> closed

An endpoint begins its next dial when a dial has succeeded, or else after `DIAL_INTERVAL_S`. It does not wait for a
slow dial to fail, because a load balancer may have passed that one to a frozen node.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from raftkv.client.connections.draining import must_leave
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.members import MemberTracker
from raftkv.client.connections.overflow_connection import connect, drain, wait_until_useless
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.tasks import Tasks
from raftkv.client.connections.view import ClusterView

LOG: Final = logging.getLogger("raftkv")
# The number of streams of an endpoint's own connection that lasting calls leave to sessions, renewals, reads and
# probes. If the connection allows very few streams, they leave half of them.
RESERVED_STREAMS: Final = 8
# grpc.aio does not reveal a connection's limit. At an address that may be a proxy, the client assumes this one, which
# is HAProxy's default and the lowest that RFC 9113 recommends.
ASSUMED_STREAMS_MAX: Final = 100
# At an address that may be a proxy, a client's waiters behave as if a connection allowed at most this many calls. The
# proxy's limit on calls to a node is shared by all clients, and operators size it by this number from the manual.
CALL_BUDGET: Final = 100
DIAL_INTERVAL_S: Final = 1.0
# An error is logged after this many dials without a success, which is before the default timeout for opening a watch.
# The client counts dials instead of seconds, so that a pause of this process does not look like a failure.
DIALS_BEFORE_ERROR: Final = 3
DIAL_ERROR: Final = (
    "raftkv client: watches and waits for locks cannot start, because %s allows too few open calls on one connection, "
    "and another connection could not be opened in %d attempts: %s"
)


class OverflowPool(Protocol):
    """The parts of `Pool` that `Overflow` uses."""

    tasks: Tasks
    members: MemberTracker
    view: ClusterView[Endpoint]

    @property
    def endpoints(self) -> tuple[Endpoint, ...]: ...
    def new_endpoint(self, address: str, *, paces_dials: bool = True) -> Endpoint: ...
    def wake_waiters(self) -> None: ...
    async def pick(self, purpose: RoutingPurpose, avoid: Collection[Endpoint] = ()) -> Endpoint: ...
    async def wait_for_change(self, deadline: float | None) -> bool: ...


@dataclass(slots=True)
class _Dials:
    """The overflow connections that have been dialed for an endpoint since they were last dropped."""

    # The connections that are not closed yet, each with the function that cancels its task.
    cancels: dict[Endpoint, Callable[[], None]] = field(default_factory=dict)
    next_at: float = -math.inf
    # The number of dials that have begun since the latest success, and the reason for the latest failure among them.
    count: int = 0
    failure: str = ""

    def on_success(self) -> None:
        """Allow the next dial at once, and forget the failures."""
        self.next_at = -math.inf
        self.count = 0
        self.failure = ""


class Overflow:
    """Finds a connection with a free stream for each watch and each wait for a lock of one `Pool`."""

    def __init__(self, pool: OverflowPool) -> None:
        self._pool: Final = pool
        self._dials: Final[dict[Endpoint, _Dials]] = {}

    async def pick(self, purpose: RoutingPurpose, avoid: Collection[Endpoint]) -> tuple[Endpoint, Endpoint]:
        """Choose an endpoint as `Pool.pick` does, and wait until it has a free stream. Return it and the carrier.

        The caller must open its call before it awaits anything, or else another call may take the stream.
        """
        while True:
            endpoint = await self._pool.pick(purpose, avoid)
            if (carrier := self._carrier_with_room(endpoint)) is not None:
                return endpoint, carrier
            dials = self._dials.setdefault(endpoint, _Dials())
            if endpoint.clock() >= dials.next_at:
                self._dial(endpoint, dials)
            await self._pool.wait_for_change(dials.next_at)

    def spare_streams(self) -> float:
        """Return how many lasting calls the client may spend on waiters that could do without one.

        They leave some room on an endpoint's own connection, so that a few busy locks need no overflow connection.
        """
        limits = [self._calls_max(each) for each in self._pool.endpoints if each.is_ready()]
        streams_max = min(limits, default=CALL_BUDGET)
        return max(streams_max - 2 * RESERVED_STREAMS, streams_max / 4)

    def drop(self, endpoint: Endpoint) -> None:
        """Close the overflow connections of an endpoint whose own connection has ended, as they may be dead too.

        After a GOAWAY, they stay open unless the node turns out to be stopping; see `draining`.
        """
        if endpoint.may_be_draining() and endpoint in self._pool.endpoints:
            self._pool.tasks.spawn(partial(self._leave_if_stopping, endpoint), "draining")
        else:
            self._close_all(endpoint)

    async def _leave_if_stopping(self, endpoint: Endpoint) -> None:
        if await must_leave(self._pool.view, endpoint):
            endpoint.cancel_streams()
            self._close_all(endpoint)

    def _close_all(self, endpoint: Endpoint) -> None:
        endpoint.overflows.clear()
        if (dials := self._dials.pop(endpoint, None)) is not None:
            for cancel in tuple(dials.cancels.values()):
                cancel()

    def _carrier_with_room(self, endpoint: Endpoint) -> Endpoint | None:
        streams_max = self._streams_max(endpoint)
        if len(endpoint.carried_calls) < streams_max - min(RESERVED_STREAMS, streams_max / 2):
            return endpoint
        for carrier in endpoint.overflows:
            # One stream stays free for the probes.
            if carrier.is_ready() and len(carrier.carried_calls) < max(1, self._streams_max(carrier) - 1):
                return carrier
        return None

    def _calls_max(self, endpoint: Endpoint) -> float:
        budget = math.inf if self._pool.members.is_own_address(endpoint) else CALL_BUDGET
        return min(self._streams_max(endpoint), budget)

    def _streams_max(self, carrier: Endpoint) -> float:
        if (connection := carrier.connection) is not None:
            # A server can allow no calls at all for a while. Further connections would not help then.
            return max(1, connection.peer_calls_max)
        return math.inf if self._pool.members.is_own_address(carrier) else ASSUMED_STREAMS_MAX

    def _dial(self, endpoint: Endpoint, dials: _Dials) -> None:
        """Start the task of a new overflow connection. Log an error once if the earlier dials were in vain."""
        if dials.count == DIALS_BEFORE_ERROR:
            LOG.error(DIAL_ERROR, endpoint.address, dials.count, dials.failure or "no answer")
        dials.count += 1
        dials.next_at = endpoint.clock() + DIAL_INTERVAL_S
        # The pool's limit on dials is meant for outages. With it, a thousand watches would take seconds to open.
        carrier = self._pool.new_endpoint(endpoint.address, paces_dials=False)
        work = partial(self._keep, endpoint, dials, carrier)
        on_end = partial(dials.cancels.pop, carrier, None)
        dials.cancels[carrier] = self._pool.tasks.spawn(work, "overflow", on_end=on_end)

    async def _keep(self, endpoint: Endpoint, dials: _Dials, carrier: Endpoint) -> None:
        try:
            if failure := await connect(endpoint, carrier):
                dials.failure = failure
            # A cancellation by `_close_all` arrives one iteration of the event loop later.
            elif self._dials.get(endpoint) is dials:
                dials.on_success()
                if await self._use(endpoint, carrier):
                    await drain(carrier)
        finally:
            # The owner of a cancelled call sends it again. If the channel failed the call instead, the client would
            # conclude that the node is shutting down.
            for call in tuple(carrier.carried_calls):
                call.cancel()
            await carrier.channel.close()

    async def _use(self, endpoint: Endpoint, carrier: Endpoint) -> bool:
        """Offer `carrier` to new calls for as long as it is useful. Return whether its open calls may still finish."""
        endpoint.overflows.append(carrier)
        try:
            self._pool.wake_waiters()
            return await wait_until_useless(endpoint, carrier)
        finally:
            if carrier in endpoint.overflows:
                endpoint.overflows.remove(carrier)
