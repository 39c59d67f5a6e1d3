"""`SessionRoute` chooses the connection for a session stream, and decides when the stream moves to another one.

The stream normally shares its endpoint's connection with other calls, so it can follow a new leader without connecting
first. It takes a secondary connection to the same node, the *bypass*, only if the shared connection carries large
messages. A put must not wait behind a large range response, and a lease renewal must not wait behind a large put.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from raftkv.client.calls.proxy_errors import is_routed
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MAX_S, SETTLED_S
from raftkv.client.methods import SESSION_STREAM, STATUS


class SessionRoute:
    """Chooses the connection for the streams of one pipeline.

    `home` is the endpoint of the chosen node. `endpoint` is the connection in use, which is either `home` or the
    secondary connection to the same node (`home.bypass`).
    """

    home: Endpoint
    endpoint: Endpoint | None = None

    def __init__(self, pool: Pool, purpose: RoutingPurpose) -> None:
        self._pool: Final = pool
        self._purpose: Final = purpose
        # The `SESSION` pipeline may always stay on a healthy leader, whatever the client's `routing` setting is.
        self._accepts_leader: Final = purpose is RoutingPurpose.SESSION
        # The nodes that new streams should avoid, each with the time until which it is avoided.
        self._ejected: dict[Endpoint, float] = {}
        # The addresses at which a node has responded on a session stream.
        self._answered_at: Final[set[str]] = set()

    async def choose(self, tried: Collection[Endpoint], *, sends_bulk: bool) -> Endpoint:
        """Choose a node for a new stream, and return the connection to use. Avoid the nodes in `tried` if possible."""
        pool = self._pool
        if self.endpoint is not None and (self.endpoint.suspect or self.home.ignores_probe) and self.home.is_ready():
            # The previous stream's node is still connected, but has failed to respond. The network may be dropping only
            # large packets, which no health probe would reveal. So avoid that node for a while if it has recently
            # failed in this way before, or if the stream was on the node's secondary connection.
            now = self.home.clock()
            is_likely = self.endpoint is not self.home or now < self._ejected.get(self.home, -math.inf) + SETTLED_S
            self._ejected[self.home] = now + SETTLED_S * is_likely
        self.endpoint = None
        home = self.home = await pool.pick(self._purpose, (*tried, *filter(self._is_ejected, self._ejected)))
        if sends_bulk or self._is_crowded():
            pool.monitor.open_bypass(home)
        if sends_bulk:
            left_s = home.bypass_dialed_at + ADAPTIVE_TIMEOUT_MAX_S / 4 + 5 * home.round_trip_s - home.clock()
            await pool.wait_until(lambda: home.bypass is None or home.serving_bypass(), max(0.0, left_s))
        self.endpoint = home.serving_bypass() or home
        return self.endpoint

    def on_answered(self) -> None:
        """Record that the node has responded on the stream."""
        self._answered_at.add(self.home.address)

    async def forwards_only_etcd_api(self) -> bool:
        """After a stream has got a 404, return whether the proxy has routes for etcd's API, but none for sessions."""
        home = self.home
        # Try the stream's path once more at the end, because all routes may have come back since the first 404.
        return (
            home.address not in self._answered_at
            and await is_routed(home, STATUS.path) is True
            and await is_routed(home, SESSION_STREAM.path) is False
        )

    @property
    def is_shared(self) -> bool:
        """Whether the stream runs on its node's shared connection, and a secondary connection could be opened now."""
        return self.endpoint is self.home and self.home.may_open_bypass()

    def has_better(self) -> bool:
        """Return whether the stream should move to a better connection.

        If the stream's shared connection carries large messages or has no free HTTP/2 stream, also start to open a
        secondary connection.
        """
        view = self._pool.view
        home = self.home
        if self.endpoint is home:
            if self._is_crowded():
                self._pool.monitor.open_bypass(home)
            if home.serving_bypass():
                return True
        if self._accepts_leader and home.member_id == view.leader_id and not any(home.unhealthy_flags()):
            # The stream is on a healthy leader. Skip the slower checks below, because this method runs before each
            # message.
            return False
        return view.has_better_node(home) or (
            view.should_move(self._purpose, home) and not self._is_ejected(view.leader())
        )

    def _is_crowded(self) -> bool:
        connection = self.home.connection
        return connection is not None and (connection.carries_bulk or not connection.has_free_stream)

    def _is_ejected(self, node: Endpoint | None) -> bool:
        return node is not None and node in self._ejected and node.clock() < self._ejected[node]
