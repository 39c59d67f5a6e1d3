"""The client of the benchmark `growth`. It reads a `Turn` from each line of stdin, and prints the figures as JSON.

It has a process of its own, so that it can run on another interpreter, and shares no event loop with the proxies.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import uvloop

from bench.kit.bare_client import BareClient, CallFailed
from raftkv import AsyncClient, Put, RaftkvError
from raftkv.bench.callers import Measurement, Operation, share_out
from raftkv.bench.keyspace import FILL_BYTES_MAX, Keyspace
from raftkv.bench.workloads import Gets, Puts

TIMEOUT_S = 60.0
LOAD_KEYS_MAX = 1000  # in one transaction; the nodes must allow as many


@dataclass(frozen=True, kw_only=True)
class Turn:
    """What the client does next. The work "load" adds keys; "put" and "get" repeat their request for some seconds."""

    work: str
    endpoint: str
    pids: list[int]  # of the nodes
    sdk: bool  # or else the bare client
    keys: int
    stored_keys: int  # how many of the keys exist already
    value_bytes: int
    callers: int
    seconds: float


class RandomKeys(Keyspace):
    """Keys that outlast a turn. They are picked at random, since consecutive writes share a block on disk."""

    def __init__(self, turn: Turn) -> None:
        super().__init__("", turn.keys, turn.value_bytes)
        self._stored = turn.stored_keys

    def key(self, number: int) -> bytes:
        return b"growth/%d/" % self.value_bytes + (b"%08d" % number)[::-1]

    def next_key(self) -> bytes:
        return self.key(random.randrange(self.key_count))

    async def fill(self, client: AsyncClient) -> None:
        """Write the keys that do not exist yet."""
        missing = range(self._stored, self.key_count)
        batch = max(1, min(LOAD_KEYS_MAX, FILL_BYTES_MAX // self.value_bytes))

        async def write(first: int) -> None:
            puts = [Put(self.key(number), self.next_value()) for number in missing[first : first + batch]]
            await client.txn().then(*puts).commit()

        await share_out(write, range(0, len(missing), batch), 4)


def nodes_cpu_s(pids: list[int]) -> float:
    """The CPU time of these processes so far. /proc counts in steps of 10 ms, which is too coarse for short turns."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # Linux's result of clock_getcpuclockid(3)


@contextlib.asynccontextmanager
async def connect(turn: Turn) -> AsyncIterator[Any]:
    if turn.sdk:
        async with AsyncClient(turn.endpoint, timeout=TIMEOUT_S) as client:
            yield client
    else:
        async with asyncio.timeout(turn.seconds + TIMEOUT_S):
            with contextlib.closing(await BareClient.connect(turn.endpoint)) as bare:
                yield bare


async def load(turn: Turn) -> dict[str, float]:
    async with AsyncClient(turn.endpoint, timeout=TIMEOUT_S) as client:
        await RandomKeys(turn).fill(client.with_options(retry=None))  # a session would store every response
    return {}


async def repeat(turn: Turn) -> dict[str, float]:
    workload = Puts() if turn.work == "put" else Gets("linearizable")
    calls, lost = Measurement(RaftkvError, CallFailed, times_failures=False), 0
    operation: Operation

    async def checked(caller: int) -> None:
        nonlocal lost
        if await operation(caller) is None:
            lost += 1

    async with connect(turn) as client, workload.start([client], RandomKeys(turn), TIMEOUT_S) as operation:
        await checked(0)  # the SDK connects and opens its session
        before_s = nodes_cpu_s(turn.pids)
        await calls.closed_loop(checked, turn.callers, turn.seconds)
        cpu_s = nodes_cpu_s(turn.pids) - before_s
    for message in calls.first_errors.values():
        print(f"a {turn.work} at {turn.endpoint} failed: {message}", file=sys.stderr)
    if not calls.succeeded:
        raise SystemExit(f"every {turn.work} failed")
    return {
        "per_s": calls.per_second,
        "p50_ms": calls.latency.percentile_s(50) * 1e3,
        "p99_ms": calls.latency.percentile_s(99) * 1e3,
        "cpu_us": cpu_s / calls.succeeded * 1e6,
        "client_us": calls.cpu_s / calls.succeeded * 1e6,
        "errors": calls.failed,
        "lost": lost,
    }


if __name__ == "__main__":
    for line in sys.stdin:
        next_turn = Turn(**json.loads(line))
        print(json.dumps(uvloop.run((load if next_turn.work == "load" else repeat)(next_turn))), flush=True)
