"""How much processor time the nodes of an idle cluster use, compared with etcd's at the same time."""

from __future__ import annotations

import asyncio
import contextlib
import sys

from common import Report, cpu_s, kinds, make_cluster, make_parser

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

SETTLE_S = 3.0


async def cluster_cpu_s(cluster: AsyncLocalCluster) -> float:
    """Return the processor time that all nodes have used so far."""
    return sum(cpu_s(node.pid) for node in await cluster.status() if node.pid)


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=30.0, help="how long to measure")
    options = parser.parse_args()
    report = Report("idle", options)
    async with contextlib.AsyncExitStack() as stack:
        clusters = {kind: await stack.enter_async_context(make_cluster(kind, options)) for kind in kinds(options)}
        for cluster in clusters.values():
            async with AsyncClient(cluster.endpoints) as client:
                await client.put("idle", "")
        await asyncio.sleep(SETTLE_S)
        before = {kind: await cluster_cpu_s(cluster) for kind, cluster in clusters.items()}
        await asyncio.sleep(options.seconds)
        shares = {
            kind: (await cluster_cpu_s(cluster) - before[kind]) / options.seconds for kind, cluster in clusters.items()
        }
    report.add("share_of_a_core", shares)
    for kind, share in shares.items():
        report.line(f"{kind}: {share:.1%} of a core for all nodes")
    if "etcd" in shares:
        ratio = shares["raftkv"] / shares["etcd"]
        report.goal(f"at most etcd's processor time: {ratio:.2f}", ratio <= 1)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
