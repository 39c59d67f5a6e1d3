"""`SessionRoute`: decides on which connection a session stream runs, and when it moves.

The stream shares its endpoint's connection, so a change of leader needs no dial. Only if large messages travel there
does it take a second connection, the *bypass*: a put must not wait behind a list, nor a renewal behind a large put.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MAX_S, SETTLED_S


class SessionRoute:
    """The route of one pipeline. `endpoint` is `home` or its bypass."""

    home: Endpoint
    endpoint: Endpoint | None = None

    def __init__(self, pool: Pool, purpose: RoutingPurpose) -> None:
        self._pool: Final = pool
        self._purpose: Final = purpose
        self._accepts_leader: Final = purpose is RoutingPurpose.SESSION  # with any `routing`
        # New streams avoid an ejected node until the given time.
        self._ejected: dict[Endpoint, float] = {}

    async def choose(self, tried: Collection[Endpoint], *, sends_bulk: bool) -> Endpoint:
        """Return the connection for a new stream."""
        pool = self._pool
        if self.endpoint is not None and (self.endpoint.suspect or self.home.ignores_probe) and self.home.is_ready():
            # The path may lose only large packets, which no probe would show. A single hiccup is forgiven.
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

    @property
    def is_shared(self) -> bool:
        """Whether the stream shares a connection that could have a bypass."""
        return self.endpoint is self.home and self.home.may_open_bypass()

    def has_better(self) -> bool:
        """Return whether the stream should move. If it is crowded out, prepare the bypass."""
        view = self._pool.view
        home = self.home
        if self.endpoint is home:
            if self._is_crowded():
                self._pool.monitor.open_bypass(home)
            if home.serving_bypass():
                return True
        if self._accepts_leader and home.member_id == view.leader_id and not any(home.unhealthy_flags()):
            return False  # a shortcut, because this runs before each message
        return view.has_better_node(home) or (
            view.should_move(self._purpose, home) and not self._is_ejected(view.leader())
        )

    def _is_crowded(self) -> bool:
        connection = self.home.connection
        return connection is not None and (connection.carries_bulk or not connection.has_free_stream)

    def _is_ejected(self, node: Endpoint | None) -> bool:
        return node is not None and node in self._ejected and node.clock() < self._ejected[node]
