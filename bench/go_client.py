"""How many unary puts and linearizable reads a second etcd's own Go client gets from raftkv and from etcd.

The callers share one connection to the leader. Both clusters run all the time, and the rounds alternate. Building the
client needs Debian's packages golang-go and golang-etcd-server-dev.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from common import Report, kinds, make_cluster, make_parser

GOAL = 0.8
"""raftkv must serve this share of etcd's calls."""


def build(directory: Path) -> Path:
    """Compile the client, and return its path."""
    program = directory / "go_client"
    environment = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", **os.environ}
    subprocess.run(["go", "build", "-o", program, Path(__file__).with_suffix(".go")], env=environment, check=True)
    return program


def calls_per_s(program: Path, endpoint: str, work: str, options: argparse.Namespace) -> float:
    """Run one round."""
    command = [str(program), f"-endpoint={endpoint}", f"-work={work}", f"-callers={options.callers}"]
    return float(
        subprocess.check_output([*command, f"-duration={options.seconds}s", f"-deadlines={options.deadlines}"])
    )


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--callers", type=int, default=100, help="number of concurrent callers")
    parser.add_argument("--rounds", type=int, default=7, help="rounds with each cluster")
    parser.add_argument("--seconds", type=float, default=1.0, help="length of a round")
    parser.add_argument("--deadlines", action="store_true", help="give each call a deadline, so that headers differ")
    options = parser.parse_args()
    report = Report("go_client", options)
    async with contextlib.AsyncExitStack() as stack:
        program = build(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        leaders = {}
        for kind in kinds(options):
            cluster = await stack.enter_async_context(make_cluster(kind, options))
            leaders[kind] = cluster.endpoint(await cluster.wait_leader())
        for work in ("puts", "reads"):
            rates: dict[str, list[int]] = {kind: [] for kind in leaders}
            for number in range(options.rounds):
                for kind, endpoint in list(leaders.items())[:: -1 if number % 2 else 1]:
                    rates[kind].append(round(await asyncio.to_thread(calls_per_s, program, endpoint, work, options)))
            report.add(work, rates)
            report.line(f"{work} a second: {rates}")
            if "etcd" in rates:
                ratio = statistics.median(ours / theirs for ours, theirs in zip(*rates.values(), strict=True))
                report.goal(f"at least {GOAL:g} of etcd's {work}: {ratio:.2f}", ratio >= GOAL)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
