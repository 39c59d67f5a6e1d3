"""The SDK on real servers that are draining, out of its reach, far away, or twins of its own.

A stopping etcd *drains*: it refuses new calls, and waits up to 7 s for open streams. `Proxy.in_front_of` puts a TCP
proxy before each address, and `delay_s` delays each direction. Nothing listens on an `own_port()` until a test uses it.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess

import grpc
import pytest

from raftkv import AsyncClient, Unavailable
from raftkv._pb import watch_pb2
from raftkv.client.methods import WATCH
from raftkv.local import AsyncLocalCluster
from raftkv.local.faults.proxy import Conditions, Proxy
from tests.support.clusters import COMMANDS, etcd_program
from tests.support.ports import own_port
from tests.support.proxies import proxied_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration
SHORTER_THAN_THE_HOLD_S = 2.9
"""A client that cannot reach etcd's leader may hold a write back for 3 s. A write within this time was not held."""


def on_etcd(test):
    return pytest.mark.full(pytest.mark.system(test))


@on_etcd
async def test_writes_go_on_while_etcds_leader_drains() -> None:
    async with AsyncLocalCluster(3, command=COMMANDS["etcd-3.5"]) as cluster, AsyncClient(cluster.endpoints) as client:
        leader = await cluster.wait_leader()
        await client.put("k", "before", timeout=30)
        # The open watch keeps the stopping leader waiting.
        async with grpc.aio.insecure_channel(cluster.endpoint(leader)) as channel:
            stream = channel.stream_stream(WATCH.path, WATCH.serialize, WATCH.parse)()
            await stream.write(watch_pb2.WatchRequest(create_request={"key": b"other"}))
            await stream.read()
            stopping = asyncio.ensure_future(cluster.stop(leader))
            await eventually(lambda: not all(each.is_ready() for each in client._context.pool.endpoints))
            await client.put("k", "during", timeout=SHORTER_THAN_THE_HOLD_S)
            assert not stopping.done()
        await stopping


@on_etcd
async def test_the_sdk_leaves_no_stream_for_a_draining_etcd_to_wait_for() -> None:
    async with AsyncLocalCluster(3, command=COMMANDS["etcd-3.5"]) as cluster:
        leader = await cluster.wait_leader()
        async with AsyncClient(cluster.endpoints, routing="leader", timeout=30) as client:
            await eventually(client._context.pool.view.leader)
            async with client.watch("k") as watch:
                assert watch.endpoint == cluster.endpoint(leader)
                process = cluster.process(leader)
                # With an open stream, etcd would wait for 7 s, and would be killed when this grace ends.
                await cluster.stop(leader, grace_s=6.5)
                assert process.exit_code != -signal.SIGKILL
                await client.put("k", "after")
                assert (await anext(aiter(watch))).text == "after"


@on_etcd
@pytest.mark.parametrize("kind", ["etcd", "etcd-3.5"])
async def test_a_client_that_reaches_only_etcds_followers_writes(kind: str) -> None:
    async with AsyncLocalCluster(3, command=COMMANDS[kind]) as cluster:
        leader = cluster.endpoint(await cluster.wait_leader())
        # The client has a dead address in place of the leader's.
        endpoints = [f"127.0.0.1:{own_port()}" if each == leader else each for each in cluster.endpoints]
        async with AsyncClient(endpoints) as client:
            await client.get("k", timeout=30)
            await eventually(lambda: client._context.pool.view.leader_id)
            await client.put("k", "v", timeout=SHORTER_THAN_THE_HOLD_S)


@pytest.mark.parametrize("options", [{}, {"channel_options": [("grpc.enable_channelz", 0)]}], ids=["own", "grpc.aio"])
async def test_a_link_with_tls_and_a_long_round_trip_is_slow_and_not_dead(options) -> None:
    async with AsyncLocalCluster(1, tls=True) as cluster, Proxy.in_front_of(cluster.endpoints) as (proxy,):
        proxy.link.set(Conditions(delay_s=0.35))
        async with AsyncClient(proxy.address, tls=cluster.tls, timeout=60, **options) as client:
            async with client.watch("k") as watch, client.lock("lock", ttl=60) as lock:
                await client.put("k", "v", guards=[lock.guard()])
                assert (await anext(aiter(watch))).text == "v"
            assert client.stats().failures == 0


@pytest.mark.full
async def test_a_busy_client_learns_that_its_link_has_become_slow() -> None:
    """The round trip grows to 1.2 s while reads keep succeeding. The client's estimate must follow."""
    options = {"channel_options": [("grpc.enable_channelz", 0)], "timeout": 60}
    async with (
        AsyncLocalCluster(1) as cluster,
        Proxy.in_front_of(cluster.endpoints) as (proxy,),
        AsyncClient(proxy.address, **options) as client,
        client.watch("k"),
        asyncio.TaskGroup() as reads,
    ):

        async def keep_reading() -> None:
            """Each response clears the suspicion that a failed probe has raised."""
            while True:
                reads.create_task(client.range("k", prefix=True))
                await asyncio.sleep(0.05)

        reading = reads.create_task(keep_reading())
        proxy.link.set(Conditions(delay_s=0.6))
        # Until the estimate has grown, each probe fails and cancels the watch's stream.
        await eventually(lambda: client._context.pool.endpoints[0].round_trip_s > 1)
        reading.cancel()


@pytest.mark.full
async def test_links_between_nodes_last_as_long_as_the_election_timeout() -> None:
    """A round trip between nodes takes 1.4 s. With an election timeout of 4 s, no node gives up a connection."""
    async with proxied_cluster("raftkv", 3, ["--heartbeat-ms=400", "--election-ms=4000"]) as (cluster, proxies):
        proxies.delay(0.7)
        async with AsyncClient(cluster.endpoints, timeout=60) as client:
            # These writes take long enough for the followers to ping each other.
            for _ in range(5):
                await client.put("k", "v")
        assert not [name for name in cluster.names if "no answer to a ping" in cluster.log(name).read_text()]


@on_etcd
async def test_discovery_does_not_lead_to_an_etcd_with_the_same_ids(tmp_path) -> None:
    """Two single etcds have the same settings, and so the same IDs, as two containers of one image have.

    The client is given the second, which advertises the address of the first, its twin. The client must not use the
    twin, neither while its own server runs nor after that has died.
    """
    ports = [own_port(), own_port()]
    peers = [own_port(), own_port()]
    url = "http://127.0.0.1:{}".format
    servers = []
    with contextlib.ExitStack() as stack:
        for port, peer in zip(ports, peers, strict=True):
            flags = [f"--listen-client-urls={url(port)}", f"--advertise-client-urls={url(ports[0])}"]
            flags += [f"--listen-peer-urls={url(peer)}", f"--initial-advertise-peer-urls={url(peers[0])}"]
            flags += [f"--initial-cluster=default={url(peers[0])}", f"--data-dir={tmp_path / str(port)}"]
            command = [etcd_program("etcd-3.5", "etcd"), *flags]
            servers.append(stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)))  # noqa: ASYNC220
            stack.callback(servers[-1].kill)
        twin, named = (f"127.0.0.1:{port}" for port in ports)
        async with AsyncClient(twin, timeout=30) as other, AsyncClient(named, discover="all", timeout=30) as client:
            for each in (other, client):
                await each.put("k", "v")
            members = client._context.pool.members
            await eventually(lambda: twin in members._advertised)
            stranger = client._context.pool.new_endpoint(twin)
            # The client's check of an advertised address rejects the twin.
            assert not await members._read(stranger, linearizable=False), "while ours is alive"
            await stranger.channel.close()
            servers[1].kill()
            await eventually(lambda: not client._context.pool.view.any_ready())
            with pytest.raises(Unavailable):
                await client.delete("k", timeout=5)
            assert client.endpoints == (named,)
            assert (await other.get("k")).text == "v"


@on_etcd
async def test_discovery_finds_etcds_members_through_an_address_that_it_does_not_advertise() -> None:
    async with (
        AsyncLocalCluster(3, command=COMMANDS["etcd-3.5"]) as cluster,
        Proxy.in_front_of(cluster.endpoints[:1]) as (proxy,),
        AsyncClient(proxy.address, discover="all", timeout=30) as client,
    ):
        await client.put("k", "v")
        await eventually(lambda: set(cluster.endpoints[1:]) < set(client.endpoints))
