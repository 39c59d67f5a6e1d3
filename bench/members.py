"""How membership changes of a cluster with much data disturb its clients.

    replace     the data directory of a follower is deleted; the member gets the data again, until it votes
    add         a sixth node joins with --join, as a learner
    promote     the new node catches up, and the cluster makes it a voter
    remove      the new node is removed, and its process ends

Writers put at a steady rate, which leaves the machine idle for some of the time. The latency of their puts is compared
with that of the undisturbed time just before, so other work on the machine affects both alike. The gap is the longest
time in which no writer got an acknowledgement. At the end, every acknowledged write is read back.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import random
import shutil
import statistics
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

from common import Report, make_parser, summary

from raftkv import AsyncClient, Member, Put
from raftkv.local import AsyncLocalCluster
from raftkv.local.load import Load
from raftkv.local.ports import reserve_free
from raftkv.local.process import NodeProcess
from raftkv.local.supervisor import NODE_COMMAND

RATIO_GOAL = 2.0
"""While a member is replaced, the 99th percentile of latency may be this many times that of undisturbed time."""
GAP_GOAL_MS = 100
POLL_S = 0.1  # how often the list of members is read
TXN_OPERATIONS_MAX = 128  # a node allows no more in a transaction
NEW_NODE = "n6"
CALM_REPLACE, CALM_GROW = "calm before replace", "calm before grow"


@dataclasses.dataclass(frozen=True, slots=True)
class Window:
    """The latencies of puts, and the longest gap, in some period of time."""

    seconds: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    gap_ms: float


class LoadWindows:
    """Measures what the writers notice during each change."""

    def __init__(self, load: Load, report: Report) -> None:
        self.windows: dict[str, list[Window]] = {}  # by the change that was made in them
        self._load = load
        self._report = report

    @contextlib.contextmanager
    def during(self, change: str) -> Iterator[None]:
        """Measure while the block runs."""
        since = time.monotonic()
        yield
        until = time.monotonic()
        # A put belongs to the window in which it was sent: if the change stalls it, it may return only afterwards.
        latency_ms = summary([(done - sent) * 1000 for sent, done in self._load.writes if since <= sent < until])
        gap = self._load.longest_gap(since, until).length_ms
        window = Window(round(until - since, 2), latency_ms["p50"], latency_ms["p99"], latency_ms["max"], round(gap, 1))
        self.windows.setdefault(change, []).append(window)
        self._report.line(
            f"{change:>19}: {window.seconds:6.1f} s, {latency_ms['count']:6d} puts, p50 {window.p50_ms:6.1f}, "
            f"p99 {window.p99_ms:6.1f}, longest {window.max_ms:6.1f}, gap {window.gap_ms:6.1f} ms"
        )


async def fill(client: AsyncClient, options: argparse.Namespace) -> None:
    """Put `options.keys` keys, with large and concurrent transactions."""
    starts = iter(range(0, options.keys, TXN_OPERATIONS_MAX))
    values = random.Random(1)

    async def work() -> None:
        for start in starts:
            numbers = range(start, min(start + TXN_OPERATIONS_MAX, options.keys))
            puts = [Put(b"members/%010d" % number, values.randbytes(options.value_bytes)) for number in numbers]
            await client.txn().then(*puts).commit(timeout=60)

    async with asyncio.TaskGroup() as group:
        for _ in range(8):
            group.create_task(work())


async def wait_member(client: AsyncClient, name: str, condition: Callable[[Member], object], limit_s: float) -> None:
    """Wait until the cluster lists a member with this name for which `condition` is true."""
    members = client.cluster.members
    async with asyncio.timeout(limit_s):
        while not any(each.name == name and condition(each) for each in await members()):  # noqa: ASYNC110 - no event
            await asyncio.sleep(POLL_S)


def votes(member: Member) -> bool:
    """Whether the member's votes count."""
    return not (member.is_learner or member.joining or member.standing)


async def replace(
    cluster: AsyncLocalCluster, client: AsyncClient, windows: LoadWindows, options: argparse.Namespace
) -> None:
    """Delete the data directory of a follower, restart it, and have the cluster accept its new disk."""
    name = (await cluster.resolve("followers"))[0]
    await cluster.kill(name)
    await asyncio.to_thread(shutil.rmtree, cluster.layout.data(name))  # in a thread, so that the writers continue
    with windows.during("replace"):
        await cluster.restart(name, wait=False)
        await wait_member(client, name, lambda member: member.standing, options.limit_s)
        await client.cluster.replace(name)
        await wait_member(client, name, votes, options.limit_s)


@contextlib.asynccontextmanager
async def new_node(cluster: AsyncLocalCluster) -> AsyncIterator[NodeProcess]:
    """A node that joins the cluster once the caller starts it."""
    reserved = reserve_free(2)
    client_port, peer_port = reserved.ports
    directory = cluster.directory / NEW_NODE
    flags = {
        "name": NEW_NODE,
        "data-dir": str(directory / "data"),
        "listen-client": f"127.0.0.1:{client_port}",
        "listen-peer": f"127.0.0.1:{peer_port}",
        "join": cluster.endpoints[0],
    }
    command = [*NODE_COMMAND, *(f"--{flag}={value}" for flag, value in flags.items())]
    process = NodeProcess(NEW_NODE, command, directory / "node.log")
    try:
        yield process
    finally:
        await process.end()
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
        reserved.release()


async def grow(
    cluster: AsyncLocalCluster, client: AsyncClient, windows: LoadWindows, options: argparse.Namespace
) -> None:
    """Add a sixth node, wait until it is a voter, and remove it."""
    async with new_node(cluster) as process:
        with windows.during("add"):
            process.start()
            await wait_member(client, NEW_NODE, lambda member: True, options.limit_s)
        with windows.during("promote"):
            await wait_member(client, NEW_NODE, votes, options.limit_s)
            await asyncio.sleep(1.0)  # the node votes now, and this may disturb the writers, too
        with windows.during("remove"):
            await client.cluster.remove(NEW_NODE)
            await asyncio.sleep(2.0)


def save_logs(cluster: AsyncLocalCluster, load: Load, directory: Path) -> None:
    """Save what can explain slow puts: the nodes' logs, and for each put when it was sent and how long it took."""
    directory.mkdir(parents=True, exist_ok=True)
    for name in cluster.names:
        shutil.copy(cluster.log(name), directory / f"{name}.log")
    offset = time.time() - time.monotonic()
    lines = (f"{sent + offset:.3f} {(done - sent) * 1000:.1f}\n" for sent, done in load.writes)
    (directory / "puts.txt").write_text("".join(lines))


async def measure(options: argparse.Namespace, report: Report) -> dict[str, Any]:
    """Fill a cluster and make all changes to it."""
    async with (
        AsyncLocalCluster(options.nodes, arguments=options.node_argument) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        clients = [await stack.enter_async_context(AsyncClient(cluster.endpoints)) for _ in range(options.clients)]
        began = time.monotonic()
        await fill(clients[0], options)
        fill_s = round(time.monotonic() - began, 1)
        report.line(f"{options.keys} keys of {options.value_bytes} bytes put in {fill_s} s")
        load = Load(*clients, writers=options.writers, readers=0, pause_s=options.pause_ms / 1000, prefix="bench/")
        windows = LoadWindows(load, report)
        try:
            async with load:
                await load.wait_writes(200, timeout_s=20)
                for change, calm in ((replace, CALM_REPLACE), (grow, CALM_GROW)):
                    for _ in range(options.times):
                        await asyncio.sleep(options.settle_s)
                        with windows.during(calm):
                            await asyncio.sleep(options.calm_s)
                        await change(cluster, clients[0], windows, options)
        finally:
            if options.logs:
                save_logs(cluster, load, options.logs)
        verdict = await load.verify(clients[0])
    return {
        "fill_s": fill_s,
        "windows": {change: [dataclasses.asdict(each) for each in found] for change, found in windows.windows.items()},
        "writes": len(load.writes),
        "errors": dict(load.errors),
        "error_texts": load.error_texts[:5],
        "acknowledged": verdict.acknowledged,
        "found": verdict.found,
        "lost": len(verdict.lost),
        "lost_lines": verdict.lost[:20],
    }


def print_table(windows: dict[str, list[dict[str, float]]], report: Report) -> dict[str, dict[str, float]]:
    """Print one line for each change; returns the figures in these lines."""
    report.line(f"{'':>8}  {'seconds':>8} {'p50 ms':>8} {'p99 ms':>8} {'p99 : calm':>11} {'longest gap ms':>15}")
    rows = {}
    for what, calm in (
        (CALM_REPLACE, CALM_REPLACE),
        ("replace", CALM_REPLACE),
        (CALM_GROW, CALM_GROW),
        ("add", CALM_GROW),
        ("promote", CALM_GROW),
        ("remove", CALM_GROW),
    ):
        found = windows[what]
        ratios = [one["p99_ms"] / other["p99_ms"] for one, other in zip(found, windows[calm], strict=True)]
        medians = {key: statistics.median(each[key] for each in found) for key in ("seconds", "p50_ms", "p99_ms")}
        rows[what] = {
            **medians,
            "ratio": round(statistics.median(ratios), 2),
            "gap_ms": max(w["gap_ms"] for w in found),
        }
        report.line(
            f"{what.split()[0]:>8}  {rows[what]['seconds']:8.1f} {rows[what]['p50_ms']:8.1f} "
            f"{rows[what]['p99_ms']:8.1f} {rows[what]['ratio']:11.2f} {rows[what]['gap_ms']:15.1f}"
        )
    return rows


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys before the first change")
    parser.add_argument("--value-bytes", type=int, default=100, help="length of a value")
    parser.add_argument("--times", type=int, default=3, help="how often each change is made")
    parser.add_argument("--writers", type=int, default=10, help="number of concurrent writers")
    parser.add_argument("--clients", type=int, default=5, help="number of clients that the writers share")
    parser.add_argument("--pause-ms", type=float, default=20.0, help="pause between two writes of a writer")
    parser.add_argument("--calm-s", type=float, default=10.0, help="how long the undisturbed latency is measured")
    parser.add_argument("--settle-s", type=float, default=3.0, help="pause before this measurement")
    parser.add_argument("--limit-s", type=float, default=300.0, help="longest time that a change may take")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="save the nodes' logs and the time of each put in DIR")
    options = parser.parse_args()
    report = Report("member changes", options)
    found = await measure(options, report)
    report.add("raftkv", found)
    rows = print_table(found["windows"], report)
    report.add("rows", rows)
    report.line(f"{found['writes']} writes, errors of callers: {found['errors'] or 'none'}, lost {found['lost']}")
    ratio = rows["replace"]["ratio"]
    report.goal(
        f"p99 within {RATIO_GOAL:g} times the undisturbed one while a member is replaced: {ratio}", ratio <= RATIO_GOAL
    )
    for what in ("add", "promote", "remove"):
        gap = rows[what]["gap_ms"]
        report.goal(f"{what}: no gap above {GAP_GOAL_MS} ms: {gap}", gap <= GAP_GOAL_MS)
    report.goal("no error for a caller", not found["errors"])
    report.goal("no acknowledged write lost", found["lost"] == 0)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
