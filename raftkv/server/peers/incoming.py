"""The receiving side of the traffic between nodes: checks each caller, and passes its messages to the node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

import grpc
import structlog

from raftkv._pb import raft_pb2
from raftkv.raft.messages import Heartbeat
from raftkv.raft.types import NodeId
from raftkv.replica.admission.check import AdmissionCheck, PeerCaller
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal
from raftkv.rpc.call import Call, CallStatus
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.peers import codec
from raftkv.server.peers.codec import PeerMessage
from raftkv.server.peers.greeting import from_headers, to_status


class IncomingHandler(Protocol):
    """The callbacks through which the peers' streams reach the local node."""

    def on_greeted(self, caller: PeerCaller | None) -> None:
        """Handle a peer's greeting (its handshake) after the admission check has accepted or refused it.

        `caller` is the peer if its stream was admitted, and None otherwise.
        """

    def on_stream_lost(self, peer: NodeId) -> None:
        """Handle the loss of a stream from `peer`."""


class IncomingStreams:
    """Tracks the streams that peers have opened to this node, as evidence that those peers are alive.

    The kernel closes all sockets of a process that exits. An open stream therefore indicates that the peer is running,
    even if this node cannot connect to the peer. A large message that is still arriving is further evidence.
    """

    def __init__(self) -> None:
        # The newest stream from each peer.
        self._streams: dict[NodeId, Call] = {}
        self._streams_by_caller: dict[PeerCaller, Call] = {}
        # The number of messages received from each peer.
        self._message_counts: dict[NodeId, int] = {}
        # The total size of the messages received from each peer.
        self.received_bytes: dict[NodeId, int] = {}
        self._last_check: tuple[NodeId, int, int] = (0, 0, 0)
        """(peer, message count, bytes of data) as of the previous call to `is_receiving_message`."""

    def opened(self, caller: PeerCaller, stream: Call) -> None:
        """Register a peer's stream that has passed the admission check."""
        self._streams[caller.node] = self._streams_by_caller[caller] = stream

    def closed(self, caller: PeerCaller) -> None:
        """Unregister a closed stream. An older stream of the same peer that is still open takes its place."""
        del self._streams_by_caller[caller]
        self._streams = {other.node: stream for other, stream in self._streams_by_caller.items()}

    def cancel(self, caller: PeerCaller) -> None:
        """Cancel the stream from `caller`. The peer learns the reason when it reconnects and is refused."""
        if caller in self._streams_by_caller:
            self._streams_by_caller[caller].cancel()

    def received(self, peer: NodeId, size: int) -> None:
        """Count a complete message of `size` bytes."""
        self.received_bytes[peer] = self.received_bytes.get(peer, 0) + size
        self._message_counts[peer] = self._message_counts.get(peer, 0) + 1

    def is_open(self, peer: NodeId) -> bool:
        """Return whether a stream from `peer` is open."""
        return peer in self._streams

    def is_receiving_message(self, peer: NodeId) -> bool:
        """Return whether a large message from `peer` is still arriving.

        That is the case if data has arrived since the previous call of this method, but no message was completed.
        Pings do not count as data, because a leader that has stepped down still sends them and must not delay the
        election.
        Return False if the previous call named a different peer.
        """
        stream = self._streams.get(peer)
        if stream is None:
            return False
        last_peer, last_message_count, last_data_bytes = self._last_check
        message_count = self._message_counts.get(peer, 0)
        data_bytes = stream.received_data_bytes
        self._last_check = (peer, message_count, data_bytes)
        return peer == last_peer and message_count == last_message_count and data_bytes > last_data_bytes


class PeerService:
    """Implements the gRPC method `Peer.Stream`, over which a peer sends its messages to this node."""

    def __init__(
        self,
        node_id: NodeId,
        admission_check: AdmissionCheck,
        handler: IncomingHandler,
        streams: IncomingStreams,
        on_messages: Callable[[PeerCaller, list[PeerMessage]], None],
    ) -> None:
        """
        Args:
            node_id: id of this node.
            admission_check: judges each caller by its greeting.
            handler: is notified when a stream opens or closes.
            streams: records each stream and message.
        """
        self._node_id = node_id
        self._admission_check = admission_check
        self._handler = handler
        self._on_messages = on_messages
        self._streams = streams
        # A rejected peer keeps retrying, so repeats of this log event (same peer and reason) are rate-limited.
        self._refusal_log = RateLimitedLog(structlog.get_logger(), "stream_refused", distinct_by=("peer", "reason"))

    async def stream(self, call: Call) -> None:
        """Serve one peer's stream until it ends."""
        try:
            sender, greeting = self._identify(call.headers)
            caller = self._admission_check.admit(sender, greeting)
            if isinstance(caller, GreetingRefusal):
                self._handler.on_greeted(None)
                raise to_status(caller)
        except CallStatus as status:
            # The `raftkv-from` header is not validated, so truncate it to the length of a node id: 16 hex digits.
            self._refusal_log.add(peer=call.headers.get("raftkv-from", "")[:16], reason=status.reason)
            raise
        await self._serve(caller, call)

    async def _serve(self, caller: PeerCaller, call: Call) -> None:
        sender = caller.node
        parse = raft_pb2.PeerBatch.FromString
        handle_messages = self._on_messages
        count_message = self._streams.received

        last_bytes: bytes | None = None
        last_messages: list[PeerMessage] = []

        def on_message(message: bytes) -> None:
            nonlocal last_bytes, last_messages
            count_message(sender, len(message))
            # An idle leader sends identical heartbeats, so reuse the last decoded one. Decoding each of them would take
            # 5% of an idle node's time.
            if message == last_bytes:
                handle_messages(caller, last_messages)
                return
            batch = parse(message)
            if batch.messages:
                messages = codec.from_batch(batch)
                if len(messages) == 1 and type(messages[0]) is Heartbeat and not messages[0].token:
                    last_bytes = message
                    last_messages = messages
                handle_messages(caller, messages)
            elif batch.greeting:
                _, greeting = self._identify(batch.greeting)
                refusal = self._admission_check.greeted(caller, greeting)
                self._handler.on_greeted(None if refusal else caller)
                if refusal:
                    call.cancel()

        self._streams.opened(caller, call)
        try:
            self._handler.on_greeted(caller)
            call.send_response_headers()
            call.set_message_handler(on_message)
            # All messages now go to `on_message`, so this `read` only waits for the end of the stream.
            await call.read()
        finally:
            self._admission_check.closed(caller)
            self._streams.closed(caller)
            self._handler.on_stream_lost(sender)
        call.send(raft_pb2.PeerClosed().SerializeToString())

    def check_caller(self, call: Call, *, is_snapshot: bool = False) -> NodeId:
        """Check that the sender of a snapshot or of a forwarded request may talk to this node, and return its id.

        Raises:
            CallStatus: the caller may not talk to this node.
        """
        sender, greeting = self._identify(call.headers)
        if is_snapshot:
            refusal = self._admission_check.check_call(sender, greeting, is_snapshot=True)
        else:
            refusal = self._admission_check.check_forwarded(sender, greeting)
        self._handler.on_greeted(None)
        if refusal:
            raise to_status(refusal)
        return sender

    def _identify(self, headers: Mapping[str, str]) -> tuple[NodeId, Greeting]:
        """Return the caller's id and greeting. Raise `CallStatus` if they are malformed or meant for another node."""
        try:
            sender, receiver = (int(headers.get(key, ""), 16) for key in ("raftkv-from", "raftkv-to"))
        except ValueError:
            raise CallStatus(grpc.StatusCode.INVALID_ARGUMENT, "raftkv-from, raftkv-to: missing or invalid") from None
        try:
            greeting = from_headers(headers)
        except ValueError as error:
            raise CallStatus(grpc.StatusCode.INVALID_ARGUMENT, str(error)) from None
        if receiver != self._node_id:
            reason = (
                self._admission_check.cluster_mismatch(greeting) or f"this is node {self._node_id:x}, not {receiver:x}"
            )
            raise CallStatus(grpc.StatusCode.FAILED_PRECONDITION, reason)
        return sender, greeting
