"""HTTP/2 keepalive for one connection. Detects a peer that is unresponsive or that pings too often."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

from raftkv.rpc.limits import Limits

GRACE_S: Final = 0.1
"""Extra time to wait for an overdue answer to a ping. If our own process was stalled, the answer may already be in the
socket. The extra time lets the event loop read it."""
STRIKES_MAX: Final = 2
"""How many early pings are tolerated before the peer is dropped, as in gRPC. A ping is early if it follows the previous
ping by less than `Limits.ping_interval_min_s`."""


class Pings:
    """Pings a silent peer, and counts the pings that the peer sends."""

    def __init__(self, limits: Limits, ping: Callable[[], None], on_silent: Callable[[str], None]) -> None:
        """
        Args:
            limits: `keepalive_s` is the interval between checks for silence. `ping_timeout_s` limits the wait for
                the answer to a ping.
            ping: sends a ping.
            on_silent: called with the reason when the peer does not answer in time.
        """
        self.peer_was_active = False
        """Whether the peer has shown a sign of life since the last `check`. The connection sets this flag when it
        receives data, or when its full write buffer drains."""
        self._limits = limits
        self._send_ping = ping
        self._on_silent = on_silent
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._awaits_answer = False
        # This flag is true during the extra wait of `GRACE_S`.
        self._is_overdue = False
        self._peer_pinged_at = -math.inf
        # The number of DATA frames that this end had sent when the peer last pinged.
        self._frames_sent_at_last_ping = 0
        # The number of the peer's pings that have come too early.
        self._strikes = 0

    def start(self) -> None:
        """Start the keepalive timer."""
        self._timer = self._loop.call_later(self._limits.keepalive_s, self.check)

    def stop(self) -> None:
        """Stop the keepalive timer. Safe to call more than once."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def check_now(self) -> None:
        """Ping the peer now, without waiting for `keepalive_s` of silence, unless an earlier ping is unanswered."""
        if self._timer is not None and (self.peer_was_active or not self._awaits_answer):
            self._timer.cancel()
            self.peer_was_active = self._awaits_answer = False
            self.check()

    def check(self) -> None:
        """Ping the peer if it has been silent since the last check. Call `on_silent` if a ping stays unanswered."""
        limits = self._limits
        was_active, self.peer_was_active = self.peer_was_active, False
        if self._awaits_answer and not was_active:
            if self._is_overdue:
                self._on_silent(f"no answer to a ping for {limits.ping_timeout_s:g} s")
                return
            self._is_overdue = True
            self._timer = self._loop.call_later(GRACE_S, self.check)
            return
        self._is_overdue = False
        self._awaits_answer = not was_active
        if self._awaits_answer:
            self._send_ping()
        self._timer = self._loop.call_later(
            limits.ping_timeout_s if self._awaits_answer else limits.keepalive_s, self.check
        )

    def is_flood(self, data_frames_sent: int) -> bool:
        """Record a ping from the peer, and return whether the peer is pinging too often.

        Args:
            data_frames_sent: the number of data frames sent to the peer so far. Frequent pings are allowed while this
                number grows, because a peer that is receiving data may use pings to estimate the bandwidth.
        """
        now = self._loop.time()
        if data_frames_sent != self._frames_sent_at_last_ping:
            self._strikes = 0
        elif now - self._peer_pinged_at < self._limits.ping_interval_min_s:
            self._strikes += 1
        self._peer_pinged_at = now
        self._frames_sent_at_last_ping = data_frames_sent
        return self._strikes > STRIKES_MAX
