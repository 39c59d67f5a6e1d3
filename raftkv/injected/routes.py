"""Leads the connections from this process to its peers through proxies."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Collection
from pathlib import Path
from typing import Any

import uvloop


class Routes:
    """Replaces the event loop's `create_connection`. The host stays the same, so TLS checks the same name."""

    def __init__(self) -> None:
        self._ports: dict[int, int] = {}
        loop_type: Any = uvloop.Loop
        connect = loop_type.create_connection

        async def create_connection(loop: Any, factory: Any, host: Any = None, port: Any = None, **named: Any) -> Any:
            return await connect(loop, factory, host, self._ports.get(port, port), **named)

        loop_type.create_connection = create_connection

    def set(self, ports: dict[int, int]) -> None:
        """`ports` has the port of a proxy for a peer's port. Direct connections to these peers end."""
        self._ports = ports
        # Also for old routes: a connection that was being made during the last call may have passed the proxy by.
        if ports:
            _end_connections(ports)


def _end_connections(ports: Collection[int]) -> None:
    for path in Path("/dev/fd").iterdir():
        with contextlib.suppress(OSError):  # no socket, or not connected
            # No copy of the descriptor: closing a copy of LevelDB's lock file would release the lock.
            borrowed = socket.socket(fileno=int(path.name))
            try:
                if borrowed.family != socket.AF_UNIX and borrowed.getpeername()[1] in ports:
                    borrowed.shutdown(socket.SHUT_RDWR)
            finally:
                borrowed.detach()
