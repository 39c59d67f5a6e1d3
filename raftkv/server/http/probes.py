"""The HTTP endpoints /version, /health, /livez and /readyz, with the same checks and responses as etcd.

By default, /health and /readyz fail whenever the gRPC health service reports NOT_SERVING. The node then has
`not_serving_reasons`, such as a missing leader. If the node is serving, both endpoints test a linearizable read.

A node that is *out of service* rejects all data requests, for example because it is not a member. It fails /health and
/readyz, even /health?serializable=true, but passes /livez: a restart would not help, and a crash loop would hide the
log line that tells the operator what to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qs

import msgspec

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, LOST_WRITES, AlarmType
from raftkv.common.unreadable import Unreadable
from raftkv.server.errors import RequestError
from raftkv.server.health.verdict import DIFFERS
from raftkv.server.http.connection import JSON, Handler, HttpConnection, HttpRequest
from raftkv.server.node_api import NodeApi
from raftkv.server.services.maintenance import ETCD_VERSION, NO_LEADER_REASONS
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import NodeFatal

READ_TIMEOUT_S: Final = 3.0
"""The timeout for a probe's linearizable read."""

Check = Callable[[], Awaitable[str]]
"""A health check. It returns a description of the problem, or "" on success."""


async def version(connection: HttpConnection, request: HttpRequest) -> None:
    """Respond with the etcd version that raftkv is compatible with."""
    versions = dict.fromkeys(("etcdserver", "etcdcluster", "storage"), ETCD_VERSION)
    connection.respond(HTTPStatus.OK, msgspec.json.encode(versions), JSON)


class Probes:
    """The probes of one node."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node

    def pages(self) -> dict[str, Handler]:
        """Return the handlers by path. Each individual check also gets a path, such as /readyz/non_learner."""
        liveness_checks: dict[str, Check] = {"serializable_read": self._serializable_read}
        readiness_checks: dict[str, Check] = {
            "data_corruption": self._data_corruption,
            "serializable_read": self._client_read,
            "linearizable_read": self._linearizable_read,
            "non_learner": self._non_learner,
        }
        pages: dict[str, Handler] = {"/health": self._health}
        for path, checks in (("/livez", liveness_checks), ("/readyz", readiness_checks)):
            pages[path] = partial(_run_checks, checks)
            pages.update({f"{path}/{name}": partial(_run_checks, {name: check}) for name, check in checks.items()})
        return pages

    async def _health(self, connection: HttpConnection, request: HttpRequest) -> None:
        query = parse_qs(request.query)
        reason = await self._unhealthy_reason(query.get("exclude", []), query.get("serializable") == ["true"])
        self._node.measures.health_checks[not reason] += 1
        body = msgspec.json.encode({"health": "false" if reason else "true", "reason": reason})
        connection.respond(HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK, body, JSON)

    async def _unhealthy_reason(self, excluded_alarms: list[str], is_serializable: bool) -> str:
        # A node that is out of service fails the check, unless the reason is that its replica is corrupt (`DIFFERS`).
        # The loop below reports that case as etcd's alarm CORRUPT, so that the request can exclude it.
        if self._node.out_of_service not in ("", DIFFERS):
            return f"RANGE ERROR:{self._node.out_of_service}"
        for alarm in self._alarms():
            if (name := AlarmType.Name(AlarmType.ValueType(alarm))) not in excluded_alarms:
                return f"ALARM {name}"
        if not is_serializable and self._node.not_serving_reasons & NO_LEADER_REASONS:
            return "RAFT NO LEADER"
        failure = await (self._serializable_read() if is_serializable else self._linearizable_read())
        return failure and f"RANGE ERROR:{failure}"

    def _alarms(self) -> list[int]:
        """Return the types of the active alarms. Omit LOST_WRITES, and the CORRUPT alarms of diverged peers."""
        machine = self._node.machine
        # A member has *diverged* if its state differs from the majority's.
        diverged_peers = machine.alarms.diverged_members - {self._node.node_id}
        return sorted(
            {
                alarm_type
                for member, alarm_type in machine.alarms.active
                if alarm_type != LOST_WRITES and (alarm_type != CORRUPT or member not in diverged_peers)
            }
        )

    async def _data_corruption(self) -> str:
        # This node may know that its own state has diverged before an alarm is raised.
        return "alarm activated: CORRUPT" if CORRUPT in self._alarms() or DIFFERS in self._node.verdict.reasons else ""

    async def _serializable_read(self) -> str:
        try:
            self._node.machine.range(RangeRequest(key=b"\0", keys_only=True))
        except Unreadable:
            # The check passes, because a damaged record is reported and repaired elsewhere. A restart would not help,
            # and the node still serves the other records.
            pass
        except (NodeFatal, StateDamaged) as error:
            # `exit_fatal` exits the process, so the `return` below is normally not reached.
            self._node.exit_fatal(error)
            return "the state cannot be read"
        return ""

    async def _client_read(self) -> str:
        return self._node.out_of_service or await self._serializable_read()

    async def _linearizable_read(self) -> str:
        if reasons := self._node.not_serving_reasons:
            return ", ".join(sorted(reasons))
        # The check passes while a large command is being applied. Such a command delays reads on every node, so a
        # failure would take all nodes out of a load balancer.
        try:
            if not self._node.is_applying_long:
                await self._node.read_barrier(asyncio.get_running_loop().time() + READ_TIMEOUT_S)
        except RequestError:
            return "" if self._node.is_applying_long else "etcdserver: request timed out"
        return ""

    async def _non_learner(self) -> str:
        return "" if self._node.conf.is_voter(self._node.node_id) else "not supported for learner"


async def _run_checks(checks: Mapping[str, Check], connection: HttpConnection, request: HttpRequest) -> None:
    query = parse_qs(request.query, keep_blank_values=True)
    problem_by_check = {name: await check() for name, check in checks.items() if name not in query.get("exclude", ())}
    lines = "".join(
        f"[-]{name} failed: {error}\n" if error else f"[+]{name} ok\n" for name, error in problem_by_check.items()
    )
    if any(problem_by_check.values()):
        connection.respond(HTTPStatus.SERVICE_UNAVAILABLE, f"{lines}\n".encode())
    else:
        connection.respond(HTTPStatus.OK, f"{lines if 'verbose' in query else ''}ok\n".encode())
