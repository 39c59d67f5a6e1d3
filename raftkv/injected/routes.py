"""Redirects this node's outgoing peer connections through fault-injecting proxies."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Collection
from pathlib import Path
from typing import Any

import uvloop


class Routes:
    """Patches the event loop's `create_connection` and `sock_connect` to replace peer ports with proxy ports.

    The host is not changed, so TLS host name verification still passes.
    """

    def __init__(self) -> None:
        # The port of the proxy for each peer port.
        self._proxy_ports: dict[int, int] = {}
        loop_type: Any = uvloop.Loop
        original_connect = loop_type.create_connection
        original_sock_connect = loop_type.sock_connect

        async def create_connection(loop: Any, factory: Any, host: Any = None, port: Any = None, **kwargs: Any) -> Any:
            return await original_connect(loop, factory, host, self._proxy_ports.get(port, port), **kwargs)

        async def sock_connect(loop: Any, sock: socket.socket, address: Any) -> None:
            if sock.family != socket.AF_UNIX:
                host, port, *rest = address
                address = (host, self._proxy_ports.get(port, port), *rest)
            await original_sock_connect(loop, sock, address)

        loop_type.create_connection = create_connection
        loop_type.sock_connect = sock_connect

    def set(self, proxy_ports: dict[int, int]) -> None:
        """Set the mapping from peer port to proxy port, and shut down direct connections to those peers.

        The node then reconnects through the proxies.
        """
        self._proxy_ports = proxy_ports
        # Check every peer, not just the newly redirected peers. The previous `set` call may have missed a direct
        # connection that was still being established.
        if proxy_ports:
            _shut_down_connections_to(proxy_ports)


def _shut_down_connections_to(ports: Collection[int]) -> None:
    for path in Path("/dev/fd").iterdir():
        # An `OSError` means that the descriptor is not a connected socket.
        with contextlib.suppress(OSError):
            # Do not duplicate the descriptor. It might belong to LevelDB's lock file, and closing a duplicate would
            # release the POSIX lock on that file. `detach` keeps the socket object from closing the descriptor.
            borrowed_socket = socket.socket(fileno=int(path.name))
            try:
                if borrowed_socket.family != socket.AF_UNIX and borrowed_socket.getpeername()[1] in ports:
                    borrowed_socket.shutdown(socket.SHUT_RDWR)
            finally:
                borrowed_socket.detach()
