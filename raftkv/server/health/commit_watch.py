"""Detects that this node leads but cannot commit entries.

Followers that cannot store entries still respond to heartbeats. Their leader therefore keeps its leadership and its
reads succeed, so those checks do not reveal the problem.
"""

from __future__ import annotations

from raftkv.raft.types import Index
from raftkv.server.health.read_probe import stall_timeout_s
from raftkv.server.settings.config import NodeConfig


class CommitWatch:
    """Measures for how long the leader's commit index has not advanced although entries are waiting.

    Any commit resets the measurement, however many entries are still uncommitted.
    """

    def __init__(self, config: NodeConfig) -> None:
        # A write may have to wait for an earlier commit and then for its own. So writes would time out if each commit
        # took half of the request timeout.
        self._timeout_s = max(stall_timeout_s(config), config.request_timeout_s / 2)
        self._awaited: Index = 0
        self._stalled_s = 0.0

    def update(self, awaited: Index, passed_s: float) -> None:
        """Add `passed_s` to the duration of the stall if `awaited` is unchanged, and otherwise reset that duration.

        Args:
            awaited: the first uncommitted index, or 0 if this node is not a leader that is waiting for a commit.
            passed_s: how long the process has run since the previous call.
        """
        self._stalled_s = self._stalled_s + passed_s if awaited and awaited == self._awaited else 0.0
        self._awaited = awaited

    @property
    def is_stalled(self) -> bool:
        """Whether the commit index has stood still for so long that the node should report "cannot commit"."""
        return self._stalled_s >= self._timeout_s
