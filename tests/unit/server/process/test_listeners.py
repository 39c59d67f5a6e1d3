"""The addresses on which the client port listens, and its limits.

`own_port` returns a free port. `serve` runs a real node with one grpcio connection, and `hold` keeps that node from
finishing any write until `release`. `failure` returns the error of a call.
"""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import grpc
import pytest

from raftkv._pb.kv_pb2 import PutRequest
from raftkv.server.process import listeners
from raftkv.server.process.listeners import BindError
from raftkv.server.settings.config import NodeConfig
from tests.support.ports import own_port
from tests.support.waiting import eventually
from tests.unit.server.served import failure, serve


def config(directory: Path) -> NodeConfig:
    return NodeConfig(name="n1", data_dir=directory)


async def test_a_free_port_is_bound(tmp_path: Path) -> None:
    server = listeners.client_server(config(tmp_path))
    port = own_port()
    assert await listeners.bind(server, f"127.0.0.1:{port}", "listen_client") == port
    await server.stop(0)


async def test_a_port_in_use_is_named_with_its_flag(tmp_path: Path) -> None:
    server = listeners.client_server(config(tmp_path))
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        with pytest.raises(BindError) as caught:
            await listeners.bind(server, f"127.0.0.1:{port}", "listen_client")
        assert str(caught.value) == f"cannot listen on 127.0.0.1:{port} (--listen-client): Address already in use"
        # A name fails if any of its addresses is in use, although [::1] is free.
        with pytest.raises(BindError):
            await listeners.bind(server, f"localhost:{port}", "listen_client")
    await server.stop(0)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0", "[::]"])
async def test_what_a_host_stands_for_is_listened_on(tmp_path: Path, host: str) -> None:
    """A client can connect in each address family of the host. The wildcard [::] includes IPv4."""
    if host == "[::]" and not has_ipv6():
        host = "0.0.0.0"
    server = listeners.client_server(config(tmp_path))
    port = own_port()
    families = {found[0] for found in socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)}
    if host == "[::]":
        families.add(socket.AF_INET)
    if not has_ipv6():
        families.discard(socket.AF_INET6)
    await listeners.bind(server, f"{host}:{port}", "listen_client")
    await server.start()
    try:
        for family in families:
            with socket.socket(family) as caller:
                caller.setblocking(False)
                where = ("127.0.0.1" if family is socket.AF_INET else "::1", port)
                await asyncio.get_running_loop().sock_connect(caller, where)
    finally:
        await server.stop(0)


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


async def test_two_nodes_never_share_a_port(tmp_path: Path) -> None:
    """With SO_REUSEPORT, gRPC's default, the second would silently take half of the first one's connections."""
    first, second = listeners.client_server(config(tmp_path)), listeners.client_server(config(tmp_path))
    port = await first.bind("127.0.0.1:0")
    await first.start()
    with pytest.raises(BindError):
        await listeners.bind(second, f"127.0.0.1:{port}", "listen_client")
    await first.stop(0)
    await second.stop(0)


@pytest.mark.parametrize(
    ("address", "reason"),
    [("203.0.113.7:23790", "Cannot assign requested address"), ("no-such-host.invalid:23790", "no-such-host.invalid")],
)
@pytest.mark.usefixtures("unknown_host")
async def test_an_address_of_another_machine_is_named(tmp_path: Path, address: str, reason: str) -> None:
    """Binding sends no packet, and the fixture makes the lookup of the name fail without a query."""
    server = listeners.client_server(config(tmp_path))
    with pytest.raises(BindError, match=reason):
        await listeners.bind(server, address, "listen_peer")
    await server.stop(0)


async def test_a_call_too_many_is_answered_and_does_not_wait_in_the_client() -> None:
    """One connection fills the node's limit on requests in flight, and its next call is rejected by the node.

    If HTTP/2 allowed the connection no more streams than that limit, the client would queue the call instead, and
    could not try another node.
    """
    # This is more than the 100 streams that HTTP/2 servers commonly allow.
    limit = 120
    request = PutRequest(key=b"k")
    async with serve(inflight_requests_max=limit, request_timeout_s=600) as served:
        served.hold()
        admitted = [asyncio.ensure_future(served.kv.Put(request)) for _ in range(limit)]
        await eventually(lambda: served.services.inflight.requests == limit)
        error = await failure(served.kv.Put(request, timeout=30))
        served.release()
        await asyncio.gather(*admitted)
    assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert error.details() == "etcdserver: too many requests"


def test_by_default_the_transport_allows_more_than_the_node_admits(tmp_path: Path) -> None:
    """The node can then reject a request that is too large, or one too many, with an error of its own."""
    defaults = config(tmp_path)
    limits = listeners.client_limits(defaults)
    # A request may have 1.5 MiB, and the transport adds a margin of 512 KiB.
    assert limits.message_bytes_max == 1_572_864 + 524_288
    assert limits.calls_max > defaults.inflight_requests_max
