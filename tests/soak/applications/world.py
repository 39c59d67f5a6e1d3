"""One run: a few applications in several processes, their faults, and the checks after the faults have ended."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
from collections import Counter

from raftkv import AsyncClient, OutcomeUnknown, Unavailable
from tests.soak.applications.faults import Faults
from tests.soak.applications.isolation import isolated
from tests.soak.applications.judge import Judge, Phase, Rule
from tests.soak.applications.ledger import ApplicationLedger
from tests.soak.applications.process import Machine, Process, State
from tests.soak.applications.recipes import APPLICATIONS
from tests.soak.applications.refusals import ROOT, Operator
from tests.soak.applications.worker import Application, Mistake, Worker
from tests.soak.services.checked_cluster import CheckedCluster
from tests.support.virtual.proxy import BalancingProxy

MACHINES = 4
DEPLOYMENTS = 8


class ApplicationSimulation(CheckedCluster):
    """Real recipes, SDK clients and nodes in virtual time, with simulated processes, disks and network."""

    ledger: ApplicationLedger
    proxy: BalancingProxy
    feeder: AsyncClient
    """The client that gives the applications their input. It is root, and no fault of a connection affects it."""
    own_errors = (Mistake,)

    def __init__(self, seed: int) -> None:
        self.judge = Judge(self)
        super().__init__(seed)
        draw = self.random
        self.ttl = draw.choices((2, 3, 5, 10), weights=(14, 4, 1, 1))[0]
        self.has_faults = draw.random() < 0.85
        self.phase = Phase.FAULTS if self.has_faults else Phase.DEPLOYMENTS
        self.faults = Faults(self)
        self.operator = Operator(self)
        self.has_users = self.has_faults and self.faults.need_users
        self.streams_max = draw.choice((8, 20, 100))
        kinds = draw.sample(APPLICATIONS, draw.choice((2, 4, 6, 6)))
        self.applications = [kind(self, f"{kind.__name__}-{number}") for number, kind in enumerate(kinds)]
        self.machines = self._place_applications()
        self.processes: list[Process] = []
        self.settings |= {
            "ttl": self.ttl,
            "faults": [each.__name__ for each in self.faults.kinds if self.has_faults],
            "long refusal": self.faults.long_refusal if self.has_faults else None,
            "machines": {each.name: [one.name for one in each.applications] for each in self.machines},
            "behind the proxy": [each.name for each in self.machines if each.is_behind_proxy],
            "streams_max": self.streams_max,
        }

    def new_ledger(self) -> ApplicationLedger:
        return ApplicationLedger(self.scheduler, self.counts, self.judge.note_expired)

    def _place_applications(self) -> list[Machine]:
        """Spread the applications over the machines, so that some clients hold only one lease, and others many."""
        draw = self.random
        # A lone worker has no peer that could make up for it. An orderly restart needs one to avoid a gap.
        counts = (1, 2, 3, MACHINES) if self.has_faults else (2, 3, MACHINES)
        placed: list[list[Application]] = [[] for _ in range(MACHINES)]
        for application in self.applications:
            for applications in draw.sample(placed, draw.choice(counts)):
                applications.append(application)
        return [
            Machine(self, f"p{number}", applications, is_behind_proxy=draw.random() < 0.3)
            for number, applications in enumerate(filter(None, placed), start=1)
        ]

    @property
    def now(self) -> float:
        return self.scheduler.now

    @property
    def workers(self) -> list[Worker]:
        """The workers that nobody has stopped or killed."""
        running = [each for each in self.processes if each.state is State.RUNNING]
        return [worker for process in running for worker in process.workers if not worker.is_stopping]

    def duration(self, shortest_s: float, longest_s: float) -> float:
        """Draw a time for which each order of magnitude is equally likely."""
        return math.exp(self.random.uniform(math.log(shortest_s), math.log(longest_s)))

    def play(self) -> Counter[str]:
        with self, isolated() as patch:
            self.judge.install(patch)
            try:
                self.run(self._play(), timeout_s=600)
            except Exception as error:
                raise self.failure(error) from error
            finally:
                self._unwind()
        return +self.counts

    async def _play(self) -> None:
        self._enter(self.phase)
        await self.start(3)
        self.proxy = BalancingProxy(self, self.streams_max)
        async with self.client(**(ROOT if self.has_users else {})) as self.feeder:
            if self.has_users:
                await self.operator.enable_authentication(self.feeder)
            feeders = [self.loop.spawn(self._feed(each)) for each in self.applications]
            feeders.append(self.loop.spawn(self.operator.run(self.feeder)))
            try:
                await self._run_processes()
            finally:
                for feeder in feeders:
                    feeder.cancel()
                await asyncio.wait(feeders)
        left = self.ledger.renewable_leases()
        assert not left, f"{Rule.LEFTOVERS}: the leases {left} outlive their clients"
        self.ledger.check_output()
        for application in self.applications:
            application.check_results()
        # asyncio reports an exception that nobody has retrieved when it frees the task. The collector is disabled
        # during a run, so all of the run's objects are still in the youngest generation.
        gc.collect(0)
        await asyncio.sleep(0.01)

    async def _run_processes(self) -> None:
        for machine in self.machines:
            machine.start()
        await asyncio.sleep(self.duration(0.01, 2 * self.ttl))
        await (self.faults.run() if self.has_faults else self._deploy())
        self._enter(Phase.CALM)
        await self.judge.wait_for_calm()
        self._enter(Phase.ROLL_CALL)
        await self.judge.call_the_roll()
        for process in self.processes:
            await process.ended.wait()

    def _enter(self, phase: Phase) -> None:
        self.phase = phase
        # A spike in the network's delay can depose a leader, so it counts as a fault.
        self.network.has_spikes = phase is Phase.FAULTS and not self.faults.long_refusal
        self.scheduler.note("PHASE", phase)

    async def _feed(self, application: Application) -> None:
        while True:
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await application.feed(self.feeder)
            await asyncio.sleep(self.random.uniform(0, self.ttl))

    async def _deploy(self) -> None:
        """Restart one process at a time. Some of them have only just started."""
        for _ in range(DEPLOYMENTS):
            await self.faults.stop_process()
            await asyncio.sleep(self.duration(0.001, 2 * self.ttl))

    def _unwind(self) -> None:
        loops = [each.loop for each in self.processes]
        for loop in (self.loop, *loops):
            loop.is_dead = True
        for process in self.processes:
            process.unwind()
        if hasattr(self, "proxy"):
            self.proxy.loop.kill()
        self.loop.kill()
