"""Functions that format Raft values as short strings, for the simulator and for test transcripts.

A position in the log is written `term/index`, and a node as its id. A *conf state* is the cluster's membership, and a
*conf change* modifies it.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftkv.raft.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVote,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftkv.raft.ready import RaftEvent
from raftkv.raft.status import RaftStatus
from raftkv.raft.types import ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, NodeId, SnapshotMeta

DATA_SHOWN_MAX = 24
"""How many bytes of an entry's data are shown. Longer data is truncated with `…`."""

_KIND_SIGN = {
    ConfChangeKind.ADD_VOTER: "+",
    ConfChangeKind.ADD_LEARNER: "~",
    ConfChangeKind.REMOVE: "-",
    ConfChangeKind.JOIN: ">",
}
"""The prefix of the node id for each kind of change. See `conf_change` for examples."""


def entry(value: Entry) -> str:
    """Format an entry: `3/7 "text"` for a normal entry, `3/7` for a no-op, `3/7 conf +4 -1` for a conf change."""
    position = f"{value.term}/{value.index}"
    if value.kind is EntryKind.CONF_CHANGE:
        try:
            return f"{position} conf {conf_change(ConfChange.decode(value.data))}"
        except ValueError:
            return f"{position} conf (malformed)"
    if not value.data:
        return position
    text = value.data[:DATA_SHOWN_MAX].decode("utf-8", "backslashreplace")
    return f'{position} "{text}"' + ("…" if len(value.data) > DATA_SHOWN_MAX else "")


def entries(values: Iterable[Entry]) -> str:
    """Format a list of entries, for example `[3/7 "text", 3/8]`."""
    return "[" + ", ".join(map(entry, values)) + "]"


def conf_change(value: ConfChange) -> str:
    """Format a conf change, for example `+4 ~5 >6 -1`.

    `+` adds a voter, `~` adds a learner, and `-` removes a node. `>` adds a learner that will be promoted when it
    catches up.

    A change that lists no nodes is formatted as one of:

    - `record stores`, if the change registers the voters' data directories;
    - `leave`, if the change ends joint consensus.
    """
    changes = " ".join(f"{_KIND_SIGN[kind]}{node}" for kind, node in value.changes)
    return changes or ("record stores" if value.directories else "leave")


def nodes(values: Iterable[NodeId]) -> str:
    """Format node ids, for example `1 2 3`."""
    return " ".join(map(str, values))


def conf(value: ConfState) -> str:
    """Format the voters and any other members, for example `(1 2 3) learners=(5)`.

    During joint consensus, the text begins with `(new voters)&(old voters)`.
    """
    text = f"({nodes(value.voters)})"
    if value.outgoing:
        text += f"&({nodes(value.outgoing)})"
    if value.learners:
        text += f" learners=({nodes(value.learners)})"
    # `learners_next` lists the old voters that become learners when joint consensus ends.
    if value.learners_next:
        text += f" learners_next=({nodes(value.learners_next)})"
    # `joining` lists the learners that are promoted once they have caught up.
    if value.joining:
        text += f" joining=({nodes(value.joining)})"
    # `founders` is set only while the cluster bootstraps. Elections and commits then need all of these members.
    if value.founders:
        text += f" founders=({nodes(value.founders)})"
    return text


def snapshot(value: SnapshotMeta) -> str:
    """Format a snapshot's last entry and conf state, for example `3/7 (1 2 3)`."""
    return f"{value.term}/{value.index} {conf(value.conf)}"


def message(value: Message) -> str:
    """Format a message's type, term and most important fields, for example `PreVote term=4 last=3/7`."""
    name = type(value).__name__
    match value:
        case Append():
            text = f"prev={value.prev_term}/{value.prev_index} commit={value.commit}"
            details = f"{text} {entries(value.entries)}" if value.entries else text
        case AppendReply(rejected=True):
            details = f"rejected {value.index} hint={value.hint_term}/{value.hint_index}"
        case AppendReply():
            details = f"accepted {value.index}"
        case Heartbeat():
            # `token` is the sequence number of the heartbeat round, or 0 if no reply is expected.
            details = f"commit={value.commit}" + (f" token={value.token}" if value.token else "")
        case HeartbeatReply():
            details = f"token={value.token}"
        case PreVote() | Vote():
            details = f"last={value.last_term}/{value.last_index}"
            if isinstance(value, Vote) and value.transfer:
                # The election is part of a leadership transfer.
                details += " transfer"
        case PreVoteReply() | VoteReply():
            details = "granted" if value.granted else "refused"
        case InstallSnapshot():
            details = snapshot(value.meta)
        case TimeoutNow():
            details = f"last={value.last_index}"
        case ReadIndex():
            details = ""
        case ReadIndexReply():
            details = f"index={value.index}"
    return f"{name} term={value.term} {details}".rstrip()


def event(value: RaftEvent) -> str:
    """Format an event, for example `vote_granted by=2`. The number after `by=` is the other node involved."""
    parts = [value.kind]
    # The event "leader_doubted" means that a peer suspects a failure of the leader, although this node still hears from
    # the leader.
    if value.kind in ("leader_changed", "leader_doubted"):
        parts.append(f"leader={value.leader or 'none'}")
    if value.peer:
        parts.append(f"by={value.peer}")
    if value.detail:
        parts.append(f"({value.detail})")
    return " ".join(parts)


def status(value: RaftStatus) -> str:
    """Format a node's status, for example `leader term=1 commit=2 last=3`."""
    text = f"{value.role.value} term={value.term} commit={value.commit} last={value.last}"
    if value.role.value == "follower":
        text += f" leader={value.leader or 'none'}"
    return text


def progress(value: RaftStatus) -> list[str]:
    """Format the replication progress as one line per follower.

    `paused` means that the leader waits for a reply before it sends more entries. `inactive` means that the follower
    has not replied within the last election timeout.
    """
    return [
        f"{peer}: {follower.state} match={follower.match} next={follower.next}"
        + (" paused" if follower.paused else "")
        + (f" inflight={follower.inflight_appends}" if follower.inflight_appends else "")
        + (" inactive" if not follower.active else "")
        + (" learner" if follower.learner else "")
        for peer, follower in value.progress.items()
    ]
