"""Merges the activity reports of all nodes into *frames*, the snapshots of the cluster that the page draws.

For each recent failover, a frame includes a replayable timeline called a *story*. This module does no I/O.
"""

from __future__ import annotations

import bisect
from collections import Counter
from dataclasses import asdict
from typing import Any

from raftkv.client import Member
from raftkv.dashboard import failover
from raftkv.dashboard.call_statistics import CallStatistics
from raftkv.dashboard.event_descriptions import NodeEvent, describe_event, timeline_step
from raftkv.dashboard.member_details import conditions_of, details_of
from raftkv.dashboard.node_feed import NodeFeed, dashboard_time
from raftkv.dashboard.node_history import NodeHistory
from raftkv.dashboard.rates import RateMeter
from raftkv.dashboard.recording import MESSAGE_KINDS, NodeState, RecordedFault, RecordedStep, set_lags

EVENTS_MAX = 2000
EVENTS_SHOWN = 40
STORIES_MAX = 20
# The history of request rates and latencies covers this many seconds.
HISTORY_S = 600
LINK_ACTIVE_S = 0.7
"""The page shows a link as active if a message has arrived over it within this time.

If the receiver's election timeout is longer, that timeout is used instead.
"""
RECENT_ELECTION_S = 3.0
"""Events that different nodes report about the same election are assumed to be at most this far apart."""
STORY_REBUILD_S = 12.0
"""After an election is detected, the recording of the failover (its *story*) is rebuilt repeatedly for this long.

The reason is that the nodes' reports and the outcomes of stalled client calls arrive late.
"""
_STOPPED_STATES = ("down", "paused")
_REPEATED_KINDS = frozenset({"pre_campaign", "pre_vote_won", "vote_refused", "leader_doubted", "stepped_down"})
"""The kinds of events that a node without a majority repeats indefinitely.

Of such repeats, only the first and the latest are kept. "leader_doubted" means that another node suspects that the
leader has failed.
"""


class ClusterView:
    """The dashboard's model of the cluster."""

    def __init__(self) -> None:
        self.members: dict[int, Member] = {}
        # The state of each node's process by name: "up", "down" or "paused". It is known only for a local cluster.
        self.process_states: dict[str, str] = {}
        # The injected faults that are currently active.
        self.faults: list[RecordedFault] = []
        # The latencies and errors that clients have experienced.
        self.call_statistics = CallStatistics()
        self.stories: dict[int, failover.Story] = {}  # by term
        # The feeds by member id. A feed holds the latest report of one node.
        self.feeds: dict[int, NodeFeed] = {}
        self._events: list[NodeEvent] = []  # sorted by time
        # The number of the last event that was received, by incarnation. An incarnation identifies one run of a node.
        self._last_event_numbers: dict[int, int] = {}
        # For each term, the first event that names the term's leader.
        self._elections: dict[int, NodeEvent] = {}
        # The cached result of `_latest_steps`, or None after a new event.
        self._shown_events: list[RecordedStep] | None = None
        # The failover recordings (*stories*) that are still being rebuilt. Maps the term of each election to the time
        # at which the election was detected.
        self._unfinished_stories: dict[int, float] = {}
        self._node_history = NodeHistory()
        self._last_message_at: dict[tuple[int, int], float] = {}  # by sender and receiver
        # The number of messages by sender, receiver and kind. `frame` resets the counts.
        self._messages: Counter[tuple[str, str, str]] = Counter()
        self._writes = RateMeter()
        self._reads = RateMeter()
        # One tuple for each second: the second's start time, the rate, median latency and p99 latency of writes, and
        # the same three values for reads. None means unknown.
        self._history: list[tuple[float | None, ...]] = []
        # The first second, as a Unix time, that has not been added to `_history` yet.
        self._second = int(dashboard_time())

    def name_of(self, member: int) -> str:
        """Return the name of a member, or its id in hex if it has no name. Return "" for the id 0."""
        info = self.members.get(member)
        return info.name if info and info.name else f"{member:x}" if member else ""

    def update(self, feed: NodeFeed) -> None:
        """Process a feed's new report, or the failure of its stream."""
        report = feed.report
        member = feed.report.header.member_id
        if member not in self.members:
            return
        if (current_feed := self.feeds.get(member, feed)) is not feed and current_feed.is_responding:
            # Two addresses lead to this node, and the feed of the other address is still working.
            return
        self.feeds[member] = feed
        name = self.name_of(member)
        if feed.error:
            self.add_event(NodeEvent(dashboard_time(), name, kind="unreachable"))
            # A "last_write" event names the last write that a node applied under a leader. A dead leader cannot send
            # this event, so build it from the leader's last report. `written_at` is the time of that write.
            if report.written_at and report.role == "leader":
                at = feed.to_dashboard_time(report.written_at)
                header = report.header
                self.add_event(NodeEvent(at, name, "last_write", header.raft_term, revision=header.revision))
            return
        for event in report.events:
            # A new stream repeats old events, which are skipped here.
            if event.number > self._last_event_numbers.get(report.incarnation, 0):
                self._last_event_numbers[report.incarnation] = event.number
                at = feed.to_dashboard_time(event.at)
                leader = self.name_of(event.leader)
                peer = self.name_of(event.peer)
                self.add_event(NodeEvent(at, name, event.kind, event.term, leader, peer, event.detail, event.revision))
        for received in report.received:
            self._last_message_at[received.sender, member] = feed.reported_at
            # `MESSAGE_KINDS` gives the page's name for each kind of Raft message that the page draws.
            if kind := MESSAGE_KINDS.get(received.kind):
                self._messages[self.name_of(received.sender), name, kind] += received.count
        self._writes.add(feed.reported_at, report.writes)
        self._reads.add(feed.reported_at, report.reads)
        self.call_statistics.add_report(feed.reported_at, report)

    def add_event(self, event: NodeEvent) -> None:
        """Insert an event into the timeline."""
        if event.kind == "became_leader" and any(
            term >= event.term and earlier.at < event.at - RECENT_ELECTION_S
            for term, earlier in self._elections.items()
        ):
            # An earlier election had the same or a higher term. Terms never decrease within a cluster, so this must be
            # a new cluster at the same addresses.
            self._events = [each for each in self._events if each.at > event.at - RECENT_ELECTION_S]
            self._elections = {}
            self._unfinished_stories = {}
            self.stories = {}
        if event.kind in _REPEATED_KINDS:
            identity = (event.node, event.kind, event.term, event.peer)
            repeats = [old for old in self._events if (old.node, old.kind, old.term, old.peer) == identity]
            for duplicate in repeats[1:]:
                self._events.remove(duplicate)
        bisect.insort(self._events, event, key=lambda each: each.at)
        del self._events[:-EVENTS_MAX]
        self._shown_events = None

    def frame(self) -> dict[str, Any]:
        """Return the current frame. Its `messages` section counts the Raft messages since the previous call."""
        at = dashboard_time()
        members = sorted(self.members, key=lambda member: (len(self.name_of(member)), self.name_of(member)))
        leader_id, leader = self._leader()
        nodes = [self._node(member, leader_id) for member in members]
        set_lags(nodes)
        has_new_events = self._shown_events is None
        is_new_second = self._second < int(at)
        if has_new_events:
            self._shown_events = self._latest_steps()
            self._start_stories_for_new_elections()
        heard_at = {member: feed.reported_at for member, feed in self.feeds.items()}
        has_new_states = self._node_history.record(at, dict(zip(members, nodes, strict=True)), heard_at)
        if has_new_events or has_new_states or is_new_second:
            self._rebuild_stories()
        writes = self._writes.summary(at)
        reads = self._reads.summary(at)
        if is_new_second:
            self._extend_history(int(at))
        messages, self._messages = self._messages, Counter()
        leaders = sorted(self._elections.items())[-STORIES_MAX:]
        return {
            "at": at,
            "nodes": nodes,
            "leader": leader,
            "leaders": [{"term": term, "name": event.leader, "since": event.at} for term, event in leaders],
            "links": [
                self._link(sender, receiver, leader_id)
                for sender in members
                for receiver in members
                if sender != receiver
            ],
            "messages": {"at": at, "counts": [(*route, count) for route, count in messages.items()]},
            "rates": {"writes": writes, "reads": reads},
            # "measured" says whether any node measures its request rates. A node that cannot stream reports measures no
            # rates. The dashboard polls only the status of such a node, and builds reports with incarnation 0 from it.
            "measured": any(feed.report.incarnation for feed in self.feeds.values()),
            "history": self._history,
            "events": self._shown_events,
            "stories": [story for _, story in sorted(self.stories.items(), reverse=True)],
            "faults": self.faults,
            # Ids are text, because JavaScript's numbers have only 53 bits.
            "members": [{**asdict(self.members[member]), "id": f"{member:x}"} for member in members],
            "details": {
                self.name_of(member): details_of(self.feeds[member]) for member in members if member in self.feeds
            },
            "conditions": conditions_of(self._responding_feeds(), self.name_of),
        }

    @property
    def commit_index(self) -> int:
        """The highest commit index that a node has reported."""
        return max((feed.report.commit for member, feed in self.feeds.items() if member in self.members), default=0)

    def _responding_feeds(self) -> list[NodeFeed]:
        return [
            feed
            for member, feed in self.feeds.items()
            if member in self.members and self._process_state(member) == "up"
        ]

    def _extend_history(self, now: int) -> None:
        is_measured = any(feed.report.incarnation for feed in self._responding_feeds())
        points = []
        for second in range(max(self._second, now - HISTORY_S), now):
            writes = self._writes.pop_second(second)
            reads = self._reads.pop_second(second)
            values = (writes["rate"], writes["p50"], writes["p99"], reads["rate"], reads["p50"], reads["p99"])
            points.append((second, *(value if is_measured else None for value in values)))
        self._history = [*self._history, *points][-HISTORY_S:]
        self._second = now

    def _process_state(self, member: int) -> str:
        """Return "up", "down", "paused", or "silent" for a node that should be up but does not respond."""
        state = self.process_states.get(self.name_of(member), "up")
        feed = self.feeds.get(member)
        return state if state != "up" or (feed is not None and feed.is_responding) else "silent"

    def _node(self, member: int, leader: int) -> NodeState:
        state = NodeState(name=self.name_of(member), process=self._process_state(member))
        if (is_in_contact := self._is_in_contact(member, leader)) is not None:
            state["contact"] = is_in_contact
        if feed := self.feeds.get(member):
            report = feed.report
            state |= NodeState(
                role="learner" if self.members[member].is_learner else report.role,
                term=report.header.raft_term,
                commit=report.commit,
                applied=report.applied,
                # The notes say why the node does not serve requests.
                notes=list(report.not_serving) if state["process"] == "up" else [],
            )
            if report.incarnation:
                state |= NodeState(last=report.last_index, log=list(report.log_terms))
            else:
                # This report was built from a polled status, which does not describe the log. So compute the lag from
                # the commit indexes.
                state["lag"] = max(0, self.commit_index - report.commit)
        return state

    def _leader(self) -> tuple[int, dict[str, Any] | None]:
        """Return the id and description of the newest leader that a running node reports, or (0, None).

        The dashboard may be unable to reach the returned leader. But a leader that is known to have stopped or stepped
        down is not returned.
        """
        feeds = [feed for feed in self._responding_feeds() if feed.report.leader]
        if not feeds:
            return 0, None
        report = max(feeds, key=lambda each: (each.report.header.raft_term, each.report.role == "leader")).report
        leader = report.leader
        term = report.header.raft_term
        since = None
        if self._process_state(leader) in _STOPPED_STATES:
            return 0, None
        if (own := self.feeds.get(leader)) and own.report.header.raft_term >= term:
            if (own.report.header.raft_term, own.report.leader) == (term, leader):
                since = own.to_dashboard_time(own.report.leader_since) if own.report.leader_since else None
            elif own.report.role == "follower":
                # The reported leader says that it is now a follower. If it said that it is a candidate, it would still
                # be returned as the leader, because the report of its victory may still be on its way.
                return 0, None
        return leader, {"name": self.name_of(leader), "term": term, "since": since}

    def _hears(self, receiver: int, sender: int) -> bool | None:
        """Return whether `receiver` has recently received a message from `sender`, or None if that is unknown."""
        feed = self.feeds.get(receiver)
        if feed is None or self._process_state(receiver) != "up" or not feed.report.incarnation:
            return None
        since = feed.reported_at - max(LINK_ACTIVE_S, feed.facts.election_ms / 1000)
        # `connected` lists the peers that have an open stream to the receiver.
        if sender not in feed.report.connected:
            return False
        if self._last_message_at.get((sender, receiver), 0) > since:
            return True
        return False if feed.following_since < since else None

    def _is_in_contact(self, member: int, leader: int) -> bool | None:
        """Return whether `member` and the leader receive each other's messages, or None if that is unknown."""
        process = self._process_state(member)
        if not leader or process in _STOPPED_STATES:
            return False
        if member == leader:
            return True
        if process != "up":
            # The member does not report to the dashboard, so rely on the leader's report. If the leader receives the
            # member's replies, the leader's own messages must be arriving too.
            return self._hears(leader, member)
        return self.feeds[member].report.leader == leader and self._hears(leader, member) is not False

    def _link(self, sender: int, receiver: int, leader: int) -> tuple[str, str, str]:
        """Return (sender name, receiver name, link state).

        An active link has the state "heard". Links between followers are normally "idle".
        """
        hears = self._hears(receiver, sender)
        if hears is None:
            state = "unknown"
        elif hears:
            state = "heard"
        else:
            is_broken = leader in (sender, receiver) or sender not in self.feeds[receiver].report.connected
            state = "broken" if is_broken else "idle"
        return self.name_of(sender), self.name_of(receiver), state

    def _latest_steps(self) -> list[RecordedStep]:
        """Return the latest events as *steps*, the entries of the page's timeline, newest first."""
        # `describe_event` returns "" for the events that the page does not show. To leave enough events after
        # filtering, start with ten times as many as needed.
        return [
            timeline_step(event)
            for event in reversed(self._events[-10 * EVENTS_SHOWN :])
            if event.kind not in ("last_heard", "last_write", "first_write", "pre_vote_won") and describe_event(event)
        ][:EVENTS_SHOWN]

    def _start_stories_for_new_elections(self) -> None:
        elections = failover.find_elections(self._events)
        for term in sorted(elections.keys() - self._elections.keys())[-STORIES_MAX:]:
            self._unfinished_stories[term] = dashboard_time()
        self._elections = elections

    def _rebuild_stories(self) -> None:
        for term, detected_at in list(self._unfinished_stories.items()):
            if dashboard_time() - detected_at > STORY_REBUILD_S:
                del self._unfinished_stories[term]
            sightings = self._node_history.by_name()
            had_load = self.call_statistics.had_load
            if story := failover.build_story(term, self._events, sightings, self.faults, had_load):
                # `elected` is in milliseconds since `began`.
                elected_at = story["began"] + story["elected"] / 1000
                # Describe in words what clients experienced during the failover and shortly after it.
                story["callers"] = self.call_statistics.describe_calls(story["began"], elected_at + LINK_ACTIVE_S)
                self.stories[term] = story
        for term in sorted(self.stories)[:-STORIES_MAX]:
            del self.stories[term]
