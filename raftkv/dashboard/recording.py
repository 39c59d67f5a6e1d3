"""The JSON types for the nodes, faults and messages that the dashboard's web page draws.

A *recording* is a stretch of time that the page can play forwards and backwards: a real failover, or a run of the
simulator. Times are in milliseconds. Nodes are identified by name.

The simulator can also demonstrate single-decree Paxos. Those recordings use the same types.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NotRequired, TypedDict

MESSAGE_KINDS = {
    "Heartbeat": "heartbeat",
    "HeartbeatReply": "heartbeat-reply",
    "Append": "entries",
    "AppendReply": "entries-reply",
    "PreVote": "vote",
    "PreVoteReply": "vote-reply",
    "Vote": "vote",
    "VoteReply": "vote-reply",
    "TimeoutNow": "vote",
}
"""Maps a Raft message's class name to the style in which the page draws the message. Other messages are not drawn."""


class NodeState(TypedDict, total=False):
    """One node at one moment. Fields that are not known are left out."""

    name: str
    process: str  # "up", "down", "paused", "removed", or "silent" (not responding, for an unknown reason)
    role: str  # the Raft role, or "proposer" or "acceptor" in Paxos
    term: int
    last: int  # the index of the last log entry
    commit: int
    applied: int
    lag: int  # see `set_lags`
    contact: bool  # whether the node and the leader hear each other; only for a live cluster
    log: list[int]  # the terms of the last entries, up to `last`
    notes: list[str]  # remarks to show with the node, such as why it is not serving requests
    caption: str  # a label beside the node, such as "accepted nothing"; only for Paxos
    timer: tuple[float, float]  # when the election timer started, and when it expires


def set_lags(nodes: Sequence[NodeState]) -> None:
    """Set each node's `lag`: how many entries of the leader's log it lacks, or cannot be shown to have.

    Without a leader, the most up-to-date log takes the place of the leader's.
    """
    nodes = [node for node in nodes if "last" in node]
    leaders = [node for node in nodes if node["role"] == "leader" and node["process"] == "up"]
    reference = max(leaders, key=lambda node: node["term"], default=None) or max(
        nodes, key=lambda node: (node["log"][-1:], node["last"]), default=None
    )
    if reference is None:
        return
    terms = _terms_by_index(reference)
    for node in nodes:
        # Two logs agree up to any entry that both have with the same term, and on all that is committed.
        shared = [index for index, term in _terms_by_index(node).items() if terms.get(index) == term]
        if node["log"] and node["log"][-1] in terms.values() and node["last"] not in terms:
            # The node's last entry is outside the known part of the log, but stems from the same leader.
            last_of_term = max(index for index, term in terms.items() if term == node["log"][-1])
            shared.append(min(node["last"], last_of_term))
        node["lag"] = max(0, reference["last"] - max([min(node["commit"], node["last"]), *shared]))


def _terms_by_index(node: NodeState) -> dict[int, int]:
    return dict(enumerate(node["log"], node["last"] - len(node["log"]) + 1))


class RecordedFault(TypedDict):
    """An active fault."""

    id: int
    kind: str
    text: str  # a description for the user
    nodes: list[str]
    links: list[tuple[str, str]]  # (sender, receiver) for each affected network link


class Flight(TypedDict):
    """One message, with the times at which it was sent and received."""

    sender: str
    receiver: str
    kind: str  # a value of MESSAGE_KINDS, or "refusal" for a reply that rejects a request
    sent: float
    arrived: float
    lost: NotRequired[bool]  # the message never arrives; the page fades it out between `sent` and `arrived`
    text: NotRequired[str]  # a short label for the message


class RecordedStep(TypedDict):
    """One step in the narration of a recording: a sentence that describes one event."""

    at: float
    node: str
    text: str
    major: bool  # whether the page highlights the step


class Recording(TypedDict):
    """A stretch of time. Each list is sorted by time."""

    title: str
    start: float
    end: float
    states: list[tuple[float, NodeState]]  # (time, state); a node's first state is at `start`, or when it was added
    faults: list[tuple[float, list[RecordedFault]]]  # (time, the faults that are active from then on)
    flights: list[Flight]
    steps: list[RecordedStep]
