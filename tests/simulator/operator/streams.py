"""The streams between simulated nodes, with their handshake. `raftkv.server.peers` is the real counterpart."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from raftkv.raft.types import NodeId
from raftkv.replica.admission.check import PeerCaller
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal
from raftkv.sim.clock import UNITS_PER_TICK, Scheduler

if TYPE_CHECKING:
    from tests.simulator.operator.node import OperatedNode

REDIAL_TICKS = 4
"""A node dials a peer at least this often until it is admitted."""
_DELAY_MAX = UNITS_PER_TICK // 3


@dataclass(slots=True, eq=False)
class Stream:
    """One connection from `sender` to `receiver`."""

    sender: OperatedNode
    receiver: OperatedNode
    caller: PeerCaller | None = None  # while the receiver has admitted it
    is_open: bool = False  # whether the sender knows that it is admitted
    is_greeting_outdated: bool = False
    last_arrival: int = 0


class Streams:
    """All streams. A cut link breaks the streams on it and lets none be opened."""

    def __init__(self, scheduler: Scheduler, random: Random, nodes: dict[NodeId, OperatedNode]) -> None:
        self._scheduler = scheduler
        self._random = random
        self._nodes = nodes
        self._dialed: dict[tuple[NodeId, NodeId], Stream] = {}  # the stream that each sender is using or opening
        self._admitted: list[Stream] = []
        self.cut: set[tuple[NodeId, NodeId]] = set()
        self.late_chance = 0.0
        """The probability that a greeting is held up until long after its sender has given up on the connection."""

    def _travel(self, event: Callable[[], None]) -> None:
        self._scheduler.after(self._random.randint(1, _DELAY_MAX), event)

    def reaches(self, sender: NodeId, receiver: NodeId) -> bool:
        """Return whether a connection can be made."""
        return self._nodes[receiver].up and not {(sender, receiver), (receiver, sender)} & self.cut

    def dial(self, sender: OperatedNode, peer: NodeId) -> None:
        """Open a stream, unless there is one."""
        link = (sender.id, peer)
        if link in self._dialed or not self.reaches(*link):
            return
        stream, greeting = Stream(sender, self._nodes[peer]), sender.admission_check.greeting(peer)
        if self._random.random() < self.late_chance:
            start_count = stream.receiver.start_count
            delay = self._random.randint(1, 40 * UNITS_PER_TICK)
            self._scheduler.after(delay, lambda: self._arrive_late(stream, greeting, start_count))
            return
        self._dialed[link] = stream
        self._travel(lambda: self._arrive(stream, greeting))

    def _is_current(self, stream: Stream) -> bool:
        return self._dialed.get((stream.sender.id, stream.receiver.id)) is stream

    def _admit(self, stream: Stream, greeting: Greeting) -> GreetingRefusal | None:
        answer = stream.receiver.admission_check.admit(stream.sender.id, greeting)
        stream.receiver.schedule_turn()
        if isinstance(answer, GreetingRefusal):
            return answer
        stream.caller = answer
        self._admitted.append(stream)
        return None

    def _arrive_late(self, stream: Stream, greeting: Greeting, start_count: int) -> None:
        if stream.receiver.up and stream.receiver.start_count == start_count:
            self._admit(stream, greeting)
            self._scheduler.after(self._random.randint(1, 3 * UNITS_PER_TICK), lambda: self.end(stream))

    def _arrive(self, stream: Stream, greeting: Greeting) -> None:
        if self._is_current(stream):
            refusal = self._admit(stream, greeting)
            self._travel(lambda: self._answered(stream, refusal))

    def _answered(self, stream: Stream, refusal: GreetingRefusal | None) -> None:
        if not self._is_current(stream):
            return
        sender, peer = stream.sender, stream.receiver.id
        if refusal is not None:
            self.end(stream)
            sender.post_event(lambda: sender.admission_check.refused_by(peer, refusal))
            return
        stream.is_open = True
        if stream.is_greeting_outdated:
            self.send(sender, peer, sender.admission_check.greeting(peer))
        sender.admission_check.accepted_by(peer)
        sender.post_event(lambda: sender.connected(peer))

    def send(self, sender: OperatedNode, peer: NodeId, message: object) -> None:
        """Send a message or a greeting. Without an open stream it is lost."""
        stream = self._dialed.get((sender.id, peer))
        if stream is not None and stream.is_open:
            now, lineage = self._scheduler.now, sender.lineage
            stream.last_arrival = max(stream.last_arrival, now + self._random.randint(1, _DELAY_MAX))
            self._scheduler.after(stream.last_arrival - now, lambda: self._deliver(stream, message, lineage))

    def _deliver(self, stream: Stream, message: object, lineage: int) -> None:
        receiver, caller = stream.receiver, stream.caller
        if caller is None:
            return
        if not isinstance(message, Greeting):
            receiver.post_event(lambda: receiver.handle(caller, message, lineage))
        elif receiver.admission_check.greeted(caller, message):
            self.end(stream)
        receiver.schedule_turn()

    def greet_again(self, sender: OperatedNode) -> None:
        """Send a greeting on each stream of `sender`."""
        for (node, peer), stream in self._dialed.items():
            if node == sender.id:
                stream.is_greeting_outdated = True
                self.send(sender, peer, sender.admission_check.greeting(peer))

    def end(self, stream: Stream) -> None:
        """End a stream. Its messages in flight are lost."""
        sender, receiver = stream.sender, stream.receiver
        if self._is_current(stream):
            del self._dialed[sender.id, receiver.id]
            if stream.is_open:
                sender.post_event(lambda: sender.replica.disconnected(receiver.id))
        if stream.caller is not None:
            receiver.admission_check.closed(stream.caller)
            stream.caller = None
            self._admitted.remove(stream)

    def end_all(self, matches: Callable[[Stream], bool]) -> None:
        """End the streams that match."""
        for stream in [stream for stream in (*self._dialed.values(), *self._admitted) if matches(stream)]:
            self.end(stream)

    def set_cut(self, cut: set[tuple[NodeId, NodeId]]) -> None:
        """Cut these links, and heal all others."""
        self.cut = cut
        self.end_all(lambda stream: not self.reaches(stream.sender.id, stream.receiver.id))
