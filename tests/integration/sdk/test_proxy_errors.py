"""What the errors of HAProxy and nginx mean for calls: refused streams, the limit on a request's size, and 404s.

The proxies and the nodes are real. `node` is a raftkv node that the tests share, and `direct` a client that bypasses
the proxy.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid

import pytest

from raftkv import AsyncClient, InvalidRequest, OutcomeUnknown, RequestTooLarge, Retry
from raftkv.local import AsyncLocalCluster, LocalCluster
from raftkv.recipes import Counter
from tests.support.clusters import COMMANDS
from tests.support.proxies import AnswerLost, Breakable
from tests.support.real_proxies import haproxy, nginx
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.system]


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1, base_port=None) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture
async def direct(node):
    async with AsyncClient(node, timeout=30, namespace=f"{uuid.uuid4()}/") as client:
        yield client


@pytest.mark.parametrize(("kind", "retry"), [("etcd", Retry()), ("raftkv", None)])
async def test_a_write_without_a_session_is_not_repeated_when_haproxy_loses_the_node(tmp_path, kind, retry):
    """HAProxy refuses the stream although the node has received the write, so the outcome is unknown."""
    async with AsyncLocalCluster(1, base_port=None, command=COMMANDS[kind]) as cluster:
        with (
            AnswerLost(cluster.endpoints[0], b"7001", closed=True) as link,
            haproxy(link.endpoint, tmp_path) as address,
        ):
            async with (
                AsyncClient(cluster.endpoints, timeout=30) as direct,
                AsyncClient(address, timeout=5, retry=retry) as client,
            ):
                await direct.put("warm", "up")
                await client.put("warm", "up", timeout=30)
                with pytest.raises(OutcomeUnknown):
                    await client.put("key", "7001")
                # The node may also have dropped the request together with its connection.
                assert [item.version for item in await direct.range("key", prefix=True)] in ([], [1])


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
@pytest.mark.parametrize(
    ("directives", "count", "size"),
    [("", 100, 50_000), ("", 5, 1_000_000), ("client_max_body_size 10k;", 50, 2_000)],
    ids=["many", "nearly the limit", "a low limit"],
)
async def test_each_write_that_fits_the_limit_of_nginx_succeeds_once(
    node, direct, tmp_path, transport, directives, count, size
):
    """nginx applies its limit, by default 1 MiB, to the whole stream that carries all writes."""
    with nginx(node, tmp_path, directives) as address:
        async with AsyncClient(address, timeout=30, namespace=direct.namespace, transport=transport) as client:
            await asyncio.gather(*(client.put(str(number), b"x" * size) for number in range(count)))
    assert [item.version for item in await direct.range("", prefix=True, keys_only=True)] == [1] * count


async def test_a_stream_that_nginx_cuts_costs_no_attempt(node, direct, tmp_path):
    with nginx(node, tmp_path) as address:
        async with AsyncClient(address, timeout=30, namespace=direct.namespace, retry=Retry(attempts_max=1)) as client:
            for _ in range(60):
                await client.put("key", b"x" * 50_000)
    assert (await direct.get("key")).version == 60


async def test_reads_go_on_between_writes_that_each_need_a_whole_stream(node, direct, tmp_path):
    with nginx(node, tmp_path) as address:
        async with AsyncClient(address, timeout=30, namespace=direct.namespace) as client:
            puts = [asyncio.create_task(client.put(str(number), b"x" * 1_000_000)) for number in range(12)]
            await puts[2]
            await client.get("other")
            assert not puts[-1].done()
            await asyncio.gather(*puts)


@pytest.mark.parametrize("retry", [Retry(), None])
async def test_a_write_above_the_limit_of_nginx_fails_alone(node, direct, tmp_path, retry):
    with nginx(node, tmp_path) as address:
        async with AsyncClient(address, timeout=30, namespace=direct.namespace, retry=retry) as client:
            before, large, after = await asyncio.gather(
                client.put("before", ""),
                client.put("large", b"x" * 1_200_000),
                client.put("after", ""),
                return_exceptions=True,
            )
    # If nginx has first reset a stream that other writes shared, the client cannot rule out that it was applied.
    assert isinstance(large, RequestTooLarge if retry is None else RequestTooLarge | OutcomeUnknown)
    assert "client_max_body_size" in str(large)
    assert [item.key for item in await direct.range("", prefix=True)] == [b"after", b"before"]
    assert not isinstance(before, Exception)
    assert not isinstance(after, Exception)


@contextlib.asynccontextmanager
async def nginx_with_gaps(node, folder):
    """Yield the address of nginx, and a function that breaks its open calls and makes it answer 404 for a second."""
    marker = folder / "gap"

    async def gap():
        marker.touch()
        link.break_connections()
        await asyncio.sleep(1)
        marker.unlink()

    with Breakable(node) as link, nginx(link.endpoint, folder, f"if (-f {marker}) {{ return 404; }}") as address:
        yield address, gap


def has_sessions(client):
    return client.is_raftkv and not any(each.lacks_health_service for each in client._context.pool.endpoints)


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
async def test_calls_outlast_a_404_at_an_address_that_has_worked(node, direct, tmp_path, transport):
    """The client's first write falls into the gap, so its session stream has never worked there."""
    async with (
        nginx_with_gaps(node, tmp_path) as (address, gap),
        AsyncClient(address, timeout=30, namespace=direct.namespace, transport=transport) as client,
        client.watch("key") as watch,
    ):
        _, _, listing = await asyncio.gather(gap(), client.put("key", "new"), client.range("none", prefix=True))
        assert (await anext(watch)).item.version == 1
        assert not listing
        assert has_sessions(client)


async def test_a_waiter_and_its_lease_outlast_a_404(node, direct, tmp_path):
    async def has_joined():
        return len(await direct.range("lock/", prefix=True)) == 2

    async with (
        nginx_with_gaps(node, tmp_path) as (address, gap),
        AsyncClient(address, timeout=30, namespace=direct.namespace) as client,
    ):
        async with direct.lock("lock"):
            waiter = asyncio.create_task(client.lock("lock").acquire())
            await eventually(has_joined)
            await gap()
        assert (await waiter).held
        assert has_sessions(client)


async def test_a_404_is_final_at_an_address_that_has_never_worked_but_leaves_sessions_on(node, direct, tmp_path):
    marker = tmp_path / "gap"
    marker.touch()
    with nginx(node, tmp_path, f"if (-f {marker}) {{ return 404; }}") as address:
        async with AsyncClient(address, timeout=None, namespace=direct.namespace) as client:
            for call in (client.put("key", ""), client.range("key", prefix=True), anext(client.watch("key"))):
                with pytest.raises(InvalidRequest, match="HTTP status 404"):
                    await call
            marker.unlink()
            await client.put("key", "")
            await eventually(lambda: has_sessions(client))


@pytest.mark.parametrize("other_paths", ["/raftkv.", "/"], ids=["with health checks", "without health checks"])
async def test_a_proxy_that_routes_only_the_api_of_etcd_works_without_sessions(node, direct, tmp_path, other_paths):
    with nginx(node, tmp_path, f'if ($uri ~ "^(?!/etcdserverpb){other_paths}") {{ return 404; }}') as address:
        async with AsyncClient(address, timeout=30, namespace=direct.namespace) as client:
            await client.range("key", prefix=True)
            assert await Counter(client, "counter").add(1) == 1
            assert not client.is_raftkv
            with pytest.raises(InvalidRequest, match="HTTP status 404"):
                await client.quotas.list(timeout=None)
