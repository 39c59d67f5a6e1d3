"""Contenders for one lock, through the SDK and through the Lock service, and a checker of their history.

Nothing is faked: the contenders call real nodes.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from dataclasses import dataclass

import grpc

from raftkv._pb import lease_pb2, lock_pb2
from raftkv.client import AsyncClient, Event, LockLost, RaftkvError
from raftkv.local import AsyncLocalCluster
from tests.support.load import Pace

NAME = "turns"
TRANSIENT_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)


@dataclass(frozen=True, slots=True)
class Turn:
    """One time that the lock was held, at least from `began` until `sure`.

    Attributes:
        fence: the fencing token.
        began: when the holder learned that it had the lock.
        sure: the last moment at which the holder was certain to have it.
        who: "sdk N" or "service N".
    """

    fence: int
    began: float
    sure: float
    who: str


def violations(turns: list[Turn], writes: list[Event]) -> list[str]:
    """Return what is wrong with a history. `writes` are the guarded writes, each with its fence as its value."""
    found = []
    in_order = sorted(turns, key=lambda turn: turn.fence)
    for before, after in itertools.pairwise(in_order):
        if before.fence == after.fence:
            found.append(f"the same fence twice: {before}, {after}")
        if after.began < before.began:
            found.append(f"a later fence came first: {before}, {after}")
        if after.began < before.sure:
            found.append(f"two at one time: {before}, {after}")
    fences = [int(event.value) for event in writes]
    if fences != sorted(fences):
        found.append("writes of holders do not follow the order of their fences")
    return found


class Contenders:
    """Tasks that take the lock again and again until `pace` stops, and record each hold in `turns`."""

    def __init__(self, cluster: AsyncLocalCluster, pace: Pace) -> None:
        self._cluster = cluster
        self._pace = pace
        self.turns: list[Turn] = []
        self.lost = 0

    async def use_the_sdk(self, client: AsyncClient, who: str) -> None:
        """Take turns through the SDK. In each, write the fence twice to the key "guarded", under the lock's guard."""
        while await self._pace.next_turn():
            try:
                async with client.lock(NAME, ttl=6, timeout=90) as lock:
                    began = sure = time.monotonic()
                    try:
                        for _ in range(2):
                            await client.put("guarded", str(lock.fence), guards=[lock.guard()])
                            asked = time.monotonic()
                            lock.check()
                            sure = asked
                    finally:
                        self.turns.append(Turn(lock.fence, began, sure, who))
            except LockLost:
                self.lost += 1

    async def use_the_service(self, number: int) -> None:
        """Take turns through the Lock service, with a lease that outlives the test. Change the node on errors."""
        names = self._cluster.names
        service = _LockServiceCaller(1000 + number, f"service {number}", self.turns)
        node = number
        while True:
            try:
                async with grpc.aio.insecure_channel(self._cluster.endpoint(names[node % len(names)])) as channel:
                    while await self._pace.next_turn():
                        await service.turn(channel)
                    return
            except grpc.aio.AioRpcError as error:
                if error.code() not in TRANSIENT_CODES:
                    raise
                node += 1
                await asyncio.sleep(0.2)


class _LockServiceCaller:
    """Locks and unlocks by the Lock service."""

    def __init__(self, lease: int, who: str, turns: list[Turn]) -> None:
        self._lease = lease
        self._who = who
        self._turns = turns
        self._granted = False
        # This is the fence of the last turn.
        self._fence = 0

    async def turn(self, channel: grpc.aio.Channel) -> None:
        grant: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/raftkv.v1.Lease/LeaseGrant")
        lock: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/raftkv.v1.Lock/Lock")
        unlock: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/raftkv.v1.Lock/Unlock")
        if not self._granted:
            try:
                await grant(lease_pb2.LeaseGrantRequest(ID=self._lease, TTL=3600).SerializeToString(), timeout=10)
            except grpc.aio.AioRpcError as error:
                # FAILED_PRECONDITION means that an earlier attempt has granted the lease.
                if error.code() is not grpc.StatusCode.FAILED_PRECONDITION:
                    raise
            self._granted = True
        raw = await lock(lock_pb2.LockRequest(name=NAME.encode(), lease=self._lease).SerializeToString(), timeout=60)
        held = lock_pb2.LockResponse.FromString(raw)
        # The same fence means that the last unlock was not executed, so this is still the same turn.
        if held.fence != self._fence:
            self._fence = held.fence
            began = time.monotonic()
            await asyncio.sleep(0.02)
            self._turns.append(Turn(held.fence, began, time.monotonic(), self._who))
        await unlock(lock_pb2.UnlockRequest(key=held.key, fence=held.fence).SerializeToString(), timeout=60)


async def wait_until_all_agree(client: AsyncClient) -> None:
    """Wait until all nodes report the same hash."""
    async with asyncio.timeout(60):
        while True:
            try:
                if len({each.hash for each in await client.maintenance.hash_kv()}) == 1:
                    return
            except RaftkvError:
                pass
            await asyncio.sleep(0.2)
