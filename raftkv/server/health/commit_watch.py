"""Notices a leader that commits nothing.

Followers that cannot store entries still answer heartbeats. So their leader stays, and its reads succeed.
"""

from __future__ import annotations

from raftkv.raft.types import Index
from raftkv.server.health.read_probe import stall_timeout_s
from raftkv.server.settings.config import NodeConfig


class CommitWatch:
    """Measures how long the commit index has stood still. Any progress is enough, however long the backlog."""

    def __init__(self, config: NodeConfig) -> None:
        # A write may have to wait for the commit before its own, so at this pace it would time out.
        self._timeout_s = max(stall_timeout_s(config), config.request_timeout_s / 2)
        self._awaited: Index = 0
        self._stalled_s = 0.0

    def update(self, awaited: Index, passed_s: float) -> None:
        """Record a leader's first uncommitted index, or 0, after the node has run for another `passed_s`."""
        self._stalled_s = self._stalled_s + passed_s if awaited and awaited == self._awaited else 0.0
        self._awaited = awaited

    @property
    def is_stalled(self) -> bool:
        """Whether writes have stopped."""
        return self._stalled_s >= self._timeout_s
