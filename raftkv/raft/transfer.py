"""Leadership transfer: to a chosen voter, or to the best successor when the leader must step down.

The leader waits until the target has the whole log, and has answered a heartbeat that was sent after the transfer
began. Meanwhile it accepts no proposals, so that the target can catch up. It then sends `TimeoutNow`, and the target
campaigns in a later term. For each of these two steps, the leader allows one election timeout, plus the time that the
voters need to write their votes to disk. After that, it aborts the transfer and keeps leading.

`TimeoutNow` cannot be taken back. A target that hangs would obey the message on waking, and its new term would depose a
leader that abandoned the transfer long ago. So the leader sends and repeats the message only in response to a reply
from the target.

`raft.lead_transferee` is the target of the current transfer, or 0 if there is none.

See: Ongaro 3.10.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from raftkv.raft.errors import InvalidTransferee, NotLeader
from raftkv.raft.messages import TimeoutNow
from raftkv.raft.progress import ProgressState
from raftkv.raft.types import Entry, EntryKind, NodeId, Role

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


def start(raft: Raft, target: NodeId, why: str = "") -> None:
    """Transfer leadership to `target` once it has the whole log. If `target` is this node, abort the current transfer.

    Raises:
        NotLeader: this node is not the leader.
        InvalidTransferee: `target` is not a voter, or cannot lead at present.
    """
    if raft.role is not Role.LEADER:
        raise NotLeader(raft.leader)
    if not raft.conf.is_voter(target):
        raise InvalidTransferee(target)
    if target == raft.node_id:
        if raft.lead_transferee:
            abort(raft)
        return
    if target == raft.lead_transferee:
        return
    # `founders` lists the members that must agree to form a new cluster, and is empty once the cluster is formed. Until
    # then, a leader that loses its disk looks like a new member, and may be elected again in the same term. That is
    # safe only if the leader appends the same entries both times. An aborted transfer would append an extra entry, so
    # transfers are refused.
    if raft.conf.founders:
        raise InvalidTransferee(target, "cannot lead yet: the cluster is still being formed")
    # A data directory that is not registered may lack votes that the voter has cast and entries that it has
    # acknowledged.
    if not raft.progress[target].on_record:
        raise InvalidTransferee(target, "cannot lead: its data directory is not registered")
    if target in raft.room.left_out:
        raise InvalidTransferee(target, "cannot lead: its disk is full")
    if raft.lead_transferee:
        abort(raft)
    raft.lead_transferee = target
    raft.transfer_elapsed = 0
    raft.event("transfer_started", peer=target, detail=why)
    # Require a reply to the next heartbeat round. A reply that is already in flight echoes an earlier sequence number
    # (`token`), so it does not count.
    raft.transfer_token = raft.heartbeat_token + 1
    raft.request_heartbeat()
    # Send the missing entries even if a reply from the target is outstanding.
    raft.progress[target].paused = False
    # *Thrifty* replication sends an append to only a majority at first, which might leave out the target.
    raft.thrifty.send_next_append_to_all()


def on_target_reply(raft: Raft) -> None:
    """Send `TimeoutNow` to the target if it has the whole log and has answered a heartbeat sent during the transfer."""
    progress = raft.progress[raft.lead_transferee]
    if progress.match != raft.log.last or progress.acked_token < raft.transfer_token:
        return
    if raft.transfer_token:
        # Restart the transfer's timer, so that the election gets a full timeout. Otherwise a target that is far away or
        # wakes late would be told to campaign just before the transfer is aborted.
        raft.transfer_token = 0
        raft.transfer_elapsed = 0
    raft.send(raft.lead_transferee, TimeoutNow(raft.term, raft.log.last))


def tick(raft: Raft) -> None:
    """Advance the transfer timer by one tick, and abort the transfer if it has timed out."""
    if raft.lead_transferee:
        raft.transfer_elapsed += 1
        if raft.transfer_elapsed >= raft.config.election_ticks + raft.disk_latencies.ticks_to_persist_votes:
            abort(raft)


def abort(raft: Raft) -> None:
    """Cancel the transfer and remain leader."""
    raft.event("transfer_aborted", peer=raft.lead_transferee)
    raft.lead_transferee = 0
    # A delayed `TimeoutNow` may still reach the target. Appending an empty entry limits the harm:
    # - If the target has the entry, it ignores the message, because its log no longer ends at `TimeoutNow.last_index`.
    # - If the target lacks the entry, it campaigns. It cannot win once a majority has the entry, but its new term still
    #   deposes this leader, and writes pause until the next election.
    raft.append_as_leader([Entry(raft.log.last + 1, raft.term, EntryKind.NORMAL, b"")])


def hand_over(raft: Raft, why: str, among: Collection[NodeId] | None = None) -> None:
    """Step down, and send `TimeoutNow` to the voter that has been sent the most entries.

    This does not wait for a reply from that voter. If the voter campaigns late, its campaign only reaches the next
    term, so it cannot depose a leader that was elected meanwhile.

    Args:
        raft: the leader.
        why: the reason for stepping down, which is logged.
        among: the voters to choose from; None for all.
    """
    successors = [
        (progress.next - 1, progress.match, peer)
        for peer, progress in raft.progress.items()
        if peer in (raft.conf.voters if among is None else among)
        and progress.on_record
        # In the state REPLICATE, the peer's log is known to match the leader's.
        and progress.state is ProgressState.REPLICATE
    ]
    if successors:
        # Choose by the last entry sent, not the last entry acknowledged, because the entries in flight arrive before
        # the election begins. The successor will then have the longest log, so no other follower will reject it.
        last_sent, _, successor = max(successors)
        raft.send(successor, TimeoutNow(raft.term, last_sent))
    raft.become_follower(raft.term, leader=0, why=why)
