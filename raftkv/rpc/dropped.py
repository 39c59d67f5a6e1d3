"""Logs failed or dropped client connections, with rate limiting.

A misconfigured client or a port scanner may reconnect constantly. Each (host, reason) pair is therefore logged only
once every `PERIOD_S` seconds. At most `LINES_MAX` log lines are written per period, for all pairs together. A line also
reports how many lines were suppressed just before it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from raftkv.common.host_port import split_host_port

PERIOD_S: Final = 60.0
LINES_MAX: Final = 10

_log = logging.getLogger("raftkv")


class DroppedConnectionLog:
    """The log of one server's dropped connections."""

    def __init__(self, now: Callable[[], float]) -> None:
        """Create the log. `now` is a clock that returns seconds."""
        self._now = now
        self._period_started_at = -PERIOD_S
        # The (host, reason) pairs that were logged in the current period.
        self._logged: set[tuple[str, str]] = set()
        # The number of log lines that were suppressed since a line was last written.
        self._suppressed_count = 0

    def add(self, address: str, reason: str) -> None:
        """Log a dropped connection, unless the rate limit suppresses the line.

        Args:
            address: `host:port` of the client.
        """
        now = self._now()
        if now - self._period_started_at >= PERIOD_S:
            self._period_started_at = now
            self._logged.clear()
        host_and_reason = (split_host_port(address)[0], reason)
        if host_and_reason in self._logged or len(self._logged) >= LINES_MAX:
            self._suppressed_count += 1
            return
        self._logged.add(host_and_reason)
        suffix = f" ({self._suppressed_count} similar messages suppressed)" if self._suppressed_count else ""
        self._suppressed_count = 0
        _log.warning("raftkv: the connection from %s was dropped: %s%s", address, reason, suffix)
