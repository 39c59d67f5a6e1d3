"""Whether an old cluster is as quick as a new one: the CPU time of each SDK call, recipe and listing command on both.

Locks, queue items and overwrites have passed the old cluster, in the folders that the rows read. Both have the default
settings and the same live keys, and make the same calls by turns. Each is one node, since replication would add the
same cost to both. The figures are medians over the rounds, in µs for one call. The ratio is old ÷ new.

A million of each take about five minutes to make. With `--keep DIR` that happens once, and later runs use the same
directory, also from other checkouts. Each run adds 1%, because a restart clears what a node has in memory.

The old node's scrub takes 2% of a core throughout, as in production. The row `idle-100-ms` shows that, and has no goal.

The rows `resume-…` have a pair of clusters of their own, because they need a compaction. Forty watches of single keys
resume 5,000 revisions back. On the old cluster, up to 100,000 keys next to them have been deleted and compacted. The
rows of created and missing keys miss the goal, because the old node scans the revisions that the new node can skip.

With several numbers after --keys, the live keys grow in steps, and `growth` is the old node's cost ÷ that in the first
step. It should not exceed the growth of the answer. Backups and hashes have no rows: they cover the history itself.
"""

from __future__ import annotations

import contextlib
import fnmatch
import gc
import statistics
import sys
import tempfile
import textwrap
import time
from pathlib import Path

from bench.kit import application, history, resuming
from bench.kit.application import Application
from bench.kit.clusters import cpu_s, process_cpu_s, settle
from bench.kit.load import alternating
from bench.kit.options import Option, Options
from bench.kit.report import Report, median_ratio, quotient
from raftkv import AsyncClient, Compacted
from raftkv.local import AsyncLocalCluster

CALLS = {**application.CALLS, **resuming.CALLS}
RATIO_MAX = 1.3
KEYS_MIN = 100  # with fewer, the application would have no job
OPTIONS = [
    Option("--history", 1_000_000, "so many locks, as many queue items and as many overwrites", quick=2000),
    Option("--keys", [1000], "live plain keys; the recipes have about half as many again", quick=[KEYS_MIN]),
    Option("--keep", None, "keep the history in DIR, or take it from there", type=Path, metavar="DIR"),
    Option("--only", None, "measure the rows that match; repeatable", action="append", metavar="PATTERN"),
    Option("--rounds", 10, "rounds of each row on each cluster", quick=1),
    Option("--seconds", 0.06, "length of a round on the slower cluster", quick=0.0),
    Option("--nodes", 1, "number of nodes in each cluster", choices=[1]),
]
__doc__ += "\nThe rows are:\n\n" + textwrap.fill(" ".join(CALLS), 116, break_on_hyphens=False)
Rows = dict[str, dict[str, float]]
Sides = dict[str, tuple[AsyncLocalCluster, Application]]


async def take_turn(name: str, cluster: AsyncLocalCluster, app: Application, count: int) -> dict[str, float]:
    """The µs that one of `count` calls takes."""

    def clocks() -> dict[str, float]:
        client_s = process_cpu_s(app.commands.pid) if name.startswith("raftkv-") else time.process_time()
        return {"node_us": cpu_s(cluster), "client_us": client_s, "wall_us": time.monotonic()}

    before = clocks()
    for _ in range(count):
        await CALLS[name](app)
    return {clock: (now - before[clock]) / count * 1e6 for clock, now in clocks().items()}


async def compare(name: str, sides: Sides, options: Options) -> dict[str, float]:
    """Both get the same number of calls, so that their live keys stay the same."""
    gc.collect()  # otherwise one of the clients would pay for the garbage of earlier rows
    cold = {age: await take_turn(name, *side, 1) for age, side in sides.items()}
    slowest_us = max([(await take_turn(name, *side, 1))["wall_us"] for side in sides.values()])
    count = max(1, round(options.seconds * 1e6 / slowest_us))
    turns: dict[str, list[dict[str, float]]] = {age: [] for age in sides}
    for number in range(options.rounds):
        for age, side in alternating(sides.items(), number):
            turns[age].append(await take_turn(name, *side, count))
    figures: dict[str, float] = {f"first_node_us_{age}": round(turn["node_us"]) for age, turn in cold.items()}
    for part in ("node", "client"):
        costs = {age: [turn[f"{part}_us"] for turn in own] for age, own in turns.items()}
        figures |= {f"{part}_us_{age}": round(statistics.median(own)) for age, own in costs.items()}
        figures[f"{part}_ratio"] = round(median_ratio(costs["old"], costs["new"]), 2)
    return figures


async def measure(names: list[str], sides: Sides, options: Options, report: Report) -> None:
    steps: list[Rows] = []
    for keys in sorted(set(options.keys)):
        for cluster, app in sides.values():
            await app.grow(keys)
            await settle(cluster)
        counts = {
            age: (await app.client.range("", prefix=True, count_only=True)).count for age, (_, app) in sides.items()
        }
        report.add(f"{keys} keys", {"live_keys": counts})
        steps.append(await tabulate(names, sides, options, report, steps[0] if steps else {}))
        report.content[f"{keys} keys"]["rows"] = steps[-1]  # they are printed already


async def tabulate(names: list[str], sides: Sides, options: Options, report: Report, first_step: Rows) -> Rows:
    rows: Rows = {}
    report.line(
        "\n| call | node, new | old | ratio | client, new | old | ratio | node's first call, new | old | growth |"
    )
    report.line("|---" * 10 + "|")
    for name in names:
        row = rows[name] = await compare(name, sides, options)
        cells = [name]
        for part in ("node", "client"):
            cells += [f"{row[f'{part}_us_new']:,}", f"{row[f'{part}_us_old']:,}", f"{row[f'{part}_ratio']:.2f}"]
        cells += [f"{row[f'first_node_us_{age}']:,}" for age in ("new", "old")]
        cells.append(f"{quotient(row['node_us_old'], first_step[name]['node_us_old']):.1f}" if first_step else "")
        report.line(f"| {' | '.join(cells)} |")
    ratios = {name: max(row["node_ratio"], row["client_ratio"]) for name, row in rows.items()}
    above = [name for name, ratio in ratios.items() if ratio > RATIO_MAX and not name.startswith("idle")]
    report.goal(f"at most {RATIO_MAX} times the CPU time; above it: {', '.join(above) or 'none'}", not above)
    return rows


async def describe(client: AsyncClient) -> dict[str, object]:
    """By default, a node compacts once its data approaches the quota."""
    [node] = await client.cluster.status()
    try:
        await client.get("any", revision=1)
    except Compacted:
        is_compacted = True
    else:
        is_compacted = False
    return {"stored_mb": round(node.status.db_size_in_use / 1e6), "is_compacted": is_compacted}


async def check_history(client: AsyncClient) -> None:
    """Fail if a recipe has changed the names of its keys, and the history has not."""
    keys, last = set(), (await client.put("end", "")).revision
    async with client.watch("", prefix=True, start_revision=1) as events:
        while (event := await anext(events)).revision < last:
            keys.add(event.key)
    if unused := history.unused_forms(keys):
        sys.exit(f"the history has keys that no row writes: {', '.join(unused)}")


async def run(options: Options, report: Report) -> None:
    for pattern in options.only or ():
        if not fnmatch.filter(CALLS, pattern):
            sys.exit(f"--only: no row matches {pattern!r}; --help lists them")
    if min(options.keys) < KEYS_MIN:
        sys.exit(f"--keys: {min(options.keys)} is less than {KEYS_MIN}")
    names = [name for name in CALLS if any(fnmatch.fnmatch(name, pattern) for pattern in options.only or "*")]
    for calls, run_part in ((application.CALLS, run_application), (resuming.CALLS, run_resuming)):
        if chosen := [name for name in names if name in calls]:
            await run_part(chosen, options, report)


async def run_resuming(names: list[str], options: Options, report: Report) -> None:
    deleted_keys = {"new": 0, "old": min(options.history, resuming.DELETED_KEYS_MAX)}
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        sides: Sides = {}
        for age, count in deleted_keys.items():
            cluster, client = await stack.enter_async_context(history.started(directory / age, options))
            await resuming.prepare(client, count)
            await settle(cluster)
            sides[age] = cluster, Application(client, cluster.endpoints[0], stack)
        report.add("after a compaction", {"deleted_keys": deleted_keys})
        report.content["after a compaction"]["rows"] = await tabulate(names, sides, options, report, {})


async def run_application(names: list[str], options: Options, report: Report) -> None:
    async with contextlib.AsyncExitStack() as stack:
        directory, began = Path(stack.enter_context(tempfile.TemporaryDirectory())), time.monotonic()
        old = await stack.enter_async_context(history.old_cluster(options.keep or directory, options))
        new = await stack.enter_async_context(history.started(directory / "new", options))
        report.add("history", {"took_s": round(time.monotonic() - began), **await describe(old[1])})
        sides = {
            age: (cluster, Application(client, cluster.endpoints[0], stack))
            for age, (cluster, client) in (("new", new), ("old", old))
        }
        await measure(names, sides, options, report)
        if not options.only:
            await check_history(new[1])
