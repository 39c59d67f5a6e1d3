"""A process with a part of the fleet. Each client holds a lock and a watch, and puts while the fleet is busy."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import random
import sys
import time
from asyncio.sslproto import SSLProtocol
from collections import Counter
from collections.abc import Callable
from typing import Any

import grpc

from bench.kit.driver import Driver, serve
from raftkv import TLS, AsyncClient, RaftkvError
from raftkv.v1 import kv_pb2, lease_pb2, watch_pb2

PREFIX = "shop/"
WATCHED = PREFIX + "config"
TTL_S = 10
PLAIN_TIMEOUT_S = 5.0
ERRORS = (RaftkvError, grpc.RpcError, asyncio.InvalidStateError)  # the last is from a write to an ended grpcio stream


class SdkClient:
    """The SDK with its defaults."""

    def __init__(self, endpoints: list[str], tls: TLS | None) -> None:
        self._client = AsyncClient(endpoints, tls=tls)

    async def put(self, key: str) -> None:
        await self._client.put(key, "x")

    async def watch(self) -> None:
        async with self._client.watch(WATCHED) as events:
            async for _ in events:
                pass

    async def hold(self, name: str, set_held: Callable[[bool], None]) -> None:
        """Take a lock, and return when it is lost."""
        lock = await self._client.lock(name, ttl=TTL_S).acquire()
        set_held(True)
        await lock.lost.wait()
        set_held(False)
        await lock.release()


class PlainClient:
    """grpcio, used as etcd's Go client uses gRPC: one channel with round robin. It retries no put."""

    def __init__(self, endpoints: list[str], tls: TLS | None) -> None:
        target = "ipv4:" + ",".join(endpoints)
        options = [
            ("grpc.lb_policy_name", "round_robin"),
            ("grpc.use_local_subchannel_pool", 1),  # or the clients of a process would share their connections
            ("grpc.enable_http_proxy", 0),
            ("grpc.default_authority", "127.0.0.1"),
        ]
        if tls:
            self._channel = grpc.aio.secure_channel(target, tls._grpc_credentials(), options)
        else:
            self._channel = grpc.aio.insecure_channel(target, options)

    async def _call(self, path: str, request: Any) -> None:
        method = self._channel.unary_unary(f"/etcdserverpb.{path}")
        await method(request.SerializeToString(), timeout=PLAIN_TIMEOUT_S, wait_for_ready=True)

    def _stream(self, path: str) -> Any:
        return self._channel.stream_stream(f"/etcdserverpb.{path}")(wait_for_ready=True)

    async def put(self, key: str, lease: int = 0) -> None:
        await self._call("KV/Put", kv_pb2.PutRequest(key=key.encode(), value=b"x", lease=lease))

    async def watch(self) -> None:
        events = self._stream("Watch/Watch")
        await events.write(watch_pb2.WatchRequest(create_request={"key": WATCHED.encode()}).SerializeToString())
        while await events.read():
            pass

    async def hold(self, name: str, set_held: Callable[[bool], None]) -> None:
        """Put a key with a lease, and return when the lease may have expired."""
        lease, sent_at = random.getrandbits(62), time.monotonic()
        await self._call("Lease/LeaseGrant", lease_pb2.LeaseGrantRequest(ID=lease, TTL=TTL_S))
        await self.put(name, lease)
        set_held(True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(sent_at + TTL_S) as expiry:
                await self._renew(lease, expiry)
        set_held(False)

    async def _renew(self, lease: int, expiry: asyncio.Timeout) -> None:
        while True:
            renewals = self._stream("Lease/LeaseKeepAlive")
            with contextlib.suppress(*ERRORS):
                while True:
                    sent_at = time.monotonic()
                    await renewals.write(lease_pb2.LeaseKeepAliveRequest(ID=lease).SerializeToString())
                    if not (response := await renewals.read()):
                        break
                    if lease_pb2.LeaseKeepAliveResponse.FromString(response).TTL <= 0:
                        return
                    expiry.reschedule(sent_at + TTL_S)
                    await asyncio.sleep(sent_at + TTL_S / 3 - time.monotonic())
            await asyncio.sleep(0.5)


class FleetProcess(Driver):
    """The process, seen from outside. `call` calls a method of `Clients`."""

    script = __file__


class Clients:
    """What the process does."""

    async def create(self, library: str, endpoints: list[str], files: dict[str, str], numbers: list[int]) -> None:
        """Create the clients, which do not connect yet."""
        tls, kind = TLS(**files) if files else None, {"sdk": SdkClient, "plain": PlainClient}[library]
        self._clients = {number: kind(endpoints, tls) for number in numbers}
        self._counts: Counter[str] = Counter()
        self._is_busy, self._period_s = asyncio.Event(), 0.0
        self._tasks: list[asyncio.Task[None]] = []
        sys.addaudithook(lambda event, _: event == "socket.connect" and self._counts.update(["dials"]))
        SSLProtocol.max_size = 16 << 10  # asyncio's buffers of 256 kB would take a gigabyte for 1,000 clients
        os.setsid()  # Linux shares the processors among sessions, and each node has its own
        gc.freeze()
        gc.set_threshold(20_000, 20, 100)  # a real client does not share its heap with a hundred others

    async def start(self, in_turn: bool) -> None:
        """Start all clients at once, or each when the one before it has its lock."""
        self._tasks.append(asyncio.create_task(self._start(in_turn)))

    async def make_busy(self, period_s: float) -> None:
        self._period_s = period_s
        self._is_busy.set()

    async def counts(self) -> Counter[str]:
        for task in self._tasks:
            if task.done():
                task.result()  # a client that has crashed must not pass for one without failures
        return self._counts

    async def _start(self, in_turn: bool) -> None:
        for number in self._clients:
            has_held = asyncio.Event()
            self._tasks += map(
                asyncio.create_task, [self._watch(number), self._hold(number, has_held), self._write(number)]
            )
            if in_turn:
                await has_held.wait()

    async def _watch(self, number: int) -> None:
        while True:
            with contextlib.suppress(*ERRORS):
                await self._clients[number].watch()
            await asyncio.sleep(0.1)

    async def _hold(self, number: int, has_held: asyncio.Event) -> None:
        def set_held(is_held: bool) -> None:
            self._counts["locks_taken" if is_held else "locks_lost"] += 1
            has_held.set()

        while True:
            with contextlib.suppress(*ERRORS):
                await self._clients[number].hold(f"{PREFIX}lock/{number}", set_held)
            await asyncio.sleep(random.uniform(0.5, 1.5))

    async def _write(self, number: int) -> None:
        await self._is_busy.wait()
        pause_s = random.triangular(0, 2 * self._period_s, 0)  # the rest of a pause, so the rate is steady at once
        while True:
            await asyncio.sleep(pause_s)
            try:
                await self._clients[number].put(f"{PREFIX}data/{number}")
            except ERRORS:
                self._counts["failed_puts"] += 1
            self._counts["puts"] += 1
            pause_s = random.uniform(0, 2 * self._period_s)


if __name__ == "__main__":
    asyncio.run(serve(Clients()))
