"""Limits on something that all callers share, which no single caller can use up."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from typing import Final

RESERVE_FRACTION: Final = 4
"""A pool has a reserve of a quarter of its limit."""
SMALL_FRACTION: Final = 100
"""The reserve is for callers who hold less than a hundredth of the limit."""


class Shares:
    """Counts what each caller holds of a pool. Any caller may fill the pool to its limit, but not its reserve."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.total = 0
        self.held: Counter[Hashable] = Counter()

    def allows(self, holder: Hashable, amount: int = 1) -> bool:
        """Return whether `holder` may take `amount` more."""
        return allows(self.limit, self.total + amount, self.held[holder] + amount)

    def add(self, holder: Hashable, amount: int = 1) -> None:
        """Count `amount` for `holder`. A negative amount gives it back."""
        self.total += amount
        self.held[holder] += amount
        if not self.held[holder]:
            del self.held[holder]


def allows(limit: int, total: int, held: int) -> bool:
    """Return whether a pool may reach `total`, if the caller would then have `held` of it."""
    return total <= limit or (total <= limit + limit // RESERVE_FRACTION and held <= limit // SMALL_FRACTION)
