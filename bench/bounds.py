"""What large requests cost the nodes: deleting many keys at once, and listing them in pages.

Beside each delete, a client holds a lock with a TTL of 3 s, and another asks every node for its version. The longest
*stretch* is the most processor time that a node's main thread has used between two of its answers.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import time
from pathlib import Path
from typing import Any

from common import Report, cpu_s, kinds, make_cluster, make_parser

import raftkv
from raftkv.local import AsyncLocalCluster

PAGE_KEYS = 500  # as Kubernetes asks for


def memory_mib(pid: int, field: str) -> float:
    line = next(line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith(field))
    return int(line.split()[1]) / 1024


def main_thread_ms(pid: int) -> float:
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e6


async def fill(client: raftkv.AsyncClient, keys: int, lease: int) -> None:
    batches = iter(range(0, keys, 125))

    async def write() -> None:
        for first in batches:
            puts = [raftkv.Put(f"k/{number:09d}", b"v" * 16, lease=lease) for number in range(first, first + 125)]
            await client.txn().then(*puts).commit()

    await asyncio.gather(*(write() for _ in range(4)))


async def watch_node(address: str, pid: int, worst: dict[str, float]) -> None:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    with contextlib.closing(writer):
        while True:
            used_ms, began = main_thread_ms(pid), time.monotonic()
            writer.write(b"GET /version HTTP/1.1\r\nHost: bench\r\n\r\n")
            await reader.readuntil(b"}")
            worst["stretch_ms"] = max(worst["stretch_ms"], main_thread_ms(pid) - used_ms)
            worst["silence_ms"] = max(worst["silence_ms"], (time.monotonic() - began) * 1000)
            worst["memory_mib"] = max(worst["memory_mib"], memory_mib(pid, "VmRSS"))
            await asyncio.sleep(0.02)


async def delete(cluster: AsyncLocalCluster, client: raftkv.AsyncClient, lease: int) -> dict[str, Any]:
    rows = await cluster.status(timeout_s=10)
    pids = {row.name: row.pid for row in rows if row.pid}
    leader = await cluster.wait_leader()
    worst = {name: {"stretch_ms": 0.0, "silence_ms": 0.0, "memory_mib": 0.0} for name in pids}
    memory = {name: memory_mib(pid, "VmRSS") for name, pid in pids.items()}
    lock = client.lock("job", ttl=3)
    await lock.acquire()
    watchers = [asyncio.create_task(watch_node(cluster.endpoint(name), pid, worst[name])) for name, pid in pids.items()]
    used_s, began = sum(map(cpu_s, pids.values())), time.monotonic()
    with contextlib.suppress(raftkv.OutcomeUnknown, raftkv.LeaseNotFound):  # etcd gives up after 7 s, and goes on
        await (client.revoke_lease(lease) if lease else client.delete("k/", prefix=True))
    for name in pids:  # a linearizable read waits until that node has applied the delete
        async with raftkv.AsyncClient(cluster.endpoint(name), timeout=600) as one:
            assert await one.get("k/000000000") is None
    took_s, used_s = time.monotonic() - began, sum(map(cpu_s, pids.values())) - used_s
    await asyncio.sleep(3)
    for watcher in watchers:
        watcher.cancel()
    terms = [max(row.term or 0 for row in each) for each in (rows, await cluster.status(timeout_s=10))]
    return {
        "seconds": round(took_s, 1),
        "cpu_s_per_node": round(used_s / len(pids), 2),
        "elections": terms[1] - terms[0],
        "lock_kept": not lock.lost.is_set(),
        "stretch_ms": round(max(each["stretch_ms"] for each in worst.values())),
        "silence_ms": round(max(each["silence_ms"] for each in worst.values())),
        "follower_growth_mib": round(max(worst[name]["memory_mib"] - memory[name] for name in pids if name != leader)),
    }


async def list_in_pages(cluster: AsyncLocalCluster, keys: int) -> dict[str, Any]:
    """Return how many keys were listed within a minute, and the leader's processor time for that."""
    name = await cluster.wait_leader()
    pid = next(row.pid for row in await cluster.status(timeout_s=10) if row.name == name and row.pid)
    async with raftkv.AsyncClient(cluster.endpoint(name), timeout=600) as client:
        used_s, began, revision, listed = cpu_s(pid), time.monotonic(), 0, 0
        while listed < keys and time.monotonic() - began < 60:
            start = b"k/%09d\0" % (listed - 1) if listed else b"k/"
            page = await client.range(start, b"k0", limit=PAGE_KEYS, revision=revision)
            assert page.count == keys - listed
            revision, listed = revision or page.revision, listed + len(page.items)
            await client.put("other", "1")  # so the pages are read from the past, as in a cluster that is in use
    return {"keys_listed": listed, "cpu_s": round(cpu_s(pid) - used_s, 1)}


async def measure(kind: str, options: argparse.Namespace, keys: int, by: str) -> dict[str, Any]:
    async with make_cluster(kind, options) as cluster, raftkv.AsyncClient(cluster.endpoints, timeout=600) as client:
        lease = (await client.grant_lease(3600)).id if by == "lease" else 0
        await fill(client, keys, lease)
        listing = {"list": await list_in_pages(cluster, keys)} if by == "prefix" else {}
        await asyncio.sleep(3)
        return {**listing, **await delete(cluster, client, lease)}


async def main() -> int:
    parser = make_parser(__doc__ or "")
    parser.add_argument("--keys", type=int, nargs="+", default=[100_000, 1_000_000], help="multiples of 500")
    parser.add_argument("--by", nargs="+", default=["prefix", "lease"], choices=["prefix", "lease"])
    parser.set_defaults(nodes=3)
    options = parser.parse_args()
    report = Report("bounds", options)
    for keys in options.keys:
        for by in options.by:
            for kind in kinds(options):
                result = await measure(kind, options, keys, by)
                report.add(f"{kind}, {keys} keys by {by}", result)
                report.line(f"{kind:>6}, {keys} keys by {by}: {result}")
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
