"""One run of a scenario.

connect --> clients work, faults come and go --> all faults end --> the cluster must recover --> the history is checked
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import math
import random
import time
import uuid
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from raftkv.chaos import drivers
from raftkv.chaos.errors import ChaosError
from raftkv.chaos.observer import POLL_S, Observer, Role
from raftkv.chaos.report import Episode, Report
from raftkv.chaos.scenario import CLIENTS, PROCESS_FAULTS, Scenario, Step
from raftkv.chaos.workload import CALL_TIMEOUT_S, Worker
from raftkv.client import AsyncClient, RaftkvError
from raftkv.local.faults.kinds import KINDS
from raftkv.local.faults.proxy import Proxy
from raftkv.testing.checkers import CheckResult, History, Verdict, Violation, check

RECOVERY_S = 30.0
"""How long the cluster may take to serve again after the last fault."""
_WATCHERS = 3


@dataclasses.dataclass(frozen=True, slots=True)
class ClusterAccess:
    """How a run reaches its cluster. Without a driver, only the clients' connections can have faults."""

    endpoints: Sequence[str]
    connect: Callable[[Sequence[str]], AsyncClient]
    driver: drivers.Driver | None
    is_local: bool = False


class Run:
    """Use it once. `tell` gets each line of the timeline, with its time in seconds, when it happens."""

    def __init__(
        self,
        scenario: Scenario,
        cluster: ClusterAccess,
        seed: int,
        mistakes: Sequence[str],
        tell: Callable[[float, str], None],
    ) -> None:
        self._scenario, self._cluster, self._seed, self._mistakes, self._tell = scenario, cluster, seed, mistakes, tell
        self._began = time.monotonic()
        self._history = History(clock=self._now)
        self._observer = Observer(self._now, self._on_leader)
        self._prefix = f"raftkv-chaos/{uuid.uuid4().hex[:8]}/"
        self._names: list[str] = []
        self._episodes: list[Episode] = []
        self._timeline: list[tuple[float, str]] = []
        self._stop = asyncio.Event()
        self._exits = contextlib.AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        self._proxies: list[Proxy] = []

    async def play(self) -> Report:
        """Play the scenario. Faults and keys of the run are gone afterwards, also after an error or a cancellation.

        Raises:
            ChaosError, LocalClusterError: the scenario does not fit the cluster, or a fault could not be caused.
            RaftkvError: the cluster did not serve before the first fault.
        """
        async with self._exits:
            own = await self._connect(self._cluster.endpoints)
            nodes = await self._find_nodes(own)
            await self._check_steps()
            await self._insert_proxies()
            revision = (await own.put("begun", "", timeout=RECOVERY_S)).revision
            self._exits.push_async_callback(self._remove_keys, own)
            workers = await self._connect_workers()
            self._exits.push_async_callback(self._end_tasks)
            self._began = time.monotonic()
            for name, client in nodes.items():
                self._spawn(self._observer.follow(name, client))
            watches = {each.name: self._spawn(each.watch(revision + 1)) for each in workers[:_WATCHERS]}
            work = [self._spawn(each.work(self._stop)) for each in workers]
            await self._play_steps()
            recovery = await self._recover(Worker("last", own, self._history, self._seed), work, watches)
        verdict = Verdict((*check(self._history).results, recovery))
        return Report(
            self._scenario, self._seed, self._history, self._timeline, self._episodes, self._observer.roles, verdict
        )

    # ---- before ----

    async def _connect(self, endpoints: Sequence[str]) -> AsyncClient:
        client = await self._exits.enter_async_context(self._cluster.connect(endpoints))
        await client.connect()
        return client.with_options(namespace=self._prefix, timeout=CALL_TIMEOUT_S)

    async def _find_nodes(self, own: AsyncClient) -> dict[str, AsyncClient]:
        """A client for each node that the endpoints name."""
        members = {each.id: each.name or f"{each.id:x}" for each in await own.cluster.members(timeout=RECOVERY_S)}
        nodes = {}
        for each in await own.cluster.status():
            if each.status is None or each.status.member_id not in members:
                raise ChaosError(f"{each.endpoint} must serve when a run begins: {each.error or 'it is no member'}")
            nodes[members[each.status.member_id]] = await self._connect([each.endpoint])
        if self._cluster.driver and (missing := sorted(set(members.values()) - set(nodes))):
            raise ChaosError(f"no endpoint leads to {missing[0]}; a run with faults must see every member")
        self._names = sorted(nodes)
        return nodes

    async def _check_steps(self) -> None:
        for step in self._scenario.steps:
            if step.target != CLIENTS and self._cluster.driver is None:
                raise ChaosError(
                    f"{self._scenario.name} needs `{step.do}` of nodes: give a program that does it with --hook, "
                    "or run bad-connections or calm, which need none"
                )
            await self._draw(step, 0, random.Random(0))

    async def _insert_proxies(self) -> None:
        """A local cluster's first fault of the network takes long. So cause one without effect before the run."""
        kinds = [KINDS[step.do] for step in self._scenario.steps if step.do in KINDS and step.target != CLIENTS]
        if self._cluster.is_local and self._cluster.driver and any(kind.is_network for kind in kinds):
            async with self._cluster.driver("drop", "all", "0"):
                pass

    async def _connect_workers(self) -> list[Worker]:
        endpoints = self._cluster.endpoints
        if any(step.target == CLIENTS for step in self._scenario.steps):
            self._proxies = await self._exits.enter_async_context(Proxy.before(endpoints))
            endpoints = [proxy.address for proxy in self._proxies]
        workers = []
        for number in range(self._scenario.clients):
            # Every second client knows one node only. The others would leave a node that is cut off, and never learn
            # whether it gives wrong answers.
            client = await self._connect([endpoints[number // 2 % len(endpoints)]] if number % 2 else endpoints)
            workers.append(Worker(f"c{number + 1}", client, self._history, self._seed, self._mistakes))
        return workers

    # ---- faults ----

    async def _play_steps(self) -> None:
        of_clients = drivers.by_proxies(self._proxies)
        steps = []
        for number, step in enumerate(self._scenario.steps):
            driver = of_clients if step.target == CLIENTS else self._cluster.driver
            assert driver is not None, "checked before"
            steps.append(self._spawn(self._play_step(step, driver, random.Random(f"{self._seed} {number}"))))
        try:
            await self._wait_until(self._scenario.duration_s)
        finally:
            # Steps are never cancelled: a fault that is half begun could not be ended.
            self._stop.set()
            await asyncio.gather(*steps, return_exceptions=True)
        for task in steps:
            task.result()

    async def _play_step(self, step: Step, driver: drivers.Driver, chance: random.Random) -> None:
        due, turns = step.first_s, itertools.count()
        try:
            while due < self._scenario.duration_s and await self._wait_until(due):
                if chance.random() < step.probability:
                    await self._cause(step, driver, next(turns), chance)
                due = max(due + (step.every_s or math.inf), self._now())
        except Exception:
            self._stop.set()
            raise

    async def _cause(self, step: Step, driver: drivers.Driver, turn: int, chance: random.Random) -> None:
        while not self._observer.leader and await self._wait_until(self._now() + POLL_S):
            pass
        target, amount, text = await self._draw(step, turn, chance)
        asked = self._now()
        async with driver(step.do, target, amount):
            began = self._note(text)
            await self._wait_until(began + chance.uniform(*step.lasts_s))
        remedy = PROCESS_FAULTS[step.do][0] if step.do in PROCESS_FAULTS else "heal"
        ended = self._note(f"{remedy.removesuffix('e')}ed {f'{step.do} ' if remedy == 'heal' else ''}{target}")
        # A node that is stopped hands over before it ends. That belongs to the fault.
        self._episodes.append(Episode(asked if step.do == "stop" else began, ended, step.do, target, text))
        # A rolling restart takes the next node only when this one is back.
        while remedy == "restart" and not all(self._observer.has_served(name, ended) for name in target.split(",")):
            if not await self._wait_until(self._now() + POLL_S):
                break

    async def _draw(self, step: Step, turn: int, chance: random.Random) -> tuple[str, str | None, str]:
        """Target and amount for one turn of a step, and words for the timeline."""
        amount = step.draw_amount(chance)
        if step.target == CLIENTS:
            return CLIENTS, amount, (await drivers.fault_of_clients(step.do, amount)).text
        target = step.draw_target(self._names, self._observer.leader or self._names[0], turn, chance)
        if step.do in PROCESS_FAULTS:
            return target, None, f"{PROCESS_FAULTS[step.do][1]} {target}"
        return target, amount, (await drivers.fault_among(self._names, step.do, target, amount)).text

    # ---- after ----

    async def _recover(
        self, last: Worker, work: Sequence[asyncio.Task[None]], watches: dict[str, asyncio.Task[None]]
    ) -> CheckResult:
        """Check that everything works again. A cluster that answers nothing would break no other promise."""
        healed, problems = self._now(), []
        try:
            async with asyncio.timeout(RECOVERY_S):
                awaited = "a call of a client has not returned"
                await asyncio.gather(*work)
                newest = max(each.revision for each in self._history)
                while True:
                    try:
                        awaited = "the cluster takes no reads and writes"
                        revision = await last.finish()
                        break
                    except RaftkvError:
                        await asyncio.sleep(POLL_S)
                while silent := [name for name in self._names if not self._observer.has_served(name, healed)]:
                    awaited = f"{silent[0]} neither leads nor follows"
                    await asyncio.sleep(POLL_S)
                if revision <= newest:
                    problems.append(f"the revision has gone back from {newest}: a later write got {revision}")
                    watches = {}  # they would wait for ever
                for name, watch in watches.items():
                    awaited = f"the watch of {name} has not caught up"
                    try:
                        await watch
                    except RaftkvError as error:
                        problems.append(f"the watch of {name} has failed: {error}")
        except TimeoutError:
            problems.append(f"{awaited}, {RECOVERY_S:g} s after the last fault")
        return CheckResult("recovery", len(self._names), "nodes", tuple(map(Violation, problems)))

    async def _end_tasks(self) -> None:
        self._stop.set()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _remove_keys(self, own: AsyncClient) -> None:
        try:
            await own.delete("", prefix=True)
        except RaftkvError as error:
            self._note(f"the keys under {self._prefix} could not be deleted: {error}")

    # ---- time ----

    def _now(self) -> float:
        return time.monotonic() - self._began

    async def _wait_until(self, due: float) -> bool:
        """False if the run is stopped before."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(due - self._now()):
                await self._stop.wait()
        return not self._stop.is_set()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.append(asyncio.create_task(work))
        return self._tasks[-1]

    def _note(self, text: str) -> float:
        now = self._now()
        self._timeline.append((now, text))
        self._tell(now, text)
        return now

    def _on_leader(self, node: str, role: Role) -> None:
        self._note(f"{node} leads in term {role.term}")
