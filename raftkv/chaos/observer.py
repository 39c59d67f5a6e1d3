"""Asks each node for its role all through a run: for the timeline, and to aim faults at the leader."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable

from raftkv.client import AsyncClient

POLL_S = 0.1
_TIMEOUT_S = 0.5
SERVING = ("leader", "follower")


@dataclasses.dataclass(frozen=True, slots=True)
class Role:
    """What a node said of itself from a time on: leader, follower, no leader, or silent."""

    time: float
    name: str
    term: int


class Observer:
    """Calls `on_leader` with the name and the role of each new leader."""

    def __init__(self, clock: Callable[[], float], on_leader: Callable[[str, Role], None]) -> None:
        self.roles: dict[str, list[Role]] = {}
        self.leader = ""
        """The leader of the highest term so far."""
        self._term = 0
        self._served_at: dict[str, float] = {}
        self._clock = clock
        self._on_leader = on_leader

    def has_served(self, node: str, since: float) -> bool:
        """Whether the node has led or followed since that time."""
        return self._served_at.get(node, -1.0) >= since

    async def follow(self, node: str, client: AsyncClient) -> None:
        """Follow the node behind the client's only endpoint, until cancelled."""
        roles = self.roles[node] = []
        while True:
            asked = self._clock()
            status = (await client.cluster.status(timeout=_TIMEOUT_S))[0].status
            if status is None:
                role = Role(asked, "silent", 0)
            else:
                name = "leader" if status.is_leader else "follower" if status.leader else "no leader"
                role = Role(self._clock(), name, status.raft_term if status.is_leader else 0)
            if role.name in SERVING:
                self._served_at[node] = asked
            if not roles or (roles[-1].name, roles[-1].term) != (role.name, role.term):
                roles.append(role)
            if role.term > self._term:
                self.leader, self._term = node, role.term
                self._on_leader(node, role)
            await asyncio.sleep(POLL_S)
