"""Runs one chaos scenario against a cluster.

Clients send requests while the scenario's steps inject and heal faults. After the last fault, the cluster must recover.
Finally, the members' stored data is compared, and the checkers examine the history of the clients' operations.

A step describes one fault, which may repeat. A fault has a kind and a target. Some kinds also take an *amount*, such as
the length of a delay.

`PROCESS_FAULTS` describes the kinds that halt a process, such as "kill" and "pause".
`INJECTED_FAULTS` describes the other kinds.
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
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

from raftkv.chaos import drivers, replicas
from raftkv.chaos.errors import ChaosError
from raftkv.chaos.observer import POLL_S, ObservedRole, Observer
from raftkv.chaos.report import ChaosReport, Episode
from raftkv.chaos.scenario import CLIENTS_TARGET, PROCESS_FAULTS, Scenario, ScenarioStep
from raftkv.chaos.workload import CALL_TIMEOUT_S, Worker
from raftkv.client import AsyncClient, Member, RaftkvError
from raftkv.common.host_port import split_host_port
from raftkv.local.faults.kinds import INJECTED_FAULTS
from raftkv.local.faults.proxy import Proxy
from raftkv.local.log_events import NodeLogReader
from raftkv.testing.checkers import CheckResult, History, Verdict, Violation, check

RECOVERY_S = 30.0
"""How long the cluster may take to recover after the last fault."""
# The number of clients that also run a watch.
_WATCHER_COUNT = 3


@dataclasses.dataclass(frozen=True, slots=True)
class ClusterAccess:
    """How a run reaches its cluster.

    `async with driver(kind, target, amount)` injects a fault into nodes or their links, and heals it on exit. Without a
    driver, faults can target only the clients' connections (`CLIENTS_TARGET`).
    """

    endpoints: Sequence[str]
    connect: Callable[[Sequence[str]], AsyncClient]
    """Creates a client for the given endpoints."""
    driver: drivers.Driver | None
    is_local: bool = False
    """Whether raftkv started the cluster on this machine."""
    logs: Mapping[str, Path] = dataclasses.field(default_factory=dict)
    """The log file of each node of a local cluster, by the node's name."""


class Run:
    """One run of a scenario. Call `play` only once.

    The run keeps a timeline of faults and leader changes. It calls `on_event(seconds since the start, text)` for each
    new entry.
    """

    def __init__(
        self,
        scenario: Scenario,
        cluster: ClusterAccess,
        seed: int,
        mistakes: Sequence[str],
        on_event: Callable[[float, str], None],
    ) -> None:
        self._scenario = scenario
        self._cluster = cluster
        self._seed = seed
        # The names of deliberate client bugs, which the checkers should detect.
        self._mistakes = mistakes
        self._on_event = on_event
        self._started_at = time.monotonic()
        self._history = History(clock=self._now)
        # The observer polls each node for its Raft role.
        self._observer = Observer(self._now, self._on_leader)
        # All keys of this run have this prefix.
        self._prefix = f"raftkv-chaos/{uuid.uuid4().hex[:8]}/"
        self._node_names: list[str] = []
        self._node_logs = NodeLogReader(cluster.logs)
        # There is one episode for each fault that was injected and healed.
        self._episodes: list[Episode] = []
        self._timeline: list[tuple[float, str]] = []
        self._stop = asyncio.Event()
        self._exit_stack = contextlib.AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        self._proxies: list[Proxy] = []

    async def play(self) -> ChaosReport:
        """Play the scenario. Its faults are healed and its keys deleted, even after an error or a cancellation.

        Raises:
            ChaosError, LocalClusterError: the scenario does not fit the cluster, or a fault could not be injected.
            RaftkvError: the cluster was unavailable before the first fault.
        """
        async with self._exit_stack:
            # This client is used for the setup, the last check and the cleanup.
            control_client = await self._connect(self._cluster.endpoints)
            node_clients = await self._connect_to_each_node(control_client)
            await self._check_steps()
            await self._insert_proxies()
            # This put checks that the cluster accepts writes. The watches start after its revision.
            initial_revision = (await control_client.put("begun", "", timeout=RECOVERY_S)).revision
            self._exit_stack.push_async_callback(self._remove_keys, control_client)
            workers = await self._connect_workers()
            self._exit_stack.push_async_callback(self._cancel_tasks)
            self._started_at = time.monotonic()
            for name, client in node_clients.items():
                self._spawn(self._observer.poll_role(name, client))
            watches = {
                worker.name: self._spawn(worker.watch(initial_revision + 1)) for worker in workers[:_WATCHER_COUNT]
            }
            worker_tasks = [self._spawn(worker.work(self._stop)) for worker in workers]
            await self._play_steps()
            final_worker = Worker(name="last", client=control_client, history=self._history, seed=self._seed)
            recovery = await self._check_recovery(final_worker, worker_tasks, watches)
            comparison = await self._check_replicas(control_client, node_clients)
        verdict = Verdict((*check(self._history).results, recovery, comparison))
        return ChaosReport(
            self._scenario, self._seed, self._history, self._timeline, self._episodes, self._observer.roles, verdict
        )

    # ---- setup ----

    async def _connect(self, endpoints: Sequence[str]) -> AsyncClient:
        client = self._cluster.connect(endpoints)
        # If the client connects through a proxy, verify the TLS certificate against the host of the node behind it.
        client._context.pool.server_names = {
            proxy.address: split_host_port(endpoint)[0]
            # `zip` is not strict, because there may be no proxies.
            for proxy, endpoint in zip(self._proxies, self._cluster.endpoints, strict=False)
        }
        await self._exit_stack.enter_async_context(client)
        await client.connect()
        return client.with_options(namespace=self._prefix, timeout=CALL_TIMEOUT_S)

    async def _connect_to_each_node(self, control_client: AsyncClient) -> dict[str, AsyncClient]:
        """Return a client for each endpoint, by the name of the endpoint's node."""
        members = {member.id: _name_of(member) for member in await control_client.cluster.members(timeout=RECOVERY_S)}
        nodes = {}
        for report in await control_client.cluster.status():
            if report.status is None or report.status.member_id not in members:
                raise ChaosError(
                    f"{report.endpoint} must be available when a run begins: {report.error or 'not a member'}"
                )
            nodes[members[report.status.member_id]] = await self._connect([report.endpoint])
        if self._cluster.driver and (missing_names := sorted(set(members.values()) - set(nodes))):
            raise ChaosError(f"no endpoint for {missing_names[0]}; a run with faults must reach every member")
        self._node_names = sorted(nodes)
        return nodes

    async def _check_steps(self) -> None:
        for step in self._scenario.steps:
            if step.target != CLIENTS_TARGET and self._cluster.driver is None:
                # A hook is a user's program that injects faults. "bad-connections" and "calm" are built-in scenarios.
                raise ChaosError(
                    f"{self._scenario.name} injects `{step.kind}` faults into nodes; pass a --hook program to do that, "
                    "or run bad-connections or calm, which need no hook"
                )
            # Draw a fault once and discard it, because `_draw_fault` raises an error if the step is invalid.
            await self._draw_fault(step, repetition=0, rng=random.Random(0))

    async def _insert_proxies(self) -> None:
        """Inject a no-op network fault, so that a local cluster inserts proxies between its nodes now.

        The insertion is slow, and would otherwise delay the first real network fault.
        """
        kinds = [
            INJECTED_FAULTS[step.kind]
            for step in self._scenario.steps
            if step.kind in INJECTED_FAULTS and step.target != CLIENTS_TARGET
        ]
        if self._cluster.is_local and self._cluster.driver and any(kind.is_network for kind in kinds):
            # This fault loses no traffic, because its drop probability is 0.
            async with self._cluster.driver("drop", "all", "0"):
                pass

    async def _connect_workers(self) -> list[Worker]:
        endpoints = self._cluster.endpoints
        if any(step.target == CLIENTS_TARGET for step in self._scenario.steps):
            self._proxies = await self._exit_stack.enter_async_context(Proxy.in_front_of(endpoints))  # one per endpoint
            endpoints = [proxy.address for proxy in self._proxies]
        workers = []
        for number in range(self._scenario.clients):
            # Give every second client only one endpoint. A client with all endpoints moves away from a partitioned
            # node, and so would never see a wrong response from that node.
            client = await self._connect([endpoints[number // 2 % len(endpoints)]] if number % 2 else endpoints)
            workers.append(Worker(f"c{number + 1}", client, self._history, self._seed, self._mistakes))
        return workers

    # ---- faults ----

    async def _play_steps(self) -> None:
        client_driver = drivers.proxy_driver(self._proxies)
        step_tasks = []
        for number, step in enumerate(self._scenario.steps):
            driver = client_driver if step.target == CLIENTS_TARGET else self._cluster.driver
            assert driver is not None, "_check_steps should have rejected a step that needs a missing driver"
            step_tasks.append(self._spawn(self._play_step(step, driver, random.Random(f"{self._seed} {number}"))))

        async def finish_steps() -> None:
            # Steps must never be cancelled, because a partly injected or partly healed fault would stay in the cluster.
            # Unlike `gather`, `wait` does not pass a cancellation on to the tasks.
            self._stop.set()
            if step_tasks:
                await asyncio.wait(step_tasks)

        try:
            await self._wait_until(self._scenario.duration_s)
            await finish_steps()
        except asyncio.CancelledError:
            await finish_steps()
            raise
        for task in step_tasks:
            task.result()
        if step_tasks and not self._episodes:
            self._log_event("no fault was injected; try a longer --duration")

    async def _play_step(self, step: ScenarioStep, driver: drivers.Driver, rng: random.Random) -> None:
        # The fault is due at `step.first_s`. If `step.every_s` is set, the fault then repeats at that interval.
        due_at = step.first_s
        repetitions = itertools.count()
        try:
            while due_at < self._scenario.duration_s and await self._wait_until(due_at):
                if rng.random() < step.probability:
                    await self._inject_and_heal(step, driver, next(repetitions), rng)
                due_at = max(due_at + (step.every_s or math.inf), self._now())
        except Exception:
            self._stop.set()
            raise

    async def _inject_and_heal(
        self, step: ScenarioStep, driver: drivers.Driver, repetition: int, rng: random.Random
    ) -> None:
        # Wait until a leader is known, because the step's target may refer to the leader.
        while not self._observer.leader:
            if not await self._wait_until(self._now() + POLL_S):
                return
        target, amount, text = await self._draw_fault(step, repetition, rng)
        requested_at = self._now()
        async with driver(step.kind, target, amount):
            started_at = self._log_event(text)
            # Keep the fault in effect for a random time between the step's shortest and longest duration.
            await self._wait_until(started_at + rng.uniform(*step.lasts_s))
        process_fault = PROCESS_FAULTS.get(step.kind)
        ended_at = self._log_event(
            f"{process_fault.end_text} {target}" if process_fault else f"healed {step.kind} {target}"
        )
        # A leader that gets a "stop" fault transfers leadership before it exits. The transfer counts as part of the
        # fault, so this episode starts when the stop was requested.
        self._episodes.append(
            Episode(requested_at if step.kind == "stop" else started_at, ended_at, step.kind, target, text)
        )
        if process_fault is None or process_fault.undo_operation != "restart":
            return
        # Delay this step's next repetition until the restarted nodes serve again, as a rolling restart requires.
        while not all(self._observer.has_served_since(name, ended_at) for name in target.split(",")):
            if not await self._wait_until(self._now() + POLL_S):
                break

    async def _draw_fault(self, step: ScenarioStep, repetition: int, rng: random.Random) -> tuple[str, str | None, str]:
        """Make the random choices for one repetition of a step. Return the target, the amount and the timeline text."""
        amount = step.draw_amount(rng)
        if step.target == CLIENTS_TARGET:
            return CLIENTS_TARGET, amount, (await drivers.make_client_fault(step.kind, amount)).text
        target = step.draw_target(self._node_names, self._observer.leader or self._node_names[0], repetition, rng)
        if step.kind in PROCESS_FAULTS:
            return target, None, f"{PROCESS_FAULTS[step.kind].start_text} {target}"
        return target, amount, (await drivers.make_node_fault(self._node_names, step.kind, target, amount)).text

    # ---- recovery and cleanup ----

    async def _check_recovery(
        self, final_worker: Worker, worker_tasks: Sequence[asyncio.Task[None]], watches: dict[str, asyncio.Task[None]]
    ) -> CheckResult:
        """Check that the clients, the nodes and the watches all work again after the last fault.

        The history checkers find only wrong responses, so they would accept a cluster that never responds.
        """
        healed_at = self._now()
        problems = []
        try:
            async with asyncio.timeout(RECOVERY_S):
                # Each wait below first sets `timeout_message`, which is reported if the time runs out during that wait.
                timeout_message = "a client call has not returned"
                await asyncio.gather(*worker_tasks)
                newest_revision = max(operation.revision for operation in self._history)
                while True:
                    try:
                        timeout_message = "the cluster is not serving reads and writes"
                        revision = await final_worker.read_all_then_write()
                        break
                    except RaftkvError:
                        await asyncio.sleep(POLL_S)
                while silent_nodes := [
                    name for name in self._node_names if not self._observer.has_served_since(name, healed_at)
                ]:
                    timeout_message = f"{silent_nodes[0]} is neither leader nor follower"
                    await asyncio.sleep(POLL_S)
                if revision <= newest_revision:
                    problems.append(f"the revision went backwards from {newest_revision}: a later write got {revision}")
                    # Skip the watches, which would wait forever for revisions that were lost.
                    watches = {}
                for name, watch in watches.items():
                    timeout_message = f"the watch of {name} has not caught up"
                    try:
                        # Each watch ends when it delivers the run's last write, which `final_worker` has made.
                        await watch
                    except RaftkvError as error:
                        problems.append(f"the watch of {name} has failed: {error}")
        except TimeoutError:
            problems.append(f"{timeout_message}, {RECOVERY_S:g} s after the last fault")
        return CheckResult(
            "recovery", checked=len(self._node_names), unit="nodes", violations=tuple(map(Violation, problems))
        )

    async def _check_replicas(self, control_client: AsyncClient, node_clients: dict[str, AsyncClient]) -> CheckResult:
        """Check that all members hold the same data, and that no damage was reported during the run.

        No injected fault should damage data, so even a difference that has since been repaired is a violation.
        """
        clients = dict(node_clients)
        # An error can be ignored here, because `compare_replicas` reports it if the cluster does not respond.
        with contextlib.suppress(RaftkvError):
            for member in await control_client.cluster.members():
                if (name := _name_of(member)) in clients:
                    continue
                if client := await self._connect_to_advertised(member):
                    clients[name] = client
                else:
                    self._log_event(f"{name} was not compared: it does not answer at an address that it advertises")
        result = await replicas.compare_replicas(control_client, clients, self._log_event)
        found = replicas.logged_damage(await asyncio.to_thread(self._node_logs.events))
        found += [f"an alarm was raised: {alarm}" for alarm in sorted(self._observer.corrupt_alarms)]
        return dataclasses.replace(result, violations=(*result.violations, *map(Violation, found)))

    async def _connect_to_advertised(self, member: Member) -> AsyncClient | None:
        """Connect to a member that is not among the endpoints, such as a learner."""
        for url in member.client_urls:
            with contextlib.suppress(RaftkvError):
                client = await self._exit_stack.enter_async_context(self._cluster.connect([url]))
                (report,) = await client.cluster.status(timeout=replicas.STATUS_TIMEOUT_S)
                # Check the member ID, because behind NAT the advertised address may lead to a different node.
                if report.status is not None and report.status.member_id == member.id:
                    return client
        return None

    async def _cancel_tasks(self) -> None:
        self._stop.set()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _remove_keys(self, control_client: AsyncClient) -> None:
        try:
            await control_client.delete("", prefix=True)
        except RaftkvError as error:
            self._log_event(f"the keys under {self._prefix} could not be deleted: {error}")

    # ---- helpers ----

    def _now(self) -> float:
        return time.monotonic() - self._started_at

    async def _wait_until(self, due_at: float) -> bool:
        """Sleep until `due_at` and return True. Return False as soon as the run is stopped."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(due_at - self._now()):
                await self._stop.wait()
        return not self._stop.is_set()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.append(asyncio.create_task(coroutine))
        return self._tasks[-1]

    def _log_event(self, text: str) -> float:
        """Add an entry to the timeline, and return its time."""
        now = self._now()
        self._timeline.append((now, text))
        self._on_event(now, text)
        return now

    def _on_leader(self, node: str, role: ObservedRole) -> None:
        """Add a timeline entry for a new leader that the observer has seen."""
        self._log_event(f"{node} leads in term {role.term}")


def _name_of(member: Member) -> str:
    return member.name or f"{member.id:x}"
