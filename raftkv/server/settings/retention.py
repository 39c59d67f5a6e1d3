"""Schedules the automatic compaction of the key history, following etcd's rules.

Depending on `--auto-compaction-mode`, the value of `--auto-compaction-retention` is a period of time or a number N:

    periodic   The history is compacted to the revision of one period ago. The first compaction comes after one period.
               The next ones come once per period, or hourly if the period is longer than an hour. To know past
               revisions, the node samples the current revision ten times between compactions.
    revision   Every five minutes, the history is compacted to its last N revisions.

Only the leader compacts, but every node samples revisions so that a new leader can continue the schedule. Compaction is
skipped if the target revision has not changed.

A node saves the ages of its samples, so that a restart does not begin the period again. The node cannot know how long
it was down without trusting the wall clock, so the downtime is not added to the ages. History may therefore be kept
longer than configured, but never shorter.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from raftkv.common.durations import parse_seconds
from raftkv.server.errors import ConfigError

Mode = Literal["periodic", "revision"]

HOUR_S: Final = 3600.0
SAMPLES_PER_PERIOD: Final = 10
"""The number of revision samples per period, or per hour if the period is longer than an hour."""
REVISION_MODE_INTERVAL_S: Final = 300.0
"""The time between compactions in "revision" mode."""
NEW_LEADER_WAIT_S: Final = 10.0
"""The time that a new leader waits before it compacts, so that watches that were interrupted when a node stopped can
resume first.
"""
SAVED_SAMPLES_MAX: Final = 200
SAVE_INTERVAL_MIN_S: Final = 1.0
_SETTING_NAME = "auto_compaction_retention"
_PERIOD_MIN_S: Final = 1.0
_REVISIONS_MAX: Final = 1 << 62


class Retention(NamedTuple):
    """How much history to keep."""

    mode: Mode
    amount: float
    """Seconds in "periodic" mode, revisions in "revision" mode. 0 keeps all history."""


def parse_retention(mode: Mode, text: str) -> Retention | None:
    """Parse the retention setting. Return None if `text` is empty.

    Raises:
        ConfigError: `text` is invalid. It must be a number or, in "periodic" mode, a Go-style duration.
    """
    text = text.strip()
    if not text:
        return None
    if re.fullmatch(r"[0-9]{1,19}", text):
        number = int(text)
        if number > _REVISIONS_MAX:
            raise ConfigError(_SETTING_NAME, f"{text} must be at most {_REVISIONS_MAX}")
        return Retention(mode, number if mode == "revision" else number * HOUR_S)
    if mode == "revision":
        raise ConfigError(
            _SETTING_NAME, f"{text!r} must be a number of revisions when auto_compaction_mode is revision"
        )
    seconds = parse_seconds(text, as_in_go=True)
    if seconds is None:
        raise ConfigError(_SETTING_NAME, f"{text!r} must be a duration such as 30m or 1h30m, or a number of hours")
    if 0 < seconds < _PERIOD_MIN_S:
        raise ConfigError(_SETTING_NAME, f"{text!r} must be 0 or at least {_PERIOD_MIN_S:g}s")
    return Retention(mode, seconds)


class RevisionAge(NamedTuple):
    """A saved sample, which records that `revision` was written at least `age_s` seconds ago."""

    age_s: float
    revision: int


class _Sample(NamedTuple):
    taken_at: float  # monotonic time
    revision: int


class AutoCompaction:
    """Decides when to compact, and to which revision."""

    def __init__(self, retention: Retention, now: float, ages: Iterable[RevisionAge] = ()) -> None:
        """
        Args:
            retention: how much history to keep.
            now: monotonic time in seconds.
            ages: the last result of `ages_to_save` before a restart.
        """
        # The amount is in seconds or in revisions, depending on the mode.
        self._mode, self._amount = retention
        # The time between two compactions in "periodic" mode.
        self._interval_s = min(self._amount, HOUR_S)
        self._check_every_s = (
            REVISION_MODE_INTERVAL_S if self._mode == "revision" else self._interval_s / SAMPLES_PER_PERIOD
        )
        # The samples for "periodic" mode. They cover the last period, plus one older sample.
        self._samples: deque[_Sample] = deque(_Sample(now - age_s, revision) for age_s, revision in ages)
        self._started_at = self._next_sample_at = self._next_save_at = now
        self._new_leader_wait_s = min(NEW_LEADER_WAIT_S, self._check_every_s)
        # Delay the first compaction after a start, as after an election, because the only node of a cluster is its
        # leader from the start, and its watches need time to resume.
        self._next_check_at = now + self._new_leader_wait_s
        self._next_compaction_at = now  # in "periodic" mode
        # The revision of the last compaction.
        self._compacted_revision = 0

    def due_revision(self, now: float, revision: int, *, is_leader: bool) -> int | None:
        """Sample the revision and check whether a compaction is due. Call this several times a second.

        Args:
            revision: the current revision.
            is_leader: whether this node is the leader.
        Returns:
            The revision to compact to, or None if no compaction is due or this node is not the leader.
        """
        if not self._amount:
            return None
        if self._mode == "periodic" and now >= self._next_sample_at:
            self._next_sample_at = now + self._check_every_s
            self._samples.append(_Sample(now, revision))
            self._drop_old_samples(now)
        if not is_leader:
            self._next_check_at = now + self._new_leader_wait_s
        if now < self._next_check_at:
            return None
        self._next_check_at = now + self._check_every_s
        if self._mode == "periodic" and now < self._next_compaction_at:
            return None
        target = self.compactable(now, revision)
        return target if 0 < target != self._compacted_revision else None

    def ages_to_save(self, now: float) -> list[RevisionAge] | None:
        """Return the ages of the revision samples, oldest first, if it is time to save them. Otherwise return None.

        They are saved once per sampling interval, and more often soon after a start. Thus even a node that restarts
        frequently accumulates the time that it has run.
        """
        if not self._amount or self._mode != "periodic" or now < self._next_save_at:
            return None
        self._next_save_at = now + min(self._check_every_s, max(SAVE_INTERVAL_MIN_S, (now - self._started_at) / 4))
        ages: list[RevisionAge] = []
        for taken_at, revision in self._samples:
            if not ages or ages[-1].age_s - (now - taken_at) >= self._amount / SAVED_SAMPLES_MAX:
                ages.append(RevisionAge(now - taken_at, revision))
        return ages

    def compactable(self, now: float, revision: int) -> int:
        """Return the revision up to which history may be compacted now, or 0 if all history must be kept."""
        if not self._amount:
            return 0
        if self._mode == "revision":
            return max(0, revision - int(self._amount))
        self._drop_old_samples(now)
        samples = self._samples
        return samples[0].revision if samples and samples[0].taken_at <= now - self._amount else 0

    def _drop_old_samples(self, now: float) -> None:
        while len(self._samples) > 1 and self._samples[1].taken_at <= now - self._amount:
            self._samples.popleft()

    def record_compaction(self, now: float, revision: int) -> None:
        """Record a successful compaction to `revision`. Until this call, `due_revision` treats it as still due."""
        self._compacted_revision = revision
        self._next_compaction_at = now + self._interval_s
