"""raftkv beside etcd: throughput, one caller, lists, watchers, TLS, idle nodes and the command line, in one table.

Both clusters run all the time, with their default settings. Their rounds alternate, so other work on the machine
affects both alike. Each figure is the median of its rounds. The ratio is the median of the ratios of neighboring
rounds, and the spread is their range. CPU time is the sum over the nodes, for one operation.

Values have 256 bytes, reads are linearizable, and a transaction is a compare-and-swap. raftkv's SDK gets all endpoints
and writes exactly once. etcd's clients connect to the leader, where they are fastest; pyetcd is the blocking client of
etcd-sdk-python. Building the Go client needs Debian's packages golang-go and golang-etcd-server-dev.

The rows from `list` on are the *shapes* of applications, and `--only shapes` selects them all. Each gets new clusters.
Its callers are processes with one blocking client: the SDK on both systems, or plain grpcio as in etcd's clients. Each
watcher has a connection of its own. `secure-*` has TLS on all ports, a user with one role, and on raftkv a quota.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from bench.kit.clusters import cpu_s, leader_first, side_by_side, with_cpu
from bench.kit.driver import Driver
from bench.kit.load import CALLERS, alternating, turns_until
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report, median_ratio, quotient
from bench.kit.shape_callers import ShapeDriver
from bench.kit.shapes import SHAPES, Shape, running
from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster


class Row(NamedTuple):
    title: str
    goal: float | None  # for raftkv ÷ etcd
    work: str
    raftkv: str = ""  # the client on each system
    etcd: str = ""
    is_concurrent: bool = False


ROWS = {
    "puts": Row("puts a second, {} callers, SDK and aetcd", 3.5, "put", "asyncio", "aetcd", True),
    "txns": Row("transactions a second, the same", 3, "txn", "asyncio", "aetcd", True),
    "reads": Row("linearizable reads a second, the same", 5, "read", "asyncio", "aetcd", True),
    "locks": Row("locks and unlocks of new names a second, SDK on both", 1, "new-lock", "asyncio", "asyncio", True),
    "once": Row("calls of `once` a second, the same", 1, "once", "asyncio", "asyncio", True),
    "one-put": Row("puts a second, one blocking caller, SDK and pyetcd", 1.25, "put", "blocking", "pyetcd"),
    "one-read": Row("reads a second, the same", 1.25, "read", "blocking", "pyetcd"),
    "one-lock": Row("locks and unlocks a second, the same", 1.25, "lock", "blocking", "pyetcd"),
    "go-puts": Row("puts a second, {} callers, Go client on both", 1, "put", "go", "go", True),
    "go-reads": Row("reads a second, {} callers, Go client on both", None, "read", "go", "go", True),
    "idle": Row("CPU of the idle nodes, % of a core", 0.5, "idle"),
    "command": Row("ms for one `raftkv get` and one `etcdctl get`", 8, "command"),
}
ALL_ROWS: dict[str, Row | Shape] = ROWS | SHAPES
IDLE_AFTER_S = 15.0
OPTIONS = [
    nodes(3),
    CALLERS,
    Option(
        "--only", None, "measure this row; repeatable", action="append", choices=[*ALL_ROWS, "shapes"], metavar="ROW"
    ),
    Option("--rounds", 5, "rounds of each row on each cluster", quick=1),
    Option("--seconds", 1.5, "length of a round", quick=0.05),
    Option("--deadlines", False, "give each call of the Go client a deadline, so that headers differ"),
]
__doc__ += "\n" + "\n".join(f"  {name:12} {row.title.format(100)}" for name, row in ALL_ROWS.items())
Round = Callable[[float], dict[str, float]]
"""Measures for some seconds. The result has at least a `figure`."""


def build_go_client(program: Path) -> Path:
    environment = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "CGO_ENABLED": "0", **os.environ}
    subprocess.run(["go", "build", "-o", program, Path(__file__).parent / "go_client.go"], env=environment, check=True)
    return program


def go_round(program: Path, endpoint: str, work: str, options: Options, seconds: float) -> dict[str, float]:
    flags = {"endpoint": endpoint, "work": work, "callers": options.callers, "deadlines": options.deadlines}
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
        assert b"found" in subprocess.check_output([program, "get", f"--endpoints={endpoint}", "key"])
        durations_ms.append((time.monotonic() - began) * 1000)
    return {"figure": statistics.median(durations_ms)}


def compare(rounds: dict[str, Round], options: Options) -> dict[str, dict]:
    """Warm up, and then run the rounds by turns."""
    results: dict[str, list[dict[str, float]]] = {kind: [] for kind in rounds}
    for measure in rounds.values() if not options.quick else ():
        measure(options.seconds / 2)
    for number in range(options.rounds):
        for kind, measure in alternating(rounds.items(), number):
            results[kind].append(measure(options.seconds))
    figures = {}
    for kind, each in results.items():
        figures[kind] = {key: round(statistics.median(result[key] for result in each), 2) for key in each[0]}
        figures[kind]["errors"] = sum(result.get("errors", 0) for result in each)
        figures[kind]["rounds"] = [round(result["figure"], 2) for result in each]
    if "etcd" in figures:
        ratios = [*map(quotient, figures["raftkv"]["rounds"], figures["etcd"]["rounds"])]
        figures["ratio"] = {pick.__name__: round(pick(ratios), 2) for pick in (statistics.median, min, max)}
        if "cpu_us" in figures["etcd"]:
            costs = ([result["cpu_us"] for result in results[kind]] for kind in ("raftkv", "etcd"))
            figures["ratio"]["cpu"] = round(median_ratio(*costs), 2)
    return figures


def table_line(row: Row | Shape, figures: dict[str, dict], options: Options) -> str:
    cells = [row.title.format(options.callers)]
    for kind in ("raftkv", "etcd"):
        figure = figures.get(kind, {}).get("figure")
        cells.append("" if figure is None else f"{figure:,.{1 if figure < 100 else 0}f}")
    ratio, is_cost = figures.get("ratio"), row.work in ("idle", "command")
    cells += [f"{ratio['median']:.2f}", f"{ratio['min']:.2f} to {ratio['max']:.2f}"] if ratio else ["", ""]
    cells.append(f"{'≤' if is_cost else '≥'} {row.goal:g}" if row.goal else "")
    if ratio and row.goal and (ratio["median"] > row.goal if is_cost else ratio["median"] < row.goal):
        cells[-1] += ", missed"
    costs_us = [figures.get(kind, {}).get("cpu_us") for kind in ("raftkv", "etcd")]
    cells += ["" if cost is None else f"{cost:,.0f}" for cost in costs_us]
    cells.append(f"{ratio['cpu']:.2f}" if ratio and not is_cost else "")
    return f"| {' | '.join(cells)} |"


async def measure_rows(rows: dict[str, Row], options: Options, report: Report) -> None:
    if any(row.raftkv == "go" for row in rows.values()) and not shutil.which("go"):
        sys.exit("the rows of the Go client need `go` on the PATH; install it, or choose other rows with --only")
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        go_client = functools.cache(lambda: build_go_client(directory / "go_client"))
        driver = functools.cache(lambda kind, is_pyetcd: stack.enter_context(Driver()))
        clusters = await stack.enter_async_context(side_by_side(options))
        for cluster in clusters.values():
            async with AsyncClient(cluster.endpoints, timeout=60) as client:
                await client.put("key", "found")
        # Idle nodes come first, because after a load both systems have work left to do.
        await asyncio.sleep(options.scaled(IDLE_AFTER_S) if "idle" in rows else 0)
        for name, row in sorted(rows.items(), key=lambda item: item[0] != "idle"):
            rounds: dict[str, Round] = {}
            drivers: dict[str, Driver] = {}
            for kind, cluster in clusters.items():
                endpoints, library = await leader_first(cluster), getattr(row, kind)
                if row.work == "idle":
                    rounds[kind] = functools.partial(idle_round, cluster)
                elif row.work == "command":
                    rounds[kind] = functools.partial(command_round, kind, endpoints[0])
                elif library == "go":
                    go_round(go_client(), endpoints[0], "put", options, 0)  # writes the keys that a read expects
                    rounds[kind] = functools.partial(go_round, go_client(), endpoints[0], row.work, options)
                else:
                    each = drivers[kind] = driver(kind, library == "pyetcd")
                    each.call("start", library, row.work, options.callers if row.is_concurrent else 1, endpoints)
                    rounds[kind] = functools.partial(each.call, "measure")
                if library:
                    rounds[kind] = functools.partial(with_cpu, cluster, rounds[kind])
            report.add(name, compare(rounds, options) | {"lost": sum(each.call("stop") for each in drivers.values())})


async def run(options: Options, report: Report) -> None:
    only = options.only or ALL_ROWS
    names = [name for name in ALL_ROWS if name in only or (name in SHAPES and "shapes" in only)]
    if rows := {name: ROWS[name] for name in names if name in ROWS}:
        await measure_rows(rows, options, report)
    with contextlib.ExitStack() as stack:
        driver = functools.cache(lambda number: stack.enter_context(ShapeDriver()))
        for name in filter(SHAPES.__contains__, names):
            async with running(SHAPES[name], driver, options) as rounds:
                report.add(name, compare(rounds, options))
    report.line("\n| work | raftkv | etcd | raftkv ÷ etcd | spread | goal | CPU of raftkv, µs | of etcd | ratio |")
    report.line("|---" * 9 + "|")
    for name in names:
        report.line(table_line(ALL_ROWS[name], report.content[name], options))
