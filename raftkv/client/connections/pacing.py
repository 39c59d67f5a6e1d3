"""Keeps a client from adding load to a slow cluster, with a rate limit and an adaptive timeout.

This matters because all clients react to a slow cluster in the same way, and at the same time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv.client.connections.node import Node
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MAX_S, AdaptiveTimeout
from raftkv.common.randomness import RANDOM

# A `TokenBucket` holds at most the tokens that it gains in this time.
SAVINGS_S: Final = 6.0


class TokenBucket:
    """A token bucket that limits the client's background requests: probes, leader searches, member lists and dials."""

    def __init__(self, per_s: Callable[[], float]) -> None:
        self._per_s = per_s
        self._full_at = 0.0

    def refill(self) -> None:
        """Make the bucket full."""
        self._full_at = 0.0

    async def spend(self, *, is_vital: bool = False) -> None:
        """Wait for a token and take it.

        The last third of the bucket is reserved for requests with `is_vital`, on which the survival of a lease may
        depend.
        """
        clock = asyncio.get_running_loop().time
        cost_s = 1 / self._per_s()
        while True:
            # `debt_s` is the time until the token bucket is full again. It is capped, because a user's test may have
            # set the clock back.
            debt_s = min(max(0.0, self._full_at - clock()), SAVINGS_S)
            missing_s = debt_s + cost_s - SAVINGS_S * (1 if is_vital else 2 / 3)
            self._full_at = clock() + debt_s + cost_s * (missing_s <= 0)
            if missing_s <= 0:
                return
            await asyncio.sleep(missing_s + cost_s * RANDOM.random())


class Lateness:
    """Detects a response that takes longer than the adaptive `timeout`.

    The timeout grows with the recent response times, so the responses of a steadily slow cluster do not count as late.
    """

    def __init__(self, on_late: Callable[[float], bool]) -> None:
        """`on_late` is called with the seconds waited so far when a response is late.

        As long as it returns True, it is called again whenever that time has doubled, and at least every
        `ADAPTIVE_TIMEOUT_MAX_S`.
        """
        self.timeout: Final = AdaptiveTimeout()
        self.is_late = False
        self._on_late = on_late
        self._loop = asyncio.get_running_loop()
        # The node from which a response is awaited, or None if no response is awaited.
        self._node: Node | None = None
        self._since = 0.0
        # True if the current wait began when a request was sent, so that its length measures a whole round trip.
        self._is_round_trip = False
        self._timer: asyncio.TimerHandle | None = None

    @property
    def waited_s(self) -> float:
        """The seconds for which the client has been waiting for the next response, or 0.0 if it awaits none."""
        return 0.0 if self._node is None else self._loop.time() - self._since

    def asked(self, node: Node, term: int) -> None:
        """Record that a request was sent to `node`, and start timing the wait unless a response is awaited already."""
        self.timeout.on_term(term)
        if self._node is None:
            self._since = self._loop.time()
            self._node = node
            self._is_round_trip = True
            # A running timer is reused, so that quick requests do not each need a new timer.
            if self._timer is None:
                self._timer = self._loop.call_later(self.timeout.seconds, self._check)

    def answered(self, *, awaits_more: bool, in_vain: bool = False) -> None:
        """Record that the wait for a response has ended.

        Args:
            awaits_more: other requests are still in flight, so the next wait begins now.
            in_vain: the wait ended without a response, so the timeout does not adapt to its length.
        """
        node = self._node
        now = self._loop.time()
        if node is None:
            return
        took_s = now - self._since
        if not in_vain:
            self.timeout.learn(took_s, now)
            if took_s < node.round_trip_s and self._is_round_trip:
                node.round_trip_s = took_s
        self._node = node if awaits_more else None
        self._since = now
        self._is_round_trip = False
        if self.is_late and self._timer is not None:
            self._timer.cancel()
            self._check()

    def _check(self) -> None:
        self._timer = None
        self.is_late = False
        if self._node is not None:
            waited_s = self.waited_s
            left_s = self.timeout.seconds + self._node.round_trip_s - waited_s
            self.is_late = left_s < 0.001
            if self.is_late and not self._on_late(waited_s):
                self._node = None
                self.is_late = False
            else:
                self._timer = self._loop.call_later(
                    min(waited_s if self.is_late else left_s, ADAPTIVE_TIMEOUT_MAX_S), self._check
                )
