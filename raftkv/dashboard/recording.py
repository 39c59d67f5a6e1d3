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
    process: str
    """The state of the node's process: "up", "down", "paused", "removed" or "silent".

    A "silent" node does not respond, for an unknown reason.
    """
    role: str
    """The node's Raft role. In Paxos, the role is "proposer" or "acceptor"."""
    term: int
    last: int
    """The index of the last log entry."""
    commit: int
    applied: int
    lag: int
    """The number of entries by which the node's log is behind the leader's. See `set_lags`."""
    contact: bool
    """Whether the node and the leader receive each other's messages. This is set only for a real cluster."""
    log: list[int]
    """The terms of the last log entries, up to the index `last`."""
    notes: list[str]
    """Remarks to show with the node, such as why it is not serving requests."""
    caption: str
    """A label beside the node, such as "accepted nothing". Only the Paxos simulation sets it."""
    timer: tuple[float, float]
    """The times at which the election timer started and at which it expires."""


def set_lags(nodes: Sequence[NodeState]) -> None:
    """Set each node's `lag`, the number of entries in the leader's log that the node is not known to have.

    If there is no leader, the nodes are compared with the most up-to-date log instead.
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
        # Two logs agree up to any entry that has the same index and term in both. They also agree on all committed
        # entries.
        shared = [index for index, term in _terms_by_index(node).items() if terms.get(index) == term]
        if node["log"] and node["log"][-1] in terms.values() and node["last"] not in terms:
            # The node's last index is outside the reported part of the reference log, but the reference log has entries
            # of the same term. One leader wrote all entries of that term, so the logs agree up to the last index at
            # which both have that term.
            last_of_term = max(index for index, term in terms.items() if term == node["log"][-1])
            shared.append(min(node["last"], last_of_term))
        node["lag"] = max(0, reference["last"] - max([min(node["commit"], node["last"]), *shared]))


def _terms_by_index(node: NodeState) -> dict[int, int]:
    return dict(enumerate(node["log"], node["last"] - len(node["log"]) + 1))


class RecordedFault(TypedDict):
    """An active fault."""

    id: int
    kind: str
    text: str
    """A description for the user."""
    nodes: list[str]
    links: list[tuple[str, str]]
    """The (sender, receiver) pair of each affected network link."""


class Flight(TypedDict):
    """One message, with the times at which it was sent and received."""

    sender: str
    receiver: str
    kind: str
    """A value of `MESSAGE_KINDS`, or "refusal" for a reply that rejects a request."""
    sent: float
    arrived: float
    lost: NotRequired[bool]
    """True if the message never arrives. The page then fades it out between the times `sent` and `arrived`."""
    text: NotRequired[str]
    """A short label for the message."""


class RecordedStep(TypedDict):
    """One step in the narration of a recording: a sentence that describes one event."""

    at: float
    node: str
    text: str
    major: bool
    """Whether the page highlights the step."""


class Recording(TypedDict):
    """A stretch of time that the page can replay. Each list is sorted by time."""

    title: str
    start: float
    end: float
    states: list[tuple[float, NodeState]]
    """The nodes' states as (time, state) pairs.

    A node's first state has the time `start`, or the time at which the node was added to the cluster.
    """
    faults: list[tuple[float, list[RecordedFault]]]
    """Pairs of a time and the faults that are active from that time on."""
    flights: list[Flight]
    steps: list[RecordedStep]
