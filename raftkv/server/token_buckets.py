"""Token buckets: one for each user, address or other key, all with the same rate."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable

_SWEEP_AT_MIN = 1024


class TokenBuckets:
    """A bucket may be overdrawn, so a cost can be taken after it is known, and may be larger than the bucket."""

    def __init__(self, per_s: float, burst: float, clock: Callable[[], float] = time.monotonic) -> None:
        """
        Args:
            per_s: how fast each bucket fills; 0 means no limit.
            burst: how many tokens a bucket holds.
        """
        self._token_s = 1 / per_s if per_s else 0.0
        self._slack_s = max(0.0, burst - 1) * self._token_s  # a bucket that is full within this time has a token
        self._clock = clock
        self._full_at: dict[Hashable, float] = {}  # a full bucket needs no entry
        self._sweep_at = _SWEEP_AT_MIN

    def __len__(self) -> int:
        return len(self._full_at)

    def wait_s(self, key: Hashable) -> float:
        """How long it takes until the bucket has a token; 0 if it has one."""
        full_at = self._full_at.get(key)
        return 0.0 if full_at is None else max(0.0, full_at - self._slack_s - self._clock())

    def take(self, key: Hashable, tokens: float = 1) -> None:
        """Take tokens, even if the bucket has too few. A negative number gives them back."""
        if not self._token_s:
            return
        now = self._clock()
        self._full_at[key] = max(now, self._full_at.get(key, now)) + tokens * self._token_s
        if len(self._full_at) >= self._sweep_at:
            self._full_at = {each: at for each, at in self._full_at.items() if at > now}
            self._sweep_at = max(_SWEEP_AT_MIN, 2 * len(self._full_at))
