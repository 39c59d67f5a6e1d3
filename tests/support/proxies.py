"""Unreliable networks. To cut or delay a client's connections, use `raftkv.local.faults.proxy.Proxy` as it is.

`AnswerLost`, `Overheard`, `Breakable`, `Gate` and `SlowLine` stand between a client and a node. `proxied_cluster` has a
proxy in front of each node's peer port, so that the network between the nodes can fail:

    async with proxied_cluster("raftkv", 5) as (cluster, proxies):
        proxies.cut("n1")       # no byte passes between n1 and the other nodes, but all connections stay open
        proxies.heal()

The proxy listens on the address that the other nodes know. Its node listens on the same port of 127.0.0.2. The proxy
learns from the kernel's list of sockets which node has connected, so this works for etcd, too. Linux only.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Self

from raftkv.local import AsyncLocalCluster
from raftkv.local.errors import LocalClusterError
from raftkv.local.faults.proxy import Conditions, ProxiedLink, Proxy

NODE_HOST = "127.0.0.2"
LAUNCHER = Path(__file__).with_name("node_behind_proxy.py")


class _Forwarder:
    """Forwards connections from `endpoint` to an address. It runs in threads, so blocking tests can use it too."""

    piece_bytes = 1 << 16

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._target = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        _end(*self._sockets)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                caller, _ = self._listener.accept()
                node = socket.socket()
                self._sockets += [caller, node]
                # The kernel would grow this buffer to megabytes. No sender can overtake what is queued there.
                node.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * self.piece_bytes)
                node.connect(self._target)
                threading.Thread(target=self._carry, args=(caller, node, True), daemon=True).start()
                threading.Thread(target=self._carry, args=(node, caller, False), daemon=True).start()

    def _carry(self, source: socket.socket, target: socket.socket, to_node: bool) -> None:
        raise NotImplementedError


def _end(*sockets: socket.socket) -> None:
    for each in sockets:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
        each.close()


class AnswerLost(_Forwarder):
    """Forwards everything until the bytes `request` have passed to the node, and drops all answers from then on.

    With `closed`, the connections are then closed, as when the node is killed. Otherwise they are silent, as when it is
    frozen.
    """

    def __init__(self, address: str, request: bytes, *, closed: bool) -> None:
        super().__init__(address)
        self._request = request
        self._closed = closed
        self.happened = threading.Event()

    def _carry(self, source: socket.socket, target: socket.socket, to_node: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(self.piece_bytes):
                if to_node and self._request in data:
                    self.happened.set()
                if to_node or not self.happened.is_set():
                    target.sendall(data)
                elif self._closed:
                    break
        if self._closed or not self.happened.is_set():
            _end(source, target)


class Overheard(_Forwarder):
    """Forwards everything, and notes when `request` passes to the node."""

    def __init__(self, address: str, request: bytes) -> None:
        super().__init__(address)
        self._request = request
        self.happened = threading.Event()

    def _carry(self, source: socket.socket, target: socket.socket, to_node: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(self.piece_bytes):
                if to_node and self._request in data:
                    self.happened.set()
                target.sendall(data)
        _end(source, target)


class Breakable(_Forwarder):
    """Forwards everything, until a test breaks the open connections."""

    def break_connections(self) -> None:
        """End the open connections. New ones work as before."""
        _end(*self._sockets[1:])

    def _carry(self, source: socket.socket, target: socket.socket, to_node: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(self.piece_bytes):
                target.sendall(data)
        _end(source, target)


class Gate(_Forwarder):
    """Forwards nothing until `opened` is set."""

    def __init__(self, address: str, opened: threading.Event) -> None:
        super().__init__(address)
        self._opened = opened

    def _carry(self, source: socket.socket, target: socket.socket, to_node: bool) -> None:
        self._opened.wait()
        with contextlib.suppress(OSError):
            while data := source.recv(self.piece_bytes):
                target.sendall(data)
        _end(source, target)


class SlowLine(_Forwarder):
    """Forwards requests at once, and answers slowly."""

    piece_bytes = 1 << 13

    def __init__(self, address: str, bytes_per_s: int) -> None:
        super().__init__(address)
        self._bytes_per_s = bytes_per_s

    def _carry(self, source: socket.socket, target: socket.socket, to_node: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(self.piece_bytes):
                target.sendall(data)
                time.sleep(0 if to_node else len(data) / self._bytes_per_s)
        _end(source, target)


class _PeerProxy(Proxy):
    """The proxy of one node. Each other node has its own link to it."""

    def __init__(self, cluster: AsyncLocalCluster, port: int) -> None:
        super().__init__(f"{NODE_HOST}:{port}", port)
        self._cluster = cluster
        self.links = {name: ProxiedLink() for name in cluster.names}

    async def link_of(self, port: int) -> ProxiedLink:
        return self.links.get(self._owner(port), self.link)

    def _owner(self, port: int) -> str:
        """Return the node whose process has a socket with this local port, or "" if there is none."""
        suffix = f":{port:04X}"
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(suffix)}
        for name in self._cluster.names:
            pid = self._cluster.process(name).pid
            with contextlib.suppress(OSError):
                for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                    with contextlib.suppress(OSError):
                        if str(descriptor.readlink()) in sockets:
                            return name
        return ""


class PeerProxies:
    """The proxies of all nodes of a cluster."""

    def __init__(self, cluster: AsyncLocalCluster) -> None:
        self._cluster = cluster
        self._proxies: dict[str, _PeerProxy] = {}
        self._exits = contextlib.AsyncExitStack()

    async def start(self) -> None:
        """Start a proxy for each node."""
        for node in self._cluster.layout.nodes:
            self._proxies[node.name] = await self._exits.enter_async_context(_PeerProxy(self._cluster, node.peer_port))

    async def close(self) -> None:
        """Stop all proxies."""
        await self._exits.aclose()

    def cut(self, name: str | None) -> None:
        """Let no byte pass between this node and the others. All connections stay open."""
        for receiver, proxy in self._proxies.items():
            for sender, link in proxy.links.items():
                link.set(Conditions(is_cut=name in (sender, receiver)))

    def heal(self) -> None:
        """End the cut."""
        self.cut(None)

    def delay(self, seconds: float) -> None:
        """Delay each direction between all nodes."""
        for proxy in self._proxies.values():
            for link in (proxy.link, *proxy.links.values()):
                link.set(Conditions(delay_s=seconds))


@contextlib.asynccontextmanager
async def proxied_cluster(
    kind: str, nodes: int, arguments: Sequence[str] = ()
) -> AsyncIterator[tuple[AsyncLocalCluster, PeerProxies]]:
    """Run a cluster of raftkv or etcd nodes (`kind`) with proxies between them."""
    cluster = AsyncLocalCluster(nodes, command=(sys.executable, str(LAUNCHER), kind), arguments=arguments)
    proxies = PeerProxies(cluster)
    starting = asyncio.create_task(cluster.start())
    try:
        while not starting.done():
            # Starting the proxies fails until the cluster has chosen its ports.
            with contextlib.suppress(LocalClusterError):
                await proxies.start()
                break
            await asyncio.sleep(0.005)
        await starting
        yield cluster, proxies
    finally:
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)
        await cluster.close()
        await proxies.close()
