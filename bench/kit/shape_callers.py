"""A process of the benchmark `etcd`, which calls both systems with the clients of `shape_clients`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from typing import Any

import grpc

from bench.kit.driver import TIMEOUT_S, Driver, serve
from bench.kit.shape_clients import CLIENTS, OWN_CONNECTION, WATCHED
from raftkv._pb.watch_pb2 import WatchRequest, WatchResponse
from raftkv.bench.callers import Measurement, Operation, share_out


class ShapeDriver(Driver):
    script = __file__


class ShapeCallers:
    """What the process does: `start` for each system and client, any number of rounds, and `stop`."""

    def __init__(self) -> None:
        self._stack = contextlib.AsyncExitStack()
        self._operations: dict[tuple[str, str], Operation] = {}
        self._acknowledged: Counter[str] = Counter()

    async def start(self, kind: str, client: str, work: str, watchers: int, settings: dict[str, Any]) -> None:
        """Connect, and make the first call."""
        call = (await CLIENTS[client](self._stack, settings))[work]
        watches = await self._watch(settings["endpoints"], watchers)

        async def operation(_: int) -> None:
            await call()
            self._acknowledged[kind] += 1
            if watches:
                async with asyncio.timeout(TIMEOUT_S):
                    assert all(await asyncio.gather(*(watch.read() for watch in watches)))

        await operation(0)
        self._operations[kind, client] = operation

    async def _watch(self, endpoints: list[str], count: int) -> list[Any]:
        """Open watches on all nodes, each on a connection of its own."""
        watches = []

        async def open_one(endpoint: str) -> None:
            channel = await self._stack.enter_async_context(grpc.aio.insecure_channel(endpoint, OWN_CONNECTION))
            watch = channel.stream_stream("/etcdserverpb.Watch/Watch")()
            await watch.write(WatchRequest(create_request={"key": WATCHED}).SerializeToString())
            assert WatchResponse.FromString(await watch.read()).created
            watches.append(watch)

        await share_out(open_one, itertools.islice(itertools.cycle(endpoints), count), 50)
        return watches

    async def measure(self, kind: str, client: str, callers: int, seconds: float) -> dict[str, float]:
        """Run a closed loop."""
        calls, before_s = Measurement(Exception, times_failures=False), time.process_time()
        rate = await calls.closed_loop(self._operations[kind, client], callers, seconds)
        assert calls.succeeded, calls.first_errors
        cpu_s = time.process_time() - before_s
        return {"figure": rate, "operations": calls.succeeded, "errors": calls.failed, "client_s": cpu_s}

    async def stop(self) -> Counter[str]:
        """Disconnect, and return the number of operations that each system has acknowledged."""
        await self._stack.aclose()
        self._operations.clear()
        acknowledged, self._acknowledged = self._acknowledged, Counter()
        return acknowledged


if __name__ == "__main__":
    asyncio.run(serve(ShapeCallers()))
