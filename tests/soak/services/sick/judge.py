"""Decides whether callers have fared worse beside sick nodes than beside dead ones.

The only additional errors allowed are timeouts during detection, and NOSPACE while a majority lacks room. A lock must
be kept if its TTL is twice the time for detection.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv import DeadlineExceeded, OutcomeUnknown
from tests.soak.services.sick.callers import Record, Wait
from tests.soak.services.sick.faults import EXCEPTIONS, STREAM_S, STREAMS, Plan

SLACK_S = 0.15
"""How much longer than in the twin a wait may be."""
TWIN_MAX_S = 2.0
"""The most that the twin excuses, so that a cluster that stops in both runs does not pass."""
NEAR_S = 1.0
"""The calls of two runs do not start together, so each is compared with those around its time."""
OUTAGE_ERRORS = (DeadlineExceeded, OutcomeUnknown)

Complaint = tuple[float, str]


def complaints(plan: Plan, record: Record, twin: Record | None = None) -> list[Complaint]:
    """Return what was worse than in the twin, with its time. Without a twin, compare with a flawless run."""
    return sorted(each for check in (_waits, _errors, _locks) for each in check(plan, record, twin or Record()))


def _excused(plan: Plan, kind: str) -> list[tuple[float, float]]:
    """Return the periods in which a majority may be lacking, or a fault undetected. They do not overlap."""
    periods: list[tuple[float, float]] = []
    for fault in plan.faults:
        start, end = fault.at, fault.settled_at + STREAM_S * (kind in STREAMS)
        if periods and start < periods[-1][1]:
            start, end = periods[-1][0], max(end, periods.pop()[1])
        periods.append((start, end))
    return periods


def _judged_s(plan: Plan, wait: Wait) -> float:
    end = min(wait.end, plan.end)
    return end - wait.start - sum(max(0, min(end, b) - max(wait.start, a)) for a, b in _excused(plan, wait.kind))


def _waits(plan: Plan, record: Record, twin: Record) -> Iterator[Complaint]:
    for wait in record.waits:
        allowed = [EXCEPTIONS.get(fault.kind, {}).get(wait.kind, 0) for fault in plan.faults if fault.at < wait.end]
        if (late_s := _judged_s(plan, wait)) > max([SLACK_S, *allowed]):
            near = [each for each in twin.waits if each.start - NEAR_S < wait.end and wait.start < each.end + NEAR_S]
            twin_s = max((_judged_s(plan, each) for each in near if each.kind == wait.kind), default=0)
            if late_s > min(twin_s, TWIN_MAX_S) + SLACK_S:
                text = f"a {wait.kind} waits from {wait.start:.2f} to {wait.end:.2f}"
                yield min(wait.end, plan.end), f"{text}, of which {late_s:.2f} s count (twin: {twin_s:.2f} s)"


def _errors(plan: Plan, record: Record, twin: Record) -> Iterator[Complaint]:
    """While a fault is excused, a call may time out. It may not be refused for another reason."""
    for at, kind, error in record.errors:
        is_excused = isinstance(error, OUTAGE_ERRORS) and any(a <= at <= b for a, b in _excused(plan, kind))
        if "database space exceeded" in str(error):  # true only while a majority may lack room
            is_excused = any(each.kind == "disk shortage" and each.at <= at <= each.settled_at for each in plan.faults)
        near = [(type(other), other.code) for then, _, other in twin.errors if abs(at - then) < NEAR_S]
        if at < plan.end and not (is_excused or (type(error), error.code) in near):
            yield at, f"a {kind} fails at {at:.2f} with {type(error).__name__}: {error}"


def _locks(plan: Plan, record: Record, twin: Record) -> Iterator[Complaint]:
    """A lease is renewed after a third of its TTL, so it must outlast an outage of half its TTL."""
    for ttl_s, at in record.lost_at.items():
        outage_s = sum(max(0, min(at, b) - max(at - ttl_s, a)) for a, b in _excused(plan, "lock"))
        if at < plan.end and outage_s <= ttl_s / 2 and ttl_s not in twin.lost_at:
            yield at, f"a lock with a TTL of {ttl_s} s is lost at {at:.2f}"
