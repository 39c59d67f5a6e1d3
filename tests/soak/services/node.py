"""A real `Runtime` with its real services and peer links, on a disk in memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftkv.raft.core import Raft
from raftkv.raft.types import ConfState, Index, NodeId, Store, Term, TermStart
from raftkv.replica.effects import Apply
from raftkv.replica.replica import Replica
from raftkv.rpc.methods import MethodServer
from raftkv.server import services
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.disk.node_storage import JoinInfo, NodeStorage
from raftkv.server.members.rejoin import rejoin
from raftkv.server.members.relay import CHANGE_PATH, MemberChangeService
from raftkv.server.node import _raft_config
from raftkv.server.peers.incoming import PeerService
from raftkv.server.peers.links import DIAL_TIMEOUT_S, SNAPSHOT_PATH, STREAM_PATH
from raftkv.server.runtime.runtime import Runtime
from raftkv.server.settings.config import NodeConfig, founding_conf, member_id
from raftkv.server.snapshots.sender import SnapshotSender
from raftkv.sim.disk import SimLog
from raftkv.state.machine import Results, StateMachine
from raftkv.state.store import MemoryStore
from raftkv.storage.log.keys import Identity
from tests.soak.services.ledger import OwnedPayload
from tests.soak.services.loop import Loop, running
from tests.soak.services.network import Call, Connection, served_call

if TYPE_CHECKING:
    from tests.soak.services.world import World


class Log(SimLog):
    def save_history(self, history: bytes) -> None:
        self.history = history

    def save_term_starts(self, starts: Sequence[TermStart]) -> None:
        self.term_starts = tuple(starts)

    def needs_format_for(self, conf: ConfState) -> bool:
        return False

    def reclaim_space(self) -> bool:
        return False


class State(MemoryStore):
    """A store that a crash sets back to `durable`."""

    filter_incomplete = False

    def __init__(self, pairs: Iterable[tuple[bytes, bytes]] = ()) -> None:
        super().__init__()
        super().write(pairs, ())
        self.sync()

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes]) -> None:
        super().write(puts, deletes)
        if running().scheduler.random.random() < 0.05:
            self.sync()

    def sync(self) -> None:
        self.durable = self.copy()

    def size_bytes(self) -> int:
        return 0

    def fill_filter(self, count: int) -> bool:
        return False

    def retire(self) -> None:
        pass


class Storage(NodeStorage):
    def __init__(self, world: World, config: NodeConfig, log: Log, state: State, store: Store) -> None:
        self._world, self._config, self.directory, self.log = world, config, config.data_dir, log
        token, members = config.initial_cluster_token, config.initial_cluster
        self._startup_members = {member_id(name, address, token): (name, address) for name, address in members.items()}
        self.identity = Identity(cluster_id=config.cluster_id, node_id=config.member_id, name=config.name)
        self.store = store
        self.states = {log.state_name: state}
        self.state, self._replaced_states = state, []
        self.machine = StateMachine(state)
        self._check_state()
        world.ledger.check_store(self.machine)

    def _open_state(self, *, create: bool) -> Any:
        return self.states[self.log.state_name]

    def switch_state(self) -> StateMachine:
        self._world.counts["installed snapshots"] += 1
        self._world.ledger.check_store(super().switch_state())
        return self.machine

    def apply(
        self, applies: Sequence[Apply], conf: ConfState | None, must_pause: Callable[[], bool]
    ) -> Generator[None, None, Results]:
        world, spilled = self._world, self.machine.spilled_batches

        def pause() -> bool:
            if is_paused := must_pause():
                world.counts["pauses in applying"] += 1
                running().stall(world.random.uniform(0, world.slice_s))
            return is_paused

        world.ledger.record(applies)
        results = yield from super().apply(applies, conf, pause)
        world.ledger.check_state(self.machine)
        world.counts["batches written in parts"] += self.machine.spilled_batches - spilled
        return results

    def exit_fatal(self, error: BaseException) -> None:
        if not running().is_dead:
            self._world.scheduler.fail(error)


class LogWriter(RaftLogWriter):
    """Does the work of the disk thread on the loop, after a delay."""

    def start(self) -> None:
        pass

    def _enqueue(self, job: Any) -> None:
        if self._jobs.empty():
            self._loop.call_later(running().scheduler.random.uniform(0, running().thread_s), self._work)
        super()._enqueue(job)

    def _work(self) -> None:
        self._jobs.put(None)
        self._process_jobs()


class Sender(SnapshotSender):
    """Sends the state in one message."""

    async def _snapshot_file(self, index: Index) -> Any:
        return SimpleNamespace(meta=self._current_meta(), view=self._storage.machine.view(), size=0)

    async def _transfer(self, peer: NodeId, file: Any, term: Term) -> int:
        connection = await self._peers.dial(self._peers.address(peer), DIAL_TIMEOUT_S)
        call = connection.open(SNAPSHOT_PATH, self._peers.metadata(peer, with_snapshot=True))
        call.send((term, file))
        await call.read()
        return 0


class OwningReplica(Replica):
    def propose(self, kind: int, payload: bytes, waiter: object, *, leader_only: bool = False) -> Any:
        if (call := served_call.get()) and call.request and not leader_only:
            payload = OwnedPayload(payload)
            payload.request = call.request
        return super().propose(kind, payload, waiter, leader_only=leader_only)


class Node:
    """One member, across its processes."""

    runtime: Runtime
    services: services.Services

    def __init__(self, world: World, name: str, members: dict[str, str], quota_bytes: int, **settings: Any) -> None:
        self._world, self.name = world, name
        self.config = NodeConfig(name=name, data_dir=Path(name), initial_cluster=members, **settings)
        object.__setattr__(self.config, "quota_backend_bytes", quota_bytes)  # below what the setting allows
        self._log = Log(founding_conf(members, self.config.initial_cluster_token))
        self._state = State()
        self._store = Store(self.config.member_id)
        self.set_aside_facts: Mapping[str, Any] | None = None
        """Set when the node has marked its data to be set aside."""
        self._asks_readmission = False

    def start(self) -> None:
        """Start a process, as `raftkv.server.node` does."""
        world, config, caller = self._world, self.config, running()
        self.loop = loop = Loop(world.scheduler, self.name, rate=world.random.uniform(0.991, 1.009))
        loop.thread_s = world.random.choice((0.001, 0.005, 0.03))
        asyncio._set_running_loop(loop)
        if self.set_aside_facts is not None:
            self._set_data_aside(self.set_aside_facts)
        storage = Storage(world, config, self._log, self._state, self._store)
        incarnation = world.random.getrandbits(63) | 1
        applied_index = storage.machine.applied_index
        # Without the cache, a follower that misses a compaction of the log needs a snapshot.
        raft_config = replace(_raft_config(config), cache_bytes_max=world.random.choice((0, 0, 500)))
        raft = Raft(config.member_id, raft_config, self._log, applied_index, Random(incarnation), storage.store)
        self.runtime = runtime = Runtime(config, storage, OwningReplica(raft, incarnation), incarnation, self._dial)
        self._peer_service = PeerService(runtime.node_id, runtime.gate, runtime.peer_host, runtime.incoming)
        server = MethodServer({STREAM_PATH: self._peer_service.stream, SNAPSHOT_PATH: self._receive_snapshot})
        server.add(CHANGE_PATH, MemberChangeService(runtime, self._peer_service).change)
        self.services = services.register(server, runtime)
        runtime.on_corrupt_state = lambda: world.restart_soon(self)
        if self._asks_readmission:
            runtime.gate_host.on_votes_ignored = lambda: runtime.spawn(rejoin(runtime, runtime.gate), "rejoin")
        world.network.servers[self.name] = (loop, server._handlers)
        runtime.start(SimpleNamespace(create_task=lambda coroutine, name: loop.spawn(coroutine)))
        asyncio._set_running_loop(caller)

    def _set_data_aside(self, facts: Mapping[str, Any]) -> None:
        assert not facts["committed"], "a node gives up data that took writes, although no disk was lost"
        config, self.set_aside_facts = self.config, None
        self._asks_readmission = JoinInfo.from_facts(facts) is not None
        founders = founding_conf(config.initial_cluster, config.initial_cluster_token)
        self._log, self._state = Log(ConfState() if self._asks_readmission else founders), State()
        self._store = Store(self._world.random.getrandbits(63) | 1)
        self._world.counts["nodes that started over"] += 1

    def crash(self, keeps_state: bool) -> None:
        """End the process. Unless `keeps_state`, the unsynced writes are lost too. Never call this in a task."""
        log, state = self._log, self.runtime.storage.states[self._log.state_name]
        self._log = log.copy()
        self._log.__class__ = Log
        self._state = State((state if keeps_state else state.durable).iterate(b"", None))
        for call in [call for call in self._world.network.calls if call.loop is self.loop]:
            call.sever()
        self.runtime.cancel_tasks()
        self.runtime._closed = True
        self.loop.kill()

    async def _dial(self, address: str, timeout_s: float) -> Any:
        network, target = self._world.network, self._world.name_at(address)
        if network.is_cut(self.name, target) or network.is_cut(target, self.name):
            await asyncio.sleep(self._world.random.uniform(0, timeout_s))
            raise TimeoutError
        if network.servers[target][0].is_dead:
            raise ConnectionRefusedError
        return Connection(network, target)

    async def _receive_snapshot(self, call: Call) -> None:
        sender, runtime = self._peer_service.check_caller(call, is_snapshot=True), self.runtime
        term, file = await call.read()
        await asyncio.sleep(self._world.random.uniform(0, 0.1))
        name = f"state-{next(self._world.scheduler.serials)}"
        runtime.storage.states[name] = State(file.view.iterate(b"", None))
        runtime.on_snapshot(sender, max(term, runtime.term), file.meta, name)
