"""Tracks the disk write latencies of the cluster's nodes and detects a stalled disk.

A latency that is normal on one machine may indicate a fault on another. Each node therefore measures its own writes.
The node reports its latency in its replies to heartbeats and to pre-vote requests.

- A disk has *stalled* when a write takes much longer than usual. A node with a stalled disk neither votes nor
  campaigns, because its vote could not become durable.
- A slow disk makes a leader step down only if another voter has a clearly faster disk. If all disks are slow,
  another leader would be no better, and each election costs several writes. See also `raftkv.raft.slow_leader`.
- Election timeouts are extended by the time that a majority needs to persist its votes.

See: hashicorp/raft #503, where a leader with a hung disk never stepped down.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.raft.progress import ProgressState
from raftkv.raft.quorum import quorum_size
from raftkv.raft.types import NodeId

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

STALL_FACTOR = 3
"""A disk has stalled when a write has lasted this many times the average latency, and at least as long as the setting
`disk_stall_ticks`."""
FIRST_WRITE_FACTOR = 10
"""The first write has no average latency to be compared with, so it counts as stalled after
`FIRST_WRITE_FACTOR * disk_stall_ticks`.
"""
FASTER_DISK_FACTOR = 3
"""A voter's disk is clearly faster if the leader's current write has lasted this many times the voter's latency."""
SLOW_WRITE_TICKS = 4
"""A disk whose writes take fewer ticks than this is fast enough for a leader, however fast the other disks are."""
RISE_SMOOTHING = 2
"""A write latency above the moving average enters the average with the weight 1/RISE_SMOOTHING. The average must rise
quickly. Otherwise a node with a newly slow disk would still look fast, and might become leader.
"""
FALL_SMOOTHING = 8
"""A write latency at or below the moving average enters the average with the weight 1/FALL_SMOOTHING."""
VOTE_LATENCY_FACTOR = 3
"""The time allowed for a vote, as a multiple of the write latency. One write latency is not enough: the vote may be
queued behind another write, and the reply also takes time."""
PEER_TICKS_MAX = 10_000
"""Write latencies reported by peers are capped at this many ticks."""


class DiskLatencies:
    """The disk write latencies of this node and its peers, in ticks."""

    __slots__ = ("_average_ticks", "_busy_ticks", "_current_write_number", "_peer_ticks", "_raft")

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        # The moving average of this node's write latencies.
        self._average_ticks: float | None = None
        # The write latencies that the other nodes have reported.
        self._peer_ticks: dict[NodeId, int] = {}
        # The *current write* is the oldest unfinished write. This is its sequence number at the last tick, or 0 if no
        # write was in progress.
        self._current_write_number = 0
        # The duration of the current write so far.
        self._busy_ticks = 0

    # This node's disk.

    def tick(self) -> None:
        """Advance by one tick and check whether the disk is making progress."""
        write_number = self._raft.log.oldest_write_number
        if write_number and write_number == self._current_write_number:
            self._busy_ticks += 1
            if self._busy_ticks == self._stall_limit:
                self._raft.event("disk_stalled", detail=f"nothing written for {self._busy_ticks} ticks")
        else:
            self._current_write_number = write_number
            self._busy_ticks = 0

    def write_done(self) -> None:
        """Update the moving average after a local write has completed."""
        duration_ticks, self._busy_ticks = self._busy_ticks, 0
        if duration_ticks >= SLOW_WRITE_TICKS or self._raft.slow_leader.score:
            self._raft.slow_leader.record_write(duration_ticks)
        if self._average_ticks is None:
            self._average_ticks = duration_ticks
        else:
            smoothing = RISE_SMOOTHING if duration_ticks > self._average_ticks else FALL_SMOOTHING
            self._average_ticks += (duration_ticks - self._average_ticks) / smoothing

    @property
    def _stall_limit(self) -> int:
        """How many ticks a write may take before the disk counts as stalled."""
        min_ticks = self._raft.config.disk_stall_ticks
        if self._average_ticks is None:
            return FIRST_WRITE_FACTOR * min_ticks
        return max(min_ticks, round(STALL_FACTOR * self._average_ticks))

    @property
    def stalled(self) -> bool:
        """Whether this node's disk has stalled, so that a vote could not become durable now."""
        return self._busy_ticks >= self._stall_limit

    @property
    def write_ticks(self) -> int:
        """The latency reported to peers: the greater of the average and the current write's duration so far."""
        return max(self._busy_ticks, round(self._average_ticks or 0))

    # The disks of the other nodes.

    def record_peer(self, node: NodeId, ticks: int) -> None:
        """Record the write latency that `node` reported."""
        self._peer_ticks[node] = min(ticks, PEER_TICKS_MAX)

    def voters_with_better_disk(self) -> list[NodeId]:
        """Return the voters that could replace this leader because their disks are clearly faster.

        Return an empty list if this node's current write has lasted less than `disk_stall_ticks`.
        """
        is_stuck = self._busy_ticks >= self._raft.config.disk_stall_ticks
        return self.voters_faster_than(self._busy_ticks) if is_stuck else []

    def voters_faster_than(self, write_ticks: int) -> list[NodeId]:
        """Return the voters that have persisted more entries than this leader, with a latency
        far below `write_ticks`.
        """
        raft = self._raft
        return [
            peer
            for peer, progress in raft.progress.items()
            if peer in raft.conf.voters
            # The voter must still use the data directory with which it is registered.
            and progress.on_record
            and progress.state is ProgressState.REPLICATE
            # The voter must have persisted more entries than the leader.
            and progress.match > raft.log.stable
            and FASTER_DISK_FACTOR * self._peer_ticks.get(peer, 0) <= write_ticks
        ]

    @property
    def ticks_to_persist_votes(self) -> int:
        """How long a majority may need to persist its votes. Unknown latencies are assumed to equal this node's."""
        own_ticks = self.write_ticks
        if not own_ticks and not self._peer_ticks:
            return 0
        voters = self._raft.conf.voters
        latencies = sorted(
            [own_ticks if voter == self._raft.node_id else self._peer_ticks.get(voter, own_ticks) for voter in voters]
        )
        return VOTE_LATENCY_FACTOR * latencies[quorum_size(len(voters)) - 1] if latencies else 0
