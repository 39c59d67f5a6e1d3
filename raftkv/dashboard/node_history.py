"""Remembers the past states of each node, so that the replay of a failover shows the nodes as they were then."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

from raftkv.dashboard.recording import NodeState

# The maximum number of state changes that are kept for each node.
SIGHTINGS_MAX = 200
EXPLANATION_S = 1.5
"""If a node is reported as down or paused within this time after it was found silent, the report explains the silence.

The node then counts as down or paused from the start of its silence.
"""

Sighting = tuple[float, NodeState]
"""A pair of a time and the node's state from that time on. Before a member was added, its "process" is "absent"."""


class NodeHistory:
    """Records when each member's process state (such as "up" or "down") changed, and when it was a learner."""

    def __init__(self) -> None:
        # The state changes are keyed by member id and not by name, because a member has no name until it starts.
        self._sightings: dict[int, deque[Sighting]] = {}
        self._names: dict[int, str] = {}
        # The time at which the dashboard noticed each member's latest state change.
        self._noticed_at: dict[int, float] = {}

    def record(self, now: float, nodes: Mapping[int, NodeState], heard_at: Mapping[int, float]) -> bool:
        """Record the current state of all members. Return whether any member's state has changed.

        `heard_at` has the time of each node's latest report. It omits the nodes that have never reported.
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
        """Return the recorded states of each node by name, oldest first.

        If a member was removed and another member was added under the same name, the two count as one node.
        """
        result: dict[str, list[Sighting]] = {}
        for member, sightings in self._sightings.items():
            result.setdefault(self._names[member], []).extend(sightings)
        for sightings_of_name in result.values():
            if any(at > -math.inf for at, _ in sightings_of_name[:1]):
                # The first member with this name existed from the beginning, so drop the initial "absent" states of
                # later members with the same name.
                sightings_of_name[:] = [each for each in sightings_of_name if each[0] > -math.inf]
            sightings_of_name.sort(key=lambda each: each[0])
        return result

    def _add(self, member: int, now: float, node: NodeState, heard_at: float | None) -> bool:
        sightings = self._sightings[member]
        process = node["process"]
        # A member without a recorded state counts as "silent", so that nothing is recorded while the dashboard is still
        # connecting to it.
        since, last = sightings[-1] if sightings else (now, NodeState(process="silent"))
        if (process, node.get("role") == "learner") == (last["process"], last.get("role") == "learner"):
            return False
        at = now
        if last["process"] == "up" and process in ("silent", "down", "paused") and heard_at is not None:
            # Date the change back to the node's last report, because a short failover can be over before the dashboard
            # notices that the node has stopped.
            at = max(since, heard_at)
        elif sightings and last["process"] == "silent" and process in ("down", "paused"):
            at = sightings.pop()[0] if now - self._noticed_at[member] < EXPLANATION_S else now
        state = NodeState(process=process)
        if "role" in node:
            state |= NodeState(role=node["role"], term=node["term"])
        sightings.append((at, state))
        self._noticed_at[member] = now
        return True
