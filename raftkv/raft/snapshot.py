"""Handles a snapshot on a follower. The snapshot may replace the follower's log.

See: Ongaro's Raft dissertation, 5.3; docs/internals/raft.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.raft import membership, replication
from raftkv.raft.messages import InstallSnapshot
from raftkv.raft.types import INDEX_MAX, NodeId, Role, ids_text

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


def on_install_snapshot(raft: Raft, sender: NodeId, message: InstallSnapshot) -> None:
    """Accept a snapshot that was fully received and verified, unless the log already covers it.

    A snapshot contains only committed data, so it is accepted even if its sender is no longer the leader. This node
    therefore does not assume that the sender leads.
    """
    if raft.role is Role.LEADER:
        return
    if sender == raft.leader:
        raft.election_elapsed = 0
    log = raft.log
    # `meta` has the snapshot's last index and term, and its membership.
    meta = message.meta
    problem = ""
    if not 0 < meta.term <= message.term or meta.index > INDEX_MAX or not meta.conf.voters:
        problem = f"snapshot {meta.term}/{meta.index} in term {message.term} with voters {ids_text(meta.conf.voters)}"
    elif raft.node_id not in meta.conf.members():
        problem = f"snapshot {meta.index} does not list this node as a member"
    if problem:
        raft.report_ignored(sender, problem)
        return
    if meta.index <= log.commit:
        raft.event("snapshot_ignored", peer=sender, detail=f"{meta.index} is behind commit {log.commit}")
        # Acknowledge all entries up to `log.commit`.
        replication.reply_append(raft, sender, log.commit)
        return
    if log.matches(meta.index, meta.term):
        # The log already contains the snapshot's entries. Keep the log, because it may also contain later entries (R10
        # in docs/internals/invariants.md).
        raft.event("snapshot_ignored", peer=sender, detail=f"the log holds {meta.term}/{meta.index}")
        log.commit_to(meta.index)
    else:
        if raft.role is not Role.FOLLOWER:
            raft.become_follower(raft.term, leader=0, why="a snapshot replaces the log")
        # This call discards all entries. The snapshot itself is installed later.
        log.restore(meta)
        # Add the snapshot's membership (`meta.conf`), but keep the earlier memberships too. They are still needed,
        # because the state machine stays at an older index until it has loaded the snapshot.
        raft.conf_history.add(meta.index, meta.conf)
        membership.switch_to_conf(raft, meta.conf)
        raft.event("snapshot_accepted", peer=sender, detail=f"{meta.term}/{meta.index}")
    # This log is known to match the leader's up to the end of the snapshot.
    raft.verified_index = max(raft.verified_index, meta.index)
    replication.reply_append(raft, sender, meta.index)
