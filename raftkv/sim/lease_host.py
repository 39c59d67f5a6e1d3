"""The adapter between `LeaseManager` and a simulated node. `raftkv.server.runtime.lease_host` is its real counterpart.

A `Driver` needs a `LeaseManager`, but the clients of this simulator have no leases or sessions. Leases and sessions are
simulated with the real clients, in tests/soak/services of the source tree.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raftkv.raft.types import NodeId
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.replica.proposals import PendingCommand
from raftkv.sim.clock import UNITS_PER_TICK
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result

if TYPE_CHECKING:
    from raftkv.sim.node import SimNode

ResultCallback = Callable[[Result | None], None]


class InternalCall:
    """A proposal issued by the node itself rather than by a client."""

    __slots__ = ("callback",)

    def __init__(self, callback: ResultCallback) -> None:
        # The callback is None once `complete` has been called.
        self.callback: ResultCallback | None = callback

    def complete(self, result: Result | None) -> None:
        """Invoke the callback with `result` (None if the outcome is unknown), unless it was already invoked."""
        callback, self.callback = self.callback, None
        if callback is not None:
            callback(result)


class SimLeaseHost:
    """Implements `LeaseHost` for a simulated node. Each start of the node creates a new object."""

    TIMEOUT_TICKS = 200
    """The timeout for the proposals that the node itself issues. Real nodes also time these proposals out."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        # The node's `start_count` increases with each start, so this saved value reveals a later restart.
        self._start_count = node.start_count

    @property
    def node_id(self) -> NodeId:
        return self._node.id

    @property
    def machine(self) -> StateMachine:
        return self._node.machine

    @property
    def leader(self) -> NodeId:
        return self._node.raft.leader

    @property
    def term(self) -> int:
        return self._node.raft.term

    @property
    def cloned_election(self) -> bool:
        return self._node.raft.cloned_election

    def send(self, peer: NodeId, message: LeaseRequest | LeaseReply) -> None:
        raise AssertionError("no client has asked about a lease")

    def submit_as_leader(self, kind: CommandKind, payload: bytes, then: ResultCallback) -> None:
        """Propose a command, and call `then` with its result.

        The command is valid only during this node's current term as leader, so it is never forwarded.
        """
        call = InternalCall(then)
        # `replica` wraps Raft, and tracks the node's pending proposals and reads.
        self._set_timeout(call, self._node.replica.propose(kind, payload, call, leader_only=True))

    def read_barrier(self, then: Callable[[], None]) -> None:
        raise AssertionError("no client has asked about a lease")

    def resolve(self, waiter: object, time_left: LeaseTimeLeft) -> None:
        raise AssertionError("no client has asked about a lease")

    def _set_timeout(self, call: InternalCall, pending: PendingCommand) -> None:
        """Complete `call` with an unknown outcome if it is still pending after `TIMEOUT_TICKS`."""
        node = self._node

        def on_timeout() -> None:
            if node.start_count == self._start_count and call.callback is not None:
                # If the abandoned command is still queued, the replica will not send it.
                node.replica.abandon(pending)
                call.complete(None)

        node.after(self.TIMEOUT_TICKS * UNITS_PER_TICK, on_timeout)
