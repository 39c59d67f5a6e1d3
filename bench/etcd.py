"""raftkv beside etcd: throughput, one caller, lists, watchers, TLS, idle nodes and the command line, in one table.

The table is that of the manual. Both clusters run all the time, with their default settings. Their rounds alternate, so
other work on the machine affects both alike. Each figure is the median of its rounds. CPU times are for one operation,
summed over the nodes or over the clients. Values have 256 bytes, and gets are linearizable.

Each free lock has a new name. The SDK grants a lease for every lock, and etcd is measured both that way and with one
lease for all locks of a client. Sixteen processes wait for the contended lock. On etcd, they use the Lock service.

raftkv's SDK gets all endpoints and writes exactly once. It is never measured on etcd. etcd gets plain grpcio for
blocking calls, and the faster of grpc.aio and etcd-client-py for asyncio. These connect to the leader, where they are
fastest. Rows with grpcio or etcd's Go client on both systems compare the servers. Building the Go client needs Debian's
packages golang-go and golang-etcd-server-dev.

Each watcher has a connection of its own. `secure-*` has TLS on all ports, a user with one role, and on raftkv a quota.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from bench.kit.clusters import cpu_s, kinds, leader_first, make_cluster, settle, with_cpu
from bench.kit.driver import call_all
from bench.kit.load import alternating, turns_until
from bench.kit.options import Option, Options
from bench.kit.report import Report, quotient
from bench.kit.shape_callers import ShapeDriver
from bench.kit.shape_clients import CLIENTS, VALUE, key, sdk_arguments
from bench.kit.shapes import GO, SHAPES, Setup, Shape, prepare
from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

IDLE_AFTER_S = 15.0
HEADING = "| Workload | Clients | raftkv | etcd | Ratio | Node CPU ratio | Client CPU ratio |\n" + "|---" * 7 + "|"
OPTIONS = [
    Option("--nodes", None, "number of nodes in each cluster, instead of the row's three or five", quick=1, type=int),
    Option("--only", None, "measure this row; repeatable", action="append", choices=[*SHAPES], metavar="ROW"),
    Option("--rounds", 5, "rounds of each row on each cluster", quick=1),
    Option("--seconds", 1.0, "length of a round", quick=0.05),
    Option("--deadlines", False, "give each call of the Go client a deadline, so that headers differ"),
]
__doc__ += "\n" + "\n".join(f"  {name:12} {shape.title}" for name, shape in SHAPES.items())
Round = Callable[[float], dict[str, float]]
"""Measures for some seconds. The result has at least a `figure`."""


def build_go_client(program: Path) -> Path:
    environment = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "CGO_ENABLED": "0", **os.environ}
    subprocess.run(["go", "build", "-o", program, Path(__file__).parent / "go_client.go"], env=environment, check=True)
    return program


def go_round(program: Path, endpoint: str, shape: Shape, options: Options, seconds: float) -> dict[str, float]:
    flags = {"endpoint": endpoint, "work": shape.work, "callers": shape.callers, "deadlines": options.deadlines}
    command = [program, f"-duration={seconds:f}s", *(f"-{flag}={value}" for flag, value in flags.items())]
    rate, calls = map(float, subprocess.check_output(command).split())
    return {"figure": rate, "operations": calls}


def idle_round(cluster: AsyncLocalCluster, seconds: float) -> dict[str, float]:
    before_s, began = cpu_s(cluster), time.monotonic()
    time.sleep(seconds)
    return {"figure": 100 * (cpu_s(cluster) - before_s) / (time.monotonic() - began)}


def command_round(kind: str, endpoint: str, seconds: float) -> dict[str, float]:
    program = Path(sys.executable).with_name("raftkv") if kind == "raftkv" else "etcdctl"
    durations_ms = []
    for began in turns_until(time.monotonic() + seconds / 2):
        assert VALUE in subprocess.check_output([program, "get", f"--endpoints={endpoint}", key(0)])
        durations_ms.append((time.monotonic() - began) * 1000)
    return {"figure": statistics.median(durations_ms)}


def python_round(drivers: Sequence[ShapeDriver], *arguments: object) -> dict[str, float]:
    results = call_all(drivers, "measure", *arguments)
    total = {name: sum(result[name] for result in results) for name in results[0]}
    # Contenders for a lock finish one after the other, so the sum of their own rates would be too high.
    total["figure"] = total["operations"] / max(result["operations"] / result["figure"] for result in results)
    total["client_us"] = total.pop("client_s") / total["operations"] * 1e6
    return total


async def puts_applied(settings: dict[str, Any]) -> int:
    async with AsyncClient(**sdk_arguments(settings)) as client:
        return sum(each.version for each in await client.range("app/keys/", prefix=True))


def compare(rounds: dict[tuple[str, str], Round], options: Options) -> dict[str, Any]:
    """Warm up, and then run the rounds by turns. Return the figures by system and client."""
    results: dict[tuple[str, str], list[dict[str, float]]] = {side: [] for side in rounds}
    for measure in rounds.values() if not options.quick else ():
        measure(options.seconds / 2)
    for number in range(options.rounds):
        for side, measure in alternating(rounds.items(), number):
            results[side].append(measure(options.seconds))
    figures: dict[str, Any] = {kind: {} for kind, _ in rounds}
    for (kind, client), each in results.items():
        figures[kind][client] = {
            **{name: round(statistics.median(result[name] for result in each), 2) for name in each[0]},
            "errors": sum(result.get("errors", 0) for result in each),
            "rounds": [round(result["figure"], 2) for result in each],
        }
    return figures


def table_line(title: str, figures: dict[str, Any]) -> str:
    """A row of the table, with each system's fastest client."""
    measured = (figures[kind] for kind in ("raftkv", "etcd") if kind in figures)
    clients, best = zip(*(max(each.items(), key=lambda item: item[1]["figure"]) for each in measured), strict=True)
    # Round first, so that the ratio is that of the printed figures.
    rounded = [each | {"figure": round(each["figure"], 1 if each["figure"] < 10 else None)} for each in best]
    ours, theirs, *_ = *rounded, {}
    cells = [title, " / ".join(clients)]
    cells += [f"{each['figure']:,}" if each else "" for each in (ours, theirs)]
    for name in ("figure", "cpu_us", "client_us"):
        cells.append(f"{quotient(ours[name], theirs[name]):.2f}" if name in theirs else "")
    return f"| {' | '.join(cells)} |"


class Runner:
    """Measures rows. They share the callers' processes, which `stack` ends."""

    def __init__(self, options: Options, stack: contextlib.ExitStack) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._options = options
        self._go_client = functools.cache(lambda: build_go_client(directory / "go_client"))
        self._driver = functools.cache(lambda number: stack.enter_context(ShapeDriver()))
        self._clusters: dict[str, AsyncLocalCluster] = {}
        self._settings: dict[str, dict[str, Any]] = {}

    async def start_clusters(self, setup: Setup, stack: contextlib.AsyncExitStack) -> None:
        options = Options(**vars(self._options) | {"nodes": self._options.nodes or setup.nodes})
        arguments = ["--bcrypt-cost=4"] if setup.is_secure else []  # logins are not measured
        for kind in kinds(options):
            cluster = await stack.enter_async_context(make_cluster(kind, options, arguments, tls=setup.is_secure))
            self._clusters[kind], self._settings[kind] = cluster, await prepare(kind, cluster, setup)

    async def measure(self, shape: Shape) -> dict[str, Any]:
        for kind, cluster in self._clusters.items():
            self._settings[kind]["endpoints"] = await leader_first(cluster)
            await settle(cluster, self._options.scaled(5.0))
        if shape.clients.raftkv[0] in CLIENTS:
            return await self._measure_python(shape)
        if shape.work == "idle":
            await asyncio.sleep(self._options.scaled(IDLE_AFTER_S))
        rounds = {(kind, *getattr(shape.clients, kind)): self._other_round(kind, shape) for kind in self._clusters}
        return compare(rounds, self._options)

    async def _measure_python(self, shape: Shape) -> dict[str, Any]:
        options, rounds = self._options, {}
        drivers = [self._driver(number) for number in range(options.scaled(shape.processes))]
        watchers = shape.watchers and options.scaled(shape.watchers)
        before = {kind: await puts_applied(each) for kind, each in self._settings.items() if shape.work == "put"}
        for kind, cluster in self._clusters.items():
            for client in getattr(shape.clients, kind):
                call_all(drivers, "start", kind, client, shape.work, watchers, self._settings[kind])
                measure = functools.partial(python_round, drivers, kind, client, shape.callers)
                rounds[kind, client] = functools.partial(with_cpu, cluster, measure)
        figures = compare(rounds, options) | {"lost": 0}
        acknowledged = call_all(drivers, "stop")
        for kind, count in before.items():
            expected = count + sum(each[kind] for each in acknowledged)
            figures["lost"] += max(0, expected - await puts_applied(self._settings[kind]))
        return figures

    def _other_round(self, kind: str, shape: Shape) -> Round:
        cluster, leader = self._clusters[kind], self._settings[kind]["endpoints"][0]
        if shape.work == "idle":
            return functools.partial(idle_round, cluster)
        if shape.work == "command":
            return functools.partial(command_round, kind, leader)
        go = functools.partial(go_round, self._go_client(), leader)
        go(shape._replace(work="put"), self._options, 0)  # writes the keys that a get expects
        return functools.partial(with_cpu, cluster, functools.partial(go, shape, self._options))


async def run(options: Options, report: Report) -> None:
    shapes = {name: SHAPES[name] for name in options.only or SHAPES}
    if any(shape.clients is GO for shape in shapes.values()) and not shutil.which("go"):
        sys.exit("the rows of the Go client need `go` on the PATH; install it, or choose other rows with --only")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # each watcher has a connection
    with contextlib.ExitStack() as processes:
        runner = Runner(options, processes)
        for setup in dict.fromkeys(shape.setup for shape in shapes.values()):
            async with contextlib.AsyncExitStack() as clusters:
                await runner.start_clusters(setup, clusters)
                # Idle nodes come first, because after a load both systems have work left to do.
                for name in sorted(shapes, key=lambda name: name != "idle"):
                    if shapes[name].setup == setup:
                        report.add(name, await runner.measure(shapes[name]))
    report.line(f"\n{HEADING}")
    for name, shape in shapes.items():
        report.line(table_line(shape.title, report.content[name]))
