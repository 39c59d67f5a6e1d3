"""What callers see when a node or the network fails, as the table for the manual.

    killed, stopped, frozen   the leader gets SIGKILL, SIGTERM or SIGSTOP
    cut                       all packets to and from the leader are dropped, including those of clients
    cut-after-blips           the same, after each follower in turn has missed the leader for 0.5 s
    all-cut                   all packets are dropped for 1 s
    forgotten                 the open connections between nodes carry nothing any more, but new ones work
    slow-syncs                strace delays the leader's syncs by 200 ms, and slows its other system calls a little
    lossy                     a tenth of the packets to and from the leader are dropped
    lagging                   the follower with the most watches gets 400 kbit/s from its peers, too little to keep up
    full                      that follower's disk fills up; only in this row, the nodes' data is in memory

Each trial has a new cluster in a network namespace of its own. The faults of the network need root and iptables.

The client is raftkv's asyncio SDK on all systems, with all endpoints and the default settings. Each of four clients
holds a lock with a TTL of 5 s, watches all puts, and puts 1 kB with pauses of 20 ms. A fifth writer gives up on an
attempt after 300 ms, so that "No writes" shows the cluster's recovery instead of the SDK's timeout.

    No writes     the longest time in which none of the five got an acknowledgement
    Longest put   of the four clients, from the first attempt to success, across errors
    Watch delay   the longest time from a put's acknowledgement to its event
    Settled put   the mean over 2 s, from 4 s into the fault (slow-syncs and lossy: 11 s) or once puts succeed again

`>` marks delays that went on when the trial ended. The rows killed, frozen and cut are repeated, only until puts
succeed again: the first three figures are medians, and errors and lost locks are those of the worst trial.
Every acknowledged put is read back.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from typing import Any

from bench.kit.clusters import kinds
from bench.kit.faults import FAULTS, trial
from bench.kit.load import child_command
from bench.kit.options import Option, Options
from bench.kit.report import Report

Figures = dict[str, Any]
SYSTEMS = {
    "raftkv": [],
    "etcd": [],
    # raftkv's heartbeat interval, and the shortest election timeout that etcd allows with it
    "tuned-etcd": ["--heartbeat-interval", "50", "--election-timeout", "250"],
}
HEADINGS = ("No writes, ms", "Longest put, ms", "Watch delay, ms", "Settled put, ms", "Errors", "Locks lost")
OPTIONS = [
    Option("--nodes", 3, "number of nodes in each cluster", choices=(3, 5, 7)),
    Option("--only", list(FAULTS), "the rows", quick=["killed"], choices=list(FAULTS), metavar="ROW"),
    Option("--systems", None, "instead of raftkv and, if it is installed, etcd", nargs="+", choices=list(SYSTEMS)),
    Option("--times", 3, "number of trials in the repeated rows", quick=1),
]


def check(options: Options, systems: list[str]) -> None:
    """Exit before the first trial if a later one could not run."""
    if options.times < 1:
        sys.exit("--times must be at least 1")
    needs = {"failover": ("unshare", "ip")}
    needs |= {f"the system {name}": ("etcd",) for name in systems if name != "raftkv"}
    needs |= {f"the row {name}": FAULTS[name].programs for name in options.only}
    for user, programs in needs.items():
        for program in programs:
            if not shutil.which(program):
                sys.exit(f"{user} needs the program `{program}`, which is not on the PATH")
    if os.geteuid() and (rows := [name for name in options.only if FAULTS[name].filters_packets]):
        sys.exit(f"these rows need root: {', '.join(rows)}; --only selects others")


def measure(name: str, system: str, options: Options, is_brief: bool) -> Figures:
    arguments = options.node_argument if system == "raftkv" else SYSTEMS[system]
    unshare = ["unshare", "--net", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
    with tempfile.TemporaryDirectory() as directory:
        command = child_command(trial, name, system != "raftkv", options.nodes, arguments, directory, is_brief)
        environment = os.environ | {"TMPDIR": directory}  # ports are reserved there, and the namespace has its own
        result = subprocess.run([*unshare, *command], env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        sys.exit(f"{result.stderr}the row {name} has failed on {system}")
    return json.loads(result.stdout)


def cells(trials: list[Figures]) -> list[str]:
    """The figures in one system's row."""

    def median(column: str) -> str:
        middle = sorted(trials, key=lambda each: each[column])[len(trials) // 2]
        return f"{'>' if column in middle['unfinished'] else ''}{middle[column]:,}"

    has_recovered = "pause_ms" not in trials[0]["unfinished"]
    return [
        *map(median, ("pause_ms", "put_ms")),
        *((median("watch_ms"), f"{trials[0]['settled_ms']:,}") if has_recovered else ("n/a", "n/a")),
        str(max(sum(each["errors"].values()) for each in trials)),
        str(max(each["locks_lost"] for each in trials)),
    ]


def run(options: Options, report: Report) -> None:
    systems = options.systems or kinds(options)
    check(options, systems)
    table = [f"| Fault | System | {' | '.join(HEADINGS)} |", "|---" * (len(HEADINGS) + 2) + "|"]
    for name in options.only:
        trials: dict[str, list[Figures]] = {system: [] for system in systems}
        for number in range(options.times if FAULTS[name].is_repeated else 1):
            for system, results in trials.items():
                results.append(measure(name, system, options, is_brief=options.quick or number > 0))
        report.add(name, trials)
        for system, results in trials.items():
            title = FAULTS[name].title if system == systems[0] else ""
            table.append(f"| {title} | {system} | {' | '.join(cells(results))} |")
    report.line("\n".join(["", *table, ""]))
