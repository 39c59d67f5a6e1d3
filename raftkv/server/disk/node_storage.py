"""Opens what one node has on its disk: the log, the current state, and the node's identity.

    DIR/log/            the Raft log, written with sync by the disk thread
    DIR/state-<n>/      the state machine, written without sync by the event loop; the log names the current one
    DIR/snapshots/      snapshots to be sent to followers, as files
    DIR/incoming/       partly received snapshots

After a crash the state may lag behind the log, which is then replayed. The state is never ahead of the log, because
entries are applied only when they are durable there.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from raftkv._pb import raft_pb2
from raftkv.raft.types import ConfState, NodeId, Store
from raftkv.replica.effects import Apply
from raftkv.server.config import NodeConfig, address_of, founding_conf, has_port, member_id
from raftkv.server.logs.exceptions import place_of, text_of
from raftkv.server.peers.codec import conf_from_wire, conf_to_wire
from raftkv.state.keys import CURRENT
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result
from raftkv.storage import store_identity
from raftkv.storage.data_dir import make_private, remove_leftovers, remove_node
from raftkv.storage.errors import DAMAGED_WAY_OUT, NodeFatal, StoreDamaged
from raftkv.storage.keys import Identity
from raftkv.storage.log_opening import knows_members, watermark_path
from raftkv.storage.log_store import LogStore
from raftkv.storage.state_store import StateStore
from raftkv.storage.watermark import Watermark

EXIT_FATAL = 70
"""EX_SOFTWARE: the node had to stop, and a restart alone may not help."""


@dataclass(frozen=True, slots=True)
class Joined:
    """What a node that joins a running cluster has learned from it."""

    cluster_id: int
    node_id: NodeId
    members: Mapping[NodeId, tuple[str, str]]
    """Id to (name, peer address)."""


def must_join(config: NodeConfig) -> bool:
    """Whether the node is to join a running cluster, and has not joined yet.

    Raises:
        StoreUnusable: its data directory cannot be opened.
    """
    path = config.data_dir / "log"
    return bool(config.join or config.initial_cluster_state == "existing") and not (
        (path / "CURRENT").exists() and knows_members(path)
    )


class NodeStorage:
    """The open data directory of one node: its log, its current state and its identity."""

    def __init__(self, config: NodeConfig, joined: Joined | None = None) -> None:
        """Open the data directory, or create it on the first start.

        The directory records its node and cluster. Until the node has taken part in a cluster, another value of
        `--initial-cluster` replaces the record, so a wrong value can be corrected. Later, the setting has no effect.

        Args:
            config: the node's settings.
            joined: the running cluster that the node has joined, if it does not form a new one.
        Raises:
            StoreDamaged, StoreForeign, StoreLocked: with the file, the fault and what to do about it.
        """
        self._config = config
        self.directory: Path = config.data_dir
        self.recreated = False
        """The directory belonged to a cluster that was never formed, so it was emptied and created again."""
        # The members with which this node was started: id to (name, peer address).
        self._members: dict[NodeId, tuple[str, str]] = {
            member_id(name, address, config.initial_cluster_token): (name, address)
            for name, address in config.initial_cluster.items()
        }
        wanted = Identity(cluster_id=config.cluster_id, node_id=config.member_id, name=config.name)
        if joined is not None:
            self._members = dict(joined.members)
            wanted = Identity(cluster_id=joined.cluster_id, node_id=joined.node_id, name=config.name)
        make_private(self.directory)
        self.log = self._open_log(wanted, joins=joined is not None)
        self.identity = self.log.identity
        if joined is None and self.log.last_index() == 0 and not self.log.snapshot().conf.voters:
            self.log.bootstrap(founding_conf(config.initial_cluster, config.initial_cluster_token))
        # The watermark is a file beside the log. It shows whether the log has lost its end.
        watermark = watermark_path(self.directory / "log")
        is_new = self.log.boots == 1  # the log was opened for the first time
        claimed = store_identity.claim(self.directory, watermark, new=is_new)  # reads the identity, or creates it
        self.store = claimed.store
        """The identity of this data directory; see `raftkv.storage.store_identity`."""
        self.copied = claimed.copied
        """The directory was found to be a copy of another store, so it was given a new identity."""
        remove_leftovers(self.directory, self.log.state_name)
        self.state = self._open_state(create=True)
        self._retired: list[StateStore] = []  # states that a snapshot has replaced, not closed yet
        self.machine = StateMachine(self.state)
        self._check_state()

    def _open_log(self, wanted: Identity, *, joins: bool) -> LogStore:
        """Open the log, or create it.

        A new log replaces an existing one if the settings name another cluster, and the old cluster was never formed.

        Args:
            wanted: the node and cluster in the settings, or those that the node has joined.
            joins: whether the node has just joined a running cluster.
        """
        path = self.directory / "log"
        owner = Watermark.owner(watermark_path(path))  # the log's cluster and node; None on the first start
        if owner is None:
            return LogStore.open(path, wanted, create=True)
        cluster_id, node_id = owner
        log = LogStore.open(path, replace(wanted, cluster_id=cluster_id, node_id=node_id), create=True)
        meta = log.snapshot()
        # A membership has founders until the cluster is formed.
        was_formed = log.last_index() > meta.index or (meta.index > 0 and not meta.conf.founders)
        if owner == (wanted.cluster_id, wanted.node_id) or was_formed or (joins and meta.conf.voters):
            return log
        log.close()
        if meta.index:  # the log is from a backup that was restored for another cluster: `open` raises an error
            return LogStore.open(path, wanted, create=True)
        self.recreated = True
        remove_node(self.directory)
        return LogStore.open(path, wanted, create=True)

    def renew_store(self) -> Store:
        """Give this store a new identity, because it lacks entries that it had acknowledged."""
        self.store = store_identity.renew(self.directory, watermark_path(self.directory / "log"), self.store)
        return self.store

    def _open_state(self, *, create: bool) -> StateStore:
        # The records of current keys have a filter, because keys are often looked up before they exist.
        return StateStore.open(self.directory / self.log.state_name, create=create, filtered=CURRENT)

    def _check_state(self) -> None:
        """Refuse a state that does not fit the log: one of them was lost, or replaced by an older copy."""
        applied, first, last = self.machine.applied_index, self.log.first_index(), self.log.last_index()
        if not first - 1 <= applied <= last:
            raise StoreDamaged(
                self.state.path,
                f"the state is as of log index {applied}, the log has {first} to {last}",
                DAMAGED_WAY_OUT,
            )

    @property
    def repaired(self) -> list[str]:
        """What was repaired on opening, after the process was killed or the power failed; for the log."""
        return [text for text in (self.log.repaired, self.state.repaired) if text]

    def check_membership(self, conf: ConfState) -> None:
        """Compare the membership that Raft found in the log with the one in the state, at the same index.

        Raises:
            StoreDamaged: they differ.
        """
        if self.machine.conf and conf_from_wire(raft_pb2.ConfState.FromString(self.machine.conf)) != conf:
            raise StoreDamaged(self.state.path, "the state has another membership than the log", DAMAGED_WAY_OUT)

    def peer_addresses(self, conf: ConfState) -> Mapping[NodeId, Sequence[str]]:
        """Where each member of `conf` may listen for peers: at the addresses that it published, or at the address that
        this node was started with for the member's name.

        The latter brings the cluster up again after all addresses have changed.
        """
        by_name = dict(self._members.values())
        members = conf.members() or tuple(self._members)  # without a membership yet: the cluster that this node joins
        found = {}
        for node in members:
            addresses = []
            published = self.machine.members.get(node)
            if published is not None:
                addresses = [address_of(url) for url in published.peer_urls]
                if published.name in by_name:
                    addresses.append(by_name[published.name])
            elif node in self._members:
                addresses = [self._members[node][1]]
            found[node] = tuple(dict.fromkeys(filter(has_port, addresses)))  # older versions stored malformed URLs
        return found

    def name_of(self, node: NodeId) -> str:
        """The name of a member; empty if it is not known."""
        published = self.machine.members.get(node)
        if published is not None and published.name:
            return published.name
        return self._members[node][0] if node in self._members else ""

    def apply(self, applies: Sequence[Apply], conf: ConfState | None) -> Sequence[Sequence[Sequence[Result]]]:
        """Apply entries in one write of the state.

        Args:
            applies: the entries.
            conf: the membership after them, if they change it.
        Returns:
            The results, by entry, group (see `Apply.groups`) and command.
        """
        return self.machine.apply_many(
            [(apply.entry.index, apply.entry.term, apply.groups) for apply in applies],
            None if conf is None else conf_to_wire(conf).SerializeToString(deterministic=True),
        )

    def switch_state(self) -> StateMachine:
        """Open the state of a snapshot that was just installed. `drop_retired` closes the old state."""
        self._retired.append(self.state)
        self.state = self._open_state(create=False)
        self.machine = StateMachine(self.state)
        return self.machine

    def drop_retired(self) -> None:
        """Close replaced states. If threads still read views of a state, it is closed after its last view."""
        for state in self._retired:
            state.retire()
        self._retired.clear()

    def close(self) -> None:
        """Close the states. `RaftLogWriter` closes the log."""
        for state in (*self._retired, self.state):
            state.close()

    def exit_fatal(self, fault: BaseException) -> None:
        """End the process at once, with one line that says why; see rule Z1 in docs/invariants.md.

        Callable from any thread.
        """
        exit_fatal(fault, self._config.name)


def with_node_name(text: str, name: str) -> str:
    """An error text in which `member replace NAME` has the node's real name."""
    return text.replace("member replace NAME", f"member replace {name}")


def exit_fatal(fault: BaseException, name: str) -> None:
    """As `NodeStorage.exit_fatal`, for a node whose data directory may not be open."""
    kind = "storage failed" if isinstance(fault, NodeFatal) else "unexpected error"
    place = "" if isinstance(fault, NodeFatal) else f" at {place_of(fault)}"
    text = with_node_name(text_of(fault), name)
    try:
        os.write(sys.stderr.fileno(), f"raftkv: fatal: {kind}: {type(fault).__name__}{place}: {text}\n".encode())
    finally:  # writing to stderr may fail too, if it is a file on the disk that fails
        os._exit(EXIT_FATAL)
