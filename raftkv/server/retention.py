"""Decides when to compact, by `--auto-compaction-mode` and `--auto-compaction-retention`, with etcd's rules.

    periodic   The history is compacted to the revision of one period ago. The first compaction comes after one period.
               The next ones come once a period, or once an hour if the period is longer. Between two compactions, the
               node notes the present revision ten times.
    revision   Every five minutes, the history is compacted to its last N revisions.

Each node notes revisions, but only the leader compacts. So a new leader can continue where the old one stopped. Nothing
is compacted while nothing has changed.
"""

from __future__ import annotations

import re
from collections import deque
from typing import Final, Literal, NamedTuple

from raftkv.server.errors import ConfigError

Mode = Literal["periodic", "revision"]

HOUR_S: Final = 3600.0
NOTES_PER_PERIOD: Final = 10
"""How often the revision is noted in a period, or in an hour if the period is longer."""
REVISION_MODE_INTERVAL_S: Final = 300.0
"""Time between two compactions in mode revision."""
_FIELD = "auto_compaction_retention"  # the setting that errors name
_UNITS: Final = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": HOUR_S}
_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h)")  # a number and its unit
_PERIOD_LEAST_S: Final = 1.0
_REVISIONS_MAX: Final = 1 << 62


class Retention(NamedTuple):
    """How much history to keep."""

    mode: Mode
    amount: float
    """In seconds or revisions, as `mode` says; 0 keeps all history."""


def parse_retention(mode: Mode, text: str) -> Retention | None:
    """The retention that the settings ask for; None if `text` is empty.

    Raises:
        ConfigError: `text` is neither a number nor, in mode periodic, a duration as Go writes them.
    """
    text = text.strip()
    if not text:
        return None
    if re.fullmatch(r"[0-9]{1,19}", text):
        number = int(text)
        if number > _REVISIONS_MAX:
            raise ConfigError(_FIELD, f"{text} must be at most {_REVISIONS_MAX}")
        return Retention(mode, number if mode == "revision" else number * HOUR_S)
    if mode == "revision":
        raise ConfigError(_FIELD, f"{text!r} must be a number of revisions, as auto_compaction_mode is revision")
    seconds = duration_s(text)
    if seconds is None:
        raise ConfigError(_FIELD, f"{text!r} must be a duration such as 30m or 1h30m, or a number of hours")
    if 0 < seconds < _PERIOD_LEAST_S:
        raise ConfigError(_FIELD, f"{text!r} must be 0 or at least {_PERIOD_LEAST_S:g}s")
    return Retention(mode, seconds)


def duration_s(text: str) -> float | None:
    """The seconds of a duration as Go writes them, such as 1h30m; None if the text is no duration."""
    if not re.fullmatch(f"(?:{_PART.pattern})+", text):
        return None
    return sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(text))


class AutoCompaction:
    """Says when to compact, and to which revision."""

    def __init__(self, retention: Retention, now: float) -> None:
        """
        Args:
            retention: how much history to keep.
            now: monotonic time in seconds.
        """
        self._mode, self._amount = retention
        self._interval_s = min(self._amount, HOUR_S)  # between two compactions, in mode periodic
        self._check_every_s = (
            REVISION_MODE_INTERVAL_S if self._mode == "revision" else self._interval_s / NOTES_PER_PERIOD
        )
        # (time, revision), in mode periodic. Notes older than a period are removed, except the latest one of them.
        self._notes: deque[tuple[float, int]] = deque()
        self._next_check = now
        self._next_compaction = now + self._amount  # in mode periodic
        self._compacted = 0  # the revision of the last compaction

    def work(self, now: float, revision: int, *, leads: bool) -> int | None:
        """Note the revision if it is time. Called some times a second.

        Returns:
            The revision to compact to, if it is time for that and this node leads.
        """
        if not self._amount or now < self._next_check:
            return None
        self._next_check = now + self._check_every_s
        if self._mode == "periodic":
            self._notes.append((now, revision))
            if now < self._next_compaction:
                return None
        target = self.compactable(now, revision)
        return target if leads and 0 < target != self._compacted else None

    def compactable(self, now: float, revision: int) -> int:
        """The revision up to which history may be compacted now; 0 if none may."""
        if not self._amount:
            return 0
        if self._mode == "revision":
            return max(0, revision - int(self._amount))
        notes = self._notes
        while len(notes) > 1 and notes[1][0] <= now - self._amount:
            notes.popleft()
        return notes[0][1] if notes and notes[0][0] <= now - self._amount else 0

    def done(self, now: float, revision: int) -> None:
        """The history was compacted to `revision`. Until this is called, `work` keeps asking for the compaction."""
        self._compacted = revision
        self._next_compaction = now + self._interval_s
