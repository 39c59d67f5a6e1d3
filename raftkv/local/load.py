"""A load generator that writes and reads continuously, and verifies that no acknowledged write is lost.

Each writer puts new keys, one at a time, and remembers the revision of each acknowledged write. Readers check that
acknowledged keys exist. At the end, `Load.verify` reads all keys back.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import random
import time
from collections import Counter
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from raftkv.client import AsyncClient


@dataclasses.dataclass(frozen=True, slots=True)
class Gap:
    """An interval in which no write was acknowledged. Both bounds are time.monotonic() timestamps.

    `Load.longest_gap` searches a given period, the *window*, for the longest such interval.
    """

    start: float
    """The time of the last acknowledged write before the gap, or else the start of the period that was searched."""
    end: float
    """The time of the first acknowledged write after the gap, or else the end of the period that was searched."""

    @property
    def length_ms(self) -> float:
        """The length of the gap in milliseconds."""
        return (self.end - self.start) * 1000


@dataclasses.dataclass(slots=True)
class LoadVerdict:
    """The result of `Load.verify`."""

    acknowledged: int = 0
    """The number of acknowledged writes."""
    found: int = 0
    """The number of acknowledged writes that were read back with the correct value and revision."""
    lost: list[str] = dataclasses.field(default_factory=list)
    """One message per problem: an acknowledged write is missing or changed, or an unexpected key exists."""
    unknown: int = 0
    """The number of writes with an unknown outcome. Their keys may or may not exist."""

    @property
    def is_intact(self) -> bool:
        """Whether every acknowledged write was found, and no unexpected key exists."""
        return not self.lost and self.found == self.acknowledged


class Load:
    """Runs concurrent writer and reader tasks against a cluster.

        async with Load(client) as load:
            ...
        verdict = await load.verify(client)

    Args:
        clients: the clients to use, assigned to the tasks round-robin.
        writers: the number of writer tasks. Each has one write in flight at a time.
        readers: the number of reader tasks.
        pause_s: the delay between a task's consecutive requests.
        prefix: the prefix of all written keys.
        value_bytes: the size of each value.
    """

    def __init__(
        self,
        *clients: AsyncClient,
        writers: int = 8,
        readers: int = 4,
        pause_s: float = 0.01,
        prefix: str = "load/",
        value_bytes: int = 64,
    ) -> None:
        assert clients, "Load requires at least one client"
        self.prefix = prefix
        # Each entry is (sent at, acknowledged at), in order of acknowledgement. All times in this class are values of
        # time.monotonic().
        self.writes: list[tuple[float, float]] = []
        self.reads: list[tuple[float, float]] = []  # (sent at, completed at)
        # The number of errors for each label, such as "put: Unavailable".
        self.errors: Counter[str] = Counter()
        # The full messages of the first few errors.
        self.error_texts: list[str] = []
        self._clients = clients
        self._writer_count = writers
        self._reader_count = readers
        self._pause_s = pause_s
        self._value_bytes = value_bytes
        self._acknowledged: dict[str, tuple[bytes, int]] = {}  # key -> (value, revision)
        # The keys are also kept in a list, so that readers can pick one at random.
        self._acknowledged_keys: list[str] = []
        # The value of each write that is in flight or has an unknown outcome, by key.
        self._unconfirmed_writes: dict[str, bytes] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._write_acknowledged = asyncio.Event()
        # This generator chooses the keys to read.
        self._random = random.Random(1)

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        for task_index in range(self._writer_count):
            self._tasks.append(loop.create_task(self._write(task_index), name=f"writer {task_index}"))
        for task_index in range(self._reader_count):
            self._tasks.append(loop.create_task(self._read(task_index), name=f"reader {task_index}"))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def stop(self) -> None:
        """Stop all tasks, and re-raise any exception that a task raised.

        SDK errors are not among those exceptions, because the tasks only count them in `self.errors`.
        """
        for task in self._tasks:
            task.cancel()
        outcomes = await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    async def wait_writes(self, count: int, *, timeout_s: float = 10.0) -> None:
        """Wait until `count` more writes are acknowledged. Raise TimeoutError after `timeout_s`."""
        target_count = len(self.writes) + count
        async with asyncio.timeout(timeout_s):
            while len(self.writes) < target_count:
                self._write_acknowledged.clear()
                await self._write_acknowledged.wait()

    def longest_gap(self, since: float, until: float) -> Gap:
        """Return the longest gap that overlaps the time window from `since` to `until`."""
        longest = Gap(since, since)
        previous_ack_at = since
        for _, ack_at in self.writes:
            if ack_at <= since:
                previous_ack_at = ack_at
                continue
            if ack_at - previous_ack_at > longest.end - longest.start:
                longest = Gap(previous_ack_at, ack_at)
            previous_ack_at = ack_at
            if ack_at >= until:
                return longest
        # No later write was acknowledged: the gap lasts until the end of the window.
        return Gap(previous_ack_at, until) if until - previous_ack_at > longest.end - longest.start else longest

    async def verify(self, client: AsyncClient) -> LoadVerdict:
        """Read all keys back, linearizably, and compare them with what was acknowledged. Call it after `stop`."""
        verdict = LoadVerdict(acknowledged=len(self._acknowledged), unknown=len(self._unconfirmed_writes))
        stored_items = {item.key.decode(): item async for item in client.scan(self.prefix, timeout=30.0)}
        for key, (value, revision) in self._acknowledged.items():
            item = stored_items.get(key)
            if item is None:
                verdict.lost.append(f"{key}: acknowledged with revision {revision}, but missing")
            elif (item.value, item.mod_revision) != (value, revision):
                verdict.lost.append(
                    f"{key}: acknowledged {value[:16]!r} with revision {revision}, "
                    f"found {item.value[:16]!r} with {item.mod_revision}"
                )
            else:
                verdict.found += 1
        for key, item in stored_items.items():
            if key not in self._acknowledged and self._unconfirmed_writes.get(key) != item.value:
                verdict.lost.append(f"{key}: found, but never written with this value")
        return verdict

    async def _write(self, task_index: int) -> None:
        """Write new keys until cancelled. The keys include `task_index`, so writers never collide."""
        from raftkv.client import OutcomeUnknown, RaftkvError

        client = self._clients[task_index % len(self._clients)]
        await asyncio.sleep(self._pause_s * task_index / max(1, self._writer_count))  # stagger the writers
        sequence_number = 0
        while True:
            sequence_number += 1
            key = f"{self.prefix}{task_index:02d}/{sequence_number:06d}"
            value = f"{task_index}.{sequence_number}.".encode().ljust(self._value_bytes, b"x")
            sent_at = time.monotonic()
            # Record the write first, so that a cancelled put counts as an unknown outcome.
            self._unconfirmed_writes[key] = value
            try:
                result = await client.put(key, value)
            except OutcomeUnknown as error:
                self._count_error("put", error)
            except RaftkvError as error:
                del self._unconfirmed_writes[key]
                self._count_error("put", error)
            else:
                del self._unconfirmed_writes[key]
                self.writes.append((sent_at, time.monotonic()))
                self._acknowledged[key] = (value, result.revision)
                self._acknowledged_keys.append(key)
                self._write_acknowledged.set()
            await asyncio.sleep(self._pause_s)

    async def _read(self, task_index: int) -> None:
        """Read and check randomly chosen acknowledged keys until cancelled."""
        from raftkv.client import RaftkvError

        client = self._clients[task_index % len(self._clients)]
        while True:
            await asyncio.sleep(self._pause_s)
            if not self._acknowledged_keys:
                continue
            key = self._random.choice(self._acknowledged_keys)
            sent_at = time.monotonic()
            try:
                item = await client.get(key)
            except RaftkvError as error:
                self._count_error("get", error)
                continue
            self.reads.append((sent_at, time.monotonic()))
            value, revision = self._acknowledged[key]
            if item is None or (item.value, item.mod_revision) != (value, revision):
                self.errors["get: an acknowledged write was missing"] += 1

    def _count_error(self, method_name: str, error: Exception) -> None:
        self.errors[f"{method_name}: {type(error).__name__}"] += 1
        if len(self.error_texts) < 20:
            self.error_texts.append(f"{method_name}: {type(error).__name__}: {error}")


def percentile(values: list[float], share: float) -> float:
    """Return the nearest-rank percentile, such as p99 for `share=0.99`. Return 0.0 if `values` is empty."""
    if not values:
        return 0.0
    ordered = sorted(values)
    # Subtracting 1e-9 keeps a floating-point error from raising the rank by one.
    rank = math.ceil(share * len(ordered) - 1e-9)
    return ordered[min(len(ordered), max(1, rank)) - 1]
