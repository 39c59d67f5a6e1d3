"""Lets a node that has no data join a running cluster, in one of two ways.

    --join HOST:PORT                   The node contacts a member's client port, or its peer port, and asks to be added.
    --initial-cluster-state existing   The node contacts the peer addresses in --initial-cluster to find itself in the
                                       member list. With --rejoin, it asks to be added if it is not there.

Either way the node learns the cluster id, its own id and the other members. It retries while host names do not resolve
or the cluster is down. If joining can never succeed, the node exits with an explanation.

A node that is configured to form a new cluster may find that the cluster exists already and no longer has its member
id. It then joins in the second way; see `is_outdated`.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import ssl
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
from raftkv.common.conditions import FIRST_START_HINT
from raftkv.common.safe_messages import SafeToLog
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.dialing import Dial
from raftkv.rpc.trailers import ERROR_TRAILER
from raftkv.server.disk.node_storage import JoinInfo
from raftkv.server.environment import Environment
from raftkv.server.errors import NoLeader, RequestError
from raftkv.server.grpc_errors import result_name, status_for_error
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.logs.security import DENIALS, Refusals, log_audit
from raftkv.server.members.changes import MemberChanges
from raftkv.server.node_api import NodeApi
from raftkv.server.peers.link_log import describe_connection_error
from raftkv.server.peers.links import DIAL_TIMEOUT_S
from raftkv.server.settings.config import NodeConfig, address_of
from raftkv.state.results import Refusal, RefusalCode, Refused

MEMBERS_PATH: Final = "/raftkv.v1.Peer/Members"
"""A node that does not know its cluster id yet calls this peer-port method to list the members."""
ADD_PATH: Final = "/raftkv.v1.Peer/AddMember"
"""A node that is not a member calls this peer-port method to be added."""
CLIENT_MEMBERS_PATH: Final = "/raftkv.v1.Cluster/MemberList"
# Each pair holds the gRPC paths that list the members and add a member, for the peer port and for the client port.
_PEER_PATHS = (MEMBERS_PATH, ADD_PATH)
_CLIENT_PATHS = (CLIENT_MEMBERS_PATH, "/raftkv.v1.Cluster/MemberAdd")
CALL_TIMEOUT_S = 15.0
"""The timeout for one call to another node."""
READ_BARRIER_TIMEOUT_S = 2.0
"""A member that serves `MEMBERS_PATH` performs a linearizable read before it returns the member list. This is the
timeout for that read, unless two election timeouts are longer. After a timeout, the joining node gets an error and
tries the next member.
"""
RETRY_S = 0.5
"""The pause before retrying after all addresses have failed."""
_STILL_FORMING: Final = "the cluster is still being formed"
_NO_CLUSTER_YET: Final = "this node has no data, and refuses connections until a running cluster has admitted it"
# Retrying a call that failed with one of these codes would not help.
_PERMANENT_ERROR_CODES = (
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
)


class JoinRefused(SafeToLog):
    """The cluster has permanently rejected this node. The message gives the reason."""


class _AddressUnusable(JoinRefused):
    """Joining through this particular address can never succeed, but another address may work."""


async def join(config: NodeConfig, environment: Environment) -> JoinInfo:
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
    # A node that waits opens no port, so the empty nodes of a cluster that was never formed refuse each other's
    # connections. That looks like a fault of the network.
    hint = {} if config.join else {"hint": f"{_NO_CLUSTER_YET}. {FIRST_START_HINT}"}
    while True:
        unusable: _AddressUnusable | None = None
        for address in _contact_addresses(config):
            try:
                if config.join:
                    return await _join_at_either_port(config, environment, address)
                return await _join_at(config, environment.dial_peer, address, _PEER_PATHS)
            except _AddressUnusable as error:
                unusable = error
            except CallStatus as status:
                # The call has ended with a gRPC error.
                if _needs_login(status):
                    raise JoinRefused(
                        f"the cluster at {address} has authentication enabled, so root must add this node: "
                        f"run `{_add_command(config)} --user root`, then start the node again"
                    ) from status
                if status.code is grpc.StatusCode.UNIMPLEMENTED:
                    raise JoinRefused(f"{address} is not a node's peer address: {status.reason}") from status
                if status.code in _PERMANENT_ERROR_CODES:
                    raise JoinRefused(f"{address} refused to let this node join: {status.reason}") from status
                if _is_answer(status) and status.reason != _STILL_FORMING:
                    # A member has answered, so the cluster exists, and the hint would be dangerous.
                    hint = {}
                failure_log.add(address=address, reason=status.reason, **hint)
            except OSError as error:
                # `OSError` includes timeouts and failed DNS lookups.
                failure_log.add(address=address, reason=describe_connection_error(error), **hint)
        if unusable is not None:
            raise unusable
        await asyncio.sleep(RETRY_S)


def _contact_addresses(config: NodeConfig) -> Sequence[str]:
    """Return the addresses in --join, or else the other members' peer addresses in --initial-cluster."""
    return config.join.split(",") if config.join else tuple(config.peers.values())


def _add_command(config: NodeConfig) -> str:
    return shlex.join(["raftkv", "member", "add", config.name, "--peer", config.peer_address])


async def _join_at_either_port(config: NodeConfig, environment: Environment, address: str) -> JoinInfo:
    """Join through `address`, trying it first as a client port and then, if no node responds there, as a peer port."""
    client_error: CallStatus | OSError
    try:
        return await _join_at(config, environment.dial_client_port, address, _CLIENT_PATHS)
    except (CallStatus, OSError) as error:
        if _is_answer(error):
            raise
        client_error = error
    try:
        return await _join_at(config, environment.dial_peer, address, _PEER_PATHS)
    except (CallStatus, OSError) as error:
        is_peer_port = isinstance(client_error, CallStatus) and client_error.code is grpc.StatusCode.UNIMPLEMENTED
        if problem := "" if _is_answer(error) else _tls_problem(client_error):
            raise _AddressUnusable(
                f"TLS with {address} failed: {problem}. At a client port, this node presents --cert-file and trusts "
                "--trusted-ca-file. If clients and servers have different CAs, give --join a member's peer address "
                "instead, where --peer-cert-file and --peer-trusted-ca-file apply"
            ) from error
        raise error if is_peer_port or _is_answer(error) or _tls_problem(error) else client_error from None


def _needs_login(status: CallStatus) -> bool:
    return dict(status.trailers).get(ERROR_TRAILER) in ("USER_NAME_EMPTY", "PERMISSION_DENIED")


def _is_answer(error: Exception) -> bool:
    """Return whether `error` shows that the call reached a node at the right port, and that the node rejected it."""
    return isinstance(error, CallStatus) and ERROR_TRAILER in dict(error.trailers)


def _tls_problem(error: Exception) -> str:
    """Return what went wrong with TLS, or "" if the error has another cause."""
    # With TLS 1.3, the server rejects this node's certificate only after the connection is established. The error then
    # arrives as the status of the call.
    if isinstance(error, CallStatus):
        return error.reason if "TLS" in error.reason else ""
    is_tls_error = isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError)
    return describe_connection_error(error) if isinstance(error, OSError) and is_tls_error else ""


async def list_members(dial: Dial, address: str, path: str) -> MemberListResponse:
    """Return the member list of the node at `address`. This raises the same exceptions as `call_node`."""
    # The read must be linearizable. A lagging member might not list this node yet, or might still list a former member
    # that had the same address.
    request = MemberListRequest(linearizable=True)
    return MemberListResponse.FromString(await call_node(dial, address, path, request.SerializeToString()))


async def _join_at(config: NodeConfig, dial: Dial, address: str, paths: tuple[str, str]) -> JoinInfo:
    list_path, add_path = paths
    try:
        member_list = await list_members(dial, address, list_path)
    except CallStatus as status:
        if not _needs_login(status):
            raise
        raise _AddressUnusable(
            f"the node at {address} has --strict-auth, so its client port lists the members only to users: "
            "give --join a member's peer address"
        ) from status
    if (own_entry := _own_entry(config, member_list.members)) is not None:
        return join_result(config, member_list.header.cluster_id, own_entry.ID, member_list.members)
    if not config.join and not config.rejoin:
        raise JoinRefused(
            f"the cluster has no member {config.name} at {config.advertise_peer}: run `{_add_command(config)}` first, "
            "or start the node with --rejoin"
        )
    request = MemberAddRequest(peerURLs=config.peer_urls, name=config.name)
    added = MemberAddResponse.FromString(await call_node(dial, address, add_path, request.SerializeToString()))
    return join_result(config, added.header.cluster_id, added.member.ID, added.members)


async def is_outdated(node: NodeApi, dial: Dial) -> bool:
    """Return whether this node must drop its empty log and call `join`, because its cluster no longer has its id.

    An initial member derives its id from --initial-cluster. If that member was removed, it can only return under a new
    id. So the result is True only if an operator has added a member with this node's address, or if --rejoin lets the
    node ask to be added.
    """
    config = node.config
    for address in config.peers.values():
        with contextlib.suppress(CallStatus, OSError, DecodeError):
            member_list = await list_members(dial, address, MEMBERS_PATH)
            members = member_list.members
            if member_list.header.cluster_id == node.cluster_id:
                return all(node.node_id != member.ID for member in members) and (
                    config.rejoin or any(_has_own_address(config, each) for each in members)
                )
    return False


def _has_own_address(config: NodeConfig, member: Member) -> bool:
    return not set(config.advertise_peer.split(",")).isdisjoint(map(address_of, member.peerURLs))


def _own_entry(config: NodeConfig, members: Sequence[Member]) -> Member | None:
    """Return this node's entry in the member list, or None if it has none.

    Raises:
        JoinRefused: a different member already has this node's address or name.
    """
    for member in members:
        if _has_own_address(config, member):
            # The name may be empty, because a member can be added without a name.
            if member.name in ("", config.name):
                return member
            raise JoinRefused(f"the address {config.advertise_peer} already belongs to member {member.name}")
    for member in members:
        if member.name == config.name:
            raise JoinRefused(
                f"the cluster already has a member {config.name} at {', '.join(member.peerURLs)}: choose another "
                f"--name or, if that member is permanently lost, run `raftkv member remove {config.name}` first"
            )
    return None


def join_result(config: NodeConfig, cluster_id: int, node_id: int, members: Sequence[Member]) -> JoinInfo:
    """Return the `JoinInfo` with which the member `node_id` can start from an empty data directory."""
    # Map each member's id to its name and its first peer address.
    members_by_id = {
        member.ID: (member.name or (config.name if node_id == member.ID else ""), address_of(url))
        for member in members
        for url in member.peerURLs[:1]
    }
    return JoinInfo(cluster_id, node_id, members_by_id)


class MemberListService:
    """Lists and adds members on the peer port, for callers that are not members."""

    def __init__(self, node: NodeApi, refusals: Refusals) -> None:
        self._node = node
        self._refusals = refusals

    async def members(self, call: Call) -> None:
        """Handle a call to `MEMBERS_PATH`."""
        request_bytes = await call.read()
        node = self._node
        # `node.conf` is the Raft membership. Its `founders` are the members that must agree to form a new cluster.
        # `founders` is empty once the cluster is formed.
        if not node.conf.members() or node.conf.founders:
            trailers = ((ERROR_TRAILER, "NO_LEADER"),)
            raise CallStatus(grpc.StatusCode.UNAVAILABLE, _STILL_FORMING, trailers)
        try:
            if MemberListRequest.FromString(request_bytes or b"").linearizable:
                timeout_s = max(READ_BARRIER_TIMEOUT_S, 2 * node.config.election_ms / 1000)
                await node.read_barrier(asyncio.get_running_loop().time() + timeout_s)
        except (DecodeError, RequestError) as error:
            status = status_for_error(error, method="Members", mutates=False)
            raise CallStatus(status.code, status.text, status.trailers) from None
        response = MemberListResponse(
            members=[
                Member(ID=member.member_id, name=member.name, peerURLs=member.peer_urls, isLearner=member.is_learner)
                for member in node.members.all()
            ],
            history=node.lineage_id,
            is_unsound=node.machine.soundness.is_unsound,
        )
        response.header.cluster_id = node.cluster_id
        call.send_response_headers()
        call.send(response.SerializeToString())

    async def add(self, call: Call) -> None:
        """Add a member, for a call to `ADD_PATH`.

        The caller is trusted as a peer but is not root, so the call is denied while authentication is enabled.
        """
        request = await call.read() or b""
        node = self._node
        user = call.common_name
        address = call.peer_address
        deadline = asyncio.get_running_loop().time() + node.config.request_timeout_s
        try:
            # Catch up first, because authentication may just have been enabled.
            await node.read_barrier(deadline)
            if node.machine.auth.enabled:
                raise Refused(
                    Refusal(RefusalCode.PERMISSION_DENIED, node.machine.revision, node.machine.compact_revision)
                )
            if node.leader == node.node_id:
                response = await MemberChanges(node).handlers_by_method["MemberAdd"](request, deadline)
            else:
                response = await node.members.ask_leader("MemberAdd", request, deadline)
        except Exception as error:  # noqa: BLE001
            # The caller gets a status, never a traceback.
            cause = NoLeader() if isinstance(error, OSError) else error
            status = status_for_error(cause, method="AddMember", mutates=True)
            if status.name in DENIALS:
                self._refusals.add("MemberAdd", status.name, user=user, address=address)
            elif status.executed != "no":
                # Audit a failure only if the request may have taken effect. A joining node retries the other failures
                # indefinitely, which would flood the log.
                log_audit("MemberAdd", request, user=user, address=address, result=result_name(cause, "MemberAdd"))
            raise CallStatus(status.code, status.text, status.trailers) from None
        log_audit("MemberAdd", request, user=user, address=address, result="OK")
        call.send_response_headers()
        call.send(response)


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
