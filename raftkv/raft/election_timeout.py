"""An adaptive election timeout, learned from the gaps between the leader's messages.

A fixed election timeout is too long for an idle machine and too short for a busy one. A follower therefore tracks the
longest *silence* (gap between two messages from its leader), and suspects a failure after `MARGIN` times that silence.
Time is counted in ticks of the Raft clock. Three adjustments apply:

- The *minimum timeout* is `HEARTBEATS_MISSED_MIN` heartbeat intervals.
- One long silence suggests that a much longer one may follow. So the part of a silence that exceeds the minimum
  timeout counts twice. For example, if the minimum is 15 ticks, a silence of 20 ticks counts as 15 + 2 * 5 = 25.
- The learned timeout never exceeds `TIMEOUTS_MAX` times the configured election timeout, `election_ticks`.

The follower measures in consecutive periods, each twice as long as the last: 1 s, 2 s, 4 s, up to about 4 minutes. Long
periods are needed to catch rare delays. During the first period, the follower uses the configured election timeout. The
longest silence is taken only from the current and the previous period, so a one-off pause is eventually forgotten.

A false suspicion does little harm. The follower asks for pre-votes, but voters that still hear from the leader ignore
the request. If the suspected leader turns out to be alive, its silence is recorded and can lengthen the timeout.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.raft.types import NodeId, Term

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

MARGIN = 2  # the timeout as a multiple of the longest silence
HEARTBEATS_MISSED_MIN = 3
TIMEOUTS_MAX = 4  # the maximum timeout as a multiple of `election_ticks`
FIRST_PERIOD_HEARTBEATS = 20
"""The length of the first period of learning, in heartbeat intervals: 1 s with a heartbeat every 50 ms."""
PERIOD_GROWTH_MAX = 256
"""The longest period is this many times the first one: about 4 minutes with a heartbeat every 50 ms."""


class ElectionTimeout:
    """The learned timeout of one node. All times, including the clock `raft.now`, are in ticks."""

    __slots__ = (
        "_last_suspicion",
        "_period_elapsed",
        "_period_length",
        "_previous_longest",
        "_raft",
        "longest_silence",
        "ticks",
    )

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._period_length = FIRST_PERIOD_HEARTBEATS * raft.config.heartbeat_ticks
        self._period_elapsed = 0  # ticks of the period so far; only time with a known leader counts
        self._previous_longest = 0  # the longest silence of the previous period
        # The latest suspicion, as (term, suspected leader, tick of that leader's last message).
        self._last_suspicion: tuple[Term, NodeId, int] = (0, 0, 0)
        self.longest_silence = 0
        """The longest silence in the current period. Callers may skip `record_silence` for shorter silences."""
        self.ticks = 0
        """The learned timeout, or 0 during the first period."""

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

    def record_silence(self, silence: int) -> None:
        """Record a gap of `silence` ticks between two messages from the leader."""
        if silence > self.longest_silence:
            self.longest_silence = silence
            if self.ticks:
                self._update_timeout()

    def leader_suspected(self, leader: NodeId, silence: int) -> None:
        """Record that the follower suspects `leader` of having failed, after `silence` ticks without a message."""
        self._last_suspicion = (self._raft.term, leader, self._raft.now - silence)

    def leader_accepted(self, leader: NodeId) -> None:
        """Record contact with `leader`. If it was falsely suspected in this term, record how long it was silent."""
        term, suspected_leader, last_message_tick = self._last_suspicion
        if (term, suspected_leader) == (self._raft.term, leader):
            self.record_silence(self._raft.now - last_message_tick)
        self._last_suspicion = (0, 0, 0)

    def _update_timeout(self) -> None:
        config, longest = self._raft.config, max(self._previous_longest, self.longest_silence)
        min_ticks = HEARTBEATS_MISSED_MIN * config.heartbeat_ticks
        timeout = MARGIN * (longest + max(0, longest - min_ticks))
        self.ticks = max(min_ticks, min(timeout, TIMEOUTS_MAX * config.election_ticks))
