"""Quiet heartbeats: heartbeats of an idle leader that ask for no reply.

Followers need a heartbeat in every interval to notice a failed leader quickly. The leader needs their replies only once
per `election_ticks` (check-quorum). So while there is nothing to replicate or confirm, the leader asks for replies only
twice per `election_ticks`. The heartbeats in between have the sequence number (`token`) 0, to which no version of
raftkv replies. The timeouts of the leader and of the followers do not change.

A quiet heartbeat only restarts a timer. So if the code that drives Raft delivers ticks late, in batches, it can send or
receive a quiet heartbeat without first delivering the overdue ticks. It passes their number as `ticks_ahead`. The timer
then restarts at `-ticks_ahead`, and is correct again once those ticks have been delivered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.raft.messages import Heartbeat
from raftkv.raft.progress import ProgressState
from raftkv.raft.types import NodeId, Role

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


def replace_round(raft: Raft) -> bool:
    """Send all followers a heartbeat that asks for no reply, and return True, unless the leader needs replies.

    If the leader needs replies, send nothing and return False. The caller must then start a normal heartbeat round.
    """
    heartbeat = _quiet_heartbeat(raft, raft.now)
    if heartbeat is None:
        raft.last_full_round = (raft.heartbeat_token + 1, raft.now)
        return False
    for peer in raft.progress:
        raft.send(peer, heartbeat)
    return True


def send_ahead(raft: Raft, ticks_ahead: int) -> Heartbeat | None:
    """If a heartbeat is due and it need not ask for replies, return that heartbeat. Otherwise return None.

    `ticks_ahead` is the number of ticks that have elapsed, but were not delivered to `raft` yet. The caller must send
    the heartbeat to all peers in `raft.progress`.
    """
    if raft.role is not Role.LEADER or raft.heartbeat_elapsed + ticks_ahead != raft.config.heartbeat_ticks:
        return None
    # Skipping check-quorum is safe here. `_quiet_heartbeat` returns a heartbeat only if all followers have replied
    # within the last half of the election timeout.
    heartbeat = _quiet_heartbeat(raft, raft.now + ticks_ahead)
    if heartbeat is not None:
        raft.heartbeat_elapsed = -ticks_ahead
    return heartbeat


def receive_ahead(raft: Raft, sender: NodeId, message: object, ticks_ahead: int) -> bool:
    """Handle `message` if it is a heartbeat from the leader that needs no reply and commits nothing new.

    Return whether the message was handled. `ticks_ahead` is the number of ticks that have elapsed, but were not
    delivered to `raft` yet. The election timeout must not expire within those ticks.
    """
    if (
        type(message) is not Heartbeat
        or message.token
        or message.commit > raft.log.commit
        or (sender, message.term, Role.FOLLOWER) != (raft.leader, raft.term, raft.role)
    ):
        return False
    raft.learned_timeout.record_silence(raft.election_elapsed + ticks_ahead)
    raft.election_elapsed = -ticks_ahead
    return True


def _quiet_heartbeat(raft: Raft, now: int) -> Heartbeat | None:
    """Return a heartbeat for the tick `now` that asks for no reply, or None if the leader needs replies."""
    config = raft.config
    last = raft.log.last
    token, began_at = raft.last_full_round
    if (
        not token
        # Ask for replies now if the next heartbeat would come more than half an election timeout after the last round
        # with replies.
        or now + config.heartbeat_ticks - began_at > config.election_ticks // 2
        or raft.log.commit < last
        or raft.lead_transferee
        or raft.reads.has_rounds
        or raft.reads.needs_round
    ):
        return None
    for progress in raft.progress.values():
        if (
            # A follower that has not replied to the last round is slow, far away or gone. Every heartbeat then asks for
            # replies.
            progress.acked_token < token
            # After a follower has written entries, the leader asks for a reply, which reports the follower's disk
            # latency.
            or progress.acked_since_heartbeat
            # The heartbeat announces `last` as committed, so the follower's log must match up to that index (R9).
            or progress.match < last
            or progress.commit_sent < last
            or progress.state is not ProgressState.REPLICATE
        ):
            return None
    return Heartbeat(raft.term, last, token=0)
