"""A node's storage in memory. The state machine is the real one, but LevelDB and all files are fakes.

The fake disk is never full, and its state database reports a size of 0.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from raftkv.raft.types import ConfState, DirectoryIdentity, Index, NodeId, Term, TermStart
from raftkv.server.disk.node_storage import JoinInfo, NodeStorage
from raftkv.server.peers.links import DIAL_TIMEOUT_S, SNAPSHOT_PATH
from raftkv.server.settings.config import NodeConfig, founding_conf
from raftkv.server.snapshots.receiver import SnapshotReceiver
from raftkv.server.snapshots.sender import SnapshotSender
from raftkv.sim.disk import SimLog
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY
from raftkv.storage.state_damage import StateDamage
from tests.support.virtual.loop import running


class Log(SimLog):
    """The simulator's Raft log in memory, with the further methods that a whole node calls."""

    def save_lineage(self, lineage: bytes) -> None:
        self.lineage = lineage

    def save_term_starts(self, starts: Sequence[TermStart]) -> None:
        self.term_starts = tuple(starts)

    def needs_format_for(self, conf: ConfState) -> bool:
        return False

    def reclaim_space(self) -> bool:
        return False

    def close(self) -> None:
        pass


class State(MemoryStore):
    """A store that a power cut sets back to `durable`. With `random`, some writes become durable by themselves."""

    has_readers = False
    has_closed_reader = has_closed_oldest_reader = False

    def __init__(self, pairs: Iterable[tuple[bytes, bytes]] = (), random: Random | None = None) -> None:
        super().__init__()
        super().write(pairs, ())
        self.random, self.damage = random, StateDamage(Path())
        self.sync()

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes]) -> None:
        super().write(puts, deletes)
        if self.random and self.random.random() < 0.05:
            self.sync()

    def sync(self) -> None:
        self.durable = self.copy()

    def size_bytes(self) -> int:
        return 0

    replaced_bytes = due_compaction_bytes = flush_bytes = memtable_number = size_bytes

    def retire(self, *_: object) -> None:
        pass

    close = compact = compact_prefixes = remove_replaced = forget_closed_readers = retire

    def next_part(self, start: bytes, bytes_max: int) -> tuple[bytes, int]:
        return AFTER_EVERY_KEY, 0

    def prefix_compaction_bytes(self, prefixes: Iterable[bytes]) -> int:
        return 0


@dataclass
class Disk:
    """Everything of a member that outlasts its process."""

    id: DirectoryIdentity
    log: Log = field(default_factory=lambda: Log(ConfState(voters=())))
    state: State = field(default_factory=State)
    identity: Any = None
    set_aside_facts: Mapping[str, Any] | None = None
    """Set when the node has marked this data to be set aside."""
    join_info: JoinInfo | None = None
    """How to rejoin, if earlier data was set aside."""
    awaiting_directory: int = 0
    """The id of the store that has taken the place of that data, until it is on record."""
    growth: str = ""

    @property
    def has_members(self) -> bool:
        return bool(self.log.last_index() or self.log.snapshot().conf.voters)


class Storage(NodeStorage):
    """The real `NodeStorage`, opened on a `Disk` instead of a data directory."""

    def __init__(self, config: NodeConfig, disk: Disk, join_info: JoinInfo | None = None) -> None:
        self._config, self._disk, self.directory = config, disk, config.data_dir
        identity = self._expect(join_info)
        if join_info is None and not disk.has_members:
            disk.log = Log(founding_conf(config.initial_cluster, config.initial_cluster_token))
        if join_info is not None or disk.identity is None:
            disk.identity = identity
        self.identity, self.directory_identity, self.log = disk.identity, disk.id, disk.log
        self._awaiting_directory = disk.awaiting_directory
        self.states = {self.log.state_name: disk.state}
        self._state_numbers = itertools.count()
        self.state, self._replaced_states = disk.state, []
        self.machine = StateMachine(self.state, self._config.index_bytes_max)
        self._check_state()

    def left_behind(self, *, keeps_state: bool) -> Disk:
        """Return the disk after the end of the process. Unless `keeps_state`, the state's unsynced writes are lost."""
        log, state = self.log.copy(), self.states[self.log.state_name]
        log.__class__ = Log
        pairs = (state if keeps_state else state.durable).iterate(b"", None)
        return replace(self._disk, log=log, state=State(pairs, state.random))

    def add_state(self, pairs: Iterable[tuple[bytes, bytes]]) -> str:
        name = next(name for number in self._state_numbers if (name := f"state-{number}") not in self.states)
        self.states[name] = State(pairs, self.state.random)
        return name

    def _open_installed_state(self, name: str) -> Any:
        return self.states[name]

    def remove_unused_state(self, name: str) -> None:
        del self.states[name]

    def renew_directory_id(self) -> DirectoryIdentity:
        self.directory_identity = self._disk.id = self.directory_identity.renewed(self.directory_identity.id + 1)
        return self.directory_identity

    def note_readmission(self) -> None:
        self._awaiting_directory = self._disk.awaiting_directory = 0

    def mark_to_set_aside(self, facts: Mapping[str, object]) -> None:
        self._disk.set_aside_facts = facts

    def damaged_copies(self) -> dict[Path, Mapping[str, Any]]:
        return {}

    def note_peers(self, addresses_by_node: Mapping[NodeId, Sequence[str]]) -> None:
        pass

    def read_growth(self) -> str:
        return self._disk.growth

    def write_growth(self, text: str) -> None:
        self._disk.growth = text

    def pins_max(self) -> int:
        return 0

    def disk_space(self) -> tuple[int, int]:
        return 1 << 40, 1 << 40

    def ballast_bytes(self, state_bytes: int) -> tuple[int, int]:
        return 0, 0


class Sender(SnapshotSender):
    """Sends the state in one message."""

    def _open_spool(self) -> Any:
        return mock.Mock(latest=lambda: None)

    async def _snapshot_file(self, index: Index) -> Any:
        return SimpleNamespace(meta=self._current_meta(), view=self._storage.machine.view(), size=0)

    async def _transfer(self, peer: NodeId, file: Any, term: Term) -> int:
        if (address := self._peers.address(peer)) is None:
            raise SnapshotFailed("the peer is no longer a member")
        connection = await running().network.dial(address, DIAL_TIMEOUT_S)
        call = connection.open(SNAPSHOT_PATH, self._peers.metadata(peer, with_snapshot=True))
        call.send((term, file))
        await call.read()
        return 0


class Receiver(SnapshotReceiver):
    """Installs the state that a `Sender` has sent in one message."""

    async def snapshot(self, call: Any) -> None:
        sender = self._check_caller(call)
        term, file = await call.read()
        name = self._storage.add_state(file.view.iterate(b"", None))
        self._on_received(sender, max(term, self._raft.term), file.meta, name)
