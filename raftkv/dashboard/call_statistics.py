"""Describes what clients experienced during a failover: how long they waited, and which errors they received.

There are two sources. The *test load* is traffic that the dashboard generates itself. An *activity report* is a
message in which a node tells the dashboard about its recent requests. Times are in seconds on the dashboard's clock.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import NamedTuple

from raftkv._pb.activity_pb2 import ActivityReport

RECORDS_MAX = 20_000
"""The maximum length of each deque in `CallStatistics`. Only the last few seconds of records are needed."""


class _Call(NamedTuple):
    started_at: float
    ended_at: float
    error: str


class _RequestStats(NamedTuple):
    """The request statistics from one activity report of a node."""

    # The time of the report.
    at: float
    # The number of writes that timed out, or whose outcome is unknown.
    failure_count: int
    # The (low, high) bounds of the histogram bucket that holds the slowest request, in seconds.
    slowest_bounds: tuple[float, float]


class CallStatistics:
    """Recent calls of the dashboard's own test load, and the nodes' statistics about all clients."""

    def __init__(self) -> None:
        self._calls: deque[_Call] = deque(maxlen=RECORDS_MAX)
        self._request_stats: deque[_RequestStats] = deque(maxlen=RECORDS_MAX)

    def add_call(self, started_at: float, ended_at: float, error: str) -> None:
        """Record a finished call of the test load. `error` is the name of its exception, or empty."""
        self._calls.append(_Call(started_at, ended_at, error))

    def add_report(self, at: float, report: ActivityReport) -> None:
        """Record the request statistics in a node's report."""
        # `writes` and `reads` are latency histograms.
        bounds = [(bucket.low, bucket.high) for bucket in (*report.writes, *report.reads)]
        if bounds or report.failed:
            self._request_stats.append(_RequestStats(at, report.failed, max(bounds, default=(0.0, 0.0))))

    def had_load(self, since: float, until: float) -> bool:
        """Return whether the dashboard's test load was running between `since` and `until`, and also afterwards.

        This requires a call that overlaps that period, and a call that ended after `until`.
        """
        return any(call.ended_at >= since and call.started_at <= until for call in self._calls) and (
            self._calls[-1].ended_at > until
        )

    def describe_calls(self, since: float, until: float) -> list[str]:
        """Return sentences about the calls between these times. The list is empty if no call was recorded."""
        sentences = []
        if calls := [call for call in self._calls if call.ended_at >= since and call.started_at <= until]:
            errors = Counter(call.error for call in calls if call.error)
            error_text = ", ".join(f"{count} {name}" for name, count in errors.most_common()) or "no errors"
            longest_ms = 1000 * max(call.ended_at - call.started_at for call in calls)
            sentences.append(
                f"The test load saw {error_text}. Its slowest call took {longest_ms:,.0f} ms at the client."
            )
        if stats := [report for report in self._request_stats if since <= report.at <= until]:
            failure_count = sum(report.failure_count for report in stats)
            low, high = max(report.slowest_bounds for report in stats)
            # The last bucket has no upper bound, and is reported with `low == high`.
            latency_text = f"at most {1000 * high:,g} ms" if low < high else f"over {1000 * low:,g} ms"
            slowest = f" Measured on the nodes, the slowest response took {latency_text}." if high else ""
            sentences.append(f"On the surviving nodes, {failure_count or 'none'} of the writes failed.{slowest}")
        return sentences
