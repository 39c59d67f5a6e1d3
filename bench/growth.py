"""How cost grows with nodes, keys, value size, callers and network delay, and how interpreters compare.

At each point, raftkv and etcd take turns at linearizable gets and at puts of random keys that exist. One lean client
sends both the same unary calls over one connection to the leader. Two axes add "raftkv, SDK", whose calls are batched.
The figures are medians over the rounds. CPU time is the sum over the nodes, memory that of the largest.

nodes    A new cluster for each size.
keys     One node, whose data grows step by step. After each step it restarts, with its files in the page cache.
values   One cluster, from small values to large ones, with few callers.
callers  One cluster, from few callers to many.
delay    Proxies delay each direction between the nodes, with few callers. Without delay there is no proxy. If
         `proxy_cores` nears 1, the proxies are the limit. They are not between the client and the leader.
python   raftkv's nodes and the client run on each interpreter, which needs raftkv's dependencies.

`--into bench/growth.json` replaces the measured axes in that file, and `python -m bench.chart growth` draws them.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import platform
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

from bench.kit import growth_results
from bench.kit.clusters import kinds, settle
from bench.kit.growth_client import LOAD_KEYS_MAX
from bench.kit.growth_stores import Client, Figures, Store, client_process, measure
from bench.kit.load import CALLERS
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report, machine_facts
from raftkv import AsyncClient
from raftkv.bench.callers import share_out
from raftkv.local import AsyncLocalCluster
from raftkv.local.supervisor import NODE_COMMAND
from tests.support.clusters import ETCD_COMMAND
from tests.support.proxies import proxied_cluster

Points = AsyncIterator[Figures]

KEYS = 1_000  # on the other axes; after a larger load, etcd 3.4 copies a large buffer for each read until it restarts
DATA_BYTES_MAX = 32_000_000  # for each size of value
ETCD_SNAPSHOT_ENTRIES = 10_000  # raftkv's default, and that of etcd from 3.6
LIMITS = [f"--max-txn-ops={LOAD_KEYS_MAX}", f"--quota-backend-bytes={8 << 30}"]


def arguments(kind: str, options: Options) -> list[str]:
    own = [f"--snapshot-count={options.scaled(ETCD_SNAPSHOT_ENTRIES)}"] if kind == "etcd" else options.node_argument
    return [*LIMITS, *own]


def new_cluster(kind: str, size: int, options: Options, python: str = sys.executable) -> AsyncLocalCluster:
    command = ETCD_COMMAND if kind == "etcd" else (python, *NODE_COMMAND[1:])
    return AsyncLocalCluster(size, command=command, arguments=arguments(kind, options))


@contextlib.asynccontextmanager
async def new_stores(size: int, client: Client, options: Options) -> AsyncIterator[list[Store]]:
    async with contextlib.AsyncExitStack() as stack:
        yield [
            Store(kind, await stack.enter_async_context(new_cluster(kind, size, options)), client)
            for kind in kinds(options)
        ]


async def fill(stores: Sequence[Store], options: Options) -> None:
    for store in stores:
        await store.grow(options.scaled(KEYS), options.value_bytes)


def with_sdk(store: Store) -> Store:
    return dataclasses.replace(store, name=f"{store.name}, SDK", sdk=True)


async def point(x: object, stores: Sequence[Store], callers: int, options: Options) -> list[Figures]:
    results = await measure(stores, callers, options)
    return [{"x": x, "store": store.name, **result} for store, result in zip(stores, results, strict=True)]


async def by_nodes(client: Client, options: Options) -> Points:
    for size in options.node_counts:
        async with new_stores(size, client, options) as stores:
            await fill(stores, options)
            for row in await point(size, stores, options.callers, options):
                yield row


async def by_keys(client: Client, options: Options) -> Points:
    async with new_stores(1, client, options) as stores:
        for count in sorted(set(options.key_counts)):
            grown = []
            for store in stores:
                load_cpu_us = await store.grow(count, options.value_bytes)
                if store.name == "etcd":
                    await pass_a_snapshot(store, options)
                grown.append({"load_cpu_us": load_cpu_us, "restart_s": await store.restart_s()})
                await settle(store.cluster)
                grown[-1]["disk_mb"] = store.disk_mb()
            for row, more in zip(await point(count, stores, options.callers, options), grown, strict=True):
                yield row | more


async def pass_a_snapshot(store: Store, options: Options) -> None:
    """etcd snapshots by the number of entries. It would otherwise keep the whole load in its log and in memory."""
    async with AsyncClient(store.cluster.endpoints, timeout=60) as client:
        await share_out(lambda _: client.delete("absent"), range(options.scaled(ETCD_SNAPSHOT_ENTRIES) + 1), 100)


async def by_values(client: Client, options: Options) -> Points:
    async with new_stores(options.nodes, client, options) as stores:
        for size in sorted(set(options.value_sizes)):
            for store in stores:
                await store.grow(max(1, options.scaled(min(KEYS, DATA_BYTES_MAX // size))), size)
            for row in await point(size, stores, options.few_callers, options):
                yield row


async def by_callers(client: Client, options: Options) -> Points:
    async with new_stores(options.nodes, client, options) as stores:
        await fill(stores, options)
        for count in sorted(options.caller_counts):
            for row in await point(count, [*stores, with_sdk(stores[0])], count, options):
                yield row


async def by_delay(client: Client, options: Options) -> Points:
    size = max(2, options.nodes)
    if 0 in options.delays_ms:
        async with new_stores(size, client, options) as stores:
            await fill(stores, options)
            for row in await point(0, stores, options.few_callers, options):
                yield row
    if not (delays_ms := sorted(filter(None, options.delays_ms))):
        return
    async with contextlib.AsyncExitStack() as stack:
        proxied = {
            kind: await stack.enter_async_context(proxied_cluster(kind, size, arguments(kind, options)))
            for kind in kinds(options)
        }
        stores = [Store(kind, cluster, client, proxied=True) for kind, (cluster, _) in proxied.items()]
        await fill(stores, options)
        for delay_ms in delays_ms:
            for _, proxies in proxied.values():
                proxies.delay(delay_ms / 1e3)
            for row in await point(delay_ms, stores, options.few_callers, options):
                yield row


async def by_python(_: Client, options: Options) -> Points:
    stores: list[Store] = []
    versions: list[str] = []
    async with contextlib.AsyncExitStack() as stack:
        for python, version in [(sys.executable, platform.python_version()), *options.python]:
            client = await stack.enter_async_context(client_process(python))
            own = [
                Store(kind, await stack.enter_async_context(new_cluster(kind, options.nodes, options, python)), client)
                for kind in kinds(options)
            ]
            await fill(own, options)
            stores += [*own, with_sdk(own[0])]
            versions += [version] * (len(own) + 1)
        for row, version in zip(await point(None, stores, options.callers, options), versions, strict=True):
            yield row | {"x": version}


def interpreter(path: str) -> tuple[str, str]:
    """The path with its version. An interpreter that cannot run a node is refused now, and not minutes later."""
    program = "import platform, raftkv.storage.leveldb.binding, uvloop; print(platform.python_version())"
    try:
        done = subprocess.run([path, "-c", program], capture_output=True, text=True, check=False)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"{path}: {error.strerror}") from None
    if done.returncode:
        raise argparse.ArgumentTypeError(f"{path} cannot run a node: {done.stderr.strip().rpartition(chr(10))[2]}")
    return path, done.stdout.strip()


AXES: dict[str, Callable[[Client, Options], Points]] = {
    "nodes": by_nodes,
    "keys": by_keys,
    "values": by_values,
    "callers": by_callers,
    "delay": by_delay,
    "python": by_python,
}
OPTIONS = [
    Option("--only", [*AXES], "the axes to measure", choices=[*AXES]),
    Option("--into", None, "replace the measured axes in FILE, and keep its others", type=Path, metavar="FILE"),
    Option("--node-counts", [1, 3, 5, 7], "points of the axis nodes", quick=[1]),
    Option("--key-counts", [10_000, 30_000, 100_000, 300_000, 1_000_000, 2_000_000, 5_000_000], "of keys", quick=[200]),
    Option("--value-sizes", [16, 256, 4_000, 64_000, 1_000_000], "of values, in bytes", quick=[1_000_000]),
    Option("--caller-counts", [1, 4, 16, 64, 250, 1_000, 4_000], "of callers", quick=[4]),
    Option("--delays-ms", [0, 5, 10, 25, 50], "of delay, for each direction", quick=[2]),
    Option("--python", [], "an interpreter to compare with this one; repeatable", action="append", type=interpreter),
    nodes(3),
    CALLERS,
    Option(
        "--few-callers", 8, "for values and delay, where many would exceed a node's limits or the proxies'", quick=2
    ),
    Option("--value-bytes", 256, "size of a value"),
    Option("--rounds", 3, "turns of each store at each point, for gets and for puts", quick=1),
    Option("--seconds", 0.5, "length of a turn; it is longer where requests are slow", quick=0.02),
]


async def run(options: Options, report: Report) -> None:
    if options.into:
        growth_results.read(options.into)  # a file that is not ours is refused before the work
    async with client_process() as client:
        for axis in options.only:
            facts, started, rows = machine_facts(), time.monotonic(), []
            async for row in AXES[axis](client, options):
                rows.append({name: rounded(value) for name, value in row.items()})
                report.line(" ".join([axis, *(f"{name}={value}" for name, value in rows[-1].items())]))
            report.add(axis, {"took_s": round(time.monotonic() - started)})
            report.content[axis]["points"] = rows  # they are printed already
            if options.into:
                settings = {name: vars(options)[name] for name in growth_results.SETTINGS}
                growth_results.replace(options.into, axis, facts | settings, rows)


def rounded(value: object) -> object:
    """Three digits are more than the noise allows."""
    if not isinstance(value, float):
        return value
    short = float(f"{value:.3g}")
    return int(short) if short.is_integer() else short
