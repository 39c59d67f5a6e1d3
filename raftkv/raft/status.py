"""A copy of one node's consensus state, for monitoring, logs and tests."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv.raft.types import ConfState, DirectoryIdentity, Index, NodeId, Role, Term

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


@dataclass(frozen=True, slots=True)
class ProgressStatus:
    """The replication state of one follower, as the leader sees it."""

    match: Index  # Raft's matchIndex
    next: Index  # Raft's nextIndex
    state: str
    """One of "probe", "replicate" or "snapshot"."""
    paused: bool
    """True while the leader waits for a reply before sending more entries."""
    inflight_appends: int
    """The number of append messages that are not acknowledged yet."""
    inflight_bytes: int
    pending_snapshot: Index
    """The snapshot that is being sent covers at least this index. It is 0 if no snapshot is being sent."""
    active: bool
    """Whether the follower has responded within the last election timeout."""
    learner: bool
    directory: DirectoryIdentity
    """The identity of the follower's data directory."""
    on_record: bool
    """Whether the membership lists `directory`. If not, the follower's votes and acknowledgements do not count."""
    is_left_out: bool = False
    """Whether the follower gets no entries, because its disk is full."""


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """The state of one node at one moment. Invariant: applied <= commit <= last."""

    id: NodeId
    role: Role
    term: Term
    vote: NodeId
    """Raft's votedFor, or 0 if the node has not voted in this term."""
    leader: NodeId
    """0 if no leader is known."""
    commit: Index
    applied: Index
    first: Index
    """The first index that is not compacted."""
    last: Index
    last_term: Term
    stable: Index
    """The last index that is durable on this node; 0 while a received snapshot is being installed."""
    conf: ConfState  # the cluster's membership
    lead_transferee: NodeId
    """The voter that leadership is being transferred to; 0 if none."""
    uncommitted_bytes: int
    """The total size of the proposals that are not committed yet."""
    disk_stalled: bool
    """Whether the current disk write is taking much longer than usual."""
    progress: dict[NodeId, ProgressStatus]
    """The replication state of each peer; empty unless this node is the leader."""


def status_of(raft: Raft) -> RaftStatus:
    """Return the current status of `raft`."""
    log = raft.log
    progress = {
        peer: ProgressStatus(
            match=follower.match,
            next=follower.next,
            state=follower.state.value,
            paused=follower.paused,
            inflight_appends=len(follower.inflights),
            inflight_bytes=follower.inflights.bytes,
            pending_snapshot=follower.pending_snapshot,
            active=raft.now - follower.last_reply_tick < raft.config.election_ticks,
            learner=not raft.conf.is_voter(peer),
            directory=follower.directory,
            on_record=follower.on_record,
            is_left_out=peer in raft.room.left_out,
        )
        for peer, follower in raft.progress.items()
    }
    return RaftStatus(
        id=raft.node_id,
        role=raft.role,
        term=raft.term,
        vote=raft.vote,
        leader=raft.leader,
        commit=log.commit,
        applied=log.applied,
        first=log.first,
        last=log.last,
        last_term=log.last_term,
        stable=log.stable,
        conf=raft.conf,
        lead_transferee=raft.lead_transferee,
        uncommitted_bytes=raft.uncommitted_bytes,
        disk_stalled=raft.disk_stalled,
        progress=progress,
    )
