"""The state of a rate limit, as it is stored in one key. Pure: no I/O and no clock.

A busy process takes tokens in advance, as a *batch*. A batch takes up room in the bucket until its process reports what
is left of it, or until it expires. So the tokens in the bucket and in all processes are never more than `burst`, and
any `t` seconds see at most `burst + rate * t` of them spent, however many processes there are.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field


@dataclass
class TokenBucket:
    """A token bucket whose tokens may be lent out."""

    rate: float  # tokens a second
    burst: int
    tokens: float
    time: float  # up to which `tokens` was refilled
    batches: dict[str, tuple[int, float]] = field(default_factory=dict)  # by process: its size, and when it expires

    @classmethod
    def decode(cls, value: bytes) -> TokenBucket:
        """Raises ValueError unless `value` is what `encode` returns."""
        try:
            found = json.loads(value)
            batches = {holder: (int(size), float(end)) for holder, (size, end) in found["batches"].items()}
            return cls(float(found["rate"]), int(found["burst"]), float(found["tokens"]), float(found["time"]), batches)
        except (KeyError, TypeError, AttributeError, OverflowError) as error:
            raise ValueError(repr(error)) from None

    def encode(self) -> str:
        """The value of the key."""
        return json.dumps(vars(self), separators=(",", ":"))

    def advance(self, now: float) -> None:
        """Refill the bucket up to `now`."""
        for end, holder in sorted((end, holder) for holder, (_, end) in self.batches.items() if end <= now):
            self._refill(end)
            del self.batches[holder]
        self._refill(now)

    def _refill(self, until: float) -> None:
        if until > self.time:
            room = self.burst - sum(size for size, _ in self.batches.values())
            self.tokens = min(room, self.tokens + (until - self.time) * self.rate)
            self.time = until

    def take(self, cost: int) -> bool:
        """Spend tokens now, if there are enough."""
        if cost > self.tokens:
            return False
        self.tokens -= cost
        return True

    def lend(self, holder: str, wanted: int, seconds: float) -> int:
        """Give a batch to a process that has none, to be spent within `seconds`. Returns its size."""
        size = min(wanted, int(self.tokens))
        if size:
            self.tokens -= size
            self.batches[holder] = (size, self.time + seconds)
        return size

    def settle(self, holder: str, unused: int) -> None:
        """End the batch of a process, and take back what it has not spent."""
        size, _ = self.batches.pop(holder, (0, 0.0))
        self.tokens += min(size, unused)
