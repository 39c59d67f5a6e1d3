"""Repeats calls that may be stuck at a frozen node behind a proxy.

The `Watchdog` judges a whole connection. But a proxy that balances each call, such as nginx, spreads the calls of one
connection over the nodes. The proxy or a healthy node then answers the watchdog's probes, so each call must be judged
by itself.

On a slow link, a response may merely be stuck behind other data. So a call is given up only after a later health check
on the same connection, an *echo*, has been answered.

Other calls, such as writes, leave a frozen node only if the watchdog finds their connection silent and replaces it.
The answers to our probes would break that silence, so probes are rare while the connection has a late call.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raftkv.client.connections.endpoint import Cancellable, Endpoint
from raftkv.client.connections.health import LIVENESS
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.timing import ADAPTIVE_TIMEOUT_MAX_S, QUESTION_TIMEOUT_S, SILENCE_S
from raftkv.common.backoff import Backoff
from raftkv.rpc.channel import StreamCall
from raftkv.rpc.grpc_library import rpc_errors

T = TypeVar("T")
READ_COPIES_MAX: Final = 5
# All copies of a read start within the default timeout of the first one.
READ_COPY_INTERVAL_S: Final = 1.0
CHECK_INTERVAL_S: Final = 1.0
CHECKS_PER_S_MAX: Final = 100  # for one endpoint
RARE_PROBE_INTERVAL_S: Final = 10.0
# A call that stays late is reported to the watchdog again within this time.
LATE_REPORT_S: Final = ADAPTIVE_TIMEOUT_MAX_S + SILENCE_S
# A healthy node leaves some calls unanswered too, so the timeout grows each time that a call is opened again.
SILENCE_TIMEOUT: Final = Backoff(2.0, 15.0)


class SilenceTimer:
    """Cancels `call` after it has owed a response for `timeout_s`. It does nothing at a member's own address.

    Args:
        probe: called after each silent interval. It may ask the node for a response, and returns whether one is owed.

    Attributes:
        has_expired: whether this timer has cancelled the call.
    """

    def __init__(
        self,
        pool: Pool,
        endpoint: Endpoint,
        call: Cancellable,
        timeout_s: float,
        probe: Callable[[], bool] = lambda: True,
    ) -> None:
        self.has_expired = False
        self._timeout_s = timeout_s
        self._pool = pool
        self._endpoint = endpoint
        self._call = call
        self._probe = probe
        self._response_count = 0
        # The intervals are added up instead of reading a clock, so that a pause of this process counts only once.
        self._owed_s = 0.0
        self._owed_since = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        if not pool.members.is_own_address(endpoint):
            self._schedule()

    def on_response(self, timeout_s: float) -> None:
        """Note that the call has got a response, and how long the next one may be owed."""
        self._timeout_s = timeout_s
        self._response_count += 1

    def stop(self) -> None:
        """Stop judging the call."""
        if self._timer is not None:
            self._timer.cancel()

    def _arrivals(self) -> tuple[int, int]:
        """Return a value that changes when anything arrives. grpc.aio does not show the parts of a large response."""
        return self._response_count, self._call.partial_bytes if isinstance(self._call, StreamCall) else 0

    def _interval_s(self) -> float:
        return max(CHECK_INTERVAL_S, len(self._endpoint.open_streams) / CHECKS_PER_S_MAX)

    def _schedule(self) -> None:
        delay_s = self._interval_s() + self._endpoint.round_trip_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check, self._arrivals())

    def _check(self, earlier_arrivals: tuple[int, int]) -> None:
        # The first member list may have arrived since the call began.
        if self._pool.members.is_own_address(self._endpoint):
            return
        if self._arrivals() != earlier_arrivals or self._must_keep_quiet() or not self._probe():
            self._owed_s = 0.0
        elif self._owed_s >= self._timeout_s and self._endpoint.echoed_at > self._owed_since:
            self.has_expired = True
            self._call.cancel()
            return
        else:
            self._count_silent_interval()
        self._schedule()

    def _must_keep_quiet(self) -> bool:
        """Return whether the next probe has to wait, so that the watchdog can judge the connection of a late call."""
        now = self._endpoint.clock()
        has_late_call = now < self._endpoint.late_at + LATE_REPORT_S
        return has_late_call and not self._owed_s and now < self._owed_since + RARE_PROBE_INTERVAL_S

    def _count_silent_interval(self) -> None:
        now = self._endpoint.clock()
        if not self._owed_s:
            self._owed_since = now
        self._owed_s += self._interval_s()
        # The calls of an endpoint share the echoes, which are repeated because they may reach the frozen node too.
        if self._owed_s >= self._timeout_s and now >= self._endpoint.echo_sent_at + CHECK_INTERVAL_S:
            self._endpoint.echo_sent_at = now
            self._pool.tasks.spawn(self._send_echo, "echo")

    async def _send_echo(self) -> None:
        sent_at = self._endpoint.clock()
        try:
            await self._endpoint.health_check(LIVENESS, timeout=QUESTION_TIMEOUT_S)
        except rpc_errors() as error:
            if error.code().name == "DEADLINE_EXCEEDED":
                return
        self._endpoint.echoed_at = max(self._endpoint.echoed_at, sent_at)


async def hedged(pool: Pool, read: Callable[[], Awaitable[T]]) -> T:
    """Await a small read. Behind a proxy, start further copies while none has ended, and use the first outcome."""
    if all(map(pool.members.is_own_address, pool.endpoints)):
        return await read()
    copies: list[asyncio.Future[T]] = []
    try:
        while not (ended := [each for each in copies if each.done()]):
            copies.append(asyncio.ensure_future(read()))
            timeout_s = READ_COPY_INTERVAL_S if len(copies) < READ_COPIES_MAX else None
            await asyncio.wait(copies, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        return ended[0].result()
    finally:
        for each in copies:
            each.cancel()
            # asyncio would log an error that nobody has retrieved.
            each.add_done_callback(lambda copy: copy.cancelled() or copy.exception())
