"""Finds the running backups and the newest one that any member knows of, for `doctor`. This module does no I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from raftkv.cli.admin.doctor_records import Survey

IDLE_S = 2
"""If the client of a running backup has read nothing for at least this long, `doctor` says so."""


@dataclasses.dataclass(frozen=True, slots=True)
class Backup:
    """The last backup of one member."""

    member: str
    # The age is measured by the member's own clock. It is negative if that clock has been set back since the backup.
    age_seconds: int


@dataclasses.dataclass(frozen=True, slots=True)
class Download:
    """A backup that a client is downloading from one member."""

    member: str
    age_seconds: int
    # The time since the client last read a part of the backup.
    idle_seconds: int
    sent_bytes: int
    # The size of the backup, or 0 while the member is still measuring that size.
    total_bytes: int


def running_backups(survey: Survey) -> list[Download]:
    """Return the running backups of all members."""
    return [
        Download(
            name, int(each.age_seconds), int(each.idle_seconds), each.sent_bytes, each.sent_bytes + each.remaining_bytes
        )
        for name, _, answer in survey.nodes
        if answer.facts
        for each in answer.facts.running_backups
    ]


def running_lines(survey: Survey) -> Iterator[str]:
    """Yield a line of text for each running backup."""
    for each in running_backups(survey):
        text = f"{100 * each.sent_bytes // each.total_bytes}% sent" if each.total_bytes else "being measured"
        if each.idle_seconds >= IDLE_S:
            text += f"; its client has read nothing for {age_text(each.idle_seconds)}"
        yield f"Running backup: from {each.member}, for {age_text(each.age_seconds)}, {text}."


def last_backup(survey: Survey) -> Backup | None:
    """Return the newest backup, or None if no member has reported one."""
    backups = (
        Backup(name, int(facts.wall_clock - facts.last_backup_time))
        for name, _, answer in survey.nodes
        if (facts := answer.facts) and facts.last_backup_time
    )
    return min(backups, key=lambda backup: abs(backup.age_seconds), default=None)


def backup_line(survey: Survey) -> str:
    """Return a line that describes the newest backup.

    Return "" if no member reports the time of its last backup. etcd never reports it.
    """
    if (backup := last_backup(survey)) is None:
        knows = any(answer.facts and answer.facts.HasField("last_backup_time") for _, _, answer in survey.nodes)
        return "Last backup: none recorded." if knows else ""
    when = "ago" if backup.age_seconds >= 0 else "in the future"
    return f"Last backup: {age_text(abs(backup.age_seconds))} {when}, from {backup.member}."


def age_text(seconds: int) -> str:
    """Format a duration in the largest unit that gives a number of at least 2, such as "90 min" or "3 h"."""
    units = ((86400, "days"), (3600, "h"), (60, "min"))
    return next((f"{seconds // size} {unit}" for size, unit in units if seconds >= 2 * size), f"{seconds} s")
