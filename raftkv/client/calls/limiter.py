"""Limits how many calls of a pipeline run at once, and ends those whose deadline has passed.

A *pipeline* sends the calls of one client over one stream (see `pipeline`).

    enter: take a free place, or wait for one in turn --> the call runs --> leave: pass the place on

One timer serves all calls. It is set to the earliest deadline known at the time. Nearly all calls end long before their
deadline, so a timer for each would nearly always be created in vain.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raftkv.client.calls.faults import Fault
from raftkv.client.calls.retry import Retry
from raftkv.client.calls.session import ServerSession
from raftkv.client.calls.tracing import traceparent
from raftkv.client.errors import DeadlineExceeded
from raftkv.client.methods import RANGE, Method


class PendingCall:
    """One mutation or read whose caller waits for the answer."""

    __slots__ = (
        "attempts", "deadline", "fault", "future", "id", "is_read", "method", "payload", "perhaps_done", "retry",
        "sent", "seq", "session", "traceparent", "unanswered", "waits",
    )  # fmt: skip

    def __init__(
        self,
        method: Method[Any, Any],
        payload: bytes,
        deadline: float | None,
        retry: Retry,
        future: asyncio.Future[bytes],
    ) -> None:
        self.method = method
        self.is_read = method is RANGE  # reads need no session: they may be repeated without harm
        self.payload = payload  # the serialized request
        self.deadline = deadline  # in `loop.time()`; None: no deadline
        self.retry = retry
        self.future = future
        self.traceparent = traceparent.get()  # of the caller's task; another task sends the call
        self.id = 0  # of the request that carries the last attempt
        self.session: ServerSession | None = None  # None: a read, or a mutation without a number yet
        self.seq = 0  # the mutation's number in `session`
        self.sent = False  # over the present stream, and not answered yet
        self.perhaps_done = False  # an earlier attempt of this mutation was sent and may have been carried out
        self.attempts = 0
        self.unanswered = 0  # attempts whose stream ended before the answer
        self.waits = 0  # pauses between attempts so far
        self.fault: Fault | None = None  # why the last attempt failed

    @property
    def is_last_attempt(self) -> bool:
        """Whether the present attempt is the last that the caller allows."""
        return self.retry.attempts_max is not None and self.attempts >= self.retry.attempts_max


class CallLimiter:
    """The places and deadlines of one pipeline's calls."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, calls_max: int, on_deadline: Callable[[PendingCall], None]
    ) -> None:
        """
        Args:
            calls_max: how many calls may run at once.
            on_deadline: called once for each call whose deadline has passed.
        """
        self._loop: Final = loop
        self._on_deadline: Final = on_deadline
        self._free_places = calls_max  # 0 while calls are queued
        self._queue: deque[asyncio.Future[None]] = deque()  # calls that wait for a free place
        self._with_deadline: set[PendingCall] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")  # <= every deadline in `_with_deadline`

    async def enter(self, call: PendingCall) -> None:
        """Begin a call, after waiting for a free place if necessary; `leave` must follow.

        Raises:
            DeadlineExceeded: no place became free before the call's deadline. `leave` must not follow.
        """
        if self._free_places:
            self._free_places -= 1
        else:
            await self._wait_for_place(call.deadline)
        deadline = call.deadline
        if deadline is not None:
            self._with_deadline.add(call)
            if deadline < self._timer_at:
                self._set_timer(deadline)

    def leave(self, call: PendingCall) -> None:
        """End a call."""
        self._with_deadline.discard(call)
        self._release_place()

    def _release_place(self) -> None:
        while self._queue:
            next_in_turn = self._queue.popleft()
            if not next_in_turn.done():
                next_in_turn.set_result(None)  # passes the place on directly, so that no other call can take it
                return
        self._free_places += 1

    async def _wait_for_place(self, deadline: float | None) -> None:
        turn = self._loop.create_future()
        self._queue.append(turn)
        try:
            async with asyncio.timeout_at(deadline):
                await turn
        except BaseException as error:
            if turn.done() and not turn.cancelled():
                self._release_place()  # the place became free just as this call stopped waiting
            turn.cancel()
            if isinstance(error, TimeoutError):
                raise DeadlineExceeded("too many calls of this client are under way", code="CLIENT_BUSY") from None
            raise

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, float("inf")
        now = self._loop.time()
        next_deadline = float("inf")
        for call in tuple(self._with_deadline):
            assert call.deadline is not None, "only calls with a deadline are in this set"
            if call.deadline <= now:
                self._with_deadline.discard(call)
                self._on_deadline(call)
            else:
                next_deadline = min(next_deadline, call.deadline)
        if self._with_deadline:
            self._set_timer(next_deadline)
