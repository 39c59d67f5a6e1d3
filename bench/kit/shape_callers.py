"""A process that calls both systems the way an application does: with one blocking client, or with plain grpcio."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Callable
from typing import Any

import grpc

from bench.kit.driver import TIMEOUT_S, VALUE_BYTES, Driver, serve
from raftkv import TLS, Client, Key, Put
from raftkv._pb.kv_pb2 import PutRequest, RangeRequest
from raftkv._pb.watch_pb2 import WatchRequest, WatchResponse
from raftkv.bench.callers import Measurement, Operation, share_out

KEYS = 1000
VALUE = b"v" * VALUE_BYTES
OWN_CONNECTION = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
WATCHED = b"app/config"


def key(number: int) -> bytes:
    return b"app/keys/%07d" % number


def item(number: int) -> bytes:
    return b"app/queue/%019d" % number


def any_key() -> bytes:
    return key(random.randrange(KEYS))


def swap(client: Client) -> None:
    name = any_key()
    assert client.txn().when(Key(name).version > 0).then(Put(name, VALUE)).commit().succeeded


def lock(client: Client) -> None:
    with client.lock(f"app/orders/{random.randrange(10**6)}", ttl=30):
        pass


def pass_item(client: Client) -> None:
    client.put(item(time.time_ns()), VALUE)
    client.delete(client.range("app/queue/", prefix=True, limit=1).items[0].key)


WITH_SDK: dict[str, Callable[[Client], object]] = {
    "put": lambda client: client.put(any_key(), VALUE),
    "get": lambda client: client.get(any_key()),
    "list": lambda client: client.range("app/keys/", prefix=True),
    "swap": swap,
    "lock": lock,
    "queue": pass_item,
}
WITH_GRPC = {  # the method, and its request
    "grpc-put": ("Put", lambda: PutRequest(key=any_key(), value=VALUE)),
    "grpc-get": ("Range", lambda: RangeRequest(key=any_key())),
    "watched-put": ("Put", lambda: PutRequest(key=WATCHED, value=VALUE)),
}


class ShapeDriver(Driver):
    script = __file__


class ShapeCallers:
    """What the process does: `start` for each system, any number of rounds, and `stop`."""

    def __init__(self) -> None:
        self._stack = contextlib.AsyncExitStack()
        self._operations: dict[str, Operation] = {}

    async def start(self, kind: str, work: str, watchers: int, settings: dict[str, Any]) -> None:
        """Connect with a client's `settings`. The first endpoint is the leader's, and grpcio calls only this one."""
        if work in WITH_SDK:
            tls = {"tls": TLS(**settings["tls"])} if "tls" in settings else {}
            client = self._stack.enter_context(Client(timeout=TIMEOUT_S, **settings | tls))

            def call() -> None:
                WITH_SDK[work](client)
        else:
            method, request = WITH_GRPC[work]
            channel = self._stack.enter_context(grpc.insecure_channel(settings["endpoints"][0], OWN_CONNECTION))
            send = channel.unary_unary(f"/etcdserverpb.KV/{method}")

            def call() -> None:
                send(request().SerializeToString(), timeout=TIMEOUT_S)

        watches = await self._watch(settings["endpoints"], watchers)

        async def operation(_: int) -> None:
            call()
            if watches:
                async with asyncio.timeout(TIMEOUT_S):
                    assert all(await asyncio.gather(*(watch.read() for watch in watches)))

        await operation(0)
        self._operations[kind] = operation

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

    async def measure(self, kind: str, seconds: float) -> dict[str, float]:
        """Run a closed loop."""
        calls = Measurement(Exception, times_failures=False)
        rate = await calls.closed_loop(self._operations[kind], 1, seconds)
        assert calls.succeeded, calls.first_errors
        return {"figure": rate, "operations": calls.succeeded, "errors": calls.failed}

    async def stop(self) -> None:
        await self._stack.aclose()


if __name__ == "__main__":
    asyncio.run(serve(ShapeCallers()))
