"""Runs proxies in a process of their own, so that a busy supervisor delays no heartbeat.

The supervisor writes a line of JSON to the process, and reads one. First it sends host and targets, and gets the ports.
Then it sends the conditions of all proxies, and gets their numbers of connections. The process ends with its input.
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

_ANSWER_TIMEOUT_S = 30.0
# The process must run the supervisor's raftkv, whatever the working directory holds.
_SCRIPT = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__} import main; main()"


class ProxyProcess:
    """The supervisor's handle on the process. One call at a time."""

    def __init__(self) -> None:
        self._socket, other = socket.socketpair()
        with other:
            self._popen = subprocess.Popen(
                [sys.executable, "-c", _SCRIPT, *sys.path, str(Path(__file__).parents[3])],
                stdin=other.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._socket.setblocking(False)
        self._received = b""
        self._unanswered = 0  # more than one after a cancelled call

    @property
    def alive(self) -> bool:
        """Whether the process runs."""
        return self._popen.poll() is None

    async def listen(self, targets: Sequence[str], host: str) -> list[int]:
        """Start a proxy for each target. Returns their ports."""
        return await self._ask([targets, host])

    async def set(self, conditions: Sequence[Conditions]) -> list[int]:
        """Set the conditions of each proxy. Returns how many connections each one carries."""
        return await self._ask([dataclasses.asdict(each) for each in conditions])

    def close(self) -> None:
        """End the process, and with it all connections through it. Needs no event loop."""
        self._popen.kill()
        self._popen.wait()
        self._socket.close()

    async def _ask(self, request: Any) -> list[int]:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(_ANSWER_TIMEOUT_S):
                self._unanswered += 1
                await loop.sock_sendall(self._socket, json.dumps(request).encode() + b"\n")
                while self._received.count(b"\n") < self._unanswered:
                    if not (data := await loop.sock_recv(self._socket, 1 << 16)):
                        raise ConnectionResetError
                    self._received += data
        except OSError as error:
            self.close()
            raise LocalClusterError("the proxies' process does not answer; `heal` connects the nodes again") from error
        answer: list[int] = json.loads(self._received.splitlines()[-1])
        self._received, self._unanswered = b"", 0
        return answer


async def _serve() -> None:
    reader, writer = await asyncio.open_unix_connection(sock=socket.fromfd(0, socket.AF_UNIX, socket.SOCK_STREAM))
    async with Proxy.before(*json.loads(await reader.readline())) as proxies:
        writer.write(json.dumps([proxy.port for proxy in proxies]).encode() + b"\n")
        async for line in reader:
            for proxy, conditions in zip(proxies, json.loads(line), strict=True):
                proxy.link.set(Conditions(**conditions))
            writer.write(json.dumps([proxy.link.connections for proxy in proxies]).encode() + b"\n")


def main() -> None:
    """Be the process."""
    import uvloop

    uvloop.run(_serve())
