"""Callers that keep a cluster busy."""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TypeVar

from bench.kit.options import Option
from raftkv import AsyncClient, Delete, Put
from raftkv.bench.callers import share_out

T = TypeVar("T")
CALLERS = Option("--callers", 100, "number of concurrent callers", 4)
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
