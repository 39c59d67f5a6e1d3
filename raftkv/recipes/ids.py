"""`Ids`: 64-bit Snowflake ids that never repeat, made in the process.

    | 0 | 41 bits: milliseconds since the epoch | 10 bits: worker number | 12 bits: sequence |

A process owns its worker number under a lease. That alone is not enough: the next owner's clock may be behind. So
`<name>/.ids/reserved/<number>` has the last millisecond that any owner may have used. An owner raises it before it goes
beyond, and the next owner begins after it. No clock has to be right for ids to be unique.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from operator import length_hint
from time import perf_counter, time_ns
from typing import Final, NamedTuple, Self

from raftkv.client import AsyncClient, ConfigError, LockLost, OutcomeUnknown, Overloaded, RaftkvError
from raftkv.client.coordination.lease import REVOKE_TIMEOUT_S, check_ttl
from raftkv.client.keys import Text
from raftkv.recipes.forks import tell_of_forks
from raftkv.recipes.mixups import check_client
from raftkv.recipes.names import check_same_number, prefix_of
from raftkv.recipes.ownership import Ownership, try_to_own
from raftkv.recipes.shared_leases import in_background

TIME_BITS: Final = 41
WORKER_BITS: Final = 10
SEQUENCE_BITS: Final = 12
WORKERS: Final = 1 << WORKER_BITS
EPOCH: Final = datetime(2025, 1, 1, tzinfo=UTC)


class IdParts(NamedTuple):
    """What an id is made of."""

    time: float
    """Seconds since 1970."""
    worker: int
    sequence: int


class Ids:
    """Makes ids that are unique among all processes with this `name`. The ids of one object rise.

    Make one for each process. It takes a worker number with its first id, and keeps it until it or its client closes.

    Args:
        ttl: seconds after which the number of a dead process is free. Also how far ahead time is reserved.
        epoch: the time 0 of the ids, which last for 69 years from then. All processes must give the same.
    """

    def __init__(self, client: AsyncClient, name: Text = "ids", *, ttl: float = 10.0, epoch: datetime = EPOCH) -> None:
        check_ttl(ttl)
        if getattr(epoch, "tzinfo", None) is None:
            raise ConfigError("epoch", f"{epoch!r} is not a datetime with a time zone")
        check_client(client, AsyncClient)
        self._client = client
        self._prefix = prefix_of(name, "ids")
        self._ttl_s = ttl
        self._epoch_ms = round(epoch.timestamp() * 1000)
        self._ownership: Ownership | None = None
        self._worker = 0
        self._reserving: asyncio.Task[None] | None = None
        self._reserved_ms = -1  # the last millisecond that this process may use
        self._last_ms = -1  # the millisecond of `_block`
        self._block: Iterator[int] = iter(())  # the unused ids of one millisecond
        self._check_at = 0.0  # by `perf_counter`: when clock and lease must be checked again
        self._lock = threading.Lock()  # the blocking twin makes ids in other threads
        tell_of_forks(self)

    @property
    def worker(self) -> int | None:
        """The worker number that this process certainly has now, or None."""
        ownership = self._ownership
        return self._worker if ownership is not None and ownership.held else None

    async def next(self) -> int:
        """A new id. It calls the cluster only once in `ttl` seconds, and takes a new number if its lease was lost.

        Raises:
            Overloaded: all 1,024 worker numbers are taken.
            Unavailable, OutcomeUnknown: the cluster was needed and did not answer. It is safe to call this again.
        """
        while True:
            if perf_counter() < self._check_at:
                for id in self._block:
                    return id
            await asyncio.sleep(0)  # a loop that does nothing but make ids must let the client renew the lease
            if self._advance():
                for id in self._block:
                    return id
            else:
                await self._reserve()

    def parts(self, id: int) -> IdParts:
        """Take an id apart."""
        if not 0 <= id < 1 << 63:
            raise ConfigError("id", f"{id!r} is not a number from 0 to 2**63 - 1")
        rest, sequence = divmod(id, 1 << SEQUENCE_BITS)
        ms, worker = divmod(rest, 1 << WORKER_BITS)
        return IdParts((ms + self._epoch_ms) / 1000, worker, sequence)

    async def close(self) -> None:
        """Give the worker number back, with the time that was not used. A later `next` takes a number again."""
        while self._reserving is not None and not self._reserving.done():
            await asyncio.wait([self._reserving])
        ownership = self._ownership
        self._forget_number()
        if ownership is not None:
            try:
                with contextlib.suppress(RaftkvError, TimeoutError):  # the lease ends by itself
                    async with asyncio.timeout(REVOKE_TIMEOUT_S):
                        await ownership.write(_record(self._last_ms, ownership), release=True)
            finally:
                ownership.abandon()

    async def __aenter__(self) -> Self:
        await self._reserve()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _now_ms(self) -> int:
        return time_ns() // 1_000_000 - self._epoch_ms

    def _advance(self) -> bool:
        """Move `_block` on to the present millisecond if that is due. Returns False if `_reserve` must come first."""
        if self.worker is None:
            return False
        now_ms = self._now_ms()
        if now_ms <= self._last_ms and perf_counter() < self._check_at:
            return True  # at most one block in a millisecond, or the ids' time would run away from the clock
        # After the clock has stepped back, each block is used up before the next one begins. So the clock catches up.
        if now_ms > self._last_ms or not length_hint(self._block):
            ms = max(now_ms, self._last_ms + 1)
            if ms > self._reserved_ms:
                return False
            first = (ms << WORKER_BITS | self._worker) << SEQUENCE_BITS
            self._last_ms, self._block = ms, iter(range(first, first + (1 << SEQUENCE_BITS)))
        self._check_at = perf_counter() + 0.001
        return True

    async def _reserve(self) -> None:
        """Reserve the next `ttl` seconds, and first take a number if need be. Concurrent callers share the work."""
        if self._reserving is None or self._reserving.done():
            self._reserving = in_background(self._write_reservation())
        await asyncio.shield(self._reserving)

    async def _write_reservation(self) -> None:
        while True:
            ownership = self._ownership
            if ownership is None or not ownership.held:
                self._forget_number()
                if ownership is not None:
                    ownership.abandon()
                ownership = self._ownership = await self._take_number()
            until_ms = max(self._now_ms(), self._last_ms + 1) + round(self._ttl_s * 1000)
            until_ms = max(until_ms, self._reserved_ms)
            if until_ms >> TIME_BITS:
                raise ConfigError("epoch", f"the time since the epoch does not fit into {TIME_BITS} bits (69 years)")
            try:
                await ownership.write(_record(until_ms, ownership))
            except (LockLost, OutcomeUnknown):
                ownership.abandon()
            else:
                self._reserved_ms = until_ms
                return

    async def _take_number(self) -> Ownership:
        await check_same_number(self._client, self._prefix + b"epoch", self._epoch_ms, "epoch")
        owners = self._prefix + b"owners/"
        while True:
            taken = await self._client.range(owners, prefix=True, keys_only=True, serializable=False)
            free = set(range(WORKERS)) - {int(item.key[len(owners) :]) for item in taken}
            if not free:
                raise Overloaded(f"all {WORKERS} worker numbers below {owners!r} are taken", code="NO_WORKER_NUMBER")
            worker = random.choice(list(free))  # processes that start together seldom try the same one
            owner_key, record_key = owners + b"%04d" % worker, self._prefix + b"reserved/%04d" % worker
            found = await try_to_own(self._client, owner_key, record_key, self._ttl_s, shared=False)
            if isinstance(found, Ownership):
                self._worker = worker
                if found.record is not None:
                    self._last_ms = max(self._last_ms, int(found.record.split()[0]))
                return found

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        self._forget_number()  # the child would make the same ids as its parent

    def _forget_number(self) -> None:
        with self._lock:
            self._ownership, self._reserved_ms, self._block, self._check_at = None, -1, iter(()), 0.0


def _record(ms: int, ownership: Ownership) -> bytes:
    return f"{ms} {ownership.token}".encode()
