"""Works out what the replay of a failover draws at each moment: the state of each node, and the active faults.

A node is "down" or "paused" only on a local cluster, and otherwise "silent". For the time before the dashboard started,
a node is "silent" unless its own events show that it ran.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

from raftkv.dashboard.event_descriptions import NodeEvent
from raftkv.dashboard.node_history import Sighting
from raftkv.dashboard.recording import NodeState, RecordedFault

# A node's role after each kind of event.
_ROLE_AFTER = {
    "pre_campaign": "pre-candidate",
    "campaign": "candidate",
    "became_leader": "leader",
    "stepped_down": "follower",
    "quorum_lost": "follower",
    "vote_granted": "follower",
    "leader_changed": "follower",
}
_ABOUT_A_NODE = ("fault", "repair", "unreachable", "last_write")  # the dashboard may add these for a dead node


class Scenes:
    """The part of `events` from `start` to `end`, which are in milliseconds since the time `began`."""

    def __init__(self, events: Sequence[NodeEvent], began: float, start: float, end: float) -> None:
        self._began = began
        self._start = start
        self._end = end
        self._events = [(self._in_story(event.at), event) for event in events]

    def states(
        self, sightings: Mapping[str, Sequence[Sighting]], old_election: NodeEvent
    ) -> list[tuple[float, NodeState]]:
        """Return the states of the nodes that were members at the time."""
        names = sorted({*sightings, old_election.leader}, key=lambda name: (len(name), name))
        states = [each for name in names for each in self._states_of(name, sightings.get(name, ()), old_election)]
        return sorted(states, key=lambda each: each[0])

    def faults(self, active_now: Sequence[RecordedFault]) -> list[tuple[float, list[RecordedFault]]]:
        """Return the active faults over time."""
        changes = [(at, event.kind, event.fault) for at, event in self._events if event.fault]
        injected = [fault for _, kind, fault in changes if kind == "fault"]
        # A fault without its event is older than all events.
        active = [fault for fault in (*active_now, *(fault for _, _, fault in changes)) if fault not in injected]
        by_time = {self._start: active}
        for at, kind, fault in changes:
            if at <= self._end:
                active = [*active, fault] if kind == "fault" else [each for each in active if each != fault]
                by_time[max(at, self._start)] = active
        return list(by_time.items())

    def _in_story(self, at: float) -> float:
        return round((at - self._began) * 1000, 3) if at > -math.inf else at

    def _states_of(
        self, name: str, sightings: Sequence[Sighting], old_election: NodeEvent
    ) -> list[tuple[float, NodeState]]:
        state = NodeState(name=name, process="silent", role="follower")
        was_leader = name == old_election.leader
        states = {self._start: state}
        for at, change in sorted(self._changes(name, sightings, was_leader), key=lambda each: each[0]):
            if at > self._end:
                break
            if state["role"] == "learner" and "process" not in change:
                change = {**change, "role": "learner"}  # only a sighting tells of a promotion
            if state["process"] == "down" and state["role"] != "learner":
                state = {**state, "role": "follower"}  # as which a node starts again
            # An event without a process shows that the node runs.
            state = {**state, "process": "up", **change}
            if was_leader and at < 0:
                state = {**state, "role": "leader", "term": old_election.term}
                # Its loss is time 0, although its last report came a little earlier.
                states[self._start] = {**state, "process": "up"}
                states[0] = state
            else:
                states[max(at, self._start)] = state
        if states[self._start]["process"] in ("absent", "removed"):
            states = {at: state for at, state in states.items() if at > self._start}
        return list(states.items())

    def _changes(self, name: str, sightings: Sequence[Sighting], was_leader: bool) -> Iterator[tuple[float, NodeState]]:
        """Yield what the dashboard has seen of a node, and what the node's own events prove."""
        own = [(at, event) for at, event in self._events if event.node == name and event.kind not in _ABOUT_A_NODE]
        for at, event in own:
            change = NodeState()
            if role := _ROLE_AFTER.get(event.kind):
                is_leader = event.kind == "leader_changed" and event.leader == name
                change = NodeState(role="leader" if is_leader else role, term=event.term)
            yield at, change
        seen = [(self._in_story(at), state) for at, state in sightings]
        yield from seen
        if not any(at <= self._start for at, _ in seen):
            # The page was opened later. Only a node that has events before and during the story is known to have run.
            is_active = any(self._start < at <= self._end for at, _ in own)
            if was_leader or not is_active:
                yield self._start, NodeState(process="silent")
            if seen and seen[0][1].get("role") == "learner":
                yield -math.inf, NodeState(process="silent", role="learner")
