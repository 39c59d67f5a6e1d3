"""Times the steps of traced requests. The steps travel back in the answer's header, and the SDK makes spans of them.

So a node needs neither a collector nor OpenTelemetry. All times are relative, so the nodes' clocks may differ.

A follower sends `TraceRequest` ahead of a traced command that it forwards. The leader's `TraceReply` leaves ahead of
the news that the command is committed, on the same stream, so no answer has to wait for it. Both name the command by a
checksum, which leaves the log's format alone. If two equal commands of one node are under way, one has no steps.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextvars import ContextVar, Token
from dataclasses import dataclass
from time import monotonic
from typing import Final
from zlib import crc32

import structlog
from structlog.typing import EventDict

from raftkv._pb.kv_pb2 import PutResponse
from raftkv.raft.core import Raft
from raftkv.raft.types import Entry, EntryKind, NodeId
from raftkv.replica.effects import Apply, Forward
from raftkv.state.commands import groups_in

SLOW_S: Final = 0.5
"""A traced request that takes longer, or fails, is logged at the level info. Others are logged at debug."""
COMMANDS_MAX: Final = 1024
"""A node times at most this many commands at once."""
STEPS_MAX: Final = 64
FORGET_S: Final = 10.0
"""A command that is not committed after this time is no longer timed."""
_TRACEPARENT: Final = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-([0-9a-f]{2})")

current_trace: ContextVar[RequestTrace | None] = ContextVar("current_trace", default=None)


def add_trace_id(logger: object, method: str, event: EventDict) -> EventDict:
    """A processor for structlog. Tasks inherit the variable, and may outlive the request."""
    if (trace := current_trace.get()) is not None and trace.trace_id and not trace.is_finished:
        event.setdefault("trace_id", trace.trace_id)
    return event


class RequestTrace:
    """The steps of one request that came with a `traceparent`. In a `with` block it is the current trace."""

    def __init__(self, traceparent: str, method: str, node: str) -> None:
        found = _TRACEPARENT.match(traceparent)  # a malformed one is ignored, as the W3C's specification demands
        self.trace_id = found[1] if found else ""
        self.is_sampled = bool(found and int(found[2], 16) & 1)
        self.is_finished = False
        self._method, self._node = method, node
        self._began = monotonic()
        self._steps: list[tuple[str, str, float, float]] = []
        self._tokens: list[Token[RequestTrace | None]] = []

    def __enter__(self) -> None:
        self._tokens.append(current_trace.set(self))

    def __exit__(self, *_: object) -> None:
        current_trace.reset(self._tokens.pop())

    def add(self, name: str, began: float, ended: float, node: str = "") -> None:
        """Add a step, at this node unless another is named. Times are by the monotonic clock."""
        if len(self._steps) < STEPS_MAX:
            self._steps.append((name, node or self._node, began, ended))

    def finish(self, error: str = "") -> bytes:
        """End the request. Returns bytes that add the steps to the header of any response that they are appended to."""
        self.is_finished, now = True, monotonic()
        if not self.is_sampled:
            return b""
        log = structlog.get_logger().bind(trace_id=self.trace_id, method=self._method)
        write = log.info if error or now - self._began > SLOW_S else log.debug
        write("request_traced", took_ms=round((now - self._began) * 1000, 2), outcome=error or "OK")
        response = PutResponse()  # the header is field 1 of every response, and protobuf merges two of them
        for name, node, began, ended in (("serve", self._node, self._began, now), *self._steps):
            response.header.steps.add(
                name=name, node=node, start_us=_us(began - self._began), duration_us=_us(ended - began)
            )
        return response.SerializeToString()


def _us(seconds: float) -> int:
    return max(0, round(seconds * 1e6))


@dataclass(frozen=True, slots=True)
class TraceRequest:
    """To the leader: time the forwarded command that has this checksum."""

    checksum: int


@dataclass(frozen=True, slots=True)
class TraceReply:
    """From the leader: how many microseconds after the `TraceRequest` the command has reached each stage."""

    checksum: int
    proposed_us: int
    synced_us: int  # 0 if a majority had the entry before the leader's own disk
    committed_us: int


@dataclass(slots=True)
class _Timing:
    """When one command has reached each stage; 0 until it has."""

    trace: RequestTrace | None  # None for a command of another node
    arrived: float
    forwarded: float = 0.0
    index: int = 0  # of its entry, if this node has proposed it and it is not committed yet
    proposed: float = 0.0
    synced: float = 0.0


class CommandTracer:
    """Follows traced commands through consensus. The node calls it only while `commands` is not empty."""

    def __init__(
        self, raft: Raft, send: Callable[[NodeId, TraceRequest | TraceReply], None], name_of: Callable[[NodeId], str]
    ) -> None:
        self._raft = raft
        self._send = send
        self._name_of = name_of
        self.commands: dict[tuple[NodeId, int], _Timing] = {}
        """By the node that took the command, and its checksum."""

    def submitted(self, trace: RequestTrace, payload: bytes) -> None:
        """A request of this node has submitted a command."""
        if trace.is_sampled and not trace.is_finished:
            self._begin(self._raft.node_id, crc32(payload), trace)

    def receive(self, sender: NodeId, message: TraceRequest | TraceReply) -> None:
        """Handle a message of a peer."""
        if isinstance(message, TraceRequest):
            self._begin(sender, message.checksum, None)
            return
        timing = self.commands.get((self._raft.node_id, message.checksum))
        if timing is not None and timing.trace is not None and timing.forwarded:
            now = monotonic()
            timing.trace.add("forward", timing.forwarded, now)
            one_way_s = max(0.0, now - timing.forwarded - message.committed_us / 1e6) / 2
            _add_leader_steps(
                timing.trace, timing.forwarded + one_way_s, message, self._name_of(sender) or f"{sender:x}"
            )

    def _begin(self, origin: NodeId, checksum: int, trace: RequestTrace | None) -> None:
        if len(self.commands) < COMMANDS_MAX:
            self.commands[origin, checksum] = _Timing(trace, monotonic())

    def proposed(self, entries: Sequence[Entry]) -> None:
        """This node leads, and begins to write and send these entries."""
        for entry in entries:
            for group in groups_in(entry.data) if entry.kind is EntryKind.NORMAL else ():
                for _, _, payload in group.commands:
                    if (timing := self.commands.get((group.origin, crc32(payload)))) is not None:
                        timing.index, timing.proposed, timing.synced = entry.index, monotonic(), 0.0

    def synced(self, index: int) -> None:
        """The log is on this node's disk up to `index`."""
        for timing in self.commands.values():
            if 0 < timing.index <= index and not timing.synced:
                timing.synced = monotonic()

    def before_send(self, messages: Sequence[tuple[NodeId, object]]) -> None:
        """The node is about to send these messages. Those about traces must go first."""
        raft, now = self._raft, monotonic()
        for peer, message in messages:
            for command in message.commands if isinstance(message, Forward) else ():
                checksum = crc32(command.payload)
                if (timing := self.commands.get((raft.node_id, checksum))) is not None:
                    timing.forwarded, timing.index = now, 0
                    self._send(peer, TraceRequest(checksum))
        if raft.leader == raft.node_id:
            for (origin, checksum), timing in list(self.commands.items()):
                if 0 < timing.index <= raft.commit:
                    self._committed(origin, checksum, timing, now)

    def _committed(self, origin: NodeId, checksum: int, timing: _Timing, now: float) -> None:
        timing.index = 0
        stages = TraceReply(checksum, *(_us(at - timing.arrived) for at in (timing.proposed, timing.synced, now)))
        if timing.trace is None:
            del self.commands[origin, checksum]
            self._send(origin, stages)
        else:
            _add_leader_steps(timing.trace, timing.arrived, stages, "")

    def applied(self, applies: Sequence[Apply], took_s: float) -> None:
        """These entries have just been applied."""
        now = monotonic()
        for group in (group for apply in applies for group in apply.groups):
            for _, _, payload in group.commands:
                timing = self.commands.pop((group.origin, crc32(payload)), None)
                if timing is not None and timing.trace is not None:
                    timing.trace.add("apply", now - took_s, now)

    def forget_old(self) -> None:
        """Forget commands that were abandoned, or lost with a leader."""
        oldest = monotonic() - FORGET_S
        self.commands = {key: timing for key, timing in self.commands.items() if timing.arrived > oldest}


def _add_leader_steps(trace: RequestTrace, arrived: float, stages: TraceReply, leader: str) -> None:
    proposed, committed = arrived + stages.proposed_us / 1e6, arrived + stages.committed_us / 1e6
    trace.add("propose", arrived, proposed, leader)
    if stages.synced_us:
        trace.add("disk", proposed, arrived + stages.synced_us / 1e6, leader)
    else:
        trace.add("disk (unfinished)", proposed, committed, leader)
    trace.add("quorum", proposed, committed, leader)
