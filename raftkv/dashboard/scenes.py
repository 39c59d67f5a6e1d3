"""Determines what the replay of a failover draws at each moment: the state of each node, and the active faults.

The dashboard knows that a node is "down" or "paused" only in a local cluster. In any other cluster, such a node is
shown as "silent". For the time before the dashboard started, a node is shown as "silent" unless its own events prove
that it was running.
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
# The dashboard may create these kinds of events for a dead node, so they do not prove that the node was running.
_ABOUT_A_NODE = ("fault", "repair", "unreachable", "last_write")


class Scenes:
    """Computes the node states and the active faults that the replay of one failover shows.

    The replay lasts from `start` to `end`. These times, and the times in the results, are in milliseconds since the
    Unix time `began`.
    """

    def __init__(self, events: Sequence[NodeEvent], began: float, start: float, end: float) -> None:
        self._began = began
        self._start = start
        self._end = end
        self._events = [(self._in_story(event.at), event) for event in events]

    def states(
        self, sightings: Mapping[str, Sequence[Sighting]], old_election: NodeEvent
    ) -> list[tuple[float, NodeState]]:
        """Return the (time, state) pairs of all nodes that were members during the replay, sorted by time."""
        names = sorted({*sightings, old_election.leader}, key=lambda name: (len(name), name))
        states = [each for name in names for each in self._states_of(name, sightings.get(name, ()), old_election)]
        return sorted(states, key=lambda each: each[0])

    def faults(self, active_now: Sequence[RecordedFault]) -> list[tuple[float, list[RecordedFault]]]:
        """Return pairs of a time and the faults that are active from that time on, beginning at the replay's start."""
        changes = [(at, event.kind, event.fault) for at, event in self._events if event.fault]
        injected = [fault for _, kind, fault in changes if kind == "fault"]
        # If `events` has no event for the injection of a fault, the fault was injected before the oldest event, and so
        # is active from the start.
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
                # A change without "process" comes from an event, which cannot show that a learner was promoted. Only
                # the states that the dashboard has observed can show a promotion.
                change = {**change, "role": "learner"}
            if state["process"] == "down" and state["role"] != "learner":
                # A node that was down restarts as a follower.
                state = {**state, "role": "follower"}
            # A change without "process" comes from one of the node's own events, which proves that the node is running.
            state = {**state, "process": "up", **change}
            if was_leader and at < 0:
                state = {**state, "role": "leader", "term": old_election.term}
                # Show the old leader as running until time 0, the start of the failover, even if its last report came a
                # little earlier.
                states[self._start] = {**state, "process": "up"}
                states[0] = state
            else:
                states[max(at, self._start)] = state
        if states[self._start]["process"] in ("absent", "removed"):
            states = {at: state for at, state in states.items() if at > self._start}
        return list(states.items())

    def _changes(self, name: str, sightings: Sequence[Sighting], was_leader: bool) -> Iterator[tuple[float, NodeState]]:
        """Yield (time, state change) pairs for a node, from its own events and from the dashboard's observations."""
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
            # The dashboard has no observation of this node from before the replay's start. Show the node as silent at
            # the start if it is the old leader, or if it is not known to have been running. It is known to have been
            # running only if it has its own events both before and during the replay.
            is_active = any(self._start < at <= self._end for at, _ in own)
            if was_leader or not is_active:
                yield self._start, NodeState(process="silent")
            if seen and seen[0][1].get("role") == "learner":
                yield -math.inf, NodeState(process="silent", role="learner")
