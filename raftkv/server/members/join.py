"""A node without data joins a running cluster.

    --join HOST:PORT                   a member's address for clients: the node asks to be added
    --initial-cluster-state existing   the peer addresses in --initial-cluster: an operator has added the node already

Either way the node learns the cluster's id, its own id, and the other members. It keeps trying while names do not
resolve or the cluster is not up. If joining can never succeed, the node ends and says why.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import grpc
import structlog
from google.protobuf.message import DecodeError

from raftkv._pb.cluster_pb2 import (
    Member,
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
)
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import Dial
from raftkv.rpc.trailers import ERROR_TRAILER
from raftkv.server.config import NodeConfig, address_of
from raftkv.server.disk.node_storage import Joined
from raftkv.server.errors import RequestError
from raftkv.server.grpc_errors import answer_to
from raftkv.server.logs.repeated import Repeated
from raftkv.server.node_api import NodeApi
from raftkv.server.peers.link_log import reason_of
from raftkv.server.peers.links import DIAL_S
from raftkv.server.tls import NodeTls

MEMBERS_PATH: Final = "/raftkv.v1.Peer/Members"
"""Lists the members on the port for peers, for a node that does not know its cluster's id yet."""
# methods on the port for clients
_LIST, _ADD = "/raftkv.v1.Cluster/MemberList", "/raftkv.v1.Cluster/MemberAdd"
ANSWER_MAX_S = 15.0
"""A call that is not answered within this time has failed."""
CONFIRM_MAX_S = 2.0
"""A member that cannot confirm within this time that its list is current does not answer with it. The joining node then
asks the next one."""
RETRY_S = 0.5
"""The pause after all addresses were tried in vain."""
# A call that ends with one of these codes would end the same way at the next attempt.
_NEVER_RETRIED = (
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
)


class JoinRefused(Exception):
    """The cluster does not take this node in, and never will. The text says why."""


async def join(config: NodeConfig, tls: NodeTls) -> Joined:
    """Become a member of a running cluster, however long that takes.

    Raises:
        JoinRefused: the cluster will never take this node in.
    """
    log = structlog.get_logger().bind(node=config.name)
    if not _addresses(config):
        raise JoinRefused(
            "--initial-cluster-state is existing, but --initial-cluster names no other member: name one that runs, or "
            "join with --join"
        )
    # Logs the failed attempts, with few lines for the same address and reason.
    failures = Repeated(log, "waiting_for_cluster", distinct_by=("address", "reason"))
    while True:
        for address in _addresses(config):
            try:
                if config.join:
                    return await _ask_to_be_added(config, tls.dial_client_port, address)
                return await _find_own_entry(config, tls.dial_peer, address)
            except CallStatus as ended:
                if ended.code is grpc.StatusCode.UNIMPLEMENTED and config.join:
                    raise JoinRefused(
                        f"{address} is not where clients reach a node; is it the port for peers?"
                    ) from ended
                if dict(ended.trailers).get(ERROR_TRAILER) in ("USER_NAME_EMPTY", "PERMISSION_DENIED"):
                    raise JoinRefused(
                        f"the cluster at {address} has authentication on, so root must add this node: run `raftkv "
                        f"member add {config.name} --peer {config.advertise_peer} --user root`, then start it again"
                    ) from ended
                if ended.code in _NEVER_RETRIED:
                    raise JoinRefused(f"{address} does not take this node in: {ended.reason}") from ended
                failures.add(address=address, reason=ended.reason)
            except OSError as fault:  # also a timeout, or a name that does not resolve
                failures.add(address=address, reason=reason_of(fault))
        await asyncio.sleep(RETRY_S)


def _addresses(config: NodeConfig) -> Sequence[str]:
    """Where to ask: ports for clients with --join, otherwise ports for peers."""
    return config.join.split(",") if config.join else tuple(config.peers.values())


async def _ask_to_be_added(config: NodeConfig, dial: Dial, address: str) -> Joined:
    request = MemberListRequest(linearizable=True)
    listed = MemberListResponse.FromString(await call_node(dial, address, _LIST, request.SerializeToString()))
    own = _own_entry(config, listed.members)
    if own is None:
        addition = MemberAddRequest(peerURLs=[config.peer_url()], name=config.name)
        added = MemberAddResponse.FromString(await call_node(dial, address, _ADD, addition.SerializeToString()))
        return _joined(config, added.header.cluster_id, added.member.ID, added.members)
    return _joined(config, listed.header.cluster_id, own.ID, listed.members)


async def _find_own_entry(config: NodeConfig, dial: Dial, address: str) -> Joined:
    # Linearizable, because a member that lags does not know this node yet, or knows an earlier one at its address.
    request = MemberListRequest(linearizable=True)
    listed = MemberListResponse.FromString(await call_node(dial, address, MEMBERS_PATH, request.SerializeToString()))
    own = _own_entry(config, listed.members)
    if own is None:
        raise JoinRefused(
            f"the cluster has no member {config.name} at {config.advertise_peer}: run `raftkv member add {config.name} "
            f"--peer {config.advertise_peer}` first, or start the node with --join"
        )
    return _joined(config, listed.header.cluster_id, own.ID, listed.members)


def _own_entry(config: NodeConfig, members: Sequence[Member]) -> Member | None:
    """This node's entry in the member list, if it has one.

    Raises:
        JoinRefused: another member has its address or its name.
    """
    for member in members:
        if config.advertise_peer in map(address_of, member.peerURLs):
            if member.name in ("", config.name):
                return member
            raise JoinRefused(f"the address {config.advertise_peer} is that of the member {member.name}")
    for member in members:
        if member.name == config.name:
            raise JoinRefused(
                f"the cluster has a member {config.name} already, at {', '.join(member.peerURLs)}: choose another "
                f"--name; or, if that one is gone for good, run `raftkv member remove {config.name}` first"
            )
    return None


def _joined(config: NodeConfig, cluster_id: int, node_id: int, members: Sequence[Member]) -> Joined:
    known = {  # the name and the first peer address of each member, by its id
        member.ID: (member.name or (config.name if node_id == member.ID else ""), address_of(url))
        for member in members
        for url in member.peerURLs[:1]
    }
    return Joined(cluster_id, node_id, known)


class MemberListService:
    """Lists the members to any caller on the port for peers."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node

    async def members(self, call: Call) -> None:
        """Answer one call."""
        raw = await call.read()
        node = self._node
        if not node.conf.members() or node.conf.founders:
            raise CallStatus(grpc.StatusCode.UNAVAILABLE, "the cluster is still being formed")
        try:
            if MemberListRequest.FromString(raw or b"").linearizable:
                await node.read_barrier(asyncio.get_running_loop().time() + CONFIRM_MAX_S)
        except (DecodeError, RequestError) as fault:
            error = answer_to(fault, method="Members", mutates=False)
            raise CallStatus(error.code, error.text, error.trailers) from None
        answer = MemberListResponse(
            members=[Member(ID=each.member_id, name=each.name, peerURLs=each.peer_urls) for each in node.members()]
        )
        answer.header.cluster_id = node.cluster_id
        call.accept()
        call.send(answer.SerializeToString())


async def call_node(dial: Dial, address: str, path: str, request: bytes) -> bytes:
    """Make one unary call to a node, on a new connection; returns the bytes of the response.

    Raises:
        CallStatus: the node refuses the call.
        OSError: the node cannot be reached, or does not answer in time.
    """
    connection = await dial(address, DIAL_S)
    try:
        async with asyncio.timeout(ANSWER_MAX_S):
            call = connection.open(path, ())
            call.send(request)
            call.half_close()
            answer = await call.read()
            if answer is None:
                raise CallStatus(grpc.StatusCode.UNAVAILABLE, "no answer")
            return answer
    finally:
        connection.abort("the call has ended")
