"""However a connection attempt ends, its socket is closed once, and the event loop can still connect.

`connect` dials for the SDK, optionally through an HTTP proxy, and `dial` dials from node to node. Their arguments are
the address, a timeout in seconds, the limits and the TLS settings. The servers and sockets are real, on loopback. A
*step* is one iteration of the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import socket
import ssl

import psutil
import pytest
import uvloop

from raftkv.local.certificates import cluster_certificates
from raftkv.rpc import dialing
from raftkv.rpc.dialing import ClientTls, HttpProxy, connect, dial
from raftkv.rpc.limits import Limits
from raftkv.rpc.opening import ServerTls
from raftkv.rpc.server import Server

# With these limits, no keepalive ping closes a socket that would otherwise leak.
PATIENT = Limits(keepalive_s=3600, ping_timeout_s=3600)


@pytest.fixture(scope="module")
def contexts(tmp_path_factory):
    """The TLS contexts of a server with a certificate for 127.0.0.1, and of a client that trusts it."""
    files, _ = cluster_certificates(tmp_path_factory.mktemp("tls"), "127.0.0.1")
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    calling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    serving.load_cert_chain(files.cert, files.key)
    calling.load_verify_locations(files.ca)
    return serving, calling


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.Loop], ids=["asyncio", "uvloop"])
def run(request):
    """A function that runs a coroutine. An error in a callback, or a socket left to its finalizer, fails the test."""

    # uvloop would resolve names in a thread, which makes the number of steps vary.
    async def getaddrinfo(*address, **options):
        return socket.getaddrinfo(*address, **options)

    errors = []
    with asyncio.Runner(loop_factory=request.param) as runner:
        runner.get_loop().set_exception_handler(lambda _, context: errors.append(context))
        runner.get_loop().getaddrinfo = getaddrinfo
        yield runner.run
    gc.collect()
    assert not errors


class Tunnel(asyncio.Protocol):
    """An HTTP proxy that hands the socket itself to the server."""

    def __init__(self, server):
        self.server = server

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        assert data.startswith(b"CONNECT 127.0.0.1:")
        self.server._on_accepted(self.transport.get_extra_info("socket").dup())
        self.transport.write(b"HTTP/1.1 200 OK\r\n\r\n")
        self.transport.close()


class Route:
    """A server, and the way to dial it that the words in `kind` describe.

    "client" uses `connect`, and "peer" uses `dial`. "tls" adds TLS, and "proxy" goes through a `Tunnel`.
    """

    def __init__(self, kind, contexts):
        self.kind = kind
        self.server = Server({}, PATIENT)
        self.tls = None
        if "tls" in kind:
            self.server.tls = ServerTls(lambda: contexts[0])
            self.tls = ClientTls(contexts[1])

    async def __aenter__(self):
        self.address = f"127.0.0.1:{await self.server.bind('127.0.0.1:0')}"
        await self.server.start()
        self.tunnels = await asyncio.get_running_loop().create_server(lambda: Tunnel(self.server), "127.0.0.1", 0)
        self.proxy = HttpProxy(f"127.0.0.1:{self.tunnels.sockets[0].getsockname()[1]}")
        # Close the sockets that earlier tests have left, because they could hide a leak in the count.
        gc.collect()
        self.descriptors = psutil.Process().num_fds()
        return self

    async def __aexit__(self, *_):
        self.tunnels.close()
        await self.server.stop(0)

    async def dial(self):
        if "peer" in self.kind:
            return await dial(self.address, 3600, PATIENT, self.tls and self.tls.context)
        return await connect(self.address, 3600, PATIENT, self.tls, self.proxy if "proxy" in self.kind else None)

    async def assert_sound(self):
        """Check that a new connection works, and that the number of file descriptors then returns to its start.

        The new connection gets the descriptor that has just been freed, so a second close of the old socket would hit
        it.
        """
        # This is less than the 30 s after which asyncio gives up a TLS shutdown, and closes the socket anyway.
        async with asyncio.timeout(20):
            connection = await self.dial()
            await connection.wait_for_settings()
            connection.abort("the test has ended")
            while self.server._connections or psutil.Process().num_fds() > self.descriptors:  # noqa: ASYNC110
                await asyncio.sleep(0.001)


async def take_steps(count):
    for _ in range(count):
        await asyncio.sleep(0)


KINDS = ["client", "client tls", "client proxy", "client proxy tls", "peer", "peer tls"]


@pytest.mark.slow
@pytest.mark.parametrize("by_timer", [False, True], ids=["before io", "after io"])
@pytest.mark.parametrize("kind", KINDS)
def test_dialing_is_cancelled_at_every_step(run, contexts, kind, by_timer):
    """Cancel an attempt after 0, 1, 2, ... steps, until one finishes. No cancellation is lost or leaks a socket."""

    async def attempt(route, steps):
        """Dial with a cancellation after `steps` steps, and return whether the dial has finished before it."""
        task = asyncio.current_task()
        canceller = asyncio.create_task(cancel(task, steps))
        try:
            (await route.dial()).abort("the test has ended")
        except asyncio.CancelledError:
            task.uncancel()
            # Check at once, before the loop has had time to clean up.
            await route.assert_sound()
            return False
        canceller.cancel()
        assert not task.cancelling(), "the cancellation was lost"
        return True

    async def cancel(task, steps):
        await take_steps(steps)
        # A timer cancels as a timeout does, after the I/O callbacks of its iteration.
        if by_timer:
            asyncio.get_running_loop().call_later(0, task.cancel)
        else:
            task.cancel()

    async def main():
        async with Route(kind, contexts) as route:
            for steps in itertools.count():
                if await asyncio.create_task(attempt(route, steps)):
                    break
            await route.assert_sound()

    run(main())


@pytest.mark.parametrize("kind", ["client", "client tls"])
def test_accepting_is_cancelled_at_every_step(run, contexts, kind):
    """The server drops a new connection after 0, 1, 2, ... steps, until a client finishes first. No socket leaks."""

    async def attempt(route):
        with contextlib.suppress(OSError):
            connection = await route.dial()
            await connection.wait_for_settings()
            connection.abort("the test has ended")

    async def main():
        async with Route(kind, contexts) as route:
            for steps in itertools.count():
                task = asyncio.create_task(attempt(route))
                await take_steps(steps)
                if task.done():
                    break
                for accepted in list(route.server._connections):
                    accepted.abort("the server drops it")
                await task
                await route.assert_sound()
            await route.assert_sound()

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_closing_is_cut_short_at_every_step(run, contexts, kind):
    """One end begins to close in order, and either end aborts some steps later. No socket leaks."""

    async def main():
        async with Route(kind, contexts) as route:
            for closer, aborter in itertools.product((0, 1), repeat=2):
                # A TLS shutdown takes fewer than 8 steps.
                for steps in range(8):
                    connection = await route.dial()
                    await connection.wait_for_settings()
                    ends = connection, list(route.server._connections)[-1]
                    ends[closer].go_away()
                    await take_steps(steps)
                    ends[aborter].abort("closing takes too long")
                await route.assert_sound()

    run(main())


@pytest.mark.parametrize("name", [".", "127.0.0.2"], ids=["before the handshake", "in the handshake"])
def test_a_tls_failure_closes_the_socket(run, contexts, name):
    """The client expects a server name that is invalid, or that the server's certificate does not have."""

    async def main():
        async with Route("client tls", contexts) as route:
            # uvloop also reports the invalid name to the exception handler, which would fail the test.
            asyncio.get_running_loop().set_exception_handler(lambda *_: None)
            with pytest.raises(ValueError, match=r"empty|mismatch"):
                await connect(route.address, 3600, PATIENT, ClientTls(contexts[1], name))
            await route.assert_sound()

    run(main())


@pytest.mark.parametrize("dialer", [connect, dial])
@pytest.mark.parametrize("ips", [["127.0.0.1"], ["127.0.0.1", "127.0.0.1"]])
def test_a_refusal_is_reported_as_such(run, monkeypatch, dialer, ips):
    """A port on which nobody listens raises ConnectionRefusedError, also if the host has several addresses."""
    monkeypatch.setattr(dialing, "resolve_host", lambda _: asyncio.sleep(0, ips))
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            run(dialer(f"localhost:{bound.getsockname()[1]}", 3600, PATIENT))


@pytest.mark.parametrize("dialer", [connect, dial])
async def test_a_tls_handshake_gets_the_whole_timeout(contexts, monkeypatch, dialer):
    """A silent server causes the dialer's own timeout of 50 ms, and not asyncio's shorter one for handshakes."""
    monkeypatch.setattr(asyncio.constants, "SSL_HANDSHAKE_TIMEOUT", 0.001)
    tls = contexts[1] if dialer is dial else ClientTls(contexts[1])
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError, match="no answer within"):
        await dialer(f"127.0.0.1:{silent.getsockname()[1]}", 0.05, PATIENT, tls)


async def test_a_cancellation_counts_while_the_slower_address_is_given_up(monkeypatch):
    """The dial is cancelled just as its second address has connected and it abandons the silent first one.

    The dial must raise the cancellation, and close both sockets.
    """
    loop = asyncio.get_running_loop()
    sock_connect = loop.sock_connect
    sockets = []

    async def connect_unless_silent(sock, target):
        sockets.append(sock)
        if target[0] == "127.0.0.2":
            try:
                await loop.create_future()
            finally:
                attempt.cancel()
        await sock_connect(sock, target)

    monkeypatch.setattr(dialing, "resolve_host", lambda _: asyncio.sleep(0, ["127.0.0.2", "127.0.0.1"]))
    monkeypatch.setattr(dialing, "NEXT_ADDRESS_DELAY_S", 0.001)
    monkeypatch.setattr(loop, "sock_connect", connect_unless_silent)
    with socket.create_server(("127.0.0.1", 0)) as server:
        attempt = asyncio.create_task(dial(f"localhost:{server.getsockname()[1]}", 3600))
        with pytest.raises(asyncio.CancelledError):
            await attempt
    # A closed socket has the descriptor -1.
    assert [sock.fileno() for sock in sockets] == [-1, -1]
