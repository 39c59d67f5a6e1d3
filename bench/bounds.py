"""What large requests cost the nodes: deleting many keys at once, and listing them in pages.

Beside each delete, a client holds a lock with a TTL of 3 s, and another asks every node for its version. The longest
*stretch* is the most processor time that a node's main thread has used between two of its answers.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any

import raftkv
from bench.kit.clusters import cpu_s, event_loop_ns, highest_term, kinds, make_cluster
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report
from raftkv.bench.callers import share_out
from raftkv.local import AsyncLocalCluster

PAGE_KEYS = 500  # as Kubernetes asks for
MIB = 1 << 20
OPTIONS = [
    nodes(3),
    Option("--keys", [100_000, 1_000_000], "multiples of 500", quick=[500]),
    Option("--by", ["prefix", "lease"], "how the keys are deleted", quick=["prefix"], choices=["prefix", "lease"]),
]


async def fill_small(client: raftkv.AsyncClient, keys: int, lease: int) -> None:
    async def put_from(first: int) -> None:
        puts = [raftkv.Put(f"k/{number:09d}", b"v" * 16, lease=lease) for number in range(first, first + 125)]
        await client.txn().then(*puts).commit()

    await share_out(put_from, range(0, keys, 125), 4)


async def watch_node(cluster: AsyncLocalCluster, name: str, worst: dict[str, float]) -> None:
    node = cluster.process(name)
    reader, writer = await asyncio.open_connection(*cluster.endpoint(name).split(":"))
    with contextlib.closing(writer):
        while True:
            used_ns, began = event_loop_ns(node.pid), time.monotonic()
            writer.write(b"GET /version HTTP/1.1\r\nHost: bench\r\n\r\n")
            await reader.readuntil(b"}")
            worst["stretch_ms"] = max(worst["stretch_ms"], (event_loop_ns(node.pid) - used_ns) / 1e6)
            worst["silence_ms"] = max(worst["silence_ms"], (time.monotonic() - began) * 1000)
            worst["memory_mib"] = max(worst["memory_mib"], node.rss_bytes() / MIB)
            await asyncio.sleep(0.02)


async def delete(cluster: AsyncLocalCluster, client: raftkv.AsyncClient, lease: int, after_s: float) -> dict[str, Any]:
    names, term, leader = cluster.names, await highest_term(cluster), await cluster.wait_leader()
    memory = {name: cluster.process(name).rss_bytes() / MIB for name in names}
    worst = {name: {"stretch_ms": 0.0, "silence_ms": 0.0, "memory_mib": 0.0} for name in names}
    lock = client.lock("job", ttl=3)
    await lock.acquire()
    watchers = [asyncio.create_task(watch_node(cluster, name, worst[name])) for name in names]
    used_s, began = cpu_s(cluster), time.monotonic()
    with contextlib.suppress(raftkv.OutcomeUnknown, raftkv.LeaseNotFound):  # etcd gives up after 7 s, and goes on
        await (client.revoke_lease(lease) if lease else client.delete("k/", prefix=True))
    for name in names:  # a linearizable read waits until that node has applied the delete
        async with raftkv.AsyncClient(cluster.endpoint(name), timeout=600) as one:
            assert await one.get("k/000000000") is None
    took_s, used_s = time.monotonic() - began, cpu_s(cluster) - used_s
    await asyncio.sleep(after_s)
    for watcher in watchers:
        watcher.cancel()
    growths_mib = [worst[name]["memory_mib"] - memory[name] for name in names if name != leader]
    return {
        "seconds": round(took_s, 1),
        "cpu_s_per_node": round(used_s / len(names), 2),
        "elections": await highest_term(cluster) - term,
        "lock_kept": not lock.lost.is_set(),
        "stretch_ms": round(max(each["stretch_ms"] for each in worst.values())),
        "silence_ms": round(max(each["silence_ms"] for each in worst.values())),
        "follower_growth_mib": round(max(growths_mib, default=0)),
    }


async def list_in_pages(cluster: AsyncLocalCluster, keys: int) -> dict[str, Any]:
    """Return how many keys were listed within a minute, and the leader's processor time for that."""
    name = await cluster.wait_leader()
    async with raftkv.AsyncClient(cluster.endpoint(name), timeout=600) as client:
        used_s, began, revision, listed = cpu_s(cluster, name), time.monotonic(), 0, 0
        while listed < keys and time.monotonic() - began < 60:
            start = b"k/%09d\0" % (listed - 1) if listed else b"k/"
            page = await client.range(start, b"k0", limit=PAGE_KEYS, revision=revision)
            assert page.count == keys - listed
            revision, listed = revision or page.revision, listed + len(page.items)
            await client.put("other", "1")  # so the pages are read from the past, as in a cluster that is in use
    return {"keys_listed": listed, "cpu_s": round(cpu_s(cluster, name) - used_s, 1)}


async def measure(kind: str, options: Options, keys: int, by: str) -> dict[str, Any]:
    async with make_cluster(kind, options) as cluster, raftkv.AsyncClient(cluster.endpoints, timeout=600) as client:
        lease = (await client.grant_lease(3600)).id if by == "lease" else 0
        await fill_small(client, keys, lease)
        listing = {"list": await list_in_pages(cluster, keys)} if by == "prefix" else {}
        await asyncio.sleep(options.scaled(3.0))
        return {**listing, **await delete(cluster, client, lease, options.scaled(3.0))}


async def run(options: Options, report: Report) -> None:
    for keys in options.keys:
        for by in options.by:
            for kind in kinds(options):
                report.add(f"{kind}, {keys} keys by {by}", await measure(kind, options, keys, by))
