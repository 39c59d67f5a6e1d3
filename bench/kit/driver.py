"""A process in which one client repeats one operation.

A client's work can be counted only where nothing else runs. The process may use the raftkv of another checkout, so
this module imports nothing from `bench`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import raftkv
from raftkv import AsyncClient, Client
from raftkv.bench.callers import Operation, share_out
from raftkv.bench.keyspace import KEYS_MAX, Keyspace
from raftkv.bench.workloads import Gets, Locks, Puts, Txns

WORKLOADS = {"put": Puts(), "read": Gets("linearizable"), "txn": Txns(), "lock": Locks(contended=False)}
VALUE_BYTES = 256
KEYS = 1000  # for reads and transactions; each put writes a new key
TIMEOUT_S = 60.0
TTL_S = 3600  # etcd's libraries never revoke a lock's lease, and its expiry would disturb a later round


class Driver(Popen[bytes]):
    """The process, seen from outside. `wait_for` gets the pipe on which a result will arrive."""

    script = __file__

    def __init__(self, *wrapper: str, wait_for: Callable[[Any], None] = lambda _: None, **environment: str) -> None:
        environment = os.environ | {"PYTHONPATH": str(Path(raftkv.__file__).parents[1])} | environment
        super().__init__([*wrapper, sys.executable, "-P", self.script], stdin=PIPE, stdout=PIPE, env=environment)
        self._wait_for = wait_for

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method of the process's `Callers`."""
        self.stdin.write(json.dumps([method, *arguments]).encode() + b"\n")
        self.stdin.flush()
        self._wait_for(self.stdout)
        return json.loads(self.stdout.readline() or sys.exit(f"the client's process has failed in `{method}`"))

    def __exit__(self, *details: Any) -> None:
        self.kill()
        super().__exit__(*details)


def call_all(drivers: Sequence[Driver], method: str, *arguments: object) -> list[Any]:
    """Call a method in all processes at the same time."""
    with ThreadPoolExecutor(len(drivers)) as threads:
        return list(threads.map(lambda driver: driver.call(method, *arguments), drivers))


class Callers:
    """What the process does: `start`, any number of rounds, and `stop`."""

    async def move_leader(self, endpoints: list[str], name: str) -> None:
        async with AsyncClient(endpoints) as client:
            await client.cluster.move_leader(name)

    async def start(self, library: str, work: str, callers: int, endpoints: list[str]) -> None:
        """Connect. The first endpoint is the leader's."""
        self._stack = stack = contextlib.AsyncExitStack()
        self._keys = keys = Keyspace("", KEYS_MAX if work == "put" else KEYS, VALUE_BYTES)
        self._callers, self._endpoints, self._work, self._acknowledged = callers, endpoints, work, 0
        if library in ("asyncio", "unary"):
            # Without retries, the SDK uses etcd's own calls instead of its session stream.
            client = AsyncClient(endpoints) if library == "asyncio" else AsyncClient(endpoints[0], retry=None)
            await stack.enter_async_context(client)
            self._operation = await stack.enter_async_context(WORKLOADS[work].start([client], keys, TIMEOUT_S))
            return
        if work == "read":
            async with AsyncClient(endpoints, timeout=TIMEOUT_S) as filler:
                await keys.fill(filler)
        call = await self._like_workload(stack.enter_context(Client(endpoints)))

        async def blocking(caller: int) -> None:
            call(caller)

        self._operation = blocking

    async def _like_workload(self, client: Any) -> Operation:
        """The operation of the workload, for the blocking client."""
        keys = self._keys
        if self._work == "lock":
            return lambda caller: self._blocking_lock(client, caller)
        if self._work == "read":
            return lambda _: client.get(keys.next_key())
        return await self._stack.enter_async_context(WORKLOADS[self._work].start([client], keys, TIMEOUT_S))

    def _blocking_lock(self, client: Any, caller: int) -> None:
        with client.lock(f"{self._keys.prefix}locks/{caller}", TTL_S):
            pass

    async def repeat(self, count: int) -> None:
        """Make this many operations."""
        await share_out(self._operation, (number % self._callers for number in range(count)), self._callers)
        self._acknowledged += count

    async def stop(self) -> int:
        """Disconnect, and return the number of acknowledged puts that are missing."""
        await self._stack.aclose()
        if self._work != "put":
            return 0
        async with AsyncClient(self._endpoints, timeout=TIMEOUT_S) as client:
            found = await client.range(self._keys.keys_prefix, prefix=True, count_only=True)
        return max(0, self._acknowledged - found.count)


async def serve(callers: object) -> None:
    """Answer the calls of a `Driver`."""
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        method, *arguments = json.loads(line)
        os.write(1, json.dumps(await getattr(callers, method)(*arguments)).encode() + b"\n")


if __name__ == "__main__":
    asyncio.run(serve(Callers()))
