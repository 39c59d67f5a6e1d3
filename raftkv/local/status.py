"""Collects the status of each node of a local cluster: the state of its process, and its Status RPC response.

This code runs in the supervisor, the process that starts and controls the nodes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client.status_errors import alarms_in
from raftkv.common.pickles import loads_older_pickles
from raftkv.local.errors import LocalClusterError
from raftkv.local.process import NodeProcess

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from raftkv._pb import maintenance_pb2
    from raftkv.client.connections.tls import TLS
    from raftkv.rpc.channel import Channel
    from raftkv.rpc.dialing import ClientTls

_AUTH_ERROR_CODES = ("UNAUTHENTICATED", "PERMISSION_DENIED")
# `Probe.check_write` grants a test lease and revokes it. If the revocation fails, the lease expires after this time.
_TEST_LEASE_TTL_S = 10

ResponseT = TypeVar("ResponseT", bound="Message")


class NoAnswer(LocalClusterError):
    """A call to a node got no successful response. The message gives the reason."""


class NotAllowed(NoAnswer):
    """A node rejected a call because authentication is enabled.

    The supervisor has no password, so it can authenticate only in a cluster with TLS, by its client certificate.
    """


@loads_older_pickles
@dataclasses.dataclass(frozen=True, slots=True)
class NodeRow:
    """The status of one node. If the node did not respond, the fields from `member_id` to `lag` are None."""

    name: str
    process: str
    """The process state: "running", "paused" or "exited"."""
    role: str
    """The node's role: "leader", "follower", "learner", or one of the following.

    - "deposed": the node claims to be the leader, but another node leads in a later term.
    - "no leader": the node does not know of a leader.
    - "silent": the node did not respond.
    """
    client: str
    """The client address (host:port)."""
    peer: str
    """The peer address (host:port)."""
    pid: int | None = None
    exit_code: int | None = None
    """The exit code, or -N if signal N killed the process.

    The value is None while the process runs. It is also None if another supervisor started the process, as happens
    during an upgrade, because only a process's parent learns its exit code.
    """
    starts: int = 0
    """How many times the supervisor has started the node."""
    member_id: int | None = None
    leader_id: int | None = None
    """The leader's member id, or None if this node knows no leader."""
    term: int | None = None
    commit: int | None = None
    """The node's commit index."""
    applied: int | None = None
    """The index of the last entry that the node has applied."""
    lag: int | None = None
    """The number of committed entries that this node has not applied yet. None if there is no leader."""
    rss_bytes: int | None = None
    alarms: list[str] = dataclasses.field(default_factory=list, hash=False)
    """The kinds of the cluster's active alarms, as far as this node knows."""

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-serializable dict."""
        return dataclasses.asdict(self)


def row_from_dict(values: Mapping[str, Any]) -> NodeRow:
    """Build a row from the output of `NodeRow.as_dict`. Ignore unknown fields, which newer versions may add."""
    return NodeRow(**{field.name: values[field.name] for field in dataclasses.fields(NodeRow) if field.name in values})


class Probe:
    """Makes single RPCs to one node, using the SDK's gRPC transport. The benchmarks also use it for etcd nodes."""

    def __init__(self, address: str, tls: TLS | None = None) -> None:
        self._tls: ClientTls | None = None if tls is None else tls._secured()
        self.address = address
        self._channel: Channel | None = None

    async def status(self, timeout_s: float) -> maintenance_pb2.StatusResponse | None:
        """Return the node's status, or None if it did not respond in time."""
        from raftkv._pb import maintenance_pb2

        try:
            return await self._call(
                "Maintenance/Status", maintenance_pb2.StatusRequest(), maintenance_pb2.StatusResponse, timeout_s
            )
        except NoAnswer:
            return None

    async def move_leader(self, member_id: int, timeout_s: float) -> None:
        """Make this node, which must be the leader, transfer leadership to another member.

        Raises:
            NoAnswer: the transfer failed.
        """
        from raftkv._pb import maintenance_pb2

        request = maintenance_pb2.MoveLeaderRequest(targetID=member_id)
        await self._call("Maintenance/MoveLeader", request, maintenance_pb2.MoveLeaderResponse, timeout_s)

    async def check_write(self, timeout_s: float) -> None:
        """Check that this node can commit writes, by granting and revoking a lease. No keys are changed.

        Raises:
            NoAnswer: the write failed.
        """
        from raftkv._pb import lease_pb2

        grant_response = await self._call(
            "Lease/LeaseGrant",
            lease_pb2.LeaseGrantRequest(TTL=_TEST_LEASE_TTL_S),
            lease_pb2.LeaseGrantResponse,
            timeout_s,
        )
        revoke_request = lease_pb2.LeaseRevokeRequest(ID=grant_response.ID)
        await self._call("Lease/LeaseRevoke", revoke_request, lease_pb2.LeaseRevokeResponse, timeout_s)

    async def clear_space_alarms(self, timeout_s: float) -> None:
        """Deactivate every member's NOSPACE alarm. Raise NoAnswer on failure."""
        from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest, AlarmResponse

        alarm_response = await self._call(
            "Maintenance/Alarm", AlarmRequest(action=AlarmRequest.GET), AlarmResponse, timeout_s
        )
        for member_alarm in alarm_response.alarms:
            if member_alarm.alarm == NOSPACE:
                request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member_alarm.memberID, alarm=NOSPACE)
                await self._call("Maintenance/Alarm", request, AlarmResponse, timeout_s)

    async def _call(self, method: str, request: Message, response_type: type[ResponseT], timeout_s: float) -> ResponseT:
        """Call a unary method such as "Maintenance/Status" and return its response. Raise NoAnswer on failure."""
        from raftkv.client.connections.endpoint import LIMITS
        from raftkv.rpc.channel import SHUTDOWN, TRANSIENT_FAILURE, Channel
        from raftkv.rpc.grpc_library import rpc_errors

        # Replace a channel that has failed, because a new channel connects at once, without a backoff. Also replace a
        # channel that was shut down because its event loop ended.
        if self._channel is None or self._channel.get_state() in (TRANSIENT_FAILURE, SHUTDOWN):
            self.close()
            self._channel = Channel(self.address, LIMITS, self._tls)
        start = self._channel.unary_unary(
            f"/etcdserverpb.{method}", type(request).SerializeToString, response_type.FromString
        )
        try:
            return await start(request, timeout=timeout_s)
        except rpc_errors() as error:
            reason = error.details() or error.code().name
            # A call without any credentials fails with INVALID_ARGUMENT, so it is recognized by its error text.
            is_auth_error = error.code().name in _AUTH_ERROR_CODES or reason.endswith("user name is empty")
            raise (NotAllowed(reason) if is_auth_error else NoAnswer(reason)) from None

    def close(self) -> None:
        """Close the connection; the next call opens a new one."""
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.abort()


def role_of(status: maintenance_pb2.StatusResponse) -> str:
    """Return the role that a node claims in its status: "leader", "follower", "learner" or "no leader"."""
    if status.isLearner:
        return "learner"
    if status.leader == 0:
        return "no leader"
    return "leader" if status.leader == status.header.member_id else "follower"


def leader_of(statuses: Mapping[str, maintenance_pb2.StatusResponse | None]) -> str | None:
    """Return the leader's name, or None. If several nodes claim leadership, the highest term wins."""
    leaders = [
        (status.raftTerm, name)
        for name, status in statuses.items()
        if status is not None and status.leader == status.header.member_id != 0
    ]
    _, leader_name = max(leaders, default=(0, None))
    return leader_name


def is_healthy(statuses: Mapping[str, maintenance_pb2.StatusResponse | None]) -> bool:
    """Return whether the given nodes form a healthy cluster.

    Every node must have responded without errors and must have applied at least one entry. All nodes must report the
    same term and the same leader. That leader must be one of the given nodes.
    """
    responses = [status for status in statuses.values() if status is not None]
    return (
        0 < len(responses) == len(statuses)
        and len({(status.leader, status.raftTerm) for status in responses}) == 1
        and responses[0].leader != 0
        and leader_of(statuses) is not None
        and all(status.raftAppliedIndex > 0 for status in responses)
        # A LOST_WRITES alarm does not make the cluster unhealthy. It reports a past loss, and the nodes still serve
        # requests.
        and all(error.endswith("alarm:LOST_WRITES") for status in responses for error in status.errors)
    )


def make_rows(
    nodes: Sequence[tuple[NodeProcess, str, str]],
    statuses: Mapping[str, maintenance_pb2.StatusResponse | None],
) -> list[NodeRow]:
    """Build one row per node.

    Args:
        nodes: (process, client address, peer address) for each node.
        statuses: maps a node name to its Status response, or to None if the node did not respond.
    """
    leader = leader_of(statuses)
    leader_status = statuses[leader] if leader is not None else None
    rows = []
    for process, client, peer in nodes:
        status = statuses.get(process.name)
        alive = process.alive
        row = NodeRow(
            name=process.name,
            process=("paused" if process.is_stopped() else "running") if alive else "exited",
            role="silent" if status is None else role_of(status),
            client=client,
            peer=peer,
            pid=process.pid,
            exit_code=process.exit_code,
            starts=process.starts,
            rss_bytes=process.rss_bytes(),
        )
        if status is not None:
            row = dataclasses.replace(
                row,
                role="deposed" if row.role == "leader" and process.name != leader else row.role,
                member_id=status.header.member_id,
                leader_id=status.leader or None,
                term=status.raftTerm,
                commit=status.raftIndex,
                applied=status.raftAppliedIndex,
                lag=None if leader_status is None else max(0, leader_status.raftIndex - status.raftAppliedIndex),
                alarms=sorted({kind for _, kind in alarms_in(status.errors)}),
            )
        rows.append(row)
    return rows


def summarize_rows(rows: Sequence[NodeRow], statuses: Mapping[str, maintenance_pb2.StatusResponse | None]) -> str:
    """Summarize the rows, and the errors that the nodes report, in one line of an error message."""
    roles = ", ".join(f"{row.name} {row.role if row.process == 'running' else row.process}" for row in rows)
    errors = [f"{name} reports {error}" for name, status in statuses.items() if status for error in status.errors]
    return "; ".join([roles, *errors])
