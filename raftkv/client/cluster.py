"""Calls about the cluster itself: its members, the status of its nodes, its leader."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from raftkv._pb import cluster_pb2, maintenance_pb2
from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.one_node import call_endpoint
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.grace import as_one_call
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.errors import InvalidRequest, RaftkvError
from raftkv.client.methods import (
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_PROMOTE,
    MEMBER_REMOVE,
    MEMBER_REPLACE,
    MEMBER_UPDATE,
    MOVE_LEADER,
    STATUS,
)
from raftkv.client.options import DEFAULT, TimeoutArg
from raftkv.client.results import EndpointStatus, Member, Status


class Cluster:
    """Shows and changes the members and the leader of the cluster. It is available as `client.cluster`.

    This class is for asyncio. Its blocking twin is `raftkv.BlockingCluster`.

    ```python
    for member in await client.cluster.members():
        print(member.id, member.name)
    ```
    """

    __slots__ = ("_context",)

    def __init__(self, context: ClientContext) -> None:
        self._context = context

    async def members(
        self, *, linearizable: bool = True, endpoint: str | None = None, timeout: TimeoutArg = DEFAULT
    ) -> tuple[Member, ...]:
        """Return the members of the cluster.

        Args:
            linearizable: if False, a single node answers from its local member list, which works even without a quorum.
            endpoint: the endpoint to ask. By default, the client chooses one and fails over.
            timeout: overrides the client's timeout for this call.

        Raises:
            Unavailable: the member list could not be read in time.

        Same as etcd v3 `MemberList`.
        """
        context = self._context
        request = cluster_pb2.MemberListRequest(linearizable=linearizable)
        if endpoint is None:
            purpose = RoutingPurpose.READ if linearizable else RoutingPurpose.INSPECTION
            response = await context.call(MEMBER_LIST, request, purpose, timeout)
        else:
            response = await call_endpoint(context, context.pool.select(endpoint)[0], MEMBER_LIST, request, timeout)
        return _members_from_pb(response.members)

    async def add(
        self,
        peer: str | Sequence[str],
        *,
        name: str = "",
        learner: bool = False,
        timeout: TimeoutArg = DEFAULT,
    ) -> Member:
        """Add a member. It starts as a learner, and is promoted to voter automatically once it has caught up.

        Args:
            peer: one or more addresses at which the new member listens for other nodes, each as `host:port` or a URL.
            name: the member's name, if known already.
            learner: whether the member stays a learner until `promote`.
            timeout: overrides the client's timeout for this call.

        Raises:
            InvalidRequest: the cluster refused the change.
            OutcomeUnknown: the request was sent and no response arrived; check `members`.
            Unavailable: the change was not made.

        Same as etcd v3 `MemberAdd`, except that etcd makes the member a voter immediately.
        """
        request = cluster_pb2.MemberAddRequest(peerURLs=_urls(peer), isLearner=learner, name=name)
        response = await self._context.call(MEMBER_ADD, request, RoutingPurpose.WRITE, timeout)
        return _members_from_pb([response.member])[0]

    @as_one_call
    async def remove(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """Remove a member, given by id or name. Returns the remaining members. Raises the same errors as `add`.

        Same as etcd v3 `MemberRemove`.
        """
        request = cluster_pb2.MemberRemoveRequest(ID=await self._id_of(member, timeout))
        return _members_from_pb(
            (await self._context.call(MEMBER_REMOVE, request, RoutingPurpose.WRITE, timeout)).members
        )

    @as_one_call
    async def update(
        self, member: int | str, peer: str | Sequence[str], *, timeout: TimeoutArg = DEFAULT
    ) -> tuple[Member, ...]:
        """Change the address where a member listens for other nodes. Raises the same errors as `add`.

        `member` is an id or a name. `peer` is one or more addresses, as in `add`.

        Same as etcd v3 `MemberUpdate`.
        """
        request = cluster_pb2.MemberUpdateRequest(ID=await self._id_of(member, timeout), peerURLs=_urls(peer))
        return _members_from_pb(
            (await self._context.call(MEMBER_UPDATE, request, RoutingPurpose.WRITE, timeout)).members
        )

    @as_one_call
    async def promote(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """Turn a learner that has caught up into a voter. Raises the same errors as `add`.

        Same as etcd v3 `MemberPromote`.
        """
        request = cluster_pb2.MemberPromoteRequest(ID=await self._id_of(member, timeout))
        return _members_from_pb(
            (await self._context.call(MEMBER_PROMOTE, request, RoutingPurpose.WRITE, timeout)).members
        )

    @as_one_call
    async def replace(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """Readmit a member whose disk was lost or replaced. Raises the same errors as `add`.

        The member becomes a learner, catches up, and is then promoted to voter again. As a learner, it does not count
        towards the quorum. etcd has no such call; there you must remove the member and add it again.
        """
        request = cluster_pb2.MemberReplaceRequest(ID=await self._id_of(member, timeout))
        return _members_from_pb(
            (await self._context.call(MEMBER_REPLACE, request, RoutingPurpose.WRITE, timeout)).members
        )

    @as_one_call
    async def status(self, *, endpoint: str | None = None, timeout: TimeoutArg = DEFAULT) -> tuple[EndpointStatus, ...]:
        """Return the status of the node behind each endpoint, in the order of the endpoints. No quorum is needed.

        If an endpoint fails or times out, no exception is raised. In that endpoint's result, `.status` is None and
        `.error` gives the reason. With `endpoint`, only that one is asked.

        Same as etcd v3 `Status` at every endpoint.
        """
        endpoints = self._context.pool.select(endpoint)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._status_of(each, timeout)) for each in endpoints]
        return tuple(task.result() for task in tasks)

    async def _status_of(self, endpoint: Endpoint, timeout: TimeoutArg) -> EndpointStatus:
        try:
            response = await call_endpoint(self._context, endpoint, STATUS, maintenance_pb2.StatusRequest(), timeout)
        except RaftkvError as error:
            return EndpointStatus(endpoint.address, status=None, error=error.message)
        header = response.header
        status = Status(
            member_id=header.member_id,
            cluster_id=header.cluster_id,
            version=response.version,
            leader=response.leader,
            raft_term=response.raftTerm,
            raft_index=response.raftIndex,
            raft_applied_index=response.raftAppliedIndex,
            revision=header.revision,
            db_size=response.dbSize,
            db_size_in_use=response.dbSizeInUse,
            is_learner=response.isLearner,
            errors=tuple(response.errors),
            exposure=response.exposure,
        )
        return EndpointStatus(endpoint.address, status)

    @as_one_call
    async def move_leader(self, target: int | str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Transfer leadership to another member.

        Args:
            target: the member's id or name.
            timeout: overrides the client's timeout for this call.

        Raises:
            InvalidRequest: there is no such member, or it cannot lead.
            LeaderChanged: the leader is not among the endpoints, or has just changed.
            OutcomeUnknown: the request was sent and no response arrived.
            Unavailable: leadership was not transferred.

        Same as etcd v3 `MoveLeader`, except that the SDK finds the leader by itself.
        """
        target_id = await self._id_of(target, timeout)
        try:
            request = maintenance_pb2.MoveLeaderRequest(targetID=target_id)
        except ValueError as error:
            raise InvalidRequest(f"target: {error}", code="INVALID_ARGUMENT") from None
        await self._context.call(MOVE_LEADER, request, RoutingPurpose.LEADER, timeout)
        # Refresh the client's cached leader in the background.
        self._context.pool.monitor.find_leader()

    async def _id_of(self, member: int | str, timeout: TimeoutArg) -> int:
        if isinstance(member, str):
            return await self._id_of_name(member, timeout)
        # Accept a `Member` object in place of its id.
        member = getattr(member, "id", member)
        if not 0 <= member < 1 << 64:
            raise InvalidRequest(f"{member} is not a valid 64-bit member id", code="INVALID_ARGUMENT")
        return member

    async def _id_of_name(self, name: str, timeout: TimeoutArg) -> int:
        members = await self.members(timeout=timeout)
        for member in members:
            if member.name == name:
                return member.id
        member_names = ", ".join(sorted(member.name for member in members))
        raise InvalidRequest(f"there is no member named {name!r} (members: {member_names})", code="MEMBER_NOT_FOUND")


def _members_from_pb(members: Iterable[cluster_pb2.Member]) -> tuple[Member, ...]:
    return tuple(
        Member(
            member.ID,
            member.name,
            tuple(member.peerURLs),
            tuple(member.clientURLs),
            member.isLearner,
            member.standing,
            member.joining,
        )
        for member in members
    )


def _urls(peer: str | Sequence[str]) -> list[str]:
    addresses = [peer] if isinstance(peer, str) else peer
    return [address if "://" in address else f"http://{address}" for address in addresses]


def version_text(status: maintenance_pb2.StatusResponse) -> str:
    """Return the version that a node runs, for a person to read."""
    return f"raftkv {status.raftkv_version}" if status.raftkv_version else f"etcd API {status.version}"
