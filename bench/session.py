"""How many puts per second 100 concurrent callers get from the SDK, compared with aetcd on etcd.

The SDK can put in several ways, and each is measured:

    exactly-once    what `AsyncClient.put` does: a numbered call of a session, over a stream to any node
    direct          the same, over a stream to the leader
    stream          the same stream without sessions, so a repeated put may be executed twice
    unary           one gRPC call for each put, which is never repeated (`retry=None`)

Both clusters run all the time. The rounds alternate and change their order, so other work on the machine affects all
ways alike.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import aetcd
from common import Report, cpu_s, kinds, make_cluster, make_parser, summary

from raftkv import AsyncClient, RaftkvError
from raftkv.client.calls.pipeline import Pipeline
from raftkv.client.calls.session import ClientSessions, ServerSession
from raftkv.local import AsyncLocalCluster

Put = Callable[[bytes, bytes], Awaitable[int]]
"""Puts a key with a value; returns the revision."""
FAILURES = (RaftkvError, aetcd.ClientError)
RATIO_GOAL = 3.0
"""Exactly-once puts must reach this many times the rate of aetcd on etcd."""
COST_GOAL = 0.10
"""Sessions may lower the rate by this share."""


class _NoSession(ServerSession):
    """Stands for no session: its calls have no numbers, so the server executes every attempt."""

    def __init__(self) -> None:
        super().__init__(0)
        self.first_incomplete = 0

    def has_room(self) -> bool:
        return True

    def assign_seq(self) -> int:
        return 0

    def complete(self, seq: int) -> None:
        pass


class _NoSessions(ClientSessions):
    """Never opens a session in the cluster, and always has room for another call."""

    def __init__(self) -> None:
        super().__init__()
        self._none = _NoSession()

    def first_with_capacity(self) -> ServerSession:
        return self._none


class Way:
    """One way to put, and the results of its callers."""

    def __init__(self, name: str, cluster: AsyncLocalCluster, options: argparse.Namespace) -> None:
        self.name = name
        self.cluster = cluster
        self.options = options
        self.acknowledged: dict[bytes, tuple[bytes, int]] = {}  # value and revision of each key
        self.rates: list[float] = []
        self.latencies: list[float] = []
        self.cpu_us: dict[str, list[float]] = {}  # for each put, by process
        self.errors = 0
        self._last_number = 0

    async def round(self, seconds: float, *, count: bool) -> float:
        """Put for some seconds; returns the puts per second. `count` is false for a warm-up."""
        leader = await self.cluster.wait_leader()
        pids = {row.name: row.pid for row in await self.cluster.status() if row.pid}
        async with contextlib.AsyncExitStack() as stack:
            put = await stack.enter_async_context(WAYS[self.name](self.cluster, leader))
            await put(b"warm", b"")
            nodes_before, own_before, before = _cpu_s(pids), time.process_time(), time.monotonic()
            until = before + seconds
            done = await asyncio.gather(*(self._call(put, until) for _ in range(self.options.callers)))
            passed = time.monotonic() - before
            own, nodes = time.process_time() - own_before, _cpu_s(pids)
        puts = sum(len(each) for each in done)
        if count and puts:
            self.rates.append(puts / passed)
            self.latencies += [latency for each in done for latency in each]
            costs = {"client": own, "leader": nodes[leader] - nodes_before[leader]}
            others = [nodes[name] - nodes_before[name] for name in pids if name != leader]
            costs |= {"follower": statistics.mean(others), "busiest follower": max(others)} if others else {}
            costs["all"] = own + sum(nodes.values()) - sum(nodes_before.values())
            for process, spent_s in costs.items():
                self.cpu_us.setdefault(process, []).append(spent_s * 1e6 / puts)
        return puts / passed

    async def _call(self, put: Put, until: float) -> list[float]:
        latencies = []
        while (sent := time.monotonic()) < until:
            self._last_number += 1
            key = b"session/%s/%08d" % (self.name.encode(), self._last_number)
            value = (b"%d." % self._last_number).ljust(self.options.value_bytes, b"v")
            try:
                revision = await put(key, value)
            except FAILURES:
                self.errors += 1
                continue
            latencies.append((time.monotonic() - sent) * 1000)
            self.acknowledged[key] = (value, revision)
        return latencies

    async def figures(self) -> dict[str, Any]:
        """The results. `lost` is the number of acknowledged puts that are not found now."""
        prefix = b"session/%s/" % self.name.encode()
        async with AsyncClient(self.cluster.endpoints) as client:
            found = {item.key: (item.value, item.mod_revision) async for item in client.scan(prefix, timeout=60.0)}
        return {
            "puts_per_s": round(statistics.median(self.rates)),
            "rounds": [round(rate) for rate in self.rates],
            "latency_ms": summary(self.latencies),
            "cpu_us_per_put": {name: round(statistics.median(costs)) for name, costs in self.cpu_us.items()},
            "errors": self.errors,
            "acknowledged": len(self.acknowledged),
            "lost": sum(found.get(key) != put for key, put in self.acknowledged.items()),
        }


def _cpu_s(pids: dict[str, int]) -> dict[str, float]:
    return {name: cpu_s(pid) for name, pid in pids.items()}


@contextlib.asynccontextmanager
async def exactly_once(cluster: AsyncLocalCluster, leader: str) -> AsyncIterator[Put]:
    """The SDK with its default settings."""
    async with AsyncClient(cluster.endpoints) as client:

        async def put(key: bytes, value: bytes) -> int:
            return (await client.put(key, value)).revision

        yield put


@contextlib.asynccontextmanager
async def direct(cluster: AsyncLocalCluster, leader: str) -> AsyncIterator[Put]:
    """Exactly once, over a stream to the leader. This saves a hop, but the client itself must notice a failover."""
    async with AsyncClient(cluster.endpoints, routing="leader") as client:

        async def put(key: bytes, value: bytes) -> int:
            return (await client.put(key, value)).revision

        yield put


@contextlib.asynccontextmanager
async def stream(cluster: AsyncLocalCluster, leader: str) -> AsyncIterator[Put]:
    """The same stream without sessions. The difference shows what exactly-once costs."""
    async with AsyncClient(cluster.endpoints) as client:
        pool = client._context.pool
        pipeline = pool.shared_objects["pipeline"] = Pipeline(pool)
        pipeline._sessions = _NoSessions()

        async def put(key: bytes, value: bytes) -> int:
            return (await client.put(key, value)).revision

        yield put


@contextlib.asynccontextmanager
async def unary(cluster: AsyncLocalCluster, leader: str) -> AsyncIterator[Put]:
    """One gRPC call for each put, which is never repeated."""
    async with AsyncClient(cluster.endpoints, retry=None) as client:

        async def put(key: bytes, value: bytes) -> int:
            return (await client.put(key, value)).revision

        yield put


@contextlib.asynccontextmanager
async def by_aetcd(cluster: AsyncLocalCluster, leader: str) -> AsyncIterator[Put]:
    """aetcd, connected to the leader, where it is fastest."""
    host, port = cluster.endpoint(leader).rsplit(":", 1)
    async with aetcd.Client(host, int(port)) as client:

        async def put(key: bytes, value: bytes) -> int:
            revision: int = (await client.put(key, value)).header.revision
            return revision

        yield put


WAYS: dict[str, Callable[[AsyncLocalCluster, str], contextlib.AbstractAsyncContextManager[Put]]] = {
    "exactly-once": exactly_once,
    "direct": direct,
    "stream": stream,
    "unary": unary,
    "aetcd-etcd": by_aetcd,
}


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--callers", type=int, default=100, help="number of concurrent callers")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each way")
    parser.add_argument("--seconds", type=float, default=5.0, help="length of a round")
    parser.add_argument("--value-bytes", type=int, default=128, help="length of a value")
    parser.add_argument("--way", action="append", choices=list(WAYS), help="measure only this way; can be repeated")
    options = parser.parse_args()
    report = Report("session", options)
    async with contextlib.AsyncExitStack() as stack:
        clusters = {kind: await stack.enter_async_context(make_cluster(kind, options)) for kind in kinds(options)}
        ways = []
        for name in options.way or WAYS:
            kind = "etcd" if name == "aetcd-etcd" else "raftkv"
            if kind in clusters:
                ways.append(Way(name, clusters[kind], options))
        for way in ways:
            await way.round(1.0, count=False)
        for number in range(options.rounds):
            # Change the order: otherwise, one way would always suffer from the disk writes that another left behind.
            for way in ways[:: -1 if number % 2 else 1]:
                rate = await way.round(options.seconds, count=True)
                report.line(f"round {number + 1} {way.name:>12}: {rate:8.0f} puts/s")
        for way in ways:
            figures = await way.figures()
            report.add(way.name, figures)
            report.line(f"{way.name}: {figures}")
    _compare(report, {way.name: way for way in ways})
    return report.finish()


def _compare(report: Report, ways: dict[str, Way]) -> None:
    """Compare exactly-once puts with the other ways, round by round. The median ignores single disturbed rounds."""
    ours = ways.get("exactly-once")
    if ours is None:
        return
    for name, way in ways.items():
        if way is not ours:
            ratio = statistics.median(mine / other for mine, other in zip(ours.rates, way.rates, strict=True))
            report.add(f"ratio to {name}", round(ratio, 3))
            report.line(f"exactly-once has {ratio:.2f} times the puts of {name}")
            if name == "aetcd-etcd":
                report.goal(f"at least {RATIO_GOAL} times what aetcd gets from etcd: {ratio:.2f}", ratio >= RATIO_GOAL)
            if name == "stream":
                report.goal(f"exactly-once costs at most {COST_GOAL:.0%}: {1 - ratio:.0%}", 1 - ratio <= COST_GOAL)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
