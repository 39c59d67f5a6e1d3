"""Clients that send concurrent reads and writes to all nodes. They use only a few keys, so the operations conflict.

A *tick* is normally a tenth of the election timeout. The scheduler counts in smaller units, `UNITS_PER_TICK` per tick.
As in etcd, a key's *version* counts the puts since the key was created. It is 0 if the key does not exist.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from raftkv.sim.clock import UNITS_PER_TICK
from raftkv.sim.history import OperationKind, Outcome, SimOperation, StoredItem

if TYPE_CHECKING:
    from raftkv.sim.cluster import SimCluster


# SWAP is a compare-and-swap on a key's version. SCAN reads all keys.
_KINDS = (OperationKind.PUT, OperationKind.DELETE, OperationKind.SWAP, OperationKind.READ, OperationKind.SCAN)


class Workload:
    """Sends random operations to random nodes, and times out each operation at its deadline.

    Args:
        interval_ticks: average time between two bursts of operations.
        keys: number of keys that the operations use.
    """

    def __init__(self, cluster: SimCluster, random: Random, interval_ticks: float, keys: int) -> None:
        self._cluster = cluster
        self._random = random
        self._interval_ticks = interval_ticks
        self._keys = [b"k%d" % number for number in range(keys)]
        # The version of each key, as last seen by a READ or SWAP operation.
        self._versions: dict[bytes, int] = {}
        self._next_id = 1
        self._active = False
        # The maximum number of operations that begin at the same moment.
        self._burst_max = random.choice((1, 4, 20))
        # The average time for which a client waits for a response.
        self._deadline_ticks = random.choice((20, 60, 400))

    def start(self) -> None:
        """Begin to send operations."""
        self._active = True
        self._schedule_next()

    def stop(self) -> None:
        """Stop sending operations. In-flight operations continue."""
        self._active = False

    def _schedule_next(self) -> None:
        delay = int(self._random.expovariate(1 / (self._interval_ticks * UNITS_PER_TICK)))
        self._cluster.scheduler.after(delay, self._send_burst)

    def _send_burst(self) -> None:
        if not self._active:
            return
        nodes = sorted(self._cluster.nodes)
        for _ in range(self._random.randint(1, self._burst_max)):
            self.send_operation(self._random.choice(nodes), self._draw_operation(), self._deadline_ticks)
        self._schedule_next()

    def _draw_operation(self) -> SimOperation:
        kind = self._random.choices(_KINDS, weights=(5, 1, 3, 3, 1))[0]
        return self.new_operation(kind, self._random.choice(self._keys))

    def new_operation(self, kind: OperationKind, key: bytes) -> SimOperation:
        """Create an operation. Each write has a unique value, so that a read's result identifies the write."""
        operation = SimOperation(self._next_id, kind, key)
        self._next_id += 1
        if kind in (OperationKind.PUT, OperationKind.SWAP):
            # The padding makes some values larger than others.
            padding = b"." * self._random.choice((0, 0, 0, 50))
            operation.value = b"v%d" % operation.id + padding
        if kind is OperationKind.PUT:
            operation.wants_previous = self._random.random() < 0.5  # like etcd's `prev_kv`
        if kind is OperationKind.SWAP:
            operation.expected_version = self._versions.get(key, 0)
        return operation

    def send_operation(self, node_id: int, operation: SimOperation, deadline_ticks: float) -> bool:
        """Send an operation to a node. Returns False, and sends nothing, if the node is down."""
        node = self._cluster.nodes[node_id]
        if not node.up:
            return False
        operation.node = node_id
        # Add the operation to the history that is checked for linearizability.
        self._cluster.record_call(operation)
        start_count = node.start_count  # for detecting a restart

        def deliver_to_node() -> None:
            # A node that was paused may get here after the operation has timed out. It then ignores the operation.
            if operation.outcome is Outcome.PENDING:
                node.receive_operation(operation)

        def on_deadline() -> None:
            if operation.outcome is not Outcome.PENDING:
                return
            if (
                node.start_count == start_count
                and node.up
                and not node.paused
                and operation in node.unanswered_operations
            ):
                # Run the node's pending I/O (a *turn*) right after the timeout, instead of scheduling it for later.
                node.post_event(lambda: node.time_out(operation), run_turn_now=True)
            else:
                # The node cannot answer, and may have executed the operation before it stopped.
                self._cluster.deliver_outcome(operation, Outcome.UNKNOWN, answer=None)

        # The node calls `deliver_to_node` at once or, if the node is paused, when it resumes.
        node.post_event(deliver_to_node)
        jitter = 0.5 + self._random.random()
        self._cluster.scheduler.after(int(deadline_ticks * UNITS_PER_TICK * jitter), on_deadline)
        return True

    def remember_version(self, operation: SimOperation) -> None:
        """Remember the key version in an answer, for use in later compare-and-swap operations on that key."""
        if operation.answer is None or operation.kind not in (OperationKind.READ, OperationKind.SWAP):
            return
        result = operation.answer.result
        if result is True:  # the compare-and-swap succeeded
            self._versions[operation.key] = operation.expected_version + 1
        else:
            self._versions[operation.key] = result.version if isinstance(result, StoredItem) else 0
