"""A follower finds out that the leader's process is gone, because the leader's port refuses connections.

`is_process_gone(address, has_open_stream)` returns False if it has no proof within PROBE_MAX_S (0.1 s). Tests that
expect a proof from a real socket raise that limit, because a busy machine may stand still for longer. `own_port`
returns a port on which nothing listens, and SECOND_IP is another loopback address.
"""

from __future__ import annotations

import asyncio
import errno
import select
import socket
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftkv.server.health import leader_probe
from raftkv.server.health.leader_probe import LeaderProbe, is_process_gone
from raftkv.server.peers.incoming import IncomingStreams
from tests.support.loopback import SECOND_IP
from tests.support.ports import own_port
from tests.support.waiting import eventually


async def is_gone(port: int) -> bool:
    return await is_process_gone(f"127.0.0.1:{port}", lambda: False)


async def test_a_process_that_listens_is_not_gone() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert not await is_gone(server.getsockname()[1])


async def test_a_process_that_no_longer_listens_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_probe, "PROBE_MAX_S", 10.0)
    assert await is_gone(own_port())


async def test_a_socket_that_is_closed_last_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that is being killed closes one socket after the other: it accepts, then resets, then refuses."""
    monkeypatch.setattr(leader_probe, "PROBE_MAX_S", 10.0)
    server = socket.create_server(("127.0.0.1", own_port()))
    probing = asyncio.create_task(is_gone(server.getsockname()[1]))
    # Wait until the probe has connected.
    await eventually(lambda: select.select([server], [], [], 0)[0])
    # Closing the socket resets the connection, which was never accepted.
    server.close()
    assert await probing


@pytest.mark.slow
async def test_one_connection_shows_that_a_process_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    """A firewall that limits connections might refuse further ones, which would look as if the process were gone."""
    # This limit is enough to connect on a busy machine.
    monkeypatch.setattr(leader_probe, "PROBE_MAX_S", 2.0)
    callers: list[asyncio.StreamWriter] = []
    server = await asyncio.start_server(lambda _, writer: callers.append(writer), "127.0.0.1", 0)
    async with server:
        assert not await is_gone(server.sockets[0].getsockname()[1])
        assert len(callers) == 1
        for writer in callers:
            writer.close()


async def test_a_process_with_an_open_stream_is_not_gone_though_its_port_refuses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    address = f"127.0.0.1:{own_port()}"
    streams = {2}
    assert not await is_process_gone(address, lambda: 2 in streams)
    # If the leader's stream closes during a probe, the refusal counts.
    monkeypatch.setattr(leader_probe, "PROBE_MAX_S", 10.0)
    probing = asyncio.create_task(is_process_gone(address, lambda: 2 in streams))
    await asyncio.sleep(0)
    streams.clear()
    assert await probing


async def test_a_process_that_does_not_answer_may_be_frozen_and_is_not_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    async def silent(host: str, port: int) -> Any:
        await asyncio.sleep(60)

    monkeypatch.setattr(leader_probe.asyncio, "open_connection", silent)
    assert not await is_gone(1)


async def test_a_process_may_listen_at_any_address_of_its_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """`localhost` is often ::1 and 127.0.0.1, and a node listens at one of them."""

    async def two(host: str) -> list[str]:
        return [SECOND_IP, "127.0.0.1"]

    monkeypatch.setattr(leader_probe, "resolve_host", two)
    with socket.create_server(("127.0.0.1", own_port())) as server:
        port = server.getsockname()[1]
        assert not await is_gone(port)
    monkeypatch.setattr(leader_probe, "PROBE_MAX_S", 10.0)
    assert await is_gone(port)


async def test_an_address_without_a_route_proves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = ["2001:db8::1"]

    async def found(host: str) -> list[str]:
        return list(addresses)

    async def connect(host: str, port: int) -> Any:
        raise OSError(errno.ENETUNREACH, "") if ":" in host else ConnectionRefusedError

    monkeypatch.setattr(leader_probe, "resolve_host", found)
    monkeypatch.setattr(leader_probe.asyncio, "open_connection", connect)
    assert not await is_gone(1)
    # The IPv6 address is skipped, so the refusal at the only usable address is a proof.
    addresses.append("127.0.0.1")
    assert await is_gone(1)


class FakeFollower:
    """The real `LeaderProbe` of a fake node 1, which follows node 2. Nothing listens at the address of node 2."""

    def __init__(self) -> None:
        self.raft = SimpleNamespace(node_id=1, leader=2, term=3)
        self.address: str | None = f"127.0.0.1:{own_port()}"
        self.is_connected = self.is_stopping = False
        self.tasks: list[asyncio.Task[None]] = []
        self.gone: list[int] = []
        peers = SimpleNamespace(is_connected=lambda _: self.is_connected, address=lambda _: self.address)
        self.probe = LeaderProbe(
            raft=cast("Any", self.raft),
            peers=cast("Any", peers),
            incoming=IncomingStreams(),
            spawn=self.spawn,
            is_stopping=lambda: self.is_stopping,
            on_gone=self.gone.append,
        )

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        self.tasks.append(asyncio.create_task(coroutine, name=name))
        return self.tasks[-1]

    async def suspect(self, peer: int) -> list[int]:
        """Report trouble with `peer`, wait for any probe, and return the nodes that were found to be gone."""
        self.gone.clear()
        self.probe.probe_if_leader(peer)
        await asyncio.gather(*self.tasks)
        return self.gone


async def test_a_suspected_leader_is_reported_once_it_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_probe, "PROBE_MAX_S", 10.0)
    assert await FakeFollower().suspect(2) == [2]


def another_peer(node: FakeFollower) -> None:
    node.raft.leader = 3


def unknown_address(node: FakeFollower) -> None:
    node.address = None


def whole_stream(node: FakeFollower) -> None:
    """A follower whose own stream to the leader is connected has no reason to probe."""
    node.is_connected = True


def stopping(node: FakeFollower) -> None:
    node.is_stopping = True


@pytest.mark.parametrize("change", [another_peer, unknown_address, whole_stream, stopping])
async def test_only_the_leader_is_probed_and_only_if_there_is_reason(
    change: Callable[[FakeFollower], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Trouble with node 2 causes a probe before the `change`, and none after it. A fake probe finds it gone."""
    probed = []

    async def record_probe(address: str, has_stream: Callable[[], bool]) -> bool:
        probed.append(address)
        return True

    monkeypatch.setattr(leader_probe, "is_process_gone", record_probe)
    node = FakeFollower()
    await node.suspect(2)
    assert probed == [node.address]
    probed.clear()
    change(node)
    assert await node.suspect(2) == []
    assert probed == []
