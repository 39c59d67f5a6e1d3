"""Which stores the members use, and whether the cluster's membership has these stores on record.

A *store* is a data directory with an id of its own. A member whose disk was replaced, or reset to an older copy, has
another store. It follows the cluster without a vote until it is taken in again; see `raftkv.raft.stores`. This module
finds such members, for the log, the health service and the member list.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog

from raftkv.raft.core import Raft
from raftkv.raft.types import NodeId, Store, StoreId
from raftkv.server.config import NodeConfig
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.peers.greeting import LEVEL, RESTRICTIONS_LEVEL, Greeting
from raftkv.server.peers.links import NO_MEMBER, Peers

# Why the votes of a member do not count; also shown in the member list.
NOT_ON_RECORD = "store not on record"
NOT_A_MEMBER = "not a member"


class StoreCheck:
    """What one node knows of its own store and of the other members' stores."""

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
            raft: has the record of stores.
            peers: opens the streams again when this node's greeting has changed.
            on_address: called with the address at which a peer says that it listens.
        """
        self._config = config
        self._storage = storage
        self._raft = raft
        self._peers = peers
        self._on_address = on_address
        self._peer_stores: dict[NodeId, Store] = {}  # the store in each peer's last greeting
        self._levels: dict[NodeId, int] = {}  # the feature level of each peer
        self._refused_by: set[NodeId] = set()  # peers that say this node is no member
        self._other_store: StoreId = 0
        """Used while this node has no record of stores: the other store that a peer has on record for it, or 0."""
        self.reason = ""
        """Why this node's votes and acknowledgements do not count; empty while they do."""
        self.on_uncounted: Callable[[], object] = lambda: None
        """Called when this node's votes no longer count because its store is not on record."""

    def greeting(self, peer: NodeId) -> Greeting:
        """What this node says of itself when it dials `peer`."""
        raft = self._raft
        recorded, recorded_last = raft.expected_store(peer)
        return Greeting(
            store=raft.store,
            term=raft.term,
            last=raft.log.durable,
            blank=not raft.conf.members(),
            recorded=recorded,
            recorded_last=recorded_last,
            address=self._config.advertise_peer,
        )

    def on_greeted(self, sender: NodeId, greeting: Greeting) -> str:
        """Take in the greeting of a new stream from `sender`; returns why the stream is refused, or an empty text."""
        raft = self._raft
        self._levels[sender] = greeting.level
        if greeting.level < RESTRICTIONS_LEVEL and self._storage.machine.has_had_restrictions:
            return (
                "this cluster has users, roles or quotas, which this node's version would ignore: start the node with "
                "the version that the others run"
            )
        if not greeting.version:  # the sender runs a version from before the record of stores
            if raft.store_records:
                return (
                    "this cluster has a record of its members' stores, of which this node's version knows nothing: "
                    "start the node with the version that the others run"
                )
            return ""
        self._peer_stores[sender] = greeting.store
        self._refused_by.discard(sender)
        lost_before = len(raft.lost_stores)  # stores that lack entries which they had acknowledged
        raft.peer_connected(sender, greeting.store, greeting.term, greeting.last, blank=greeting.blank)
        if len(raft.lost_stores) > lost_before:
            self._peers.redial(sender)  # this node's next greeting tells the sender that its store has lost entries
        self._on_address(sender, greeting.address)
        if greeting.recorded == raft.store.id and greeting.recorded_last > raft.log.durable:
            self._renew_store(sender)
        elif greeting.recorded and not raft.store_records:  # this node has no record yet, but the sender has one
            self._other_store = greeting.recorded if greeting.recorded != raft.store.id else 0
            raft.is_replaced = self._other_store != 0
        self.update()
        return ""

    def on_refused(self, peer: NodeId, reason: str) -> None:
        """`peer` has refused this node's stream."""
        if reason.endswith(NO_MEMBER):
            self._refused_by.add(peer)
            self.update()

    def _renew_store(self, sender: NodeId) -> None:
        """Give this store a new id: it lacks entries that it had acknowledged, so it is no longer the same store."""
        raft = self._raft
        structlog.get_logger().error("store_lost", peer=f"{sender:x}", has=raft.log.durable)
        raft.adopt_store(self._storage.renew_store())
        self._peers.redial()

    @property
    def feature_level(self) -> int:
        """The highest level that all members have, as far as this node knows; see `greeting.LEVEL`."""
        others = set(self._raft.conf.members()) - {self._raft.node_id}
        return min([LEVEL, *(self._levels.get(member, 0) for member in others)])

    def has_seen(self, member: NodeId) -> bool:
        """Whether the member has been started, as far as this node knows."""
        return member in self._peer_stores or member == self._raft.node_id

    def reason_of(self, member: NodeId) -> str:
        """Why the votes and acknowledgements of a member do not count; empty while they do."""
        raft = self._raft
        if member == raft.node_id:
            return self.reason
        record, store = raft.store_records.get(member), self._peer_stores.get(member)
        if record is None or store is None:
            return ""
        return NOT_ON_RECORD if record.store != store.id or store.id in raft.lost_stores else ""

    def update(self) -> None:
        """Recompute whether this node's votes count, and log it when that changes."""
        raft = self._raft
        if raft.store_records:
            self._other_store = 0
            # In a reunion (see `raftkv.raft.stores`), this node's votes count even if its store is not on record.
            is_uncounted = raft.conf.is_voter(raft.node_id) and not raft.on_record and not raft.reunion
        else:
            is_uncounted = self._other_store != 0
        # A refusal alone proves nothing, because a peer that lags may not know of this node yet. But while this node
        # hears a leader, it is a member.
        is_removed = bool(self._refused_by) and not raft.leader
        reason = NOT_A_MEMBER if is_removed else NOT_ON_RECORD if is_uncounted else ""
        if reason == self.reason:
            return
        self.reason = reason
        log = structlog.get_logger()
        if reason == NOT_A_MEMBER:
            log.error(
                "not_a_member",
                detail="the other nodes say that this one was removed from the cluster, or never added",
                way_out="stop it; to use the machine again, empty the data directory and start the node with --join",
            )
        elif reason:
            log.error(
                "store_not_on_record",
                detail="the data directory is not the one with which this member votes: it is new, a copy, or set "
                "back. The node follows the cluster, but its votes and acknowledgements do not count",
                way_out=f"run `raftkv member replace {self._config.name}`, or start the node with --rejoin",
            )
            self.on_uncounted()
        else:
            log.info("store_on_record")
