"""A replay draws each node and fault as it was at that moment, not as it is when the election ends.

The dashboard's `ClusterView` is real. The tests fake its clock, the nodes' reports and events, and the news from a
local cluster's supervisor. A `NodeEvent` is (time in seconds, node, kind, term). Every fake report says "follower", so
a node is drawn as leader only because of its events.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from raftkv._pb.activity_pb2 import ActivityReport
from raftkv._pb.common_pb2 import ResponseHeader
from raftkv.client import Member
from raftkv.dashboard import cluster_view, local_faults, node_feed
from raftkv.dashboard.event_descriptions import NodeEvent

IDS = {name: number for number, name in enumerate("abcde", 1)}


class SimulatedDashboard:
    """A dashboard of the members a to d.

    Unless a test says otherwise, a leads until second 10, and b from second 20.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 2.0
        # The names of the nodes that send no reports.
        self.quiet: set[str] = set()
        self.view = cluster_view.ClusterView()
        for module in (cluster_view, local_faults, node_feed):
            monkeypatch.setattr(module, "dashboard_time", lambda: self.now)
        for name in "abcd":
            self.add(name)
            self.view.add_event(NodeEvent(1, name, "leader_changed", 1, leader="a"))

    def add(self, name: str, *, is_learner: bool = False) -> None:
        self.view.members[IDS[name]] = Member(
            id=IDS[name], name=name, peer_urls=(), client_urls=(), is_learner=is_learner
        )

    def watch_until(self, end: float) -> None:
        """Advance the clock to the second `end`, while all members that are not quiet send reports."""
        while self.now < end:
            for id, member in self.view.members.items():
                if member.name not in self.quiet:
                    feed = self.view.feeds.setdefault(id, node_feed.NodeFeed("127.0.0.1:1"))
                    feed.report = ActivityReport(header=ResponseHeader(member_id=id, raft_term=1), role="follower")
                    feed.reported_at = self.now
            self.view.frame()
            self.now += 0.125

    def stop(self, name: str, process: str = "down") -> None:
        """Stop the node's reports. A second later, the supervisor tells its state, unless `process` is "silent".

        The supervisor's news comes after the node's silence is noticed, and only for a local cluster.
        """
        self.quiet.add(name)
        self.watch_until(self.now + 1)
        if process != "silent":
            self.view.process_states = self.view.process_states | {name: process}

    def revive(self, name: str) -> None:
        self.quiet.discard(name)
        self.view.process_states = self.view.process_states | {name: "up"}

    def lose_leader(self) -> None:
        """Record that a is killed at second 10, and that b notices it."""
        self.view.add_event(NodeEvent(10, "a", "fault", detail="a is killed"))
        self.view.add_event(NodeEvent(10.01, "b", "leader_changed", 1, peer="a"))

    def elect(self, at: float = 20) -> None:
        """Record that b wins term 2 with c's vote at the second `at`, and keep watching for two seconds."""
        for event in (
            NodeEvent(at - 0.02, "b", "campaign", 2),
            NodeEvent(at - 0.01, "c", "vote_granted", 2, peer="b"),
            NodeEvent(at, "b", "leader_changed", 2, leader="b"),
            NodeEvent(at, "b", "became_leader", 2, leader="b"),
        ):
            self.view.add_event(event)
        self.watch_until(self.now + 2)

    def scene(self, second: float) -> dict[str, str]:
        """Return what the replay draws at this second: each node's role, or its state if it is not up, and active
        faults.

        This follows `sceneAt` and `standing` in the page's JavaScript. A time before the story gives its first scene.
        """
        story = self.view.stories[2]
        at = max(story["start"], (second - story["began"]) * 1000)
        states = {state["name"]: state for since, state in story["states"] if since <= at}
        faults = [active for since, active in story["faults"] if since <= at][-1]
        nodes = {name: each["role"] if each["process"] == "up" else each["process"] for name, each in states.items()}
        return nodes | {fault["text"]: "active" for fault in faults}


@pytest.fixture
def page(monkeypatch: pytest.MonkeyPatch) -> SimulatedDashboard:
    return SimulatedDashboard(monkeypatch)


@pytest.mark.parametrize("process", ["down", "paused", "silent"])
def test_a_node_is_away_until_it_returns(page: SimulatedDashboard, process: str) -> None:
    """c is away from second 5 to 19, the leader a from second 10, and d from second 14."""
    page.watch_until(5)
    page.stop("c", process)
    page.watch_until(10)
    page.lose_leader()
    page.stop("a")
    page.watch_until(14)
    page.stop("d", process)
    page.watch_until(19)
    page.revive("c")
    page.watch_until(20)
    page.elect()
    assert page.scene(0) == {"a": "leader", "b": "follower", "c": process, "d": "follower"}
    # The dashboard learns a second late that a is down, and dates that back to its last report.
    assert page.scene(10) == page.scene(13.5) == {"a": "down", "b": "follower", "c": process, "d": "follower"}
    assert page.scene(18) == {"a": "down", "b": "follower", "c": process, "d": process}
    assert page.scene(20) == {"a": "down", "b": "leader", "c": "follower", "d": process}


def test_a_short_failover_shows_the_dead_leader_but_no_later_death(page: SimulatedDashboard) -> None:
    """b is elected 50 ms after the kill, before the dashboard can notice a's silence. d stops two seconds later."""
    page.watch_until(10)
    page.quiet.add("a")
    page.lose_leader()
    page.elect(10.05)
    page.stop("d")
    page.watch_until(15)
    assert page.scene(10.05) == {"a": "silent", "b": "leader", "c": "follower", "d": "follower"}


def test_only_the_members_of_that_time_are_drawn(page: SimulatedDashboard) -> None:
    """d is removed before the failover and added again after it. During the failover, a is removed and e is added."""
    page.watch_until(4)
    del page.view.members[IDS["d"]]
    page.watch_until(10)
    page.lose_leader()
    del page.view.members[IDS["a"]]
    page.watch_until(15)
    page.add("e", is_learner=True)
    page.view.add_event(NodeEvent(16, "e", "leader_changed", 1))
    page.watch_until(20)
    page.elect()
    page.add("d")
    page.watch_until(24)
    assert page.scene(0) == {"a": "leader", "b": "follower", "c": "follower"}
    assert page.scene(20) == {"a": "removed", "b": "leader", "c": "follower", "e": "learner"}


def test_a_partition_is_drawn_from_its_start_to_its_end(page: SimulatedDashboard, tmp_path: Path) -> None:
    faults = local_faults.LocalFaults(tmp_path, [], page.view)
    split = {"id": 1, "kind": "partition", "text": "Split", "nodes": [], "links": [("c", "d")], "since": time.time()}
    nodes = [{"name": name, "process": "running"} for name in "abcd"]
    faults._apply_overview({"nodes": nodes, "faults": [split]})
    page.view.add_event(NodeEvent(4, "d", "pre_campaign", 1))
    page.watch_until(10)
    page.lose_leader()
    page.watch_until(19)
    faults._apply_overview({"nodes": nodes, "faults": []})
    page.watch_until(20)
    page.elect()
    assert page.scene(0) == {"a": "leader", "b": "follower", "c": "follower", "d": "pre-candidate", "Split": "active"}
    assert "Split" in page.scene(18)
    assert "Split" not in page.scene(20)


def test_a_page_that_is_opened_afterwards_claims_only_what_the_events_prove(page: SimulatedDashboard) -> None:
    """The dashboard starts at second 60, and has only the nodes' events. A node that no event shows as up is silent."""
    # A restart has lost the early events of c, so only its vote proves that it was up.
    page.view._events = [event for event in page.view._events if event.node != "c"]
    page.now = 60
    page.lose_leader()
    page.elect()
    assert page.scene(0)["a"] == "leader"
    # A follower counts as up from the start only if it has events both before and during the replay. d has only an
    # earlier one, and c only its vote.
    assert page.scene(15) == {"a": "silent", "b": "follower", "c": "silent", "d": "silent"}
    assert page.scene(20) == {"a": "silent", "b": "leader", "c": "follower", "d": "silent"}
