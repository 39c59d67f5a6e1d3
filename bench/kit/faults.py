"""The faults of `failover`, and one trial of a fault on a new cluster."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from bench.kit.fault_callers import Callers
from bench.kit.fault_network import IN_OWN_GROUP, Network, between, execute
from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster
from raftkv.local.supervisor import NODE_COMMAND
from tests.support.clusters import ETCD_COMMAND

FILTERS = ("iptables-restore", "setpriv")
WARM_UP_S = 1.0
SETTLED_S = 2.0
BRIEF_S = 0.5
RECOVERY_LIMIT_S = 20.0


@dataclass
class Site:
    """What a fault acts on."""

    cluster: AsyncLocalCluster
    network: Network
    stack: contextlib.AsyncExitStack
    leader: str
    watches: dict[str, int]

    @property
    def followers(self) -> list[str]:
        """The one that serves the most watches comes first."""
        return sorted(set(self.cluster.names) - {self.leader}, key=lambda name: -self.watches[name])


@dataclass(frozen=True)
class Fault:
    title: str
    inject: Callable[[Site], Awaitable[object]]
    programs: tuple[str, ...] = ()
    before: Callable[[Site], Awaitable[object]] | None = None
    settle_s: float = 4.0  # with SETTLED_S, longer than the locks' TTL
    is_repeated: bool = False

    @property
    def filters_packets(self) -> bool:
        return FILTERS[0] in self.programs


async def cut_leader(site: Site) -> None:
    await site.network.drop(site.network.around(site.leader))


async def blips(site: Site) -> None:
    for follower in site.followers:
        await site.network.interrupt(between([site.leader], [follower]), 0.5)
        await asyncio.sleep(1.2)


async def cut_all(site: Site) -> None:
    await site.network.interrupt(between(site.network.hosts, site.network.hosts), 1.0)


async def forget_peers(site: Site) -> None:
    await site.network.forget(between(site.cluster.names, site.cluster.names))


async def lose_packets(site: Site) -> None:
    await site.network.lose(site.network.around(site.leader), 0.1)


async def slow_syncs(site: Site) -> None:
    flags = "-f -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=200ms"
    command = ["strace", *flags.split(), "-p", str(site.cluster.process(site.leader).pid)]
    tracer = site.stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))  # noqa: ASYNC220
    site.stack.callback(tracer.kill)
    if " attached" not in (line := await asyncio.to_thread(tracer.stderr.readline)):
        raise RuntimeError(line)


async def lag_follower(site: Site) -> None:
    follower = site.followers[0]
    if not site.watches[follower]:
        raise RuntimeError(f"no follower of {site.leader} serves a watch: {site.watches}")
    await site.network.throttle([(name, follower) for name in site.cluster.names], "400kbit")


async def fill_disk(site: Site) -> None:
    """Leave little room, so that the node can see it coming, and a second later none."""
    disk = site.cluster.layout.data(site.followers[0])
    spare = 4 << 20
    await execute("mount", "-o", f"remount,size={shutil.disk_usage(disk).used + spare}", str(disk))
    await asyncio.sleep(1.0)
    try:
        (disk / "filler").write_bytes(bytes(2 * spare))
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
    else:
        raise RuntimeError(f"{disk} still has room")


FAULTS = {
    "killed": Fault("Leader killed", lambda site: site.cluster.kill(site.leader), is_repeated=True),
    "stopped": Fault("Leader stopped as planned", lambda site: site.cluster.stop(site.leader)),
    "frozen": Fault("Leader frozen", lambda site: site.cluster.pause(site.leader), is_repeated=True),
    "cut": Fault("Leader cut off", cut_leader, FILTERS, is_repeated=True),
    "cut-after-blips": Fault("Leader cut off after brief outages", cut_leader, FILTERS, before=blips),
    "all-cut": Fault("Whole network cut for 1 s", cut_all, FILTERS),
    "forgotten": Fault("Firewall forgets the peers' connections", forget_peers, FILTERS),
    "slow-syncs": Fault("Leader's syncs take 200 ms", slow_syncs, ("strace",), settle_s=11.0),
    "lossy": Fault("Leader loses 10% of its packets", lose_packets, FILTERS, settle_s=11.0),
    "lagging": Fault("Follower with a watch lags", lag_follower, (*FILTERS, "tc")),
    "full": Fault("Follower's disk full", fill_disk, ("mount",)),
}


def watches_on(endpoint: str) -> int:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{endpoint}/metrics") as response:
        return int(re.findall(rb"^etcd_debugging_mvcc_watcher_total (\d+)", response.read(), re.MULTILINE)[0])


async def trial(name: str, is_etcd: bool, nodes: int, arguments: list[str], directory: str, is_brief: bool) -> None:
    """Print the figures as JSON. The process must have network and mount namespaces of its own."""
    if await asyncio.to_thread(subprocess.check_output, ["ip", "link", "show", "up"]):
        raise RuntimeError("a trial needs a new network namespace, in which no interface is up")
    fault, network = FAULTS[name], Network(nodes)
    command = ETCD_COMMAND if is_etcd else NODE_COMMAND
    await execute("ip", "link", "set", "lo", "up", "mtu", "1500", "gso_max_segs", "1")  # packets as on Ethernet
    if fault.filters_packets:
        await network.prepare()
        command = (*IN_OWN_GROUP, *command)
    if fault.inject is fill_disk:
        for node in network.hosts[1:]:
            (disk := Path(directory, "cluster", node, "data")).mkdir(parents=True)
            await execute("mount", "-t", "tmpfs", "-o", "size=1g,mode=700", "data", str(disk))
    cluster = AsyncLocalCluster(
        nodes, directory=Path(directory, "cluster"), base_port=network.BASE_PORT, command=command, arguments=arguments
    )
    async with asyncio.timeout(120), contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close, grace_s=0)
        await cluster.start()
        callers = Callers(cluster.endpoints, stack)
        await callers.start_watches()
        # Counted before there are locks, which have watches too.
        watches = {node: await asyncio.to_thread(watches_on, cluster.endpoint(node)) for node in cluster.names}
        await callers.start_locks_and_puts()
        await asyncio.sleep(WARM_UP_S)
        site = Site(cluster, network, stack, await cluster.wait_leader(), watches)
        if fault.before:
            await fault.before(site)
            site.leader = await cluster.wait_leader()

        fault_at = time.monotonic()
        await asyncio.gather(fault.inject(site), asyncio.sleep(BRIEF_S if is_brief else fault.settle_s))
        await callers.wait_for_puts(RECOVERY_LIMIT_S)
        settled_at = time.monotonic()
        await asyncio.sleep(BRIEF_S if is_brief else SETTLED_S)
        figures = callers.finish(fault_at, settled_at)

        # Without this, the rest would wait for timeouts.
        if fault.filters_packets:
            await network.drop([])
        await cluster.resume("all")
        leader = await cluster.wait_leader(timeout_s=30)
        async with AsyncClient(cluster.endpoint(leader)) as client:
            figures["lost"] = await callers.missing(client)
        figures["has_new_leader"] = leader != site.leader
        figures["exited"] = [node for node in cluster.names if not cluster.process(node).alive]
    print(json.dumps(figures))
