"""A cluster in virtual time. Each member runs the real `assembly.Node` on a fake event loop, disk and network.

The members are called n1, n2 and so on. The member n1 listens on 127.0.0.1, n2 on 127.0.0.2, and so on, with port 2379
for clients and 2380 for peers. No real socket is connected.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import random
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Self, TypeVar

import pytest
import structlog

from raftkv.client import AsyncClient
from raftkv.client.blocking import stand_in
from raftkv.raft.types import DirectoryIdentity
from raftkv.rpc.connection import LOG
from raftkv.server.assembly import OUTDATED, Node
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.disk.node_storage import JoinInfo
from raftkv.server.environment import Environment
from raftkv.server.logs import unexpected
from raftkv.server.members.join import join
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings.config import NodeConfig
from tests.support.virtual.disk import Disk, Receiver, Sender, State, Storage
from tests.support.virtual.loop import Executor, Loop, Scheduler, running
from tests.support.virtual.network import Network

T = TypeVar("T")

EPOCH_S = 1_800_000_000
"""The wall clock at the start of a run."""


class LogWriter(RaftLogWriter):
    """Does the work of the log thread on the loop, after a delay."""

    def start(self) -> None:
        pass

    def _enqueue(self, job: Any) -> None:
        if self._jobs.empty():
            self._loop.call_later(running().scheduler.random.uniform(0, running().thread_s), self.close)
        super()._enqueue(job)

    def close(self) -> None:
        """Finish the queued jobs."""
        self._jobs.put(None)
        self._process_jobs()


class SlowReceiver(Receiver):
    """Delays each snapshot by up to 0.1 s, which stands for its transfer and for the worker process that loads it."""

    async def snapshot(self, call: Any) -> None:
        self._check_caller(call)
        await asyncio.sleep(running().scheduler.random.uniform(0, 0.1))
        await super().snapshot(call)


class Member:
    """One member of the cluster. Its configuration and its disk outlast the processes that run it."""

    loop: Loop
    """The event loop of the latest process. `loop.stall` freezes the process."""
    node: Node
    """The parts of the latest process. A member that is still joining has none."""

    def __init__(self, cluster: Cluster, config: NodeConfig) -> None:
        self.cluster, self.config, self.name = cluster, config, config.name
        self.disk = self.new_disk()
        self._storage: Storage | None = None

    def new_disk(self) -> Disk:
        """Return an empty disk. Assign it to `disk` while the member is down, to replace its disk."""
        return Disk(DirectoryIdentity(self.cluster.random.getrandbits(63) | 1), state=State(random=self.cluster.random))

    @property
    def is_up(self) -> bool:
        return hasattr(self, "loop") and not self.loop.is_dead

    def new_loop(self) -> Loop:
        return Loop(self.cluster.scheduler, self.name, self.cluster.network)

    def open_storage(self, join_info: JoinInfo | None) -> Storage:
        return Storage(self.config, self.disk, join_info)

    def environment(self) -> Environment:
        """Return the clocks, randomness, threads and connections that a node gets in place of the real ones."""
        cluster, clock = self.cluster, self.loop.time
        return Environment(
            clock=clock,
            boot_clock=clock,
            machine_clock=lambda: cluster.scheduler.now,
            wall_clock=cluster.wall_clock,
            thread_clock=partial(next, itertools.count(0.0, 0.001)),
            random=cluster.random,
            executor=Executor,
            dial_peer=cluster.network.dial,
            dial_client_port=cluster.network.dial,
            hash_password=lambda password, cost: cluster.random.randbytes(cost) + password,
            check_password=lambda password, hashed: hashed[self.config.bcrypt_cost :] == password,
            log_writer=LogWriter,
            snapshot_sender=Sender,
            snapshot_receiver=SlowReceiver,
        )

    def start(self) -> None:
        """Start a process, as `raftkv.server.node` does. Unless it must join first, `node` exists on return."""
        caller, self.loop = asyncio._get_running_loop(), self.new_loop()
        self._stop: asyncio.Future[str] = self.loop.create_future()
        self._is_stop_wanted = False
        self.cluster.scheduler.note("START", self.name)
        if (facts := self.disk.set_aside_facts) is not None:
            self.set_data_aside(facts)
        join_info = None if self.disk.has_members else self.disk.join_info
        is_joiner = self.config.join or self.config.initial_cluster_state == "existing"
        asyncio._set_running_loop(self.loop)
        if is_joiner and join_info is None and not self.disk.has_members:
            self.loop.spawn(self._join())
        else:
            self._open(join_info)
        asyncio._set_running_loop(caller)

    def set_data_aside(self, facts: Any) -> None:
        """Replace the disk with an empty one that knows how to rejoin, as a node does with data that it cannot use."""
        disk = self.new_disk()
        self.disk = replace(disk, join_info=JoinInfo.from_facts(facts), awaiting_directory=disk.id.id)

    async def _join(self) -> None:
        self._open(await join(self.config, self.environment()))

    def _open(self, join_info: JoinInfo | None) -> None:
        config, loop, network = self.config, self.loop, self.cluster.network
        storage = self._storage = self.open_storage(join_info)
        # A fatal error of the storage must end the run, and not the test's own process.
        storage.exit_fatal = loop.fail
        node = self.node = Node(config, self.environment(), storage, NodeTls(config))
        node.on_must_restart = self._request_stop
        loop.spawn(self._serve(node))
        network.listen(config.listen_peer, node.peer_server)
        network.listen(config.listen_client, node.client_server)

    def _request_stop(self, reason: str) -> None:
        if not self._stop.done():
            self._stop.set_result(reason)

    async def _serve(self, node: Node) -> None:
        async with node.tasks.group:
            node.start()
            reason = await self._stop
            await node.stop()
        node.close()
        self.loop.is_dead = True
        self.cluster.scheduler.at(self.cluster.scheduler.now, self._exit_or_restart, reason)

    def _exit_or_restart(self, reason: str) -> None:
        """End a process that has stopped, and start a new one if the node itself has asked for the restart."""
        self.end_process(keeps_state=True)
        if not self._is_stop_wanted:
            if reason == OUTDATED and self.node.raft.log.last == 0:
                self.disk, self.config = self.new_disk(), replace(self.config, initial_cluster_state="existing")
            self.start()

    async def call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine inside the process, and return its result."""
        task, done = self.loop.create_task(coroutine), asyncio.Event()
        task.add_done_callback(lambda _: done.set())
        await done.wait()
        return task.result()

    async def stop(self) -> None:
        """Stop the process as SIGTERM does, and wait until it has ended."""
        if self._storage is None:
            return await self.crash()
        self._is_stop_wanted, loop = True, self.loop
        self._request_stop("SIGTERM")
        while self._storage is not None and self.loop is loop:  # noqa: ASYNC110 - in virtual time
            await asyncio.sleep(0.01)
        return None

    async def crash(self, *, keeps_state: bool = True) -> None:
        """Kill the process. Unless `keeps_state`, the power is cut too, and the unsynced writes are lost."""
        self._is_stop_wanted = True
        if self.is_up:
            self.loop.is_dead = True
            self.cluster.scheduler.at(self.cluster.scheduler.now, self.end_process, keeps_state)
        await asyncio.sleep(0.0001)

    def end_process(self, keeps_state: bool) -> None:
        """Discard the process and break its connections. This unwinds its tasks, so never call it in a task."""
        storage, self._storage = self._storage, None
        if storage is not None:
            self.disk = storage.left_behind(keeps_state=keeps_state)
            self.node.tasks.stopping = True
            self.node.runtime.stop()
            self.node.runtime.close()
        self.cluster.network.sever_all(self.loop)
        self.loop.kill()


class Cluster:
    """The members, the network, and the loop of the clients. Use it in a `with` block, and call `run` there."""

    member_class = Member

    def __init__(self, seed: int = 0) -> None:
        self._seed = seed
        self.scheduler = Scheduler(seed)
        self.random = self.scheduler.random
        self.network = Network(self.scheduler)
        self.loop = Loop(self.scheduler, "clients", self.network)
        self.members: list[Member] = []
        self._exit_stack = contextlib.ExitStack()

    def wall_clock(self) -> float:
        return EPOCH_S + self.scheduler.now

    def add(self, number: int, founders: int = 0, **settings: Any) -> Member:
        """Add the member `n<number>`, without starting it. `founders` is the size of `initial_cluster`."""
        addresses = {f"n{n}": f"127.0.0.{n}:2380" for n in range(1, founders + 1)}
        name, host = f"n{number}", f"127.0.0.{number}"
        config = NodeConfig(
            name=name,
            data_dir=Path(name),
            listen_peer=f"{host}:2380",
            listen_client=f"{host}:2379",
            **({"initial_cluster": addresses} if addresses else {}),
            **settings,
        )
        self.network.names[host] = name
        self.members.append(self.member_class(self, config))
        return self.members[-1]

    async def start(self, count: int = 1, **settings: Any) -> list[Member]:
        """Start a new cluster, and wait until every node serves and has published its addresses."""
        for number in range(1, count + 1):
            self.add(number, count, **settings).start()

        def is_ready(member: Member) -> bool:
            # A founder may restart itself meanwhile, which gives the member a new `node`.
            api = member.node.api
            return not api.not_serving_reasons and len(api.machine.members) >= count

        while not all(map(is_ready, self.members)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return self.members

    def leaders(self) -> list[Member]:
        """Return the members that believe that they lead."""
        return [each for each in self.members if each.is_up and each._storage and each.node.consensus.is_leader()]

    def client(self, *members: Member, **options: Any) -> AsyncClient:
        """Return a client of these members, or of all. It belongs to the loop on which it is first used."""
        return AsyncClient([member.config.listen_client for member in members or self.members], **options)

    def run(self, coroutine: Coroutine[Any, Any, T], timeout_s: float = 3600) -> T:
        """Run the coroutine on `loop`, and the nodes with it. An unexpected error in any of them ends the run."""
        try:
            return self.scheduler.run(self.loop.create_task(coroutine), timeout_s)
        finally:
            asyncio._set_running_loop(None)

    def __enter__(self) -> Self:
        """Take over what the process has only once: its logs, and the clocks and randomness of the SDK and `rpc`."""
        stack = self._exit_stack
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(time, "monotonic", _on_virtual_loops(time.monotonic, Loop.time))
        patch.setattr(time, "clock_gettime", _on_virtual_loops(time.clock_gettime, lambda loop, _: loop.time()))
        patch.setattr(time, "time", _on_virtual_loops(time.time, lambda _: self.wall_clock()))
        patch.setattr(random, "_urandom", _on_virtual_loops(random._urandom, lambda _, n: self.random.randbytes(n)))
        seed, seeds = random.Random.seed, random.Random(self._seed)
        patch.setattr(random.Random, "seed", lambda each, a=None: seed(each, seeds.random() if a is None else a))
        stack.callback(random.setstate, random.getstate())
        random.seed(self.random.getrandbits(64))
        stack.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())
        sys.set_asyncgen_hooks(None, _on_virtual_loops(lambda _: None, Loop.close_generator))

        # The SDK's stand-in is a real thread, which cannot run in virtual time.
        patch.setattr(stand_in, "_start", _on_virtual_loops(stand_in._start, lambda *_: None))
        # Otherwise the rate limit for unexpected errors would hide an error that an earlier run has logged too.
        patch.setattr(unexpected, "_log_by_error_id", {})
        stack.callback(structlog.configure, **structlog.get_config())
        structlog.configure(processors=[self._log], wrapper_class=structlog.make_filtering_bound_logger(0))
        handler = logging.Handler(logging.ERROR)
        handler.emit = self._log_of_rpc
        patch.setattr(LOG, "handlers", [*LOG.handlers, handler])
        return self

    def _log_of_rpc(self, record: logging.LogRecord) -> None:
        """End the run if the gRPC layer of a node logs an exception."""
        loop = asyncio._get_running_loop()
        if record.exc_info and any(loop is getattr(member, "loop", self) for member in self.members):
            loop.fail(record.exc_info[1])

    def _log(self, logger: object, level: str, fields: Any) -> Any:
        """Add a node's log line to the scheduler's trace instead of printing it. An internal error ends the run."""
        if isinstance(loop := asyncio._get_running_loop(), Loop):
            # This field has the real time, which would make the traces of one seed differ.
            fields.pop("since", None)
            if fields["event"] == "internal_error":
                loop.fail(fields["exc_info"])
            self.scheduler.note(loop.name, fields.pop("event"), fields)
        raise structlog.DropEvent

    def __exit__(self, *_: object) -> None:
        with self._exit_stack:
            self._exit_stack.callback(asyncio._set_running_loop, None)
            self.loop.kill()
            for member in self.members:
                if hasattr(member, "loop"):
                    member.end_process(keeps_state=True)


def _on_virtual_loops(real: Callable[..., T], virtual: Callable[..., T]) -> Callable[..., T]:
    """Return a function that is `virtual(loop, ...)` in virtual time, and `real(...)` elsewhere."""

    def call(*args: Any) -> T:
        loop = asyncio._get_running_loop()
        return virtual(loop, *args) if isinstance(loop, Loop) else real(*args)

    return call
