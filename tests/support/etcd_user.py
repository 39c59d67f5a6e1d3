"""A cluster of real etcd 3.5 with authentication on, which the tests use as the user `app`, who is not root."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

from raftkv._pb.maintenance_pb2 import StatusRequest, StatusResponse
from raftkv.client import AsyncClient, RaftkvError
from raftkv.client.calls.single_call import call_once
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.methods import STATUS
from raftkv.local import AsyncLocalCluster, LocalCluster
from raftkv.local.status import Probe
from tests.support.clusters import Cluster
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth

# The user may read and write only this prefix. The keys of the fixture `raftkv_namespace` begin with it.
PREFIX = "test_"
# These are the endpoints of the running clusters that need a login.
_with_user: set[str] = set()


class _RootProbe(Probe):
    """Asks for a node's status as root. etcd shows it only to root, and the supervisor's own probe has no password."""

    async def status(self, timeout_s: float) -> StatusResponse | None:
        try:
            return await call_once(
                [self.address], STATUS, StatusRequest(), RoutingPurpose.STALE_READ, timeout_s=2 * timeout_s, **ROOT
            )
        except RaftkvError:
            return None


@contextlib.contextmanager
def user_added(supervisor: AsyncLocalCluster) -> Iterator[None]:
    """Tell the supervisor and `url` that this cluster has got the users root and app."""
    supervisor._probes.update({name: _RootProbe(supervisor.endpoint(name)) for name in supervisor.names})
    _with_user.update(endpoints := supervisor.endpoints)
    try:
        yield
    finally:
        _with_user.difference_update(endpoints)


@contextlib.contextmanager
def etcd_with_user(folder: Path, size: int = 3) -> Iterator[Cluster]:
    """Run etcd 3.5 during the block, with the users root and app."""
    with cluster_with_auth("etcd-3.5", folder, size) as cluster:
        add_user(cluster, "app", PREFIX)
        for probe in cluster.local._cluster._probes.values():
            cluster.local._loop.call_soon_threadsafe(probe.close)
        with user_added(cluster.local._cluster):
            yield cluster


def url(of: LocalCluster | AsyncLocalCluster | AsyncClient, user: str = "app", via: str = "") -> str:
    """Return the URL of any cluster of the tests, with a login if it needs one. `via` replaces its endpoints."""
    login = f"{user}:{quote(PASSWORD, safe='')}@" if of.endpoints[0] in _with_user else ""
    return f"raftkv://{login}{via or ','.join(of.endpoints)}"


def as_root(client: AsyncClient) -> AsyncClient:
    """Return a new client for what an ordinary user may not do, such as compacting."""
    return AsyncClient(url(client, "root"), timeout=30, namespace=client.namespace)


async def compact(client: AsyncClient, revision: int) -> None:
    async with as_root(client) as root:
        await root.compact(revision)
