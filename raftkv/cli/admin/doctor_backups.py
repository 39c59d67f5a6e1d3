"""Finds the running backups and the newest one that any member knows of, for `doctor`. This module does no I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from raftkv.cli.admin.doctor_findings import Survey

IDLE_S = 2
"""A shorter pause of a backup's client is not mentioned."""


@dataclasses.dataclass(frozen=True, slots=True)
class Backup:
    """The last backup of one member."""

    member: str
    age_seconds: int  # by that member's clock; negative if the clock has been set back since


@dataclasses.dataclass(frozen=True, slots=True)
class Download:
    """A backup that a client is downloading from one member."""

    member: str
    age_seconds: int
    idle_seconds: int  # since the client last took a part
    sent_bytes: int
    total_bytes: int  # 0 while the member is measuring the backup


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
    """Describe each running backup."""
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
    """Describe the newest backup. Return "" if the members do not tell, as etcd and older nodes do not."""
    if (backup := last_backup(survey)) is None:
        knows = any(answer.facts and answer.facts.HasField("last_backup_time") for _, _, answer in survey.nodes)
        return "Last backup: none recorded." if knows else ""
    when = "ago" if backup.age_seconds >= 0 else "in the future"
    return f"Last backup: {age_text(abs(backup.age_seconds))} {when}, from {backup.member}."


def age_text(seconds: int) -> str:
    """Return a duration in the largest unit of which it has at least two."""
    units = ((86400, "days"), (3600, "h"), (60, "min"))
    return next((f"{seconds // size} {unit}" for size, unit in units if seconds >= 2 * size), f"{seconds} s")
