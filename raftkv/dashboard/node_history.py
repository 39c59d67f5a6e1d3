"""Remembers what state each node was seen in, so that a replay shows the nodes as they were at the time."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

from raftkv.dashboard.recording import NodeState

SIGHTINGS_MAX = 200  # for each node
EXPLANATION_S = 1.5
"""News that a node is down or paused explains a silence that was noticed at most this long before."""

Sighting = tuple[float, NodeState]
"""A time, and the node's state from then on. Before a member was added, its process is "absent"."""


class NodeHistory:
    """The changes of each member's process, and whether it was a learner."""

    def __init__(self) -> None:
        self._sightings: dict[int, deque[Sighting]] = {}  # by member id, because a member gets its name when it starts
        self._names: dict[int, str] = {}
        self._noticed_at: dict[int, float] = {}  # when the latest sighting was made

    def record(self, now: float, nodes: Mapping[int, NodeState], heard_at: Mapping[int, float]) -> bool:
        """Note the state of all members. Return whether anything has changed.

        `heard_at` has the time of each node's latest report, if it has ever reported.
        """
        is_first = not self._sightings
        has_changed = False
        removed = {member: NodeState(process="removed") for member in self._sightings.keys() - nodes.keys()}
        for member, node in {**nodes, **removed}.items():
            if member not in self._sightings:
                before = [] if is_first else [(-math.inf, NodeState(process="absent"))]
                self._sightings[member] = deque(before, SIGHTINGS_MAX)
            if "name" in node:
                self._names[member] = node["name"]
            has_changed |= self._add(member, now, node, heard_at.get(member))
        return has_changed

    def by_name(self) -> dict[str, list[Sighting]]:
        """Return the sightings, oldest first. A member that was removed and added again under its name is one node."""
        result: dict[str, list[Sighting]] = {}
        for member, sightings in self._sightings.items():
            result.setdefault(self._names[member], []).extend(sightings)
        for sightings_of_name in result.values():
            if any(at > -math.inf for at, _ in sightings_of_name[:1]):  # the name was there from the beginning
                sightings_of_name[:] = [each for each in sightings_of_name if each[0] > -math.inf]
            sightings_of_name.sort(key=lambda each: each[0])
        return result

    def _add(self, member: int, now: float, node: NodeState, heard_at: float | None) -> bool:
        sightings = self._sightings[member]
        process = node["process"]
        since, last = sightings[-1] if sightings else (now, NodeState(process="silent"))  # the page is still connecting
        if (process, node.get("role") == "learner") == (last["process"], last.get("role") == "learner"):
            return False
        at = now
        if last["process"] == "up" and process in ("silent", "down", "paused") and heard_at is not None:
            at = max(since, heard_at)  # it is noticed later than a short failover lasts
        elif sightings and last["process"] == "silent" and process in ("down", "paused"):
            at = sightings.pop()[0] if now - self._noticed_at[member] < EXPLANATION_S else now
        state = NodeState(process=process)
        if "role" in node:
            state |= NodeState(role=node["role"], term=node["term"])
        sightings.append((at, state))
        self._noticed_at[member] = now
        return True
