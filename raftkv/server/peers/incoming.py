"""The receiving side of the traffic between nodes: checks each caller, and passes its messages to the node."""

from __future__ import annotations

from collections.abc import Callable

import grpc
import structlog

from raftkv._pb import raft_pb2
from raftkv.raft.types import NodeId
from raftkv.rpc.call import Call, CallStatus
from raftkv.server.logs.repeated import Repeated
from raftkv.server.peers import codec
from raftkv.server.peers.greeting import Greeting
from raftkv.server.peers.links import NO_MEMBER, PeerHandler


class IncomingStreams:
    """The streams from the peers to this node, as signs of life.

    While a stream is open, the process at its other end lives, whatever happens to other connections: when a process
    ends, its kernel closes all its sockets. While a long message arrives, each part of it is a sign of life as well.
    """

    def __init__(self) -> None:
        self._streams: dict[NodeId, Call] = {}  # the latest from each peer
        self._messages: dict[NodeId, int] = {}  # how many have arrived from each peer
        self.received_bytes: dict[NodeId, int] = {}
        self._last_check: tuple[NodeId, int, int] = (0, 0, 0)
        """From the last call of `is_amid_message`: the peer, its number of messages, and how often data had arrived."""

    def opened(self, peer: NodeId, stream: Call) -> None:
        """A stream of `peer` was accepted; it replaces the peer's earlier stream."""
        self._streams[peer] = stream

    def closed(self, peer: NodeId, stream: Call) -> None:
        """A stream has ended."""
        if self._streams.get(peer) is stream:
            del self._streams[peer]

    def received(self, peer: NodeId, size: int) -> None:
        """A whole message of `size` bytes has arrived."""
        self.received_bytes[peer] = self.received_bytes.get(peer, 0) + size
        self._messages[peer] = self._messages.get(peer, 0) + 1

    def end_removed(self, may_be_member: Callable[[NodeId], bool]) -> None:
        """End the streams of removed members. Such a member opens its stream again, and is refused with the reason."""
        for peer, stream in list(self._streams.items()):
            if not may_be_member(peer):
                stream.cancel()

    def is_open(self, peer: NodeId) -> bool:
        """Whether there is a stream from `peer`."""
        return peer in self._streams

    def is_amid_message(self, peer: NodeId) -> bool:
        """Whether data has arrived from `peer` since the last call, but no whole message.

        False if the last call was about another peer.
        """
        stream = self._streams.get(peer)
        if stream is None:
            return False
        before, self._last_check = self._last_check, (peer, self._messages.get(peer, 0), stream.arrivals)
        return before[:2] == self._last_check[:2] and before[2] < self._last_check[2]


class PeerService:
    """Serves `Peer.Stream`."""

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
            may_be_member: whether the node with this id may be a member, so that its streams are accepted.
            handler: this node; gets the messages, and may refuse a stream because of its greeting.
            streams: gets notice of each stream and message.
        """
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._may_be_member = may_be_member
        self._handler = handler
        self._streams = streams
        # Logs the refused streams, with few lines for a peer that tries again and again.
        self._refusals = Repeated(structlog.get_logger(), "stream_refused", distinct_by=("peer", "reason"))

    async def stream(self, call: Call) -> None:
        """Serve one peer's stream until it ends."""
        try:
            sender = self.check_caller(call)
        except CallStatus as ended:
            self._refusals.add(peer=call.headers.get("raftkv-from", "")[:16], reason=ended.reason)
            raise
        parse, handle, received = raft_pb2.PeerBatch.FromString, self._handler.on_messages, self._streams.received
        try:
            greeting = Greeting.from_headers(call.headers)
        except ValueError as fault:
            raise CallStatus(
                grpc.StatusCode.INVALID_ARGUMENT, f"raftkv-store, raftkv-log, raftkv-yours: {fault}"
            ) from None
        store = greeting.store  # the identity of the sender's data directory

        def on_message(message: bytes) -> None:
            received(sender, len(message))
            handle(sender, codec.from_batch(parse(message)), store)

        reason = self._handler.on_greeted(sender, greeting)
        if reason:
            self._refusals.add(peer=f"{sender:x}", reason=reason)
            raise CallStatus(grpc.StatusCode.FAILED_PRECONDITION, reason)
        call.accept()
        self._streams.opened(sender, call)
        try:
            call.hand_to(on_message)
            await call.read()  # returns when the stream ends, because `on_message` gets all messages
        finally:
            self._streams.closed(sender, call)
            self._handler.on_broken(sender)
        call.send(raft_pb2.PeerClosed().SerializeToString())

    def check_caller(self, call: Call) -> NodeId:
        """Check that the caller may talk to this node, and return its id.

        Raises:
            CallStatus: the caller means another node or cluster, or is no member.
        """
        try:
            cluster, sender, receiver = (
                int(call.headers[key], 16) for key in ("raftkv-cluster", "raftkv-from", "raftkv-to")
            )
        except (KeyError, ValueError):
            raise CallStatus(
                grpc.StatusCode.INVALID_ARGUMENT, "raftkv-cluster, raftkv-from, raftkv-to: not given"
            ) from None
        reason = ""
        if cluster != self._cluster_id:
            reason = f"etcdserver: cluster ID mismatch: this node is of cluster {self._cluster_id:x}, not {cluster:x}"
        elif receiver != self._node_id:
            reason = f"this is node {self._node_id:x}, not {receiver:x}"
        elif not self._may_be_member(sender):
            reason = f"node {sender:x} {NO_MEMBER}"
        if reason:
            raise CallStatus(grpc.StatusCode.FAILED_PRECONDITION, reason)
        return sender
