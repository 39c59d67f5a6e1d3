"""The faults of one run. Each fault undoes itself, and they overlap freely."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import TYPE_CHECKING, Any

from raftkv import RaftkvError
from tests.soak.applications.judge import LONG_OUTAGE_S, LONG_REFUSAL_S
from tests.soak.applications.process import Machine, State
from tests.soak.applications.refusals import Refusal
from tests.support.virtual.cluster import Member

if TYPE_CHECKING:
    from tests.soak.applications.world import ApplicationSimulation

Fault = Callable[[], Coroutine[Any, Any, None]]
FAULTY_TTLS = 8
LONG_REFUSAL_SHARE = 0.1


class Faults:
    """Injects a random subset of the kinds of fault, so that some seeds repeat one kind many times."""

    def __init__(self, world: ApplicationSimulation) -> None:
        self._world = world
        self._draw = draw = world.random
        every_kind = (
            *(self.kill_node, self.stop_node, self.freeze_node, self.isolate_node, self.lose_quorum, self.compact),
            *(self.reset_connections, self.forget_connections, self.black_hole, self.strand_calls),
            *(self.kill_process, self.stop_process, self.fill_cluster, self.revoke_permission),
        )
        self.kinds: list[Fault] = draw.sample(every_kind, draw.randint(3, len(every_kind)))
        self._long_outage_comes = draw.choices(("first", "last", "never"), weights=(2, 1, 7))[0]
        self.long_refusal: Refusal | None = None
        if self._long_outage_comes == "never" and draw.random() < LONG_REFUSAL_SHARE:
            self.long_refusal = draw.choices(list(Refusal), weights=(2, 1, 1))[0]
            self.kinds = []
        self._ambush_share = 0.0
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def need_users(self) -> bool:
        return self.revoke_permission in self.kinds or self.long_refusal not in (None, Refusal.FULL)

    async def run(self) -> None:
        """Inject the faults, and return when the last has ended."""
        world, draw = self._world, self._draw
        if self.long_refusal:
            # No fault follows, because the restart of a process would revive the work that the refusal has ended.
            await self._long_refusal(self.long_refusal)
            return
        if self._long_outage_comes == "first":
            await self._long_outage()
        self._ambush_share = draw.choice((0, 0.0005, 0.002))
        end = world.now + FAULTY_TTLS * world.ttl
        while world.now < end:
            fault = draw.choice(self.kinds)
            world.counts[fault.__name__.replace("_", " ")] += 1
            self._start(fault())
            # A stalled process later sees the fault, its consequences and its own timers in one turn of its loop.
            if draw.random() < 0.7:
                self._start(self._stall(self._some(world.machines), draw.choice((0, 0, self._duration()))))
            await asyncio.sleep(world.duration(0.01, 3 * world.ttl))
        self._ambush_share = 0
        while unfinished := [each for each in self._tasks if not each.done()]:
            await asyncio.wait(unfinished)
        if self._long_outage_comes == "last":
            await self._long_outage()

    def ambush(self, machine: Machine) -> None:
        """Sometimes hit a process that has just run something. A fault at a random time mostly finds it idle."""
        if self._ambush_share and self._draw.random() < self._ambush_share:
            self._world.counts["ambushes"] += 1
            if self._draw.random() < 0.6:
                self._stall_now(machine)
            if self._draw.random() < 0.5:
                fault = self._draw.choice((self.reset_connections, self.black_hole, self.stop_process))
                self._start(fault([machine]))

    def _start(self, fault: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(self._world.loop.spawn(fault))

    def _some(self, choices: list[Any]) -> list[Any]:
        return self._draw.sample(choices, self._draw.randint(1, len(choices)))

    def _node(self) -> Member:
        return self._draw.choice((self._draw.random() < 0.5 and self._world.leaders()) or self._world.members)

    def _duration(self) -> float:
        return self._world.duration(0.2, 2 * self._world.ttl)

    def _note(self, what: str, *targets: object) -> None:
        self._world.scheduler.note("FAULT", what, *targets)

    # Nodes

    async def kill_node(self) -> None:
        async with self._killed([self._node()]):
            await asyncio.sleep(self._duration())

    async def stop_node(self) -> None:
        if (node := self._node()).is_up:
            self._note("stop", node)
            await node.stop()
            await asyncio.sleep(self._duration())
            self._revive(node)

    async def freeze_node(self) -> None:
        await self._freeze([self._node()], self._duration())

    async def isolate_node(self) -> None:
        """Cut a node off from its peers, while its clients still reach it."""
        node = self._node()
        seconds = self._duration()
        self._note("isolate", node, f"{seconds:.3f} s")
        for other in self._world.members:
            self._world.network.cut(node.name, other.name, seconds)
            self._world.network.cut(other.name, node.name, seconds)
        await asyncio.sleep(seconds)

    async def lose_quorum(self) -> None:
        nodes = self._draw.sample(self._world.members, self._draw.choice((2, 3)))
        if self._draw.random() < 0.4:
            await self._freeze(nodes, self._duration())
        else:
            async with self._killed(nodes):
                await asyncio.sleep(self._duration())

    async def compact(self) -> None:
        """Discard the history that a stalled or disconnected watch still needs."""
        await asyncio.sleep(self._duration())
        self._note("compact")
        with contextlib.suppress(RaftkvError):
            await self._world.feeder.compact(self._world.ledger.model.revision)

    async def _freeze(self, nodes: list[Member], seconds: float) -> None:
        self._note("freeze", *nodes, f"{seconds:.3f} s")
        for node in nodes:
            node.loop.stall(seconds)
        await asyncio.sleep(seconds)

    @contextlib.asynccontextmanager
    async def _killed(self, nodes: list[Member]) -> AsyncIterator[None]:
        self._note("kill", *nodes)
        await asyncio.gather(*(node.crash(keeps_state=self._draw.random() < 0.5) for node in nodes))
        yield
        for node in nodes:
            self._revive(node)

    def _revive(self, node: Member) -> None:
        if not node.is_up:
            node.start()

    # Refusals

    async def fill_cluster(self) -> None:
        async with self._world.operator.refusing(Refusal.FULL):
            await asyncio.sleep(self._duration())

    async def revoke_permission(self) -> None:
        async with self._world.operator.refusing(self._draw.choice((Refusal.READ_ONLY, Refusal.NO_ACCESS))):
            await asyncio.sleep(self._duration())

    async def _long_refusal(self, refusal: Refusal) -> None:
        """Refuse the workers for so long that they must say why more than once. One process starts meanwhile."""
        world = self._world
        world.counts["long refusals"] += 1
        async with world.operator.refusing(refusal):
            newcomer = self._draw.choice(world.machines)
            await self._kill_and_start(newcomer)
            await asyncio.sleep(LONG_REFUSAL_S)
            world.judge.check_reports_of(refusal, newcomer.process)

    # Connections

    def _servers(self) -> list[Any]:
        return [*self._world.members, self._world.proxy]

    async def reset_connections(self, machines: list[Machine] | None = None) -> None:
        machines = machines or self._some(self._world.machines)
        servers = self._some(self._servers())
        self._note("reset", *machines, *servers)
        for machine in machines:
            for server in servers:
                self._world.network.reset(machine.name, server.name)

    async def forget_connections(self) -> None:
        machine = self._draw.choice(self._world.machines)
        self._note("forget", machine)
        self._world.network.forget(machine.name)

    async def strand_calls(self) -> None:
        self._note("strand the lasting calls in the proxy")
        self._world.proxy.strand_lasting_calls()

    async def black_hole(self, machines: list[Machine] | None = None) -> None:
        async with self._dropped(machines or self._some(self._world.machines), self._some(self._servers())):
            await asyncio.sleep(self._duration())

    @contextlib.asynccontextmanager
    async def _dropped(self, these: list[Any], those: list[Any]) -> AsyncIterator[None]:
        self._note("drop packets between", *these, "and", *those)
        network = self._world.network
        earlier = set(network.dropped)
        network.drop([each.name for each in these], [each.name for each in those])
        links = network.dropped - earlier
        yield
        self._note("pass packets between", *these, "and", *those)
        network.dropped -= links

    # Processes

    async def _stall(self, machines: list[Machine], delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        for machine in machines:
            self._stall_now(machine)

    def _stall_now(self, machine: Machine) -> None:
        seconds = self._duration() if self._draw.random() < 0.6 else self._world.duration(0.002, 0.2)
        self._note("stall", machine, f"{seconds:.3f} s")
        self._world.counts["stalls"] += 1
        machine.process.loop.stall(seconds)
        self._start(asyncio.sleep(seconds))

    async def kill_process(self) -> None:
        machine = self._draw.choice(self._world.machines)
        was_running = machine.process.state is State.RUNNING
        machine.process.kill()
        if was_running:
            await self._restart(machine)

    async def stop_process(self, machines: list[Machine] | None = None) -> None:
        machine = self._draw.choice(machines or self._world.machines)
        if machine.process.state is State.RUNNING:
            machine.process.stop()
            await self._restart(machine)

    async def _restart(self, machine: Machine) -> None:
        await machine.process.ended.wait()
        await asyncio.sleep(self._world.duration(0.01, self._world.ttl))
        machine.start()

    async def _kill_and_start(self, machine: Machine) -> None:
        machine.process.kill()
        await asyncio.sleep(0.01)
        machine.start()

    async def _long_outage(self) -> None:
        """Keep all workers from the cluster for so long that each must say so. One process starts meanwhile."""
        world = self._world
        world.counts["long outages"] += 1
        without_quorum = self._killed(self._draw.sample(world.members, self._draw.choice((2, 3))))
        without_network = self._dropped(world.machines, self._servers())
        async with self._draw.choice((without_quorum, without_network)):
            await self._kill_and_start(self._draw.choice(world.machines))
            await asyncio.sleep(LONG_OUTAGE_S)
            world.judge.check_complaints(world.workers)
