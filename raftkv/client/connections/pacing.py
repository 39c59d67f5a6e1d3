"""What keeps a client from adding load to a slow cluster. Whatever one client does then, all the others do too."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv.client.connections.node import Node
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MAX_S, AdaptiveTimeout
from raftkv.common.randomness import RANDOM

SAVINGS_S: Final = 6.0  # the budget holds at most what it gains in this time


class Budget:
    """A token bucket for all that no caller has asked for: probes, searches for the leader, member lists and dials."""

    def __init__(self, per_s: Callable[[], float]) -> None:
        self._per_s = per_s
        self._full_at = 0.0

    def refill(self) -> None:
        """Make the bucket full."""
        self._full_at = 0.0

    async def spend(self, *, is_vital: bool = False) -> None:
        """Wait for a token. The last third is reserved for vital work, on which a lease may depend."""
        clock = asyncio.get_running_loop().time
        cost_s = 1 / self._per_s()
        while True:
            debt_s = min(max(0.0, self._full_at - clock()), SAVINGS_S)  # a user's test may have moved the clock
            missing_s = debt_s + cost_s - SAVINGS_S * (1 if is_vital else 2 / 3)
            self._full_at = clock() + debt_s + cost_s * (missing_s <= 0)
            if missing_s <= 0:
                return
            await asyncio.sleep(missing_s + cost_s * RANDOM.random())


class Lateness:
    """Notices when a response takes longer than the adaptive `timeout`. A steadily slow cluster is never late."""

    def __init__(self, on_late: Callable[[float], bool]) -> None:
        """`on_late` gets the time waited. While it returns True, it is called again whenever that time has doubled."""
        self.timeout: Final = AdaptiveTimeout()
        self.is_late = False
        self._on_late = on_late
        self._loop = asyncio.get_running_loop()
        self._node: Node | None = None  # from which a response is awaited
        self._since = 0.0
        self._is_round_trip = False  # the wait began with a request
        self._timer: asyncio.TimerHandle | None = None

    @property
    def waited_s(self) -> float:
        """How long a response has been awaited."""
        return 0.0 if self._node is None else self._loop.time() - self._since

    def asked(self, node: Node, term: int) -> None:
        """A request was sent."""
        self.timeout.on_term(term)
        if self._node is None:
            self._since = self._loop.time()
            self._node = node
            self._is_round_trip = True
            if self._timer is None:  # one timer serves many quick requests
                self._timer = self._loop.call_later(self.timeout.seconds, self._check)

    def answered(self, *, awaits_more: bool, in_vain: bool = False) -> None:
        """A response has arrived, or the wait has ended `in_vain`."""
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
