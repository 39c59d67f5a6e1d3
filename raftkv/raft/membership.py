"""Membership changes: proposing, checking and applying them.

A change takes effect when a node applies it, so truncating the log never reverts a change. This differs from Ongaro
4.1, where a change takes effect as soon as it is appended (see docs/internals/raft.md).

A leader has at most one unapplied change at a time. It must commit an entry in its own term before it proposes a change
(invariant C2; see the erratum to Ongaro 4.1).

`conf_changes` has the rules for *conf states* (the sets of voters and learners). `automatic_changes` has the changes
that a leader proposes by itself.

The conf state also registers each voter's data directory in `conf.directories`. A voter is `on_record`
while it uses the registered data directory, and not a wiped or copied one. Otherwise its votes and acknowledgements do
not count (see the module `directories`).

If one of two voters is removed, and the other stops before it learns that the removal is committed, it restarts with
both as voters. It then needs the removed node's vote to become the leader, so the operator must keep that node's data
until the remaining voter serves.

See: Ongaro 4.2, 4.3; C2 in docs/internals/invariants.md.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING

from raftkv.raft import conf_changes, directories, quorum, replication, transfer
from raftkv.raft.errors import ConfChangePending, InvalidConfChange
from raftkv.raft.progress import Inflights, Progress
from raftkv.raft.types import ConfChange, ConfState, Entry, EntryKind, NodeId, Role, ids_text

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


def propose(raft: Raft, change: ConfChange) -> tuple[int, int]:
    """Check a conf change and append it. Return its term and index.

    Raises:
        InvalidConfChange, ConfChangePending: see `Raft.propose_conf_change`.
    """
    if raft.pending_conf_index > raft.log.applied:
        raise ConfChangePending(f"the change at index {raft.pending_conf_index} is not applied yet")
    # `term_start_index` is the index of this term's first entry.
    if raft.log.commit < raft.term_start_index:
        raise ConfChangePending("no entry has been committed in this term yet")
    # `founders` lists the members that must agree to form a new cluster, and is empty once the cluster is formed.
    if raft.conf.founders:
        raise ConfChangePending("the cluster is still being formed")
    # After the cluster was copied to new disks, the change that registers the copies must come before any other change,
    # because it carries `start_context`.
    if raft.cloned_election:
        raise ConfChangePending("the copied data directories are not registered yet")
    if raft.conf.directories and change.changes:
        # The change adds or removes members. Attach up-to-date records of the voters' data directories to it.
        change = replace(change, directories=directories.records_for_change(raft, change))
    new_conf = conf_changes.conf_after(raft.conf, change)
    if raft.config.strict_conf_change and change.changes:
        _require_enough_active(raft, new_conf)
    return append(raft, change)


def append(raft: Raft, change: ConfChange) -> tuple[int, int]:
    """Append a CONF_CHANGE entry without the checks of `propose`. Return its term and index."""
    assert raft.pending_conf_index <= raft.log.applied  # C2
    assert raft.log.commit >= raft.term_start_index  # C2
    entry = Entry(raft.log.last + 1, raft.term, EntryKind.CONF_CHANGE, change.encode())
    raft.pending_conf_index = entry.index
    raft.append_as_leader([entry])
    # To save work, the leader may send a new entry to only a majority at first (*thrifty* replication). This entry must
    # go to all members now: if it removes a member, the leader stops sending to that member once the entry is applied.
    raft.thrifty.send_next_append_to_all()
    return entry.term, entry.index


def _require_enough_active(raft: Raft, new_conf: ConfState) -> None:
    """Check that enough members of `new_conf` are *healthy*: responsive and up to date (etcd #3477).

    A follower that gets no entries because its disk is full (see `room`) does not count as healthy.

    Raises:
        InvalidConfChange: the healthy voters are not a majority, or fewer than `copies_needed` members are healthy.
            `copies_needed` is normally 0. While a new cluster has a single voter, it is the number of members,
            including learners, that must have an entry before the entry commits.
    """
    is_healthy = {raft.node_id: True}
    for peer, progress in raft.progress.items():
        is_responsive = raft.now - progress.last_reply_tick < raft.config.election_ticks
        # A voter counts only if it uses its registered data directory. A learner is exempt, because its data directory
        # is not registered until the learner is promoted.
        vote_counts = progress.on_record or peer not in raft.conf.voters
        is_up_to_date = progress.match >= raft.term_start_index and peer not in raft.room.left_out
        is_healthy[peer] = is_responsive and vote_counts and is_up_to_date
    if not quorum.has_quorum(ConfState(new_conf.voters), is_healthy):
        unhealthy = ids_text([voter for voter in new_conf.voters if not is_healthy.get(voter)])
        raise InvalidConfChange(
            f"no majority would answer: {unhealthy} are unresponsive or lagging; add them as learners first"
        )
    unhealthy_ids = [member for member in new_conf.members() if not is_healthy.get(member)]
    if len(new_conf.members()) - len(unhealthy_ids) < new_conf.copies_needed:
        raise InvalidConfChange(
            f"each entry needs {new_conf.copies_needed} copies, "
            f"but {ids_text(unhealthy_ids)} are unresponsive or lagging"
        )


def may_be_member(raft: Raft, node: NodeId) -> bool:
    """Return whether `node` is a member or may become one by a change in the log.

    The result is always True if this node knows no members, or believes that the cluster is still being formed. In both
    cases, this node may have lost its disk, and with it the real list of members.
    """
    if node in raft.conf.members() or not raft.conf.members() or raft.conf.founders:
        return True
    # Search the unapplied entries for a conf change that mentions the node.
    next_index = raft.log.applied + 1
    log = raft.log
    while next_index <= log.last:
        entries = log.slice(next_index, log.last + 1, bytes_max=1 << 20)
        if not entries:
            # The entries were compacted in the meantime, and one of them may have added the node.
            return True
        for entry in entries:
            if entry.kind is EntryKind.CONF_CHANGE:
                with contextlib.suppress(ValueError):
                    if any(node == changed_node for _, changed_node in ConfChange.decode(entry.data).changes):
                        return True
        next_index += len(entries)
    return False


def context_of(raft: Raft, entry: Entry) -> bytes:
    """Return the proposer's opaque data (`ConfChange.context`) from `entry`, or b"" if the change is invalid.

    `entry` must be the next entry to apply. The result is the same on all nodes.
    """
    if conf_changes.conf_after_entry(raft.conf_at(entry.index - 1), entry) is None:
        return b""
    return ConfChange.decode(entry.data).context


def apply(raft: Raft, entry: Entry) -> ConfState:
    """Apply a CONF_CHANGE entry; return the conf state after it."""
    if entry.index <= raft.conf_history.latest_index:
        # A snapshot that was received meanwhile already includes the change.
        return raft.conf
    new_conf = conf_changes.conf_after_entry(raft.conf, entry)
    if new_conf is None:
        raft.event("conf_changed", detail="unchanged, because the entry is invalid")
        return raft.conf
    raft.conf_history.add(entry.index, new_conf)
    switch_to_conf(raft, new_conf)
    return new_conf


def switch_to_conf(raft: Raft, conf: ConfState) -> None:
    """Put `conf` into effect. A leader also updates its progress table, and steps down if it can no longer lead."""
    raft.conf = conf
    directories.conf_changed(raft)
    voters, outgoing, learners = map(ids_text, (conf.voters, conf.outgoing, conf.learners))
    raft.event("conf_changed", detail=f"voters={voters} outgoing={outgoing} learners={learners}")
    if raft.role is not Role.LEADER:
        return
    # Tell removed members that their removal is committed, before `sync_progress` forgets them.
    replication.notify_commit(raft, raft.progress)
    sync_progress(raft)
    if raft.lead_transferee and not conf.is_voter(raft.lead_transferee):
        transfer.abort(raft)
    if not conf.is_voter(raft.node_id) or not (raft.on_record or raft.cloned_election):
        # A leader must be a voter (Ongaro 4.2.2). Its data directory must also be registered, unless it won a
        # *cloned-cluster election*: a unanimous election after the whole cluster was copied to new disks.
        transfer.hand_over(raft, "removed from the voters")
        return
    # The new majority may be smaller, so more entries may now be committed.
    replication.maybe_commit(raft)
    # Pending reads may now have a majority too.
    raft.reads.confirm_rounds()
    # Send appends with the next Ready.
    raft.append_due = True


def sync_progress(raft: Raft) -> None:
    """Make the leader's progress table match the conf state: one entry for each other member."""
    config = raft.config
    progress = {}
    for member in raft.conf.members():
        if member == raft.node_id:
            continue
        member_progress = raft.progress.get(member)
        if member_progress is None:
            inflights = Inflights(config.inflight_appends_max, config.inflight_bytes_max)
            member_progress = Progress(raft.log.last + 1, raft.now, inflights)
            # If the cluster registers data directories, the member's acknowledgements do not count until the member has
            # reported its data directory.
            member_progress.on_record = not raft.conf.directories
        progress[member] = member_progress
    raft.progress = progress
