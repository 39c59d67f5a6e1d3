"""Forwards clients' membership requests from a follower to the leader's peer port.

The follower calls `ask_leader`, and `MemberChangeService` answers on the leader.

`cluster_id_at` is a separate query: it asks the node at a peer address which cluster it belongs to.
"""

from __future__ import annotations

import asyncio
from typing import Final

import grpc
from google.protobuf.message import DecodeError

from raftkv._pb.cluster_pb2 import MemberListResponse
from raftkv.raft.types import NodeId
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.dialing import Dial
from raftkv.rpc.limits import peer_limits
from raftkv.server.grpc_errors import ErrorStatus, RelayedError, status_for_error
from raftkv.server.members.changes import MemberChanges
from raftkv.server.members.join import MEMBERS_PATH, call_node
from raftkv.server.node_api import NodeApi
from raftkv.server.peers.greeting import from_status
from raftkv.server.peers.incoming import PeerService
from raftkv.server.peers.links import DIAL_TIMEOUT_S, Peers

# The gRPC method that `MemberChangeService.change` serves.
CHANGE_PATH: Final = "/raftkv.v1.Peer/ChangeMembers"
# These gRPC metadata keys carry the method name and the timeout of a forwarded request.
_METHOD_HEADER = "raftkv-method"
_TIMEOUT_HEADER = "raftkv-wait-ms"
TIMEOUT_MS_MAX = 600_000
"""The leader caps the timeout of a forwarded request at this value."""


async def ask_leader(peers: Peers, leader: NodeId, method: str, request: bytes, deadline: float) -> bytes:
    """Forward one membership request to the leader, and return the serialized response.

    Args:
        peers: this node's connections to the other members.
        leader: the leader's id.
        method: the name of a method of the Cluster service, such as "MemberAdd".
        request: the bytes of the request.
        deadline: when to stop waiting, as `loop.time()`.
    Raises:
        RelayedError: the leader rejected the request, or its response did not arrive.
        OSError: the leader cannot be reached, or has refused this node; nothing was executed.
    """
    address = peers.address(leader)
    if address is None:
        raise ConnectionError("the leader's address is not known")
    connection = await peers.dial(address, DIAL_TIMEOUT_S)
    try:
        timeout_ms = max(1, int((deadline - asyncio.get_running_loop().time()) * 1000))
        # `peers.metadata` identifies this node and its cluster to the leader.
        metadata = (*peers.metadata(leader), (_METHOD_HEADER, method), (_TIMEOUT_HEADER, str(timeout_ms)))
        async with asyncio.timeout_at(deadline):
            call = connection.open(CHANGE_PATH, metadata)
            call.send(request)
            call.half_close()
            response = await call.read()
    except CallStatus as status:
        # Only a refusal of this node has a greeting, and the leader sends that before it reads the request.
        if from_status(status).greeting is not None:
            raise ConnectionRefusedError(status.reason) from status
        raise RelayedError(ErrorStatus.relayed(status.code, status.reason, status.trailers)) from status
    except TimeoutError as error:
        raise _timeout_error() from error
    finally:
        connection.abort("the call has ended")
    if response is None:
        # The call has ended without a response, so its outcome is unknown, as after a timeout.
        raise _timeout_error()
    return response


def _timeout_error() -> RelayedError:
    return RelayedError(ErrorStatus.relayed(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out", trailers=()))


async def cluster_id_at(dial: Dial, address: str, election_ms: int) -> int:
    """Return the cluster id of the node at a peer address, or 0 if it is unreachable or has no cluster.

    `dial` opens a connection to an address.
    """
    try:
        async with asyncio.timeout(2 * peer_limits(election_ms).ping_timeout_s):
            response = await call_node(dial, address, MEMBERS_PATH, request=b"")
            return MemberListResponse.FromString(response).header.cluster_id
    except CallStatus, OSError, DecodeError:
        return 0


class MemberChangeService:
    """The leader's side: executes the membership requests that other members forward."""

    def __init__(self, node: NodeApi, peers: PeerService) -> None:
        # The `PeerService` checks whether a caller may talk to this node.
        self._peer_service = peers
        self._changes = MemberChanges(node)

    async def change(self, call: Call) -> None:
        """Handle one forwarded request."""
        # `check_caller` raises unless the caller is a member of this cluster.
        self._peer_service.check_caller(call)
        handler = self._changes.handlers_by_method.get(call.headers.get(_METHOD_HEADER, ""))
        timeout_ms_text = call.headers.get(_TIMEOUT_HEADER, "")
        if handler is None or not timeout_ms_text.isdecimal():
            raise CallStatus(
                grpc.StatusCode.INVALID_ARGUMENT, f"{_METHOD_HEADER}, {_TIMEOUT_HEADER}: missing or invalid"
            )
        request = await call.read()
        deadline = asyncio.get_running_loop().time() + min(int(timeout_ms_text), TIMEOUT_MS_MAX) / 1000
        try:
            response = await handler(request or b"", deadline)
        except Exception as error:  # noqa: BLE001
            # Every error is relayed to the original client.
            # `mutates=True` marks the request as a write, so the status says whether it may have been executed.
            status = status_for_error(error, method=call.headers[_METHOD_HEADER], mutates=True)
            raise CallStatus(status.code, status.text, status.trailers) from None
        call.send_response_headers()
        call.send(response)
