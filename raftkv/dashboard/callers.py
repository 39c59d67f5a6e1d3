"""What callers saw during a failover: how long they waited, and which errors they got."""

from __future__ import annotations

from collections import Counter, deque
from typing import NamedTuple

from raftkv._pb.activity_pb2 import ActivityReport

KEPT_MAX = 20_000
"""How many calls, and how many reports, are kept. A story needs those of some seconds."""


class _Call(NamedTuple):
    began: float
    ended: float
    error: str


class _Answered(NamedTuple):
    at: float
    failed: int
    slowest: tuple[float, float]  # the bounds of the slowest request's bucket


class Callers:
    """Recent calls of the test load, and what the nodes have reported about the calls of all clients."""

    def __init__(self) -> None:
        self._calls: deque[_Call] = deque(maxlen=KEPT_MAX)
        self._answered: deque[_Answered] = deque(maxlen=KEPT_MAX)

    def add_call(self, began: float, ended: float, error: str) -> None:
        """A call of the test load has ended; `error` is the name of its exception, or empty."""
        self._calls.append(_Call(began, ended, error))

    def add_report(self, at: float, report: ActivityReport) -> None:
        """A node has reported."""
        bounds = [(bucket.low, bucket.high) for bucket in (*report.writes, *report.reads)]
        if bounds or report.failed:
            self._answered.append(_Answered(at, report.failed, max(bounds, default=(0.0, 0.0))))

    def sentences(self, since: float, until: float) -> list[str]:
        """What callers saw between these times; empty if no call is known."""
        told = []
        if calls := [call for call in self._calls if call.ended >= since and call.began <= until]:
            errors = Counter(call.error for call in calls if call.error)
            seen = ", ".join(f"{count} {name}" for name, count in errors.most_common()) or "no error"
            longest_ms = 1000 * max(call.ended - call.began for call in calls)
            told.append(f"The test load saw {seen}. Its slowest call took {longest_ms:,.0f} ms.")
        if answered := [each for each in self._answered if since <= each.at <= until]:
            failed = sum(each.failed for each in answered)
            low, high = max(each.slowest for each in answered)
            took = f"at most {1000 * high:,g} ms" if low < high else f"over {1000 * low:,g} ms"
            slowest = f" The slowest answer took {took}." if high else ""
            told.append(f"At the nodes that stayed, {failed or 'none'} of the writes failed.{slowest}")
        return told
