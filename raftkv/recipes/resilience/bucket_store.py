"""`BucketStore` reads and writes the keys of a rate limit.

    <name>/.rate-limit/bucket             the `TokenBucket`
    <name>/.rate-limit/tickets/<client>   a `Ticket` that no process has dealt with yet

Tokens move only by a compare-and-swap on the bucket. The same transaction deletes the tickets that it has dealt with,
so no ticket is paid twice. If the comparison fails, the transaction can leave a ticket instead.

Tickets and their receipts take up room. A process that finds too little room for them, in a quota or in a request, goes
*ticketless* for a while: it leaves no ticket, pays none, and deletes all of them whenever it stores the bucket.

The bucket stores the time of its last refill. A process reads its wall clock only once, and then counts time with a
monotonic clock. If the bucket's time is ahead of the process's time, the process adopts the bucket's time. Clock skew
and clock steps can therefore neither refill the bucket repeatedly nor stall the refill.

The keys have a lease, so the cluster deletes an idle bucket after it would be full anyway. If the bucket was written by
a process whose clock is ahead, a new process uses the lease's remaining TTL to find out how much time has passed since
that write.
"""

from __future__ import annotations

import contextlib
import math
import time
import zlib
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, cast

from raftkv.client import (
    AsyncClient,
    Branches,
    ConfigError,
    Delete,
    Get,
    InvalidRequest,
    Key,
    KeyValue,
    LeaseNotFound,
    Put,
    QuotaExceeded,
    RangeResult,
    RequestTooLarge,
)
from raftkv.client.for_recipes import SharedLease, clock, without_quota_wait
from raftkv.recipes.resilience.token_bucket import Ticket, TokenBucket
from raftkv.recipes.support.names import quoted
from raftkv.recipes.support.shared_leases import RETENTION_SLACK_FRACTION, RetentionLeases

# The key of an idle bucket is kept at least this long. A process reuses one lease for its writes of the key during a
# tenth of this time, so a busy process needs a new lease once a minute.
KEEP_MIN_S: Final = 600
# If a bucket takes this long or longer to fill, its key has no lease and never expires.
KEEP_MAX_S: Final = 10**9
# The key outlasts the refill by this long, because the refill can be held up until the last batch has expired.
KEEP_MARGIN_S: Final = 1.5
# If the bucket's time is further than this ahead of the process's time, the process uses the remaining TTL of the
# bucket's lease to advance its own time.
CLOCK_AHEAD_S: Final = 0.25
# One write deals with at most this many tickets, which fits the default limit of 128 operations in a transaction.
TICKETS_PER_WRITE_MAX: Final = 120
# A process stays ticketless for this long.
TICKETLESS_S: Final = 60.0


class NoRoomForTickets(Exception):
    """The cluster has refused a write for its size. The next write will deal with fewer tickets, or with none."""


class LimitSettings(NamedTuple):
    """The checked arguments of a `RateLimit`."""

    prefix: bytes
    rate: float  # tokens per second
    burst: int
    timeout_s: float
    fail_open: bool
    allow_change: bool


class _View(NamedTuple):
    """The keys of a rate limit at one revision."""

    # This is None if the bucket's key does not exist.
    bucket: TokenBucket | None
    revision: int
    lease: int
    # The tickets by their keys, oldest first.
    tickets: dict[bytes, Ticket]


_NO_KEYS: Final = _View(None, 0, 0, {})


class BucketStore:
    """The keys of one rate limit as this process last saw them, and the transaction that changes them."""

    def __init__(self, client: AsyncClient, settings: LimitSettings, client_id: Callable[[], str]) -> None:
        """
        Args:
            client_id: returns an ID that no other client or process has.
        """
        self._client = client
        self._settings = settings
        self._client_id = client_id
        self._settings_hash = zlib.crc32(repr(settings).encode())
        self._key = settings.prefix + b"bucket"
        self._tickets_prefix = settings.prefix + b"tickets/"
        self._keep_s = 0.0
        self._keep_at_least(max(KEEP_MIN_S, settings.burst / settings.rate + KEEP_MARGIN_S))
        # This process refills the bucket according to its own time, which is `clock.now() + _clock_offset_s`.
        self._clock_offset_s = time.time() - clock.now()
        self._view = _NO_KEYS
        self._tickets_per_write = TICKETS_PER_WRITE_MAX
        self._ticketless_until = -math.inf
        # This is empty if a transaction may have only one operation, in which case no process can leave a ticket.
        self._clear_tickets: tuple[Delete, ...] = (Delete(self._tickets_prefix, prefix=True),)

    async def load(self) -> TokenBucket:
        """Return a copy of the bucket that was last seen, with this process's limit, and refilled up to now."""
        rate, burst, stored = self._settings.rate, self._settings.burst, self._view.bucket
        if stored is None:
            return TokenBucket(rate, burst, tokens=burst, time=clock.now() + self._clock_offset_s)
        # A recreated bucket starts full. So its key must not expire before the bucket would have refilled under the
        # limit of every process that uses it.
        self._keep_at_least(max(stored.keep, stored.burst / max(stored.rate, rate) + KEEP_MARGIN_S))
        if stored.expires and self._view.lease and stored.time > clock.now() + self._clock_offset_s + CLOCK_AHEAD_S:
            await self._set_clock_by_lease(stored.expires)
        now = clock.now()
        self._clock_offset_s = max(self._clock_offset_s, stored.time - now)
        bucket = replace(stored, rate=rate, burst=burst, batches=dict(stored.batches))
        bucket.advance(now + self._clock_offset_s)
        return bucket

    def batch_size(self, id: str) -> int | None:
        """Return the size of a batch in the bucket that was last seen, even if it has expired. None means no batch."""
        batch = self._view.bucket.batches.get(id) if self._view.bucket else None
        return None if batch is None else batch[0]

    @property
    def ticket_ids(self) -> set[str]:
        """The IDs of the tickets that were last seen."""
        return {ticket.id for ticket in self._view.tickets.values()}

    @property
    def has_own_ticket(self) -> bool:
        """Whether a ticket of this process was among those last seen."""
        return self._ticket_key() in self._view.tickets

    @property
    def is_ticketless(self) -> bool:
        """Whether this process has recently found no room for tickets."""
        return clock.now() < self._ticketless_until

    def due_tickets(self, bucket: TokenBucket) -> list[Ticket]:
        """Return the other processes' tickets to carry out in `bucket`, oldest first. `swap` will delete them."""
        own_key = self._ticket_key()
        tickets = [self._view.tickets[key] for key in self._due_keys(bucket) if key != own_key]
        # Without its cost, a ticket only returns a batch, and gets no receipt.
        return [ticket._replace(cost=0) for ticket in tickets] if self.is_ticketless else tickets

    def _due_keys(self, bucket: TokenBucket) -> list[bytes]:
        # A ticket with another limit is left to the processes with that limit, until it expires.
        keys = [
            key
            for key, ticket in self._view.tickets.items()
            if (ticket.rate, ticket.burst) == (bucket.rate, bucket.burst) or ticket.expires <= bucket.time
        ]
        # This process's own ticket must go in any case, because its write replaces what the ticket asks for.
        keys.sort(key=self._ticket_key().__ne__)
        return keys[: self._tickets_per_write]

    def _ticket_key(self) -> bytes:
        # A process reuses its key, because etcd's ranges slow down with each key that was deleted since a compaction.
        return b"%s%s-%x" % (self._tickets_prefix, self._client_id().encode(), self._settings_hash)

    async def swap(self, bucket: TokenBucket, ticket: Ticket | None) -> bool:
        """Store `bucket` and delete the due tickets and this process's own, unless the bucket has changed meanwhile.

        Otherwise, leave `ticket`, unless this process is ticketless. Either way, bring the view of the keys up to date.

        Returns:
            Whether the bucket was stored.

        Raises:
            ConfigError: the stored bucket is malformed, or has a limit that this process may not override.
            NoRoomForTickets: nothing was written or read.
        """
        is_ticketless, done = self.is_ticketless, self._due_keys(bucket)
        try:
            if is_ticketless:
                return await self._swap_ticketless(bucket)
            with without_quota_wait():
                return await self._write(bucket, (*map(Delete, done), self._read_all()), ticket)
        except InvalidRequest as error:
            has_too_many_ops = error.code == "TOO_MANY_OPS"
            if is_ticketless:
                if not (has_too_many_ops and self._clear_tickets):
                    raise
                self._clear_tickets = ()
            elif has_too_many_ops and len(done) > 1:
                self._tickets_per_write = len(done) // 2
            elif has_too_many_ops or isinstance(error, QuotaExceeded | RequestTooLarge):
                self._ticketless_until = clock.now() + TICKETLESS_S
            else:
                raise
            raise NoRoomForTickets from error

    async def _swap_ticketless(self, bucket: TokenBucket) -> bool:
        with contextlib.suppress(QuotaExceeded, RequestTooLarge), without_quota_wait():
            return await self._write(bucket, self._clear_tickets, None)
        # The receipts go last, because a process that misses its receipt pays for its calls again.
        return await self._write(bucket.without_receipts(), self._clear_tickets, None)

    def _read_all(self) -> Get:
        return Get(self._settings.prefix, prefix=True)

    async def _write(self, bucket: TokenBucket, then: tuple[Delete | Get, ...], ticket: Ticket | None) -> bool:
        """Make the compare-and-swap. If it succeeds, `then` runs, and reads all keys or leaves no ticket."""
        return await self._leases.write(partial(self._commit, bucket, then, ticket), self._settings.timeout_s)

    async def _commit(
        self, bucket: TokenBucket, then: tuple[Delete | Get, ...], ticket: Ticket | None, lease: SharedLease
    ) -> bool:
        lease_ttl_s = (self._leases.keep_s or 0) * (1 + RETENTION_SLACK_FRACTION)
        expires = lease.requested_at + self._clock_offset_s + lease_ttl_s if lease.id else 0.0
        if lease.id == self._view.lease:
            expires = max(expires, bucket.expires)
        first = self._view.bucket or bucket
        stored = replace(bucket, rate=first.rate, burst=first.burst, expires=expires, keep=self._keep_s)
        leave = () if ticket is None else (Put(self._ticket_key(), ticket.encode(), lease.id),)
        branches = Branches(
            when=(Key(self._key).mod_revision == self._view.revision,),
            then=(Put(self._key, stored.encode(), lease.id), *then),
            otherwise=(*leave, self._read_all()),
        )
        result = await self._client.commit(branches, guards=(), timeout=self._settings.timeout_s)
        if result.succeeded and not (then and isinstance(then[-1], Get)):
            self._view = _View(stored, result.revision, lease.id, {})
            return True
        items = cast("RangeResult", result.results[-1]).items
        # If the bucket is refused, the next compare-and-swap fails, and returns the value that the key has by then.
        self._view = _NO_KEYS
        if (item := next((each for each in items if each.key == self._key), None)) is not None:
            tickets = _decode_tickets(each for each in items if each.key.startswith(self._tickets_prefix))
            self._view = _View(self._decode(item.value), item.mod_revision, item.lease, tickets)
        return result.succeeded

    def _decode(self, value: bytes) -> TokenBucket:
        settings = self._settings
        try:
            bucket = TokenBucket.decode(value)
            if settings.allow_change or (math.isclose(bucket.rate, settings.rate) and bucket.burst == settings.burst):
                return bucket
            problem = f"other processes use {bucket.rate:g} tokens per second with a burst of {bucket.burst}"
            hint = ", or pass allow_change=True to use this process's limit"
        except ValueError:
            problem = "the stored value is not a token bucket"
            hint = ""
        raise ConfigError("rate", f"{problem}; use another name, or delete {quoted(self._key)}{hint}")

    def _keep_at_least(self, keep_s: float) -> None:
        if keep_s > self._keep_s:
            self._keep_s = keep_s
            self._leases = RetentionLeases(self._client, keep_s if keep_s < KEEP_MAX_S else None)

    async def _set_clock_by_lease(self, expires: float) -> None:
        """Advance this process's time to a lower bound of the time on the last writer's clock.

        The bound is `expires` minus the remaining TTL of the bucket's lease. It is safe because a lease never counts
        down too fast.
        """
        with contextlib.suppress(LeaseNotFound, InvalidRequest):
            remaining_s = (
                await self._client.lease_info(self._view.lease, timeout=self._settings.timeout_s)
            ).remaining_s
            # Round the remaining time up, because etcd rounds it down to whole seconds.
            remaining_s += 1.0 if remaining_s.is_integer() else 0.001
            self._clock_offset_s = max(self._clock_offset_s, expires - remaining_s - clock.now())


def _decode_tickets(items: Iterable[KeyValue]) -> dict[bytes, Ticket]:
    """Return the tickets by key, oldest first. A value that is no ticket is left out, so that it stops no process."""
    tickets = {}
    for item in sorted(items, key=lambda item: item.mod_revision):
        with contextlib.suppress(ValueError):
            tickets[item.key] = Ticket.decode(item.value)
    return tickets
