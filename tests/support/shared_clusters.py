"""The clusters behind `raftkv_cluster`, of which every process of `-n` has its own.

An idle cluster takes about 3 % of a processor, so half a minute of it costs as much as forking a new one.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from typing import TYPE_CHECKING

from raftkv.testing.plugin import _running_cluster

if TYPE_CHECKING:
    from raftkv.local import LocalCluster

IDLE_S = 30.0


@dataclasses.dataclass(slots=True)
class _Running:
    cluster: LocalCluster
    stack: contextlib.ExitStack
    idle_since: float | None = None  # None during a test that uses it


class SharedClusters:
    """One cluster with patient timings and one for tests of failover. Each runs only while tests keep asking for it."""

    def __init__(self, idle_s: float) -> None:
        self._idle_s = idle_s
        self._running: dict[bool, _Running] = {}

    def get(self, is_for_failover: bool, nodes: int) -> LocalCluster:
        """Return the cluster of this kind, and start it if it does not run."""
        if is_for_failover not in self._running:
            stack = contextlib.ExitStack()
            self._running[is_for_failover] = _Running(stack.enter_context(_running_cluster(nodes=nodes)), stack)
        self._running[is_for_failover].idle_since = None
        return self._running[is_for_failover].cluster

    def end_test(self) -> None:
        """Stop each cluster that no test has used for `idle_s` seconds."""
        now = time.monotonic()
        for kind, running in list(self._running.items()):
            if running.idle_since is None:
                running.idle_since = now
            elif now - running.idle_since >= self._idle_s:
                self._running.pop(kind).stack.close()

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            while self._running:
                stack.push(self._running.popitem()[1].stack)
