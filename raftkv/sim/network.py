"""A simulated network. A *link* is a one-way path between two nodes, and can be cut.

Each link carries one *stream*, the equivalent of a TCP connection. Messages on a stream arrive in order. A cut link
buffers messages until the link is healed or its stream breaks.

When a stream breaks, a random suffix of its undelivered messages is lost. The other undelivered messages still arrive,
possibly after messages of the next stream. The two nodes notice the break at different times. The sender opens a new
stream once neither direction between the two nodes is cut.

Raft does not rely on ordered delivery (rule R16 of docs/internals/invariants.md). To test this, some Raft messages
travel outside the stream, and may arrive late, twice, or never.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import NamedTuple, Protocol

from raftkv.raft.messages import Append
from raftkv.raft.types import UNKNOWN_DIRECTORY, DirectoryIdentity, NodeId
from raftkv.replica.effects import Forward, PeerMessage
from raftkv.sim.clock import UNITS_PER_TICK, Scheduler

SNAPSHOT_TICKS = 10
"""The default maximum duration of a snapshot transfer."""

Link = tuple[NodeId, NodeId]
"""Sender and receiver."""


class Envelope(NamedTuple):
    """A message, and the identity of its sender's disk."""

    message: PeerMessage
    directory: DirectoryIdentity  # the sender's disk identity


class NetworkHost(Protocol):
    """The interface through which the network queries and notifies the nodes."""

    def is_up(self, node: NodeId) -> bool:
        """Return whether the node's process accepts connections."""

    def on_message(self, sender: NodeId, receiver: NodeId, message: PeerMessage, directory: DirectoryIdentity) -> None:
        """Deliver a message. `directory` is the identity of the sender's disk."""

    def on_connected(self, node: NodeId, peer: NodeId) -> None:
        """Notify `node` that its new stream to `peer` is open."""

    def on_stream_broken(self, node: NodeId, peer: NodeId) -> None:
        """Notify `node` that a stream to or from `peer` has broken."""

    def on_connection_refused(self, node: NodeId, peer: NodeId) -> None:
        """Notify `node` that `peer` has refused its attempt to reconnect."""


@dataclass(slots=True)
class NetworkConditions:
    """How the network treats messages."""

    delay: int = UNITS_PER_TICK // 10
    """The average delay of a message in a stream, in scheduler time units (`UNITS_PER_TICK` per tick)."""
    outside_stream_chance: float = 0.0
    """Fraction of Raft messages that bypass the ordered stream between two nodes."""
    loss_chance: float = 0.0
    """Fraction of the out-of-stream messages that are lost."""
    duplicate_chance: float = 0.0
    """The probability of duplicating an out-of-stream message or a `Forward`."""
    outside_stream_delay_ticks: int = 1
    """Longest delay of a message that bypasses the ordered stream."""
    snapshot_ticks: int = SNAPSHOT_TICKS
    """Maximum duration of a snapshot transfer. A value above `SNAPSHOT_TICKS` also slows down the installation of a
    received snapshot, which then takes up to `snapshot_ticks` as well."""


@dataclass(slots=True, eq=False)
class _InFlightMessage:
    """A message that was sent on a stream."""

    envelope: Envelope
    # Whether the message has been delivered, lost, or rescheduled after its stream broke.
    is_handled: bool = False


@dataclass(slots=True, eq=False)
class _LinkStream:
    link: Link
    open: bool = False
    # This counter increases whenever the stream breaks or its sender starts, which invalidates earlier timers.
    generation: int = 0
    # The time at which the newest message is due to arrive, in scheduler time units.
    last_arrival: int = 0
    in_flight: deque[_InFlightMessage] = field(default_factory=deque)  # oldest first
    # The messages in `in_flight` that are buffered because the link is cut.
    held_back: list[_InFlightMessage] = field(default_factory=list)


class Network:
    """The streams between all nodes, and the faults of the network."""

    KEEPALIVE_TICKS_MAX = 20
    """After a link was cut, its stream breaks within this time, because keepalives are not answered."""
    RECONNECT_TICKS_MAX = 3
    """The longest time between two attempts to open a stream."""
    DUPLICATE_DELAY_TICKS_MAX = 60
    """A duplicated `Forward` arrives at most this long after the original."""

    def __init__(self, scheduler: Scheduler, random: Random, nodes: Sequence[NodeId], host: NetworkHost) -> None:
        self._scheduler = scheduler
        self._random = random
        self._host = host
        self.conditions = NetworkConditions()
        self.cut: set[Link] = set()
        self.append_delays: dict[Link, int] = {}
        """For slow links: how long each append with entries occupies the link, in scheduler units."""
        self.firewalled: set[NodeId] = set()
        """Nodes whose firewall refuses new streams. Their open streams continue."""
        self._streams = {(a, b): _LinkStream((a, b)) for a in nodes for b in nodes if a != b}

    def backlog_ticks(self) -> float:
        """Return the number of ticks until all messages that are in flight on open streams are due to have arrived."""
        last_arrival = max((stream.last_arrival for stream in self._streams.values() if stream.open), default=0)
        return max(0, last_arrival - self._scheduler.now) / UNITS_PER_TICK

    # Sending.

    def send(
        self, sender: NodeId, receiver: NodeId, message: PeerMessage, directory: DirectoryIdentity = UNKNOWN_DIRECTORY
    ) -> None:
        """Send a message. Messages sent on a closed stream are lost.

        The nodes recover from such losses themselves. Once its new stream to the leader is open, a node resends its
        unanswered commands and reads.
        """
        stream = self._streams.get((sender, receiver))
        if stream is None:
            # The receiver does not exist.
            return
        conditions = self.conditions
        random = self._random
        envelope = Envelope(message, directory)
        if (
            conditions.outside_stream_chance
            # Forwarded commands rely on ordered delivery, so they always travel in the stream.
            and not isinstance(message, Forward)
            and random.random() < conditions.outside_stream_chance
        ):
            self._send_outside_stream(stream.link, envelope)
            return
        if not stream.open:
            return
        sent_message = _InFlightMessage(envelope)
        stream.in_flight.append(sent_message)
        delay = 1 + int(random.random() * 2 * conditions.delay)
        stream.last_arrival = max(stream.last_arrival, self._scheduler.now + delay)
        if self.append_delays and isinstance(message, Append) and message.entries:
            stream.last_arrival += self.append_delays.get((sender, receiver), 0)
        self._arrive_after(stream, sent_message, stream.last_arrival - self._scheduler.now)

    def _send_outside_stream(self, link: Link, envelope: Envelope) -> None:
        conditions = self.conditions
        random = self._random
        if random.random() < conditions.loss_chance:
            return
        for _ in range(2 if random.random() < conditions.duplicate_chance else 1):
            delay = random.randint(1, max(1, conditions.outside_stream_delay_ticks * UNITS_PER_TICK))
            self._scheduler.after(delay, lambda: self._arrive_outside_stream(link, envelope))

    def _arrive_outside_stream(self, link: Link, envelope: Envelope) -> None:
        if link not in self.cut:
            self._host.on_message(*link, *envelope)

    def _arrive_after(self, stream: _LinkStream, sent_message: _InFlightMessage, delay: int) -> None:
        self._scheduler.after(delay, lambda: self._arrive(stream, sent_message))

    def _arrive(self, stream: _LinkStream, sent_message: _InFlightMessage) -> None:
        """Deliver a message whose delay has elapsed, or buffer it if its link is cut."""
        if sent_message.is_handled:
            return
        if stream.link in self.cut or stream.held_back:
            stream.held_back.append(sent_message)
            return
        # Earlier messages may still be pending if the link has just healed. Deliver them first.
        while not sent_message.is_handled:
            oldest_message = stream.in_flight.popleft()
            if not oldest_message.is_handled:
                oldest_message.is_handled = True
                self._deliver(stream, oldest_message.envelope)

    def _deliver(self, stream: _LinkStream, envelope: Envelope) -> None:
        self._host.on_message(*stream.link, *envelope)
        random = self._random
        duplicate_chance = self.conditions.duplicate_chance
        if isinstance(envelope.message, Forward) and duplicate_chance and random.random() < duplicate_chance:
            # Deliver a late duplicate. When it arrives, the receiver may already be the leader of a later term.
            delay = random.randint(1, self.DUPLICATE_DELAY_TICKS_MAX * UNITS_PER_TICK)
            self._scheduler.after(delay, lambda: self._arrive_outside_stream(stream.link, envelope))

    # Streams.

    def is_connected(self, node: NodeId, peer: NodeId) -> bool:
        """Return whether there is an open stream between the two nodes in either direction."""
        return self._streams[node, peer].open or self._streams[peer, node].open

    def break_stream(self, sender: NodeId, receiver: NodeId) -> None:
        """Break a stream. A random suffix of its in-flight messages is lost, and the rest may arrive late."""
        stream = self._streams[sender, receiver]
        if not stream.open:
            return
        random = self._random
        stream.open = False
        stream.generation += 1
        undelivered = [sent_message for sent_message in stream.in_flight if not sent_message.is_handled]
        # If the oldest messages are held back because the link is cut, all undelivered messages are lost.
        surviving_count = 0 if stream.held_back else random.randint(0, len(undelivered))
        extra_delay_max = random.choice((0, UNITS_PER_TICK // 2, 10 * UNITS_PER_TICK, 50 * UNITS_PER_TICK))
        self._drop_messages(stream)
        delay = 0
        for sent_message in undelivered[:surviving_count]:
            delay = max(delay, random.randint(1, UNITS_PER_TICK // 2 + extra_delay_max))
            self._scheduler.after(delay, partial(self._arrive_outside_stream, stream.link, sent_message.envelope))
        for node, peer in ((sender, receiver), (receiver, sender)):
            delay = random.randint(0, UNITS_PER_TICK)
            self._scheduler.after(delay, partial(self._host.on_stream_broken, node, peer))
        self._reconnect_later(stream)

    @staticmethod
    def _drop_messages(stream: _LinkStream) -> None:
        for sent_message in stream.in_flight:
            sent_message.is_handled = True
        stream.in_flight.clear()
        stream.held_back.clear()
        stream.last_arrival = 0

    def _reconnect_later(self, stream: _LinkStream) -> None:
        generation = stream.generation
        delay = self._random.randint(1, self.RECONNECT_TICKS_MAX * UNITS_PER_TICK)
        self._scheduler.after(delay, lambda: self._reconnect(stream, generation))

    def _reconnect(self, stream: _LinkStream, generation: int) -> None:
        sender, receiver = stream.link
        if stream.open or stream.generation != generation or not self._host.is_up(sender):
            # If the sender is down, `node_up` will reconnect when the sender starts again.
            return
        if (sender, receiver) in self.cut or (receiver, sender) in self.cut:
            self._reconnect_later(stream)
        elif not self._host.is_up(receiver) or receiver in self.firewalled:
            self._host.on_connection_refused(sender, receiver)
            self._reconnect_later(stream)
        else:
            stream.open = True
            self._host.on_connected(sender, receiver)

    # Faults.

    def node_up(self, node: NodeId) -> None:
        """Schedule connections from a newly started node to all other nodes."""
        for (sender, _), stream in self._streams.items():
            if sender == node:
                stream.generation += 1
                self._reconnect_later(stream)

    def node_down(self, node: NodeId) -> None:
        """Break all streams of a crashed node. Its outgoing messages may still arrive; incoming messages are lost."""
        for (sender, receiver), stream in self._streams.items():
            if node in (sender, receiver):
                if receiver == node:
                    self._drop_messages(stream)
                self.break_stream(sender, receiver)

    def set_cut(self, cut: Iterable[Link]) -> None:
        """Cut the given links and heal all other links."""
        self.cut = set(cut)
        for link in sorted(self.cut):
            stream = self._streams[link]
            delay = self._random.randint(1, self.KEEPALIVE_TICKS_MAX * UNITS_PER_TICK)
            self._scheduler.after(delay, partial(self._break_if_cut, stream, stream.generation))
        for link, stream in self._streams.items():
            if link not in self.cut and stream.held_back:
                held_back, stream.held_back = stream.held_back, []
                for sent_message in held_back:
                    self._arrive_after(stream, sent_message, delay=1)

    def _break_if_cut(self, stream: _LinkStream, generation: int) -> None:
        link = stream.link
        if stream.generation == generation and (link in self.cut or link[::-1] in self.cut):
            self.break_stream(*link)
