"""Counts the work of an operation on the leader, on a follower and in the client, instead of timing it.

    wakeups        how often a thread slept and was woken
    messages       TCP segments with data that the process sent; what it writes at once is one message
    syscalls       system calls, by strace
    instructions   thousands of instructions outside the kernel, by valgrind's callgrind; this takes minutes

The counts repeat on a busy machine, because the real processes run one at a time and on a virtual clock. A turn takes
0.2 ms of that clock with one caller, and 1.5 ms with many, so heartbeats have about their usual share. A leader finds
the responses of all followers at one wake-up, and the disk takes no time. Confirm a gain with the benchmark `etcd`.

To judge a change, run this with `--checkout OLD --json old.json`, and then with `--baseline old.json`.

A case is CALLERS-WORK, or `idle` for one second without a client. The work is put, read, txn, or lock with its unlock.
The callers are `blocking` or `asyncio` for one caller, `many` for concurrent ones, and `unary` for concurrent ones that
make etcd's own calls. The figure for a follower is the mean of all. This benchmark needs Linux and a C compiler.
"""

from __future__ import annotations

import contextlib
import fnmatch
import itertools
import json
import os
import re
import shutil
import statistics
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.kit.driver import WORKLOADS, Driver
from bench.kit.load import CALLERS
from bench.kit.lockstep import OWN_SYSTEM_CALLS, Lockstep, thread_files
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report
from raftkv.local import AsyncLocalCluster

CASES = ["idle", *map("-".join, itertools.product(["blocking", "asyncio", "many", "unary"], WORKLOADS))]
TOOLS = {"wakeups": "", "messages": "", "syscalls": "strace", "instructions": "valgrind"}
WRAPPERS = {  # both keep the process id, and write to files that have it in their names
    "": "",
    "strace": f"strace -D -ff -qq -e raw=all -e signal=none -e trace=!{OWN_SYSTEM_CALLS} -o {{}}/strace",
    "valgrind": "valgrind -q --tool=callgrind --instr-atstart=no --vgdb=no --callgrind-out-file={}/callgrind.%p",
}
ELECTED_S, IDLE_AFTER_S, IDLE_S = 2.0, 10.0, 5.0
OPTIONS = [
    nodes(quick=3),
    CALLERS,
    Option("--count", ["wakeups", "messages"], "what to count", choices=list(TOOLS)),
    Option(
        "--only",
        ["*"],
        "the cases; * matches any text, as in 'many-*'",
        ["idle", "asyncio-put", "blocking-lock", "unary-read"],
    ),
    Option("--operations", 100, "operations of one caller; concurrent callers make a tenth as many each", quick=10),
    Option("--checkout", Path(__file__).parents[1], "measure the raftkv in this directory", type=Path),
    Option("--baseline", None, "print the changes from this result of --json", type=Path, metavar="FILE"),
]
Counts = dict[str, dict[str, float]]
"""By what is counted, and by role."""


class UnwatchedCluster(AsyncLocalCluster):
    async def wait_healthy(self, *, timeout_s: float = 0) -> None:
        """The nodes stand still until `Lockstep` runs them."""


class Meter:
    """Reads the counts that one tool provides."""

    def __init__(self, tool: str, directory: Path, lockstep: Lockstep) -> None:
        self._tool, self._directory, self._lockstep = tool, directory, lockstep
        self._readings = 0

    def per_operation(self, stretch: Callable[[], object], operations: float) -> Counts:
        before, _, after = self._read(), stretch(), self._read()
        counts = {}
        for name in after:
            client, leader, *others = ((after[name][pid] - before[name][pid]) / operations for pid in after[name])
            roles = {"leader": leader, "follower": statistics.mean(others or [0]), "client": client}
            counts[name] = {role: round(count, 4) for role, count in roles.items()}
        return counts

    def _read(self) -> dict[str, dict[int, float]]:
        """The totals so far, in the order of the turns."""
        segments, pids = self._lockstep.ask_for_counts(), self._lockstep.pids
        self._readings += 1
        if self._tool == "strace":
            return {"syscalls": {pid: self._system_calls(pid) for pid in pids}}
        if self._tool == "valgrind":
            return {"instructions": {pid: self._instructions(pid) / 1000 for pid in pids}}
        wakeups = {pid: total(rb"\nvoluntary\w+:", *thread_files(pid, "status")) - self._readings for pid in pids}
        return {"wakeups": wakeups, "messages": {pid: segments[pid] for pid in pids}}

    def _system_calls(self, pid: int) -> int:
        threads = Path(f"/proc/{pid}/task").iterdir()
        return sum((self._directory / f"strace.{thread.name}").read_bytes().count(b"\n") for thread in threads)

    def _instructions(self, pid: int) -> int:
        return total(rb"\ntotals:", *map(Path.read_bytes, self._directory.glob(f"callgrind.{pid}.*")))


def total(label: bytes, *texts: bytes) -> int:
    return sum(int(number) for text in texts for number in re.findall(label + rb"\s+(\d+)", text))


async def count(tool: str, cases: list[str], options: Options, report: Report) -> dict[str, Counts]:
    """Run the cases on a new cluster, with all processes under the tool."""
    async with contextlib.AsyncExitStack() as stack:
        # In memory, because a real disk would put threads to sleep.
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        lockstep = stack.enter_context(Lockstep(Path(stack.enter_context(tempfile.TemporaryDirectory()))))
        environment = lockstep.environment | {"PYTHONPATH": str(options.checkout.resolve()), "PYTHONHASHSEED": "0"}
        wrapper = [word.format(directory) for word in WRAPPERS[tool].split()]
        command = [*wrapper, sys.executable, "-P", "-m", "raftkv", "node"]
        settings = {"arguments": options.node_argument, "environment": environment, "command": command}
        cluster = await stack.enter_async_context(UnwatchedCluster(options.nodes, directory=directory, **settings))
        stack.callback(cluster._kill_now)
        driver = stack.enter_context(Driver(*wrapper, wait_for=lockstep.run_until_readable, **environment))
        # The client's threads take turns too: they share a core, and one that is woken waits until the other sleeps.
        os.sched_setaffinity(driver.pid, {max(os.sched_getaffinity(0))})
        os.sched_setscheduler(driver.pid, os.SCHED_BATCH, os.sched_param(0))
        lockstep.pids = [driver.pid, *(cluster.process(name).pid for name in cluster.names)]
        try:
            # The first election is random. A transfer at a fixed time gives each run the same leader and heartbeats.
            lockstep.run_for(ELECTED_S)
            for name in cluster.names[-1], cluster.names[0]:
                driver.call("move_leader", cluster.endpoints, name)
                lockstep.run_to_multiple(0.5)
            meter = Meter(tool, directory, lockstep)
            return {
                case: count_case(case, driver, cluster.endpoints, lockstep, meter, options, report) for case in cases
            }
        except ChildProcessError:
            for name in cluster.names:
                cluster.process(name).check_alive()
            sys.exit("the client's process has failed")


def count_case(
    case: str, driver: Driver, endpoints: list[str], lockstep: Lockstep, meter: Meter, options: Options, report: Report
) -> Counts:
    lockstep.step_ns = 0
    lockstep.run_to_multiple(options.scaled(1.0))  # the timers then fall on the same operations in every run
    if case == "idle":
        lockstep.run_for(options.scaled(IDLE_AFTER_S))
        return meter.per_operation(partial(lockstep.run_for, options.scaled(IDLE_S)), options.scaled(IDLE_S))
    who, work = case.split("-")
    callers = options.callers if who in ("many", "unary") else 1
    operations = options.operations if callers == 1 else max(1, options.operations // 10) * callers
    driver.call("start", "asyncio" if who == "many" else who, work, callers, endpoints)
    lockstep.step_ns = 200_000 if callers == 1 else 1_500_000
    # Work that the warm-up has deferred makes up for what the measured operations defer.
    driver.call("repeat", max(callers, operations // 2))
    counts = meter.per_operation(partial(driver.call, "repeat", operations), operations)
    lockstep.step_ns = 0
    report.content["lost"] = report.content.get("lost", 0) + driver.call("stop")
    return counts


def cell(value: float, before: float | None) -> str:
    change = "" if before is None else f"{value / before - 1:+.1%}" if before else "new" if value else ""
    return f"{value:12,.{1 if value >= 100 else 3}f} {change:>7}"


async def run(options: Options, report: Report) -> None:
    if unknown := [pattern for pattern in options.only if not fnmatch.filter(CASES, pattern)]:
        sys.exit(f"--only: no case matches {unknown[0]!r}; the cases are {', '.join(CASES)}")
    if not (options.checkout / "raftkv" / "bench").is_dir():
        sys.exit(f"--checkout: {options.checkout} is not a checkout of a raftkv that has `raftkv bench`")
    for name, program in {"this benchmark": "cc", **{f"--count {name}": TOOLS[name] for name in options.count}}.items():
        if program and not shutil.which(program):
            sys.exit(f"{name} needs the program `{program}`, which is not on the PATH")
    try:
        baseline = json.loads(options.baseline.read_bytes())["counts"] if options.baseline else {}
    except (OSError, ValueError, KeyError, TypeError) as error:
        sys.exit(f"--baseline: {options.baseline} is not a result of `work --json`: {error!r}")
    cases = [case for case in CASES if any(fnmatch.fnmatch(case, pattern) for pattern in options.only)]
    counts = report.content["counts"] = {}
    report.line("counts: for one operation, or for one idle second")
    for tool in dict.fromkeys(TOOLS[name] for name in options.count):
        results = await count(tool, cases, options, report)
        for name in (name for name in options.count if TOOLS[name] == tool):
            counts[name] = {case: results[case][name] for case in cases}
            report.line(f"\n{name:14}" + "".join(f"{role:>12}{'':8}" for role in counts[name][cases[0]]).rstrip())
            for case, roles in counts[name].items():
                before = baseline.get(name, {}).get(case, {})
                report.line(f"{case:14}" + "".join(cell(roles[role], before.get(role)) for role in roles).rstrip())
