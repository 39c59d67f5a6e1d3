"""Repeats calls that may be stuck at a frozen node behind a proxy.

The `Watchdog` checks the health of a whole connection. But a proxy that balances each call, such as nginx, spreads the
calls of one connection over the nodes. The proxy or a healthy node then responds to the watchdog's probes, so each call
must be monitored separately.

On a slow link, a response may merely be stuck behind other data. So a call is cancelled only after a later health check
on the same connection, called an *echo*, has got a response.

Other calls, such as writes, move away from a frozen node only if the watchdog finds their connection silent and
replaces it. The responses to this module's probes would break that silence, so these probes are sent rarely while any
call on the connection is overdue.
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
# The delay before `hedged` sends another copy of a read. It is short enough that all copies start within the default
# timeout of the first copy.
READ_COPY_INTERVAL_S: Final = 1.0
CHECK_INTERVAL_S: Final = 1.0
CHECKS_PER_S_MAX: Final = 100  # per endpoint
RARE_PROBE_INTERVAL_S: Final = 10.0
# While a call remains overdue, it is reported to the watchdog at least once in this many seconds.
LATE_REPORT_S: Final = ADAPTIVE_TIMEOUT_MAX_S + SILENCE_S
# The time for which a call may stay silent before it is cancelled and sent again. It grows with each repetition,
# because even a healthy node does not respond to some calls for a long time.
SILENCE_TIMEOUT: Final = Backoff(2.0, 15.0)


class SilenceTimer:
    """Cancels `call` if an expected response has not arrived for `timeout_s`.

    The timer is needed only behind a proxy, so it does nothing if `endpoint` is a member's own address.

    Args:
        probe: called after each silent interval. It may ask the node for a response, and returns whether a response is
            expected.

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
        # The time for which a response has been outstanding. It is a sum of check intervals and not a difference of
        # clock readings, so that a long pause of this process counts as only one interval.
        self._owed_s = 0.0
        self._owed_since = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        if not pool.members.is_own_address(endpoint):
            self._schedule()

    def on_response(self, timeout_s: float) -> None:
        """Record that the call has received a response, and set the timeout for the next response."""
        self._timeout_s = timeout_s
        self._response_count += 1

    def stop(self) -> None:
        """Stop the timer, so that it no longer probes or cancels the call."""
        if self._timer is not None:
            self._timer.cancel()

    def _arrivals(self) -> tuple[int, int]:
        """Return a value that changes whenever the call receives a response or a part of one.

        Only the built-in RPC client reports the parts of a large response. grpc.aio does not.
        """
        return self._response_count, self._call.partial_bytes if isinstance(self._call, StreamCall) else 0

    def _interval_s(self) -> float:
        return max(CHECK_INTERVAL_S, len(self._endpoint.open_streams) / CHECKS_PER_S_MAX)

    def _schedule(self) -> None:
        delay_s = self._interval_s() + self._endpoint.round_trip_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check, self._arrivals())

    def _check(self, earlier_arrivals: tuple[int, int]) -> None:
        # Check again whether the endpoint is a member and not a proxy, because the client may have received its first
        # member list since the call began.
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
        """Return whether to postpone the next probe, because another call on this connection is overdue.

        The response to a probe would keep the watchdog from finding the connection silent and replacing it.
        """
        now = self._endpoint.clock()
        has_late_call = now < self._endpoint.late_at + LATE_REPORT_S
        return has_late_call and not self._owed_s and now < self._owed_since + RARE_PROBE_INTERVAL_S

    def _count_silent_interval(self) -> None:
        now = self._endpoint.clock()
        if not self._owed_s:
            self._owed_since = now
        self._owed_s += self._interval_s()
        # Send a health check (an echo) to rule out a slow link. All calls of an endpoint share these checks. They are
        # repeated, because the proxy may send a check to the frozen node too.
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
    """Return the result of `read()`, which must be a small read.

    Behind a proxy, a read may be stuck at a frozen node. So start another copy of the read at intervals until one copy
    finishes, and use that copy's result or error.
    """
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
            # Retrieve each copy's exception, because asyncio logs an exception that nobody has retrieved.
            each.add_done_callback(lambda copy: copy.cancelled() or copy.exception())
