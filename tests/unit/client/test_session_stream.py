"""The session stream on each kind of channel.

The fixture `table` starts three fake raftkv nodes, and its `executed` lists the keys that were really put. A node
counts the session streams that were opened as "Stream". The client uses raftkv's own channel, unless an option needs
that of grpc.aio. `make_proxy` puts a TCP proxy in front of a node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc.aio
import pytest

from raftkv.client import AsyncClient, Unavailable
from raftkv.client.calls.pipeline import Pipeline
from raftkv.client.calls.session_stream import SessionStream
from raftkv.client.connections.addresses import is_proxied
from tests.unit.client.fake_cluster import FakeCluster, FakeNode, Proxy
from tests.unit.client.session_nodes import Table, nodes_of

MakeClient = Callable[..., AsyncClient]


def stream_of(client: AsyncClient) -> SessionStream:
    """The stream that carries the client's writes now."""
    found: SessionStream = client._context.pool.shared(Pipeline)._stream
    return found


class Recorder(grpc.aio.StreamStreamClientInterceptor):  # type: ignore[misc]
    """Records which streams are opened."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    async def intercept_stream_stream(self, continuation: Any, details: Any, requests: Any) -> Any:
        self.seen.append(details.method.decode() if isinstance(details.method, bytes) else details.method)
        return await continuation(details, requests)


async def test_the_stream_shares_the_connection_of_its_endpoint(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, make_proxy: Callable[[FakeNode], Awaitable[Proxy]]
) -> None:
    """The put uses the stream, and the read of a range is a unary call. The proxy has a link for each connection."""
    proxy = await make_proxy(fake_cluster.nodes[0])
    client = make_client(proxy)
    await client.put("a", "1")
    await client.range("a", prefix=True)
    assert stream_of(client).endpoint in client._context.pool.endpoints
    assert len(proxy.links) == 1


@pytest.mark.real_time
async def test_interceptors_see_the_stream(fake_cluster: FakeCluster, table: Table, make_client: MakeClient) -> None:
    recorder = Recorder()
    client = make_client(interceptors=[recorder])
    await client.put("a", "1")
    assert not stream_of(client).endpoint.uses_builtin_rpc
    assert "/raftkv.v1.Session/Stream" in recorder.seen


@pytest.mark.real_time
async def test_options_apply_to_the_stream(fake_cluster: FakeCluster, table: Table, make_client: MakeClient) -> None:
    client = make_client(transport="grpcio")
    await client.put("a", "1")
    assert not stream_of(client).endpoint.uses_builtin_rpc


@pytest.mark.real_time
async def test_a_proxy_variable_does_not_hide_a_cluster_on_this_machine(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "127.0.0.1:1")
    for client in (make_client(), make_client(transport="grpcio")):
        await client.put("a", "1")
        assert (await client.get("a", serializable=True)).text == "1"


@pytest.mark.slow
@pytest.mark.real_time
async def test_the_error_names_the_variable_of_a_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://user:secret@127.0.0.1:1")
    async with AsyncClient("cluster.test:2379") as client:
        with pytest.raises(Unavailable, match=r"cluster\.test:2379.* the variable http_proxy sends") as failed:
            await client.get("a", timeout=1)
    assert "secret" not in str(failed.value)


@pytest.mark.parametrize(
    ("environment", "proxied"),
    [
        ({}, False),
        ({"http_proxy": ""}, False),
        ({"http_proxy": "proxy:1"}, True),
        ({"https_proxy": "proxy:1"}, True),
        ({"grpc_proxy": "proxy:1"}, True),
        ({"http_proxy": "proxy:1", "no_proxy": "a.test"}, False),
        ({"http_proxy": "proxy:1", "no_proxy": "10.0.0.0/8"}, True),
        ({"http_proxy": "proxy:1", "no_proxy": "other.test, .test"}, False),
        ({"http_proxy": "proxy:1", "no_proxy": "other.test,"}, True),
        ({"http_proxy": "proxy:1", "no_proxy": "a.test", "no_grpc_proxy": "other.test"}, True),
    ],
)
def test_whether_an_endpoint_is_reached_through_a_proxy(environment: dict[str, str], proxied: bool) -> None:
    assert is_proxied("a.test:2379", environment) is proxied
    assert not is_proxied("10.1.2.3:2379", {**environment, "no_grpc_proxy": "10.0.0.0/8"})


async def test_a_node_that_stops_between_two_writes_is_replaced(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    client = make_client()
    for number in range(len(fake_cluster.nodes)):
        await client.put(f"k{number}", "v")
        (node,) = (
            each for each in nodes_of(fake_cluster) if each.requests and b"k%d" % number in each.requests[-1].payload
        )
        await node.stop()
        await node.start()
    await client.put("last", "v")
    assert table.executed == [b"k0", b"k1", b"k2", b"last"]


async def test_a_silent_connection_is_replaced(
    fake_cluster: FakeCluster,
    table: Table,
    make_client: MakeClient,
    make_proxy: Callable[[FakeNode], Awaitable[Proxy]],
) -> None:
    """The proxy freezes the open connection, but lets new ones through."""
    proxy = await make_proxy(nodes_of(fake_cluster)[0])
    client = make_client(proxy)
    await client.put("a", "1")
    assert nodes_of(fake_cluster)[0].count("Stream") == 1
    proxy.freeze_latest()
    async with asyncio.timeout(10):
        await client.put("b", "1")
    assert nodes_of(fake_cluster)[0].count("Stream") == 2
    assert (await client.get("b")) is not None
    assert table.executed == [b"a", b"b"]


@pytest.mark.parametrize("delay_s", [0.07, 0.2])
async def test_a_node_at_the_end_of_a_slow_line_is_given_time(
    fake_cluster: FakeCluster,
    table: Table,
    make_client: MakeClient,
    make_proxy: Callable[[FakeNode], Awaitable[Proxy]],
    delay_s: float,
) -> None:
    """Its responses take longer than a node on a fast line may stay silent.

    The client must adapt, and not give up on it.
    """
    proxy = await make_proxy(nodes_of(fake_cluster)[0])
    client = make_client(proxy)
    await client.put("a", "1")
    proxy.set(delay_s=delay_s)
    for number in range(3):
        await client.put(f"k{number}", "v")
    assert table.executed == [b"a", b"k0", b"k1", b"k2"]
