"""Checks the health of nodes, for `health` and `doctor`.

The checks are whether a linearizable read succeeds, whether alarms are active, and whether a member has lost its vote.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Sequence

from raftkv._pb.cluster_pb2 import Member, MemberListRequest
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv._pb.maintenance_pb2 import AlarmRequest, AlarmType
from raftkv.cli.admin.targets import endpoint_of
from raftkv.cli.common.calls import NodeClient, query_endpoints
from raftkv.cli.common.options import Settings
from raftkv.client.for_cli import AuthError, RaftkvError, alarms_in, methods
from raftkv.common.conditions import CONDITIONS
from raftkv.rpc.probes import HEALTH_KEY, PROBE_HEADERS

_NOT_ON_RECORD = CONDITIONS["store_not_on_record"].reason


@dataclasses.dataclass(frozen=True, slots=True)
class Health:
    """The result of the health check of one node."""

    # The reason why the node is unhealthy, or "" if it is healthy.
    error: str = ""
    # The duration of the linearizable read, or None if that read failed.
    took_s: float | None = None
    alarms: tuple[str, ...] = ()


async def check_health(node: NodeClient) -> Health:
    """Check a node's health with a linearizable read, and look for active alarms.

    An alarm makes the node unhealthy if it also makes the node's HTTP endpoint /health fail.
    """
    node.headers = PROBE_HEADERS
    member = 0
    alarms = None
    # Take the alarms from the status if possible, because the Alarm call needs a quorum and the status does not.
    # However, the status may need root's credentials.
    with contextlib.suppress(AuthError):
        status = await node.status()
        member = status.header.member_id
        alarms = alarms_in(status.errors)
    errors = []
    took_s = None
    was_key_read = False
    try:
        took_s, was_key_read = await timed_read(node)
        if alarms is None:
            response = await node.call(methods.ALARM, AlarmRequest(all_types=True))
            names = {number: name for name, number in AlarmType.items()}
            member = response.header.member_id
            alarms = [(each.memberID, names.get(each.alarm, str(each.alarm))) for each in response.alarms]
    except RaftkvError as error:
        errors.append(error.message)
    kinds = tuple(sorted({kind for _, kind in alarms or ()}))
    # LOST_WRITES concerns the past, so it does not make a node unhealthy. A replica that differs from the majority
    # stops only its own node. A CORRUPT alarm about another member therefore does not count either, provided that this
    # node has served the health check's read of a key.
    is_stopped = any(
        kind != "LOST_WRITES" and not (kind == "CORRUPT" and owner != member and was_key_read)
        for owner, kind in alarms or ()
    )
    if is_stopped or (errors and kinds):
        errors.append(alarms_text(kinds))
    return Health("; ".join(errors), took_s, kinds)


def check_votes(settings: Settings, results: Sequence[tuple[str, Health]]) -> list[tuple[str, Health]]:
    """Return the endpoints' results, with an error added for each member that has lost its right to vote.

    Such a member's data directory is new, copied or rolled back. The member itself does not learn that it cannot vote
    until shortly after it has caught up, whereas its peers notice as soon as it connects. This function therefore asks
    every node whose health read has succeeded, and does so after all reads.
    """
    errors: dict[str, str] = {}
    readable = [endpoint for endpoint, health in results if health.took_s is not None]
    for endpoint, members in query_endpoints(settings, readable, _list_members):
        if isinstance(members, RaftkvError):
            errors.setdefault(endpoint, members.message)
            continue
        for member in members:
            if member.standing == _NOT_ON_RECORD and member.clientURLs and not member.isLearner:
                errors[endpoint_of(member)] = (
                    f"it has no vote ({_NOT_ON_RECORD}), because its data directory is new, copied or rolled back; "
                    f"run `raftkv member replace {member.name}`"
                )
    return [(endpoint, _with_error(health, errors.get(endpoint, ""))) for endpoint, health in results]


async def _list_members(node: NodeClient) -> Sequence[Member]:
    node.headers = PROBE_HEADERS
    return (await node.call(methods.MEMBER_LIST, MemberListRequest())).members


def _with_error(health: Health, error: str) -> Health:
    return dataclasses.replace(health, error="; ".join(filter(None, (health.error, error))))


def alarms_text(kinds: tuple[str, ...]) -> str:
    """Return a text that lists the alarms. Its wording is that of etcdctl 3.5, because scripts search for it."""
    return f"Active Alarm(s): {' '.join(kinds)}"


async def timed_read(node: NodeClient) -> tuple[float, bool]:
    """Make a linearizable read. Return its duration in seconds, and whether the caller was allowed to read a key."""
    started_at = time.perf_counter()
    try:
        await node.call(methods.RANGE, RangeRequest(key=HEALTH_KEY))
    except AuthError as error:
        if error.code == "AUTH_FAILED":
            # The user name or password is wrong.
            raise
        # A node can deny access without having a quorum, so the error says nothing about its health. Fall back to a
        # linearizable MemberList call, which needs a quorum but no permissions.
        started_at = time.perf_counter()
        await node.call(methods.MEMBER_LIST, MemberListRequest(linearizable=True))
        return time.perf_counter() - started_at, False
    return time.perf_counter() - started_at, True
