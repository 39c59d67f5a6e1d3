"""The SDK while etcd's leader is frozen or partitioned, as root and as a user who is not told which member leads.

etcd 3.5 shows its status only to root. The user app may use the keys under `PREFIX`. `url(cluster, user, via)` is a
client's address with that user's login, by default app's, and `via` limits it to some members. `proxies.cut(name)`
stops all traffic between one member and the others, but not that of clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable

import pytest

from raftkv.client import AsyncClient, Compacted, Unavailable
from raftkv.client.connections import timing
from raftkv.client.connections.health import Health
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.local import AsyncLocalCluster, LocalCluster
from raftkv.local.faults.proxy import Conditions, ProxiedLink, Proxy
from raftkv.recipes import Semaphore
from tests.support.etcd_user import PREFIX, as_root, compact, url, user_added
from tests.support.proxies import PeerProxies, proxied_cluster
from tests.support.users import PASSWORD, QUICK_HASHES
from tests.support.waiting import eventually

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration]
USERS = pytest.mark.parametrize("user", ["root", "app"])
ProxiedEtcd = tuple[AsyncLocalCluster, PeerProxies]


@pytest.fixture
async def network() -> AsyncIterator[ProxiedEtcd]:
    """Three real members of etcd 3.5 with the users root and app, and the proxies between those members."""
    async with proxied_cluster("etcd-3.5", 3, arguments=QUICK_HASHES) as (cluster, proxies):
        async with AsyncClient(cluster.endpoints, timeout=30) as client:
            for name in ("root", "app"):
                await client.auth.add_user(name, PASSWORD)
                await client.auth.add_role(name)
                await client.auth.grant_role(name, name)
            await client.auth.grant_permission("app", "readwrite", PREFIX, prefix=True)
            await client.auth.enable()
        # The cluster's supervisor needs new probes, which log in as root.
        for name in cluster.names:
            cluster._probe(name).close()
        with user_added(cluster):
            yield cluster, proxies


@contextlib.asynccontextmanager
async def quiet_clients(cluster: AsyncLocalCluster, user: str, timeout_s: float) -> AsyncIterator[list[AsyncClient]]:
    """Yield eight idle clients that know all members. There are several because app's write to a random member."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [AsyncClient(url(cluster, user), namespace=PREFIX, timeout=timeout_s) for _ in range(8)]
        for client in clients:
            await stack.enter_async_context(client)
            await client.put("k", "", timeout=30)
            await eventually(lambda pool=client._context.pool: all(each.member_id for each in pool.endpoints))
        yield clients


@USERS
async def test_locks_and_leases_outlast_a_frozen_leader(network: ProxiedEtcd, user: str) -> None:
    """Right after the leader freezes, every client takes a lock and revokes a lease in time, and then a permit."""
    cluster, _ = network

    async def lock(client: AsyncClient) -> None:
        async with client.lock("l", ttl=60, timeout=60):
            pass

    async def permit(client: AsyncClient) -> None:
        async with Semaphore(client, "s", 1, 60).permit():
            pass

    # etcd ends a hanging write after 7 s, so one attempt could use up this timeout.
    async with quiet_clients(cluster, user, timeout_s=6.9) as clients:
        held = [await client.lease(600) for client in clients]
        await cluster.pause("leader")
        async with asyncio.TaskGroup() as group:
            for client, lease in zip(clients, held, strict=True):
                group.create_task(lock(client))
                group.create_task(lease.__aexit__(None, None, None))
        await asyncio.gather(*map(permit, clients))


@USERS
async def test_a_quiet_client_leaves_a_partitioned_leader(network: ProxiedEtcd, user: str) -> None:
    """A client of only the old leader gets NO_LEADER. Idle clients of all members write without an error."""
    cluster, proxies = network
    async with quiet_clients(cluster, user, timeout_s=30) as clients:
        old = await cluster.wait_leader(timeout_s=60)
        async with AsyncClient(url(cluster, user, via=cluster.endpoint(old)), namespace=PREFIX, retry=None) as stranded:
            await stranded.put("k", "", timeout=30)
            # A client without retries learns only from its discovery that the server is etcd.
            await eventually(lambda: stranded._context.pool.view.is_etcd)
            proxies.cut(old)
            await cluster.wait_leader(timeout_s=60, other_than=old)

            async def is_refused() -> bool:
                [result] = await asyncio.gather(stranded.put("k", "", timeout=0.5), return_exceptions=True)
                return isinstance(result, Unavailable) and result.code == "NO_LEADER"

            await eventually(is_refused, timeout_s=20)
        for _ in range(3):
            await asyncio.gather(*(client.put("k", "new") for client in clients))
        proxies.heal()


async def test_a_quiet_watch_survives_a_compaction_and_a_reconnect(network: ProxiedEtcd) -> None:
    """Progress reports move an idle watch past the compaction, so it can resume when its member dies."""
    cluster, _ = network
    async with (
        AsyncClient(url(cluster), namespace=PREFIX, timeout=30) as client,
        client.watch("quiet/", prefix=True) as watch,
    ):
        for _ in range(3):
            revision = (await client.put("busy", "")).revision
        await eventually(lambda: watch._queue.next_revision > revision, timeout_s=20)
        await compact(client, revision)
        await cluster.kill(cluster.names[cluster.endpoints.index(watch.endpoint)])
        await cluster.wait_leader(timeout_s=60)
        async with as_root(client) as root:
            await root.get("any")
            await root.put("quiet/a", "1")
        async with asyncio.timeout(60):
            assert (await anext(watch)).key == b"quiet/a"


@pytest.fixture(params=["etcd", "raftkv"])
def endpoints(request: pytest.FixtureRequest, cluster_of_kind: Callable[[str], LocalCluster]) -> tuple[str, ...]:
    """Three members of etcd or of raftkv, without authentication."""
    return cluster_of_kind(request.param).endpoints


async def test_a_watch_that_was_away_raises_compacted(endpoints: tuple[str, ...], raftkv_namespace: str) -> None:
    """The history is compacted while five watches are cut off. Each raises, whatever has happened to its keys.

    The key "brief" is created and deleted in between, which no comparison of values could show.
    """
    async with (
        AsyncClient(endpoints, namespace=raftkv_namespace, timeout=30) as other,
        Proxy.in_front_of(endpoints[:1]) as (way,),
        AsyncClient(way.address, namespace=raftkv_namespace, timeout=30) as client,
        contextlib.AsyncExitStack() as stack,
        asyncio.timeout(90),
    ):
        for key in ("same", "changed", "deleted"):
            await other.put(key, "old")
        await client.get("same")
        watches = [client.watch(key) for key in ("same", "changed", "deleted", "brief")]
        missed = [await stack.enter_async_context(each) for each in (*watches, client.watch("b", prefix=True))]
        way.link.set(Conditions(is_cut=True))
        await other.put("changed", "new")
        await other.delete("deleted")
        await other.put("brief", "")
        await other.delete("brief")
        await other.compact((await other.put("later", "")).revision)
        async with AsyncClient(endpoints[0], timeout=30) as node:
            # After this linearizable read, the node has applied the compaction.
            await node.get("any")
        # The events that wait in the old connection are lost.
        way.link.set(Conditions(reset=1.0))
        way.link = ProxiedLink()
        for watch in missed:
            with pytest.raises(Compacted):
                await anext(watch)


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
@pytest.mark.parametrize("fault", ["frozen", "cut off"])
async def test_a_login_leaves_a_member_that_fails_after_the_handshake(network, fault, transport, monkeypatch):
    """The client is connected to both followers. The one that it would log in at fails, and it must use the other."""
    # On a busy machine, one slow probe would make the client wait, as it does for an etcd that is hashing passwords.
    # tests/unit/client/test_timing.py checks that rule.
    monkeypatch.setattr(timing, "BUSY_PROBE_S", math.inf)
    cluster, proxies = network
    leader = await cluster.wait_leader(timeout_s=60)
    followers = {cluster.endpoint(name): name for name in cluster.names if name != leader}
    async with AsyncClient(url(cluster, via=",".join(followers)), transport=transport) as client:
        pool = client._context.pool
        # This state means that the member has answered, but has no health service for the client.
        await eventually(lambda: all(each.health is Health.SERVICE_UNKNOWN for each in pool.endpoints))
        sick = followers[pool.view.pick(RoutingPurpose.LOGIN).address]
        if fault == "frozen":
            await cluster.pause(sick)
        else:
            proxies.cut(sick)
        # etcd itself gives up a login only after 7 s.
        await client.connect(timeout=6.5)
