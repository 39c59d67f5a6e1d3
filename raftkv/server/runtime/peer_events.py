"""`PeerEvents`: keeps a node's streams to its peers in step with the membership, and reacts when they open or end."""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.raft import election
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import ConfState, NodeId
from raftkv.replica.admission.check import AdmissionCheck, PeerCaller
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal
from raftkv.replica.corruption_check import CorruptionCheck
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.replica import Replica
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.health.leader_probe import LeaderProbe
from raftkv.server.peers.links import Peers
from raftkv.server.runtime.health import NodeHealth
from raftkv.server.settings.config import has_port
from raftkv.server.tasks import Tasks, TurnScheduler


class PeerEvents:
    """Handles the events of the streams to and from peers. It implements `PeerHandler` and `IncomingHandler`."""

    def __init__(
        self,
        *,
        storage: NodeStorage,
        replica: Replica,
        peers: Peers,
        admission_check: AdmissionCheck,
        leases: LeaseManager,
        corruption_check: CorruptionCheck,
        leader_probe: LeaderProbe,
        health: NodeHealth,
        turn_scheduler: TurnScheduler,
        tasks: Tasks,
    ) -> None:
        self._storage = storage
        self._replica = replica
        self._raft = replica.raft
        self._peers = peers
        self._admission_check = admission_check
        self._leases = leases
        self._corruption_check = corruption_check
        self._leader_probe = leader_probe
        self._health = health
        self._turn_scheduler = turn_scheduler
        self._tasks = tasks

    def name_of(self, peer: NodeId) -> str:
        """Return the name of a member, or "" if it is unknown."""
        return self._storage.name_of(peer)

    def greeting(self, peer: NodeId, *, with_snapshot: bool) -> Greeting:
        """Return the handshake metadata that this node sends when it opens a stream to `peer`."""
        return self._admission_check.greeting(peer, with_snapshot=with_snapshot)

    def on_greeted(self, caller: PeerCaller | None) -> None:
        """Update the links to peers and the health status after a handshake with a peer.

        `caller` is the peer if it was admitted. It may be a new member that this node does not know yet.
        """
        if caller is not None and has_port(address := caller.greeting.address):
            if not self._peers.has_link(caller.node) or caller.node not in self._raft.conf.members():
                self.update_links(self._raft.conf)
            if self._peers.has_link(caller.node):
                self._peers.prefer(caller.node, address)
        self._health.update()
        self._turn_scheduler.schedule()

    def on_refused(self, peer: NodeId, refusal: GreetingRefusal) -> None:
        """Handle a peer's rejection of this node's stream."""
        self._admission_check.refused_by(peer, refusal)
        self.on_greeted(None)

    def on_connected(self, peer: NodeId) -> None:
        """Handle a newly opened stream to a peer."""
        self._admission_check.accepted_by(peer)
        self._replica.connected(peer)
        self._leases.connected(peer)
        self._corruption_check.connected()
        self._turn_scheduler.schedule()

    def on_stream_lost(self, peer: NodeId) -> None:
        """Handle a broken stream to or from a peer, which may mean that the peer has crashed."""
        self._replica.disconnected(peer)
        self._leader_probe.probe_if_leader(peer)
        if peer not in self._raft.conf.members() and not self._tasks.stopping:
            self.update_links(self._raft.conf)
        self._turn_scheduler.schedule()

    def on_raft_event(self, event: RaftEvent) -> None:
        """Ping all peers if Raft has lost its quorum or its election timeout has expired.

        The peers may be silent only because a firewall has silently dropped the connections.
        """
        if event.kind == "quorum_lost" or (event.kind == "pre_campaign" and event.detail == election.TIMEOUT):
            for link in self._peers.links():
                link.check_alive()

    def update_links(self, conf: ConfState) -> None:
        """Maintain a stream to each member of `conf`, and to each non-member that has an accepted stream open."""
        callers: dict[NodeId, Sequence[str]] = {
            caller.node: (caller.greeting.address,)
            for caller in self._admission_check.callers
            if has_port(caller.greeting.address)
        }
        members = {node: addresses for node, addresses in self._storage.peer_addresses(conf).items() if addresses}
        self._peers.update(self._tasks.spawn, callers | members)
        self._storage.note_peers(members)
