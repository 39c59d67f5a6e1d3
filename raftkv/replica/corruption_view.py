"""The methods of `CorruptionCheckHost` that need only a node's `Raft`.

The server and the simulator add the methods that do I/O.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from raftkv.raft.core import Raft
from raftkv.raft.errors import RaftRefused
from raftkv.raft.types import ConfChange, ConfChangeKind, NodeId, Role


class RaftView:
    """The corruption check's access to Raft: it reports the membership, and makes the changes that a repair needs."""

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
        """Return the voters that still use the data directory that the cluster has registered for them."""
        raft = self._raft
        return [
            voter
            for voter in raft.conf.voters
            if (raft.on_record if voter == self.node_id else voter in raft.progress and raft.progress[voter].on_record)
        ]

    def has_directory_records(self) -> bool:
        """Return whether the membership registers each voter's data directory.

        Data of log format 2 lacks these registrations until all members have been started.
        """
        return bool(self._raft.directory_records)

    def active_members(self) -> Collection[NodeId]:
        """Return this node and the peers that have replied within the last election timeout.

        Peers to which the leader sends no entries, because they are short of disk space, are omitted.
        """
        raft = self._raft
        active_peers = [
            peer
            for peer, progress in raft.progress.items()
            # `raft.now` is the current tick.
            if raft.now - progress.last_reply_tick < raft.config.election_ticks and peer not in raft.room.left_out
        ]
        return [self.node_id, *active_peers]

    def hand_over(self, successor: NodeId) -> None:
        """Try to transfer the leadership to `successor`."""
        # If Raft rejects the transfer, a later round of the corruption check tries again.
        with contextlib.suppress(RaftRefused):
            self._raft.transfer_leadership(successor)

    def readmit(self, member: NodeId) -> None:
        """Demote `member`, a voter whose data directory has changed, to a learner.

        The member is promoted again once it has caught up.
        """
        # If Raft rejects the change, a later round of the corruption check tries again.
        with contextlib.suppress(RaftRefused):
            self._raft.propose_conf_change(ConfChange(((ConfChangeKind.JOIN, member),)))
            self.on_readmitted(member)

    def on_readmitted(self, member: NodeId) -> None:
        """React to the demotion of `member`, which `readmit` has just proposed. Subclasses may override this hook."""

    def can_rebuild(self) -> bool:
        """Return whether this node may replace its corrupt state by starting over with an empty data directory.

        The node then forgets its vote. That is safe only if the membership registers data directories, because the
        cluster then ignores votes from the new directory. Otherwise, the node keeps its data until an operator
        intervenes.
        """
        return bool(self._raft.directory_records)
