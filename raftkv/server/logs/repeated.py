"""`RateLimitedLog`, which rate-limits the log lines for a recurring problem.

    failures = RateLimitedLog(log, "peer_unreachable", distinct_by=("address", "reason"))
    failures.add(address=address, reason="connection refused")      # on every occurrence
    log.info("peer_connected", **failures.end())                    # when the problem is resolved

In this example, each new (address, reason) pair is logged at once. While the problem continues, reminders follow at
growing intervals. Each line says when the problem began (`since`) and how often it has occurred (`count`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

from structlog.typing import FilteringBoundLogger

CHECK_S: Final = 10.0
"""How often to check whether a reminder is due or the problem has stopped."""
QUIET_S: Final = 30.0
"""A problem that has not occurred for this long is over."""
REMIND_S_MAX: Final = 600.0
"""The longest interval between reminders. The interval starts at `CHECK_S` and doubles."""
COMBINATIONS_MAX: Final = 8
"""At most this many distinct combinations of field values are logged immediately. An occurrence with a further
combination is only counted, and the next reminder includes it in `count`."""


class RateLimitedLog:
    """Tracks and logs one recurring problem. Use it only on an event loop."""

    def __init__(
        self,
        log: FilteringBoundLogger,
        event: str,
        *,
        distinct_by: tuple[str, ...] = ("reason",),
        level: int = logging.WARNING,
        grace_period_s: float = 0.0,
        on_quiet: Callable[[], object] = lambda: None,
    ) -> None:
        """
        Args:
            log: the logger to write to.
            event: the event name of the lines.
            distinct_by: field names. Each new combination of their values is logged immediately, so avoid fields that
                vary constantly, such as sizes and times.
            level: the level of the lines, as in `logging`.
            grace_period_s: a problem that is resolved within this time is not logged.
            on_quiet: called when the problem has not occurred for `QUIET_S`, after its last line.
        """
        self._log = log
        self._event = event
        self._distinct_by = distinct_by
        self._level = level
        self._grace_period_s = grace_period_s
        self._on_quiet = on_quiet
        self._count = 0
        # The value that `_count` had when the latest line was logged.
        self._logged_count = 0
        # The combinations of values of the `distinct_by` fields that have been logged.
        self._logged_combinations: set[tuple[object, ...]] = set()
        # The log fields of the latest occurrence.
        self._last_fields: dict[str, object] = {}
        self._first_seen_at = self._last_seen_at = self._next_reminder_at = 0.0  # by the loop's clock
        # The time of the first occurrence, in ISO 8601 format.
        self._since_timestamp = ""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None

    def add(self, **fields: object) -> None:
        """Record an occurrence of the problem, and log it if its combination of fields is new."""
        loop = asyncio.get_running_loop()
        # A node can restart without exiting its process. It then has a new event loop, and the old timer is lost.
        if loop is not self._loop:
            self._loop = loop
            self._reset()
        now = self._last_seen_at = loop.time()
        if not self._count:
            self._first_seen_at = now
            # Use the real clock, from which the timestamp of the log line comes too.
            since = datetime.now(UTC)  # noqa: TID251
            self._since_timestamp = since.isoformat(timespec="milliseconds").replace("+00:00", "Z")
            self._next_reminder_at = now + CHECK_S
            self._timer = loop.call_later(self._grace_period_s or CHECK_S, self._check)
        self._count += 1
        self._last_fields = fields
        if now - self._first_seen_at >= self._grace_period_s:
            combination = self._combination()
            if combination not in self._logged_combinations and len(self._logged_combinations) < COMBINATIONS_MAX:
                self._logged_combinations.add(combination)
                self._write()

    def end(self) -> dict[str, object]:
        """Mark the problem as resolved, and return log fields for the caller's recovery message.

        The field `after` holds the problem's event name. The result is empty if the problem was never logged.
        """
        fields = (
            {"after": self._event, "since": self._since_timestamp, "count": self._count} if self._logged_count else {}
        )
        self._reset()
        return fields

    def _reset(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._count = self._logged_count = 0
        self._logged_combinations.clear()
        self._last_fields = {}

    def _combination(self) -> tuple[object, ...]:
        return tuple([self._last_fields.get(name) for name in self._distinct_by])

    def _write(self) -> None:
        self._logged_count = self._count
        self._log.log(self._level, self._event, **self._last_fields, since=self._since_timestamp, count=self._count)

    def _check(self) -> None:
        """Log a reminder if one is due, and reset the state if the problem has not occurred for `QUIET_S`."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        is_quiet = now - self._last_seen_at >= QUIET_S
        if self._count > self._logged_count and (is_quiet or not self._logged_count or now >= self._next_reminder_at):
            self._logged_combinations.add(self._combination())
            self._write()
            # The next reminder is due after as much time again as the problem has lasted so far, so the interval
            # doubles.
            self._next_reminder_at = now + min(max(CHECK_S, now - self._first_seen_at), REMIND_S_MAX)
        if is_quiet:
            self._reset()
            self._on_quiet()
        else:
            self._timer = loop.call_later(CHECK_S, self._check)
