"""The Cluster service, which lists and changes the members. It is etcd's v3 Cluster API plus `MemberReplace`.
`MemberReplace` readmits a member whose disk was lost: the member becomes a learner, catches up, and votes again.

Any node accepts a membership change and forwards it to the leader. If leadership is moving or another change is
pending, the node retries until the caller's deadline or the configured `request_timeout_s`, whichever comes first.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from raftkv._pb.cluster_pb2 import MemberListRequest, MemberListResponse
from raftkv.raft import errors as raft_errors
from raftkv.server.auth.access import Access, Caller, RequiredLogin
from raftkv.server.errors import NoLeader, RequestError, RequestTimeout
from raftkv.server.grpc_errors import RelayedError
from raftkv.server.health.verdict import Needs
from raftkv.server.members.changes import MemberChanges, members_to_wire
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.methods import Context, Service, ServiceMethod, deadline_of

RETRY_S = 0.05
"""The pause between two attempts at a membership change."""
CATCH_UP_S = 0.5
"""After forwarding a membership change to the leader, a follower waits at most this long until the change is applied
locally. The client's next MemberList on this follower then shows the change.
"""
_RETRYABLE_ERRORS = (raft_errors.NotLeader, raft_errors.ConfChangePending, raft_errors.TransferInProgress)
"""The errors after which a membership change is retried when this node is the leader."""
_RETRYABLE_ERROR_NAMES = ("NOT_LEADER", "LEADER_CHANGED", "CONF_CHANGE_PENDING", "NO_LEADER")
"""The names of the errors that cause a retry when this node has forwarded a membership change to the leader."""


class ClusterService:
    """Serves raftkv.v1.Cluster, which has the methods of etcdserverpb.Cluster and `MemberReplace`.

    `node` is the local node. `access` identifies each caller, because membership changes require root permissions.
    """

    def __init__(self, node: NodeApi, access: Access) -> None:
        self._access = access
        self._node = node
        # `MemberChanges` has the handlers that execute membership changes on the leader.
        self._changes = MemberChanges(node)

    def service(self) -> Service:
        """Return the definition of the etcd-compatible methods, registered under raftkv's and etcd's service names."""
        # No method here is subject to the limits on in-flight requests.
        method_names = [name for name in self._changes.handlers_by_method if name != "MemberReplace"]
        return Service(
            ("raftkv.v1.Cluster", "etcdserverpb.Cluster"),
            (
                ServiceMethod(
                    "MemberList",
                    self.member_list,
                    inflight_limited=False,
                    login=RequiredLogin.NONE,
                    strict_login=RequiredLogin.ANY_USER,
                    needs=Needs.NOTHING,
                ),
                *(
                    ServiceMethod(name, self._make_handler(name), mutates=True, inflight_limited=False)
                    for name in method_names
                ),
            ),
        )

    def raftkv_only_service(self) -> Service:
        """Return the definition of `MemberReplace`, which is registered only under raftkv's service name."""
        replace = ServiceMethod(
            "MemberReplace", self._make_handler("MemberReplace"), mutates=True, inflight_limited=False
        )
        return Service(("raftkv.v1.Cluster",), (replace,))

    async def member_list(self, raw: bytes, context: Context) -> bytes:
        """List the members. A linearizable request sees every change that was committed before the call."""
        request = MemberListRequest.FromString(raw)
        if request.linearizable:
            self._node.verdict.check(Needs.LOG)
            # Wait until this node has applied everything that is committed.
            await self._node.read_barrier(deadline_of(context))
        response = MemberListResponse(members=members_to_wire(self._node), history=self._node.lineage_id)
        # As in etcd, this header has no revision.
        fill_header(self._node, response.header)
        return response.SerializeToString()

    def _make_handler(self, name: str) -> Callable[[bytes, Context], Awaitable[bytes]]:
        async def handler(raw: bytes, context: Context) -> bytes:
            with self._access.audit(name, raw, context):
                return await self._execute_on_leader(self._access.caller(context), name, raw, deadline_of(context))

        return handler

    async def _execute_on_leader(self, caller: Caller, method_name: str, raw: bytes, deadline: float | None) -> bytes:
        """Execute the serialized request `raw` locally if this node is the leader, and otherwise forward it."""
        node = self._node
        loop = asyncio.get_running_loop()
        retry_deadline = loop.time() + node.config.request_timeout_s
        if deadline is not None:
            retry_deadline = min(retry_deadline, deadline)
        while True:
            node.verdict.check()
            # `last_error` is raised if there is no time left to retry.
            last_error: Exception = NoLeader()
            try:
                if node.leader == node.node_id:
                    caller.check_root()
                    return await self._changes.handlers_by_method[method_name](raw, retry_deadline)
                # `node.leader` is 0 while no leader is known.
                if node.leader:
                    # The leader does not check the permissions of a forwarded request. So this node checks them, after
                    # `read_barrier` has brought its users and roles up to date.
                    await node.read_barrier(retry_deadline)
                    caller.check_root()
                    response = await node.members.ask_leader(method_name, raw, retry_deadline)
                    # Ignore a failed read barrier, which occurs if the change has removed this node from the cluster.
                    with contextlib.suppress(RequestError):
                        await node.read_barrier(min(retry_deadline, loop.time() + CATCH_UP_S))
                    return response + self._encode_local_header()
            except _RETRYABLE_ERRORS as error:
                last_error = error
            except RelayedError as error:
                # The leader returned an error, whose gRPC status is in `error.status`. A retry is safe only if the
                # change certainly did not take effect.
                if error.status.name not in _RETRYABLE_ERROR_NAMES or error.status.executed != "no":
                    raise
                last_error = error
            except OSError:
                # The leader could not be reached or has refused this node, so nothing was executed.
                last_error = RequestTimeout(executed="no")
            if loop.time() + RETRY_S >= retry_deadline:
                raise last_error
            await asyncio.sleep(RETRY_S)

    def _encode_local_header(self) -> bytes:
        """Return this node's serialized header, to be appended to a response from the leader.

        Clients learn from the header which member they are connected to, so this node's header must replace the
        leader's. Appending achieves that: if a field occurs twice, protobuf keeps the later values.
        `MemberListResponse` works for every method, because all responses use the same field number for the header.
        """
        response = MemberListResponse()
        fill_header(self._node, response.header)
        return response.SerializeToString()
