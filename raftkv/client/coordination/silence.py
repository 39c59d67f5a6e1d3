"""`SilenceTimer` ends a long call that may be stuck at a frozen node behind a proxy.

The `Watchdog` judges a whole connection. But a proxy that balances each call, such as nginx, spreads the calls of one
connection over the nodes. The proxy or a healthy node then answers the watchdog's probes, so each call must be judged
by itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv.client.connections.endpoint import Cancellable, Endpoint
from raftkv.client.connections.members import MemberTracker
from raftkv.common.backoff import Backoff
from raftkv.rpc.channel import StreamCall

CHECK_INTERVAL_S: Final = 1.0
CHECKS_PER_S_MAX: Final = 100  # for one endpoint
# A healthy node leaves some calls unanswered too, so the patience grows each time that a call is opened again.
PATIENCE: Final = Backoff(2.0, 15.0)


class SilenceTimer:
    """Cancels `call` after it has owed a response for `patience_s`. It does nothing at a member's own address.

    Args:
        probe: called after each silent interval. It may ask the node for a response, and returns whether one is owed.

    Attributes:
        has_expired: whether this timer has cancelled the call.
    """

    def __init__(
        self,
        members: MemberTracker,
        endpoint: Endpoint,
        call: Cancellable,
        patience_s: float,
        probe: Callable[[], bool] = lambda: True,
    ) -> None:
        self.has_expired = False
        self._patience_s = patience_s
        self._members = members
        self._endpoint = endpoint
        self._call = call
        self._probe = probe
        self._response_count = 0
        # The intervals are added up instead of reading a clock, so that a pause of this process counts only once.
        self._owed_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        if not members.is_own_address(endpoint):
            self._schedule()

    def on_response(self, patience_s: float) -> None:
        """Note that the call has got a response, and how long the next one may be owed."""
        self._patience_s = patience_s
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
        if self._members.is_own_address(self._endpoint):
            return
        if self._arrivals() != earlier_arrivals or not self._probe():
            self._owed_s = 0.0
        elif self._owed_s < self._patience_s:
            self._owed_s += self._interval_s()
        else:
            self.has_expired = True
            self._call.cancel()
            return
        self._schedule()
