"""Limits the use of a resource that all callers share, so that no single caller can lock out the others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from typing import Final

RESERVE_FRACTION: Final = 4
"""Beyond its limit, a pool has a reserve for callers that hold little. The reserve is the limit divided by this."""
SMALL_FRACTION: Final = 100
"""A caller may take from a pool's reserve only if its own total stays within the pool's limit divided by this."""


class Shares:
    """Counts how much of a limited resource each caller holds.

    Any caller may take more until the total reaches `limit`. A reserve beyond `limit` is only for callers that hold
    little.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.total = 0
        self.held: Counter[Hashable] = Counter()

    def allows(self, holder: Hashable, amount: int = 1) -> bool:
        """Return whether `holder` may take `amount` more from the pool."""
        return allows(self.limit, self.total + amount, self.held[holder] + amount)

    def add(self, holder: Hashable, amount: int = 1) -> None:
        """Add `amount` to what `holder` holds. A negative amount returns resources to the pool."""
        self.total += amount
        self.held[holder] += amount
        if not self.held[holder]:
            del self.held[holder]


def allows(limit: int, total: int, held: int) -> bool:
    """Return whether a caller may take more from a pool with this `limit`.

    `total` is the amount that all callers together would then hold, and `held` is this caller's part of it.
    """
    return total <= limit or (total <= limit + limit // RESERVE_FRACTION and held <= limit // SMALL_FRACTION)
