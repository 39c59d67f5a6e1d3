"""Callers that keep a cluster busy."""

from __future__ import annotations

import contextlib
import itertools
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import Any, TypeVar

from bench.kit.options import Option, Options
from bench.kit.report import summary
from raftkv import AsyncClient, Delete, Put
from raftkv.bench.callers import Measurement, share_out
from raftkv.local import AsyncLocalCluster
from raftkv.local.load import Load

T = TypeVar("T")
CALLERS = Option("--callers", 100, "number of concurrent callers", 4)
NUMBERS = itertools.count()
TXN_OPERATIONS_MAX = 128  # a node allows no more in a transaction


def turns_until(deadline: float) -> Iterator[float]:
    """Yield the monotonic time until the deadline. There is always a first turn, so no round is empty after a stall."""
    yield time.monotonic()
    while (now := time.monotonic()) < deadline:
        yield now


def alternating(items: Iterable[T], round_number: int) -> list[T]:
    """Reverse every second round. Otherwise one item would always suffer from the disk writes of another."""
    return list(items)[:: -1 if round_number % 2 else 1]


def child_command(function: Callable[..., Awaitable[None]], *arguments: object) -> list[str]:
    """The command that runs a coroutine function in a process of its own. The arguments must be literals."""
    module, name = function.__module__, function.__name__
    return [sys.executable, "-c", f"import asyncio, {module}; asyncio.run({module}.{name}(*{arguments!r}))"]


async def commit_all(client: AsyncClient, operations: Iterable[Put | Delete]) -> None:
    """Run operations on distinct keys in large and concurrent transactions."""
    rest = iter(operations)
    batches = iter(lambda: list(itertools.islice(rest, TXN_OPERATIONS_MAX)), [])
    await share_out(lambda batch: client.txn().then(*batch).commit(timeout=60), batches, 8)


async def fill(client: AsyncClient, options: Options) -> None:
    """Put `options.keys` keys."""
    value = random.Random(1).randbytes
    await commit_all(client, (Put(b"members/%010d" % each, value(options.value_bytes)) for each in range(options.keys)))


async def put_rate(client: AsyncClient, prefix: bytes, value_bytes: int, callers: int, seconds: float) -> float:
    """Put new keys without a pause, and return the puts per second."""

    def put(_: int) -> Awaitable[object]:
        return client.put(b"%s%09d" % (prefix, next(NUMBERS)), bytes(value_bytes))

    return await Measurement().closed_loop(put, callers, seconds)


def steady_options(pause_ms: float) -> list[Option]:
    """The options of `steady_load`."""
    return [
        Option("--writers", 10, "number of concurrent writers", 2),
        Option("--clients", 5, "number of clients that the writers share", 1),
        Option("--pause-ms", pause_ms, "pause between two writes of a writer", 20.0),
    ]


@contextlib.asynccontextmanager
async def steady_load(
    cluster: AsyncLocalCluster, options: Options, figures: dict[str, Any], **settings: Any
) -> AsyncIterator[Load]:
    """Write at a steady rate, with clients of these `settings`. Then read every write back, and add to `figures`."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [AsyncClient(cluster.endpoints, **settings) for _ in range(options.clients)]
        for client in clients:
            await stack.enter_async_context(client)
        load = Load(*clients, writers=options.writers, readers=0, pause_s=options.pause_ms / 1000, prefix="bench/")
        async with load:
            await load.wait_writes(options.scaled(200), timeout_s=20)
            yield load
        verdict = await load.verify(clients[0])
    figures |= {
        "write_latency_ms": summary([(done - sent) * 1000 for sent, done in load.writes]),
        "errors": dict(load.errors),
        "error_texts": load.error_texts[:5],
        "acknowledged": verdict.acknowledged,
        "found": verdict.found,
        "unknown": verdict.unknown,
        "lost": len(verdict.lost),
        "lost_lines": verdict.lost[:20],
    }
