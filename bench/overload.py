"""What a cluster does with ten times more callers than it serves at once: puts, refusals, leases and elections.

Each caller puts again as soon as it has an answer, and after a refusal waits as long as it is told. The callers write
the messages themselves, because the SDK's work for them would leave the nodes no processor time. They put in two ways:

    stream    over session streams, as the SDK
    unary     with one gRPC call for each put, as etcd's clients

The callers run in a separate process. They connect first, then start at the rate `--arrivals`, and time their own
refusals. The main process renews leases with the shortest TTL.
Overload rounds alternate with rounds of the best load, because the rate drifts with the machine and the store's size.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import itertools
import multiprocessing
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import psutil
import uvloop

from bench.kit.clusters import highest_term, make_cluster
from bench.kit.options import Option, Options
from bench.kit.report import Report, quotient, summary
from bench.kit.unary_callers import run_callers
from raftkv import AsyncClient, Lease
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.session_pb2 import SESSION_METHOD_PUT, SessionRequests, SessionResponses
from raftkv.rpc.call import Call
from raftkv.rpc.dialing import dial
from raftkv.rpc.limits import Limits

CALLERS_PER_CONNECTION = 100
LEASES = 100
CORES = sorted(os.sched_getaffinity(0))
PATIENT = Limits(keepalive_s=60.0, ping_timeout_s=60.0, batches_writes=True)
PUTS = [PutRequest(key=b"load/%05d" % number, value=bytes(128)).SerializeToString() for number in range(10_000)]
OPTIONS = [
    Option("--served", 1000, "--inflight-requests-max of the nodes", quick=50),
    Option("--callers", 10_000, "number of callers in the overload", quick=200),
    Option("--seconds", 12.0, "length of an overload round", quick=0.3),
    Option("--arrivals", 5000.0, "new callers a second; inf starts all at once"),
    Option("--ignore-delay", False, "callers retry at once after a refusal"),
    Option("--leader-core", False, "give the leader a core that nothing else uses"),
    Option("--rounds", 1, "overload rounds of each way"),
    Option("--ways", ["stream", "unary"], "what to measure", choices=["stream", "unary"]),
]


class Outcome(NamedTuple):
    """The measurements of one round."""

    puts_per_s: float
    refusals_per_s: float
    refusal_ms: list[float]
    warm_up_refusal_ms: list[float]


class Load:
    """The callers of one round."""

    def __init__(self, delay_factor: float) -> None:
        self._delay_factor = delay_factor  # multiplies the retry delay that the node asks for
        self.done = 0
        self.refusal_ms: list[float] = []  # the latency of each refusal
        self._payloads = itertools.cycle(PUTS)

    async def unary(self, endpoint: str, wait_for_start: Callable[[], Awaitable[None]]) -> None:
        def on_response(sent_at: float, is_refused: bool) -> None:
            if is_refused:
                self.refusal_ms.append((time.monotonic() - sent_at) * 1000)
            else:
                self.done += 1

        await run_callers(
            endpoint, CALLERS_PER_CONNECTION, self._payloads, wait_for_start, on_response, self._delay_factor
        )

    async def stream(self, endpoint: str, wait_for_start: Callable[[], Awaitable[None]]) -> None:
        connection = await dial(endpoint, 10.0, PATIENT)
        try:
            call = connection.open("/raftkv.v1.Session/Stream", ())
            await connection.wait_for_settings()
            await wait_for_start()
            await self._put_on(call)
        finally:
            connection.abort("the round is over")

    async def _put_on(self, call: Call) -> None:
        sent_at: dict[int, float] = {}  # by caller

        def send(*callers: int) -> None:
            message = SessionRequests()
            for caller in callers:
                message.requests.add(id=caller, method=SESSION_METHOD_PUT, payload=next(self._payloads))
            if callers:
                sent_at.update(dict.fromkeys(callers, time.monotonic()))
                call.send(message.SerializeToString())

        send(*range(CALLERS_PER_CONNECTION))
        while (raw := await call.read()) is not None:
            served, refused = [], defaultdict(list)  # as in the SDK, callers that are due together share a message
            for response in SessionResponses.FromString(raw).responses:
                if response.HasField("error"):
                    assert response.error.retry_after_ms, response.error
                    self.refusal_ms.append((time.monotonic() - sent_at[response.id]) * 1000)
                    refused[response.error.retry_after_ms].append(response.id)
                else:
                    served.append(response.id)
            for wait_ms, callers in refused.items():
                asyncio.get_running_loop().call_later(self._delay_factor * wait_ms / 1000, send, *callers)
            self.done += len(served)
            send(*served)

    async def run(self, endpoint: str, way: str, callers: int, seconds: float, arrivals_per_s: float) -> Outcome:
        """Connect, start the callers, warm up for a third of `seconds`, and measure for the remaining time."""
        first_callers = range(0, callers, CALLERS_PER_CONNECTION)
        all_connected = asyncio.Barrier(len(first_callers) + 1)

        async def wait_for_start(first_caller: int) -> None:
            await all_connected.wait()
            await asyncio.sleep(first_caller / arrivals_per_s)

        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(getattr(self, way)(endpoint, functools.partial(wait_for_start, first_caller)))
                for first_caller in first_callers
            ]
            await all_connected.wait()
            await asyncio.sleep(seconds / 3)
            warm_up_refusal_ms = self.refusal_ms
            self.done, self.refusal_ms, began = 0, [], time.monotonic()
            await asyncio.sleep(seconds * 2 / 3)
            passed = time.monotonic() - began
            for task in tasks:
                task.cancel()
        return Outcome(self.done / passed, len(self.refusal_ms) / passed, self.refusal_ms, warm_up_refusal_ms)


def run_load(options: Options, endpoint: str, way: str, callers: int, seconds: float) -> Outcome:
    load = Load(delay_factor=0 if options.ignore_delay else 1)
    return uvloop.run(load.run(endpoint, way, callers, seconds, options.arrivals))


async def report_stalls(report: Report) -> None:
    """Report when this process cannot run, which distinguishes a stalled machine from a node that loses leases."""
    while True:
        began = time.monotonic()
        await asyncio.sleep(0.05)
        if (elapsed_s := time.monotonic() - began) > 0.3:
            report.line(f"the process that renews the leases stalled for {elapsed_s:.1f} s")


async def sample_lease_margins(leases: list[Lease], margins_s: list[float]) -> None:
    """Record how close the leases come to being lost. On an idle cluster, two thirds of the TTL always remain."""
    while True:
        margins_s.append(min(lease.remaining() for lease in leases))
        await asyncio.sleep(0.05)


def reserve_core(pid: int) -> None:
    """Give the process `pid` one core, and move this process and its other descendants to the remaining cores."""
    reserved_core, *other_cores = CORES
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        for thread in process.threads():
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(thread.id, [reserved_core] if process.pid == pid else other_cores)


async def run(options: Options, report: Report) -> None:
    loop, arguments = asyncio.get_running_loop(), [f"--inflight-requests-max={options.served}"]
    async with contextlib.AsyncExitStack() as stack:
        pool = stack.enter_context(concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        cluster = await stack.enter_async_context(make_cluster("raftkv", options, arguments))
        client = await stack.enter_async_context(AsyncClient(cluster.endpoints, timeout=30))
        # Every measured put replaces a key. That costs more than creating one, so all rounds must do the same.
        for first in range(0, options.scaled(len(PUTS)), 500):
            await asyncio.gather(
                *(client.put(PutRequest.FromString(each).key, "") for each in PUTS[first : first + 500])
            )
        stack.callback(asyncio.create_task(report_stalls(report)).cancel)
        for way in options.ways:
            async with contextlib.AsyncExitStack() as leases:
                held, margins_s = [], []
                for number in range(LEASES):
                    lease = await leases.enter_async_context(client.lease(60.0 if options.quick else 2.0))
                    await client.put(f"leased/{number}", "", lease=lease.id)
                    held.append(lease)
                leases.callback(asyncio.create_task(sample_lease_margins(held, margins_s)).cancel)
                leader, rates = await cluster.wait_leader(), {}
                if options.leader_core:
                    reserve_core(cluster.process(leader).pid)
                load = functools.partial(run_load, options, cluster.endpoint(leader), way)
                for callers in (100,) if options.quick else (100, 300, 1000):
                    rate, *_ = await loop.run_in_executor(pool, load, callers, options.seconds / 8)
                    report.line(f"{way}, {callers} callers: {rate:.0f} puts/s")
                    rates[callers] = rate
                term = await highest_term(cluster)
                best_load, rounds = (max(rates, key=rates.__getitem__), options.seconds / 3), []
                for callers, seconds in [best_load, *[(options.callers, options.seconds), best_load] * options.rounds]:
                    rounds.append(await loop.run_in_executor(pool, load, callers, seconds))
                    report.line(f"{way}, {callers} callers: {rounds[-1].puts_per_s:.0f} puts/s")
                kept = len(await client.range("leased/", prefix=True))
                for reason in {lease.why_lost for lease in held} - {""}:
                    report.line(f"a lease was lost: {reason}")
                elections = await highest_term(cluster) - term
            best_rounds, overloads = rounds[::2], rounds[1::2]
            best = statistics.mean(each.puts_per_s for each in best_rounds)
            rate = statistics.mean(each.puts_per_s for each in overloads)
            refusal_ms = summary([ms for each in overloads for ms in each.refusal_ms])
            figures = {
                "best": round(best),
                "puts_per_s": round(rate),
                "lease_margin_s": round(min(margins_s), 2),
                "refusals_per_s": round(statistics.mean(each.refusals_per_s for each in overloads)),
                "warm_up_refusal_ms": summary([ms for each in overloads for ms in each.warm_up_refusal_ms]),
            }
            report.add(way, {**figures, "refusal_ms": refusal_ms, "leases_kept": kept, "elections": elections})
            report.goal(f"{way}: at least 80 % of the best: {quotient(rate, best):.0%}", rate >= 0.8 * best)
            report.goal(f"{way}: every lease is kept, and there is no election", kept == LEASES and not elections)
            report.goal(f"{way}: 90 % of refusals within 50 ms: {refusal_ms['p90']}", 0 < refusal_ms["p90"] <= 50)
