"""Extracts the problems that a node reports in its status response.

A raftkv node lists them in `conditions`. etcd has only the texts in `errors`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from raftkv.common.conditions import BY_ALARM, BY_REASON, CONDITIONS, Condition

if TYPE_CHECKING:
    from raftkv._pb.maintenance_pb2 import StatusResponse

_ALARM = re.compile(r"(?:memberID:\s*(\d+)\s+)?alarm:\s*(\w+)")


class Reported(NamedTuple):
    """A problem that a node reports in its status, such as an alarm."""

    condition: Condition
    # The id of the affected member, or 0 for an alarm that names no member.
    member: int
    detail: str = ""


def conditions_in(status: StatusResponse) -> list[Reported]:
    """Return the conditions in a node's status. If it lists none, derive conditions from the texts in its `errors`."""
    own_id = status.header.member_id
    reported = []
    for each in status.conditions:
        row = CONDITIONS.get(each.name) or _unknown(each.name)
        reported.append(Reported(row, each.member or (0 if row.alarm else own_id), each.detail))
    if reported:
        return reported
    for member, kind in alarms_in(status.errors):
        reported.append(Reported(BY_ALARM.get(kind) or _unknown(kind.lower()), member))
    for error in other_errors(status.errors):
        # Look up the text that follows the prefix "raftkv: " or "etcdserver: ".
        known = BY_REASON.get(error.partition(": ")[2])
        reported.append(Reported(known, own_id) if known else Reported(_unknown("node_error"), own_id, error))
    return reported


def _unknown(name: str) -> Condition:
    summary = "The node reports a problem that this version of raftkv does not know."
    return Condition(name, "warning", summary, "Read the node's log.", "troubleshooting")


def alarms_in(errors: Iterable[str]) -> list[tuple[int, str]]:
    """Return (member id, alarm type) for each alarm among a status's `errors`. The id is 0 if no member is named."""
    return [(int(match[1] or 0), match[2]) for match in map(_ALARM.match, errors) if match]


def other_errors(errors: Iterable[str]) -> list[str]:
    """Return the errors that are not alarms."""
    return [error for error in errors if not _ALARM.match(error)]
