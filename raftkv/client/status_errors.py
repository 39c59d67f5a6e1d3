"""Reads the alarms out of the `errors` of a node's status, where raftkv and etcd list them as text."""

from __future__ import annotations

import re
from collections.abc import Iterable

_ALARM = re.compile(r"(?:memberID:\s*(\d+)\s+)?alarm:\s*(\w+)")


def alarms_in(errors: Iterable[str]) -> list[tuple[int, str]]:
    """Return (member id, kind) for each alarm. The id is 0 if the alarm names no member."""
    return [(int(match[1] or 0), match[2]) for match in map(_ALARM.match, errors) if match]


def other_errors(errors: Iterable[str]) -> list[str]:
    """Return the errors that are not alarms."""
    return [error for error in errors if not _ALARM.match(error)]
