"""Cluster: lists and changes the members. Same as etcd v3 Cluster, plus our own `MemberReplace`.

Any node accepts a change of the members and passes it to the leader. While leadership moves or another change is being
applied, the node tries again, until the caller's deadline or for `request_timeout_s`, whichever ends first.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from raftkv._pb.cluster_pb2 import MemberListRequest, MemberListResponse
from raftkv.raft import errors as raft
from raftkv.server.auth.access import Access, Caller, Needs
from raftkv.server.errors import NoLeader, RequestError, RequestTimeout
from raftkv.server.grpc_errors import Relayed
from raftkv.server.members.changes import MemberChanges, members_to_wire
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.methods import Context, Method, Service, deadline_of

RETRY_S = 0.05
"""The pause between two attempts."""
CATCH_UP_S = 0.5
"""After the leader has made a change, a follower delays its answer until it has applied the change too, so that it then
lists the new members. It answers after this time in any case."""
_RETRIED = (raft.NotLeader, raft.ConfChangePending, raft.TransferInProgress)
"""If this node leads and refuses a change with one of these errors, the change is attempted again."""
_RETRIED_NAMES = ("NOT_LEADER", "LEADER_CHANGED", "CONF_CHANGE_PENDING", "NO_LEADER")
"""If another node leads and answers with an error of one of these names, the change is attempted again too."""


class ClusterService:
    """Serves raftkv.v1.Cluster, which has the methods of etcdserverpb.Cluster and `MemberReplace`."""

    def __init__(self, node: NodeApi, access: Access) -> None:
        self._access = access
        self._node = node
        self._changes = MemberChanges(node)

    def service(self) -> Service:
        """The methods that etcd has too, ready to be registered under both names."""
        changes = [name for name in self._changes.by_name if name != "MemberReplace"]
        return Service(
            ("raftkv.v1.Cluster", "etcdserverpb.Cluster"),
            (
                Method("MemberList", self.member_list, limited=False, needs=Needs.NOTHING),
                *(Method(name, self._change(name), mutates=True, limited=False) for name in changes),
            ),
        )

    def own_service(self) -> Service:
        """`MemberReplace`, which etcd does not have, ready to be registered under raftkv's name only."""
        replace = Method("MemberReplace", self._change("MemberReplace"), mutates=True, limited=False)
        return Service(("raftkv.v1.Cluster",), (replace,))

    async def member_list(self, raw: bytes, context: Context) -> bytes:
        """List the members; with `linearizable`, including every change committed before the call."""
        request = MemberListRequest.FromString(raw)
        if request.linearizable:
            await self._node.read_barrier(deadline_of(context))
        response = MemberListResponse(members=members_to_wire(self._node))
        fill_header(self._node, response.header)  # without a revision, as etcd does in this service
        return response.SerializeToString()

    def _change(self, name: str) -> Callable[[bytes, Context], Awaitable[bytes]]:
        async def change(raw: bytes, context: Context) -> bytes:
            return await self._carry_out(self._access.caller(context), name, raw, deadline_of(context))

        return change

    async def _carry_out(self, caller: Caller, name: str, raw: bytes, deadline: float | None) -> bytes:
        """Have the leader, which may be this node, make a change. `name` is the method, `raw` the request."""
        node, loop = self._node, asyncio.get_running_loop()
        limit = loop.time() + node.config.request_timeout_s  # no attempt goes on after this time
        if deadline is not None:
            limit = min(limit, deadline)
        while True:
            fault: Exception = NoLeader()  # why this attempt failed; raised if there is no time for another one
            try:
                if node.leader == node.node_id:
                    caller.check_root()
                    return await self._changes.by_name[name](raw, limit)
                if node.leader:
                    # The leader trusts this node's check, so the check must not use an old state.
                    await node.read_barrier(limit)
                    caller.check_root()
                    response = await node.ask_leader(name, raw, limit)
                    with contextlib.suppress(RequestError):  # if the change removed this node, no leader answers it
                        await node.read_barrier(min(limit, loop.time() + CATCH_UP_S))
                    return response + self._own_header()
            except _RETRIED as refused:
                fault = refused
            except Relayed as refused:  # an error with which the leader answered
                if refused.answer.name not in _RETRIED_NAMES or refused.answer.executed != "no":
                    raise
                fault = refused
            except OSError:  # the leader could not be reached, so nothing was sent
                fault = RequestTimeout(executed="no")
            if loop.time() + RETRY_S >= limit:
                raise fault
            await asyncio.sleep(RETRY_S)

    def _own_header(self) -> bytes:
        """This node's header, encoded, to be appended to an encoded response from the leader.

        Clients learn from the header which member they are connected to, so it must not be the leader's. All responses
        of this service have the header in the same field. If a message has that field twice, protobuf keeps the values
        of the later one.
        """
        response = MemberListResponse()
        fill_header(self._node, response.header)
        return response.SerializeToString()
