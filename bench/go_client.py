"""How many unary puts and linearizable reads a second etcd's own Go client gets from raftkv and from etcd.

The callers share one connection to the leader. Both clusters run all the time, and the rounds alternate. Building the
client needs Debian's packages golang-go and golang-etcd-server-dev.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

from bench.kit.clusters import (
    side_by_side,
)
from bench.kit.load import (
    CALLERS,
    alternating,
)
from bench.kit.options import Option, Options
from bench.kit.report import Report, median_ratio

GOAL = 0.8
"""raftkv must serve this share of etcd's calls."""
OPTIONS = [
    CALLERS,
    Option("--rounds", 7, "rounds with each cluster", quick=1),
    Option("--seconds", 1.0, "length of a round", quick=0.1),
    Option("--deadlines", False, "give each call a deadline, so that headers differ"),
]


def build(directory: Path) -> Path:
    """Compile the client, and return its path."""
    program = directory / "go_client"
    environment = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "CGO_ENABLED": "0", **os.environ}
    subprocess.run(["go", "build", "-o", program, Path(__file__).with_suffix(".go")], env=environment, check=True)
    return program


def calls_per_s(program: Path, endpoint: str, work: str, options: Options) -> float:
    """Run one round."""
    command = [str(program), f"-endpoint={endpoint}", f"-work={work}", f"-callers={options.callers}"]
    return float(
        subprocess.check_output([*command, f"-duration={options.seconds}s", f"-deadlines={options.deadlines}"])
    )


async def run(options: Options, report: Report) -> None:
    async with contextlib.AsyncExitStack() as stack:
        program = build(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        clusters = await stack.enter_async_context(side_by_side(options))
        leaders = {kind: cluster.endpoint(await cluster.wait_leader()) for kind, cluster in clusters.items()}
        for work in ("puts", "reads"):
            rates: dict[str, list[int]] = {kind: [] for kind in leaders}
            for number in range(options.rounds):
                for kind, endpoint in alternating(leaders.items(), number):
                    rates[kind].append(round(await asyncio.to_thread(calls_per_s, program, endpoint, work, options)))
            report.add(f"{work}_per_s", rates)
            if "etcd" in rates:
                ratio = median_ratio(rates["raftkv"], rates["etcd"])
                report.goal(f"at least {GOAL:g} of etcd's {work}: {ratio:.2f}", ratio >= GOAL)
