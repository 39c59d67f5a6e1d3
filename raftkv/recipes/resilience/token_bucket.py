"""`TokenBucket`: the state of a rate limit, as stored in one key. This module does no I/O and reads no clock.

A process that needs many tokens borrows a *batch* of them in advance, and is then the batch's *holder*. The batch
counts against the bucket's capacity, `burst`, until the holder returns the unused tokens or the batch expires.

The bucket and its batches never hold more than `burst` tokens in total. So in any `t` seconds, all processes together
spend at most `burst + rate * t` tokens.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field


@dataclass
class TokenBucket:
    """A token bucket whose tokens may be lent out."""

    rate: float  # tokens per second
    burst: int  # the capacity, in tokens
    tokens: float  # the tokens available now, excluding batches
    time: float  # the Unix time of the last refill
    batches: dict[str, tuple[int, float]] = field(default_factory=dict)  # holder id -> (batch size, expiry time)
    expires: float = 0.0  # the lease of the bucket's key lasts at least until this time; 0 if unknown

    @classmethod
    def decode(cls, value: bytes) -> TokenBucket:
        """Parse the output of `encode`. Raise ValueError if `value` is malformed."""
        try:
            fields = json.loads(value)
            batches = {
                holder: (int(size), float(expires_at)) for holder, (size, expires_at) in fields["batches"].items()
            }
            rate, tokens, time = float(fields["rate"]), float(fields["tokens"]), float(fields["time"])
            return cls(rate, int(fields["burst"]), tokens, time, batches, float(fields.get("expires", 0)))
        except (KeyError, TypeError, AttributeError, OverflowError) as error:
            raise ValueError(repr(error)) from None

    def encode(self) -> str:
        """Serialize the bucket as JSON."""
        return json.dumps(vars(self), separators=(",", ":"))

    def advance(self, now: float) -> None:
        """Refill the bucket up to the time `now`, and drop the expired batches.

        A batch takes up capacity until its expiry time. So the refill proceeds in steps, from one expiry to the next.
        """
        for expires_at, holder in sorted(
            (expires_at, holder) for holder, (_, expires_at) in self.batches.items() if expires_at <= now
        ):
            self._refill(expires_at)
            del self.batches[holder]
        self._refill(now)

    def _refill(self, until: float) -> None:
        if until > self.time:
            capacity = self.burst - sum(size for size, _ in self.batches.values())
            self.tokens = min(capacity, self.tokens + (until - self.time) * self.rate)
            self.time = until

    def take(self, cost: int) -> bool:
        """Spend `cost` tokens if they are available, and return whether they were spent."""
        if cost > self.tokens:
            return False
        self.tokens -= cost
        return True

    def lend(self, holder: str, requested_tokens: int, seconds: float) -> int:
        """Lend a batch for `seconds`, and return its size. `holder` must not have a batch already."""
        size = min(requested_tokens, int(self.tokens))
        if size:
            self.tokens -= size
            self.batches[holder] = (size, self.time + seconds)
        return size

    def close_batch(self, holder: str, unused_tokens: int) -> None:
        """Close the batch of `holder`, and return its unused tokens to the bucket."""
        size, _ = self.batches.pop(holder, (0, 0.0))
        self.tokens += min(size, unused_tokens)
