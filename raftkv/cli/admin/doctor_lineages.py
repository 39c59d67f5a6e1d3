"""Explains a cluster that cannot serve because its members' data belongs to different lineages. There is no I/O here.

In such a *stalemate*, every node reports `another history`, so the conditions do not show which node differs. However,
each node's member list gives that standing only to the node itself and to the peers whose lineage differs from its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv._pb.cluster_pb2 import Member
from raftkv._pb.maintenance_pb2 import StatusResponse
from raftkv.client.status_errors import conditions_in
from raftkv.common.conditions import CONDITIONS, RECOVER

if TYPE_CHECKING:
    from raftkv.cli.admin.doctor_findings import Survey

ANOTHER_HISTORY = CONDITIONS["another_history"]
_EMPTY_REVISION = 1
_CHOOSE = (
    "Start the members that are down: the cluster resumes if a majority of its voters has the same data. Otherwise "
    f"stop all nodes, and give all of them the same data, with {RECOVER} or with `raftkv snapshot restore`."
)


@dataclass(frozen=True, slots=True)
class Stalemate:
    """Members of different lineages that keep each other from serving."""

    involved: frozenset[int]
    """The ids of the members that have answered doctor, or that a node in the stalemate has heard from."""
    names: tuple[str, ...]
    """The members that differ from a restored majority, or all that report the problem if there is no such majority."""
    summary: str
    remedy: str


@dataclass(frozen=True, slots=True)
class _View:
    """What one node that reports `another history` knows about the lineages of the members."""

    members: tuple[Member, ...]
    rivals: list[Member]
    """The peers of other lineages."""
    restored: list[Member]
    """If the node was restored and has not formed its cluster yet: the node, and the peers with the same data."""


def has_another_history(status: StatusResponse) -> bool:
    """Return whether the node is out of service because it has met another lineage."""
    return any(each.condition is ANOTHER_HISTORY for each in conditions_in(status))


def find_stalemate(survey: Survey) -> Stalemate | None:
    """Return the stalemate that the survey shows, or None if there is none, or if one side may be serving."""
    reporters = [node for node in survey.nodes if has_another_history(node[1])]
    views = [_view_of(status, answer.members) for _, status, answer in reporters]
    leaderless = {status.header.member_id for _, status, _ in survey.nodes}
    leaderless.update(member.ID for view in views for member in view.restored)
    # If doctor knows nothing about a majority of the voters, that majority may have a leader.
    unknown_count = sum(voter.ID not in leaderless for voter in survey.voters)
    if not reporters or survey.has_leader or not survey.voters or unknown_count > len(survey.voters) // 2:
        return None
    involved = frozenset(leaderless | {member.ID for view in views for member in view.rivals})
    for view in views:
        if view.rivals and len(view.restored) > len(view.members) // 2:
            summary = f"Its data differs from the restored data of {_listed(view.restored)}, so no node serves."
            return Stalemate(involved, _names(view.rivals), summary, _restore_the_rest(view))
    summary = "The members' data comes from different bootstraps, restores or recoveries, and no node serves."
    return Stalemate(involved, tuple(name for name, _, _ in reporters), summary, _CHOOSE)


def _view_of(status: StatusResponse, members: tuple[Member, ...]) -> _View:
    own_id = status.header.member_id
    rivals = [each for each in members if each.standing == ANOTHER_HISTORY.reason and own_id != each.ID]
    # Members publish their client addresses once their cluster is formed. A node that has data but knows no such
    # address was therefore restored. It lists the name of a member only after that member has connected to it.
    is_restored = status.header.revision > _EMPTY_REVISION and not any(each.clientURLs for each in members)
    restored = [each for each in members if each.name and each not in rivals] if is_restored else []
    return _View(members, rivals, restored)


def _restore_the_rest(view: _View) -> str:
    rivals = _listed(view.rivals)
    restored = _listed(view.restored)
    # The founding members are the first majority by name. A member whose name is unknown sorts first, to be safe.
    founders = sorted(view.members, key=lambda each: each.name)[: len(view.members) // 2 + 1]
    if all(each in view.restored for each in founders):
        effect = f"{restored} begin to serve a few seconds after the stop."
    else:
        effect = "Stopping alone is not enough, because the new cluster needs all its founding members."
    return (
        f"Stop {rivals}, repeat there the `raftkv snapshot restore` or `raftkv recover` that you ran for {restored}, "
        f"changing only --name and --data-dir, and start it again. {effect} To keep the data of {rivals} instead, stop "
        f"all nodes and run {RECOVER} on that data."
    )


def _names(members: Iterable[Member]) -> tuple[str, ...]:
    return tuple(sorted(member.name for member in members))


def _listed(members: Iterable[Member]) -> str:
    return ", ".join(_names(members))
