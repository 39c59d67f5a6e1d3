"""Makes the story of a failover from the events of all nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from raftkv.dashboard.recording import Fault, Flight, NodeState, Recording, Step
from raftkv.dashboard.sentences import MAJOR_KINDS, Event, sentence, step_of

CAUSE_S = 3.0
"""A fault belongs to the story if it came at most this long before a node noticed something."""
AFTERMATH_S = 2.0
"""The story ends at most this long after the election."""
IDLE_S = 1.0
"""If the last write is this much older than the trouble, the cluster was idle, and the pause says nothing about it."""

_ROLE_AFTER = {
    "pre_campaign": "pre-candidate",
    "campaign": "candidate",
    "became_leader": "leader",
    "stepped_down": "follower",
    "quorum_lost": "follower",
    "vote_granted": "follower",
    "leader_changed": "follower",
}


class Story(Recording):
    """A failover. Time 0 is its cause or, if that is not known, the moment at which it was noticed."""

    term: int
    began: float  # time 0, in seconds since 1970
    elected: float
    gap: float | None  # milliseconds between the last write before and the first after; None if one is missing
    summary: list[Step]  # the steps that decided it
    callers: list[str]  # what callers saw


def elections(events: Iterable[Event]) -> dict[int, Event]:
    """For each term with a leader, the first event that names the leader. `events` are in the order of time."""
    first: dict[int, Event] = {}
    for event in events:
        if event.kind == "leader_changed" and event.leader:
            first.setdefault(event.term, event)
    return first


def story_of(term: int, events: Sequence[Event], processes: Mapping[str, str], faults: list[Fault]) -> Story | None:
    """How the leader of `term` came to lead; None if no leader before it is known.

    Args:
        events: of all nodes, in the order of time.
        processes: `NodeState.process` of each node at the time of the election.
        faults: those that were in force then.
    """
    known = elections(events)
    earlier = [each for each in known if each < term]
    if term not in known or not earlier:
        return None
    old, new = known[max(earlier)], known[term]
    noticed = _first_notice(events, old, new)
    # If all nodes were stopped together, none has given up the leader, and the cause may lie far back.
    was_given_up = any(each.kind == "leader_changed" and each.peer and noticed <= each.at <= new.at for each in events)
    earliest = max(old.at, noticed - CAUSE_S) if was_given_up else old.at
    causes = [
        event
        for event in events
        if earliest < event.at <= noticed and event.kind in ("fault", "unreachable") and event.node in ("", old.leader)
    ]
    cause = [event for event in causes if event.kind == "fault"][-1:] or causes[-1:]
    began = cause[0].at if cause else noticed
    end = min([new.at + AFTERMATH_S, *(event.at for each, event in known.items() if each > term)])
    lasts = [event for event in events if event.kind == "last_write" and event.term == old.term and event.at < new.at]
    # Each node knows a last write. The highest revision is the last one, and the first node to apply it dates it best.
    last = max(lasts, key=lambda event: (event.revision, -event.at), default=None)
    first = next((each for each in events if each.kind == "first_write" and each.term == term and each.at < end), None)
    writes = [event for event in (last, first) if event is not None and event.at > began - IDLE_S]
    middle = _told([event for event in events if noticed <= event.at < end and event.term <= term], old, new)
    told = sorted([*cause, *writes, *middle], key=lambda event: event.at)
    told = [replace(event, at=round((event.at - began) * 1000, 3)) for event in told]
    if not told:
        return None
    start = min(told[0].at, 0) - 1
    return Story(
        title=f"{new.leader} leads again" if new.leader == old.leader else f"{new.leader} took over from {old.leader}",
        term=term,
        began=began,
        elected=round((new.at - began) * 1000, 3),
        gap=round((writes[1].at - writes[0].at) * 1000, 3) if len(writes) == 2 else None,
        callers=[],
        start=start,
        end=told[-1].at,
        states=_states(told, start, old, processes),
        faults=[(0, faults)],
        flights=_flights(told),
        steps=[step_of(event) for event in told],
        summary=_summary(told, new),
    )


def _first_notice(events: Sequence[Event], old: Event, new: Event) -> float:
    """When the first node gave up the old leader for good.

    Only the old leader, the new one and its voters count: another node may have been cut off long before.
    """
    voters = {each.node for each in events if each.kind == "vote_granted" and each.term == new.term}
    since: dict[str, float] = {}
    for event in events:
        if not old.at < event.at <= new.at or event.node not in {old.leader, new.leader, *voters}:
            continue
        if event.kind == "transfer_aborted" or (
            event.kind == "leader_changed" and event.leader and event.term < new.term
        ):
            since.pop(event.node, None)  # it was a false alarm
        elif event.kind in ("leader_changed", "leader_gone", "transfer_started", "quorum_lost", "pre_campaign"):
            since.setdefault(event.node, event.at)
    return min(since.values(), default=new.at)


def _told(events: Sequence[Event], old: Event, new: Event) -> list[Event]:
    """The events that the story tells, each once."""
    told: dict[tuple[str, int], Event] = {}
    has_reason = {event.node for event in events if event.kind == "leader_gone"}
    has_reason |= {event.peer for event in events if event.kind == "transfer_started"}
    for event in events:
        gave_up = event.kind == "leader_changed" and not event.leader and event.term == old.term
        if gave_up and event.node not in {old.leader, *has_reason}:
            event = replace(event, kind="leader_silent")
        if event.kind in ("last_write", "first_write", "unreachable"):
            continue
        if event.at > new.at and event.kind not in {"leader_changed", "became_leader", "vote_granted", "quorum_lost"}:
            continue
        if text := sentence(event):
            told.setdefault((text, event.term), event)
    return list(told.values())


def _summary(told: Sequence[Event], new: Event) -> list[Step]:
    noticed = next((each for each in told if each.kind in ("leader_gone", "leader_silent", "transfer_started")), None)
    winning = {("campaign", new.leader, new.term), ("vote_granted", new.leader, new.term)}
    return [
        step_of(event)
        for event in told
        if event is noticed
        or event.kind in {*MAJOR_KINDS, "unreachable"}
        or (event.kind, event.peer or event.node, event.term) in winning
    ]


def _states(
    told: Sequence[Event], start: float, old: Event, processes: Mapping[str, str]
) -> list[tuple[float, NodeState]]:
    """The role and term of each node over time, as its events show them."""
    active = {old.leader, *(event.node for event in told)}
    states = []
    for name, process in processes.items():
        role = "leader" if name == old.leader else "follower"
        state = NodeState(name=name, process="up" if name in active else process, role=role, term=old.term)
        states.append((start, state))
        if name == old.leader:
            states.append((0, {**state, "process": process}))
    states.extend(
        (event.at, NodeState(name=event.node, process="up", role=_ROLE_AFTER[event.kind], term=event.term))
        for event in told
        if event.kind in _ROLE_AFTER and event.node in processes
    )
    return sorted(states, key=lambda each: each[0])


def _flights(told: Sequence[Event]) -> list[Flight]:
    """The messages that the events prove, each from the event that sent it to the event that it caused."""
    latest: dict[tuple[str, str], float] = {}  # by node and kind
    votes: list[Event] = []
    flights = []

    def add(sender: str, receiver: str, kind: str, sent: float | None, arrived: float) -> None:
        if sent is not None:
            flights.append(Flight(sender=sender, receiver=receiver, kind=kind, sent=sent, arrived=arrived))

    for event in told:
        latest[event.node, event.kind] = event.at
        if event.kind == "pre_vote_won" and (asked := latest.get((event.node, "pre_campaign"))) is not None:
            halfway = (asked + event.at) / 2  # a voter notes no pre-vote, so only the round trip is known
            add(event.node, event.peer, "vote", asked, halfway)
            add(event.peer, event.node, "vote-reply", halfway, event.at)
        elif event.kind == "vote_granted":
            add(event.peer, event.node, "vote", latest.get((event.peer, "campaign")), event.at)
            votes.append(event)
        elif event.kind == "became_leader":
            for vote in votes:
                if (vote.peer, vote.term) == (event.node, event.term):
                    add(vote.node, event.node, "vote-reply", vote.at, event.at)
        elif event.kind == "leader_changed":
            add(event.leader, event.node, "entries", latest.get((event.leader, "became_leader")), event.at)
    return sorted(flights, key=lambda flight: flight["sent"])
