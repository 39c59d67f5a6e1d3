"""The part of `CorruptionCheckHost` that follows from a node's `Raft`. The node and the simulator add their I/O."""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from raftkv.raft.core import Raft
from raftkv.raft.errors import RaftRefused
from raftkv.raft.types import ConfChange, ConfChangeKind, NodeId, Role


class RaftView:
    """Tells the comparison of replicas whose hashes count, and what a repair may do."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.node_id = raft.node_id

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader and the cluster has finished bootstrapping."""
        # `conf.founders` lists the initial members while a new cluster is bootstrapping, and is empty afterwards.
        return self._raft.role is Role.LEADER and not self._raft.conf.founders

    @property
    def last_index(self) -> int:
        return self._raft.log.last

    def members(self) -> Collection[NodeId]:
        return self._raft.conf.members()

    def voters(self) -> Collection[NodeId]:
        return self._raft.conf.voters

    def learners(self) -> Collection[NodeId]:
        return self._raft.conf.learners

    def joining_learners(self) -> Collection[NodeId]:
        """Return the learners that are promoted once they have caught up."""
        return self._raft.conf.joining

    def voters_on_record(self) -> Collection[NodeId]:
        """Return the voters that still use their recorded store."""
        raft = self._raft
        return [
            voter
            for voter in raft.conf.voters
            if (raft.on_record if voter == self.node_id else voter in raft.progress and raft.progress[voter].on_record)
        ]

    def has_store_records(self) -> bool:
        """Return whether the membership records stores. Older versions created clusters without these records."""
        return bool(self._raft.store_records)

    def active_members(self) -> Collection[NodeId]:
        """Return this node and the peers that have been active within the last election timeout, and get entries."""
        raft = self._raft
        active_peers = [
            peer
            for peer, progress in raft.progress.items()
            if raft.now - progress.last_reply_tick < raft.config.election_ticks  # `now` is the current tick
            and peer not in raft.room.left_out
        ]
        return [self.node_id, *active_peers]

    def hand_over(self, successor: NodeId) -> None:
        """Try to transfer the leadership."""
        with contextlib.suppress(RaftRefused):  # a later check retries
            self._raft.transfer_leadership(successor)

    def readmit(self, member: NodeId) -> None:
        """Make `member`, a voter whose store has changed, a learner. It is promoted again once it has caught up."""
        with contextlib.suppress(RaftRefused):  # a later check retries
            self._raft.propose_conf_change(ConfChange(((ConfChangeKind.JOIN, member),)))
            self.on_readmitted(member)

    def on_readmitted(self, member: NodeId) -> None:
        """Called when `readmit` has proposed its change."""

    def can_rebuild(self) -> bool:
        """Return whether this node may replace its corrupt state by starting over with an empty store.

        It then forgets its vote. That is safe only if the membership records stores, because the cluster then ignores
        votes from the new one. Without records, the node keeps its data until an operator intervenes.
        """
        return bool(self._raft.store_records)
