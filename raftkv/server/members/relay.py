"""Forwards membership changes from the node that a client has called to the leader, over the port for peers."""

from __future__ import annotations

import asyncio
from typing import Final

import grpc
from google.protobuf.message import DecodeError

from raftkv._pb.cluster_pb2 import MemberListResponse
from raftkv.raft.types import NodeId
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import Dial
from raftkv.server.grpc_errors import Answer, Relayed, answer_to
from raftkv.server.members.changes import MemberChanges
from raftkv.server.members.join import MEMBERS_PATH, call_node
from raftkv.server.node_api import NodeApi
from raftkv.server.peers.incoming import PeerService
from raftkv.server.peers.links import DIAL_S, Peers

CHANGE_PATH: Final = "/raftkv.v1.Peer/ChangeMembers"
_METHOD, _WAIT = "raftkv-method", "raftkv-wait-ms"  # metadata: the method to call, and how long to wait
WAIT_MS_MAX = 600_000
"""The leader waits no longer than this for a change, even if the other node asks for more."""


async def ask_leader(peers: Peers, leader: NodeId, method: str, request: bytes, deadline: float) -> bytes:
    """Have the leader carry out one change; returns the bytes of its response.

    Args:
        peers: knows where the leader listens.
        leader: the leader.
        method: the name of the method, one of `MemberChanges.by_name`.
        request: the bytes of the request.
        deadline: when to stop waiting, as `loop.time()`.
    Raises:
        Relayed: the leader refuses the change, or its answer did not arrive.
        OSError: the leader cannot be reached; nothing was sent.
    """
    address = peers.address(leader)
    if address is None:
        raise ConnectionError("the leader's address is not known")
    connection = await peers.dial(address, DIAL_S)
    try:
        wait_ms = max(1, int((deadline - asyncio.get_running_loop().time()) * 1000))
        # `peers.metadata` says which member of which cluster is calling.
        metadata = (*peers.metadata(leader), (_METHOD, method), (_WAIT, str(wait_ms)))
        async with asyncio.timeout_at(deadline):
            call = connection.open(CHANGE_PATH, metadata)
            call.send(request)
            call.half_close()
            answer = await call.read()
    except CallStatus as ended:
        raise Relayed(Answer.relayed(ended.code, ended.reason, ended.trailers)) from ended
    except TimeoutError as fault:
        raise Relayed(Answer.relayed(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out", ())) from fault
    finally:
        connection.abort("the call has ended")
    if answer is None:  # the leader may have made the change or not, as after a timeout
        raise Relayed(Answer.relayed(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out", ()))
    return answer


async def cluster_at(dial: Dial, address: str) -> int:
    """The cluster id of the node that listens for peers at `address`; 0 if no node answers, or it has no cluster."""
    try:
        async with asyncio.timeout(DIAL_S):
            return MemberListResponse.FromString(await call_node(dial, address, MEMBERS_PATH, b"")).header.cluster_id
    except (CallStatus, OSError, DecodeError):
        return 0


class MemberChangeService:
    """At the leader: carries out the changes that other members forward."""

    def __init__(self, node: NodeApi, peers: PeerService) -> None:
        self._peers = peers
        self._changes = MemberChanges(node)

    async def change(self, call: Call) -> None:
        """Carry out one change."""
        self._peers.check_caller(call)  # refuses the caller if it is no member of this cluster
        change = self._changes.by_name.get(call.headers.get(_METHOD, ""))
        wait = call.headers.get(_WAIT, "")
        if change is None or not wait.isdecimal():
            raise CallStatus(grpc.StatusCode.INVALID_ARGUMENT, f"{_METHOD}, {_WAIT}: not given, or unknown")
        request = await call.read()
        deadline = asyncio.get_running_loop().time() + min(int(wait), WAIT_MS_MAX) / 1000
        try:
            answer = await change(request or b"", deadline)
        except Exception as fault:  # noqa: BLE001 - any fault becomes the answer that the client of the other node gets
            error = answer_to(fault, method=call.headers[_METHOD], mutates=True)
            raise CallStatus(error.code, error.text, error.trailers) from None
        call.accept()
        call.send(answer)
