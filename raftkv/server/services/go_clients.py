"""Makes etcd's Go client move to another node when this node cannot serve it.

That client uses its endpoints in rotation, and ignores their health. After UNAVAILABLE, it retries most reads and
reopens its streams. It retries any other call only if the error message is one of two that mean that nothing was sent.
So a node that is out of service responds with such a message (`NOT_SENT`). A node that is *stuck*, which is a follower
whose own linearizable reads do not complete, rejects the calls that would only time out.

Behind a load balancer, the client has one connection, which it replaces only after an HTTP/2 GOAWAY.

A node that has no leader does not count as stuck. On such a node, the client's calls wait instead of moving to another
node, as they do on etcd.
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
from raftkv.server.health.verdict import BEHIND, HealthVerdict
from raftkv.server.node_api import NodeApi

NOT_SENT: Final = "there is no connection available"
ATTEMPTS: Final = 100
"""The number of attempts after which etcd's Go client gives up on a call."""
GOAWAY_DELAY_S: Final = 1.0
GOAWAYS_PER_S: Final = 50
"""The maximum rate of GOAWAY frames.

The rate is limited because a client that has this node's own address as an endpoint reconnects at once, which costs
another TLS handshake.
"""
GOAWAYS_PENDING_MAX: Final = 1000

_LOCAL: Final = frozenset(("Status", "Defragment", "Hash", "HashKV", "MoveLeader", "Downgrade"))
"""The methods that are meant for one particular node, so the client should not retry them on another node."""
_REPEATED_ANYWAY: Final = frozenset(("Range", "MemberList", "Alarm"))
"""The methods that the Go client retries whatever the error message is.

Their errors keep the message that states the real reason, which commands such as `etcdctl endpoint health` show.
"""
_KNOW_THEIR_OUTCOME: Final = frozenset(("Put", "DeleteRange", "Txn", "Lock", "Campaign"))
"""The write methods for which an error with `executed="no"` proves that the whole call had no effect, even if the
handler had started.

Other writes may have several steps, and their error describes only the last step.
"""


def is_go_client(context: Context) -> bool:
    """Return whether the call has the header that etcd's Go client adds to every call."""
    return bool(context.header("client-api-version"))


def repeatable(status: ErrorStatus, method: str, *, has_begun_write: bool) -> ErrorStatus:
    """Return `status` with the message `NOT_SENT`, which makes the Go client retry a unary call after `OutOfService`.

    The original message moves to a trailer. Return `status` unchanged if the call may have been proposed to Raft, or if
    `method` is in `_LOCAL` or `_REPEATED_ANYWAY`.
    """
    is_certain = status.executed == "no" and (not has_begun_write or method in _KNOW_THEIR_OUTCOME)
    if not is_certain or method in _LOCAL or method in _REPEATED_ANYWAY:
        return status
    return replace(status, text=NOT_SENT, details=(*status.details, (REASON_TRAILER, status.text)))


def needs_leader(method: str, request: bytes) -> bool:
    """Return whether a unary call needs the Raft leader, as writes and linearizable reads do."""
    if method == "Range":
        return not RangeRequest.FromString(request).serializable
    if method == "Txn":
        txn = TxnRequest.FromString(request)
        return not all(each.request_range.serializable for each in (*txn.success, *txn.failure))
    if method == "MemberList":
        return MemberListRequest.FromString(request).linearizable
    return method not in _LOCAL


def stream_would_stall(method: str, verdict: HealthVerdict) -> bool:
    """Return whether a new stream should be rejected, because this node is a follower that makes no progress.

    LeaseKeepAlive is still accepted if the node is merely behind in the log. Renewals need no log entries, and the
    client may know no other node.
    """
    return bool(verdict.stuck) and not (method == "LeaseKeepAlive" and verdict.stuck == BEHIND)


def awaits_events(method: str, context: Context) -> bool:
    """Return whether the call is a Watch or Observe stream of etcd's Go client.

    On such a stream, the client cannot tell a node that makes no progress from a cluster in which nothing changes.
    """
    return method in ("Watch", "Observe") and is_go_client(context)


async def refuse_if_still_stuck(node: NodeApi) -> None:
    """Pause briefly, and then reject the call unless the node has recovered.

    The pause spreads the Go client's `ATTEMPTS` retries over `request_timeout_s`. A client that knows no other node
    therefore keeps trying for as long as its call would have waited.

    Raises:
        OutOfService: the node is still stuck, or is out of service.
    """
    await asyncio.sleep(node.config.request_timeout_s / ATTEMPTS)
    if reason := node.verdict.stuck or node.verdict.out_of_service:
        raise OutOfService(reason)


class GoAways:
    """Sends an HTTP/2 GOAWAY, at a limited rate, to the connections of clients whose calls this node has rejected.

    A GOAWAY makes the client reconnect. Calls that are in flight on the old connection may still finish.
    """

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self._pending: set[str] = set()  # client addresses
        self._last_at = 0.0

    def schedule(self, context: Context) -> None:
        """Schedule a GOAWAY for the call's connection. The GOAWAY is not sent if the node has recovered by then."""
        if context.peer_address not in self._pending and len(self._pending) < GOAWAYS_PENDING_MAX:
            self._pending.add(context.peer_address)
            loop = asyncio.get_running_loop()
            self._last_at = max(loop.time() + GOAWAY_DELAY_S, self._last_at + 1 / GOAWAYS_PER_S)
            loop.call_at(self._last_at, self._send, context)

    def _send(self, context: Context) -> None:
        self._pending.remove(context.peer_address)
        if self._node.verdict.out_of_service or self._node.verdict.stuck:
            context.go_away()
