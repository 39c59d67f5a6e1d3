"""Notes what a node does in consensus, for `ActivityService` to report.

Events are always kept, so a dashboard that is opened after a failover can still tell its story. Messages are counted
only while a client follows. Nothing here runs once per request: the hooks run once per batch of messages or entries.
Times are those of `time.perf_counter`, which all processes of a machine share.

Besides the kinds of `raft.ready.EVENT_KINDS`, there are these events:

    leader_gone       the process of the leader `peer` is proved to have ended
    pre_vote_won      `peer` would vote for this node
    vote_refused      `peer` has refused this node a vote or a pre-vote
    last_write        the last write that this node applied under the leader that it has just lost
    first_write       the first write that it applied under the next leader
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from typing import Any

from raftkv._pb.activity_pb2 import ActivityEvent
from raftkv.raft.core import Raft
from raftkv.raft.messages import PreVoteReply, VoteReply
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import NodeId

EVENTS_MAX = 256
"""This many of the latest events are kept: enough for some dozens of failovers."""


class Subscription:
    """What has happened since one client got its last report."""

    def __init__(self, events: deque[ActivityEvent]) -> None:
        self.events = events.copy()  # as limited as the original, so a client that does not read costs no memory
        self.received: Counter[tuple[NodeId, type]] = Counter()  # by sender and class of the message
        self.due = asyncio.Event()  # set when the next report should be sent


class Activity:
    """The recent activity of one node. `Runtime` calls its hooks."""

    def __init__(self, raft: Raft, incarnation: int, revision: int) -> None:
        self.raft = raft
        self.incarnation = incarnation
        self.leader_since = time.perf_counter()
        self.written_at = 0.0  # when `_revision` was applied
        self._revision = revision
        self._leader: NodeId = 0
        self._leader_term = 0  # the term of the last leader that this node knew
        self._written_term = 0  # the term of the last `first_write`
        self._last_vote = (0, 0.0)  # the term of the last vote that this node got without a leader, and when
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
        """Messages have arrived, and consensus is about to handle them."""
        for subscription in self._subscriptions:
            for message in messages:
                subscription.received[sender, type(message)] += 1
        if self.raft.leader:
            return
        for message in messages:
            if isinstance(message, PreVoteReply | VoteReply) and not message.granted:
                self._add("vote_refused", self.raft.term, peer=sender)
            elif isinstance(message, PreVoteReply) and message.term > self.raft.term:
                self._add("pre_vote_won", self.raft.term, peer=sender)
            elif isinstance(message, VoteReply):
                self._last_vote = (message.term, time.perf_counter())

    def on_applied(self, revision: int, term: int) -> None:
        """Entries were applied. The last of them has this term, and the state has this revision now."""
        if revision == self._revision:
            return
        if self._written_term < term == self._leader_term:
            self._written_term = term
            self._add("first_write", term, revision=self._revision + 1)
        self._revision, self.written_at = revision, time.perf_counter()

    def on_gone(self, peer: NodeId) -> None:
        """The process of the leader is proved to have ended."""
        self._add("leader_gone", self.raft.term, peer=peer)

    def on_event(self, event: RaftEvent) -> None:
        """Consensus has reported an event. In a `leader_changed`, `peer` becomes the previous leader."""
        peer = event.by
        if event.kind == "leader_changed":
            if self._leader and self.written_at:
                self._add("last_write", self._leader_term, at=self.written_at, revision=self._revision)
            peer, self._leader, self.leader_since = self._leader, event.leader, time.perf_counter()
            if event.leader:
                self._leader_term = event.term
        # Events come after the turn's messages and its write, so by now others may follow this node. It has led since
        # the deciding vote.
        has_won = event.kind in ("leader_changed", "became_leader") and event.leader == self.raft.node_id
        term, voted_at = self._last_vote
        at = voted_at if has_won and term == event.term else 0.0
        self._add(event.kind, event.term, at, leader=event.leader, peer=peer, detail=event.detail)

    def _add(self, kind: str, term: int, at: float = 0.0, **fields: Any) -> None:
        number = self._events[-1].number + 1 if self._events else 1
        event = ActivityEvent(number=number, at=at or time.perf_counter(), kind=kind, term=term, **fields)
        self._events.append(event)
        for subscription in self._subscriptions:
            subscription.events.append(event)
            subscription.due.set()
