"""The rows of the benchmark `etcd` that have the shape of an application: its data, its settings and its processes."""

from __future__ import annotations

import contextlib
import functools
import resource
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from bench.kit.clusters import kinds, leader_first, make_cluster, settle, with_cpu
from bench.kit.load import commit_all
from bench.kit.options import Options
from bench.kit.shape_callers import KEYS, TIMEOUT_S, VALUE, ShapeDriver, item, key
from raftkv import AsyncClient, Delete, Put
from raftkv.local import AsyncLocalCluster

LOGIN = {"user": "app", "password": "example"}


async def plain_keys(client: AsyncClient, options: Options) -> None:
    await commit_all(client, (Put(key(number), VALUE) for number in range(KEYS)))


async def overwritten_keys(client: AsyncClient, options: Options) -> None:
    await commit_all(client, (Put(key(number), VALUE) for number in range(200)))
    for _ in range(options.scaled(200)):
        await commit_all(client, (Put(key(number), "1") for number in range(100)))


async def used_queue(client: AsyncClient, options: Options) -> None:
    """29,000 items have passed, and 1,000 wait."""
    step = options.scaled(1000)
    for first in range(0, 30 * step, step):
        await commit_all(client, (Put(item(number), VALUE) for number in range(first, first + step)))
        await commit_all(client, (Delete(item(number)) for number in range(max(0, first - step), first)))


class Shape(NamedTuple):
    title: str
    goal: float  # for raftkv's rate ÷ etcd's
    work: str
    processes: int = 16
    fill: Callable[[AsyncClient, Options], Awaitable[None]] = plain_keys
    watchers: int = 0
    is_secure: bool = False


SHAPES = {
    "list": Shape("lists of 1,000 keys a second, 4 processes", 1.2, "list", 4),
    "list-hot": Shape("lists of 200 keys, half of them often overwritten", 1.2, "list", 4, overwritten_keys),
    "queue": Shape("puts and takes on a queue that 29,000 items have passed", 1.2, "queue", 1, used_queue),
    "watch-100": Shape("puts a second that 100 watchers have seen", 1, "watched-put", 1, watchers=100),
    "watch-1000": Shape("puts a second that 1,000 watchers have seen", 1, "watched-put", 1, watchers=1000),
    "app-put": Shape("puts a second, 16 processes", 1, "put"),
    "app-get": Shape("gets a second, 16 processes", 1, "get"),
    "app-lock": Shape("locks and unlocks a second, 16 processes", 1, "lock"),
    "grpc-put": Shape("puts a second, 16 processes with plain grpcio", 1, "grpc-put"),
    "grpc-get": Shape("gets a second, 16 processes with plain grpcio", 1, "grpc-get"),
    "secure-swap": Shape("compare-and-swaps, 16 processes with TLS, a user and a quota", 1.6, "swap", is_secure=True),
    "secure-put": Shape("puts a second, the same", 1, "put", is_secure=True),
    "secure-lock": Shape("locks and unlocks a second, the same", 1, "lock", is_secure=True),
}


async def prepare(kind: str, cluster: AsyncLocalCluster, shape: Shape, options: Options) -> dict[str, Any]:
    """Fill the cluster, and return the settings of its clients."""
    async with AsyncClient(cluster.endpoints, tls=cluster.tls, timeout=TIMEOUT_S) as client:
        await shape.fill(client, options)
        settings = {"endpoints": await leader_first(cluster)}
        if not shape.is_secure:
            return settings
        if kind == "raftkv":  # etcd has no quotas for prefixes
            await client.quotas.set("app/", max_keys=10**7)
        for user in ("root", LOGIN["user"]):
            await client.auth.add_role(user)
            await client.auth.add_user(user, LOGIN["password"])
            await client.auth.grant_role(user, user)
        await client.auth.grant_permission(LOGIN["user"], "readwrite", "app/", prefix=True)
        await client.auth.enable()
    files = cluster.layout.client_files()
    return settings | LOGIN | {"tls": {"ca": files["cacert"], "cert": files["cert"], "key": files["key"]}}


def call_all(drivers: Sequence[ShapeDriver], method: str, *arguments: object) -> list[Any]:
    with ThreadPoolExecutor(len(drivers)) as threads:
        return list(threads.map(lambda driver: driver.call(method, *arguments), drivers))


def measure_all(drivers: Sequence[ShapeDriver], kind: str, seconds: float) -> dict[str, float]:
    results = call_all(drivers, "measure", kind, seconds)
    return {name: sum(result[name] for result in results) for name in results[0]}


@contextlib.asynccontextmanager
async def running(shape: Shape, driver: Callable[[int], ShapeDriver], options: Options) -> AsyncIterator[dict]:
    """Start a new cluster of each kind and connect the callers. Yield the function that measures a round on each."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # each watcher has a connection
    drivers = [driver(number) for number in range(options.scaled(shape.processes))]
    arguments = ["--bcrypt-cost=4"] if shape.is_secure else []  # logins are not measured
    watchers = shape.watchers and options.scaled(shape.watchers)
    async with contextlib.AsyncExitStack() as stack:
        rounds = {}
        for kind in kinds(options):
            cluster = await stack.enter_async_context(make_cluster(kind, options, arguments, tls=shape.is_secure))
            call_all(drivers, "start", kind, shape.work, watchers, await prepare(kind, cluster, shape, options))
            await settle(cluster, options.scaled(5.0))
            rounds[kind] = functools.partial(with_cpu, cluster, functools.partial(measure_all, drivers, kind))
        yield rounds
        call_all(drivers, "stop")
