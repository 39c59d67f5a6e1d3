"""The options that decide how a client connects.

The tests with `virtual` use a real node in virtual time. `count_traffic` returns a live count of the clients' dials.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv import AsyncClient, Client, ConfigError, ConnectionState
from raftkv.client.connections import endpoint
from raftkv.client.connections.settings import KEEPALIVE_MIN_S
from tests.support.ports import own_port
from tests.unit.client.application import NODES, count_traffic


@pytest.mark.parametrize(("keepalive_s", "is_noticed"), [(5, True), (120, False)])
async def test_keepalive_decides_when_an_idle_client_notices_a_dead_link(virtual, keepalive_s, is_noticed):
    """16 s after all packets begin to get lost, only the client that pings every 5 s has left the state CONNECTED."""
    await virtual.start(1)
    async with virtual.client(keepalive_s=keepalive_s, discover="none") as client:
        await client.put("k", "v")
        virtual.network.drop(["clients"], NODES)
        await asyncio.sleep(16)
        assert (client.state.current is not ConnectionState.CONNECTED) == is_noticed


async def test_a_node_accepts_the_shortest_keepalive(virtual, monkeypatch):
    """A node drops clients that ping too often. With the shortest interval, the client never has to dial again."""
    [member] = await virtual.start(1)
    assert member.config.grpc_keepalive_min_time <= KEEPALIVE_MIN_S
    sent = count_traffic(monkeypatch)
    async with virtual.client(keepalive_s=KEEPALIVE_MIN_S, discover="none"):
        await asyncio.sleep(60)
    assert sent["dial"] == 1


@pytest.mark.real_time
@pytest.mark.parametrize(("channel_options", "milliseconds"), [((), 7500), ([("grpc.keepalive_time_ms", 9)], 9)])
async def test_grpcio_gets_the_keepalive_unless_a_channel_option_overrides_it(
    monkeypatch, channel_options, milliseconds
):
    seen = []
    create = endpoint.grpc.aio.insecure_channel

    def record(address, **arguments):
        seen.append(dict(arguments["options"])["grpc.keepalive_time_ms"])
        return create(address, **arguments)

    monkeypatch.setattr(endpoint.grpc.aio, "insecure_channel", record)
    async with AsyncClient(
        f"127.0.0.1:{own_port()}", transport="grpcio", keepalive_s=7.5, channel_options=channel_options
    ):
        assert seen == [milliseconds]


@pytest.mark.parametrize("kind", [AsyncClient, Client])
@pytest.mark.parametrize(
    ("field", "value", "text"),
    [
        ("keepalive_s", 4.9, "from 5 s"),
        ("keepalive_s", 1e9, "to 86400 s"),
        ("keepalive_s", None, "not a number of seconds"),
        ("transport", "grpc", "auto, grpcio"),
    ],
)
def test_a_bad_setting_names_its_field_and_limit(kind, field, value, text):
    with pytest.raises(ConfigError, match=f"{field}: .*{text}"):
        kind("127.0.0.1:1", **{field: value})
