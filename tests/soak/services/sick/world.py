"""One run: the nodes, the callers, and what each fault of the plan does."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from random import Random

import pytest

from raftkv import RaftkvError
from raftkv.replica import corruption_check
from tests.simulator.run import SeedFailed
from tests.soak.scratch import scratch_folder
from tests.soak.services.sick.callers import Callers, Record
from tests.soak.services.sick.faults import Fault, draw_plan
from tests.soak.services.sick.node import DISK_MIB, SickMember
from tests.support.virtual.cluster import Cluster

CLIENTS = "clients"
MTU_BYTES = 1400
EVENTS_SHOWN = 60

Link = tuple[str, str]


def between(these: Collection[str], those: Collection[str]) -> list[Link]:
    return [link for a, b in itertools.product(these, those) if a != b for link in ((a, b), (b, a))]


class SickNodeSimulation(Cluster):
    """Plays the plan of a seed in virtual time. With `kills`, this is the twin, which kills each sick node instead."""

    member_class = SickMember

    def __init__(self, seed: int, *, kills: bool = False) -> None:
        super().__init__(seed)
        self.seed, self.plan, self._kills = seed, draw_plan(seed), kills
        self.counts = Counter({"simulator seeds": 1})
        self.network.delay_s = 0.0005
        self._draw = Random(f"details {seed}")
        self._began_at = 0.0
        self._drops = Counter[Link]()  # how many faults cut each link

    def now(self) -> float:
        """Return the time of the plan."""
        return self.scheduler.now - self._began_at

    def play(self) -> Record:
        with scratch_folder("sick") as folder, contextlib.chdir(folder), pytest.MonkeyPatch.context() as patch, self:
            for name in ("ROUND_PAUSE_S", "PASS_GAP_S"):  # so that damage is found within the run
                patch.setattr(corruption_check, name, 1.0)
            for number in range(1, self.plan.size + 1):
                Path(f"n{number}").mkdir()  # for the marker files
            try:
                return self.run(self._play(), timeout_s=self.plan.end + 60)
            except Exception as error:
                raise self.failure(f"{type(error).__name__}: {error}") from error

    def failure(self, problem: str, until: float = math.inf) -> SeedFailed:
        events = [(time - self._began_at, what) for time, *what in self.scheduler.trace]
        lines = [f"{time:8.4f} {' '.join(map(str, what))}" for time, what in events if 0 < time <= until]
        problem = f"seed {self.seed}{' (twin)' * self._kills}: {problem}"
        return SeedFailed("\n".join((problem, str(self.plan), *lines[-EVENTS_SHOWN:], problem)))

    async def _play(self) -> Record:
        await self.start(self.plan.size)
        self.members = sorted(self.members, key=lambda member: member not in self.leaders())
        self._began_at = self.scheduler.now
        callers = Callers(self, self.now, value_bytes=MTU_BYTES + 100)
        async with callers.working():
            # The twin is spared the earlier blips, so that it cannot share their aftereffects.
            for fault in itertools.dropwhile(lambda fault: self._kills and not fault.is_lasting, self.plan.faults):
                self.loop.spawn(self._inject(fault, self.members[fault.node]))
            await asyncio.sleep(self.plan.end - self.now())
        self.counts["waits"] = len(callers.record.waits)
        self.counts["repairs"] += sum("replica_differs" in event for event in self.scheduler.trace)
        return callers.record

    async def _inject(self, fault: Fault, node: SickMember) -> None:
        await asyncio.sleep(fault.at - self.now())
        self.scheduler.note("FAULT", fault.kind, node.name)
        self.counts["faults"] += 1
        if not fault.is_lasting:
            await self._disturb(fault.kind, node, fault.seconds)
            self.scheduler.note("END", fault.kind, node.name)
        elif self._kills or fault.kind == "killed":
            await node.crash()
        elif links := self._links_cut_by(fault.kind, node.name):
            self.scheduler.note("CUT", *map(">".join, links))
            self._drop(links)
        elif node.is_up:
            await self._sicken(fault.kind, node)

    @property
    def _hosts(self) -> list[str]:
        return [CLIENTS, *(member.name for member in self.members)]

    def _drop(self, links: list[Link], change: int = 1) -> None:
        self._drops.update(dict.fromkeys(links, change))
        self.network.dropped = set(+self._drops)

    def _links_cut_by(self, kind: str, name: str) -> list[Link]:
        links, draw = between([name], self._hosts), self._draw
        to_peers = [link for link in links if CLIENTS not in link]
        return {
            "silent": links,
            "cut from clients": between([name], [CLIENTS]),
            "cut from peers": to_peers,
            "deaf": [link for link in draw.choice((links, to_peers)) if link[1] == name],
            "mute": [link for link in draw.choice((links, to_peers)) if link[0] == name],
            "some links cut": draw.sample(links, draw.randint(1, len(links) - 2)),
        }.get(kind, [])

    async def _sicken(self, kind: str, node: SickMember) -> None:
        network, draw, links = self.network, self._draw, between([node.name], self._hosts)
        match kind:
            case "frozen":
                node.loop.stall(3600)
            case "forgotten":
                network.forget(node.name)
            case "small MTU":
                network.packet_bytes_max |= dict.fromkeys(links, MTU_BYTES)
            case "lossy":
                network.loss |= dict.fromkeys(links, 0.1)
            case "full disk":
                node.free_mib = draw.choice((20, 55, 100))
            case "stalled disk":
                node.sync_s = math.inf
            case "slow disk":
                node.sync_s = draw.choice((0.2, 0.3, 0.6))
            case "damaged":  # a key without a history, which the scrub is about to find
                state = node.node.storage.state
                state.write([(b"cghost", state.get(b"ckey") or b"")], ())
                node.node.api.scrub._last = None
            case "wiped":
                await node.crash()
                node.disk = node.new_disk()
                node.start()
            case "removed":
                async with self.client() as client:
                    with contextlib.suppress(RaftkvError):  # refused while another member is away
                        await client.cluster.remove(node.name)
                        self.counts["removed members"] += 1
            case _:
                raise ValueError(kind)

    async def _disturb(self, kind: str, node: SickMember, seconds: float) -> None:
        hosts = self._hosts
        match kind:
            case "blip" | "all links cut":
                self._drop(links := between([node.name], hosts[1:]) if kind == "blip" else between(hosts, hosts))
                await asyncio.sleep(seconds)
                self._drop(links, -1)
            case "freeze":
                node.loop.stall(seconds)
                await asyncio.sleep(seconds)
            case "restart":
                await node.crash()
                await asyncio.sleep(seconds)
                node.start()
            case "disk stall":
                node.sync_s = math.inf
                await asyncio.sleep(seconds)
                node.sync_s = 0
            case "disk shortage":
                node.free_mib = 100
                await asyncio.sleep(seconds)
                node.free_mib = DISK_MIB
            case "peers forgotten":
                for end in self.network.ends:
                    end.is_lost_for_good |= CLIENTS not in (end.loop.name, end.other.loop.name)
            case "clients forgotten":
                self.network.forget(CLIENTS)
            case _:
                raise ValueError(kind)
