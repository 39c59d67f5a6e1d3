"""A server that has more connections than its limit, or no file descriptors left, turns clients away in order.

A connection beyond `connections_max` is an *excess* connection. The server keeps up to `EXCESS_MAX` of them for
`EXCESS_LIFETIME_S`, to explain the refusal and to answer health checks.

The servers are real, on loopback. The handler `echo` sends each message back, and `connected` dials a connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest

from raftkv.rpc import accepting, server
from raftkv.rpc.accepting import SocketAcceptor
from raftkv.rpc.call import Call
from raftkv.rpc.connection import Connection
from raftkv.rpc.limits import Limits
from raftkv.rpc.server import Server
from tests.support.ports import own_port
from tests.support.waiting import eventually
from tests.unit.rpc.raw_client import ECHO, connected, echo

HEALTH = "/test.Health/Check"


@asynccontextmanager
async def room_for(connections: int) -> AsyncIterator[tuple[Server, str]]:
    """Yield a server that allows this many connections, and its address. Only HEALTH is served beyond the limit."""
    # The server sends no keepalive pings, which would also close a silent client's connection.
    serving = Server({ECHO: echo, HEALTH: echo}, Limits(keepalive_s=3600))
    serving.connections_max = connections
    serving.served_when_full = frozenset((HEALTH,))
    address = f"127.0.0.1:{own_port()}"
    await serving.bind(address)
    await serving.start()
    try:
        yield serving, address
    finally:
        await serving.stop(0)


async def said(connection: Connection, path: str = ECHO) -> bytes | None:
    """Send b"x" in a new call, and return the answer."""
    call: Call = connection.open(path, ())
    call.send(b"x")
    return await call.read()


async def test_one_too_many_is_told_so_and_may_ask_for_health() -> None:
    """An excess connection's call fails as not executed, but its health check works. A freed place is reused."""
    async with room_for(1) as (serving, address):
        async with connected(address) as first:
            assert await said(first) == b"x"
            async with connected(address) as second:
                ended = await second.open(ECHO, ()).wait_end()
                assert ended.code is grpc.StatusCode.UNAVAILABLE
                assert "1 clients are connected" in ended.reason
                assert dict(ended.trailers)["raftkv-executed"] == "no"
            async with connected(address) as probe:
                assert await said(probe, HEALTH) == b"x"
            assert await said(first) == b"x"
        async with asyncio.timeout(30):
            await eventually(lambda: not serving._connections)
        async with connected(address) as again:
            assert await said(again) == b"x"


async def test_beyond_these_a_connection_is_closed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """With no room even for an excess connection, the server closes a new socket without sending a byte."""
    monkeypatch.setattr(server, "EXCESS_MAX", 0)
    async with room_for(0) as (serving, address):
        reader, writer = await asyncio.open_connection(*address.split(":"))
        async with asyncio.timeout(30):
            assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()
        assert serving.refused_connection_count == 1
        assert len(serving._connections) == 0


async def test_who_keeps_a_connection_too_many_without_a_call_loses_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server closes an idle excess connection after `EXCESS_LIFETIME_S`."""
    monkeypatch.setattr(server, "EXCESS_LIFETIME_S", 0.05)
    async with room_for(0) as (_, address):
        reader, writer = await asyncio.open_connection(*address.split(":"))
        async with asyncio.timeout(30):
            # This returns only when the server has closed the connection.
            await reader.read()
        writer.close()
        await writer.wait_closed()


async def test_without_a_file_for_it_a_connection_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """`accept` fails three times for lack of file descriptors. The acceptor pauses each time, and then succeeds."""

    class Full(socket.socket):
        left = 3

        def accept(self) -> tuple[socket.socket, object]:
            if Full.left:
                Full.left -= 1
                raise OSError(errno.EMFILE, "Too many open files")
            return super().accept()

    monkeypatch.setattr(accepting, "PAUSE_S", 0.01)
    taken: asyncio.Future[socket.socket] = asyncio.get_running_loop().create_future()
    listening = Full()
    listening.bind(("127.0.0.1", 0))
    listening.setblocking(False)
    acceptor = SocketAcceptor(listening, 1, taken.set_result)
    with socket.create_connection(listening.getsockname()):
        async with asyncio.timeout(30):
            (await taken).close()
    acceptor.close()
    assert Full.left == 0


@pytest.mark.parametrize(("has_tls", "expected"), [(False, 3), (True, 1)])
async def test_few_tls_handshakes_begin_in_one_iteration(has_tls: bool, expected: int) -> None:
    """Of three waiting connections, one iteration of the event loop accepts all without TLS, but only one with TLS."""
    with contextlib.ExitStack() as stack:
        listening = socket.socket()
        taken = []
        listening.bind(("127.0.0.1", 0))
        listening.setblocking(False)
        acceptor = SocketAcceptor(listening, 8, lambda each: taken.append(stack.enter_context(each)), has_tls=has_tls)
        stack.callback(acceptor.close)
        for _ in range(3):
            stack.enter_context(socket.create_connection(listening.getsockname()))
        acceptor._accept()
        assert len(taken) == expected
