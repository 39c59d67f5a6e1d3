"""Times the steps of requests that carry a W3C `traceparent` header.

The node returns the timings in the `header` field of the response message, and the raftkv client converts them to
spans. A node thus needs neither a collector nor OpenTelemetry. Times are relative, so clocks need not be synchronized.

A *command* is a write that goes through the Raft log. Its steps are the intervals between *stages* such as "proposed"
and "committed". The steps are:

    serve    the whole request
    forward  on a follower, from sending the command to the leader until the leader reports its commit
    propose  from the command's arrival on the leader until the leader starts to write and replicate it
    disk     from then until the leader's own write is durable
    quorum   from the same start as "disk" until the commit
    apply    applying the batch of entries that holds the command

Before a follower forwards a traced command, it sends the leader a `TraceRequest`. The leader returns its timings in a
`TraceReply`, and then announces the commit on the same stream. The timings thus reach the follower before the commit
does, so the follower never has to delay its response to wait for them.

`TraceRequest` and `TraceReply` identify the command by its checksum, so that log entries need no trace id. If a node
has two identical commands in flight, only one of them is timed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextvars import ContextVar, Token
from dataclasses import dataclass
from typing import Final
from zlib import crc32

import structlog
from structlog.typing import EventDict

from raftkv._pb.kv_pb2 import PutResponse
from raftkv.raft.core import Raft
from raftkv.raft.types import Entry, EntryKind, NodeId
from raftkv.replica.effects import Apply, Forward
from raftkv.server.tasks import Clock
from raftkv.state.commands import decode_batch_or_empty

SLOW_S: Final = 0.5
"""A traced request is logged at info level if it fails or takes longer than this, and at debug level otherwise."""
COMMANDS_MAX: Final = 1024
"""A node times at most this many commands at once."""
STEPS_MAX: Final = 64
"""A trace records at most this many steps."""
COMMAND_AGE_S_MAX: Final = 10.0
"""A command that is not committed after this time is no longer timed."""
_TRACEPARENT: Final = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-([0-9a-f]{2})")

current_trace: ContextVar[RequestTrace | None] = ContextVar("current_trace", default=None)


def add_trace_id(logger: object, method: str, event: EventDict) -> EventDict:
    """Add the current trace id to a log event (a structlog processor).

    A finished trace is ignored, because a task that inherited `current_trace` may outlive the request.
    """
    if (trace := current_trace.get()) is not None and trace.trace_id and not trace.is_finished:
        event.setdefault("trace_id", trace.trace_id)
    return event


class RequestTrace:
    """The steps of one traced request. In a `with` block it is the current trace."""

    def __init__(self, traceparent: str, method: str, node: str, clock: Clock) -> None:
        self._clock = clock
        # The W3C specification requires that a malformed header is ignored.
        match = _TRACEPARENT.match(traceparent)
        self.trace_id = match[1] if match else ""
        # The lowest bit of the flags is W3C's "sampled" flag, which asks for the trace to be recorded.
        self.is_sampled = bool(match and int(match[2], 16) & 1)
        self.is_finished = False
        self._method = method
        self._node = node
        self._started_at = self._clock()
        # Each step is a tuple (step name, node name, start time, end time).
        self._steps: list[tuple[str, str, float, float]] = []
        self._context_tokens: list[Token[RequestTrace | None]] = []

    def __enter__(self) -> None:
        self._context_tokens.append(current_trace.set(self))

    def __exit__(self, *_: object) -> None:
        current_trace.reset(self._context_tokens.pop())

    def add(self, name: str, started_at: float, ended_at: float, node: str = "") -> None:
        """Record a step with monotonic start and end times. `node` defaults to this node."""
        if len(self._steps) < STEPS_MAX:
            self._steps.append((name, node or self._node, started_at, ended_at))

    def finish(self, error: str = "") -> bytes:
        """Finish the trace and return the encoded steps, which the caller appends to the serialized response."""
        self.is_finished = True
        now = self._clock()
        if not self.is_sampled:
            return b""
        log = structlog.get_logger().bind(trace_id=self.trace_id, method=self._method)
        log_at_level = log.info if error or now - self._started_at > SLOW_S else log.debug
        log_at_level("request_traced", took_ms=round((now - self._started_at) * 1000, 2), outcome=error or "OK")
        # The steps are encoded as a `PutResponse`, but can be appended to any response. The header is field 1 in every
        # response type, and a protobuf parser merges two occurrences of that field into one header.
        response = PutResponse()
        for name, node, started_at, ended_at in (("serve", self._node, self._started_at, now), *self._steps):
            response.header.steps.add(
                name=name,
                node=node,
                start_us=_microseconds(started_at - self._started_at),
                duration_us=_microseconds(ended_at - started_at),
            )
        return response.SerializeToString()


def _microseconds(seconds: float) -> int:
    return max(0, round(seconds * 1e6))


@dataclass(frozen=True, slots=True)
class TraceRequest:
    """Asks the leader to time the forwarded command that has this checksum."""

    checksum: int


@dataclass(frozen=True, slots=True)
class TraceReply:
    """The time at which a command reached each stage on the leader, in microseconds since it arrived there.

    A forwarded command counts as arrived when its `TraceRequest` does.
    """

    checksum: int
    proposed_us: int
    # `synced_us` is 0 if the entry was committed before the leader's own fsync finished.
    synced_us: int
    committed_us: int


@dataclass(slots=True)
class _Timing:
    """The monotonic time at which a command reached each stage, or 0 for stages that it has not reached."""

    # The trace of the request, or None for a command that another node has forwarded.
    trace: RequestTrace | None
    # The time at which the command was submitted on this node, or at which its `TraceRequest` arrived.
    arrived_at: float
    forwarded_at: float = 0.0
    # The log index of the command. It is set only on the leader, between the proposal and the commit.
    index: int = 0
    proposed_at: float = 0.0
    synced_at: float = 0.0


class CommandTracer:
    """Follows traced commands through consensus.

    The node calls `proposed`, `synced`, `before_send` and `applied` only while `timings` is not empty.
    """

    def __init__(
        self,
        raft: Raft,
        send: Callable[[NodeId, TraceRequest | TraceReply], None],
        name_of: Callable[[NodeId], str],
        clock: Clock,
    ) -> None:
        self._clock = clock
        self._raft = raft
        self._send = send
        self._name_of = name_of
        self.timings: dict[tuple[NodeId, int], _Timing] = {}
        """The commands being timed, keyed by (id of the node that received the client's request, checksum)."""

    def submitted(self, trace: RequestTrace, payload: bytes) -> None:
        """Start timing a command that a local request has submitted."""
        if trace.is_sampled and not trace.is_finished:
            self._start_timing(self._raft.node_id, crc32(payload), trace)

    def receive(self, sender: NodeId, message: TraceRequest | TraceReply) -> None:
        """Handle a tracing message from a peer."""
        if isinstance(message, TraceRequest):
            self._start_timing(sender, message.checksum, trace=None)
            return
        timing = self.timings.get((self._raft.node_id, message.checksum))
        if timing is not None and timing.trace is not None and timing.forwarded_at:
            now = self._clock()
            timing.trace.add("forward", timing.forwarded_at, now)
            # Estimate the network delay: subtract the time spent on the leader from the round trip, and halve the rest.
            one_way_s = max(0.0, now - timing.forwarded_at - message.committed_us / 1e6) / 2
            _add_leader_steps(
                timing.trace, timing.forwarded_at + one_way_s, message, self._name_of(sender) or f"{sender:x}"
            )

    def _start_timing(self, origin: NodeId, checksum: int, trace: RequestTrace | None) -> None:
        if len(self.timings) < COMMANDS_MAX:
            self.timings[origin, checksum] = _Timing(trace, self._clock())

    def proposed(self, entries: Sequence[Entry]) -> None:
        """Record that this node, as the leader, has started to write and replicate `entries`."""
        for entry in entries:
            # An entry holds groups of commands. `group.origin` is the node that received the group from clients.
            for group in decode_batch_or_empty(entry.data) if entry.kind is EntryKind.NORMAL else ():
                for _, _, payload in group.commands:
                    if (timing := self.timings.get((group.origin, crc32(payload)))) is not None:
                        timing.index = entry.index
                        timing.proposed_at = self._clock()
                        timing.synced_at = 0.0

    def synced(self, index: int) -> None:
        """Record that the local log is durable up to `index`."""
        for timing in self.timings.values():
            if 0 < timing.index <= index and not timing.synced_at:
                timing.synced_at = self._clock()

    def before_send(self, messages: Sequence[tuple[NodeId, object]]) -> None:
        """Send the `TraceRequest` and `TraceReply` messages that must precede the outgoing `messages`."""
        raft = self._raft
        now = self._clock()
        for peer, message in messages:
            # A `Forward` message carries a follower's commands to the leader.
            for command in message.commands if isinstance(message, Forward) else ():
                checksum = crc32(command.payload)
                if (timing := self.timings.get((raft.node_id, checksum))) is not None:
                    timing.forwarded_at = now
                    timing.index = 0
                    self._send(peer, TraceRequest(checksum))
        if raft.leader == raft.node_id:
            for (origin, checksum), timing in list(self.timings.items()):
                if 0 < timing.index <= raft.commit:
                    self._report_commit(origin, checksum, timing, now)

    def _report_commit(self, origin: NodeId, checksum: int, timing: _Timing, now: float) -> None:
        timing.index = 0
        stages = TraceReply(
            checksum,
            *(
                _microseconds(stage_time - timing.arrived_at)
                for stage_time in (timing.proposed_at, timing.synced_at, now)
            ),
        )
        if timing.trace is None:
            del self.timings[origin, checksum]
            self._send(origin, stages)
        else:
            # An empty `leader` attributes the steps to this node.
            _add_leader_steps(timing.trace, timing.arrived_at, stages, leader="")

    def applied(self, applies: Sequence[Apply], took_s: float) -> None:
        """Record the "apply" step of the commands in the committed entries `applies`, and stop timing them.

        `took_s` is how long it took to apply all these entries.
        """
        now = self._clock()
        for group in (group for apply in applies for group in apply.groups):
            for _, _, payload in group.commands:
                timing = self.timings.pop((group.origin, crc32(payload)), None)
                if timing is not None and timing.trace is not None:
                    timing.trace.add("apply", now - took_s, now)

    def drop_expired_timings(self) -> None:
        """Drop commands older than `COMMAND_AGE_S_MAX`. They were abandoned or lost in a leader change."""
        cutoff = self._clock() - COMMAND_AGE_S_MAX
        self.timings = {key: timing for key, timing in self.timings.items() if timing.arrived_at > cutoff}


def _add_leader_steps(trace: RequestTrace, arrived_at: float, stages: TraceReply, leader: str) -> None:
    """Add the leader's steps to `trace`. `arrived_at` is when the command reached the leader, by this node's clock."""
    proposed_at = arrived_at + stages.proposed_us / 1e6
    committed_at = arrived_at + stages.committed_us / 1e6
    trace.add("propose", arrived_at, proposed_at, leader)
    if stages.synced_us:
        trace.add("disk", proposed_at, arrived_at + stages.synced_us / 1e6, leader)
    else:
        trace.add("disk (unfinished)", proposed_at, committed_at, leader)
    trace.add("quorum", proposed_at, committed_at, leader)
