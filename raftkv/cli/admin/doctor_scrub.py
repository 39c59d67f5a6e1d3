"""Describes each member's last scrub (the background check of its data), for `doctor`. This module does no I/O."""

from __future__ import annotations

import dataclasses
from collections import Counter
from typing import Literal

from raftkv.cli.admin.doctor_backups import age_text
from raftkv.cli.admin.doctor_records import Survey

Result = Literal["none", "damaged", "differs", "sound", "agrees"]
_PHRASES: dict[Result, str] = {
    "agrees": "the same data on",
    "sound": "consistent, but not compared yet, on",
    "differs": "different data on",
    "damaged": "damaged data on",
    "none": "not checked yet on",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Scrub:
    """The result of one member's last scrub, which is the background check of its stored data."""

    member: str
    result: Result
    # The time since the member finished its last scrub, or None if it has not finished one yet.
    age_seconds: int | None
    index: int
    is_running: bool


def scrubs(survey: Survey) -> list[Scrub]:
    """Return the result of the last scrub (background data check) of each member that reports on its scrubs."""
    facts = {name: answer.facts for name, _, answer in survey.nodes if answer.facts and answer.facts.HasField("scrub")}
    contents = Counter((each.scrub.index, each.scrub.digest) for each in facts.values() if each.scrub.digest)
    found = []
    for name, each in sorted(facts.items()):
        scrub = each.scrub
        same = contents[scrub.index, scrub.digest]
        compared = sum(count for (index, _), count in contents.items() if index == scrub.index)
        result: Result
        if not scrub.digest:
            result = "damaged" if scrub.finished_time else "none"
        elif compared == 1:
            result = "sound"
        else:
            result = "agrees" if 2 * same > compared else "differs"
        age_seconds = int(each.wall_clock - scrub.finished_time) if scrub.finished_time else None
        found.append(Scrub(name, result, age_seconds, scrub.index, scrub.is_running))
    return found


def scrub_line(survey: Survey) -> str:
    """Return a line that describes each member's last scrub, the background check of its data.

    Return "" if no member reports on scrubs. etcd does not scrub its data.
    """
    found = scrubs(survey)
    ages = [each.age_seconds for each in found if each.age_seconds is not None]
    running = " A scrub is running." if any(each.is_running for each in found) else ""
    if not ages:
        return f"Last scrub: none since the nodes started.{running}" if found else ""
    phrases = _PHRASES | {"sound": "consistent data on"} if len(survey.members) == 1 else _PHRASES
    # Group the members by result. The result "agrees" means that a member's data matches that of other members checked
    # at the same log index, so members with that result are also grouped by index.
    groups: dict[tuple[Result, int], list[str]] = {}
    for each in sorted(found, key=lambda each: list(phrases).index(each.result)):
        groups.setdefault((each.result, each.index * (each.result == "agrees")), []).append(each.member)
    results = (f"{phrases[result]} {', '.join(names)}" for (result, _), names in groups.items())
    return f"Last scrub: {age_text(max(ages))} ago; {'; '.join(results)}.{running}"
