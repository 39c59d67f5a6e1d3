"""Capped exponential backoff for retries."""

from __future__ import annotations

from typing import NamedTuple

from raftkv.common.randomness import RANDOM


class Backoff(NamedTuple):
    """Pauses that begin at `first_s`, and grow by `factor` up to `max_s`."""

    first_s: float
    max_s: float
    factor: float = 2.0
    jitter: float = 0.0
    """The fraction of a pause that is random, so that callers that failed together do not retry together."""

    def pause_s(self, earlier: int, chance: float | None = None) -> float:
        """Return the length of the next pause, given that `earlier` pauses have preceded it.

        `chance` is the random number in [0, 1) for the jitter. If it is None, this method draws one.
        """
        # Without a limit on the exponent, the power would overflow in a long outage.
        bound_s = min(self.max_s, self.first_s * self.factor ** min(earlier, 64))
        if not self.jitter:
            return bound_s
        return bound_s * (1 - self.jitter + self.jitter * (RANDOM.random() if chance is None else chance))
