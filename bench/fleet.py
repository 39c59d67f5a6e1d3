"""What a fleet of clients costs a cluster, and whether it lives through a failover.

    python -m bench fleet
    python -m bench fleet --clients 1000 --period 10 --steps busy kill

Each client holds a lock with a ttl of 10 s and a watch, over mutual TLS and as a user who is not root. The clients are
the SDK's, or plain grpcio's. They start in turn, and then go through these steps:

    idle      they only keep their locks and watches
    busy      from here on, each also puts every --period seconds on average
    kill      the leader gets SIGKILL
    back      it returns
    rolling   each node is stopped and started, the leader last
    herd      on a new cluster, all clients start at once

The longest wait is that of the bystander: one more client of the SDK, which puts every 50 ms, except while `idle` and
`busy` measure the CPU. The nodes' CPU includes what they use without clients. Elections are counted as terms. Dials are
the SDK's connection attempts, even refused ones; grpcio does not show its own. A real client of the SDK needs
240 kB more for each TLS connection. On a small machine, the clients may run out of CPU before the nodes do.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import resource
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil

from bench.kit.clusters import cpu_s, highest_term, kinds, make_cluster, process_cpu_s
from bench.kit.fleet_clients import PREFIX, TTL_S, FleetProcess
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report, quotient
from raftkv import AsyncClient, RaftkvError
from raftkv.local import AsyncLocalCluster, NotReady
from raftkv.local.certificates import NODE_NAME, Authority
from raftkv.local.layout import TLS_FOLDER

USER = "shop"
BASELINE = "plain:raftkv"
RUNS = ["sdk:raftkv", BASELINE, "plain:etcd"]
STEPS = ["idle", "busy", "kill", "back", "rolling", "herd"]
OPTIONS = [
    nodes(3, quick=3),
    Option("--clients", 300, "size of the fleet", quick=4),
    Option("--processes", 4, "number of processes that share the fleet", quick=1),
    Option("--period", 2.0, "mean seconds between two puts of a busy client", quick=0.1),
    Option("--runs", RUNS, "which clients run on which nodes", choices=[*RUNS, "sdk:etcd"]),
    Option("--steps", STEPS, "which steps to take; their order is fixed", choices=STEPS),
    Option("--seconds", TTL_S + 1.0, "how long each step is observed; a lock's loss may take its ttl", quick=0.3),
    Option("--no-auth", False, "use neither TLS nor authentication"),
]
COSTS = ["nodes_cpu_us_per_client_s", "clients_cpu_us_per_client_s"]
HARM = ["locks_lost", "failed_puts", "longest_wait_ms", "dials_per_client", "elections"]
COMPARED = {
    "start": ["all_held_s", "locks_lost"],
    "idle": [*COSTS, "locks_lost"],
    "busy": [*COSTS, "connections_per_client", "nodes_kb_per_client", "clients_kb_per_client", *HARM[:2]],
    "kill": ["locks_held", *HARM],
    "back": HARM,
    "rolling": ["locks_held", *HARM],
    "herd": ["all_held_s", "locks_held", *HARM[2:]],
}
Figures = dict[str, float]


@dataclass
class Fleet:
    """The clients' processes, and the cluster that they use."""

    options: Options
    cluster: AsyncLocalCluster
    bystander: AsyncClient
    processes: list[FleetProcess]

    async def call(self, method: str, *arguments: object) -> list[Any]:
        return await asyncio.gather(*(asyncio.to_thread(each.call, method, *arguments) for each in self.processes))

    async def counts(self) -> Counter[str]:
        counts = sum(map(Counter, await self.call("counts")), Counter())
        counts["locks_held"] = counts["locks_taken"] - counts["locks_lost"]
        return counts

    def cpu_us(self) -> tuple[float, float]:
        """CPU time of the nodes and of the clients so far."""
        return cpu_s(self.cluster) * 1e6, sum(process_cpu_s(each.pid) for each in self.processes) * 1e6

    def sizes(self) -> Figures:
        servers = [psutil.Process(self.cluster.process(name).pid) for name in self.cluster.names]
        clients = [psutil.Process(each.pid) for each in self.processes]
        return {
            "connections": sum(len(each.net_connections("tcp")) for each in clients),
            "nodes_kb": sum(each.memory_info().rss for each in servers) / 1000,
            "clients_kb": sum(each.memory_info().rss for each in clients) / 1000,
        }

    async def measure(self, steps: list[str]) -> AsyncIterator[tuple[str, Figures]]:
        """Take the steps. Each one's counts begin where the last one's end, so that no loss goes unreported."""
        empty, before = self.sizes(), await self._totals()
        for step in steps:
            if step not in ("start", "herd", "idle"):
                await self.call("make_busy", self.options.period)
            if step in ("idle", "busy"):
                figures = await self._costs(empty)
            else:
                async with longest_wait(self.bystander) as figures:
                    if step in ("start", "herd"):
                        figures["all_held_s"] = await self._start(in_turn=step == "start")
                    else:
                        await self._disturb(step)
            after = await self._totals()
            figures |= {name: after[name] - before[name] for name in ("locks_lost", "puts", "failed_puts", "elections")}
            if after["dials"]:
                figures["dials_per_client"] = (after["dials"] - before["dials"]) / self.options.clients
            figures["locks_held"], before = after["locks_held"], after
            yield step, {name: round(value, 2) for name, value in figures.items()}

    async def _totals(self) -> Counter[str]:
        return await self.counts() + Counter(elections=await highest_term(self.cluster))

    async def _start(self, *, in_turn: bool) -> float:
        """The time until all clients hold their locks, or NaN if they do not get there."""
        began, size = time.monotonic(), self.options.clients
        await self.call("start", in_turn)
        while (await self.counts())["locks_held"] < size:
            if time.monotonic() > began + 15 + size / 10:
                return math.nan
            await asyncio.sleep(0.1)
        return time.monotonic() - began

    async def _costs(self, empty: Figures) -> Figures:
        await asyncio.sleep(self.options.seconds / 3)  # the previous step's work must not count
        began, before, size = time.monotonic(), self.cpu_us(), self.options.clients
        await asyncio.sleep(self.options.seconds)
        client_s = size * (time.monotonic() - began)
        figures = {name: (new - old) / client_s for name, old, new in zip(COSTS, before, self.cpu_us(), strict=True)}
        return figures | {f"{name}_per_client": (value - empty[name]) / size for name, value in self.sizes().items()}

    async def _disturb(self, step: str) -> None:
        cluster = self.cluster
        if step == "kill":
            await cluster.kill(await cluster.wait_leader())
        else:
            await cluster.start_nodes(timeout_s=60)
        if step == "rolling":
            leader = await cluster.wait_leader()
            for name in sorted(cluster.names, key=lambda name: name == leader):
                await cluster.restart(name, timeout_s=60)
                await asyncio.sleep(self.options.scaled(1.0))
        await asyncio.sleep(self.options.seconds)


@contextlib.asynccontextmanager
async def longest_wait(client: AsyncClient) -> AsyncIterator[Figures]:
    """Keep putting, and record the longest wait for a success, even one that the end of the block cuts short."""
    figures = {"longest_wait_ms": 0.0}

    async def write() -> None:
        since = time.monotonic()
        while True:
            try:
                await client.put("bystander", "x", timeout=2)
            except RaftkvError:
                await asyncio.sleep(0.02)
                continue
            finally:
                figures["longest_wait_ms"] = max(figures["longest_wait_ms"], (time.monotonic() - since) * 1000)
            await asyncio.sleep(0.05)
            since = time.monotonic()

    writer = asyncio.create_task(write())
    try:
        yield figures
    finally:
        writer.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await writer


@contextlib.asynccontextmanager
async def new_fleet(library: str, kind: str, options: Options) -> AsyncIterator[Fleet]:
    """A running cluster, and clients that have not started."""
    async with contextlib.AsyncExitStack() as stack:
        directory, files = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-fleet-"))), {}
        if has_auth := not options.no_auth:
            authority = Authority(directory / TLS_FOLDER)  # the cluster's own would certify no user but root
            issued = {name: authority.issue(name) for name in (NODE_NAME, "root", USER)}
            files = {name: str(path) for name, path in asdict(issued[USER]).items()}
        arguments = ["--strict-auth"] if has_auth and kind == "raftkv" else []
        cluster = make_cluster(kind, options, arguments, directory=directory, tls=has_auth)
        stack.push_async_callback(cluster.close, grace_s=0)
        await cluster.start()
        root = await stack.enter_async_context(AsyncClient(cluster.endpoints, tls=cluster.tls, timeout=20))
        if has_auth:
            await root.auth.add_role(USER)
            await root.auth.grant_permission(USER, "readwrite", PREFIX, prefix=True)
            for user in ("root", USER):
                await root.auth.add_user(user, None)
                await root.auth.grant_role(user, user)
            await root.auth.enable()
        await root.put("bystander", "x")
        processes = [stack.enter_context(FleetProcess(GRPC_VERBOSITY="NONE")) for _ in range(options.processes)]
        for first, process in enumerate(processes):
            numbers = list(range(first, options.clients, options.processes))
            await asyncio.to_thread(process.call, "create", library, cluster.endpoints, files, numbers)
        yield Fleet(options, cluster, root, processes)


def compare(results: dict[str, dict[str, Figures]], report: Report) -> None:
    report.line(f"\n| step | figure (and its ratio to {BASELINE}) | {' | '.join(results)} |")
    report.line("|---" * (2 + len(results)) + "|")
    for step, names in COMPARED.items():
        for name in names if any(step in steps for steps in results.values()) else ():
            values = {each: steps.get(step, {}).get(name, math.nan) for each, steps in results.items()}
            cells = []
            for each, value in values.items():
                ratio = math.nan if each == BASELINE else quotient(value, values.get(BASELINE, 0))
                cells.append("-" if math.isnan(value) else f"{value:g}" + f" ({ratio:.2f})" * math.isfinite(ratio))
            report.line(f"| {step} | {name} | {' | '.join(cells)} |")


async def run(options: Options, report: Report) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    in_turn = [step for step in STEPS if step in options.steps and step != "herd"]
    fleets = [["start", *in_turn]] * bool(in_turn) + [["herd"]] * ("herd" in options.steps)
    results: dict[str, dict[str, Figures]] = {}
    for name in options.runs:
        library, kind = name.split(":")
        for steps in fleets if kind in kinds(options) else ():
            async with new_fleet(library, kind, options) as fleet:
                try:
                    async for step, figures in fleet.measure(steps):
                        results.setdefault(name, {})[step] = figures
                        report.add(f"{name} {step}", figures)
                except NotReady as error:  # a fleet that overwhelms the nodes is a result too
                    report.add(f"{name} gave up", str(error))
    compare(results, report)
