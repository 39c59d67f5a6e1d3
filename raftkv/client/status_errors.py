"""Reads what is wrong out of a node's status: its conditions, and its `errors`, which etcd and older nodes have too."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from raftkv.common.conditions import BY_ALARM, BY_REASON, CONDITIONS, Condition

if TYPE_CHECKING:
    from raftkv._pb.maintenance_pb2 import StatusResponse

_ALARM = re.compile(r"(?:memberID:\s*(\d+)\s+)?alarm:\s*(\w+)")


class Reported(NamedTuple):
    """A condition that a node reports."""

    condition: Condition
    member: int  # the member concerned; 0 for an alarm that names none
    detail: str = ""


def conditions_in(status: StatusResponse) -> list[Reported]:
    """Return the conditions that a node reports, or else those that its errors stand for."""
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
        known = BY_REASON.get(error.partition(": ")[2])  # after "raftkv: " or "etcdserver: "
        reported.append(Reported(known, own_id) if known else Reported(_unknown("node_error"), own_id, error))
    return reported


def _unknown(name: str) -> Condition:
    summary = "The node reports a problem that this version of raftkv does not know."
    return Condition(name, "warning", summary, "Read the node's log.", "troubleshooting")


def alarms_in(errors: Iterable[str]) -> list[tuple[int, str]]:
    """Return (member id, kind) for each alarm. The id is 0 if the alarm names no member."""
    return [(int(match[1] or 0), match[2]) for match in map(_ALARM.match, errors) if match]


def other_errors(errors: Iterable[str]) -> list[str]:
    """Return the errors that are not alarms."""
    return [error for error in errors if not _ALARM.match(error)]
