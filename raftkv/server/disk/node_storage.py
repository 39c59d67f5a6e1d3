"""`NodeStorage`, which opens a node's data directory: the Raft log, the current state, and the node's identity.

    DIR/log/            the Raft log, written with sync by a background thread
    DIR/state-<n>/      the *state* (the state machine's database), written without sync by the event loop;
                        the log records the current <n>
    DIR/snapshots/      the snapshot that is being sent to followers
    DIR/incoming/       partly received snapshots

After a crash the state may lag behind the log. The missing entries are then applied again. The state is never ahead of
the log, because entries are applied only when they are durable there.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import structlog

from raftkv._pb import raft_pb2
from raftkv.common import journal
from raftkv.common.node_files import DATABASE
from raftkv.common.own_files import remove_claimed_folder, write_own_file
from raftkv.common.safe_messages import safe_message_of
from raftkv.raft.types import ConfState, DirectoryIdentity, NodeId
from raftkv.replica.effects import Apply
from raftkv.server.disk.budget import DiskBudget
from raftkv.server.disk.damage import damage_in, report_failed_reads
from raftkv.server.logs.exceptions import location_of
from raftkv.server.peers.codec import conf_from_wire, conf_to_wire
from raftkv.server.process.open_files import extra_tables_max, pinned_files_max
from raftkv.server.settings.config import NodeConfig, address_of, founding_conf, has_port, member_id
from raftkv.state.machine import Results, StateMachine
from raftkv.state.writing import unfinished
from raftkv.storage import ballast, identity_file, set_aside, uncut_state
from raftkv.storage.data_dir import (
    GROWTH_NAME,
    UNCUT_NAME,
    check_reachable,
    is_operators_copy,
    make_private,
    note_damage_for_next_start,
    remove_leftovers,
    remove_node,
    state_directories,
    write_peers,
)
from raftkv.storage.errors import (
    DAMAGE_ADVICE,
    DAMAGED_STORE_ADVICE,
    NodeFatal,
    StoreDamaged,
    StoreForeign,
    StoreOccupied,
)
from raftkv.storage.leveldb.engine import has_database, is_locked
from raftkv.storage.leveldb.table_mapping import use_up_mappings
from raftkv.storage.log.keys import Identity
from raftkv.storage.log.opening import FIRST_STATE_NAME, log_has_members, readable_owner, watermark_path
from raftkv.storage.log.store import LogStore
from raftkv.storage.set_aside import REJOINING_FILE, newest_facts
from raftkv.storage.state_store import StateStore
from raftkv.storage.watermark import Watermark

EXIT_FATAL = 70
"""EX_SOFTWARE: the node had to stop, and a restart alone may not help."""


@dataclass(frozen=True, slots=True)
class JoinInfo:
    """The ids and the member list that a node receives when it joins a running cluster."""

    cluster_id: int
    node_id: NodeId
    members: Mapping[NodeId, tuple[str, str]]
    """Id to (name, peer address)."""

    @classmethod
    def from_facts(cls, facts: Mapping[str, Any]) -> JoinInfo | None:
        """Read the ids and members that `NodeStorage.describe_membership` saved when the data was set aside."""
        if "members" not in facts:
            # The cluster is not formed yet, so the node takes part in the bootstrap, as at its first start.
            return None
        members = {int(node, 16): (name, address) for node, (name, address) in facts["members"].items()}
        return cls(int(facts["cluster"], 16), int(facts["node"], 16), members)


def interrupted_join(data_dir: Path) -> JoinInfo | None:
    """Return the `JoinInfo` of a node that has set its data aside and has received no state since, or else None.

    Such a node must not follow its settings, with which it would bootstrap an empty cluster.

    Raises:
        StoreUnusable: the log, or the saved facts that the node needs to join, cannot be read.
    """
    log = data_dir / "log"
    owner = Watermark.owner(watermark_path(log))
    try:
        join_info = JoinInfo.from_facts(newest_facts(data_dir))
    except (OSError, ValueError) as error:
        if log_has_members(log) or (owner is None and not (data_dir / REJOINING_FILE).exists()):
            # The node is not rejoining, so unreadable data that was set aside earlier must not keep it from starting.
            return None
        fault = f"cannot read how to rejoin from the data that was set aside: {error}"
        raise StoreDamaged(data_dir, fault, DAMAGED_STORE_ADVICE) from error
    if owner is None:
        # The file that names the log's owner is missing or unreadable. If `REJOINING_FILE` is missing too, the node is
        # not rejoining: for example, it is new, or an operator has emptied the directory except for the data that was
        # set aside.
        return join_info if (data_dir / REJOINING_FILE).exists() else None
    if join_info is None or owner != (join_info.cluster_id, join_info.node_id):
        return None
    return None if log_has_members(log) else join_info


def must_join(config: NodeConfig) -> bool:
    """Return whether the node is configured to join a running cluster and has not joined it yet.

    Raises:
        StoreUnusable: the node's data directory cannot be opened.
    """
    # Check the data directory before the node asks the cluster to add it as a member.
    check_reachable(config.data_dir)
    log = config.data_dir / "log"
    if not has_database(log) and readable_owner(log) is None:
        # The log is missing. If a new log were created, the node's state would be deleted as a leftover.
        # A wipe spares an operator's copy. Elsewhere, a state without a claim may have been made by 0.11.0.
        is_wiped = not (config.data_dir / identity_file.FILE_NAME).exists()
        for state in state_directories(config.data_dir):
            if not has_database(state):
                continue
            if not (is_wiped and is_operators_copy(state)):
                raise StoreDamaged(log, f"is missing, but {state.name} exists", DAMAGED_STORE_ADVICE)
            if state.name == FIRST_STATE_NAME:
                fault = "holds older data, and a new node needs this name; nothing was changed"
                raise StoreOccupied(state, fault, "move it out of the data directory")
    is_joiner = bool(config.join or config.initial_cluster_state == "existing")
    return is_joiner and not log_has_members(log)


class NodeStorage:
    """The open data directory of one node: its log, its current state and its identity."""

    def __init__(self, config: NodeConfig, join_info: JoinInfo | None = None) -> None:
        """Open the data directory, or create it on the first start.

        The directory records the ids of its node and cluster. In a new cluster, the ids are derived from
        `--initial-cluster`. Changing that setting changes the ids only until the cluster has finished bootstrapping.

        Args:
            config: the node's settings.
            join_info: the result of joining a running cluster, if the node has just joined one.
        Raises:
            StoreDamaged: the directory is corrupt.
            StoreForeign: the directory belongs to another node.
            StoreLocked: the directory is in use.

        Each error message gives the file, the problem and the remedy.
        """
        self._config = config
        self.directory: Path = config.data_dir
        self.was_recreated = False
        """True if the directory was wiped because it belonged to a cluster that never finished bootstrapping."""
        expected_identity = self._expect(join_info)
        make_private(self.directory)
        mapping_failure = use_up_mappings(self.directory)
        self.log = self._open_log(expected_identity, has_just_joined=join_info is not None)
        if mapping_failure:
            detail = "until the next start, damage to the index of an open table can go unnoticed"
            structlog.get_logger().warning("tables_mapped", reason=mapping_failure, detail=detail)
        self.identity = self.log.identity
        # The states that snapshots have replaced, and that are still open.
        self._replaced_states: list[StateStore] = []
        self._noted_peers: list[str] = []
        self._damaged_copies = set_aside.damaged_copies(self.directory)
        try:
            self._claim_directory(is_founder=join_info is None)
            self._load_state()
        except BaseException:
            # Close the log, so that damaged data can be set aside.
            self.log.close()
            raise

    def _claim_directory(self, *, is_founder: bool) -> None:
        config = self._config
        if is_founder and self.log.last_index() == 0 and not self.log.snapshot().conf.voters:
            # This is a new cluster, so record its initial membership.
            self.log.bootstrap(founding_conf(config.initial_cluster, config.initial_cluster_token))
        # The watermark is a file next to the log. It names the log's owner, and shows whether the log was truncated.
        watermark = watermark_path(self.directory / "log")
        # A boot count of 1 means that the log is open for the first time.
        is_new = self.log.boot_count == 1
        # This reads or creates the directory's id.
        claim = identity_file.claim(self.directory, watermark, new=is_new, batch=self.log.batch_at_open)
        self.log.start_marking()
        self._awaiting_directory = set_aside.claim_successor(
            self.directory, claim.directory_identity.id, is_empty=not self.log.last_index()
        )
        self._identity_repaired = claim.repaired
        self.directory_identity = claim.directory_identity
        """The id of this node's data directory, by which the cluster detects a replaced disk."""
        self.is_copy = claim.copied
        """True if the directory turned out to be a copy of another one and was therefore given a new id."""
        # This deletes all of the node's state directories but the current one.
        remove_leftovers(self.directory, self.log.state_name)

    def _load_state(self) -> None:
        """Open the state, and check that the log has all entries after the state's applied index."""
        path = self.directory / self.log.state_name
        uncut = self.directory / UNCUT_NAME
        was_cut = False

        def save() -> None:
            nonlocal was_cut
            was_cut = True
            uncut_state.save(path)

        try:
            with ExitStack() as on_failure:
                self.state = StateStore.open(path, create=True, extra_tables=extra_tables_max(), before_loss=save)
                on_failure.callback(self.state.close)
                self.machine = StateMachine(self.state, self._config.index_bytes_max)
                report_failed_reads(self.state, self.machine)
                self._check_state()
                on_failure.pop_all()
        except StoreDamaged as error:
            has_copy = uncut_state.exists(self.directory)
            if not damage_in(error) or not (was_cut or has_copy):
                raise
            copy = f"{uncut} has the files as they were" if has_copy else "no copy could be saved"
            fault = f"{error.fault}; the writes after a gap in the state's files were discarded, and {copy}"
            raise StoreDamaged(error.path, fault, DAMAGE_ADVICE) from error
        uncut_state.drop(self.directory)

    def _expect(self, join_info: JoinInfo | None) -> Identity:
        """Set `_startup_members` from `join_info` or the settings, and return the expected cluster and node ids."""
        config = self._config
        if join_info is not None:
            # This maps each member's id to its (name, peer address).
            self._startup_members = dict(join_info.members)
            return Identity(cluster_id=join_info.cluster_id, node_id=join_info.node_id, name=config.name)
        self._startup_members = {
            member_id(name, address, config.initial_cluster_token): (name, address)
            for name, address in config.initial_cluster.items()
        }
        return Identity(cluster_id=config.cluster_id, node_id=config.member_id, name=config.name)

    def _open_log(self, expected_identity: Identity, *, has_just_joined: bool) -> LogStore:
        """Open the log, or create it.

        An existing log may belong to a different cluster than the settings describe. Such a log is discarded only if
        its cluster never finished bootstrapping.

        Args:
            expected_identity: the node and cluster ids, derived from the settings or assigned when the node joined.
            has_just_joined: whether the node has just joined a running cluster.
        """
        path = self.directory / "log"
        # `owner` is the log's cluster id and node id, or None on the first start.
        owner = readable_owner(path)
        if owner is None:
            return LogStore.open(path, expected_identity, create=True)
        cluster_id, node_id = owner
        log = LogStore.open(path, replace(expected_identity, cluster_id=cluster_id, node_id=node_id), create=True)
        # The snapshot has the index and the membership just before the log's first entry.
        snapshot = log.snapshot()
        # `founders`, the members that a new cluster needs for bootstrapping, is empty once bootstrapping has finished.
        # So the log's cluster has bootstrapped if the log has entries, or has a snapshot that lists no founders.
        has_bootstrapped = log.last_index() > snapshot.index or (snapshot.index > 0 and not snapshot.conf.founders)
        if (
            owner == (expected_identity.cluster_id, expected_identity.node_id)
            or has_bootstrapped
            # A join never discards a log that records a membership.
            or (has_just_joined and snapshot.conf.voters)
        ):
            return log
        log.close()
        if snapshot.index:
            # A log that has a snapshot before its cluster has bootstrapped was restored from a backup, so it must not
            # be discarded. The members' addresses are known only from the settings, so the settings must describe the
            # restored cluster.
            raise StoreForeign(
                self.directory,
                f"was restored or recovered for cluster {cluster_id:x} of {len(snapshot.conf.voters)}, "
                f"but these settings describe cluster {expected_identity.cluster_id:x}",
                _restored_settings_advice(self._config, snapshot.conf),
            )
        self.was_recreated = True
        remove_node(self.directory)
        return LogStore.open(path, expected_identity, create=True)

    def renew_directory_id(self) -> DirectoryIdentity:
        """Give this directory a new id. Call this if the directory has lost entries that the node had acknowledged."""
        self.directory_identity = identity_file.assign_new_id(
            self.directory, watermark_path(self.directory / "log"), self.directory_identity
        )
        return self.directory_identity

    @property
    def awaits_readmission(self) -> bool:
        """Whether this data directory has replaced data that was set aside, and has not been registered yet."""
        return self._awaiting_directory == self.directory_identity.id

    def note_readmission(self) -> None:
        """Record that the cluster has registered this data directory.

        The node then no longer asks for readmission by itself. If its disk is replaced later, the node asks only if an
        operator allows it.
        """
        self._awaiting_directory = 0
        set_aside.forget_successor(self.directory, self.directory_identity.id)

    def _open_installed_state(self, name: str) -> StateStore:
        return StateStore.open(self.directory / name, create=False, extra_tables=extra_tables_max())

    def _check_state(self) -> None:
        """Raise if the applied index is outside the log. That happens if the state or log was lost or rolled back."""
        applied = self.machine.applied_index
        first = self.log.first_index()
        last = self.log.last_index()
        if not first - 1 <= applied <= last:
            raise StoreDamaged(
                self.state.path,
                f"the state is at log index {applied}, but the log has entries {first} to {last}",
                DAMAGED_STORE_ADVICE,
            )

    @property
    def repaired(self) -> list[str]:
        """Descriptions of the repairs that were made on opening, after a crash, a power failure or damage."""
        return [text for text in (self.log.repaired, self._identity_repaired, self.state.repaired) if text]

    def check_membership(self, conf: ConfState) -> None:
        """Compare the state's membership with `conf`, the log's membership at the same index.

        Raises:
            StoreDamaged: they differ.
        """
        if self.machine.conf and conf_from_wire(raft_pb2.ConfState.FromString(self.machine.conf)) != conf:
            raise StoreDamaged(self.state.path, "the state's membership differs from the log's", DAMAGED_STORE_ADVICE)

    def peer_addresses(self, conf: ConfState) -> Mapping[NodeId, Sequence[str]]:
        """Return the candidate peer addresses of each member of `conf`.

        The addresses that a member has published in the state come first. Its address in this node's startup settings
        (normally `--initial-cluster`) comes last. If all members move at once, all published addresses are outdated,
        and the members find each other through their startup settings.
        """
        startup_address_by_name = dict(self._startup_members.values())
        # `conf` is still empty on a node that has just joined.
        members = conf.members() or tuple(self._startup_members)
        # The attributes are each member's published name and URLs.
        attributes_by_node = self.machine.members
        addresses_by_node = {}
        for node in members:
            addresses = []
            attributes = attributes_by_node.get(node)
            if attributes is not None:
                addresses = [address_of(url) for url in attributes.peer_urls]
                if attributes.name in startup_address_by_name:
                    addresses.append(startup_address_by_name[attributes.name])
            elif node in self._startup_members:
                _, startup_address = self._startup_members[node]
                addresses = [startup_address]
            # Skip addresses without a valid port, which older raftkv versions may have stored.
            addresses_by_node[node] = tuple(dict.fromkeys(filter(has_port, addresses)))
        return addresses_by_node

    def describe_membership(
        self, conf: ConfState, cluster_id: int = 0, further_members: Mapping[NodeId, tuple[str, str]] | None = None
    ) -> dict[str, object]:
        """Return the ids and members from which the node builds its `JoinInfo` after it has set its data aside.

        Args:
            cluster_id: the id of the cluster to join, if that is not the node's present cluster.
        """
        members = {
            node: (self.name_of(node), addresses[0])
            for node, addresses in self.peer_addresses(conf).items()
            if addresses
        }
        return {
            "cluster": f"{cluster_id or self.identity.cluster_id:x}",
            "node": f"{self.identity.node_id:x}",
            "members": {f"{node:x}": member for node, member in {**members, **(further_members or {})}.items()},
        }

    def name_of(self, node: NodeId) -> str:
        """Return the name of a member, or "" if it is unknown."""
        attributes = self.machine.members.get(node)
        if attributes is not None and attributes.name:
            return attributes.name
        startup_name, _ = self._startup_members.get(node, ("", ""))
        return startup_name

    def apply(
        self, applies: Sequence[Apply], conf: ConfState | None, must_pause: Callable[[], bool]
    ) -> Generator[None, None, Results]:
        """Apply entries atomically; see `StateMachine.apply_steps`.

        Args:
            applies: the entries.
            conf: the new membership if the entries change it, otherwise None.
        Returns:
            The results, indexed as [entry][group][command]. An entry holds groups of commands, and each group comes
            from one node.
        """
        return self.machine.apply_steps(
            [(apply.entry.index, apply.entry.term, apply.groups) for apply in applies],
            None if conf is None else conf_to_wire(conf).SerializeToString(deterministic=True),
            must_pause,
        )

    def switch_state(self, name: str) -> StateMachine:
        """Open the state of a snapshot that was just installed. `close_replaced_states` closes the old state.

        Args:
            name: the state's directory. It is passed in because the log may already name the directory of a later
                snapshot.
        """
        self._replaced_states.append(self.state)
        self.state = self._open_installed_state(name)
        self.machine = StateMachine(self.state, self._config.index_bytes_max)
        report_failed_reads(self.state, self.machine)
        return self.machine

    def close_replaced_states(self) -> None:
        """Close the states that snapshots have replaced. A state stays open until its last reader has finished."""
        for state in self._replaced_states:
            # `retire` also deletes the state's directory, after its last reader has finished.
            state.retire()
        self._replaced_states.clear()

    def remove_unused_state(self, name: str) -> None:
        """Delete the state of a received snapshot that was not installed. Callable from any thread."""
        remove_claimed_folder(self.directory / name, DATABASE)

    def mark_to_set_aside(self, facts: Mapping[str, object]) -> None:
        """Make the next start move the data to another directory, and rejoin the cluster that `facts` describe."""
        set_aside.mark(self.directory, facts)

    def damaged_copies(self) -> dict[Path, Mapping[str, Any]]:
        """Return the directories with this node's earlier, damaged data that no operator has removed yet."""
        return {path: facts for path, facts in self._damaged_copies.items() if os.path.lexists(path)}

    def note_peers(self, addresses_by_node: Mapping[NodeId, Sequence[str]]) -> None:
        """Save the other members' addresses in a separate file, which is readable even if the databases are damaged."""
        others = [each for node, known in addresses_by_node.items() if node != self.identity.node_id for each in known]
        if others and others != self._noted_peers:
            self._noted_peers = others
            write_peers(self.directory, others)

    def read_growth(self) -> str:
        """Return the size samples that `write_growth` has last saved, or "" if the file cannot be read."""
        try:
            return (self.directory / GROWTH_NAME).read_text("ascii", "replace")
        except OSError:
            return ""

    def write_growth(self, text: str) -> None:
        """Save the samples of the data's size for the growth forecast after a restart. Callable from any thread."""
        unfinished_file = self.directory / f"{GROWTH_NAME}.tmp"
        write_own_file(unfinished_file, text.encode())
        unfinished_file.replace(self.directory / GROWTH_NAME)

    def pins_max(self) -> int:
        """Return how many of the databases' files `FilePins` may keep open."""
        return pinned_files_max()

    def disk_space(self) -> tuple[int, int]:
        """Return the free and the total bytes of the disk."""
        usage = shutil.disk_usage(self.directory)
        return usage.free, usage.total

    @cached_property
    def budget(self) -> DiskBudget:
        """The disk space budget for all work that writes to this disk, other than to the log and the state."""
        return DiskBudget(lambda: self.disk_space())

    def snapshot_bytes(self) -> int:
        """Return a generous estimate of the size of a snapshot, and thus of the state without obsolete records."""
        machine = self.machine
        if not machine.size.known:
            return self.state.size_bytes()
        # Add an eighth for the headers of the records.
        return (machine.size.bytes + machine.bookkeeping_bytes + machine.stored_result_bytes) * 9 // 8

    def ballast_bytes(self, state_bytes: int) -> tuple[int, int]:
        """Return the size of the ballast file, and the size that it should have for a state of `state_bytes`."""
        database_bytes = max(state_bytes, self.log.size_bytes())
        return ballast.size_bytes(self.directory), ballast.wanted_bytes(database_bytes, self.disk_space()[1])

    def close(self) -> None:
        """Close the states. `RaftLogWriter` closes the log."""
        # Undo a partly written batch now, because the next process may run a version that cannot undo it.
        unfinished.undo(self.state)
        for state in (*self._replaced_states, self.state):
            state.close()

    def exit_fatal(self, error: BaseException) -> None:
        """Print a one-line reason and exit the process immediately. Callable from any thread.

        A node must answer nobody after a failed write (invariant Z1 in docs/internals/invariants.md).
        """
        exit_fatal(error, self._config)


def _restored_settings_advice(config: NodeConfig, conf: ConfState) -> str:
    """Return advice on starting a restored or recovered directory whose membership does not match `config`."""
    address = config.initial_cluster.get(config.name, "")
    if conf.voters == (member_id(config.name, address, config.initial_cluster_token),):
        # By default, `raftkv recover` makes this node the only voter.
        return f"keep the directory, and start the node with `--initial-cluster {config.name}={address}`"
    return (
        "keep the directory, and start the node with the --initial-cluster and --initial-cluster-token that "
        "`raftkv snapshot restore` was given or `raftkv recover` has printed"
    )


def fill_in_node_name(text: str, name: str) -> str:
    """If the error message `text` suggests the command `member replace NAME`, fill in the node's name."""
    return text.replace("member replace NAME", f"member replace {name}")


def last_words(error: BaseException, text: str, config: NodeConfig) -> str:
    """Return `text`, the message about the error that ends the process, completed with advice for the operator.

    If the error shows damage, this may also leave a note in the data directory for the next start.
    """
    if damage := damage_in(error):
        if is_locked(config.data_dir / "log"):
            # This process was able to open the log, so the next start may open it too without noticing the damage.
            # Leave a note that tells the next start about the damage.
            note_damage_for_next_start(config.data_dir, damage)
        start = "start the node again" if config.rejoin else "start the node with --rejoin"
        text += f"; or {start}, and it replaces its data by itself if a majority runs without it"
    return fill_in_node_name(text, config.name)


def exit_fatal(error: BaseException, config: NodeConfig) -> None:
    """Like `NodeStorage.exit_fatal`, but usable before the data directory is open."""
    # `NodeFatal` means that the node cannot trust its disk. For any other error, also report where it was raised.
    kind = "storage failed" if isinstance(error, NodeFatal) else "unexpected error"
    location = "" if isinstance(error, NodeFatal) else f" at {location_of(error)}"
    try:
        # `safe_message_of` withholds the error's message unless it is safe to log.
        text = last_words(error, safe_message_of(error), config)
        line = f"raftkv: fatal: {kind}: {type(error).__name__}{location}: {text}\n"
        os.write(sys.stderr.fileno(), journal.as_error(line).encode(errors="backslashreplace"))
    finally:
        # Exit even if the write fails too, as it may if stderr is a file on the failing disk.
        os._exit(EXIT_FATAL)
