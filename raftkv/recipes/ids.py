"""`Ids`: an in-process generator of unique 64-bit Snowflake ids.

    | 0 | 41 bits: milliseconds since the epoch | 10 bits: worker number | 12 bits: sequence |

The *epoch* is a configurable date, by default `EPOCH`. The sequence counts the ids within one millisecond.

Each process claims a distinct worker number, and holds it under a lease.

The lease alone does not prevent duplicates. If the next owner of a worker number has a lagging clock, it could reuse
the previous owner's milliseconds. The key `<name>/.ids/reserved/<number>` therefore stores a *reservation*: the last
millisecond that any owner may have used. An owner extends the reservation before it uses a later millisecond. The next
owner uses only milliseconds after the reservation. Ids thus stay unique even if clocks are wrong.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from operator import length_hint
from time import time_ns
from typing import Final, NamedTuple, Self

from raftkv.client import AsyncClient, ConfigError, Duration, LockLost, OutcomeUnknown, Overloaded, RaftkvError, Text
from raftkv.client.for_recipes import cancel_on_caller_deadline, check_ttl, no_deadline
from raftkv.common.randomness import RANDOM
from raftkv.common.shield import shield
from raftkv.host_process import register_for_fork
from raftkv.host_process.real_time import perf_counter
from raftkv.recipes.support.names import Named, recipe_key_prefix, store_or_check_setting
from raftkv.recipes.support.ownership import Ownership, try_to_own
from raftkv.recipes.support.shared_leases import in_background
from raftkv.recipes.support.sync_async_checks import check_client

TIME_BITS: Final = 41
WORKER_BITS: Final = 10
SEQUENCE_BITS: Final = 12
WORKER_NUMBER_COUNT: Final = 1 << WORKER_BITS
EPOCH: Final = datetime(2025, 1, 1, tzinfo=UTC)
RELEASE_TIMEOUT_S: Final = 2.0


class IdParts(NamedTuple):
    """The fields of an id."""

    time: float
    """Unix time in seconds."""
    worker: int
    sequence: int


class Ids(Named):
    """Generates 64-bit ids that are unique across all processes using `name`. One instance's ids strictly increase.

    Create one instance per process. The instance claims a worker number on first use, and keeps the number until the
    instance or the client is closed.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Ids`.

    ```python
    async with Ids(client) as ids:
        first = await ids.next()
        assert await ids.next() > first
    ```

    Args:
        ttl: seconds until a dead process's worker number is released. The process also reserves its timestamps in the
            cluster this many seconds ahead.
        epoch: the zero point of the ids' timestamps. It must be the same in all processes. The timestamps overflow 69
            years after it.

    If the clock steps back, the timestamps in the ids run ahead of the clock until it catches up. They may also start
    up to `ttl` seconds ahead if the previous owner of the worker number did not call `close`. If the lease is lost, the
    next id uses a new worker number. If the process forks after its first id, the child raises `Closed`.
    """

    def __init__(
        self, client: AsyncClient, name: Text = "ids", *, ttl: Duration = 10.0, epoch: datetime = EPOCH
    ) -> None:
        ttl = check_ttl(ttl)
        if getattr(epoch, "tzinfo", None) is None:
            raise ConfigError("epoch", f"{epoch!r} is not a datetime with a time zone")
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._prefix = recipe_key_prefix(name, kind="ids")
        self._ttl_s = ttl
        self._epoch_ms = round(epoch.timestamp() * 1000)
        # This process's exclusive right to write the reservation of its worker number.
        self._ownership: Ownership | None = None
        self._worker_number = 0
        self._reserve_task: asyncio.Task[None] | None = None
        # The last millisecond that this process may use.
        self._reserved_ms = -1
        # The millisecond to which the ids in `_unused_ids` belong.
        self._last_ms = -1
        # The unused ids of one millisecond.
        self._unused_ids: Iterator[int] = iter(())
        # The `perf_counter` time at which the wall clock and the lease must be checked again.
        self._next_check_at = 0.0
        # This lock is needed because the blocking `Ids` accesses this object from other threads.
        self._lock = threading.Lock()
        register_for_fork(self)

    @property
    def worker(self) -> int | None:
        """The worker number that this process is known to hold now, or None."""
        ownership = self._ownership
        return self._worker_number if ownership is not None and ownership.held else None

    async def next(self) -> int:
        """Return a new id. This contacts the cluster only once per `ttl`, and after the worker number was lost.

        Raises:
            Overloaded: all 1,024 worker numbers are taken.
            Unavailable, OutcomeUnknown: the cluster was needed and did not respond. It is safe to retry.
        """
        while True:
            if perf_counter() < self._next_check_at:
                # Take the next unused id, if there is one.
                for id in self._unused_ids:
                    return id
            # Yield to the event loop, so that a caller's tight loop cannot starve the lease keepalive.
            await asyncio.sleep(0)
            if self._refill_unused_ids():
                for id in self._unused_ids:
                    return id
            else:
                await self._reserve()

    def parts(self, id: int) -> IdParts:
        """Split an id into its fields."""
        if not 0 <= id < 1 << 63:
            raise ConfigError("id", f"{id!r} is not a number from 0 to 2**63 - 1")
        upper_bits, sequence = divmod(id, 1 << SEQUENCE_BITS)
        ms, worker = divmod(upper_bits, 1 << WORKER_BITS)
        return IdParts((ms + self._epoch_ms) / 1000, worker, sequence)

    async def close(self) -> None:
        """Release the worker number and the unused part of its reservation. A later `next` claims a new number."""
        while self._reserve_task is not None and not self._reserve_task.done():
            await asyncio.wait([self._reserve_task])
        ownership = self._ownership
        self._forget_worker_number()
        if ownership is not None:
            try:
                # Shorten the reservation to the last millisecond used, and release the worker number, even if the
                # caller's deadline has passed. If that fails, the number is released when the lease expires.
                with no_deadline(), contextlib.suppress(RaftkvError, TimeoutError):
                    async with asyncio.timeout(RELEASE_TIMEOUT_S):
                        await ownership.write(_encode_reservation(self._last_ms, ownership), release=True)
            finally:
                ownership.release_in_background()

    async def __aenter__(self) -> Self:
        await self._reserve()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _now_ms(self) -> int:
        return time_ns() // 1_000_000 - self._epoch_ms

    def _refill_unused_ids(self) -> bool:
        """Replace `_unused_ids` with the ids of a later millisecond, if the clock has advanced or the ids are used up.

        Return False if `_reserve` must be called first.
        """
        if self.worker is None:
            return False
        now_ms = self._now_ms()
        if now_ms <= self._last_ms and perf_counter() < self._next_check_at:
            # Refill at most once per millisecond. Otherwise the timestamps of the ids would run ahead of the clock.
            return True
        # If the clock has stepped back, keep the last timestamp until all its ids are used.
        # That lets the clock catch up.
        if now_ms > self._last_ms or not length_hint(self._unused_ids):
            ms = max(now_ms, self._last_ms + 1)
            if ms > self._reserved_ms:
                return False
            first_id = (ms << WORKER_BITS | self._worker_number) << SEQUENCE_BITS
            self._last_ms, self._unused_ids = ms, iter(range(first_id, first_id + (1 << SEQUENCE_BITS)))
        self._next_check_at = perf_counter() + 0.001
        return True

    @cancel_on_caller_deadline
    async def _reserve(self) -> None:
        """Reserve the next `ttl` seconds, claiming a worker number if necessary. Concurrent callers share one task."""
        if self._reserve_task is None or self._reserve_task.done():
            self._reserve_task = in_background(self._write_reservation())
        await shield(self._reserve_task)

    async def _write_reservation(self) -> None:
        while True:
            ownership = self._ownership
            if ownership is None or not ownership.held:
                self._forget_worker_number()
                if ownership is not None:
                    ownership.release_in_background()
                ownership = self._ownership = await self._claim_worker_number()
            until_ms = max(self._now_ms(), self._last_ms + 1) + round(self._ttl_s * 1000)
            until_ms = max(until_ms, self._reserved_ms)
            if until_ms >> TIME_BITS:
                raise ConfigError("epoch", f"the time since the epoch does not fit in {TIME_BITS} bits (69 years)")
            try:
                await ownership.write(_encode_reservation(until_ms, ownership))
            except LockLost, OutcomeUnknown:
                ownership.release_in_background()
            else:
                self._reserved_ms = until_ms
                return

    async def _claim_worker_number(self) -> Ownership:
        # The first process stores its epoch in the cluster, and all others must match it.
        await store_or_check_setting(self._client, self._prefix + b"epoch", self._epoch_ms, parameter="epoch")
        owners_prefix = self._prefix + b"owners/"
        while True:
            owner_keys = await self._client.range(owners_prefix, prefix=True, keys_only=True, serializable=False)
            free_numbers = set(range(WORKER_NUMBER_COUNT)) - {
                int(item.key[len(owners_prefix) :]) for item in owner_keys
            }
            if not free_numbers:
                raise Overloaded(
                    f"all {WORKER_NUMBER_COUNT} worker numbers under {owners_prefix!r} are taken",
                    code="NO_WORKER_NUMBER",
                )
            # Choose at random, so that processes that start together rarely collide.
            worker = RANDOM.choice(list(free_numbers))
            owner_key = owners_prefix + b"%04d" % worker
            reservation_key = self._prefix + b"reserved/%04d" % worker
            # The ownership of a worker number is long-lived, so it gets a lease of its own.
            claim = await try_to_own(self._client, owner_key, reservation_key, self._ttl_s, share_lease=False)
            # The result is an `Ownership` unless another process has claimed the number first.
            if isinstance(claim, Ownership):
                self._worker_number = worker
                # `claim.record` is the value of the reservation key. If it exists, it holds the last millisecond that
                # the previous owner of the worker number may have used.
                if claim.record is not None:
                    previously_reserved_ms = int(claim.record.split()[0])
                    self._last_ms = max(self._last_ms, previously_reserved_ms)
                return claim

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        # If the child process kept its parent's worker number, both would generate the same ids.
        self._forget_worker_number()

    def _forget_worker_number(self) -> None:
        with self._lock:
            self._ownership = None
            self._reserved_ms = -1
            self._unused_ids = iter(())
            self._next_check_at = 0.0


def _encode_reservation(ms: int, ownership: Ownership) -> bytes:
    # `token` is random and unique to this ownership. It lets the owner recognize its own write if the response is lost.
    return f"{ms} {ownership.token}".encode()
