"""From events to the story of a failover, and from reports to figures.

A `NodeEvent` is (time in seconds, node, kind, term). A "leader_changed" event with only a `peer` says that the node has
lost that leader. In `ELECTION`, a leads term 1, b loses it at 10.005 s, and b leads term 2 from 10.015 s.

A *story* is the dashboard's account of one election. Its times are milliseconds since the cause, such as a kill.
"elected" is the time until there was a new leader, and "gap" the time without writes. "summary" has the main ones of
its "steps", and "flights" are the messages that it draws.
"""

from __future__ import annotations

import json
import re
import time
from pathlib import Path

import pytest

from raftkv._pb.activity_pb2 import ActivityReport, LatencyBucket
from raftkv.dashboard.call_statistics import CallStatistics
from raftkv.dashboard.cluster_view import ClusterView
from raftkv.dashboard.event_descriptions import NodeEvent
from raftkv.dashboard.failover import Story, build_story
from raftkv.dashboard.local_faults import LocalFaults
from raftkv.dashboard.node_feed import NodeFeed, dashboard_time
from raftkv.dashboard.rates import RateMeter
from raftkv.dashboard.story_file import story_file

ELECTION = [
    NodeEvent(1, "a", "leader_changed", 1, leader="a"),
    NodeEvent(10.005, "b", "leader_changed", 1, peer="a"),
    NodeEvent(10.010, "b", "campaign", 2),
    NodeEvent(10.012, "c", "vote_granted", 2, peer="b"),
    NodeEvent(10.015, "b", "leader_changed", 2, leader="b"),
    NodeEvent(10.015, "b", "became_leader", 2, leader="b"),
    NodeEvent(10.020, "b", "first_write", 2, revision=8),
    NodeEvent(10.025, "c", "first_write", 2, revision=8),
]
KILL = [NodeEvent(10, "a", "fault", detail="a is killed"), NodeEvent(10.004, "b", "leader_gone", 1, peer="a")]


def story_with(*more: NodeEvent) -> Story:
    """Return the story of term 2, from the events of `ELECTION` and `more`."""
    story = build_story(2, sorted([*ELECTION, *more], key=lambda each: each.at), {}, [])
    assert story is not None
    return story


def test_a_kill_is_told_to_the_millisecond() -> None:
    story = story_with(
        *KILL,
        NodeEvent(9.990, "a", "last_write", 1, revision=6),
        NodeEvent(9.997, "b", "last_write", 1, revision=7),
        NodeEvent(9.999, "c", "last_write", 1, revision=7),
    )
    assert [(step["at"], step["text"]) for step in story["summary"]] == [
        (-3, "Last write under the old leader: revision 7"),
        (0, "a is killed"),
        (4, "b notices that a is gone: its port refuses connections"),
        (10, "b asks for votes in term 2"),
        (12, "c votes for b"),
        (15, "b has a majority and leads term 2"),
        (20, "First write under the new leader: revision 8"),
    ]
    assert story["title"] == "b took over from a"
    # The gap lasts from the last write at -3 ms to the first write at 20 ms.
    assert story["gap"] == 23
    assert story["elected"] == 15
    assert [(each["sender"], each["sent"], each["arrived"]) for each in story["flights"]] == [
        ("b", 10, 12),
        ("c", 12, 15),
    ]


def test_an_idle_cluster_has_no_gap() -> None:
    """The last write was 7 s before the kill, so the time without writes is not the failover's doing."""
    assert story_with(*KILL, NodeEvent(3, "b", "last_write", 1, revision=7))["gap"] is None


def test_earlier_trouble_is_no_part_of_the_story() -> None:
    """c's false alarm, d's much earlier loss of the leader, and the kill of a follower did not cause this election."""
    false_alarm = [NodeEvent(5, "c", "leader_changed", 1, peer="a"), NodeEvent(6, "c", "leader_changed", 1, leader="a")]
    others = [NodeEvent(7, "d", "leader_changed", 1, peer="a"), NodeEvent(9, "e", "fault", detail="e is killed")]
    first = story_with(*false_alarm, *others)["steps"][0]
    assert first["at"] == 0
    assert first["text"] == "b notices that a is silent: no heartbeat came in time"


def test_a_transfer_blames_no_silence() -> None:
    texts = [step["text"] for step in story_with(NodeEvent(10, "a", "transfer_started", 1, peer="b"))["steps"]]
    assert texts[:2] == ["a hands leadership to b", "b asks for votes in term 2"]


def test_the_story_of_a_whole_outage_begins_with_the_outage() -> None:
    outage = [NodeEvent(2, "a", "unreachable"), NodeEvent(10, "b", "pre_campaign", 1)]
    story = build_story(2, [ELECTION[0], *outage, *ELECTION[2:]], {}, [])
    assert story is not None
    # The election at 10.015 s comes this many milliseconds after a became unreachable at 2 s.
    assert story["elected"] == 8015
    assert [step["text"] for step in story["summary"][:2]] == [
        "a no longer answers this page",
        "b asks for votes in term 2",
    ]


def test_the_first_election_is_no_failover() -> None:
    assert build_story(1, ELECTION, {}, []) is None


def test_a_new_cluster_at_the_same_addresses_begins_without_stories() -> None:
    """A leader of term 1 after a leader of term 2 shows that the cluster was made anew, so the history is dropped."""
    view = ClusterView()
    for event in ELECTION:
        view.add_event(event)
    assert view.frame()["stories"]
    for kind in ("leader_changed", "became_leader"):
        view.add_event(NodeEvent(100, "c", kind, 1, leader="c"))
    frame = view.frame()
    assert frame["stories"] == []
    assert frame["leaders"] == [{"term": 1, "name": "c", "since": 100}]


def test_a_name_stays_text_in_the_saved_file() -> None:
    story = story_with()
    story["title"] = "</script></title><b>"
    text = story_file(story)
    assert "<b>" not in text
    assert json.loads(re.findall(r'id="story">(.*?)</script>', text)[0])["title"] == story["title"]


def test_errors_of_callers_are_told() -> None:
    callers = CallStatistics()
    # A call is (start, end, error). This one ends long before the period that is described, from 10 s to 11 s.
    callers.add_call(1, 2, "Unavailable")
    callers.add_call(9.9, 14.9, "OutcomeUnknown")
    callers.add_report(10.1, ActivityReport(failed=3, writes=[LatencyBucket(low=0.032, high=0.064, count=1)]))
    load, nodes = callers.describe_calls(10, 11)
    assert "saw 1 OutcomeUnknown. Its slowest call took 5,000 ms at the client" in load
    assert "3 of the writes failed. Measured on the nodes, the slowest response took at most 64 ms" in nodes


def test_rates_are_those_of_the_last_second() -> None:
    """At 2.5 s, only the 100 requests of the second report count.

    Percentiles are interpolated within a bucket, in ms.
    """
    rate = RateMeter()
    rate.add(1.0, [LatencyBucket(low=1, high=2, count=500)])
    rate.add(2.0, [LatencyBucket(low=0.001, high=0.002, count=80), LatencyBucket(low=0.004, high=0.008, count=20)])
    # Request 50 is at 50/80 of the bucket from 1 to 2 ms, and request 99 at 19/20 of the one from 4 to 8 ms.
    assert rate.summary(2.5) == {"rate": 100, "p50": 1.625, "p99": 7.8}
    assert rate.summary(3.5) == {"rate": 0, "p50": None, "p99": None}


def test_the_clock_of_another_machine_is_set_by_its_fastest_report() -> None:
    """The node's clock is a day ahead, and its reports are 500, 0 and 900 s old. The prompt one gives the offset."""
    feed = NodeFeed("node.example:2379")
    ours = dashboard_time()
    theirs = time.perf_counter() + 86_400
    for late_s in (500, 0, 900):
        feed.add_report(ActivityReport(at=theirs - late_s))
    assert feed.to_dashboard_time(theirs) == pytest.approx(ours, abs=60)


def test_a_missed_response_of_the_supervisor_heals_no_fault(tmp_path: Path) -> None:
    """An empty overview stands for no response. The page must not say that the fault has ended and begun again."""
    view = ClusterView()
    faults = LocalFaults(tmp_path, [], view)
    overview = {"nodes": [{"name": "a", "process": "running"}], "faults": [{"text": "Split", "since": time.time()}]}
    for each in (overview, {"nodes": [], "faults": []}, overview):
        faults._apply_overview(each)
    assert [step["text"] for step in view.frame()["events"]] == ["Split"]
