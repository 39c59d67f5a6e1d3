"""Sends etcd's Go client on to another node.

That client uses its endpoints in turn, and ignores their health. After UNAVAILABLE it repeats most reads and reopens
its streams. It repeats any other call only if the message is one of two that mean that nothing was sent. So a node that
is out of service gives it such a message, and a stuck one refuses the calls that would only time out.

Behind a balancer, the client has one connection, which it replaces only after a GOAWAY.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from raftkv._pb.cluster_pb2 import MemberListRequest
from raftkv._pb.kv_pb2 import RangeRequest, TxnRequest
from raftkv.rpc.methods import Context
from raftkv.rpc.trailers import REASON_TRAILER
from raftkv.server.errors import OutOfService
from raftkv.server.grpc_errors import ErrorStatus
from raftkv.server.health.verdict import BEHIND, Verdict
from raftkv.server.node_api import NodeApi

NOT_SENT: Final = "there is no connection available"
ATTEMPTS: Final = 100
"""The client gives up after this many."""
GOAWAY_DELAY_S: Final = 1.0
GOAWAYS_PER_S: Final = 50
"""A client that lists this node's own address comes straight back, with another TLS handshake."""
GOAWAYS_PENDING_MAX: Final = 1000

_LOCAL: Final = frozenset(("Status", "Defragment", "Hash", "HashKV", "MoveLeader", "Downgrade"))
"""These are meant for one node."""
_REPEATED_ANYWAY: Final = frozenset(("Range", "MemberList", "Alarm"))
"""These keep the message with the reason, for `etcdctl endpoint health` and the like."""
_KNOW_THEIR_OUTCOME: Final = frozenset(("Put", "DeleteRange", "Txn", "Lock", "Campaign"))
"""Other writes may have several steps, of which an error describes only the last."""


def is_go_client(context: Context) -> bool:
    """Return whether the call has the header that etcd's Go client adds to every call."""
    return bool(context.header("client-api-version"))


def repeatable(status: ErrorStatus, method: str, *, has_begun_write: bool) -> ErrorStatus:
    """Reword the `OutOfService` of a unary call so that the client repeats it, if it certainly was not proposed."""
    is_certain = status.executed == "no" and (not has_begun_write or method in _KNOW_THEIR_OUTCOME)
    if not is_certain or method in _LOCAL or method in _REPEATED_ANYWAY:
        return status
    return replace(status, text=NOT_SENT, details=(*status.details, (REASON_TRAILER, status.text)))


def needs_leader(method: str, request: bytes) -> bool:
    """Return whether a unary call waits for the leader."""
    if method == "Range":
        return not RangeRequest.FromString(request).serializable
    if method == "Txn":
        txn = TxnRequest.FromString(request)
        return not all(each.request_range.serializable for each in (*txn.success, *txn.failure))
    if method == "MemberList":
        return MemberListRequest.FromString(request).linearizable
    return method not in _LOCAL


def stream_would_stall(method: str, verdict: Verdict) -> bool:
    """Return whether to refuse a new stream. Renewals need no entries, and their client may know no other node."""
    return bool(verdict.stuck) and not (method == "LeaseKeepAlive" and verdict.stuck == BEHIND)


def awaits_events(method: str, context: Context) -> bool:
    """Return whether this is a stream of the Go client on which a stuck node looks the same as a quiet cluster."""
    return method in ("Watch", "Observe") and is_go_client(context)


async def refuse_if_still_stuck(node: NodeApi) -> None:
    """Refuse after a pause, so that a client without another node keeps trying as long as its call would have waited.

    Raises:
        OutOfService: the node has not recovered meanwhile.
    """
    await asyncio.sleep(node.config.request_timeout_s / ATTEMPTS)
    if reason := node.verdict.stuck or node.verdict.out_of_service:
        raise OutOfService(reason)


class GoAways:
    """Sends GOAWAY to clients that were refused, at a bounded rate. Their calls in flight may finish."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self._pending: set[str] = set()  # the addresses of connections
        self._last_at = 0.0

    def schedule(self, context: Context) -> None:
        """Send the call's connection away, unless the node recovers first."""
        if context.peer_address not in self._pending and len(self._pending) < GOAWAYS_PENDING_MAX:
            self._pending.add(context.peer_address)
            loop = asyncio.get_running_loop()
            self._last_at = max(loop.time() + GOAWAY_DELAY_S, self._last_at + 1 / GOAWAYS_PER_S)
            loop.call_at(self._last_at, self._send, context)

    def _send(self, context: Context) -> None:
        self._pending.remove(context.peer_address)
        if self._node.verdict.out_of_service or self._node.verdict.stuck:
            context.go_away()
