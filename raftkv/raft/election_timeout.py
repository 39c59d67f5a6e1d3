"""An adaptive election timeout, learned from the gaps between the leader's messages.

A fixed election timeout is too long for an idle machine and too short for a busy one. A follower therefore tracks the
longest *silence* (gap between two messages from its leader), and suspects a failure after `MARGIN` times that silence.
Time is counted in ticks of the Raft clock. Three adjustments apply:

- The *minimum timeout* is `HEARTBEATS_MISSED_MIN` heartbeat intervals.
- One long silence suggests that a much longer one may follow. So the part of a silence that exceeds the minimum
  timeout counts twice. For example, if the minimum is 15 ticks, a silence of 20 ticks counts as 15 + 2 * 5 = 25.
- The learned timeout never exceeds `TIMEOUTS_MAX` times the configured election timeout, `election_ticks`.

A peer *doubts* the leader when it suspects that the leader has failed, which it shows by asking for or granting a
pre-vote. If this node still hears from that leader, a peer's request causes the event `leader_doubted`.

The follower measures in consecutive periods, each twice as long as the last: 1 s, 2 s, 4 s, up to about 4 minutes. Long
periods are needed to catch rare delays. During the first period, the follower uses the configured election timeout. The
longest silence is taken only from the current and the previous period, so a one-off pause is eventually forgotten.

A silence that outlasts the timeout computed in this way (the *usual timeout*) is an *interruption*. An interruption
lengthens the timeout only if it suggests that a needless election is likely:

- If the leader was heard again just as a majority suspected it, the silence counts like any other.
- Other interruptions lengthen the timeout only while they recur, as on a link that loses packets. Most do no harm,
  because voters that hear the leader ignore pre-votes. An interruption that has deposed the leader counts twice.
- An interruption is *long* if it reaches both the configured timeout and `MARGIN` times the learned timeout. It counts
  only if a majority has suspected the leader.
- An interruption of `MARGIN` times both the configured and the learned timeout is an *outage*, and never counts.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from raftkv.raft.quorum import quorum_size
from raftkv.raft.types import NodeId, Term

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

# The timeout is this multiple of the longest gap between the leader's messages.
MARGIN = 2
HEARTBEATS_MISSED_MIN = 3
# The timeout never exceeds this multiple of `election_ticks`.
TIMEOUTS_MAX = 4
FIRST_PERIOD_HEARTBEATS = 20
"""The length of the first period of learning, in heartbeat intervals: 1 s with a heartbeat every 50 ms."""
PERIOD_GROWTH_MAX = 256
"""The longest period is this many times the first one: about 4 minutes with a heartbeat every 50 ms."""
RECURRING_COUNT = 3
RECURRING_HEARTBEATS = 1200
"""Interruptions of the leader's messages count as recurring if `RECURRING_COUNT` of them occur within this many
heartbeat intervals. That is a minute with a heartbeat every 50 ms.
"""


class ElectionTimeout:
    """The learned timeout of one node. All times, including the clock `raft.now`, are in ticks."""

    __slots__ = (
        "_interruptions",
        "_last_suspicion",
        "_peer_doubted_at",
        "_period_elapsed",
        "_period_length",
        "_previous_longest",
        "_raft",
        "_usual_ticks",
        "longest_silence",
        "ticks",
    )

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._period_length = FIRST_PERIOD_HEARTBEATS * raft.config.heartbeat_ticks
        # The length so far of the current measurement period, in ticks. Only time with a known leader counts.
        self._period_elapsed = 0
        # The longest gap between two messages from the leader in the previous measurement period, as `longest_silence`
        # has recorded it.
        self._previous_longest = 0
        # The timeout without any extension for recurring interruptions. It is 0 during the first period of measurement.
        self._usual_ticks = 0
        # The recent interruptions of the leader's messages, as (tick at which to forget it, length in ticks).
        self._interruptions: deque[tuple[int, int]] = deque()
        # The latest suspicion, as (term, suspected leader, tick of that leader's last message).
        self._last_suspicion: tuple[Term, NodeId, int] = (0, 0, 0)
        # For each voter, the last tick at which a pre-vote request or a granted pre-vote showed that it had no leader.
        self._peer_doubted_at: dict[NodeId, int] = {}
        self.longest_silence = 0
        """The longest gap between the leader's messages in the current measurement period. Callers may skip
        `record_silence` for shorter gaps.
        """
        self.ticks = 0
        """The adaptive election timeout, or 0 during the first period of measurement."""

    def tick(self) -> None:
        """Advance the measurement period by one tick. Call this only while a leader is known."""
        self._period_elapsed += 1
        if self._period_elapsed >= self._period_length:
            self._period_elapsed = 0
            self._period_length = min(
                2 * self._period_length, PERIOD_GROWTH_MAX * FIRST_PERIOD_HEARTBEATS * self._raft.config.heartbeat_ticks
            )
            self._previous_longest, self.longest_silence = self.longest_silence, 0
            self._update_timeout()
        while self._interruptions and self._interruptions[0][0] <= self._raft.now:
            self._interruptions.popleft()
            self._update_timeout()

    def record_silence(self, silence: int, *, has_deposed: bool = False) -> None:
        """Record a gap of `silence` ticks between two messages from the leader."""
        if silence <= self.longest_silence:
            return
        config = self._raft.config
        now = self._raft.now
        usual_ticks = self._usual_ticks
        if silence >= MARGIN * max(config.election_ticks, self.ticks):
            return
        is_long = silence >= max(config.election_ticks, MARGIN * self.ticks)
        # `was_close` is True if this gap between the leader's messages nearly caused an election, that is, if a
        # majority suspected the leader meanwhile. This node learns of its peers' suspicions only after a delay, so any
        # gap shorter than `usual_ticks` plus one heartbeat interval counts too.
        was_close = silence < usual_ticks + config.heartbeat_ticks or self._majority_doubted_since(now - silence)
        if (was_close and not has_deposed) or not (usual_ticks or is_long):
            self.longest_silence = silence
        elif has_deposed or not is_long:
            interruption = (now + RECURRING_HEARTBEATS * config.heartbeat_ticks, silence)
            self._interruptions += [interruption] * (2 if has_deposed else 1)
        if self.ticks:
            self._update_timeout()

    def _majority_doubted_since(self, tick: int) -> bool:
        # Ignore the peers' suspicions of the leader that were reported in the current tick. They arrived together with
        # the leader's message, so the network has delayed them too.
        peers = sum(tick < doubted_at < self._raft.now for doubted_at in self._peer_doubted_at.values())
        return peers + 1 >= quorum_size(len(self._raft.conf.voters))

    def peer_doubts(self, peer: NodeId) -> None:
        """Record that `peer` suspects the leader, as shown by its requesting or granting a pre-vote."""
        if self._raft.conf.is_voter(peer):
            self._peer_doubted_at[peer] = self._raft.now

    def leader_suspected(self, leader: NodeId, silence: int) -> None:
        """Record that the follower suspects `leader` of having failed, after `silence` ticks without a message."""
        self._last_suspicion = (self._raft.term, leader, self._raft.now - silence)

    def node_heard(self, node: NodeId) -> None:
        """Record that a message has arrived from `node`.

        If `node` is the leader that this node last suspected of having failed, record how long it was silent, even if
        it has been deposed meanwhile.
        """
        term, suspected_leader, last_message_tick = self._last_suspicion
        if node == suspected_leader:
            self._last_suspicion = (0, 0, 0)
            self.record_silence(self._raft.now - last_message_tick, has_deposed=term != self._raft.term)

    def _update_timeout(self) -> None:
        self.ticks = self._usual_ticks = self._timeout_for(max(self._previous_longest, self.longest_silence))
        if len(self._interruptions) >= RECURRING_COUNT:
            self.ticks = max(self.ticks, self._timeout_for(max(silence for _, silence in self._interruptions)))

    def _timeout_for(self, silence: int) -> int:
        config = self._raft.config
        min_ticks = HEARTBEATS_MISSED_MIN * config.heartbeat_ticks
        timeout = MARGIN * (silence + max(0, silence - min_ticks))
        return max(min_ticks, min(timeout, TIMEOUTS_MAX * config.election_ticks))
