"""Token buckets: one for each user, address or other key, all with the same rate."""

from __future__ import annotations

from collections.abc import Hashable

from raftkv.server.tasks import Clock

_SWEEP_SIZE_MIN = 1024
"""A *sweep* forgets all full buckets. No sweep runs below this number of buckets."""


class TokenBuckets:
    """A set of token buckets, one for each key, that all have the same size and refill rate.

    A bucket's token count may go negative. A caller can therefore take the tokens after doing the work, or take more
    than `burst` tokens at once.
    """

    def __init__(self, tokens_per_s: float, burst: float, clock: Clock) -> None:
        """
        Args:
            tokens_per_s: how many tokens each bucket gains per second; 0 means no limit.
            burst: how many tokens a full bucket holds.
        """
        self._seconds_per_token = 1 / tokens_per_s if tokens_per_s else 0.0
        self._burst = max(1.0, burst)
        self._clock = clock
        # A bucket is stored as the time when it is full again, which implies its token count.
        # A full bucket needs no entry.
        self._full_at: dict[Hashable, float] = {}
        # When `_full_at` reaches this size, the entries of the buckets that are full again are removed.
        self._sweep_size = _SWEEP_SIZE_MIN

    def __len__(self) -> int:
        return len(self._full_at)

    def wait_s(self, key: Hashable, tokens: float = 1) -> float:
        """Return the seconds until the bucket holds `tokens` tokens, or 0 if it holds them now."""
        full_at = self._full_at.get(key)
        if full_at is None:
            return 0.0
        return max(0.0, full_at - (self._burst - tokens) * self._seconds_per_token - self._clock())

    def take(self, key: Hashable, tokens: float = 1) -> None:
        """Take tokens, even if the bucket has too few. A negative number refunds tokens."""
        if not self._seconds_per_token:
            return
        now = self._clock()
        self._full_at[key] = max(now, self._full_at.get(key, now)) + tokens * self._seconds_per_token
        if len(self._full_at) >= self._sweep_size:
            self._full_at = {bucket: full_at for bucket, full_at in self._full_at.items() if full_at > now}
            self._sweep_size = max(_SWEEP_SIZE_MIN, 2 * len(self._full_at))
