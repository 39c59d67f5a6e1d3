"""The checks. Each returns what is wrong as a list of sentences, and does no I/O."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tests.soak.blocking_applications.journal import Event, Kind
from tests.soak.blocking_applications.programs import PROGRAMS, Turns

Workers = Mapping[int, Sequence[str]]
"""The programs of each worker, by its pid."""


class Change(NamedTuple):
    revision: int
    key: str
    value: bytes | None
    """None for a deletion."""
    at: float = 0
    """When the observer saw the change."""


@dataclass
class _Hold:
    """One acquisition of a lock or the like, with the revisions of its first and its last guarded write."""

    token: int
    share: float
    first: int
    last: int


def describe(event: Event) -> str:
    return f"worker {event.pid}, {event.kind} at {event.at:.1f}: {event.program} {event.text}"


def unsafe_writes(changes: Sequence[Change], prefix: str) -> list[str]:
    """Find the guarded writes of former holders, the holds that overlap, and the effects that were repeated."""
    problems = []
    existing: set[str] = set()
    holds: dict[str, dict[tuple[str, int], _Hold]] = defaultdict(dict)
    for revision, key, value, _ in changes:
        if value is None:
            existing.discard(key)
            continue
        if key.startswith(f"{prefix}once/") and key in existing:
            problems.append(f"{key} was written again at revision {revision}")
        if key.startswith(f"{prefix}guarded/"):
            holder, token, share = json.loads(value)
            if holder not in existing:
                problems.append(f"{key} was written at revision {revision} by the former holder {holder}")
            holds[key].setdefault((holder, token), _Hold(token, share, revision, revision)).last = revision
        existing.add(key)
    for key, of_key in holds.items():
        open_holds: list[_Hold] = []
        highest_token = 0
        for hold in of_key.values():
            open_holds = [each for each in (*open_holds, hold) if each.last >= hold.first]
            if sum(each.share for each in open_holds) > 1:
                problems.append(f"{key} had too many holders: {open_holds}")
            if hold.share == 1 and hold.token < highest_token:
                problems.append(f"{key} was written with the token {hold.token} after {highest_token}")
            highest_token = max(highest_token, hold.token)
    return problems


def unsafe_events(events: Sequence[Event]) -> list[str]:
    """Find the scheduled runs that began twice, and what the programs themselves have found wrong."""
    runs = Counter((event.program, event.text) for event in events if event.kind is Kind.RAN)
    repeated = [f"{program} has begun the run {run} twice" for (program, run), count in runs.items() if count > 1]
    return repeated + [describe(event) for event in events if event.kind is Kind.WRONG]


def idle(events: Sequence[Event], workers: Workers, since: float) -> list[str]:
    """Find the workers that have not started, and the programs that have not worked after the time `since`."""
    work = [event for event in events if event.kind is Kind.WORKED and event.at > since]
    started = {event.pid for event in events if event.kind is Kind.STARTED}
    problems = [f"worker {pid} has not started" for pid in workers if pid not in started]
    for pid, names in workers.items():
        for name in names:
            own = [event for event in work if event.program == name]
            if not any(event.pid == pid or PROGRAMS[name].turns is not Turns.EACH for event in own):
                problems.append(f"{name} does not work in worker {pid}")
            if parts := set(PROGRAMS[name].parts) - {event.text for event in own}:
                problems.append(f"{name} does not work on {sorted(parts)}")
    return problems


def absent_candidates(changes: Sequence[Change], workers: Workers, prefix: str, since: float) -> list[str]:
    """Find the workers that have not been candidates in their elections, without interruption, after `since`."""
    latest = {change.key: change for change in changes}
    lasting = [change for change in latest.values() if change.value and change.at <= since]
    return [
        f"worker {pid} is no lasting candidate for {name}"
        for pid, names in workers.items()
        for name in names
        if PROGRAMS[name].turns is Turns.ELECTED
        # A candidate's value is HOST:PID.
        and not any(each.key.startswith(f"{prefix}{name}/") and each.value.endswith(b":%d" % pid) for each in lasting)
    ]


def undone(changes: Sequence[Change], owed: Mapping[str, float], prefix: str, before: float) -> list[str]:
    """Find the queue items and sagas that were accepted before the time `before`, and still lack a result."""
    written = {change.key for change in changes}
    return [f"{key} is missing" for key, at in owed.items() if at < before and prefix + key not in written]


def silent(events: Sequence[Event], workers: Workers, prefix: str, since: float) -> list[str]:
    """Find the programs that have neither raised nor logged an error with their name after the time `since`."""
    complaints = [event for event in events if event.kind in (Kind.RAISED, Kind.ERROR) and event.at > since]
    return [
        f"{name} has reported no error in worker {pid}"
        for pid, names in workers.items()
        for name in names
        if not PROGRAMS[name].silent_because
        and not any(each.pid == pid and (each.program == name or prefix + name in each.text) for each in complaints)
    ]
