"""A server binds one port on all IP addresses of its host name.

The sockets are real, but name resolution is faked. `SECOND_IP` is a loopback address other than 127.0.0.1.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from typing import Any

import pytest

from raftkv.rpc import server as server_module
from raftkv.rpc.server import Server
from tests.support.loopback import SECOND_FAMILY, SECOND_IP


async def _resolve_to(monkeypatch: pytest.MonkeyPatch, *ips: str) -> None:
    """Make every host name resolve to `ips`."""

    async def look_up(host: str, port: int, **_: Any) -> list[tuple[Any, ...]]:
        return [
            (SECOND_FAMILY if ip == SECOND_IP else socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port)) for ip in ips
        ]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)


async def test_any_free_port_is_the_same_on_all_addresses_of_a_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """With port 0, the server binds each address once, even one that is listed twice, and all on the same port."""
    await _resolve_to(monkeypatch, "127.0.0.1", SECOND_IP, "127.0.0.1")
    server = Server({})
    port = await server.bind("twice:0")
    assert [each.getsockname()[:2] for each in server._sockets] == [("127.0.0.1", port), (SECOND_IP, port)]
    # A second `bind` adds sockets, and returns their port instead of the first one.
    other = await server.bind("twice:0")
    assert other == server._sockets[2].getsockname()[1]
    assert other != port
    server.close()


async def test_a_port_that_one_address_has_in_use_is_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """With port 0, the server tries other ports until one is free on both addresses. A fixed port gets no retry."""
    await _resolve_to(monkeypatch, "127.0.0.1", SECOND_IP)
    bind = server_module._bind
    failures = 2

    def busy(family: int, ip_address: tuple[object, ...]) -> socket.socket:
        nonlocal failures
        if ip_address[0] == SECOND_IP and failures:
            failures -= 1
            raise OSError(errno.EADDRINUSE, "in use")
        return bind(family, ip_address)

    monkeypatch.setattr(server_module, "_bind", busy)
    server = Server({})
    port = await server.bind("twice:0")
    assert [each.getsockname()[:2] for each in server._sockets] == [("127.0.0.1", port), (SECOND_IP, port)]
    failures = 1
    with pytest.raises(OSError, match="in use"):
        await server.bind(f"twice:{port}")
    server.close()
