"""Clusters of raftkv and etcd, what their nodes use, and a node that joins."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

from bench.kit.options import Options
from raftkv import AsyncClient, Member
from raftkv.local import AsyncLocalCluster
from raftkv.local.ports import reserve_free
from raftkv.local.process import NodeProcess
from raftkv.local.supervisor import NODE_COMMAND
from tests.support.clusters import ETCD_COMMAND

POLL_S = 0.1  # how often the list of members is read
NEW_NODE = "n6"
QUIET_S, QUIET_SHARE = 0.2, 0.1  # a node is quiet if it uses less than this share of a core for this long


def kinds(options: Options) -> list[str]:
    """The kinds of cluster to measure: "raftkv", and "etcd" if it is installed."""
    return ["raftkv", *(["etcd"] if not options.no_etcd and shutil.which("etcd") else [])]


def make_cluster(kind: str, options: Options, arguments: Sequence[str] = (), **more: Any) -> AsyncLocalCluster:
    """A cluster of this `kind`, on free ports and in a temporary directory. It is not started yet."""
    if kind == "etcd":
        return AsyncLocalCluster(options.nodes, command=ETCD_COMMAND, arguments=arguments, **more)
    return AsyncLocalCluster(options.nodes, arguments=[*options.node_argument, *arguments], **more)


@contextlib.asynccontextmanager
async def side_by_side(options: Options) -> AsyncIterator[dict[str, AsyncLocalCluster]]:
    """Run a cluster of each kind. If their rounds alternate, other work on the machine affects both alike."""
    async with contextlib.AsyncExitStack() as stack:
        yield {kind: await stack.enter_async_context(make_cluster(kind, options)) for kind in kinds(options)}


async def leader_first(cluster: AsyncLocalCluster) -> list[str]:
    """The endpoints, beginning with the leader's."""
    leader = await cluster.wait_leader()
    return [cluster.endpoint(name) for name in sorted(cluster.names, key=lambda name: name != leader)]


def aetcd_client(endpoint: str) -> Any:
    import aetcd  # not above, because it cannot share a process with etcd3aio

    host, port = endpoint.rsplit(":", 1)
    return aetcd.Client(host, int(port))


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


async def wait_member(client: AsyncClient, name: str, condition: Callable[[Member], object], limit_s: float) -> None:
    """Wait until the cluster lists a member with this name for which `condition` is true."""
    members = client.cluster.members
    async with asyncio.timeout(limit_s):
        while not any(each.name == name and condition(each) for each in await members()):  # noqa: ASYNC110 - no event
            await asyncio.sleep(POLL_S)


def votes(member: Member) -> bool:
    """Whether the member's votes count."""
    return not (member.is_learner or member.joining or member.standing)


@contextlib.asynccontextmanager
async def new_node(cluster: AsyncLocalCluster) -> AsyncIterator[NodeProcess]:
    """A node that joins the cluster once the caller starts it."""
    reserved = reserve_free(2)
    client_port, peer_port = reserved.ports
    directory = cluster.directory / NEW_NODE
    flags = {
        "name": NEW_NODE,
        "data-dir": str(directory / "data"),
        "listen-client": f"127.0.0.1:{client_port}",
        "listen-peer": f"127.0.0.1:{peer_port}",
        "join": cluster.endpoints[0],
    }
    command = [*NODE_COMMAND, *(f"--{flag}={value}" for flag, value in flags.items())]
    process = NodeProcess(NEW_NODE, command, directory / "node.log")
    try:
        yield process
    finally:
        await process.end()
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
        reserved.release()
