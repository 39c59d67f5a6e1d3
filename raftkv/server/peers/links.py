"""The sending side of the traffic between nodes: one long-lived stream to each peer.

Every node dials every other and sends on its own stream. Replies travel on the other node's stream. Each write to a
socket has a fixed cost. So all messages for a peer from one turn of the event loop leave in one batch. The messages
that gather while the peer's socket is full leave together, too.

No single message on a stream is ever dropped. If too much gathers for a peer that does not read, the node resets the
whole stream, and the replica sends again what must not be lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import grpc

from raftkv.raft.types import NodeId, Store
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import Dial, dial
from raftkv.server.measures import LinkMeasures
from raftkv.server.peers import codec
from raftkv.server.peers.codec import PeerMessage
from raftkv.server.peers.greeting import Greeting
from raftkv.server.peers.link_log import LinkLog
from raftkv.server.tasks import Spawn

STREAM_PATH: Final = "/raftkv.v1.Peer/Stream"
SNAPSHOT_PATH: Final = "/raftkv.v1.Peer/Snapshot"

CONNECTION_LOST = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
"""A stream that ends with one of these has lost its connection. With any other status, the peer has refused it."""
BATCH_BYTES_MAX = 4 << 20
"""A batch gets no further message once it is larger than this."""
OUTBOX_BYTES_MAX = 64 << 20
"""If more than this waits while the socket is full, the stream is reset."""
DIAL_S = 1.0
"""How long one attempt to connect may take."""
RECONNECT_MIN_S, RECONNECT_MAX_S = 0.05, 0.3
"""The shortest and the longest pause before the stream is opened again. The pause doubles with each attempt that fails
or is refused."""
REMOVED_S = 1.0
"""The stream to a removed member stays open for this long. So the member still learns that its removal is committed."""
NO_MEMBER: Final = "is no member"
"""A peer refuses a node that was removed, or never added, with a reason that ends like this."""
ADDRESSES_MAX = 8
"""How many addresses are remembered for one peer; beyond that, the last ones are forgotten."""


class PeerHandler(Protocol):
    """What the traffic between nodes needs of this node, and reports to it."""

    def name_of(self, peer: NodeId) -> str:
        """The name of `peer`, for the log; empty if it is not known."""

    def greeting(self, peer: NodeId) -> Greeting:
        """What this node says of itself when it dials `peer`."""

    def on_greeted(self, sender: NodeId, greeting: Greeting) -> str:
        """`sender` opens a stream. Returns why it is refused, or an empty text."""

    def on_messages(self, sender: NodeId, messages: list[PeerMessage], store: Store) -> None:
        """Messages of one peer have arrived, in the order in which it sent them. `store` is from its greeting."""

    def on_connected(self, peer: NodeId) -> None:
        """This node has a new stream to `peer`."""

    def on_broken(self, peer: NodeId) -> None:
        """A stream to or from `peer` has ended."""

    def on_refused(self, peer: NodeId, reason: str) -> None:
        """`peer` does not accept this node's stream."""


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
            addresses: where it may listen, in the order in which they are tried.
            metadata: makes the metadata for each new stream.
            handler: gets notice when the stream begins and ends.
        """
        self.peer = peer
        self.addresses = list(addresses)
        self.measures = LinkMeasures()
        self._dial = dial
        self._metadata = metadata
        self._handler = handler
        self._log = LinkLog(peer, lambda: handler.name_of(peer))
        self._outbox: list[PeerMessage] = []
        self._call: Call | None = None  # while connected

    @property
    def address(self) -> str:
        """The address of the open stream, or the one to try next."""
        return self.addresses[0]

    @property
    def is_connected(self) -> bool:
        """Whether the stream is open."""
        return self._call is not None

    def prefer(self, addresses: Sequence[str]) -> None:
        """Try these addresses before the others. Without effect while the stream is open."""
        if self._call is None:
            self.addresses = [*addresses, *(each for each in self.addresses if each not in addresses)][:ADDRESSES_MAX]

    def send(self, message: PeerMessage) -> None:
        """Put a message into the outbox. While no stream is open, the message is dropped; Raft sends again what is
        needed."""
        if self._call is not None:
            self._outbox.append(message)
        else:
            self.measures.dropped += 1

    def flush(self, encoded: dict[tuple[int, ...], bytes]) -> None:
        """Send the outbox. If the socket is full, the outbox waits until there is room.

        Args:
            encoded: the encoded batches of this turn, by the `id`s of their messages. Followers that have the same
                entries get the same message objects, so such a batch is encoded only once.
        """
        call = self._call
        while self._outbox and call is not None:
            if call.blocked:
                self._reset_if_full(call)
                return
            batch = self._next_batch()
            ids = tuple(map(id, batch))
            message = encoded.get(ids)
            if message is None:
                message = encoded[ids] = codec.to_batch(batch).SerializeToString()
            self.measures.sent_bytes += len(message)
            call.send(message)

    def _reset_if_full(self, call: Call) -> None:
        if sum(map(codec.size_hint, self._outbox)) > OUTBOX_BYTES_MAX:
            self._log.reset(len(self._outbox))
            self._call = None
            call.cancel()

    def reset(self) -> None:
        """End the stream, if it is open; `run` opens another."""
        call, self._call = self._call, None
        if call is not None:
            call.cancel()

    async def run(self) -> None:
        """Open the stream, and open it again whenever it ends, until cancelled."""
        delay_s = RECONNECT_MIN_S
        while True:
            address = self.address
            try:
                ended = await self._run_stream(address)
            except OSError as fault:  # also a timeout
                self._log.unreachable(address, fault)
                delay_s = min(2 * delay_s, RECONNECT_MAX_S)
                self._put_last(address)
            else:
                if ended.code in CONNECTION_LOST:
                    delay_s = RECONNECT_MIN_S
                else:
                    delay_s = min(2 * delay_s, RECONNECT_MAX_S)
                    self._log.refused(address, ended)
                    self._handler.on_refused(self.peer, ended.reason)
            await asyncio.sleep(delay_s)

    def _put_last(self, address: str) -> None:
        """Try all other addresses before this one, at which no stream could be opened."""
        self.addresses.sort(key=lambda each: each == address)  # keeps the order of the others

    async def _run_stream(self, address: str) -> CallStatus:
        """Open one stream; returns how it ended."""
        connection = await self._dial(address, DIAL_S)
        connection.on_round_trip = self.measures.round_trips.observe
        try:
            call = connection.open(STREAM_PATH, self._metadata())
            await call.wait_accepted()
            if call.ended is not None:
                if call.ended.code in CONNECTION_LOST:
                    self._log.unreachable(address, call.ended)
                self._put_last(address)  # another program may listen there
                return call.ended
            self.prefer([address])  # another one may have been preferred since the attempt began
            self._call = call
            call.on_unblocked = lambda: self.flush({})
            self._log.connected(address)
            self._handler.on_connected(self.peer)
            try:
                ended = await call.wait_end()
                self._log.broken(address, ended)
                return ended
            finally:
                self._call = None
                self._outbox.clear()
                self._handler.on_broken(self.peer)
        finally:
            connection.abort("this node ends the connection")

    def _next_batch(self) -> list[PeerMessage]:
        """Take messages from the outbox, up to about `BATCH_BYTES_MAX`."""
        outbox = self._outbox
        size = count = 0
        while count < len(outbox) and size <= BATCH_BYTES_MAX:
            size += codec.size_hint(outbox[count])
            count += 1
        self._outbox = outbox[count:]
        return outbox if count == len(outbox) else outbox[:count]


class Peers:
    """The streams from one node to all others."""

    def __init__(
        self, node_id: NodeId, cluster_id: int, incarnation: int, handler: PeerHandler, dial: Dial = dial
    ) -> None:
        """
        Args:
            node_id: id of this node.
            cluster_id: id of its cluster.
            incarnation: a number that no earlier process of this node has used; sent with each call.
            handler: gets notice when a stream begins or ends.
            dial: connects to a peer.
        """
        self.dial = dial
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._incarnation = incarnation
        self._handler = handler
        self._links: dict[NodeId, tuple[Link, asyncio.Task[None]]] = {}
        self._removals: dict[NodeId, asyncio.TimerHandle] = {}  # timers that end the links to removed members
        self._to_flush: dict[Link, None] = {}  # links with new messages; the dict is a set that keeps its order

    def metadata(self, peer: NodeId) -> tuple[tuple[str, str], ...]:
        """The metadata of each call to `peer`; see `greeting`."""
        return (
            ("raftkv-cluster", f"{self._cluster_id:x}"),
            ("raftkv-from", f"{self._node_id:x}"),
            ("raftkv-to", f"{peer:x}"),
            ("raftkv-incarnation", f"{self._incarnation:x}"),
            *self._handler.greeting(peer).headers(),
        )

    def update(self, spawn: Spawn, addresses: Mapping[NodeId, Sequence[str]]) -> None:
        """Dial the peers in `addresses`, except this node itself, and drop all others after `REMOVED_S`."""
        for peer in self._links:
            if peer not in addresses and peer not in self._removals:
                self._removals[peer] = asyncio.get_running_loop().call_later(REMOVED_S, self._drop, peer)
        for peer, known in addresses.items():
            if peer in self._removals:
                self._removals.pop(peer).cancel()
            if peer == self._node_id or not known:
                continue
            if peer in self._links:
                self._links[peer][0].prefer(known)
            else:
                link = Link(peer, known, lambda peer=peer: self.metadata(peer), self._handler, self.dial)  # type: ignore[misc]
                self._links[peer] = (link, spawn(link.run(), f"peer-{peer:x}"))

    def _drop(self, peer: NodeId) -> None:
        del self._removals[peer]
        self._links.pop(peer)[1].cancel()

    def redial(self, peer: NodeId = 0) -> None:
        """Close the stream to `peer`, or to all peers if it is 0, and open it again with a new greeting."""
        for link, _ in self._links.values():
            if peer in (0, link.peer):
                link.reset()

    def links(self) -> list[Link]:
        """The links to all peers."""
        return [link for link, _ in self._links.values()]

    def knows(self, peer: NodeId) -> bool:
        """Whether `peer` is dialled."""
        return peer in self._links

    def is_connected(self, peer: NodeId) -> bool:
        """Whether the stream to `peer` is open."""
        link = self._links.get(peer)
        return link is not None and link[0].is_connected

    def prefer(self, peer: NodeId, address: str) -> None:
        """Try this address of `peer` first: the peer has said that it listens there."""
        self._links[peer][0].prefer([address])

    def address(self, peer: NodeId) -> str | None:
        """The address of the open stream to `peer`, or the one to try next; None if `peer` is not dialled."""
        link = self._links.get(peer)
        return link[0].address if link else None

    def send(self, peer: NodeId, message: PeerMessage) -> None:
        """Put a message into the outbox of a peer, for `flush`. A message to an unknown peer is dropped."""
        link = self._links.get(peer)
        if link is not None:
            link[0].send(message)
            self._to_flush[link[0]] = None

    def flush(self) -> None:
        """Send the messages of one turn."""
        if self._to_flush:
            links, self._to_flush = self._to_flush, {}
            encoded: dict[tuple[int, ...], bytes] = {}
            for link in links:
                link.flush(encoded)
