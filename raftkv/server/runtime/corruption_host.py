"""Adapts a node's Raft state, peers and data directory for `CorruptionCheck`, which detects diverged replicas.

The check compares the hashes of the nodes' states at one log index. A `Finding` is the result of one comparison. A
node whose hash differs from the majority's is sent a `StateHashVerdict`.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable

import structlog

from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv.raft.core import Raft
from raftkv.raft.types import NodeId
from raftkv.replica.corruption_check import Finding, StateHashReply, StateHashRequest, StateHashVerdict
from raftkv.replica.corruption_view import RaftView
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.peers.links import Peers
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result


class NodeCorruptionHost(RaftView):
    """Implements `CorruptionCheckHost`, the check's interface to its node, for a real (not simulated) node."""

    def __init__(
        self,
        storage: NodeStorage,
        raft: Raft,
        peers: Peers,
        submit_as_leader: Callable[[CommandKind, bytes], Future[Result]],
        notify_proposal: Callable[[], None],
        on_corrupt_state: Callable[[bool], None],
    ) -> None:
        """
        Args:
            storage: the state that is checked.
            raft: the source of the current role and membership.
            peers: sends messages to the other nodes.
            submit_as_leader: proposes a command that is valid only during this node's current term as leader.
            notify_proposal: notifies the node that `raft` has a new proposal to process.
            on_corrupt_state: called when this node's state turns out to be corrupt. The argument says whether the next
                start will rebuild the data directory.
        """
        super().__init__(raft)
        self._storage = storage
        self._peers = peers
        self._submit_as_leader = submit_as_leader
        self._notify_proposal = notify_proposal
        self._on_corrupt_state = on_corrupt_state

    @property
    def machine(self) -> StateMachine:
        return self._storage.machine

    def send(self, peer: NodeId, message: StateHashRequest | StateHashReply | StateHashVerdict) -> None:
        self._peers.send(peer, message)

    def propose_alarm(self, request: AlarmRequest) -> None:
        future = self._submit_as_leader(CommandKind.ALARM, request.SerializeToString())
        # A failed proposal is retried by a later check. Retrieve the exception so that asyncio does not log it.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())

    def on_readmitted(self, member: NodeId) -> None:
        structlog.get_logger().info("member_taken_in_again", peer=f"{member:x}")
        self._notify_proposal()

    def on_no_majority(self, finding: Finding) -> None:
        """Log that the replicas differ and no hash has a majority."""
        structlog.get_logger().error(
            "replicas_disagree",
            index=finding.index,
            hashes={f"{node:x}": f"{state_hash:x}" for node, state_hash in finding.hashes.items()},
            detail="no majority of voters agrees on the state, so the correct state is unknown; nothing was changed",
            way_out="start the members that are down; if all are up, compare them with `etcdctl endpoint hashkv` and "
            "run `raftkv recover` on the correct one, or `raftkv snapshot restore` on a backup",
        )

    def on_corrupt_state(self, verdict: StateHashVerdict) -> None:
        """Log that this node's state is corrupt and, if that is safe, mark its data directory to be rebuilt."""
        storage, raft = self._storage, self._raft
        # `verdict.hash` is the majority's state hash at the log index `verdict.index`.
        local_hash = storage.machine.hashes.at(verdict.index) or 0
        can_rebuild = self.can_rebuild()
        structlog.get_logger().error(
            "replica_differs",
            index=verdict.index,
            own=f"{local_hash:x}",
            right=f"{verdict.hash:x}",
            detail="this node's state differs from the majority's; the node will not serve clients"
            + (" until it has received a fresh copy of the state" if can_rebuild else ""),
        )
        if can_rebuild:
            storage.mark_to_set_aside(
                {
                    "term": verdict.term,
                    "index": verdict.index,
                    "own": f"{local_hash:x}",
                    "right": f"{verdict.hash:x}",  # the correct hash
                    **storage.describe_membership(raft.conf),
                }
            )
        self._on_corrupt_state(can_rebuild)
