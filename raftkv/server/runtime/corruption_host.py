"""Adapts a node's Raft state, peers and data directory for `CorruptionCheck`, which detects diverged replicas."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable

import structlog

from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv.raft.core import Raft
from raftkv.raft.types import NodeId
from raftkv.replica.comparison import Finding
from raftkv.replica.corruption_check import CheckMessage, Sentence, StateHashVerdict
from raftkv.replica.corruption_view import RaftView
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.scrubber import Scrubber
from raftkv.server.peers.links import Peers
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result


class NodeCorruptionHost(RaftView):
    """Implements `CorruptionCheckHost`, the check's interface to its node, for a real (not simulated) node."""

    def __init__(
        self,
        *,
        storage: NodeStorage,
        raft: Raft,
        peers: Peers,
        scrubber: Scrubber,
        submit_as_leader: Callable[[CommandKind, bytes], Future[Result]],
        notify_proposal: Callable[[], None],
        on_corrupt_state: Callable[[bool], None],
    ) -> None:
        """
        Args:
            storage: the state that is checked.
            raft: the source of the current role and membership.
            peers: sends messages to the other nodes.
            scrubber: runs the scrub, which is the background check of all stored data.
            submit_as_leader: proposes a command that is valid only during this node's current term as leader.
            notify_proposal: notifies the node that `raft` has a new proposal to process.
            on_corrupt_state: called when this node's state turns out to be corrupt. The argument says whether the next
                start will rebuild the data directory.
        """
        super().__init__(raft)
        self._storage = storage
        self._peers = peers
        self.run_scrub = scrubber.start
        self._submit_as_leader = submit_as_leader
        self._notify_proposal = notify_proposal
        self._on_corrupt_state = on_corrupt_state

    @property
    def machine(self) -> StateMachine:
        return self._storage.machine

    def send(self, peer: NodeId, message: CheckMessage) -> None:
        self._peers.send(peer, message)

    def propose_alarm(self, request: AlarmRequest) -> None:
        future = self._submit_as_leader(CommandKind.ALARM, request.SerializeToString())
        # A failed proposal is retried by a later check. Retrieve the exception so that asyncio does not log it.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())

    def on_readmitted(self, member: NodeId) -> None:
        structlog.get_logger().info("member_taken_in_again", peer=f"{member:x}")
        self._notify_proposal()

    def on_no_majority(self, finding: Finding) -> None:
        """Log that the replicas differ, and that no majority agrees on the correct state."""
        structlog.get_logger().error(
            "replicas_disagree",
            index=finding.index,
            hashes={f"{node:x}": f"{state_hash:x}" for node, state_hash in finding.hashes.items()},
            scrubs={
                f"{node:x}": "unsound" if report.is_unsound else f"{report.digest.hex()} at {report.index}"
                for node, report in finding.reports.items()
                if report.index
            },
            detail="no majority of voters agrees on the state, so the correct state is unknown; nothing was changed",
            way_out="start the members that are down; if all are up, compare them with `raftkv doctor` and "
            "run `raftkv recover` on the correct one, or `raftkv snapshot restore` on a backup",
        )

    def on_corrupt_state(self, verdict: StateHashVerdict) -> None:
        """Log that this node's state is corrupt and, if that is safe, mark its data directory to be rebuilt."""
        storage = self._storage
        raft = self._raft
        # `verdict.hash` is the majority's state hash at the log index `verdict.index`.
        local_hash = storage.machine.hashes.at(verdict.index) or 0
        can_rebuild = self.can_rebuild() and verdict.sentence is Sentence.REPAIR
        structlog.get_logger().error(
            "replica_differs",
            index=verdict.index,
            own=f"{local_hash:x}",
            right=f"{verdict.hash:x}",
            reason=storage.machine.soundness.damage
            or f"its {'stored data differs' if local_hash == verdict.hash else 'changes differ'} from the majority's",
            detail="this node's state is wrong, so the node will not serve clients; "
            + ("it now fetches a fresh copy" if can_rebuild else "it keeps its data until it can be repaired"),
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
