"""Records what a node does in consensus, for the gRPC `ActivityService` to report to clients such as dashboards.

The latest events are kept even if no client is subscribed, so a dashboard that is opened after a failover can still
show the failover. Messages are counted only while a client is subscribed.

The `on_*` hooks run once per batch of messages or entries, never per request.
Times come from `Environment.machine_clock`, which all processes of a machine share.

The Raft core emits most events (see `raft.ready.EVENT_KINDS`). This module adds the following kinds:

    leader_gone       the process of the leader `peer` is known to have exited
    pre_vote_won      `peer` would vote for this node
    vote_refused      `peer` has refused this node a vote or a pre-vote
    last_write        the last write that this node applied before it lost its leader
    last_heard        the last message from the leader `peer`, before this node lost that leader
    inherited_write   this node applied writes of an earlier leader that the new leader has committed
    first_write       the first write that the next leader appended to the log; with the detail "at most" if this node
                      applied it together with older entries, and knows only the revision after all of them
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from typing import Any

from raftkv._pb.activity_pb2 import ActivityEvent
from raftkv.raft.core import Raft
from raftkv.raft.messages import PreVoteReply, VoteReply
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import NodeId
from raftkv.server.tasks import Clock

EVENTS_MAX = 256
"""A node keeps this many of its latest consensus events, which is enough for a few dozen failovers."""


class Subscription:
    """What has happened since one client got its last report."""

    def __init__(self, events: deque[ActivityEvent]) -> None:
        # The copy keeps `maxlen`, so a stalled client uses bounded memory.
        self.events = events.copy()
        # The number of Raft messages received, by sender and message class.
        self.message_counts: Counter[tuple[NodeId, type]] = Counter()
        # This event is set when the next report should be sent.
        self.report_due = asyncio.Event()


class Activity:
    """The recent activity of one node. The node's `Runtime`, which drives Raft, calls the hooks."""

    def __init__(self, raft: Raft, incarnation: int, revision: int, applied_index: int, clock: Clock) -> None:
        self.clock = clock
        self.raft = raft
        # The number that identifies this start of the node.
        self.incarnation = incarnation
        # The time at which the known leader last changed.
        self.leader_since = self.clock()
        # The time at which this node last applied a write, or 0 if it has applied none yet.
        self.last_write_at = 0.0
        # The current revision of this node's state.
        self._revision = revision
        # The id of the current leader, or 0 if no leader is known.
        self._leader: NodeId = 0
        # The term of the last leader that this node knew.
        self._leader_term = 0
        # The time at which the current leader's last message arrived.
        self._leader_heard_at = 0.0
        self._applied_index = applied_index
        self._applied_term = raft.log.term(applied_index) or 0
        # True if this node has applied the first entry of `_applied_term`, but no write of that term yet.
        self._awaits_first_write = False
        # The term and the arrival time of the last vote that was received while no leader was known.
        self._last_vote = (0, 0.0)
        self._events: deque[ActivityEvent] = deque(maxlen=EVENTS_MAX)
        self._subscriptions: list[Subscription] = []

    @contextlib.contextmanager
    def subscribe(self) -> Iterator[Subscription]:
        """Collect events and count messages during the block."""
        subscription = Subscription(self._events)
        self._subscriptions.append(subscription)
        try:
            yield subscription
        finally:
            self._subscriptions.remove(subscription)

    def on_messages(self, sender: NodeId, messages: Sequence[object]) -> None:
        """Record messages that Raft is about to handle."""
        for subscription in self._subscriptions:
            for message in messages:
                subscription.message_counts[sender, type(message)] += 1
        if self.raft.leader:
            if sender == self.raft.leader:
                self._leader_heard_at = self.clock()
            return
        for message in messages:
            if isinstance(message, PreVoteReply | VoteReply) and not message.granted:
                self._add_event("vote_refused", self.raft.term, peer=sender)
            elif isinstance(message, PreVoteReply) and message.term > self.raft.term:
                # A granted pre-vote carries the term of the planned election. It is stale unless that term is higher
                # than this node's current term.
                self._add_event("pre_vote_won", self.raft.term, peer=sender)
            elif isinstance(message, VoteReply):
                self._last_vote = (message.term, self.clock())

    def on_applied(self, revision: int, term: int, index: int) -> None:
        """Record applied entries, given the state's new revision, and the term and index of the last entry."""
        has_written = revision != self._revision
        if term != self._applied_term:
            # A new leader also commits the entries that it has inherited from earlier terms. They must not be reported
            # as its own writes.
            # `oldest_term` is None if a snapshot has skipped the entry after `_applied_index`.
            oldest_term = self.raft.log.term(self._applied_index + 1)
            self._applied_term = term
            self._awaits_first_write = oldest_term is not None
            if has_written and oldest_term != term:
                self._add_event("inherited_write", term)
                # A term begins with an empty entry. If a further entry of the term was applied, the batch may also
                # contain the new leader's first write.
                if self.raft.log.term(index - 1) == term:
                    self._note_first_write(revision, "at most")
                has_written = False
                self._revision = revision
                self.last_write_at = self.clock()
        self._applied_index = index
        if has_written:
            if self._awaits_first_write:
                self._note_first_write(self._revision + 1)
            self._revision = revision
            self.last_write_at = self.clock()

    def _note_first_write(self, revision: int, detail: str = "") -> None:
        if self._awaits_first_write and self._applied_term == self._leader_term:
            self._add_event("first_write", self._applied_term, revision=revision, detail=detail)
        self._awaits_first_write = False

    def on_leader_gone(self, peer: NodeId) -> None:
        """Record that the process of the leader is known to have exited."""
        self._add_event("leader_gone", self.raft.term, peer=peer)

    def on_event(self, event: RaftEvent) -> None:
        """Record an event of Raft. For `leader_changed`, the recorded `peer` is the previous leader."""
        # `event.peer` is the other node that is involved, if any.
        peer = event.peer
        if event.kind == "leader_changed":
            if self._leader and self.last_write_at:
                self._add_event("last_write", self._leader_term, at=self.last_write_at, revision=self._revision)
            if self._leader and self._leader_heard_at:
                self._add_event("last_heard", self._leader_term, at=self._leader_heard_at, peer=self._leader)
            self._leader_heard_at = 0.0
            peer, self._leader = self._leader, event.leader
            self.leader_since = self.clock()
            if event.leader:
                self._leader_term = event.term
        # Backdate an election victory to the deciding vote. Raft's event arrives only after this node has done its
        # I/O, such as sending its first messages as leader. By then other nodes may already follow this node, so the
        # timeline would be out of order.
        has_won = event.kind in ("leader_changed", "became_leader") and event.leader == self.raft.node_id
        term, voted_at = self._last_vote
        at = voted_at if has_won and term == event.term else 0.0
        self._add_event(event.kind, event.term, at, leader=event.leader, peer=peer, detail=event.detail)

    def _add_event(self, kind: str, term: int, at: float = 0.0, **fields: Any) -> None:
        """Record an event that happened at the time `at`, or now if `at` is 0."""
        number = self._events[-1].number + 1 if self._events else 1
        event = ActivityEvent(number=number, at=at or self.clock(), kind=kind, term=term, **fields)
        self._events.append(event)
        for subscription in self._subscriptions:
            subscription.events.append(event)
            subscription.report_due.set()
