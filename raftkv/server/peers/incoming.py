"""The receiving side of the traffic between nodes: checks each caller, and passes its messages to the node."""

from __future__ import annotations

from collections.abc import Callable

import grpc
import structlog

from raftkv._pb import raft_pb2
from raftkv.raft.types import NodeId
from raftkv.rpc.call import Call, CallStatus
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.peers import codec
from raftkv.server.peers.greeting import Greeting
from raftkv.server.peers.links import NOT_A_MEMBER_SUFFIX, PeerHandler


class IncomingStreams:
    """Tracks the streams that peers have opened to this node, as evidence that those peers are alive.

    The kernel closes all sockets of a process that exits. An open stream therefore indicates that the peer is running,
    even if this node cannot connect to the peer. A large message that is still arriving is further evidence.
    """

    def __init__(self) -> None:
        self._streams: dict[NodeId, Call] = {}  # the newest stream from each peer
        self._message_counts: dict[NodeId, int] = {}  # the number of messages received from each peer
        self.received_bytes: dict[NodeId, int] = {}  # the total size of those messages
        self._last_check: tuple[NodeId, int, int] = (0, 0, 0)
        """(peer, message count, socket read count) as of the previous call to `is_receiving_message`."""

    def opened(self, peer: NodeId, stream: Call) -> None:
        """Register an accepted stream from `peer`, replacing any earlier stream."""
        self._streams[peer] = stream

    def closed(self, peer: NodeId, stream: Call) -> None:
        """Unregister a closed stream, unless a newer stream has already replaced it."""
        if self._streams.get(peer) is stream:
            del self._streams[peer]

    def received(self, peer: NodeId, size: int) -> None:
        """Count a complete message of `size` bytes."""
        self.received_bytes[peer] = self.received_bytes.get(peer, 0) + size
        self._message_counts[peer] = self._message_counts.get(peer, 0) + 1

    def cancel_removed_members(self, may_be_member: Callable[[NodeId], bool]) -> None:
        """Cancel the streams of removed members: the peers for which `may_be_member` returns False.

        A removed node then reconnects and is rejected. The rejection tells the node that it was removed.
        """
        for peer, stream in list(self._streams.items()):
            if not may_be_member(peer):
                stream.cancel()

    def is_open(self, peer: NodeId) -> bool:
        """Return whether a stream from `peer` is open."""
        return peer in self._streams

    def is_receiving_message(self, peer: NodeId) -> bool:
        """Return whether a large message from `peer` is still arriving.

        That is the case if data has arrived since the previous call of this method, but no message was completed.
        Return False if the previous call named a different peer.
        """
        stream = self._streams.get(peer)
        if stream is None:
            return False
        last_peer, last_message_count, last_socket_reads = self._last_check
        message_count, socket_reads = self._message_counts.get(peer, 0), stream.socket_read_count
        self._last_check = (peer, message_count, socket_reads)
        return peer == last_peer and message_count == last_message_count and socket_reads > last_socket_reads


class PeerService:
    """Implements the gRPC method `Peer.Stream`, over which a peer sends its messages to this node."""

    def __init__(
        self,
        node_id: NodeId,
        cluster_id: int,
        may_be_member: Callable[[NodeId], bool],
        handler: PeerHandler,
        streams: IncomingStreams,
    ) -> None:
        """
        Args:
            node_id: id of this node.
            cluster_id: id of its cluster.
            may_be_member: returns False if a node is known to be neither a member nor about to become one. Such a node
                may not open a stream.
            handler: receives the messages. It may reject a stream based on its greeting (the handshake metadata).
            streams: records each stream and message.
        """
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._may_be_member = may_be_member
        self._handler = handler
        self._streams = streams
        # A rejected peer keeps retrying, so repeats of this log event (same peer and reason) are rate-limited.
        self._refusal_log = RateLimitedLog(structlog.get_logger(), "stream_refused", distinct_by=("peer", "reason"))

    async def stream(self, call: Call) -> None:
        """Serve one peer's stream until it ends."""
        try:
            sender = self.check_caller(call)
        except CallStatus as status:
            # The header is unvalidated, so cut it to the length of a node id: 16 hex digits.
            self._refusal_log.add(peer=call.headers.get("raftkv-from", "")[:16], reason=status.reason)
            raise
        parse, handle_messages, count_message = (
            raft_pb2.PeerBatch.FromString,
            self._handler.on_messages,
            self._streams.received,
        )
        try:
            greeting = Greeting.from_headers(call.headers)
        except ValueError as error:
            # These headers describe the sender's data directory, its log, and its record of this node's data directory.
            raise CallStatus(
                grpc.StatusCode.INVALID_ARGUMENT, f"raftkv-store, raftkv-log, raftkv-yours: {error}"
            ) from None
        store = greeting.store  # the identity of the sender's data directory

        def on_message(message: bytes) -> None:
            count_message(sender, len(message))
            handle_messages(sender, codec.from_batch(parse(message)), store)

        refusal_reason = self._handler.on_greeted(sender, greeting)
        if refusal_reason:
            self._refusal_log.add(peer=f"{sender:x}", reason=refusal_reason)
            raise CallStatus(grpc.StatusCode.FAILED_PRECONDITION, refusal_reason)
        call.send_response_headers()
        self._streams.opened(sender, call)
        try:
            call.set_message_handler(on_message)
            # All messages now go to `on_message`, so this `read` only waits for the end of the stream.
            await call.read()
        finally:
            self._streams.closed(sender, call)
            self._handler.on_stream_lost(sender)
        call.send(raft_pb2.PeerClosed().SerializeToString())

    def check_caller(self, call: Call) -> NodeId:
        """Check that the caller may talk to this node, and return its id.

        Raises:
            CallStatus: the call is addressed to another node or cluster, or the caller is not a member.
        """
        try:
            cluster, sender, receiver = (
                int(call.headers[key], 16) for key in ("raftkv-cluster", "raftkv-from", "raftkv-to")
            )
        except (KeyError, ValueError):
            raise CallStatus(
                grpc.StatusCode.INVALID_ARGUMENT, "raftkv-cluster, raftkv-from, raftkv-to: missing or invalid"
            ) from None
        reason = ""
        if cluster != self._cluster_id:
            reason = f"etcdserver: cluster ID mismatch: this node is in cluster {self._cluster_id:x}, not {cluster:x}"
        elif receiver != self._node_id:
            reason = f"this is node {self._node_id:x}, not {receiver:x}"
        elif not self._may_be_member(sender):
            reason = f"node {sender:x} {NOT_A_MEMBER_SUFFIX}"  # the sender recognizes this rejection by the suffix
        if reason:
            raise CallStatus(grpc.StatusCode.FAILED_PRECONDITION, reason)
        return sender
