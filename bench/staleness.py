"""How stale serializable reads and new watches are: whether all nodes know a put when it is acknowledged.

Reads: a put goes to one node, and as soon as it is acknowledged, the key is read serializably at every node until all
have the put. This shows how many nodes did not have it at first, and how much later they got it.

Watches: after a put is acknowledged, a watch is opened at every node, and another put follows. The watches should not
deliver the first put and must deliver the second.

This is repeated without other load, with one busy writer, and with many. Everything uses gRPC directly and is the same
for raftkv and etcd. The clusters take turns.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import time
from dataclasses import dataclass, field
from typing import Any

import grpc.aio

from bench.kit.clusters import kinds, side_by_side
from bench.kit.options import Option, Options
from bench.kit.report import Report, summary
from raftkv._pb import kv_pb2, watch_pb2
from raftkv.local import AsyncLocalCluster

TIMEOUT_S = 10.0
TOLERANCE_MS = 0.5
"""Averages that differ by less are considered equal: a node is read only about once per millisecond."""
OPTIONS = [
    Option("--rounds", 100, "number of puts that are read, in each turn", quick=4),
    Option("--turns", 3, "turns of each cluster under each load", quick=1),
    Option("--pause-ms", 40.0, "the longest pause between two rounds", quick=5.0),
    Option("--callers", [0, 1, 20], "busy writers of each load", quick=[1]),
]


@dataclass
class Results:
    """The results for one cluster under one load."""

    reads: int = 0
    late_ms: list[float] = field(default_factory=list)  # for stale reads: when the node got the put
    watches: int = 0
    watch_late_ms: list[float] = field(default_factory=list)  # for stale watches: when they delivered the earlier put
    put_ms: list[float] = field(default_factory=list)
    lost: int = 0  # watches that did not deliver the later put

    def figures(self) -> dict[str, Any]:
        """The results for the report."""
        return {
            "reads": self.reads,
            "stale_percent": round(100 * len(self.late_ms) / max(1, self.reads), 1),
            "stale_ms": summary(self.late_ms),
            "watches": self.watches,
            "watch_stale_percent": round(100 * len(self.watch_late_ms) / max(1, self.watches), 1),
            "watch_stale_ms": summary(self.watch_late_ms),
            "put_ms": summary(self.put_ms),
            "lost": self.lost,
        }


class Node:
    """A client of one node, with its own connection."""

    def __init__(self, endpoint: str) -> None:
        self.channel = grpc.aio.insecure_channel(endpoint, options=[("grpc.use_local_subchannel_pool", 1)])
        self._put = self.channel.unary_unary(
            "/etcdserverpb.KV/Put", kv_pb2.PutRequest.SerializeToString, kv_pb2.PutResponse.FromString
        )
        self._range = self.channel.unary_unary(
            "/etcdserverpb.KV/Range", kv_pb2.RangeRequest.SerializeToString, kv_pb2.RangeResponse.FromString
        )

    async def put(self, key: bytes, value: bytes = b"v") -> int:
        """Put a key; returns the revision."""
        response = await self._put(kv_pb2.PutRequest(key=key, value=value))
        return int(response.header.revision)

    async def knows(self, key: bytes, revision: int) -> bool:
        """Whether a serializable read finds the key with this revision or a later one."""
        response = await self._range(kv_pb2.RangeRequest(key=key, serializable=True))
        return bool(response.kvs) and response.kvs[0].mod_revision >= revision

    async def watch(self, key: bytes) -> Any:
        """Open a watch without a start revision; returns the call once the node has created the watch."""
        call = self.channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            watch_pb2.WatchRequest.SerializeToString,
            watch_pb2.WatchResponse.FromString,
        )()
        await call.write(watch_pb2.WatchRequest(create_request=watch_pb2.WatchCreateRequest(key=key)))
        created = await call.read()
        assert created.created
        return call


async def read_round(nodes: list[Node], number: int, results: Results) -> None:
    """Put through one node, and read at all nodes."""
    key = b"read/%d" % (number % 7)
    began = time.monotonic()
    revision = await nodes[number % len(nodes)].put(key)
    acknowledged = time.monotonic()
    results.put_ms.append((acknowledged - began) * 1000)

    async def read(node: Node) -> None:
        results.reads += 1
        if await node.knows(key, revision):
            return
        while not await node.knows(key, revision):
            assert time.monotonic() - acknowledged < TIMEOUT_S, "a node did not get a put in time"
        results.late_ms.append((time.monotonic() - acknowledged) * 1000)

    await asyncio.gather(*map(read, random.sample(nodes, len(nodes))))


async def watch_round(nodes: list[Node], number: int, results: Results) -> None:
    """Put through one node, open watches at all nodes, and put again."""
    key = b"watch/%d" % (number % 7)
    writer = nodes[number % len(nodes)]
    before = await writer.put(key)
    acknowledged = time.monotonic()
    watches = await asyncio.gather(*(node.watch(key) for node in random.sample(nodes, len(nodes))))
    after = asyncio.ensure_future(writer.put(key))

    async def read(call: Any) -> None:
        results.watches += 1
        revision = 0
        async with asyncio.timeout(TIMEOUT_S):
            while revision <= before:
                for event in (await call.read()).events:
                    revision = event.kv.mod_revision
                    if revision <= before:
                        results.watch_late_ms.append((time.monotonic() - acknowledged) * 1000)
        results.lost += revision != await after
        call.cancel()

    await asyncio.gather(*map(read, watches))


async def measure(cluster: AsyncLocalCluster, rounds: int, pause_ms: float, callers: int, results: Results) -> None:
    """Run some rounds while this many writers (`callers`) put other keys."""
    ended = False

    async def write(node: Node, number: int) -> None:
        while not ended:
            await node.put(b"load/%d" % number)

    async with contextlib.AsyncExitStack() as stack:
        nodes = [Node(cluster.endpoint(name)) for name in cluster.names]
        for node in nodes:
            await stack.enter_async_context(node.channel)
            await node.put(b"warm")
        writers = [asyncio.create_task(write(nodes[number % len(nodes)], number)) for number in range(callers)]
        for number in range(rounds):
            await asyncio.sleep(random.uniform(0, pause_ms / 1000))
            await read_round(nodes, number, results)
            if number % 4 == 0:
                await asyncio.sleep(random.uniform(0, pause_ms / 1000))
                await watch_round(nodes, number // 4, results)
        ended = True
        await asyncio.gather(*writers)


def compare(
    report: Report, what: str, late_ms: list[float], count: int, etcd_late_ms: list[float], etcd_count: int
) -> None:
    """Check that raftkv is not stale more often than etcd, beyond statistical error, and not by more on average."""
    share, etcd_share = len(late_ms) / count, len(etcd_late_ms) / etcd_count
    error = 2 * math.sqrt(share * (1 - share) / count + etcd_share * (1 - etcd_share) / etcd_count)
    mean_ms, etcd_mean_ms = sum(late_ms) / count, sum(etcd_late_ms) / etcd_count
    report.goal(
        f"{what} stale no more often and no longer than etcd's: {share:.1%} and {etcd_share:.1%} (error: "
        f"{error:.1%}), {mean_ms:.2f} and {etcd_mean_ms:.2f} ms on average",
        share <= etcd_share + error and mean_ms <= etcd_mean_ms + TOLERANCE_MS,
    )


async def run(options: Options, report: Report) -> None:
    found = {(kind, callers): Results() for callers in options.callers for kind in kinds(options)}
    async with side_by_side(options) as clusters:
        for cluster in clusters.values():
            await measure(cluster, 10, 10.0, 0, Results())
        for _ in range(options.turns):
            for (kind, callers), each in found.items():
                await measure(clusters[kind], options.rounds, options.pause_ms, callers, each)
    for (kind, callers), each in found.items():
        report.add(f"{kind} beside {callers} writers", each.figures())
    for callers in options.callers if "etcd" in clusters else ():
        ours, theirs = found["raftkv", callers], found["etcd", callers]
        compare(report, f"reads beside {callers} writers", ours.late_ms, ours.reads, theirs.late_ms, theirs.reads)
        compare(
            report,
            f"watches beside {callers} writers",
            *(ours.watch_late_ms, ours.watches, theirs.watch_late_ms, theirs.watches),
        )
