"""Tells an event of consensus as a sentence, for readers who do not know Raft."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.dashboard.recording import Step

MAJOR_KINDS = frozenset({"fault", "became_leader", "quorum_lost", "last_write", "first_write"})

_SENTENCES = {
    "fault": "{detail}",
    "repair": "{detail}",
    "unreachable": "{node} no longer answers this page",
    "leader_gone": "{node} notices that {peer} is gone: its port refuses connections",
    "leader_silent": "{node} notices that {peer} is silent: no heartbeat came in time",
    "pre_campaign": "{node} asks whether the others would vote for it",
    "pre_vote_won": "{peer} would vote for {node}",
    "campaign": "{node} asks for votes in term {term}",
    "vote_granted": "{node} votes for {peer}",
    "vote_refused": "{peer} refuses {node} its vote",
    "became_leader": "{node} has a majority and leads term {term}",
    "stepped_down": "{node} is a follower again",
    "quorum_lost": "{node} hears no majority and stops leading",
    "disk_stalled": "The disk of {node} finishes no write",
    "transfer_started": "{node} hands leadership to {peer}",
    "transfer_aborted": "{node} gives up handing leadership to {peer}",
    "snapshot_needed": "{peer} is so far behind that {node} sends it a snapshot",
    "snapshot_accepted": "{node} has received a snapshot",
    "store_lost": "{peer} has lost entries, so its votes no longer count",
    "last_write": "Last write under the old leader: revision {revision}",
    "first_write": "First write under the new leader: revision {revision}",
}


@dataclass(frozen=True, slots=True)
class Event:
    """An `ActivityEvent` of activity.proto with names for ids, or something that the dashboard itself has seen."""

    at: float
    node: str
    kind: str
    term: int = 0
    leader: str = ""
    peer: str = ""
    detail: str = ""
    revision: int = 0


def sentence(event: Event) -> str:
    """The sentence for an event; empty if it is not worth telling."""
    if event.kind == "leader_changed" and event.leader not in ("", event.node):
        return f"{event.node} follows {event.leader}"
    return _SENTENCES.get(event.kind, "").format(
        node=event.node, peer=event.peer, term=event.term, detail=event.detail, revision=event.revision
    )


def step_of(event: Event) -> Step:
    """An event as the page lists it."""
    return Step(at=event.at, node=event.node, text=sentence(event), major=event.kind in MAJOR_KINDS)
