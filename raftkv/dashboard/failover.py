"""Builds the *story* of a failover from the events of all nodes.

A story is a `Recording`: a timeline that the dashboard's web page can replay. It consists of node states, faults,
messages (*flights*), and sentences that describe events (*steps*).

Each event has a time (`at`), a `node`, and the `leader` according to that node ("" for none). Its `peer` is the other
node involved: the candidate in "vote_granted", the voter in "pre_vote_won", the target in "transfer_started", or the
previous leader in "leader_changed".

`raftkv.dashboard.event_descriptions` describes the kinds of events. The less obvious ones are:

    leader_gone      the leader's port refuses connections
    leader_silent    no heartbeat came in time
    unreachable      a node no longer answers the dashboard
    quorum_lost      the leader has lost contact with a majority, and steps down
    fault            a fault was injected
    last_heard       the last message that a node received from the old leader
    last_write       the last write that a node applied under the old leader
    inherited_write  a node applied writes that the old leader had appended and the new leader has committed
    first_write      a node applied the first write that the new leader has appended

The *cause* of a failover is a "fault", "unreachable" or "last_heard" event that precedes the loss of the old leader.
The story starts with its cause. If the cause is unknown, the story starts when the first node noticed the loss.

Timestamps from another machine are too late by the shortest transit time of that machine's reports. An offset between
the machines' clocks does not affect them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from raftkv.dashboard.event_descriptions import MAJOR_KINDS, NodeEvent, describe_event, timeline_step
from raftkv.dashboard.node_history import Sighting
from raftkv.dashboard.recording import Flight, RecordedFault, RecordedStep, Recording
from raftkv.dashboard.scenes import Scenes

CAUSE_WINDOW_S = 3.0
"""A fault belongs to the story if it occurred at most this long before a node noticed the leader's failure."""
AFTERMATH_S = 2.0
"""The story ends at most this long after the election."""
LAST_WRITE_AGE_S = 1.0
"""A write that precedes the start of a failover by more than this time is left out of the failover's story."""
IDLE_S = 0.1
"""If a working leader gets no write for longer than this, the clients may simply have been idle.

That time without writes is not counted as an outage.
"""


class Story(Recording):
    """A failover. Time 0 is the time of the cause. If the cause is unknown, time 0 is the first node's reaction."""

    term: int
    began: float
    """Time 0 of the story, in seconds since 1970."""
    elected: float
    """The milliseconds from time 0 until there was a new leader."""
    gap: float | None
    """The milliseconds for which writes were interrupted, or None unless clients were writing the whole time."""
    gap_max: float | None
    """If `gap` is only a lower bound, the milliseconds from the last write's step to the first write's, else None."""
    resumed: float | None
    """The milliseconds from the start of the failover until writes resumed, or None if `gap` is None."""
    gap_reasons: list[str]
    """Sentences that say why `gap` is shorter than the time from the last write's step to the first write's step."""
    summary: list[RecordedStep]
    """The most important events of the failover, each described in a sentence."""
    callers: list[str]
    """Sentences about the errors and latency that clients experienced."""


@dataclass(frozen=True, slots=True)
class _Interruption:
    """The period in which a failover kept writes from completing. `reasons` becomes `Story.gap_reasons`."""

    since: float
    until: float
    reasons: list[str]
    length_max_ms: float | None
    """How long the interruption may have been, or None if the period is all of it."""


def find_elections(events: Iterable[NodeEvent]) -> dict[int, NodeEvent]:
    """Return, by term, the first event that names the term's leader. `events` must be sorted by time."""
    first_events: dict[int, NodeEvent] = {}
    for event in events:
        if event.kind == "leader_changed" and event.leader:
            first_events.setdefault(event.term, event)
    return first_events


def build_story(
    term: int,
    events: Sequence[NodeEvent],
    sightings: Mapping[str, Sequence[Sighting]],
    faults: list[RecordedFault],
    had_load: Callable[[float, float], bool] = lambda since, until: False,
) -> Story | None:
    """Return the recording (*story*) of the failover that elected the leader of `term`.

    Return None if no leader of an earlier term is known.

    Args:
        events: the events of all nodes, sorted by time.
        sightings: the states in which the dashboard has seen each node, by name.
        faults: the faults that are active now.
        had_load: returns whether the dashboard's test load made calls between two given times.
    """
    elections_by_term = find_elections(events)
    earlier_terms = [other_term for other_term in elections_by_term if other_term < term]
    if term not in elections_by_term or not earlier_terms:
        return None
    old_election = elections_by_term[max(earlier_terms)]
    new_election = elections_by_term[term]
    noticed_at = _leader_lost_at(events, old_election, new_election)
    # If all nodes were stopped together, no node reported losing the leader, and the cause may be much older.
    was_leader_lost = any(
        event.kind == "leader_changed" and event.peer and noticed_at <= event.at <= new_election.at for event in events
    )
    earliest_cause_at = max(old_election.at, noticed_at - CAUSE_WINDOW_S) if was_leader_lost else old_election.at
    cause_events = _cause(
        [event for event in events if earliest_cause_at < event.at], noticed_at, old_election, new_election
    )
    began = cause_events[0].at if cause_events else noticed_at
    later_election_times = [event.at for later_term, event in elections_by_term.items() if later_term > term]
    end = min([new_election.at + AFTERMATH_S, *later_election_times])
    last_writes = [
        event
        for event in events
        if event.kind == "last_write" and event.term == old_election.term and event.at < new_election.at
    ]
    # Each node reports its own last write. Take the earliest report of the highest revision.
    last_write = max(last_writes, key=lambda event: (event.revision, -event.at), default=None)
    first_write = _first_write(
        [event for event in events if event.kind == "first_write" and event.term == term and event.at < end]
    )
    if last_write and first_write and first_write.revision > last_write.revision + 1:
        # There are revisions between the last known write under the old leader and the first under the new leader. The
        # old leader may have acknowledged some of them.
        last_write = replace(last_write, detail="at least")
    writes = [event for event in (last_write, first_write) if event and event.at > began - LAST_WRITE_AGE_S]
    interruption = _interruption(events, writes[0], writes[1], began, new_election, had_load) if writes[1:] else None
    election_events = _select_events(
        [event for event in events if noticed_at <= event.at < end and event.term <= term], old_election, new_election
    )
    story_events = sorted([*cause_events, *writes, *election_events], key=lambda event: event.at)
    story_events = [replace(event, at=round((event.at - began) * 1000, 3)) for event in story_events]
    if not story_events:
        return None
    # Start 1 ms early, so that the nodes' initial states precede all events.
    start = min(story_events[0].at, 0) - 1
    scenes = Scenes(events, began, start, story_events[-1].at)
    return Story(
        title=f"{new_election.leader} leads again"
        if new_election.leader == old_election.leader
        else f"{new_election.leader} took over from {old_election.leader}",
        term=term,
        began=began,
        elected=round((new_election.at - began) * 1000, 3),
        gap=round((interruption.until - interruption.since) * 1000, 3) if interruption else None,
        gap_max=interruption.length_max_ms if interruption else None,
        resumed=round((interruption.until - began) * 1000, 3) if interruption else None,
        gap_reasons=interruption.reasons if interruption else [],
        # `ClusterView` fills in `callers` later.
        callers=[],
        start=start,
        end=story_events[-1].at,
        states=scenes.states(sightings, old_election),
        faults=scenes.faults(faults),
        flights=_flights(story_events),
        steps=[timeline_step(event) for event in story_events],
        summary=_summary(story_events, new_election),
    )


def _electors(events: Sequence[NodeEvent], election: NodeEvent) -> set[str]:
    """Return the winner of an election, and the nodes that voted for it."""
    votes = (event for event in events if event.kind == "vote_granted" and event.term == election.term)
    return {election.leader, *(vote.node for vote in votes if vote.peer == election.leader)}


def _cause(
    events: Sequence[NodeEvent], noticed_at: float, old_election: NodeEvent, new_election: NodeEvent
) -> list[NodeEvent]:
    """Return a list with the one event that best explains the loss of the old leader, or an empty list."""
    old_leader = old_election.leader
    electors = _electors(events, new_election)
    reactions = {event.kind for event in events if event.term == old_election.term and event.at >= noticed_at}
    was_silent = not reactions & {"leader_gone", "transfer_started"}

    def could_depose(fault: RecordedFault) -> bool:
        if fault["links"]:
            return was_silent and any(old_leader in link and electors & {*link} for link in fault["links"])
        return old_leader in fault["nodes"] and "leader_gone" not in reactions

    earlier = [event for event in events if event.at <= noticed_at]
    own = [event for event in earlier if event.node == old_leader]
    heard = [event for event in earlier if event.kind == "last_heard" and event.term == old_election.term]
    return (
        [event for event in own if event.kind == "fault"]
        or [event for event in earlier if event.kind == "fault" and event.fault and could_depose(event.fault)]
        or [event for event in own if event.kind == "unreachable"]
        or [event for event in heard if was_silent and event.node in electors]
    )[-1:]


def _first_write(reports: Sequence[NodeEvent]) -> NodeEvent | None:
    """Merge the nodes' "first_write" events into one event, or return None if there is no such event.

    The result has the time of the earliest event, and the revision of the event that knows the revision most exactly.
    """
    if not reports:
        return None
    exact = min(reports, key=lambda event: (bool(event.detail), event.revision))
    return replace(reports[0], revision=exact.revision, detail=exact.detail)


def _interruption(
    events: Sequence[NodeEvent],
    last_write: NodeEvent,
    first_write: NodeEvent,
    began: float,
    election: NodeEvent,
    had_load: Callable[[float, float], bool],
) -> _Interruption | None:
    """Return the period in which the failover kept writes from completing.

    Return None if the clients may simply have been idle for part of that period.
    """
    if first_write.at - election.at > IDLE_S and not had_load(began - LAST_WRITE_AGE_S, election.at):
        return None
    since = last_write.at
    until = first_write.at
    if last_write.detail:
        # Further writes completed between `last_write` and `first_write`, under either the old or the new leader.
        # Keep only the part in which neither could have done so. The real interruption is usually longer, because a
        # killed leader stops some time before anybody notices.
        inherited = (event.at for event in events if event.kind == "inherited_write" and event.term == election.term)
        since = max(since, began)
        until = min(until, next(inherited, election.at))
    reasons = []
    if began - since > IDLE_S:
        since = began
        reasons.append("Before that, clients may have been idle.")
    elif since > last_write.at:
        reasons.append("Before that, the old leader may have completed further writes.")
    if until < first_write.at:
        reasons.append("After that, the new leader could complete writes that the old one had begun.")
    length_max_ms = round((first_write.at - last_write.at) * 1000, 3) if reasons else None
    return _Interruption(since, until, reasons, length_max_ms)


def _leader_lost_at(events: Sequence[NodeEvent], old_election: NodeEvent, new_election: NodeEvent) -> float:
    """Return the earliest time at which a node lost the old leader and did not regain it.

    Only the old leader, the new leader and the nodes that voted for the new leader count. Any other node may have been
    partitioned long before the failover.
    """
    witnesses = {old_election.leader, *_electors(events, new_election)}
    lost_at_by_node: dict[str, float] = {}
    for event in events:
        if not old_election.at < event.at <= new_election.at or event.node not in witnesses:
            continue
        if event.kind == "transfer_aborted" or (
            event.kind == "leader_changed" and event.leader and event.term < new_election.term
        ):
            # The node still has a leader, so its earlier loss of the leader was temporary.
            lost_at_by_node.pop(event.node, None)
        elif event.kind in ("leader_changed", "leader_gone", "transfer_started", "quorum_lost", "pre_campaign"):
            lost_at_by_node.setdefault(event.node, event.at)
    return min(lost_at_by_node.values(), default=new_election.at)


def _select_events(events: Sequence[NodeEvent], old_election: NodeEvent, new_election: NodeEvent) -> list[NodeEvent]:
    """Return the events that belong in the story, without duplicates."""
    story_events: dict[tuple[str, int], NodeEvent] = {}
    # A node knows why it lost the leader if it found the leader's port closed, or was the target of a leadership
    # transfer. Any other follower lost the leader because the heartbeats stopped.
    nodes_with_known_cause = {event.node for event in events if event.kind == "leader_gone"}
    nodes_with_known_cause |= {event.peer for event in events if event.kind == "transfer_started"}
    for event in events:
        has_lost_leader = event.kind == "leader_changed" and not event.leader and event.term == old_election.term
        if has_lost_leader and event.node not in {old_election.leader, *nodes_with_known_cause}:
            event = replace(event, kind="leader_silent")
        if event.kind in ("last_heard", "last_write", "first_write", "unreachable"):
            continue
        if event.at > new_election.at and event.kind not in {
            "leader_changed",
            "became_leader",
            "vote_granted",
            "quorum_lost",
        }:
            continue
        # `describe_event` returns "" for the events that the page does not show.
        if text := describe_event(event):
            story_events.setdefault((text, event.term), event)
    return list(story_events.values())


def _summary(story_events: Sequence[NodeEvent], new_election: NodeEvent) -> list[RecordedStep]:
    """Return the most important steps of a failover. Their number does not depend on the size of the cluster."""
    first_reaction = next(
        (event for event in story_events if event.kind in ("leader_gone", "leader_silent", "transfer_started")), None
    )
    leader = new_election.leader
    term = new_election.term
    in_term = [event for event in story_events if event.term == term]
    won_at = next((event.at for event in in_term if event.kind == "became_leader"), math.inf)
    votes = [event for event in in_term if event.kind == "vote_granted" and event.peer == leader]
    votes = [vote for vote in votes if vote.at <= won_at] or votes[:1]
    steps = []
    for event in story_events:
        step = timeline_step(event)
        if votes and event is votes[-1]:
            if votes[1:]:
                step["text"] += f", after {', '.join(vote.node for vote in votes[:-1])}"
            steps.append(step)
        elif (
            event is first_reaction
            or (event.kind, event.node, event.term) == ("campaign", leader, term)
            # `MAJOR_KINDS` are the kinds of events that the page highlights.
            or event.kind in {*MAJOR_KINDS, "unreachable", "last_heard"}
        ):
            steps.append(step)
    return steps


def _flights(story_events: Sequence[NodeEvent]) -> list[Flight]:
    """Infer each message from a pair of events: one on the sender and one on the receiver."""
    latest_times: dict[tuple[str, str], float] = {}  # by node and kind
    votes: list[NodeEvent] = []
    flights = []

    def add(sender: str, receiver: str, kind: str, sent: float | None, arrived: float) -> None:
        if sent is not None:
            flights.append(Flight(sender=sender, receiver=receiver, kind=kind, sent=sent, arrived=arrived))

    for event in story_events:
        latest_times[event.node, event.kind] = event.at
        if (
            event.kind == "pre_vote_won"
            and (requested_at := latest_times.get((event.node, "pre_campaign"))) is not None
        ):
            # Voters do not record pre-votes, so only the time of the round trip is known. Assume that the request
            # arrived halfway through it.
            halfway = (requested_at + event.at) / 2
            add(event.node, event.peer, "vote", requested_at, halfway)
            add(event.peer, event.node, "vote-reply", halfway, event.at)
        elif event.kind == "vote_granted":
            add(event.peer, event.node, "vote", latest_times.get((event.peer, "campaign")), event.at)
            votes.append(event)
        elif event.kind == "became_leader":
            for vote in votes:
                if (vote.peer, vote.term) == (event.node, event.term):
                    add(vote.node, event.node, "vote-reply", vote.at, event.at)
        elif event.kind == "leader_changed":
            add(event.leader, event.node, "entries", latest_times.get((event.leader, "became_leader")), event.at)
    return sorted(flights, key=lambda flight: flight["sent"])
