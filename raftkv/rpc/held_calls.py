"""Holds back the frames of new calls while a server's budget for them is spent.

Beginning a call costs most of what serving it does. A server that began ten thousand at once, if only to refuse them,
would stand still for seconds. Holding a frame back costs next to nothing. Pings and the messages of calls under way,
such as keepalives, overtake the held frames. The connections of a server take turns.

Blocks of headers must reach h2 in their order, because each may change the table of their compression. So calls begin
in their order, and all held ones begin before any unusual block.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from raftkv.rpc.budget import Budget

CALLS_PER_ROUND: Final = 32
RESERVE_PER_ROUND: Final = 16
CALLS_PER_TURN: Final = 8
BYTES_MAX: Final = 1 << 20
"""A connection holds this much. Beyond it, its oldest calls begin without a budget."""


class CallBudgets:
    """How many calls may begin on all connections of a server together."""

    def __init__(self) -> None:
        self.shared = Budget(CALLS_PER_ROUND)
        self.reserve = Budget(RESERVE_PER_ROUND)
        """For connections that hold no call, so that a client with few calls does not queue behind those with many."""


class HeldCalls:
    """The held calls of one connection."""

    def __init__(self, budgets: CallBudgets, begin: Callable[[bytes], None]) -> None:
        """
        Args:
            begin: gets the frames of calls whose turn has come.
        """
        self._budgets = budgets
        self._begin = begin
        self.frames: OrderedDict[int, bytearray] = OrderedDict()
        """By stream id; the oldest call first."""
        self._bytes = 0
        self._task: asyncio.Task[None] | None = None

    def must_wait(self) -> bool:
        """Whether a new call must be held. If not, it is counted."""
        return bool(self.frames) or not (self._budgets.shared.take(1) or self._budgets.reserve.take(1))

    def hold(self, stream_id: int, frame: bytes) -> bytes:
        """Hold a frame. Returns the frames for which there is no room now; they must be handled at once."""
        self.frames.setdefault(stream_id, bytearray()).extend(frame)
        self._bytes += len(frame)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._take_turns())
        excess = []
        while self._bytes > BYTES_MAX:
            excess.append(self.release(1))
        return b"".join(excess)

    def release(self, calls: int) -> bytes:
        """The frames of the oldest calls, which are no longer held."""
        frames = b"".join([self.frames.popitem(last=False)[1] for _ in range(min(calls, len(self.frames)))])
        self._bytes -= len(frames)
        return frames

    def close(self) -> None:
        """Drop all held calls."""
        self.frames.clear()
        if self._task is not None:
            self._task.cancel()

    async def _take_turns(self) -> None:
        while calls := min(len(self.frames), CALLS_PER_TURN):
            await self._budgets.shared.wait(calls)
            self._begin(self.release(calls))
