"""Quiet heartbeats: those of an idle leader, which ask for no reply.

Followers need a heartbeat in every interval to notice a failed leader quickly. The leader needs their replies only once
per `election_ticks` (check-quorum). So while there is nothing to replicate or confirm, it asks for replies once per
half of that time. The heartbeats in between have the token 0, like commit notices, to which no version replies. No
timeout changes, on either side.

A quiet heartbeat only restarts a timer. So a driver that delivers ticks late, in batches, can send or receive one
without catching up first. It passes `ticks_ahead`, the number of ticks that have elapsed but are not delivered. The
timer then restarts at `-ticks_ahead`, and is right again once those ticks have been delivered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.raft.messages import Heartbeat
from raftkv.raft.progress import ProgressState
from raftkv.raft.types import NodeId, Role

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


def replace_round(raft: Raft) -> bool:
    """Send a quiet heartbeat to all followers if that is enough. If not, return False: a round must begin now."""
    heartbeat = _quiet_heartbeat(raft, raft.now)
    if heartbeat is None:
        raft.last_full_round = (raft.heartbeat_token + 1, raft.now)
        return False
    for peer in raft.progress:
        raft.send(peer, heartbeat)
    return True


def send_ahead(raft: Raft, ticks_ahead: int) -> Heartbeat | None:
    """If a quiet heartbeat is due, return it. The driver must send it to all of `raft.progress`."""
    if raft.role is not Role.LEADER or raft.heartbeat_elapsed + ticks_ahead != raft.config.heartbeat_ticks:
        return None
    # Check-quorum can wait, because all followers have replied within the last half of its timeout.
    heartbeat = _quiet_heartbeat(raft, raft.now + ticks_ahead)
    if heartbeat is not None:
        raft.heartbeat_elapsed = -ticks_ahead
    return heartbeat


def receive_ahead(raft: Raft, sender: NodeId, message: object, ticks_ahead: int) -> bool:
    """Handle `message` if it is a quiet heartbeat without news, and return whether it was.

    The election timeout must not expire within `ticks_ahead`.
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
    """Return the leader's quiet heartbeat for the tick `now`, or None if the leader needs replies."""
    config = raft.config
    last = raft.log.last
    token, began_at = raft.last_full_round
    if (
        not token
        or now + config.heartbeat_ticks - began_at > config.election_ticks // 2  # the next one would ask too late
        or raft.log.commit < last
        or raft.lead_transferee
        or raft.reads.has_rounds
        or raft.reads.needs_round
    ):
        return None
    for progress in raft.progress.values():
        if (
            progress.acked_token < token  # a follower that is slow, far away or gone is asked every time
            or progress.acked_since_heartbeat  # a reply after each write reports the disk's latency
            or progress.match < last  # R9
            or progress.commit_sent < last
            or progress.state is not ProgressState.REPLICATE
        ):
            return None
    return Heartbeat(raft.term, last, token=0)
