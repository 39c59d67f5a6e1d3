"""Decides what `doctor` reports if the members' data belongs to different lineages. This module does no I/O.

If no lineage has a leader, the nodes are in a *stalemate*. Every node then reports `another history`, so the conditions
do not show which node differs. However, each node's member list gives that standing only to the node itself and to the
peers whose lineage differs from its own.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator

from raftkv._pb.cluster_pb2 import Member
from raftkv._pb.maintenance_pb2 import StatusResponse
from raftkv.cli.admin.doctor_records import Finding, Survey, from_table, name_of
from raftkv.client.for_cli import conditions_in
from raftkv.common.conditions import CONDITIONS, RECOVER

ANOTHER_HISTORY = CONDITIONS["another_history"]
_EMPTY_REVISION = 1
_ASK_FOR_ADDRESS = (
    "If the serving members have returned to their data from before a restore or recovery, first add the client "
    "address of {} to --endpoints, so that doctor can compare the revisions."
)
_CHOOSE = (
    "Start the members that are down: the cluster resumes if a majority of its voters has the same data. Otherwise "
    f"stop all nodes, and give all of them the same data, with {RECOVER} or with `raftkv snapshot restore`."
)


@dataclasses.dataclass(frozen=True, slots=True)
class _Stalemate:
    """Members of different lineages that keep each other from serving."""

    involved: frozenset[int]
    """The ids of the members that have answered doctor, or that have the same restored data as a node that has."""
    names: tuple[str, ...]
    """The members that differ from a restored majority, or all that report the problem if there is no such majority."""
    summary: str
    remedy: str


@dataclasses.dataclass(frozen=True, slots=True)
class _View:
    """What one node that reports `another history` knows about the lineages of the members."""

    members: tuple[Member, ...]
    rivals: list[Member]
    """The peers of other lineages."""
    restored: list[Member]
    """If the node was restored and has not formed its cluster yet: the node, and the peers with the same data."""


def lineage_findings(survey: Survey) -> Iterator[Finding]:
    """Yield one finding for a stalemate, or else one for each member that has data of another lineage."""
    row = ANOTHER_HISTORY
    revisions = tuple(f"{name} is at revision {status.header.revision}" for name, status, _ in survey.nodes)
    if stalemate := _find_stalemate(survey):
        yield Finding(
            row.name, row.severity, stalemate.summary, stalemate.remedy, stalemate.names, row.manual, revisions
        )
        return
    serving = [answer.address for _, status, answer in survey.nodes if status.leader]
    if survey.answers[0].address not in serving:
        # The user's own endpoints may lead only to the node that differs, which would reject the command.
        endpoints = ",".join(serving) or "HOST:PORT"
        row = row._replace(remedy=row.remedy.replace("replace NAME", f"replace NAME --endpoints {endpoints}"))
    details_by_name = {name_of(member): "" for member in _outsiders(survey)}
    for name, status, _ in survey.nodes:
        for each in conditions_in(status):
            if each.condition is ANOTHER_HISTORY:
                details_by_name[name] = each.detail
    for name, detail in details_by_name.items():
        finding = from_table(row, name, detail)
        remedy = _warning_of_reuse(survey, name) + finding.remedy
        yield dataclasses.replace(finding, remedy=remedy, details=(*finding.details, *revisions))


def members_in_conflict(survey: Survey) -> set[int]:
    """Return the ids of the running members whose silence or lack of a leader `lineage_findings` explains."""
    ids = {member.ID for member in _outsiders(survey)}
    if stalemate := _find_stalemate(survey):
        ids.update(stalemate.involved)
    for _, status, answer in survey.nodes:
        if _has_another_history(status):
            ids.add(status.header.member_id)
            ids.update(member.ID for member in _rivals_in(status, answer.members) if not survey.has_leader)
    return ids


def _warning_of_reuse(survey: Survey, name: str) -> str:
    """Return a warning if the node `name` may have served at a higher revision than the serving members, or else ""."""
    if all(each != name for each, _, _ in survey.nodes):
        return f"{_ASK_FOR_ADDRESS.format(name)} "
    serving_revision = max((status.header.revision for _, status, _ in survey.nodes if status.leader), default=0)
    for each, status, answer in survey.nodes:
        if each == name and _has_formed(answer.members) and 0 < serving_revision < status.header.revision:
            return (
                f"The serving members are issuing revisions and fencing tokens that {name} has already reached. To "
                "keep their data without that, stop all programs that write, save a backup from a serving member, and "
                "restore all nodes from it. Use the next command instead only if no client or other system remembers "
                "those revisions. "
            )
    return ""


def _has_formed(members: Iterable[Member]) -> bool:
    """Return whether a node's member list is that of a formed cluster, whose members publish their client addresses."""
    return any(member.clientURLs for member in members)


def _outsiders(survey: Survey) -> list[Member]:
    """Return the members that the running cluster rejects, because their data belongs to another lineage."""
    return [member for member in survey.members if survey.has_leader and member.standing == ANOTHER_HISTORY.reason]


def _has_another_history(status: StatusResponse) -> bool:
    """Return whether the node is out of service because it has met another lineage."""
    return any(each.condition is ANOTHER_HISTORY for each in conditions_in(status))


def _rivals_in(status: StatusResponse, members: Iterable[Member]) -> list[Member]:
    """Return the running peers of other lineages, given a node's status and its own member list."""
    return [each for each in members if each.standing == ANOTHER_HISTORY.reason and status.header.member_id != each.ID]


def _find_stalemate(survey: Survey) -> _Stalemate | None:
    """Return the stalemate that the survey shows, or None if there is none, or if one side may be serving."""
    reporters = [node for node in survey.nodes if _has_another_history(node[1])]
    views = [_view_of(status, answer.members) for _, status, answer in reporters]
    leaderless = {status.header.member_id for _, status, _ in survey.nodes}
    leaderless.update(member.ID for view in views for member in view.restored)
    # If doctor knows nothing about a majority of the voters, that majority may have a leader.
    unknown_count = sum(voter.ID not in leaderless for voter in survey.voters)
    if not reporters or survey.has_leader or not survey.voters or unknown_count > len(survey.voters) // 2:
        return None
    involved = frozenset(leaderless)
    for view in views:
        if view.rivals and len(view.restored) > len(view.members) // 2:
            summary = f"Its data differs from the restored data of {_listed(view.restored)}, so no node serves."
            return _Stalemate(involved, _names(view.rivals), summary, _remedy_for(view))
    summary = "The members' data comes from different bootstraps, restores or recoveries, and no node serves."
    return _Stalemate(involved, tuple(name for name, _, _ in reporters), summary, _CHOOSE)


def _view_of(status: StatusResponse, members: tuple[Member, ...]) -> _View:
    rivals = _rivals_in(status, members)
    # A node that has data before its cluster is formed was restored. Such a node lists the name of a member only after
    # that member has connected to it.
    is_restored = status.header.revision > _EMPTY_REVISION and not _has_formed(members)
    restored = [each for each in members if each.name and each not in rivals] if is_restored else []
    return _View(members, rivals, restored)


def _remedy_for(view: _View) -> str:
    """Return the remedy for the rivals of a restored majority."""
    rivals = _listed(view.rivals)
    restored = _listed(view.restored)
    keep_rivals = f"To keep the data of {rivals} instead, stop all nodes and run {RECOVER} on that data."
    restore_rivals = (
        f"Stop {rivals}, repeat there the `raftkv snapshot restore` or `raftkv recover` that you ran for {restored}, "
        "changing only --name and --data-dir, and start it again."
    )
    steps = [restore_rivals]
    # The founding members are the first majority by name. A member whose name is unknown may be among them.
    founders = sorted(view.members, key=lambda each: each.name)[: len(view.members) // 2 + 1]
    if all(each in view.restored for each in founders):
        steps.append(f"{restored} begin to serve a few seconds after the stop.")
    elif any(each in view.rivals for each in founders):
        steps.append("Stopping alone is not enough, because the new cluster needs all its founding members.")
    return " ".join([*steps, keep_rivals])


def _names(members: Iterable[Member]) -> tuple[str, ...]:
    return tuple(sorted(member.name for member in members))


def _listed(members: Iterable[Member]) -> str:
    return ", ".join(_names(members))
