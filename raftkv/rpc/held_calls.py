"""Limits how many new gRPC calls a server starts per event-loop iteration, by holding back their HTTP/2 frames.

Most of a call's cost lies in starting it. A server that started ten thousand calls at once would stall long
enough to cause a Raft election. Holding back a frame costs almost nothing. Pings are not held, and neither are the
messages of running calls, such as lease keepalives. Connections are served round-robin.

Header blocks must reach the h2 library in their original order, because each block may change the HPACK table. So calls
start in order. Only a header block that opens a call and fits into one frame can be held. Before the connection
processes any other block, such as request trailers, it releases all its held calls.

An `IterationBudget` counts the work that may still start in this iteration, in abstract *units*. If more units are
spent than the budget has, the excess is deducted in later iterations.

Some methods have an *overload check*. It rejects a call on arrival if the node has too many requests in flight.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

from raftkv.rpc.budget import IterationBudget
from raftkv.rpc.trailers import LIMIT_TRAILER

UNITS_PER_ITERATION: Final = 960
"""The budget for starting new calls in one event-loop iteration, in abstract units.

Each new call costs one unit. A call that the overload check rejects costs nothing extra, unless rejections are very
frequent (see `REJECTION_PENALTY`).
"""
CHECKED_CALL_UNITS: Final = 2
"""The extra budget units that a call costs if it has passed the overload check.

The check rejects nothing until the node has reached its limit on requests in flight. With a high cost, the calls of a
burst would start slowly, so the excess calls would wait a long time only to be rejected. A low cost is safe, because
the handlers of checked calls have their own per-iteration budget.
"""
UNCHECKED_CALL_UNITS: Final = 5
"""The extra budget units that a call costs if its method has no overload check, such as Status or Watch."""
RESERVE_PER_ITERATION: Final = 16
"""How many calls may still start after the budget is used up, on connections that have no held calls."""
CALLS_PER_BATCH: Final = 8
"""How many held calls one connection starts before the next connection is served."""
BYTES_MAX: Final = 1 << 20
"""If the data buffered for one connection's delayed calls exceeds this size, its oldest calls start at once."""

# Clients that ignore the retry delay could make an overloaded server spend most of its time on rejections. Each
# rejection therefore takes a token from a bucket. While the bucket is empty, a rejection costs the budget
# `REJECTION_PENALTY` units. The server then holds new calls longer, which is cheaper than rejecting them.
REJECTIONS_PER_S: Final = 400  # the bucket's refill rate
REJECTIONS_BURST: Final = 30_000  # the bucket's capacity
REJECTION_PENALTY: Final = 192


class CallBudgets:
    """The budgets for new calls, shared by all connections of a server."""

    def __init__(self) -> None:
        self.shared = IterationBudget(UNITS_PER_ITERATION)
        self.reserve = IterationBudget(RESERVE_PER_ITERATION)
        """An extra budget for connections without held calls, so that a quiet client does not wait behind busy ones."""
        # The monotonic time at which the token bucket for rejections will be full again.
        self._bucket_full_at = 0.0

    def count_rejection(self, trailers: Iterable[tuple[str, str]]) -> None:
        """Charge a rejection to the token bucket, if `trailers` show that an in-flight limit has rejected the call.

        The bucket runs empty if rejections are very frequent. In that case, charge `REJECTION_PENALTY` to the shared
        budget for new calls instead.
        """
        if not dict(trailers).get(LIMIT_TRAILER, "").startswith("inflight"):
            return
        now = time.monotonic()
        has_token = self._bucket_full_at - now < REJECTIONS_BURST / REJECTIONS_PER_S
        if has_token:
            self._bucket_full_at = max(self._bucket_full_at, now) + 1 / REJECTIONS_PER_S
        else:
            self.shared.overdraw(REJECTION_PENALTY)


class HeldCalls:
    """The held calls of one connection."""

    def __init__(self, budgets: CallBudgets, start_calls: Callable[[bytes], None]) -> None:
        """
        Args:
            start_calls: called with the frames of held calls when the budget allows these calls to start.
        """
        self._budgets = budgets
        self._start_calls = start_calls
        self.frames: OrderedDict[int, bytearray] = OrderedDict()
        """The held frames by stream id, oldest call first."""
        self._held_bytes = 0
        self._task: asyncio.Task[None] | None = None

    def must_wait(self) -> bool:
        """Return whether a new call must be held. If the call may start now, charge it to a budget."""
        return bool(self.frames) or not (self._budgets.shared.try_charge(1) or self._budgets.reserve.try_charge(1))

    def hold(self, stream_id: int, frame: bytes) -> bytes:
        """Hold a frame, then release the oldest calls until at most `BYTES_MAX` bytes are held.

        Return the released frames, which the caller must process immediately.
        """
        self.frames.setdefault(stream_id, bytearray()).extend(frame)
        self._held_bytes += len(frame)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._start_held_calls())
        excess_frames = []
        while self._held_bytes > BYTES_MAX:
            excess_frames.append(self.release(1))
        return b"".join(excess_frames)

    def release(self, call_count: int) -> bytes:
        """Remove the oldest `call_count` calls, and return their frames."""
        frames = b"".join([self.frames.popitem(last=False)[1] for _ in range(min(call_count, len(self.frames)))])
        self._held_bytes -= len(frames)
        return frames

    def close(self) -> None:
        """Drop all held calls."""
        self.frames.clear()
        if self._task is not None:
            self._task.cancel()

    async def _start_held_calls(self) -> None:
        while call_count := min(len(self.frames), CALLS_PER_BATCH):
            # The server charges a call's extra budget units only when the call starts. So charge an estimate of those
            # units as a deposit, and refund it after the wait. Without the deposit, the budget would wake too many
            # connections at once.
            deposit = call_count * UNCHECKED_CALL_UNITS
            await self._budgets.shared.wait(call_count + deposit)
            self._budgets.shared.refund(deposit)
            self._start_calls(self.release(call_count))
