"""The sending side of the traffic between nodes: one long-lived gRPC stream (a `Call`) to each peer.

A *link* keeps the stream to one peer open, by dialing again whenever the stream ends.

Every node dials every other node and sends only on the streams that it opened. So a peer's replies arrive on a second
stream, which the peer has opened. Each socket write has a fixed cost, so messages are collected in an outbox and sent
as one batch by `flush`. Messages that accumulate while the socket's send buffer is full are batched as well.

An open stream never drops individual messages. If a peer stops reading and its outbox grows too large, the whole stream
is reset. The Raft layer then resends whatever is still needed.

A peer's host name is resolved at each attempt to dial it. A name that does not resolve yet therefore delays only the
link to that peer.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import grpc

from raftkv._pb.raft_pb2 import PeerBatch
from raftkv.common.backoff import Backoff
from raftkv.raft.types import NodeId
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import Dial, dial
from raftkv.server.observe.measures import LinkMeasures
from raftkv.server.peers import codec
from raftkv.server.peers.codec import PeerMessage
from raftkv.server.peers.greeting import from_status, to_call_headers
from raftkv.server.peers.link_log import LinkLog
from raftkv.server.tasks import Spawn

STREAM_PATH: Final = "/raftkv.v1.Peer/Stream"
# Snapshots are sent in separate gRPC calls to this method, not over a link's stream.
SNAPSHOT_PATH: Final = "/raftkv.v1.Peer/Snapshot"

CONNECTION_LOST_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
"""The status codes that indicate a lost connection. Any other status means that the peer rejected the stream."""
BATCH_BYTES_MAX = 4 << 20
"""No more messages are added to a batch once it exceeds this size."""
OUTBOX_BYTES_MAX = 64 << 20
"""The stream is reset if the outbox exceeds this size while the socket's send buffer is full."""
DIAL_TIMEOUT_S = 1.0
"""The minimum timeout for one connection attempt. It is longer with TLS or with a long election timeout."""
RECONNECT_BACKOFF = Backoff(0.05, 0.3)
"""The bounds of the reconnect backoff, which doubles after each failed or rejected attempt."""
CLOSE_AFTER_REMOVAL_S = 1.0
"""How long the stream to a removed member stays open, so that the member can learn that its removal is committed."""
ADDRESSES_MAX = 8
"""The maximum number of addresses kept per peer. The least preferred addresses are discarded first."""


class PeerHandler(Protocol):
    """The callbacks through which the links query and notify the local node."""

    def name_of(self, peer: NodeId) -> str:
        """Return the name of `peer` for logging, or "" if it is unknown."""

    def greeting(self, peer: NodeId, *, with_snapshot: bool) -> Greeting:
        """Return the handshake metadata that this node sends when it dials `peer`."""

    def on_connected(self, peer: NodeId) -> None:
        """Handle a newly opened stream to `peer`."""

    def on_stream_lost(self, peer: NodeId) -> None:
        """Handle the loss of a stream to or from `peer`."""

    def on_refused(self, peer: NodeId, refusal: GreetingRefusal) -> None:
        """Handle the rejection of this node's stream by `peer`."""


class Link:
    """The stream to one peer: an outbox, and a task that dials again whenever the stream ends."""

    def __init__(
        self,
        peer: NodeId,
        addresses: Sequence[str],
        metadata: Callable[[], tuple[tuple[str, str], ...]],
        handler: PeerHandler,
        dial: Dial = dial,
    ) -> None:
        """
        Args:
            peer: the peer to dial.
            addresses: the peer's candidate addresses, in the order in which to try them.
            metadata: returns the gRPC metadata for each new stream.
            handler: is notified when the stream opens and closes.
            dial: opens a connection to an address.
        """
        self.peer = peer
        self.addresses = list(addresses)
        self.measures = LinkMeasures()  # this link's metrics
        self._dial = dial
        self._metadata = metadata
        self._handler = handler
        self._log = LinkLog(peer, lambda: handler.name_of(peer))
        self._outbox: list[PeerMessage] = []
        self._connection: Connection | None = None
        self._call: Call | None = None  # None while disconnected
        # The newest stream, which is set even before the peer has accepted it, so that `reset` can cancel it.
        self._opening: Call | None = None
        # This flag is set if the greeting (this node's description of itself) has changed since it was put into the
        # metadata of the stream that is opening.
        self._is_greeting_outdated = False
        self.peer_is_up = asyncio.Event()
        """Set this event when the peer is known to be up. That ends the backoff after a failed connection attempt."""

    @property
    def address(self) -> str:
        """The address of the open stream, or the one to try next."""
        return self.addresses[0]

    @property
    def is_connected(self) -> bool:
        """Whether the stream is open."""
        return self._call is not None

    def prefer(self, addresses: Sequence[str]) -> None:
        """Move these addresses to the front of the list. Does nothing while the stream is open."""
        if self._call is None:
            self.addresses = [*addresses, *(other for other in self.addresses if other not in addresses)][
                :ADDRESSES_MAX
            ]

    def send(self, message: PeerMessage) -> None:
        """Add a message to the outbox. If the stream is not open, drop the message; Raft will retry if necessary."""
        if self._call is not None:
            self._outbox.append(message)
        else:
            self.measures.dropped += 1

    def flush(self, encoded_batches: dict[tuple[int, ...], bytes]) -> None:
        """Send the messages in the outbox. While the socket's send buffer is full, they stay in the outbox.

        Args:
            encoded_batches: a cache of serialized batches, keyed by the `id` of each message, and shared between links.
                Followers at the same log position get the same message objects, so their batch is serialized only once.
        """
        call = self._call
        while self._outbox and call is not None:
            # A call is blocked while the socket's send buffer is full.
            if call.blocked:
                self._reset_if_outbox_too_large(call)
                return
            batch = self._next_batch()
            message_ids = tuple(map(id, batch))
            payload = encoded_batches.get(message_ids)
            if payload is None:
                payload = encoded_batches[message_ids] = codec.to_batch(batch).SerializeToString()
            self.measures.sent_bytes += len(payload)
            call.send(payload)

    def _reset_if_outbox_too_large(self, call: Call) -> None:
        if sum(map(codec.size_hint, self._outbox)) > OUTBOX_BYTES_MAX:
            self._log.reset(unsent_count=len(self._outbox))
            self._call = None
            call.cancel()

    def check_alive(self) -> None:
        """Ping the peer now, so that a dead connection is replaced as early as possible."""
        if self._connection is not None:
            self._connection.check_alive()

    def reset(self) -> None:
        """Cancel the stream if it is open or opening. `run` then reconnects."""
        call, self._call = self._call or self._opening, None
        if call is not None:
            call.cancel()

    def greet_again(self) -> None:
        """Send this node's current greeting (its description of itself) on the stream, ahead of all later messages.

        If the stream is still opening, the greeting is sent once the peer has accepted the stream.
        """
        self._is_greeting_outdated = self._call is None
        if self._call is not None:
            self._call.send(PeerBatch(greeting=dict(self._metadata())).SerializeToString())

    async def run(self) -> None:
        """Open the stream, and open it again whenever it ends, until cancelled."""
        failures = 0
        while True:
            address = self.address
            self.peer_is_up.clear()
            try:
                status = await self._run_stream(address)
            except OSError as error:  # includes TimeoutError
                self._log.unreachable(address, error)
                failures += 1
                self._deprioritize(address)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(RECONNECT_BACKOFF.pause_s(failures)):
                        await self.peer_is_up.wait()
            else:
                if status.code in CONNECTION_LOST_CODES:
                    failures = 0
                else:
                    failures += 1
                    self._log.refused(address, status)
                    self._handler.on_refused(self.peer, from_status(status))
                # `peer_is_up` does not shorten this pause. Otherwise two nodes that keep closing each other's streams
                # would reconnect in a tight loop.
                await asyncio.sleep(RECONNECT_BACKOFF.pause_s(failures))

    def _deprioritize(self, address: str) -> None:
        """Move an address that has failed to the end of the list."""
        # The sort is stable, so the other addresses keep their order.
        self.addresses.sort(key=lambda other: other == address)

    async def _run_stream(self, address: str) -> CallStatus:
        """Open a stream, wait until it closes, and return its final status."""
        connection = self._connection = await self._dial(address, DIAL_TIMEOUT_S)
        # Record the duration of each ping.
        connection.on_round_trip = self.measures.round_trips.observe
        try:
            self._is_greeting_outdated = False
            call = self._opening = connection.open(STREAM_PATH, self._metadata())
            await call.wait_for_response_headers()
            if call.final_status is not None:
                if call.final_status.code in CONNECTION_LOST_CODES:
                    self._log.unreachable(address, call.final_status)
                # The address may belong to a different program or node.
                self._deprioritize(address)
                return call.final_status
            # Put the connected address first again, because the list of addresses may have been reordered while this
            # link was connecting.
            self.prefer([address])
            self._call = call
            call.on_unblocked = lambda: self.flush(encoded_batches={})
            if self._is_greeting_outdated:
                self.greet_again()
            self._log.connected(address)
            self._handler.on_connected(self.peer)
            try:
                status = await call.wait_end()
                self._log.broken(address, status)
                return status
            finally:
                self._call = None
                self._outbox.clear()
                self._handler.on_stream_lost(self.peer)
        finally:
            self._opening = self._connection = None
            connection.abort("this node closed the connection")

    def _next_batch(self) -> list[PeerMessage]:
        """Take messages from the outbox, up to about `BATCH_BYTES_MAX`."""
        outbox = self._outbox
        # The outbox usually holds a single message, whose size need not be computed.
        if len(outbox) == 1:
            self._outbox = []
            return outbox
        size = count = 0
        while count < len(outbox) and size <= BATCH_BYTES_MAX:
            size += codec.size_hint(outbox[count])
            count += 1
        self._outbox = outbox[count:]
        return outbox if count == len(outbox) else outbox[:count]


class Peers:
    """The streams from one node to all others."""

    handler: PeerHandler
    """The handler that is notified when a stream opens or closes. It is assigned after construction, because the
    handler's own constructor needs this `Peers` object.
    """

    def __init__(self, node_id: NodeId, incarnation: int, dial: Dial) -> None:
        """
        Args:
            node_id: id of this node.
            incarnation: a number that changes each time the node starts. Every gRPC call to a peer carries it.
            dial: connects to a peer.
        """
        self.dial = dial
        self._node_id = node_id
        self._incarnation = incarnation
        self._links: dict[NodeId, Link] = {}
        # The task that runs each link.
        self._link_tasks: dict[NodeId, asyncio.Task[None]] = {}
        # The timers that close the links to removed members.
        self._removal_timers: dict[NodeId, asyncio.TimerHandle] = {}
        # The links that have new messages. The dict serves as an ordered set.
        self._links_to_flush: dict[Link, None] = {}

    def metadata(self, peer: NodeId, *, with_snapshot: bool = False) -> tuple[tuple[str, str], ...]:
        """Return the gRPC metadata that identifies this node in every call to `peer`."""
        return (
            ("raftkv-from", f"{self._node_id:x}"),
            ("raftkv-to", f"{peer:x}"),
            ("raftkv-incarnation", f"{self._incarnation:x}"),
            *to_call_headers(self.handler.greeting(peer, with_snapshot=with_snapshot)),
        )

    def update(self, spawn: Spawn, addresses: Mapping[NodeId, Sequence[str]]) -> None:
        """Maintain a link to each peer in `addresses`.

        The links to all other peers are closed after `CLOSE_AFTER_REMOVAL_S`. `spawn` starts the task of a new link.
        """
        for peer in self._links:
            if peer not in addresses and peer not in self._removal_timers:
                self._removal_timers[peer] = asyncio.get_running_loop().call_later(
                    CLOSE_AFTER_REMOVAL_S, self._remove_link, peer
                )
        for peer, peer_addresses in addresses.items():
            if peer in self._removal_timers:
                self._removal_timers.pop(peer).cancel()
            if peer == self._node_id or not peer_addresses:
                continue
            if peer in self._links:
                self._links[peer].prefer(peer_addresses)
            else:
                link = Link(peer, peer_addresses, lambda peer=peer: self.metadata(peer), self.handler, self.dial)  # type: ignore[misc]
                self._link_tasks[peer] = spawn(link.run(), f"peer-{peer:x}")
                self._links[peer] = link

    def _remove_link(self, peer: NodeId) -> None:
        del self._removal_timers[peer]
        del self._links[peer]
        self._link_tasks.pop(peer).cancel()

    def redial(self) -> None:
        """Reopen all streams to send each peer a new greeting (this node's description of itself)."""
        for link in self._links.values():
            link.reset()

    def greet_again(self) -> None:
        """Send this node's current greeting (its description of itself) to all peers, without reopening the streams."""
        for link in self._links.values():
            link.greet_again()

    def links(self) -> list[Link]:
        """Return the links to all peers."""
        return list(self._links.values())

    def has_link(self, peer: NodeId) -> bool:
        """Return whether there is a link to `peer`, connected or not."""
        return peer in self._links

    def is_connected(self, peer: NodeId) -> bool:
        """Return whether the stream to `peer` is open."""
        link = self._links.get(peer)
        return link is not None and link.is_connected

    def prefer(self, peer: NodeId, address: str) -> None:
        """Dial `peer` next at `address`, which it has announced, and end any backoff after a failed connection attempt.

        This has no effect while the stream to `peer` is open.
        """
        self._links[peer].prefer([address])
        self._links[peer].peer_is_up.set()

    def address(self, peer: NodeId) -> str | None:
        """Return the address that is in use or will be tried next for `peer`, or None if the peer is unknown."""
        link = self._links.get(peer)
        return link.address if link else None

    def send(self, peer: NodeId, message: PeerMessage) -> None:
        """Queue a message for the next `flush`. A message to an unknown peer is dropped."""
        link = self._links.get(peer)
        if link is not None:
            link.send(message)
            self._links_to_flush[link] = None

    def flush(self) -> None:
        """Send all messages that were queued since the last flush."""
        if self._links_to_flush:
            links, self._links_to_flush = self._links_to_flush, {}
            encoded_batches: dict[tuple[int, ...], bytes] = {}
            for link in links:
                link.flush(encoded_batches)
