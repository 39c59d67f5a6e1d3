"""Decides whether a node is idle, and how many Raft ticks an idle node may sleep through.

An idle leader only has to wake up to send heartbeats. An idle follower is woken by these heartbeats, so its own timer
only has to fire if a heartbeat is overdue. Sleeping does not lengthen any timeout, because the node counts the skipped
ticks when it wakes up.

Most of those heartbeats are *quiet*, which means that they ask for no reply (see `raftkv.raft.quiet`). A node sends or
receives them without ending its sleep, that is, without processing its ticks and without running the driver.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.raft.core import Raft
from raftkv.raft.types import Role
from raftkv.replica.effects import Apply
from raftkv.state.commands import CommandKind

IDLE_AFTER_TICKS: Final = 50
"""A node is idle after this many ticks without work. By then, the followers know the latest commit index."""
SETTLE_TICKS: Final = 3
"""A change of the log keeps a node awake for at least this many ticks.

The longer period `IDLE_AFTER_TICKS` holds if the node applies entries that somebody may be waiting for.
"""
SLEEP_TICKS_MAX: Final = 10
"""The maximum length of an idle node's sleep, in ticks. This limit keeps periodic work, such as lease expiry, on time
even if the heartbeat interval is long.
"""
PROLONG_BEFORE_TICKS: Final = 20
"""A quiet heartbeat (one that needs no reply) prolongs a sleep only if the node has slept for fewer ticks than this.
This limit bounds the delay of periodic work.
"""
HEARTBEAT_SLACK_TICKS: Final = 2
"""A heartbeat may be this late before the follower's timer fires."""


class Idleness:
    """Tracks how long a node has been without work."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        # The last index of the log at the previous check.
        self._last_index = 0
        # Raft's tick count (`raft.now`) at the time when the node last had work.
        self._busy_at_tick = 0
        self._log_changed_at_tick = 0

    def mark_busy(self) -> None:
        """Record work that Raft's state does not show, such as a client's request."""
        self._busy_at_tick = self._raft.now

    def on_apply(self, applies: Sequence[Apply]) -> None:
        """Mark the node as busy, unless the entries hold only lease checkpoints, which even an idle cluster writes."""
        if not all(map(_has_only_checkpoints, applies)):
            self.mark_busy()

    def ticks_to_sleep(self) -> int:
        """Return the number of ticks until the node must wake up. A result of 1 or less means that it cannot sleep."""
        raft = self._raft
        log = self._raft.log
        # The node is busy if its log has changed, or if an entry is not yet durable (`stable`) or not yet applied. It
        # is also busy while there is no leader, and during a leadership transfer.
        if not self._last_index == log.last == log.stable == log.applied:
            self._last_index = log.last
            self._log_changed_at_tick = raft.now
        if not raft.leader or raft.lead_transferee:
            self._busy_at_tick = raft.now
        if raft.now - self._busy_at_tick < IDLE_AFTER_TICKS or raft.now - self._log_changed_at_tick < SETTLE_TICKS:
            return 1
        return self.ticks_until_due()

    def ticks_until_due(self, elapsed_ticks: int = 0) -> int:
        """Return the total number of ticks that an idle node may sleep, including the `elapsed_ticks` already slept."""
        raft = self._raft
        config = self._raft.config
        ticks_max = elapsed_ticks + SLEEP_TICKS_MAX
        if raft.role is Role.LEADER:
            return min(ticks_max, config.heartbeat_ticks - raft.heartbeat_elapsed)
        # `learned_timeout` is the election timeout, adapted to the observed gaps between heartbeats. It is 0 at first.
        timeout_ticks = raft.learned_timeout.ticks or config.election_ticks
        # Wake up no later than one tick before the election timeout. A large message from the leader can delay
        # heartbeats, but must not cause an election. The follower needs two ticks to detect such a message, because it
        # checks whether more data has arrived between them.
        wake_after_ticks = min(config.heartbeat_ticks + HEARTBEAT_SLACK_TICKS, timeout_ticks - 1)
        return min(ticks_max, wake_after_ticks - raft.election_elapsed)


def _has_only_checkpoints(apply: Apply) -> bool:
    for group in apply.groups:
        for _, kind, _ in group.commands:
            if kind != CommandKind.LEASE_CHECKPOINT:
                return False
    return bool(apply.groups)
