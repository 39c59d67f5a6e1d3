"""What the page draws, in the form in which it is sent as JSON.

A *recording* is a stretch of time that the page can play forwards and backwards: the story of a real failover, or a run
of the simulator. Its times are milliseconds. Nodes are given by name.
"""

from __future__ import annotations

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
"""How the page draws a message, by the name of its class. Other messages are not drawn."""


class NodeState(TypedDict, total=False):
    """One node at one moment. Fields that are not known are left out."""

    name: str
    process: str  # "up", "down", "paused", or "silent": it does not answer, and the reason is not known
    role: str
    term: int
    last: int
    commit: int
    applied: int
    lag: int  # committed entries that the node has not applied
    log: list[int]  # the terms of the last entries, up to `last`
    notes: list[str]
    caption: str  # stands in the place of the term, for Paxos
    timer: tuple[float, float]  # when the election timer began, and when it runs out


class Fault(TypedDict):
    """A fault that is in force."""

    id: int
    kind: str
    text: str
    nodes: list[str]
    links: list[tuple[str, str]]  # sender and receiver


class Flight(TypedDict):
    """The way of one message."""

    sender: str
    receiver: str
    kind: str  # a value of MESSAGE_KINDS, or "refusal"
    sent: float
    arrived: float
    lost: NotRequired[bool]
    text: NotRequired[str]


class Step(TypedDict):
    """Something that happened, as a sentence."""

    at: float
    node: str
    text: str
    major: bool  # whether a reader in a hurry should see it


class Recording(TypedDict):
    """A stretch of time. Each list is in the order of time."""

    title: str
    start: float
    end: float
    states: list[tuple[float, NodeState]]  # the first state of each node is at `start`
    faults: list[tuple[float, list[Fault]]]
    flights: list[Flight]
    steps: list[Step]
