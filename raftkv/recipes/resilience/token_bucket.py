"""The arithmetic of a rate limit: `TokenBucket`, and the `Ticket` with which a process asks it for tokens.

Nothing here does I/O or reads a clock. Times are Unix times, on the clock that the bucket's writers have agreed on.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

# Lent tokens are out of the other processes' reach, so all batches together get at most this share of the capacity.
LENT_FRACTION_MAX: Final = 0.5
# An empty batch is only a receipt. It takes up no capacity, so it can wait longer for a process that has stalled.
RECEIPT_TTL_S: Final = 5.0


class Ticket(NamedTuple):
    """What one process wants from the bucket. Any process with the same limit can carry it out."""

    # The batch that answers the ticket has this ID too.
    id: str
    rate: float
    burst: int
    # After this time, no caller waits for the answer.
    expires: float
    # The tokens for the waiting calls, which get all of them or none.
    cost: int
    # The size and the lifetime of the batch that the process would like to borrow.
    batch_tokens: int
    batch_ttl_s: float
    # The process's previous batch, and how many of its tokens were not spent.
    closed_batch: str
    unused_tokens: int

    @classmethod
    def decode(cls, value: bytes) -> Ticket:
        """Parse the output of `encode`. Raise ValueError if `value` is malformed."""
        try:
            id, rate, burst, expires, cost, tokens, ttl_s, closed, unused = json.loads(value)
            cost, tokens, unused = (max(0, int(count)) for count in (cost, tokens, unused))
            return cls(
                str(id), float(rate), int(burst), float(expires), cost, tokens, float(ttl_s), str(closed), unused
            )
        except (TypeError, OverflowError) as error:
            raise ValueError(repr(error)) from None

    def encode(self) -> str:
        """Serialize the ticket as JSON."""
        return json.dumps(self, separators=(",", ":"))


@dataclass
class TokenBucket:
    """The state of a rate limit, as stored in one key. It does no I/O and reads no clock.

    A process that needs many tokens borrows a *batch* of them in advance, and is then the batch's *holder*. The batch
    counts against the bucket's capacity, `burst`, until the holder returns the unused tokens or the batch expires.

    The bucket and its batches never hold more than `burst` tokens in total. So in any `t` seconds, all processes
    together spend at most `burst + rate * t` tokens.
    """

    rate: float  # tokens per second
    burst: int  # the capacity, in tokens
    # The tokens that are available now, excluding those that processes have borrowed.
    tokens: float
    # The Unix time of the last refill.
    time: float
    # The size and the expiry time of each batch of borrowed tokens, by the borrower's ID.
    batches: dict[str, tuple[int, float]] = field(default_factory=dict)
    # The lease of the bucket's key lasts at least until this time. The value is 0 if the time is unknown.
    expires: float = 0.0
    # The seconds for which the key must be kept after a write. If processes use different limits, this covers the
    # longest time that any of them needs to fill the bucket.
    keep: float = 0.0

    @classmethod
    def decode(cls, value: bytes) -> TokenBucket:
        """Parse the output of `encode`. Raise ValueError if `value` is malformed."""
        try:
            fields = json.loads(value)
            batches = {
                holder: (int(size), float(expires_at)) for holder, (size, expires_at) in fields["batches"].items()
            }
            rate = float(fields["rate"])
            tokens = float(fields["tokens"])
            time = float(fields["time"])
            expires = float(fields.get("expires", 0))
            keep = float(fields.get("keep", 0))
            return cls(rate, int(fields["burst"]), tokens, time, batches, expires, keep)
        except (KeyError, TypeError, AttributeError, OverflowError) as error:
            raise ValueError(repr(error)) from None

    def encode(self) -> str:
        """Serialize the bucket as JSON."""
        return json.dumps(vars(self), separators=(",", ":"))

    def advance(self, now: float) -> None:
        """Refill the bucket up to the time `now`, and drop the expired batches.

        A batch of lent tokens takes up capacity until it expires, so the refill proceeds in steps, from one expiry to
        the next.
        """
        for expires_at, holder in sorted(
            (expires_at, holder) for holder, (_, expires_at) in self.batches.items() if expires_at <= now
        ):
            self._refill(expires_at)
            del self.batches[holder]
        self._refill(now)

    def _refill(self, until: float) -> None:
        # A process with a larger `burst` may have stored or borrowed more tokens than fit into this process's `burst`.
        # In that situation, older versions of raftkv store negative token counts. Treat those counts as 0.
        capacity = max(0, self.burst - self.lent_tokens)
        self.tokens = min(capacity, max(0, self.tokens) + max(0, until - self.time) * self.rate)
        self.time = max(self.time, until)

    def take(self, cost: int) -> bool:
        """Spend `cost` tokens if they are available, and return whether they were spent."""
        if cost > self.tokens:
            return False
        self.tokens -= cost
        return True

    def lend(self, holder: str, requested_tokens: int, seconds: float) -> int:
        """Lend a batch for `seconds`, and return its size. `holder` must not have borrowed any tokens yet."""
        size = min(requested_tokens, int(self.tokens))
        if size:
            self.tokens -= size
            self.batches[holder] = (size, self.time + seconds)
        return size

    def close_batch(self, holder: str, unused_tokens: int) -> None:
        """Close the batch of `holder`, and return its unused tokens to the bucket."""
        size, _ = self.batches.pop(holder, (0, 0.0))
        self.tokens += min(size, unused_tokens)

    @property
    def lent_tokens(self) -> int:
        """The tokens in all batches, whether their holders have spent them or not."""
        return sum(max(0, size) for size, _ in self.batches.values())

    def pay(self, tickets: list[Ticket]) -> list[Ticket]:
        """Close the tickets' previous batches, and spend their costs in order. Return the tickets that were paid.

        Each paid ticket gets an empty batch, which tells its process that the waiting calls are allowed.
        """
        for ticket in tickets:
            self.close_batch(ticket.closed_batch, ticket.unused_tokens)
        paid = [ticket for ticket in tickets if ticket.cost and ticket.expires > self.time and self.take(ticket.cost)]
        self.batches.update({ticket.id: (0, self.time + RECEIPT_TTL_S) for ticket in paid})
        return paid

    def without_receipts(self) -> TokenBucket:
        """Return a copy that has no empty batches."""
        return replace(self, batches={holder: batch for holder, batch in self.batches.items() if batch[0]})

    def lend_to(self, tickets: Iterable[Ticket]) -> None:
        """Lend the batches that the tickets ask for, in order, as far as `LENT_FRACTION_MAX` permits."""
        room = max(0, int(self.burst * LENT_FRACTION_MAX) - self.lent_tokens)
        for ticket in tickets:
            room -= self.lend(ticket.id, min(ticket.batch_tokens, room), ticket.batch_ttl_s)
