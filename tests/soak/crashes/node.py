"""Drives a node's real storage, and notes in a model what the node has acknowledged at each moment."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import random
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import astuple, dataclass, fields, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest
from raftkv.raft.types import ConfState, Entry, EntryKind, HardState, SnapshotMeta, TermStart
from raftkv.server.disk.log_compaction import LogCompaction
from raftkv.server.disk.node_storage import JoinInfo, NodeStorage, must_join
from raftkv.server.node import _set_aside_corrupt_state
from raftkv.server.settings.config import NodeConfig
from raftkv.state.backups.restoring import replay
from raftkv.state.commands import Command, CommandKind, Group, encode_batch
from raftkv.state.layout.keys import STATE_KEY, StateHeader
from raftkv.state.machine import StateMachine
from raftkv.state.store import KeyValueStore, MemoryStore
from raftkv.storage import set_aside
from raftkv.storage.checksum import crc32c
from raftkv.storage.log.store import LogStore
from raftkv.storage.snapshots.assembly import AssembledSnapshot
from raftkv.storage.snapshots.files import SnapshotFile, SnapshotSpool
from raftkv.storage.state_store import StateStore
from tests.soak.crashes import recorder

DATA_DIR = "/data/n1"  # below the root; a first start creates both directories
CLUSTER = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}
TERM_START = TermStart(1, 1, 12345, 0)


@dataclass(frozen=True)
class Holdings:
    """What a node finds when it starts. The defaults are those of a new cluster's member."""

    hard_state: HardState = HardState(0, 0, 0)  # noqa: RUF009 - immutable
    compacted: tuple[int, int] = (0, 0)  # index and term
    entries: tuple[Entry, ...] = ()
    lineage: bytes = b""
    has_term_start: bool = False
    log_format: int = 3
    must_join: bool = False
    set_aside: tuple[tuple[Entry, ...], ...] = ()  # the entries of each log that was set aside
    unreported: int = 0
    backup: bytes | None = None

    @property
    def last(self) -> int:
        return self.compacted[0] + len(self.entries)


@dataclass(frozen=True)
class Found:
    holdings: Holdings
    states: frozenset[bytes]  # digests of the current state and of those set aside
    directory_id: int
    boots: int


@dataclass(frozen=True)
class Promise:
    """What a start must find. While a write is under way, there are two options."""

    options: tuple[Holdings, ...] = (Holdings(),)
    directory_id: int = 0  # 0 allows any
    boots: int = 0

    def check(self, found: Found, states: set[bytes]) -> None:
        if found.holdings not in self.options:
            names = [each.name for each in fields(Holdings)]
            pairs = {name: (getattr(found.holdings, name), getattr(self.options[0], name)) for name in names}
            raise AssertionError(
                "; ".join(f"{name} is {a!r:.150}, not {b!r:.150}" for name, (a, b) in pairs.items() if a != b)
            )
        assert found.states <= states, "the state is none that the node has ever had"
        assert self.directory_id in (0, found.directory_id), "the directory has another id"
        assert found.boots > self.boots, "the boot count repeats"


def digest(store: KeyValueStore) -> bytes:
    records = dict(store.iterate(b"", None))
    if STATE_KEY in records and not StateHeader.decode(records[STATE_KEY]).applied_index:
        del records[STATE_KEY]  # undoing the pieces of a first command leaves the header of an empty state
    return hashlib.sha1(b"".join(key + value for key, value in records.items())).digest()


@functools.lru_cache(maxsize=4)
def _config(data_dir: Path, **settings: Any) -> NodeConfig:
    settings |= {"listen_peer": CLUSTER["n1"], "snapshot_catchup_entries": 1}
    return NodeConfig(name="n1", data_dir=data_dir, initial_cluster=CLUSTER, **settings)


def _entries(log: LogStore) -> tuple[Entry, ...]:
    return tuple(log.entries(log.first_index(), log.last_index() + 1, 1 << 30))


class StorageDriver:
    """Calls a node's real storage as the node would, without Raft, a network or a node process.

    While it is stopped, a driver may be copied and given another `root`.
    """

    root: Path
    storage: NodeStorage

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.settings: dict[str, Any] = {"initial_cluster_token": f"token-{rng.getrandbits(32)}"}
        self.promises = [(0, Promise())]  # each holds from this number of recorded operations on
        self.model = MemoryStore()
        self.states = {digest(self.model)}
        self.snapshot: SnapshotFile | None = None  # the leader's
        self.is_running = False

    @property
    def config(self) -> NodeConfig:
        return _config(Path(f"{self.root}{DATA_DIR}"), **self.settings)

    @property
    def promise(self) -> Promise:
        return self.promises[-1][1]

    @property
    def held(self) -> Holdings:
        return self.promise.options[0]

    def note(self, **changes: Any) -> None:
        self.promises.append((recorder.count("operations"), replace(self.promise, **changes)))

    @contextmanager
    def writing(self, base: Holdings | None = None, **changes: Any) -> Iterator[None]:
        """The changes may take effect during the block, all or none. At its end, they are acknowledged."""
        after = replace(base or self.held, **changes)
        self.note(options=(*self.promise.options, after))
        yield
        self.note(options=(after,))

    def open(self) -> Found:
        """Open the data directory as `raftkv node` does, and read all of it."""
        config = self.config
        directory = config.data_dir
        join_info = _set_aside_corrupt_state(config)
        if join_info is None and must_join(config):
            join_info = JoinInfo(config.cluster_id, config.member_id, {})
        self.storage = storage = NodeStorage(config, join_info)
        self.spool = SnapshotSpool(directory / "snapshots")
        log, states, old_logs = storage.log, {digest(storage.state)}, []
        assert log.identity.cluster_id == config.cluster_id, "the node is in another cluster"
        for old in (*directory.glob("evidence-*"), *directory.glob("preserved-*")):
            with closing(LogStore.open(old / "log", log.identity, create=False)) as old_log:
                old_logs.append(_entries(old_log))
                with closing(StateStore.open(old / old_log.state_name, create=False)) as old_state:
                    states.add(digest(StateMachine(old_state).store))
        backup = directory / "backup"
        holdings = Holdings(
            log.hard_state,
            (log.snapshot().index, log.snapshot().term),
            _entries(log),
            log.lineage,
            TERM_START in log.term_starts,
            log.identity.format_version,
            join_info is not None,
            tuple(old_logs),
            len(set_aside.unreported(directory)),
            backup.read_bytes() if backup.exists() else None,
        )
        if self.snapshot and (parts := list(directory.glob("incoming/*.part"))):
            self._receive(self.snapshot).release()
            assert parts[0].read_bytes() == self.snapshot.path.read_bytes(), "a resumed transfer has a gap"
        return Found(holdings, frozenset(states), storage.directory_identity.id, log.boot_count)

    def start(self) -> None:
        found = self.open()
        self.promise.check(found, self.states)
        self.note(
            options=(found.holdings,), directory_id=found.directory_id, boots=found.boots
        )  # the node will act on all of it
        self.storage.machine.spill_changes = 3
        self.is_running = True

    def stop(self) -> None:
        self.is_running = False
        self.storage.log.close()
        self.storage.close()

    def vote(self) -> None:
        term, _, commit = astuple(self.held.hard_state)
        hard_state = HardState(term + 1, self.rng.randint(1, 3), commit)
        with self.writing(hard_state=hard_state):
            self.storage.log.append(hard_state, ())

    def new_entries(self, first: int, term: int, count: int, size: int = 0) -> tuple[Entry, ...]:
        def command(seq: int) -> Command:
            if not size and self.rng.random() < 0.15:  # written in pieces, if it finds enough keys
                everything = DeleteRangeRequest(key=b"k", range_end=b"l")
                return Command(seq, CommandKind.DELETE_RANGE, everything.SerializeToString())
            value = self.rng.randbytes(size or self.rng.choice((5, 5, 200, 200, 1500, 9000)))
            put = PutRequest(key=b"k%d" % self.rng.randrange(9), value=value)
            return Command(seq, CommandKind.PUT, put.SerializeToString())

        return tuple(
            Entry(index, term, EntryKind.NORMAL, encode_batch([Group(1, 1, (command(0), command(1)))]))
            for index in range(first, first + count)
        )

    def append(self, entries: tuple[Entry, ...] = (), *, size: int = 0, commit_all: bool = False) -> None:
        """Append entries. At times, those of a new term replace the uncommitted ones."""
        held, rng = self.held, self.rng
        term, vote, commit = astuple(held.hard_state)
        if not entries:
            first = held.last + 1
            if not term or rng.random() < 0.3:
                term, vote, first = term + 1, 0, rng.randint(commit + 1, first)
            entries = self.new_entries(first, term, 1 if size else rng.randint(1, 3), size)
        last = entries[-1].index
        hard_state = HardState(term, vote, last if commit_all else rng.randint(commit, last))
        kept = held.entries[: entries[0].index - held.compacted[0] - 1]
        with self.writing(hard_state=hard_state, entries=kept + entries):
            self.storage.log.append(hard_state, entries)

    def apply_to_model(self, entries: tuple[Entry, ...]) -> None:
        if entries:
            replay(StateMachine(self.model), entries)
            self.states.add(digest(self.model))

    def apply(self) -> None:
        machine, held = self.storage.machine, self.held
        due = tuple(each for each in held.entries if machine.applied_index < each.index <= held.hard_state.commit)
        self.apply_to_model(tuple(each for each in due if each.index > StateMachine(self.model).applied_index))
        if due:
            replay(machine, due)

    def compact(self) -> None:
        """Compact the log by the node's own code, up to the entry before the applied one."""
        storage, held = self.storage, self.held
        count = storage.machine.applied_index - 1 - held.compacted[0]
        if count < 1:
            return
        last = held.entries[count - 1]
        raft: Any = SimpleNamespace(
            conf_at=lambda _: storage.log.snapshot().conf,
            compacted=lambda _: recorder.hold_tables(False),  # reclaiming space waits for them
        )
        unused: Any = None
        compaction = LogCompaction(self.config, storage, raft, lambda _: None, _in_thread, unused)
        with self.writing(compacted=(last.index, last.term), entries=held.entries[count:]):
            asyncio.run(compaction._compact())

    def expect_snapshot(self, scratch: Path) -> None:
        """Make the snapshot of a leader that is ahead in a later term."""
        term, applied = self.held.hard_state.term + 1, StateMachine(self.model).applied_index
        count = self.held.hard_state.commit - applied + self.rng.randint(1, 3)
        self.apply_to_model(self.new_entries(applied + 1, term, count))
        meta = SnapshotMeta(applied + count, term, ConfState((1, 2, 3)))
        self.snapshot = SnapshotSpool(scratch / "leader").create(self.model, meta)

    def _receive(self, file: SnapshotFile) -> AssembledSnapshot:
        """Begin or resume the transfer, and complete it."""
        announced = self.config.data_dir, file.snapshot_id, file.meta, file.size
        assembled = AssembledSnapshot.open(*announced, file.blocks(), self.storage.state)
        while assembled.has_more_wants:
            for want in assembled.next_wants():
                recipe, data = [], file.read(want.offset, want.length).data
                if want.pieces:
                    recipe, data = file.recipe(want.offset, want.length, want.pieces.digests)
                assembled.add(want.offset, data, crc32c(data), recipe)
        return assembled

    def install(self) -> None:
        assert self.snapshot
        meta, state_name = self.snapshot.meta, self._receive(self.snapshot).finish()
        hard_state = HardState(meta.term, 0, meta.index)
        with self.writing(hard_state=hard_state, compacted=(meta.index, meta.term), entries=(), must_join=False):
            self.storage.log.install(meta, hard_state, state_name)
        replaced = self.storage.state
        self.storage.switch_state(self.storage.log.state_name)
        self.storage._replaced_states.clear()
        replaced.retire().join()


def _in_thread(function: Any) -> asyncio.Future[None]:
    return asyncio.get_running_loop().run_in_executor(None, function)
