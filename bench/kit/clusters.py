"""Clusters of raftkv and etcd, and what their nodes use."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from bench.kit.options import Options
from raftkv.local import AsyncLocalCluster
from tests.support.clusters import ETCD_COMMAND

QUIET_S, QUIET_SHARE = 0.2, 0.1  # a node is quiet if it uses less than this share of a core for this long


def kinds(options: Options) -> list[str]:
    """The kinds of cluster to measure: "raftkv", and "etcd" if it is installed."""
    return ["raftkv", *(["etcd"] if not options.no_etcd and shutil.which("etcd") else [])]


def make_cluster(kind: str, options: Options, arguments: Sequence[str] = (), **more: Any) -> AsyncLocalCluster:
    """A cluster of this `kind`, on free ports and in a temporary directory. It is not started yet."""
    if kind == "etcd":
        return AsyncLocalCluster(options.nodes, command=ETCD_COMMAND, arguments=arguments, **more)
    return AsyncLocalCluster(options.nodes, arguments=[*options.node_argument, *arguments], **more)


async def leader_first(cluster: AsyncLocalCluster) -> list[str]:
    """The endpoints, beginning with the leader's."""
    leader = await cluster.wait_leader()
    return [cluster.endpoint(name) for name in sorted(cluster.names, key=lambda name: name != leader)]


def cpu_s(cluster: AsyncLocalCluster, *names: str) -> float:
    """CPU time that these nodes, or all, have used so far, in user mode and in the kernel."""
    return sum(process_cpu_s(cluster.process(name).pid) for name in names or cluster.names)


def process_cpu_s(pid: int) -> float:
    # This is the id that clock_getcpuclockid(3) returns. /proc/PID/stat has only hundredths of a second.
    return time.clock_gettime(~pid << 3 | 2)


def with_cpu(
    cluster: AsyncLocalCluster, measure: Callable[[float], dict[str, float]], seconds: float
) -> dict[str, float]:
    """Run a round that counts its `operations`, and add the nodes' CPU time for one of them."""
    before_s = cpu_s(cluster)
    result = measure(seconds)
    return result | {"cpu_us": (cpu_s(cluster) - before_s) / result["operations"] * 1e6}


async def settle(cluster: AsyncLocalCluster, limit_s: float = 60.0) -> None:
    """Wait for the end of background work, such as merging tables. It would be charged to the next round."""
    deadline = time.monotonic() + limit_s
    while time.monotonic() < deadline:
        before_s = cpu_s(cluster)
        await asyncio.sleep(QUIET_S)
        if cpu_s(cluster) - before_s < QUIET_SHARE * QUIET_S * len(cluster.names):
            return


def event_loop_ns(pid: int) -> int:
    """CPU time of a node's main thread so far."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0])


def rss_mb(cluster: AsyncLocalCluster) -> list[float]:
    """Resident memory of each node."""
    return [round((cluster.process(name).rss_bytes() or 0) / 1e6, 1) for name in cluster.names]


async def highest_term(cluster: AsyncLocalCluster) -> int:
    return max(row.term or 0 for row in await cluster.status(timeout_s=10))
