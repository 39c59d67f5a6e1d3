"""Polls the role of each node during a chaos run, for the report and for faults that target the leader."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable

from raftkv.client import AsyncClient

POLL_S = 0.1
_TIMEOUT_S = 0.5
# The roles in which a node can serve clients.
SERVING_ROLES = ("leader", "follower")


@dataclasses.dataclass(frozen=True, slots=True)
class ObservedRole:
    """A node's role, and the time at which it was first observed."""

    time: float
    name: str
    """One of "leader", "follower", "no leader" (the node knows of none) and "silent" (the node did not respond)."""
    term: int
    """The Raft term if the node is the leader, and otherwise 0."""


class Observer:
    """Records the nodes' role changes, and calls `on_leader(node, role)` for each new leader."""

    def __init__(self, clock: Callable[[], float], on_leader: Callable[[str, ObservedRole], None]) -> None:
        self.roles: dict[str, list[ObservedRole]] = {}  # each node's role changes
        self.leader = ""
        """The leader of the highest term so far."""
        self.corrupt_alarms: set[str] = set()
        """The text of each CORRUPT alarm that a node has reported during the run.

        The alarms are collected while polling, because a repair may clear them before the run ends.
        """
        self._term = 0
        # For each node, the start time of the latest poll that found it to be a leader or a follower.
        self._served_at: dict[str, float] = {}
        self._clock = clock
        self._on_leader = on_leader

    def has_served_since(self, node: str, since: float) -> bool:
        """Return whether the node has been seen as leader or follower at or after `since`."""
        return self._served_at.get(node, -1.0) >= since

    async def poll_role(self, node: str, client: AsyncClient) -> None:
        """Poll one node until cancelled. That node must be the client's only endpoint."""
        roles = self.roles[node] = []
        while True:
            requested_at = self._clock()
            status = (await client.cluster.status(timeout=_TIMEOUT_S))[0].status
            if status is None:
                role = ObservedRole(requested_at, "silent", term=0)
            else:
                self.corrupt_alarms.update(error.strip() for error in status.errors if "alarm:CORRUPT" in error)
                name = "leader" if status.is_leader else "follower" if status.leader else "no leader"
                role = ObservedRole(self._clock(), name, status.raft_term if status.is_leader else 0)
            if role.name in SERVING_ROLES:
                self._served_at[node] = requested_at
            if not roles or (roles[-1].name, roles[-1].term) != (role.name, role.term):
                roles.append(role)
            if role.term > self._term:
                self.leader = node
                self._term = role.term
                self._on_leader(node, role)
            await asyncio.sleep(POLL_S)
