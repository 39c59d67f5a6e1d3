"""Ids in a second, the cost of `once` and of sagas, and an event log with a million events."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence

from bench.kit.clusters import kinds, make_cluster
from bench.kit.options import Option, Options
from bench.kit.report import Report, summary
from raftkv import AsyncClient, Client, Put
from raftkv.recipes import EventLog, Ids, LogEvent, Saga, Step, StepAttempt, blocking, current_attempt, once

IDS = 2_000_000
SAGAS = 500
CALLS = 100  # for each median
OPTIONS = [
    Option("--events", 1_000_000, "number of events in the log", quick=100),
    Option("--batch", 1000, "events in each append that fills the log", quick=50),
]


async def median_ms(call: Callable[[int], Awaitable[object]], count: int) -> float:
    """The median time of `call(0)`, `call(1)` and so on."""
    times = []
    for number in range(count):
        started = time.perf_counter()
        await call(number)
        times.append((time.perf_counter() - started) * 1000)
    return summary(times)["p50"]


def rates(name: str, count: int, started: float, started_cpu: float) -> dict[str, float]:
    """Ids in a second since the start, by the clock and by this process's processor time."""
    return {
        f"{name}_per_s": round(count / (time.perf_counter() - started)),
        f"{name}_per_cpu_s": round(count / (time.process_time() - started_cpu)),
    }


def ids_in_a_thread(endpoints: Sequence[str], count: int) -> dict[str, float]:
    """Ids in a second from the blocking recipe."""
    with Client(endpoints) as client, blocking.Ids(client) as ids:
        started = time.perf_counter(), time.process_time()
        for _ in range(count):
            ids.next()
        return rates("thread", count, *started)


async def measure_ids(client: AsyncClient, count: int) -> dict[str, float]:
    """Ids in a second, in one process."""
    async with Ids(client) as ids:
        started = time.perf_counter(), time.process_time()
        for _ in range(count):
            await ids.next()
        figures = rates("asyncio", count, *started)
    return figures | await asyncio.to_thread(ids_in_a_thread, client.endpoints, count)


async def measure_once(client: AsyncClient, count: int) -> dict[str, float]:
    """One put without `once`, with it, and repeated."""

    @once(client, key="number")
    async def put(number: int) -> None:
        current_attempt().write(Put(f"once/{number}", "x"))

    plain_ms = await median_ms(lambda number: client.put(f"plain/{number}", "x"), count)
    return {"plain_ms": plain_ms, "first_ms": await median_ms(put, count), "repeated_ms": await median_ms(put, count)}


async def measure_sagas(client: AsyncClient, count: int) -> dict[str, float]:
    """Sagas of three steps that write a key each: one at a time, and many at once."""

    async def put(step: StepAttempt) -> None:
        step.write(Put(f"steps/{step.id}", "x"))

    saga = Saga(client, "saga", [Step(put, name=name) for name in "abc"])
    all_ms = await median_ms(lambda _: asyncio.gather(*(saga.run(f"many/{n}") for n in range(count))), 1)
    return {"one_ms": await median_ms(saga.run, max(1, count // 10)), "per_s": round(count / all_ms * 1000)}


async def measure_log(client: AsyncClient, options: Options) -> dict[str, float]:
    """Fill a log, and then use it."""
    log, chance = EventLog(client, "log"), random.Random(1)
    count, few = options.scaled(CALLS), options.scaled(20)
    event = {"kind": "deposited", "amount": 1}

    def apply(total: int, event: LogEvent) -> int:
        return total + int(event.data["amount"])

    async def read(_: int) -> object:
        after = chance.randrange(options.events)
        return [each async for each in log.read(after=after, until=after + 100)]

    figures = {"append_when_empty_ms": await median_ms(lambda _: log.append(event), count)}
    started, version = time.time(), 0
    while version < options.events:
        version = await log.append(*[event] * options.batch)
    filled = time.time()
    state = await log.rebuild(apply, 0)
    figures |= {"fill_s": round(filled - started, 2), "rebuild_all_s": round(time.time() - filled, 2)}
    await log.save_snapshot("total", state)
    return figures | {
        "append_when_full_ms": await median_ms(lambda _: log.append(event), count),
        "read_100_ms": await median_ms(read, count),
        "find_time_ms": await median_ms(lambda _: log.version(at=chance.uniform(started, filled)), few),
        "rebuild_from_snapshot_ms": await median_ms(lambda _: log.rebuild(apply, 0, snapshots="total"), few),
        "lost": version - state.state,
    }


async def run(options: Options, report: Report) -> None:
    for kind in kinds(options):
        async with make_cluster(kind, options) as cluster, AsyncClient(cluster.endpoints, timeout=60) as client:
            figures = {
                "ids": await measure_ids(client, options.scaled(IDS)),
                "once": await measure_once(client, options.scaled(CALLS)),
                "sagas": await measure_sagas(client, options.scaled(SAGAS)),
                "event log": await measure_log(client, options),
            }
        report.add(kind, figures)
    slowest = min(report.content["raftkv"]["ids"].values())
    report.goal(f"a million ids a second in a process: {slowest:,}", slowest >= 1e6)
