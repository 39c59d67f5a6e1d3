"""What a cluster does with ten times more callers than it serves at once: puts, refusals, leases and elections.

Each caller puts again as soon as it has an answer, and after a refusal waits as long as it is told. The callers write
the messages themselves, because the SDK's work for them would leave the nodes no processor time. They put in two ways:

    stream    over session streams, as the SDK
    unary     with one gRPC call for each put, as etcd's clients

The callers have a process of their own. This one keeps leases of the shortest time to live alive, and times refusals.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import itertools
import multiprocessing
import sys
import time
from collections import defaultdict

import uvloop
from common import Report, make_cluster, make_parser, summary

from raftkv import AsyncClient
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.session_pb2 import SESSION_METHOD_PUT, SessionRequests, SessionResponses
from raftkv.rpc.call import CallStatus
from raftkv.rpc.connection import Connection, dial
from raftkv.rpc.limits import Limits
from raftkv.rpc.trailers import RETRY_AFTER_TRAILER

CALLERS_PER_CONNECTION = 100
LEASES = 100
PATIENT = Limits(keepalive_s=60.0, answer_s=60.0, batches_writes=True)
PUTS = [PutRequest(key=b"load/%05d" % number, value=bytes(128)).SerializeToString() for number in range(10_000)]


async def put(connection: Connection, payload: bytes) -> float:
    """Put with a call of its own. Returns 0, or after a refusal the seconds to wait."""
    call = connection.open("/etcdserverpb.KV/Put", ())
    call.send_last(payload)
    try:
        await call.read()
    except CallStatus as ended:
        if RETRY_AFTER_TRAILER not in dict(ended.trailers):
            raise
        return int(dict(ended.trailers)[RETRY_AFTER_TRAILER]) / 1000
    return 0.0


class Load:
    """The callers of one round."""

    def __init__(self) -> None:
        self.done = self.refused = 0
        self._payloads = itertools.cycle(PUTS)

    async def unary(self, connection: Connection) -> None:
        async def caller() -> None:
            while True:
                if wait_s := await put(connection, next(self._payloads)):
                    self.refused += 1
                    await asyncio.sleep(wait_s)
                else:
                    self.done += 1

        await asyncio.gather(*(caller() for _ in range(CALLERS_PER_CONNECTION)))

    async def stream(self, connection: Connection) -> None:
        call = connection.open("/raftkv.v1.Session/Stream", ())

        def send(*callers: int) -> None:
            message = SessionRequests()
            for caller in callers:
                message.requests.add(id=caller, method=SESSION_METHOD_PUT, payload=next(self._payloads))
            if callers:
                call.send(message.SerializeToString())

        send(*range(CALLERS_PER_CONNECTION))
        while (raw := await call.read()) is not None:
            served, refused = [], defaultdict(list)  # as in the SDK, callers that are due together share a message
            for response in SessionResponses.FromString(raw).responses:
                if response.HasField("error"):
                    assert response.error.retry_after_ms, response.error
                    self.refused += 1
                    refused[response.error.retry_after_ms].append(response.id)
                else:
                    served.append(response.id)
            for wait_ms, callers in refused.items():
                asyncio.get_running_loop().call_later(wait_ms / 1000, send, *callers)
            self.done += len(served)
            send(*served)

    async def run(self, endpoint: str, way: str, callers: int, seconds: float) -> tuple[float, float]:
        """Puts and refusals a second. All callers begin at once; the first quarter of the time does not count."""
        connections = [await dial(endpoint, 10.0, PATIENT) for _ in range(callers // CALLERS_PER_CONNECTION)]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(getattr(self, way)(connection)) for connection in connections]
            await asyncio.sleep(seconds / 4)
            self.done, self.refused, began = 0, 0, time.monotonic()
            await asyncio.sleep(seconds * 3 / 4)
            passed = time.monotonic() - began
            for task in tasks:
                task.cancel()
        for connection in connections:
            connection.abort("the round is over")
        return self.done / passed, self.refused / passed


def run_load(endpoint: str, way: str, callers: int, seconds: float) -> tuple[float, float]:
    return uvloop.run(Load().run(endpoint, way, callers, seconds))


async def time_refusals(endpoint: str, load: asyncio.Future[tuple[float, float]]) -> list[float]:
    """Put now and then while the load lasts; returns the milliseconds that each refusal took."""
    connection, took = await dial(endpoint, 10.0, PATIENT), []

    async def probe() -> None:
        began = time.monotonic()
        if await put(connection, PUTS[0]):
            took.append((time.monotonic() - began) * 1000)

    async with asyncio.TaskGroup() as probes:
        while not load.done():
            probes.create_task(probe())
            await asyncio.sleep(0.05)
    connection.abort("the round is over")
    return took


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--served", type=int, default=1000, help="--inflight-requests-max of the nodes")
    parser.add_argument("--callers", type=int, default=10_000, help="number of callers in the overload")
    parser.add_argument("--seconds", type=float, default=12.0, help="length of the overload")
    parser.add_argument("--ways", nargs="+", choices=["stream", "unary"], default=["stream", "unary"])
    options = parser.parse_args()
    options.node_argument.append(f"--inflight-requests-max={options.served}")
    report, loop = Report("overload", options), asyncio.get_running_loop()
    async with contextlib.AsyncExitStack() as stack:
        pool = stack.enter_context(concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        cluster = await stack.enter_async_context(make_cluster("raftkv", options))
        client = await stack.enter_async_context(AsyncClient(cluster.endpoints, timeout=30))
        # Every measured put replaces a key. That costs more than creating one, so all rounds must do the same.
        for first in range(0, len(PUTS), 500):
            await asyncio.gather(
                *(client.put(PutRequest.FromString(each).key, "") for each in PUTS[first : first + 500])
            )
        for way in options.ways:
            async with contextlib.AsyncExitStack() as leases:
                for number in range(LEASES):
                    lease = await leases.enter_async_context(client.lease(2.0))
                    await client.put(f"leased/{number}", "", lease=lease.id)
                leader, rates = cluster.endpoint(await cluster.wait_leader()), {}
                for callers in (100, 300, 1000):
                    rate, _ = await loop.run_in_executor(pool, run_load, leader, way, callers, options.seconds / 5)
                    report.line(f"{way}, {callers} callers: {rate:.0f} puts/s")
                    rates[callers] = rate
                term = max(row.term or 0 for row in await cluster.status(timeout_s=10))
                load = loop.run_in_executor(pool, run_load, leader, way, options.callers, options.seconds)
                refusal_ms = summary(await time_refusals(leader, load))
                rate, refusals = await load
                kept = len(await client.range("leased/", prefix=True))
                elections = max(row.term or 0 for row in await cluster.status(timeout_s=10)) - term
                # The machine and the store change over time, so the best load runs once more after the overload.
                callers = max(rates, key=rates.__getitem__)
                after, _ = await loop.run_in_executor(pool, run_load, leader, way, callers, options.seconds / 3)
                report.line(f"{way}, {callers} callers afterwards: {after:.0f} puts/s")
                best = (rates[callers] + after) / 2
            figures = {"best": round(best), "puts_per_s": round(rate), "refusals_per_s": round(refusals)}
            report.add(way, {**figures, "refusal_ms": refusal_ms, "leases_kept": kept, "elections": elections})
            report.line(f"{way}, {options.callers} callers: {report.content[way]}")
            report.goal(f"{way}: at least 80 % of the best: {rate / best:.0%}", rate >= 0.8 * best)
            report.goal(f"{way}: every lease is kept, and there is no election", kept == LEASES and not elections)
            if refusal_ms["count"]:
                report.goal(f"{way}: 90 % of refusals within 50 ms: {refusal_ms['p90']}", refusal_ms["p90"] <= 50)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
