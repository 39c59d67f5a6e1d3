"""The leader's part of `Raft.tick`: schedule heartbeats and decide whether to step down.

A leader steps down if no majority has responded for a timeout (check-quorum). It also steps down if its own
disk has stalled and another voter has a faster disk (see `Raft.disk_latencies`). That voter is told to campaign.

See: Ongaro's Raft thesis, 3.4 and 6.2.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.raft import automatic_changes, directories, transfer
from raftkv.raft.election_timeout import RECURRING_HEARTBEATS

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


def tick(raft: Raft) -> None:
    """Advance the leader's timers by one tick."""
    config = raft.config
    # This list is empty unless this leader's disk has stalled.
    faster_voters = raft.disk_latencies.voters_with_better_disk()
    if faster_voters:
        # Entries still commit while the followers alone form a majority. But the cluster would hang as soon as a commit
        # also needed the leader's disk (hashicorp/raft #503). So step down now, and send TimeoutNow to a faster voter.
        transfer.hand_over(raft, "disk stalled", among=faster_voters)
        return
    transfer.tick(raft)
    raft.slow_leader.tick()
    # *Thrifty* replication first sends each entry to only a majority. This call sends the entries to the remaining
    # followers when that is due.
    raft.thrifty.tick()
    raft.heartbeat_elapsed += 1
    if raft.heartbeat_elapsed < config.heartbeat_ticks:
        return
    raft.heartbeat_elapsed = 0
    if config.check_quorum and not _quorum_active(raft):
        raft.event("quorum_lost")
        raft.become_follower(raft.term, leader=0, why="no quorum answers")
        return
    # The heartbeats go out with Raft's next batch of messages.
    raft.heartbeat_due = True
    raft.room.tick()
    # Propose the conf changes that are due, such as the promotion of a learner.
    automatic_changes.tick(raft)


def _quorum_timeout(raft: Raft) -> int:
    """Return for how many ticks a majority may be silent before the leader steps down.

    A new leader uses the adaptive timeout that it learned as a follower, if that is longer than `election_ticks`. It
    does so for `RECURRING_HEARTBEATS` heartbeat intervals, which is a minute by default.
    """
    is_new = raft.now - raft.leader_since < RECURRING_HEARTBEATS * raft.config.heartbeat_ticks
    return max(raft.config.election_ticks, raft.learned_timeout.ticks if is_new else 0)


def _quorum_active(raft: Raft) -> bool:
    """Return whether a quorum has responded recently. A recent election win counts too."""
    cutoff_tick = raft.now - _quorum_timeout(raft)
    if raft.leader_since > cutoff_tick:
        # A majority has just elected this node. With slow disks, the first replies take a while.
        return True
    # Give each active node the value 1, and each other node 0. `value_reached_by_quorum` then returns 1 only if the
    # active nodes form a quorum. It does not count a voter whose data directory was replaced.
    active_flags = {peer: int(progress.last_reply_tick > cutoff_tick) for peer, progress in raft.progress.items()}
    own_flag = 1
    return directories.value_reached_by_quorum(raft, own_flag, active_flags) == 1
