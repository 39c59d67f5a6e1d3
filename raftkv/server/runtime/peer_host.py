"""`PeerHost`: keeps a node's streams to its peers in step with the membership, and reacts when they open or end."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftkv.raft.types import ConfState, NodeId
from raftkv.replica.admission.gate import Caller
from raftkv.replica.admission.greeting import Greeting, Refusal
from raftkv.rpc.connection import Dial
from raftkv.server.health.leader_probe import LeaderProbe
from raftkv.server.peers.codec import PeerMessage
from raftkv.server.peers.incoming import IncomingStreams
from raftkv.server.peers.links import Peers
from raftkv.server.settings.config import has_port

if TYPE_CHECKING:
    from raftkv.server.runtime.runtime import Runtime


class PeerHost:
    """Implements `PeerHandler` and `IncomingHandler`."""

    def __init__(self, node: Runtime, dial: Dial) -> None:
        self._node = node
        self._raft = node.replica.raft
        self.incoming = IncomingStreams()
        self.peers = Peers(node.node_id, node.replica.incarnation, self, dial)
        # Detects that the leader's process has exited, so that an election need not wait for the timeout.
        self.leader_probe = LeaderProbe(
            self._raft, self.peers, self.incoming, node.spawn, lambda: node.stopping, node.on_gone
        )

    def on_messages(self, caller: Caller, messages: list[PeerMessage]) -> None:
        """Pass a peer's messages to the next turn."""
        self._node.on_messages(caller, messages)

    def name_of(self, peer: NodeId) -> str:
        """Return the name of a member, or "" if it is unknown."""
        return self._node.storage.name_of(peer)

    def greeting(self, peer: NodeId, *, with_snapshot: bool) -> Greeting:
        """Return the handshake metadata that this node sends when it opens a stream to `peer`."""
        return self._node.gate.greeting(peer, with_snapshot=with_snapshot)

    def on_greeted(self, caller: Caller | None) -> None:
        """React to a greeting. An admitted `caller` may be a new member that this node does not know yet."""
        if caller is not None and has_port(address := caller.greeting.address):
            if not self.peers.has_link(caller.node) or caller.node not in self._raft.conf.members():
                self.update_links(self._raft.conf)
            if self.peers.has_link(caller.node):
                self.peers.prefer(caller.node, address)
        self._node.health.update()
        self._node.schedule_turn()

    def on_refused(self, peer: NodeId, refusal: Refusal) -> None:
        """Handle a peer's rejection of this node's stream."""
        self._node.gate.refused_by(peer, refusal)
        self.on_greeted(None)

    def on_connected(self, peer: NodeId) -> None:
        """Handle a newly opened stream to a peer."""
        self._node.gate.accepted_by(peer)
        self._node.replica.connected(peer)
        self._node.leases.connected(peer)
        self._node.corruption_check.connected()
        self._node.schedule_turn()

    def on_stream_lost(self, peer: NodeId) -> None:
        """Handle a broken stream to or from a peer, which may mean that the peer has crashed."""
        self._node.replica.disconnected(peer)
        self.leader_probe.probe_if_leader(peer)
        if peer not in self._raft.conf.members() and not self._node.stopping:
            self.update_links(self._raft.conf)
        self._node.schedule_turn()

    def update_links(self, conf: ConfState) -> None:
        """Maintain a stream to each member of `conf`, and to each other peer that has an admitted stream open."""
        callers: dict[NodeId, Sequence[str]] = {
            caller.node: (caller.greeting.address,)
            for caller in self._node.gate.callers
            if has_port(caller.greeting.address)
        }
        members = {node: addresses for node, addresses in self._node.storage.peer_addresses(conf).items() if addresses}
        self.peers.update(self._node.spawn, callers | members)
