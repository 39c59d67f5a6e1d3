"""Lets a node that has no data join a running cluster, in one of two ways.

    --join HOST:PORT                   The node contacts a member's client port and asks to be added.
    --initial-cluster-state existing   An operator has already added the node. It contacts the peer addresses in
                                       --initial-cluster to find itself in the member list.

Either way the node learns the cluster id, its own id and the other members. It retries while host names do not resolve
or the cluster is down. If joining can never succeed, the node exits with an explanation.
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
from raftkv.rpc.connection import Dial  # a function that takes (address, connect timeout) and opens a connection
from raftkv.rpc.trailers import ERROR_TRAILER
from raftkv.server.config import NodeConfig, address_of
from raftkv.server.disk.node_storage import JoinInfo
from raftkv.server.errors import RequestError
from raftkv.server.grpc_errors import status_for_error
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.node_api import NodeApi
from raftkv.server.peers.link_log import describe_connection_error
from raftkv.server.peers.links import DIAL_TIMEOUT_S
from raftkv.server.tls import NodeTls

MEMBERS_PATH: Final = "/raftkv.v1.Peer/Members"
"""A node that does not know its cluster id yet calls this peer-port method to list the members."""
# Methods on the client port.
_MEMBER_LIST_PATH, _MEMBER_ADD_PATH = "/raftkv.v1.Cluster/MemberList", "/raftkv.v1.Cluster/MemberAdd"
CALL_TIMEOUT_S = 15.0
"""The timeout for one call to another node."""
READ_BARRIER_TIMEOUT_S = 2.0
"""A member that serves `MEMBERS_PATH` performs a linearizable read before it returns the member list. If the read takes
longer than this, the joining node gets an error and tries the next member."""
RETRY_S = 0.5
"""The pause before retrying after all addresses have failed."""
# Retrying a call that failed with one of these codes would not help.
_PERMANENT_ERROR_CODES = (
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
)


class JoinRefused(Exception):
    """The cluster has permanently rejected this node. The message gives the reason."""


async def join(config: NodeConfig, tls: NodeTls) -> JoinInfo:
    """Become a member of a running cluster, however long that takes.

    Raises:
        JoinRefused: the cluster has permanently rejected this node.
    """
    log = structlog.get_logger().bind(node=config.name)
    if not _contact_addresses(config):
        raise JoinRefused(
            "--initial-cluster-state is existing, but --initial-cluster names no other member: list a running member "
            "there, or use --join"
        )
    # Logs the failed attempts, rate-limited for each address and reason.
    failure_log = RateLimitedLog(log, "waiting_for_cluster", distinct_by=("address", "reason"))
    while True:
        for address in _contact_addresses(config):
            try:
                if config.join:
                    return await _ask_to_be_added(config, tls.dial_client_port, address)
                return await _join_as_existing_member(config, tls.dial_peer, address)
            except CallStatus as status:  # the call ended with a gRPC error
                if status.code is grpc.StatusCode.UNIMPLEMENTED and config.join:
                    raise JoinRefused(f"{address} is not a node's client address; is it the peer port?") from status
                # `ERROR_TRAILER` names the error. These two names mean that the caller has not authenticated as root.
                if dict(status.trailers).get(ERROR_TRAILER) in ("USER_NAME_EMPTY", "PERMISSION_DENIED"):
                    raise JoinRefused(
                        f"the cluster at {address} has authentication enabled, so root must add this node: "
                        f"run `raftkv member add {config.name} --peer {config.advertise_peer} --user root`, "
                        "then start the node again"
                    ) from status
                if status.code in _PERMANENT_ERROR_CODES:
                    raise JoinRefused(f"{address} refused to let this node join: {status.reason}") from status
                failure_log.add(address=address, reason=status.reason)
            except OSError as error:  # includes timeouts and failed DNS lookups
                failure_log.add(address=address, reason=describe_connection_error(error))
        await asyncio.sleep(RETRY_S)


def _contact_addresses(config: NodeConfig) -> Sequence[str]:
    """Return the client addresses in --join, or else the other members' peer addresses in --initial-cluster."""
    return config.join.split(",") if config.join else tuple(config.peers.values())


async def _ask_to_be_added(config: NodeConfig, dial: Dial, address: str) -> JoinInfo:
    request = MemberListRequest(linearizable=True)
    member_list = MemberListResponse.FromString(
        await call_node(dial, address, _MEMBER_LIST_PATH, request.SerializeToString())
    )
    own_entry = _own_entry(config, member_list.members)
    if own_entry is None:
        add_request = MemberAddRequest(peerURLs=[config.peer_url()], name=config.name)
        add_response = MemberAddResponse.FromString(
            await call_node(dial, address, _MEMBER_ADD_PATH, add_request.SerializeToString())
        )
        return _join_result(config, add_response.header.cluster_id, add_response.member.ID, add_response.members)
    return _join_result(config, member_list.header.cluster_id, own_entry.ID, member_list.members)


async def _join_as_existing_member(config: NodeConfig, dial: Dial, address: str) -> JoinInfo:
    # The read must be linearizable. A lagging member might not list this node yet, or might still list a former member
    # that had the same address.
    request = MemberListRequest(linearizable=True)
    member_list = MemberListResponse.FromString(
        await call_node(dial, address, MEMBERS_PATH, request.SerializeToString())
    )
    own_entry = _own_entry(config, member_list.members)
    if own_entry is None:
        raise JoinRefused(
            f"the cluster has no member {config.name} at {config.advertise_peer}: run `raftkv member add {config.name} "
            f"--peer {config.advertise_peer}` first, or start the node with --join"
        )
    return _join_result(config, member_list.header.cluster_id, own_entry.ID, member_list.members)


def _own_entry(config: NodeConfig, members: Sequence[Member]) -> Member | None:
    """Return this node's entry in the member list, or None if it has none.

    Raises:
        JoinRefused: a different member already has this node's address or name.
    """
    for member in members:
        if config.advertise_peer in map(address_of, member.peerURLs):
            if member.name in ("", config.name):  # a member may have been added without a name
                return member
            raise JoinRefused(f"the address {config.advertise_peer} already belongs to member {member.name}")
    for member in members:
        if member.name == config.name:
            raise JoinRefused(
                f"the cluster already has a member {config.name} at {', '.join(member.peerURLs)}: choose another "
                f"--name or, if that member is permanently lost, run `raftkv member remove {config.name}` first"
            )
    return None


def _join_result(config: NodeConfig, cluster_id: int, node_id: int, members: Sequence[Member]) -> JoinInfo:
    members_by_id = {  # member id -> (name, first peer address)
        member.ID: (member.name or (config.name if node_id == member.ID else ""), address_of(url))
        for member in members
        for url in member.peerURLs[:1]
    }
    return JoinInfo(cluster_id, node_id, members_by_id)


class MemberListService:
    """Serves the member list on the peer port, even to callers that are not members."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node

    async def members(self, call: Call) -> None:
        """Handle a call to `MEMBERS_PATH`."""
        request_bytes = await call.read()
        node = self._node
        # `node.conf` is the Raft membership. Its `founders` are the members that must agree to form a new cluster.
        # `founders` is empty once the cluster is formed.
        if not node.conf.members() or node.conf.founders:
            raise CallStatus(grpc.StatusCode.UNAVAILABLE, "the cluster is still being formed")
        try:
            if MemberListRequest.FromString(request_bytes or b"").linearizable:
                await node.read_barrier(asyncio.get_running_loop().time() + READ_BARRIER_TIMEOUT_S)
        except (DecodeError, RequestError) as error:
            status = status_for_error(error, method="Members", mutates=False)
            raise CallStatus(status.code, status.text, status.trailers) from None
        response = MemberListResponse(
            members=[
                Member(ID=member.member_id, name=member.name, peerURLs=member.peer_urls) for member in node.members()
            ]
        )
        response.header.cluster_id = node.cluster_id
        call.send_response_headers()
        call.send(response.SerializeToString())


async def call_node(dial: Dial, address: str, path: str, request: bytes) -> bytes:
    """Make one unary call to a node on a new connection, and return the serialized response.

    Raises:
        CallStatus: the node refuses the call.
        OSError: the node cannot be reached, or does not answer in time.
    """
    connection = await dial(address, DIAL_TIMEOUT_S)
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S):
            call = connection.open(path, ())  # no metadata
            call.send(request)
            call.half_close()
            response = await call.read()
            if response is None:
                raise CallStatus(grpc.StatusCode.UNAVAILABLE, "no answer")
            return response
    finally:
        connection.abort("the call has ended")
