"""Turns consensus events into sentences for the dashboard page. The page's viewers may not know Raft."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.dashboard.recording import RecordedFault, RecordedStep

MAJOR_KINDS = frozenset({"fault", "became_leader", "quorum_lost", "last_write", "first_write"})
"""The kinds of events that the page highlights."""

# The sentence for each kind of event. The placeholders are fields of `NodeEvent`.
_SENTENCES = {
    # "fault" means that a fault was injected into a local cluster. The detail is a sentence like "n1 is killed".
    "fault": "{detail}",
    # "repair" means that an injected fault was undone. The detail is a sentence like "n1 is restarted".
    "repair": "{detail}",
    "unreachable": "{node} no longer answers this page",
    "last_heard": "{node} hears from {peer} for the last time",
    "leader_gone": "{node} notices that {peer} is gone: its port refuses connections",
    "leader_silent": "{node} notices that {peer} is silent: no heartbeat came in time",
    "pre_campaign": "{node} asks whether the others would vote for it",
    "pre_vote_won": "{peer} would vote for {node}",
    "campaign": "{node} asks for votes in term {term}",
    "vote_granted": "{node} votes for {peer}",
    "vote_refused": "{peer} refuses {node} its vote",
    "became_leader": "{node} has a majority and leads term {term}",
    "stepped_down": "{node} is a follower again",
    "quorum_lost": "{node} loses contact with the majority and steps down",
    "disk_stalled": "Disk writes on {node} have stalled",
    "transfer_started": "{node} hands leadership to {peer}",
    "transfer_aborted": "{node} gives up handing leadership to {peer}",
    "snapshot_needed": "{peer} is so far behind that {node} sends it a snapshot",
    "snapshot_accepted": "{node} has received a snapshot",
    "commit_conflict": "{node} and {peer} disagree about a committed entry",
    "last_write": "Last write under the old leader: {revision}",
    "first_write": "First write under the new leader: {revision}",
}


@dataclass(frozen=True, slots=True)
class NodeEvent:
    """An event that a node reported or the dashboard observed. Nodes are identified by name."""

    at: float
    """The time of the event in seconds since 1970, on the dashboard's clock."""
    node: str
    kind: str
    term: int = 0
    leader: str = ""
    """The leader according to `node`."""
    peer: str = ""
    """The other node that is involved, if any."""
    detail: str = ""
    """Free text. For "fault" and "repair" events, this is the whole sentence that the page shows."""
    revision: int = 0
    """For "last_write" and "first_write" events, the revision of the write.

    If only a bound of the revision is known, `detail` is "at least" or "at most".
    """
    fault: RecordedFault | None = None
    """For "fault" and "repair" events, the injected fault. It is None for an action on a process, such as a kill."""


def describe_event(event: NodeEvent) -> str:
    """Return the sentence for an event, or "" if the page does not show such events."""
    if event.kind == "leader_changed" and event.leader not in ("", event.node):
        return f"{event.node} follows {event.leader}"
    # This yields a text such as "revision 7" or "at most revision 7".
    revision = " ".join(filter(None, (event.detail, f"revision {event.revision}")))
    return _SENTENCES.get(event.kind, "").format(
        node=event.node, peer=event.peer, term=event.term, detail=event.detail, revision=revision
    )


def timeline_step(event: NodeEvent) -> RecordedStep:
    """Convert an event to a timeline entry."""
    return RecordedStep(at=event.at, node=event.node, text=describe_event(event), major=event.kind in MAJOR_KINDS)
