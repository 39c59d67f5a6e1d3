"""The status of each node: the state of its process, and the node's answer to a Status call."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.local.errors import LocalClusterError
from raftkv.local.process import NodeProcess

if TYPE_CHECKING:
    import grpc
    from google.protobuf.message import Message

    from raftkv._pb import maintenance_pb2
    from raftkv.client.connections.tls import TLS

_CHANNEL_OPTIONS = (
    # Reconnect to a restarted node at once, not after gRPC's default backoff of seconds.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
)
_NEEDS_USER = ("UNAUTHENTICATED", "PERMISSION_DENIED")
_TEST_LEASE_TTL_S = 10  # of the lease that `Probe.write` grants; it expires if the revocation fails

M = TypeVar("M", bound="Message")


class NoAnswer(LocalClusterError):
    """A node did not answer, or refused; the text is the reason."""


class NotAllowed(NoAnswer):
    """A node refused because authentication is enabled. Without TLS, the supervisor is no user."""


@dataclasses.dataclass(frozen=True, slots=True)
class NodeRow:
    """The status of one node. If the node did not answer, the fields from `member_id` to `lag` are None."""

    name: str
    process: str
    """running, paused or exited."""
    role: str
    """One of these: leader, follower, learner, deposed (it claims to lead, but a later term has another leader),
    no leader (it knows of none), silent (it did not answer)."""
    client: str
    """host:port for clients."""
    peer: str
    """host:port for the other nodes."""
    pid: int | None = None
    exit_code: int | None = None
    """Exit code of a process that has ended; negative for a signal. None if another supervisor started the process."""
    starts: int = 0
    """How often the supervisor has started the node."""
    member_id: int | None = None
    leader_id: int | None = None
    """The member id of the node's leader; None if it knows of none."""
    term: int | None = None
    commit: int | None = None
    """The node's commit index."""
    applied: int | None = None
    """The index of the last entry that the node has applied."""
    lag: int | None = None
    """Entries that the leader has committed and this node has not applied; None without a leader."""
    rss_bytes: int | None = None

    def as_dict(self) -> dict[str, Any]:
        """The fields as plain values, for JSON."""
        return dataclasses.asdict(self)

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> NodeRow:
        """The inverse of `as_dict`. Ignores fields that a supervisor of a later version adds."""
        return cls(**{field.name: values[field.name] for field in dataclasses.fields(cls) if field.name in values})


class Probe:
    """Calls one node. It uses gRPC's API for threads, not the one for asyncio, so it works in any event loop.

    The gRPC methods have etcd's names, so that the supervisor can run etcd too, as the benchmarks do.
    """

    def __init__(self, address: str, tls: TLS | None = None) -> None:
        self._tls = tls
        self.address = address
        self._channel: grpc.Channel | None = None

    async def status(self, timeout_s: float) -> maintenance_pb2.StatusResponse | None:
        """The node's status, or None if it did not answer in time."""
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
            NoAnswer: the node did not transfer leadership. The text is the node's reason.
        """
        from raftkv._pb import maintenance_pb2

        request = maintenance_pb2.MoveLeaderRequest(targetID=member_id)
        await self._call("Maintenance/MoveLeader", request, maintenance_pb2.MoveLeaderResponse, timeout_s)

    async def write(self, timeout_s: float) -> None:
        """Make the cluster commit a write through this node. It grants and revokes a lease, so no key changes.

        Raises:
            NoAnswer: the write failed. The text is the node's reason.
        """
        from raftkv._pb import lease_pb2

        granted = await self._call(
            "Lease/LeaseGrant",
            lease_pb2.LeaseGrantRequest(TTL=_TEST_LEASE_TTL_S),
            lease_pb2.LeaseGrantResponse,
            timeout_s,
        )
        revoked = lease_pb2.LeaseRevokeRequest(ID=granted.ID)
        await self._call("Lease/LeaseRevoke", revoked, lease_pb2.LeaseRevokeResponse, timeout_s)

    async def clear_space_alarms(self, timeout_s: float) -> None:
        """Deactivate the alarm NOSPACE of every member. Raises NoAnswer."""
        from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest, AlarmResponse

        active = await self._call("Maintenance/Alarm", AlarmRequest(action=AlarmRequest.GET), AlarmResponse, timeout_s)
        for each in active.alarms:
            if each.alarm == NOSPACE:
                request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=each.memberID, alarm=NOSPACE)
                await self._call("Maintenance/Alarm", request, AlarmResponse, timeout_s)

    async def _call(self, method: str, request: Message, answer: type[M], timeout_s: float) -> M:
        """Call a method, such as "Maintenance/Status", whose answer has the type `answer`. Raises NoAnswer."""
        import grpc

        if self._channel is None and self._tls is not None:
            self._channel = grpc.secure_channel(self.address, self._tls.credentials(), options=_CHANNEL_OPTIONS)
        elif self._channel is None:
            self._channel = grpc.insecure_channel(self.address, options=_CHANNEL_OPTIONS)
        stub: Any = self._channel.unary_unary(
            f"/etcdserverpb.{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=answer.FromString,
        )
        loop = asyncio.get_running_loop()
        result: asyncio.Future[M] = loop.create_future()

        def on_done(call: Any) -> None:
            # Runs in gRPC's thread. If the loop was closed meanwhile, no task waits for the result.
            if not loop.is_closed():
                loop.call_soon_threadsafe(set_result, call)

        def set_result(call: Any) -> None:
            if result.done():
                return
            if call.cancelled():
                result.set_exception(NoAnswer("the connection was closed"))
            elif call.exception() is not None:
                reason = call.details() or call.code().name
                needs_user = call.code().name in _NEEDS_USER or reason.endswith("user name is empty")
                result.set_exception(NotAllowed(reason) if needs_user else NoAnswer(reason))
            else:
                result.set_result(call.result())

        call = stub.future(request, timeout=timeout_s)
        call.add_done_callback(on_done)
        try:
            return await result
        finally:
            call.cancel()

    def close(self) -> None:
        """Close the connection; the next call opens a new one."""
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()


def role_of(status: maintenance_pb2.StatusResponse) -> str:
    """The role that a node claims in its status: leader, follower, learner or no leader."""
    if status.isLearner:
        return "learner"
    if status.leader == 0:
        return "no leader"
    return "leader" if status.leader == status.header.member_id else "follower"


def leader_of(statuses: Mapping[str, maintenance_pb2.StatusResponse | None]) -> str | None:
    """The name of the leader. If two nodes claim to lead, the one with the higher term is the leader."""
    leaders = [
        (status.raftTerm, name)
        for name, status in statuses.items()
        if status is not None and status.leader == status.header.member_id != 0
    ]
    return max(leaders)[1] if leaders else None


def is_healthy(statuses: Mapping[str, maintenance_pb2.StatusResponse | None]) -> bool:
    """Whether all these nodes answered without errors, agree on leader and term, and the leader is one of them."""
    answers = [status for status in statuses.values() if status is not None]
    return (
        0 < len(answers) == len(statuses)
        and len({(status.leader, status.raftTerm) for status in answers}) == 1
        and answers[0].leader != 0
        and leader_of(statuses) is not None
        and all(status.raftAppliedIndex > 0 and not status.errors for status in answers)
    )


def make_rows(
    nodes: Sequence[tuple[NodeProcess, str, str]],
    statuses: Mapping[str, maintenance_pb2.StatusResponse | None],
) -> list[NodeRow]:
    """Make one row for each node, from its process, its addresses for clients and for peers, and its answer."""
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
                # A deposed leader may not know of the new term yet, and still claim to lead.
                role="deposed" if row.role == "leader" and process.name != leader else row.role,
                member_id=status.header.member_id,
                leader_id=status.leader or None,
                term=status.raftTerm,
                commit=status.raftIndex,
                applied=status.raftAppliedIndex,
                lag=None if leader_status is None else max(0, leader_status.raftIndex - status.raftAppliedIndex),
            )
        rows.append(row)
    return rows


def summary(rows: Sequence[NodeRow]) -> str:
    """All rows in one line, for error messages."""
    return ", ".join(f"{row.name} {row.role if row.process == 'running' else row.process}" for row in rows)
