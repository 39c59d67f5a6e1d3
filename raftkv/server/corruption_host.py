"""Adapts a node's Raft state, peers and data directory for `CorruptionCheck`, which detects diverged replicas.

The check compares the hashes of the nodes' states at one log index. A `Finding` is the result of one comparison. A
node whose hash differs from the majority's is sent a `StateHashVerdict`.

A *store* is a data directory with a unique id. The Raft membership records the store of each voter, and a voter is *on
record* while it still uses that store.
"""

from __future__ import annotations

import contextlib
from asyncio import Future
from collections.abc import Callable, Collection

import structlog

from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv.raft.core import Raft
from raftkv.raft.errors import RaftRefused
from raftkv.raft.types import ConfChange, ConfChangeKind, NodeId, Role
from raftkv.server.corruption_check import Finding, StateHashReply, StateHashRequest, StateHashVerdict
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.peers.links import Peers
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result
from raftkv.storage.set_aside import mark as mark_for_rebuild


class NodeCorruptionHost:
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
        self._storage = storage
        self._raft = raft
        self._peers = peers
        self._submit_as_leader = submit_as_leader
        self._notify_proposal = notify_proposal
        self._on_corrupt_state = on_corrupt_state
        self.node_id = raft.node_id

    @property
    def machine(self) -> StateMachine:
        return self._storage.machine

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader and the cluster has finished bootstrapping."""
        # `conf.founders` lists the initial members while a new cluster is bootstrapping, and is empty afterwards.
        return self._raft.role is Role.LEADER and not self._raft.conf.founders

    def members(self) -> Collection[NodeId]:
        return self._raft.conf.members()

    def voters(self) -> Collection[NodeId]:
        return self._raft.conf.voters

    def joining_learners(self) -> Collection[NodeId]:
        """Return the learners that are promoted once they have caught up."""
        return self._raft.conf.joining

    def voters_on_record(self) -> Collection[NodeId]:
        """Return the voters that still use their recorded store."""
        raft = self._raft
        return [
            voter
            for voter in raft.conf.voters
            if (raft.on_record if voter == self.node_id else voter in raft.progress and raft.progress[voter].on_record)
        ]

    def has_store_records(self) -> bool:
        """Return whether the membership records stores. Older versions created clusters without these records."""
        return bool(self._raft.store_records)

    def active_members(self) -> Collection[NodeId]:
        """Return this node and the peers that have been active within the last election timeout."""
        raft = self._raft
        active_peers = [
            peer
            for peer, progress in raft.progress.items()
            if raft.now - progress.last_reply_tick < raft.config.election_ticks  # `now` is the current tick
        ]
        return [self.node_id, *active_peers]

    def send(self, peer: NodeId, message: StateHashRequest | StateHashReply | StateHashVerdict) -> None:
        self._peers.send(peer, message)

    def propose_alarm(self, request: AlarmRequest) -> None:
        future = self._submit_as_leader(CommandKind.ALARM, request.SerializeToString())
        # A failed proposal is retried by a later check. Retrieve the exception so that asyncio does not log it.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())

    def readmit(self, member: NodeId) -> None:
        """Make `member`, a voter whose store has changed, a learner. It is promoted again once it has caught up."""
        with contextlib.suppress(RaftRefused):  # a later check retries
            # JOIN makes the member a learner that the leader promotes automatically.
            self._raft.propose_conf_change(ConfChange(((ConfChangeKind.JOIN, member),)))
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
        # A rebuild restarts this node with an empty store, so the node forgets its vote and could vote twice in a term.
        # That is safe if the membership records the voters' stores, because the cluster then ignores votes from the new
        # store. Without such records, or as a learner, this node keeps its data until an operator intervenes.
        can_rebuild = bool(raft.store_records) and raft.conf.is_voter(self.node_id)
        structlog.get_logger().error(
            "replica_differs",
            index=verdict.index,
            own=f"{local_hash:x}",
            right=f"{verdict.hash:x}",
            detail="this node's state differs from the majority's; the node will not serve clients"
            + (" until it has received a fresh copy of the state" if can_rebuild else ""),
        )
        if can_rebuild:
            # Write a marker file. At the next start, the marker makes the node move its data to another directory. The
            # node then rejoins the cluster with the cluster id, node id and members that are stored in the marker.
            mark_for_rebuild(
                storage.directory,
                {
                    "term": verdict.term,
                    "index": verdict.index,
                    "own": f"{local_hash:x}",
                    "right": f"{verdict.hash:x}",  # the correct hash
                    "cluster": f"{storage.identity.cluster_id:x}",
                    "node": f"{self.node_id:x}",
                    "members": self._describe_members(),
                },
            )
        self._on_corrupt_state(can_rebuild)

    def _describe_members(self) -> dict[str, list[str]]:
        """Return {hex member id: [name, peer address]} for all members whose address is known."""
        storage = self._storage
        addresses_by_node = storage.peer_addresses(self._raft.conf)
        return {
            f"{node:x}": [storage.name_of(node), addresses[0]]
            for node, addresses in addresses_by_node.items()
            if addresses
        }
