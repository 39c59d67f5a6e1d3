"""Runs a child process that hosts the TCP proxies for network fault injection.

Raft heartbeats pass through the proxies. The proxies get their own process so that other work in the parent cannot
delay those heartbeats.

Each proxy forwards connections to one *target* address. It simulates network `Conditions`, such as a cut link.

Parent and child exchange JSON lines over a socket. The first request gives the targets and the host to listen on. The
child starts one proxy per target and responds with the proxies' ports. Each later request lists the conditions of every
proxy, and its response lists each proxy's connection count. The child exits when the socket is closed.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raftkv.local.errors import LocalClusterError
from raftkv.local.faults.proxy import Conditions, Proxy

_RESPONSE_TIMEOUT_S = 30.0
# The child takes the parent's sys.path, so that it cannot import a different raftkv from the working directory.
_SCRIPT = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__} import main; main()"


class ProxyProcess:
    """The parent's handle to the proxy process. Its methods must not be called concurrently."""

    def __init__(self) -> None:
        self._socket, child_socket = socket.socketpair()
        with child_socket:
            self._popen = subprocess.Popen(
                # The arguments become the child's sys.path. `parents[3]` is the directory that contains raftkv/.
                [sys.executable, "-c", _SCRIPT, *sys.path, str(Path(__file__).parents[3])],
                stdin=child_socket.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._socket.setblocking(False)
        self._receive_buffer = b""
        # The number of responses that have not been read yet, including responses to cancelled requests.
        self._pending_responses = 0

    @property
    def alive(self) -> bool:
        """Whether the process is running."""
        return self._popen.poll() is None

    async def listen(self, targets: Sequence[str], host: str) -> list[int]:
        """Start a proxy for each target. Return their ports."""
        return await self._request([targets, host])

    async def set_conditions(self, conditions: Sequence[Conditions]) -> list[int]:
        """Set the conditions of each proxy. Return how many connections each one carries."""
        return await self._request([dataclasses.asdict(proxy_conditions) for proxy_conditions in conditions])

    def close(self) -> None:
        """Kill the process, which closes all proxied connections. This works without a running event loop."""
        self._popen.kill()
        self._popen.wait()
        self._socket.close()

    async def _request(self, request: Any) -> list[int]:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(_RESPONSE_TIMEOUT_S):
                self._pending_responses += 1
                await loop.sock_sendall(self._socket, json.dumps(request).encode() + b"\n")
                while self._receive_buffer.count(b"\n") < self._pending_responses:
                    if not (data := await loop.sock_recv(self._socket, 1 << 16)):
                        raise ConnectionResetError
                    self._receive_buffer += data
        except OSError as error:
            self.close()
            raise LocalClusterError("the proxy process is not responding; `heal` reconnects the nodes") from error
        # Only the last line is the response to this request. Any earlier lines belong to cancelled requests.
        response: list[int] = json.loads(self._receive_buffer.splitlines()[-1])
        self._receive_buffer, self._pending_responses = b"", 0
        return response


async def _serve() -> None:
    # Descriptor 0, the child's stdin, is the socket to the parent.
    reader, writer = await asyncio.open_unix_connection(sock=socket.fromfd(0, socket.AF_UNIX, socket.SOCK_STREAM))
    targets, host = json.loads(await reader.readline())
    async with Proxy.in_front_of(targets, host) as proxies:
        writer.write(json.dumps([proxy.port for proxy in proxies]).encode() + b"\n")
        async for line in reader:
            for proxy, conditions in zip(proxies, json.loads(line), strict=True):
                proxy.link.set(Conditions(**conditions))
            writer.write(json.dumps([proxy.link.connections for proxy in proxies]).encode() + b"\n")


def main() -> None:
    """Run the proxies. This is the entry point of the child process."""
    import uvloop

    uvloop.run(_serve())
