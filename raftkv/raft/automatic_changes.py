"""Conf changes that a leader proposes automatically: founding the cluster, recording directories and promotions.

The conf state registers each voter's data directory in a *directory record* (see `directories`), so that a
voter whose disk was wiped or replaced can be detected.

*Founding.* The initial conf state of a new cluster lists all members as voters, and marks a minimal majority of them as
*founders*. The cluster's first conf change is the *founding change*. Until then, every election and every commit needs
all founders, and proposals are rejected. The leader waits up to `config.founding_ticks` for all members to respond, and
then appends the founding change. This change turns the responding members into voters and records their directories.
Absent members become learners, to be promoted later.

Founders prevent a cluster from being formed twice. A member that has lost its disk looks like a new member, so it may
try to form the cluster again. To do so, it needs the vote of every founder. But a founder that still has its disk
refuses to vote for a member with an empty log. This holds even for a founder that has since left the voters.

A cluster that started as a single node has only one founder and lacks this protection. If that node restarts with an
empty disk, it forms a new cluster unless it is configured to join the existing one.

*A special case of founding.* Suppose that only two of three members are present. Making both of them voters would be
fragile, because losing either disk would leave no majority. So only the first founder becomes a voter, and the other
two members are later promoted together. Until then, an entry commits only when the voter and one learner have it
(`ConfState.copies_needed`). Despite this second copy, the cluster cannot yet survive the loss of the only voter's disk.
After such a loss, the operator must run `raftkv recover` on the data directory of the running learner. That learner
cannot be removed until the third member has been started or removed.

*Recording directories.* The leader proposes new directory records in three cases:

1. The cluster is formed but has no records, as in data of log format 2. The leader first waits until every member has
   reported its directory.
2. The leader was elected in a *cloned-cluster election*: a unanimous election after the cluster was copied to new
   disks. See `raftkv.raft.directories`.
3. The commit index has advanced by `config.store_record_interval_entries` since the records were last updated.
   Each record includes the directory's last log index, which lets any later leader detect that the directory has lost
   entries.

*Promotion.* The learners listed in `ConfState.joining` become voters once they have caught up.

`raft.now` is the current time in ticks. `raft.term_start_index` is the index of this term's first entry.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from raftkv.raft import directories, membership
from raftkv.raft.errors import ProposalRefused
from raftkv.raft.progress import ProgressState
from raftkv.raft.types import ConfChange, ConfChangeKind, DirectoryRecord, NodeId

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


def tick(raft: Raft) -> None:
    """Propose a conf change if one is needed. The leader calls this at each heartbeat."""
    conf = raft.conf
    previous_commit, raft.commit_at_last_heartbeat = raft.commit_at_last_heartbeat, raft.log.commit
    if raft.pending_conf_index > raft.log.applied or raft.log.commit < raft.term_start_index or raft.lead_transferee:
        # An earlier conf change is not applied yet, this term has committed nothing yet, or leadership is being
        # transferred. So no conf change can be proposed now.
        return
    if conf.founders:
        _propose_founding(raft)
    elif conf.joint:
        leave_joint_conf(raft)
    else:
        needs_directory_records = not conf.directories or raft.cloned_election
        if needs_directory_records and _record_directories(raft):
            # Only one conf change may be pending, so the other changes must wait.
            return
        _promote_learners(raft, previous_commit)
        _refresh_directory_records(raft)


def leave_joint_conf(raft: Raft) -> None:
    """Propose leaving the joint conf state, if the leader is to do so (`auto_leave`) and a conf change is allowed."""
    if (
        raft.conf.auto_leave
        and raft.pending_conf_index <= raft.log.applied
        and raft.log.commit >= raft.term_start_index
        and not raft.lead_transferee
    ):
        # An empty conf change ends the joint conf state.
        membership.append(raft, ConfChange())


def _is_active(raft: Raft, peer: NodeId) -> bool:
    """Return whether `peer` is the leader itself or has responded within the last `election_ticks`."""
    return peer == raft.node_id or raft.now - raft.progress[peer].last_reply_tick < raft.config.election_ticks


def _propose_founding(raft: Raft) -> None:
    """Propose a new cluster's first conf change, which decides who votes, once all of `conf.founders` are present.

    Wait up to `founding_ticks` for the other initial members.
    """
    members = raft.conf.voters
    # Collect a record of the data directory of each responsive member. `current_record` returns None if the leader does
    # not know the member's data directory.
    present_records = {
        voter: record
        for voter in members
        if _is_active(raft, voter) and (record := directories.current_record(raft, voter))
    }
    if not present_records.keys() >= set(raft.conf.founders):
        return
    if len(present_records) < len(members) and raft.now - raft.leader_since < raft.config.founding_ticks:
        return
    voters = set(present_records)
    if len(present_records) == 2 < len(members):
        # With two voters, the loss of either disk would leave no majority.
        voters = {raft.conf.founders[0]}
    add = ConfChangeKind.ADD_VOTER
    # JOIN adds a learner to be promoted later.
    join = ConfChangeKind.JOIN
    changes = tuple([(add if voter in voters else join, voter) for voter in members])
    records = tuple([present_records[voter] for voter in sorted(voters)])
    membership.append(raft, ConfChange(changes, context=raft.start_context(), directories=records))


def _record_directories(raft: Raft) -> bool:
    """Propose registering the data directories of all voters, if they are known. Return whether that was proposed.

    Normally every member, including each learner, must be responsive and have reported its data directory. After the
    cluster was copied to new disks (`raft.cloned_election`), this is required only of the voters.
    """
    active_records = [
        directories.current_record(raft, member) for member in raft.conf.members() if _is_active(raft, member)
    ]
    records_by_node: dict[NodeId, DirectoryRecord] = {
        record.node: record for record in active_records if record is not None
    }
    required_members = raft.conf.voters if raft.cloned_election else raft.conf.members()
    if not records_by_node.keys() >= set(required_members):
        return False
    context = raft.start_context() if raft.cloned_election else b""
    records = tuple([records_by_node[voter] for voter in raft.conf.voters])
    membership.append(raft, ConfChange(context=context, directories=records))
    return True


def _refresh_directory_records(raft: Raft) -> None:
    """Propose updating the last log index that the conf state records for each voter's data directory.

    Do so only if the records are stale. The ids of the data directories do not change.
    """
    # The records of the voters' data directories are updated together, so only the age of the leader's record is
    # checked.
    leader_record = raft.directory_records.get(raft.node_id)
    is_stale = (
        leader_record is not None and raft.log.commit - leader_record.last >= raft.config.store_record_interval_entries
    )
    if not is_stale or raft.pending_conf_index > raft.log.applied:
        return
    current_records = {voter: directories.current_record(raft, voter) for voter in raft.conf.voters}
    # For two records of the same data directory, `max` picks the record with the higher last index.
    records = [
        max(old_record, record)
        if (record := current_records[old_record.node]) is not None and record.directory == old_record.directory
        else old_record
        for old_record in raft.conf.directories
    ]
    membership.append(raft, ConfChange(directories=tuple(records)))


def _promote_learners(raft: Raft, previous_commit: int) -> None:
    """Promote the joining learners that have caught up.

    Args:
        previous_commit: the commit index at the previous heartbeat. A learner must have reached this index.
    """
    joining = raft.conf.joining
    caught_up_learners = [
        peer
        for peer in joining
        if (progress := raft.progress.get(peer)) is not None
        and progress.state is ProgressState.REPLICATE
        and progress.match >= max(previous_commit, raft.term_start_index)
        and _is_active(raft, peer)
        # Skip a learner whose data directory is unknown. Otherwise `membership.propose` would reject the whole change.
        and (not raft.conf.directories or directories.current_record(raft, peer))
    ]
    if not caught_up_learners:
        return
    if raft.conf.copies_needed and len(caught_up_learners) < min(2, len(joining)):
        # The cluster has a single voter. Wait for a second learner, so that the cluster goes directly from one voter to
        # three. Two voters could not survive the loss of a disk.
        return
    # If the proposal is refused, the next heartbeat retries it.
    with contextlib.suppress(ProposalRefused):
        membership.propose(raft, ConfChange(tuple([(ConfChangeKind.ADD_VOTER, peer) for peer in caught_up_learners])))
