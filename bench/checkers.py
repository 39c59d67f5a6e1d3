"""How long the checkers take for a history of 50,000 calls, made on a cluster that lost a leader."""

from __future__ import annotations

import asyncio
import time

from bench.kit.clusters import make_cluster
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report
from raftkv import AsyncClient
from raftkv.chaos.workload import Worker
from raftkv.testing.checkers import History, check

OPTIONS = [nodes(quick=3), Option("--calls", 50_000, "size of the history, without a watch's events", quick=200)]


async def until_calls(history: History, count: int, poll_s: float) -> None:
    """Wait until the history has this many operations that are no events."""
    while sum(each.kind != "event" for each in history) < count:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(poll_s)


async def run(options: Options, report: Report) -> None:
    history, stop = History(), asyncio.Event()
    async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints, timeout=20.0) as client:
        workers = [Worker(f"c{number}", client, history, seed=0) for number in range(50)]
        watch = asyncio.create_task(workers[0].watch(1))
        work = asyncio.gather(*(worker.work(stop) for worker in workers))
        await until_calls(history, options.calls // 2, options.scaled(0.5))
        await cluster.kill("leader")
        await until_calls(history, options.calls, options.scaled(0.5))
        stop.set()
        await work
        await workers[0].read_all_then_write()
        await watch
    began = time.perf_counter()
    verdict = check(history)
    took_s = round(time.perf_counter() - began, 2)
    report.line(str(verdict))
    report.add("operations", len(history.operations))
    report.add("check_s", took_s)
    report.goal(verdict.headline, verdict.ok)
    report.goal(f"{len(history.operations):,} operations checked in under a minute: {took_s} s", took_s < 60)
