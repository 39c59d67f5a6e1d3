"""Detects members whose data directory differs from the one that the cluster has recorded for them.

A *store* is a data directory with a unique id. The Raft membership records each voter's store. That store is *on
record*, and so is the voter while it uses that store. A replaced disk has a different store id, and a disk that was
rolled back gets a new id when the loss is noticed. A member with such a disk still replicates the log, but its votes
are ignored until it is readmitted; see `raftkv.raft.stores`.

Nodes learn each other's stores from the *greeting*, the handshake that opens every peer stream. A store that is not on
record is reported in log messages, the health service and the member list.

A greeting also states the sender's *feature level*: the newest log entry format it supports. Ours is `FEATURE_LEVEL`.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog

from raftkv.raft.core import Raft
from raftkv.raft.types import NodeId, Store, StoreId
from raftkv.replica.levels import FEATURE_LEVEL, RESTRICTIONS_LEVEL
from raftkv.server.config import NodeConfig
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.peers.greeting import Greeting
from raftkv.server.peers.links import NOT_A_MEMBER_SUFFIX, Peers

# The reasons why a member's votes may be ignored. These strings are shown in the member list.
NOT_ON_RECORD = "store not on record"
NOT_A_MEMBER = "not a member"


class StoreCheck:
    """Tracks the stores of this node and its peers, and whether they are on record."""

    def __init__(
        self,
        config: NodeConfig,
        storage: NodeStorage,
        raft: Raft,
        peers: Peers,
        on_address: Callable[[NodeId, str], None],
    ) -> None:
        """
        Args:
            config: this node's name and address.
            storage: gives this node's store a new id when the store has lost entries.
            raft: provides the recorded stores.
            peers: used to reconnect when this node has a new greeting to send.
            on_address: called with a peer's id and the address that it advertises.
        """
        self._config = config
        self._storage = storage
        self._raft = raft
        self._peers = peers
        self._on_address = on_address
        self._peer_stores: dict[NodeId, Store] = {}  # the store in each peer's last greeting
        self._peer_feature_levels: dict[NodeId, int] = {}  # the level in each peer's last greeting
        self._refused_by: set[NodeId] = set()  # peers that have rejected this node as a non-member
        self._conflicting_store_id: StoreId = 0
        """The store id that a peer has recorded for this node, if it differs from this node's actual id; otherwise 0.

        A node with an empty disk has no records of its own, so it depends on a peer to notice the conflict."""
        self.reason = ""
        """The reason why this node's votes and acknowledgements are ignored, or "" if they count."""
        self.on_votes_ignored: Callable[[], object] = lambda: None
        """Called when this node's votes no longer count because its store is not on record."""

    def greeting(self, peer: NodeId) -> Greeting:
        """Return the greeting to send when this node connects to `peer`."""
        raft = self._raft
        recorded_store_id, recorded_last_index = raft.expected_store(peer)
        return Greeting(
            store=raft.store,
            term=raft.term,
            last=raft.log.durable,  # the last log index on disk
            blank=not raft.conf.members(),  # true if this node has not received any membership yet
            recorded_store_id=recorded_store_id,  # the store id that this node has on record for the peer
            recorded_last_index=recorded_last_index,  # the index that the peer's log is known to have reached
            address=self._config.advertise_peer,
        )

    def on_greeted(self, sender: NodeId, greeting: Greeting) -> str:
        """Process the greeting of a new stream from `sender`. Return a reason to reject the stream, or "" to accept."""
        raft = self._raft
        self._peer_feature_levels[sender] = greeting.level
        # *Restrictions* are users, roles and quotas. Once a cluster has had any of them, every node needs at least
        # the feature level `RESTRICTIONS_LEVEL`.
        if greeting.level < RESTRICTIONS_LEVEL and self._storage.machine.has_had_restrictions:
            return (
                "this cluster has users, roles or quotas, which this node's version would ignore: start the node with "
                "the same version as the other members"
            )
        # `version` is the sender's raftkv release. It is empty for old releases, which do not record stores.
        if not greeting.version:
            if raft.store_records:
                return (
                    "this cluster records its members' stores, which this node's version does not support: "
                    "start the node with the same version as the other members"
                )
            return ""
        self._peer_stores[sender] = greeting.store
        self._refused_by.discard(sender)
        # A store is *lost* if it lacks log entries that its node has acknowledged.
        lost_store_count = len(raft.lost_stores)
        raft.peer_connected(sender, greeting.store, greeting.term, greeting.last, blank=greeting.blank)
        if len(raft.lost_stores) > lost_store_count:
            # The sender's store has lost entries. Reconnect, so that the sender learns this from a new greeting.
            self._peers.redial(sender)
        self._on_address(sender, greeting.address)
        # The sender has recorded a store id for this node, and an index that the store's log must reach. If this
        # node has the same store but a shorter log, then this node has lost entries.
        if greeting.recorded_store_id == raft.store.id and greeting.recorded_last_index > raft.log.durable:
            self._renew_store(sender)
        elif greeting.recorded_store_id and not raft.store_records:  # only the sender has a record
            self._conflicting_store_id = (
                greeting.recorded_store_id if greeting.recorded_store_id != raft.store.id else 0
            )
            raft.is_disk_replaced = self._conflicting_store_id != 0  # such a node must not form a new cluster
        self.update()
        return ""

    def on_refused(self, peer: NodeId, reason: str) -> None:
        """Record that `peer` has rejected this node's stream."""
        if reason.endswith(NOT_A_MEMBER_SUFFIX):  # the peer does not know this node as a member
            self._refused_by.add(peer)
            self.update()

    def _renew_store(self, sender: NodeId) -> None:
        """Give this node's store a new id, because `sender` reports the store as lost."""
        raft = self._raft
        # The field `has` is the last log index on this node's disk.
        structlog.get_logger().error("store_lost", peer=f"{sender:x}", has=raft.log.durable)
        raft.adopt_store(self._storage.renew_store())
        self._peers.redial()  # reconnect to all peers, so that they learn the new id

    @property
    def feature_level(self) -> int:
        """The highest feature level that all members are known to support."""
        peer_ids = set(self._raft.conf.members()) - {self._raft.node_id}
        return min([FEATURE_LEVEL, *(self._peer_feature_levels.get(member, 0) for member in peer_ids)])

    def has_started(self, member: NodeId) -> bool:
        """Return whether the member has been started, as far as this node knows."""
        return member in self._peer_stores or member == self._raft.node_id

    def reason_votes_ignored(self, member: NodeId) -> str:
        """Return the reason why a member's votes and acknowledgements are ignored, or "" if they count."""
        raft = self._raft
        if member == raft.node_id:
            return self.reason
        record, store = raft.store_records.get(member), self._peer_stores.get(member)
        if record is None or store is None:
            return ""
        return NOT_ON_RECORD if record.store != store.id or store.id in raft.lost_stores else ""

    def update(self) -> None:
        """Recompute whether this node's votes count, and log any change."""
        raft = self._raft
        if raft.store_records:
            self._conflicting_store_id = 0
            # A *reunion* is the recovery mode after a whole cluster was copied to new disks. During a reunion, votes
            # count even from stores that are not on record.
            votes_are_ignored = raft.conf.is_voter(raft.node_id) and not raft.on_record and not raft.reunion
        else:
            votes_are_ignored = self._conflicting_store_id != 0
        # A peer that rejects this node's stream may merely be lagging, and not know about this node yet. So this node
        # considers itself removed only if no leader is in contact with it either.
        is_removed = bool(self._refused_by) and not raft.leader
        reason = NOT_A_MEMBER if is_removed else NOT_ON_RECORD if votes_are_ignored else ""
        if reason == self.reason:
            return
        self.reason = reason
        log = structlog.get_logger()
        if reason == NOT_A_MEMBER:
            log.error(
                "not_a_member",
                detail="the other nodes report that this node was removed from the cluster or was never added",
                way_out="stop the node; to reuse the machine, empty the data directory and restart with --join",
            )
        elif reason:
            log.error(
                "store_not_on_record",
                detail="the data directory is not the one on record for this member: it is new, a copy, or has been "
                "rolled back. The node still replicates the log, but its votes and acknowledgements do not count",
                way_out=f"run `raftkv member replace {self._config.name}`, or start the node with --rejoin",
            )
            self.on_votes_ignored()
        else:
            log.info("store_on_record")
