"""The rows of the benchmark `etcd`: their clusters, their data and their clients."""

from __future__ import annotations

from typing import Any, NamedTuple

from bench.kit.driver import TIMEOUT_S
from bench.kit.load import commit_all
from bench.kit.shape_clients import KEYS, VALUE, key
from raftkv import AsyncClient, Put
from raftkv.local import AsyncLocalCluster

LOGIN = {"user": "app", "password": "example"}


class Setup(NamedTuple):
    """Rows with the same setup share their clusters."""

    nodes: int = 3
    is_secure: bool = False


class Clients(NamedTuple):
    raftkv: tuple[str]
    etcd: tuple[str, ...]  # all are measured, and the fastest counts


BLOCKING = Clients(("SDK",), ("grpcio",))
ASYNCIO = Clients(("asyncio SDK",), ("grpc.aio", "etcd-client-py"))
ASYNCIO_LOCKS = ASYNCIO._replace(etcd=("grpc.aio",))
GRPCIO, GO, NONE = (Clients((name,), (name,)) for name in ("grpcio", "Go", "none"))
FIVE, SECURE = Setup(nodes=5), Setup(is_secure=True)


class Shape(NamedTuple):
    title: str
    work: str
    processes: int = 1
    clients: Clients = BLOCKING
    setup: Setup = Setup()
    callers: int = 1  # in each process
    watchers: int = 0


SHAPES = {
    "app-put": Shape("Puts, 16 processes", "put", 16),
    "app-get": Shape("Gets, 16 processes", "get", 16),
    "app-lock": Shape("Free locks, 16 processes, etcd reuses a lease", "lock", 16),
    "app-leased": Shape("Free locks, 16 processes, a lease per lock", "leased-lock", 16),
    "contended": Shape("Contended lock, released at once", "contended-lock", 16),
    "held": Shape("Contended lock, held for 20 ms", "held-lock", 16),
    "list": Shape("Lists of 1,000 keys, 4 processes", "list", 4),
    "puts": Shape("Puts, 100 tasks", "put", clients=ASYNCIO, callers=100),
    "gets": Shape("Gets, 100 tasks", "get", clients=ASYNCIO, callers=100),
    "locks": Shape("Free locks, 100 tasks, etcd reuses a lease", "lock", clients=ASYNCIO_LOCKS, callers=100),
    "leased": Shape("Free locks, 100 tasks, a lease per lock", "leased-lock", clients=ASYNCIO_LOCKS, callers=100),
    "grpc-put": Shape("Puts, 16 processes, same client", "put", 16, GRPCIO),
    "watch-100": Shape("Puts that 100 watchers see", "watched-put", clients=GRPCIO, watchers=100),
    "go-puts": Shape("Puts, 100 goroutines", "put", clients=GO, callers=100),
    "go-gets": Shape("Gets, 100 goroutines", "read", clients=GO, callers=100),
    "secure-put": Shape("Puts, 16 processes, TLS", "put", 16, setup=SECURE),
    "secure-get": Shape("Gets, 16 processes, TLS", "get", 16, setup=SECURE),
    "one-put": Shape("Puts, one caller, five nodes", "put", setup=FIVE),
    "one-get": Shape("Gets, one caller, five nodes", "get", setup=FIVE),
    "command": Shape("One `get` command, ms", "command", clients=Clients(("raftkv",), ("etcdctl",)), setup=FIVE),
    "idle": Shape("Five idle nodes, % of a core", "idle", clients=NONE, setup=FIVE),
}


async def prepare(kind: str, cluster: AsyncLocalCluster, setup: Setup) -> dict[str, Any]:
    """Fill the cluster, and return the settings of its clients."""
    async with AsyncClient(cluster.endpoints, tls=cluster.tls, timeout=TIMEOUT_S) as client:
        await commit_all(client, (Put(key(number), VALUE) for number in range(KEYS)))
        if not setup.is_secure:
            return {}
        if kind == "raftkv":  # etcd has no quotas for prefixes
            await client.quotas.set("app/", max_keys=10**7)
        for user in ("root", LOGIN["user"]):
            await client.auth.add_role(user)
            await client.auth.add_user(user, LOGIN["password"])
            await client.auth.grant_role(user, user)
        await client.auth.grant_permission(LOGIN["user"], "readwrite", "app/", prefix=True)
        await client.auth.enable()
    files = cluster.layout.client_files()
    return LOGIN | {"tls": {"ca": files["cacert"], "cert": files["cert"], "key": files["key"]}}
