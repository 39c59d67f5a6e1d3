"""Joins the reports of all nodes into what the page shows of the cluster. It does no I/O."""

from __future__ import annotations

import bisect
from collections import Counter, deque
from dataclasses import asdict
from typing import Any

from raftkv.client import Member
from raftkv.dashboard import failover
from raftkv.dashboard.callers import Callers
from raftkv.dashboard.node_feed import NodeFeed, now
from raftkv.dashboard.rates import Rate
from raftkv.dashboard.recording import MESSAGE_KINDS, Fault, NodeState, Step
from raftkv.dashboard.sentences import Event, sentence, step_of

EVENTS_MAX = 2000
EVENTS_SHOWN = 40
STORIES_MAX = 20
HISTORY_S = 60
HEARD_S = 0.7
"""A node hears a peer if a message of it has arrived within this time."""
FRESH_S = 3.0
"""An election that the dashboard learns of within this time is taken to have happened under the present faults."""
SETTLED_S = 12.0
"""A story is made again and again for this long, because the nodes report one by one and callers return late."""
_STOPPED = ("down", "paused")
_REPEATED = frozenset({"pre_campaign", "pre_vote_won", "vote_refused", "leader_doubted", "stepped_down"})
"""A node without a majority repeats these events for ever. Only the first and the latest of each are kept."""


class ClusterView:
    """All that the dashboard knows about the cluster."""

    def __init__(self) -> None:
        self.members: dict[int, Member] = {}
        self.processes: dict[str, str] = {}  # `NodeState.process` by name, if a local cluster's supervisor tells it
        self.faults: list[Fault] = []
        self.callers = Callers()
        self.stories: dict[int, failover.Story] = {}  # by term
        self.feeds: dict[int, NodeFeed] = {}  # by member id
        self._events: list[Event] = []  # in the order of time
        self._event_numbers: dict[int, int] = {}  # of the latest event, by incarnation
        self._elections: dict[int, Event] = {}
        self._shown_events: list[Step] | None = None  # None after a new event
        self._unsettled: dict[int, tuple[float, dict[str, str], list[Fault]]] = {}  # by term: when seen, and the scene
        self._heard_at: dict[tuple[int, int], float] = {}  # by sender and receiver
        self._messages: Counter[tuple[str, str, str]] = Counter()  # since the last frame
        self._writes, self._reads = Rate(), Rate()
        self._history: deque[tuple[int, int, int]] = deque(maxlen=HISTORY_S)  # second, writes, reads

    def name_of(self, member: int) -> str:
        """The name of a member, or its id if it has none. Empty for 0."""
        known = self.members.get(member)
        return known.name if known and known.name else f"{member:x}" if member else ""

    def update(self, feed: NodeFeed) -> None:
        """A feed has a new report, or has lost its node."""
        report, member = feed.report, feed.report.header.member_id
        if member not in self.members:
            return
        if (known := self.feeds.get(member, feed)) is not feed and known.answers:
            return  # two addresses lead to this node
        self.feeds[member] = feed
        name = self.name_of(member)
        if feed.error:
            self.add_event(Event(now(), name, "unreachable"))
            if report.written_at and report.role == "leader":  # a dead leader cannot tell its last write itself
                at, header = feed.our_time(report.written_at), report.header
                self.add_event(Event(at, name, "last_write", header.raft_term, revision=header.revision))
            return
        for each in report.events:
            if each.number > self._event_numbers.get(report.incarnation, 0):  # a new stream repeats old events
                self._event_numbers[report.incarnation] = each.number
                at, leader, peer = feed.our_time(each.at), self.name_of(each.leader), self.name_of(each.peer)
                self.add_event(Event(at, name, each.kind, each.term, leader, peer, each.detail, each.revision))
        for received in report.received:
            self._heard_at[received.sender, member] = feed.reported_at
            if kind := MESSAGE_KINDS.get(received.kind):
                self._messages[self.name_of(received.sender), name, kind] += received.count
        self._writes.add(feed.reported_at, report.writes)
        self._reads.add(feed.reported_at, report.reads)
        self.callers.add_report(feed.reported_at, report)

    def add_event(self, event: Event) -> None:
        """Note an event."""
        if event.kind == "became_leader" and any(
            term >= event.term and earlier.at < event.at - FRESH_S for term, earlier in self._elections.items()
        ):  # terms never fall, so this is a new cluster at the same addresses
            self._events = [each for each in self._events if each.at > event.at - FRESH_S]
            self._elections, self._unsettled, self.stories = {}, {}, {}
        if event.kind in _REPEATED:
            same = (event.node, event.kind, event.term, event.peer)
            for repeat in [each for each in self._events if (each.node, each.kind, each.term, each.peer) == same][1:]:
                self._events.remove(repeat)
        bisect.insort(self._events, event, key=lambda each: each.at)
        del self._events[:-EVENTS_MAX]
        self._shown_events = None

    def frame(self) -> dict[str, Any]:
        """What the page shows now, in sections. `messages` are those since the previous call."""
        at = now()
        members = sorted(self.members, key=lambda member: (len(self.name_of(member)), self.name_of(member)))
        nodes = [self._node(member) for member in members]
        has_news = self._shown_events is None
        is_new_second = not self._history or self._history[-1][0] < int(at)
        if has_news:
            self._shown_events = self._latest_steps()
            self._find_elections(nodes)
        if has_news or is_new_second:
            self._tell_stories(nodes)
        writes, reads = self._writes.summary(at), self._reads.summary(at)
        if is_new_second:
            self._history.append((int(at), writes["rate"], reads["rate"]))
        messages, self._messages = self._messages, Counter()
        leaders = sorted(self._elections.items())[-STORIES_MAX:]
        return {
            "at": at,
            "nodes": nodes,
            "leader": self._leader(),
            "leaders": [{"term": term, "name": event.leader, "since": event.at} for term, event in leaders],
            "links": [self._link(one, other) for one in members for other in members if one != other],
            "messages": {"at": at, "counts": [(*way, count) for way, count in messages.items()]},
            "rates": {"writes": writes, "reads": reads},
            "measured": any(feed.report.incarnation for feed in self.feeds.values()),
            "history": list(self._history),
            "events": self._shown_events,
            "stories": [story for _, story in sorted(self.stories.items(), reverse=True)],
            "faults": self.faults,
            # Ids are text, because JavaScript's numbers have only 53 bits.
            "members": [{**asdict(self.members[each]), "id": f"{each:x}"} for each in members],
        }

    @property
    def commit(self) -> int:
        """The highest commit index that a node has reported."""
        return max((feed.report.commit for member, feed in self.feeds.items() if member in self.members), default=0)

    def _process(self, member: int) -> str:
        told, feed = self.processes.get(self.name_of(member), "up"), self.feeds.get(member)
        return told if told != "up" or (feed is not None and feed.answers) else "silent"

    def _node(self, member: int) -> NodeState:
        state = NodeState(name=self.name_of(member), process=self._process(member))
        if feed := self.feeds.get(member):
            report = feed.report
            state |= NodeState(
                role="learner" if self.members[member].is_learner else report.role,
                term=report.header.raft_term,
                last=report.last_index,
                commit=report.commit,
                applied=report.applied,
                lag=max(0, self.commit - report.applied),
                log=list(report.log_terms),
                notes=list(report.not_serving) if state["process"] == "up" else [],
            )
        return state

    def _leader(self) -> dict[str, Any] | None:
        """The leader of the latest term that has one. It may be a node that the dashboard cannot reach."""
        led = [feed for member, feed in self.feeds.items() if self._process(member) == "up" and feed.report.leader]
        if not led:
            return None
        feed = max(led, key=lambda each: (each.report.header.raft_term, each.report.role == "leader"))
        report = feed.report
        since = feed.our_time(report.leader_since) if report.leader_since else None
        return {"name": self.name_of(report.leader), "term": report.header.raft_term, "since": since}

    def _link(self, sender: int, receiver: int) -> tuple[str, str, str]:
        """Whether `receiver` hears `sender`. Followers have nothing to tell each other, so their links are idle."""
        feed = self.feeds.get(receiver)
        if feed is None or self._process(receiver) != "up" or not feed.report.incarnation:
            state = "unknown"
        elif sender not in feed.report.connected:
            state = "broken"
        else:
            state = "heard" if now() - self._heard_at.get((sender, receiver), 0) < HEARD_S else "idle"
        return self.name_of(sender), self.name_of(receiver), state

    def _latest_steps(self) -> list[Step]:
        return [
            step_of(event)
            for event in reversed(self._events[-10 * EVENTS_SHOWN :])
            if event.kind not in ("last_write", "first_write", "pre_vote_won") and sentence(event)
        ][:EVENTS_SHOWN]

    def _find_elections(self, nodes: list[NodeState]) -> None:
        found = failover.elections(self._events)
        for term in sorted(found.keys() - self._elections.keys())[-STORIES_MAX:]:
            is_fresh = now() - found[term].at < FRESH_S
            processes = {node["name"]: node["process"] if is_fresh else "silent" for node in nodes}
            self._unsettled[term] = (now(), processes, self.faults if is_fresh else [])
        self._elections = found

    def _tell_stories(self, nodes: list[NodeState]) -> None:
        for term, (seen, processes, faults) in list(self._unsettled.items()):
            if now() - seen > SETTLED_S:
                del self._unsettled[term]
            elif now() - seen < FRESH_S / 2:  # the nodes elect a leader sooner than the dashboard learns of the cause
                processes.update({node["name"]: node["process"] for node in nodes if node["process"] in _STOPPED})
            if story := failover.story_of(term, self._events, processes, faults):
                elected = story["began"] + story["elected"] / 1000
                story["callers"] = self.callers.sentences(story["began"], elected + HEARD_S)
                self.stories[term] = story
        for term in sorted(self.stories)[:-STORIES_MAX]:
            del self.stories[term]
