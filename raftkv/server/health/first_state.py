"""Keeps a node that starts without the cluster's state out of service until it has received that state.

Such a node would answer a serializable read with "not found", and would not know that the cluster has users. It has the
state once a linearizable read succeeds: it has then applied everything that was committed before it started.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv.replica.replica import Replica


class FirstState:
    """Tracks whether this node is known to lack the cluster's state."""

    def __init__(self, replica: Replica, applied_index: int, on_received: Callable[[], None]) -> None:
        raft = self._raft = replica.raft
        self._is_known_to_lack = False
        self._received: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if applied_index and raft.node_id in raft.conf.members():
            self._received.set_result(None)
        else:
            self._received.add_done_callback(lambda _: on_received())
            replica.read(self._received)

    def is_lacking(self) -> bool:
        """Return whether the cluster is known to exist already, but this node has not received its state yet."""
        if self._received.done():
            return False
        raft = self._raft
        # While a new cluster is forming, an empty state is correct. The state counts as missing only once there is a
        # sign that the cluster exists already: another node leads, this node is barred from leading, or its membership
        # lists no `founders` (the members that must take part in forming a new cluster).
        if raft.leader != raft.node_id and (raft.leader or raft.is_barred or not raft.conf.founders):
            self._is_known_to_lack = True
        return self._is_known_to_lack
