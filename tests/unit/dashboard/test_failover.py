"""From events to the story of a failover, and from reports to figures."""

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
    assert (story["title"], story["gap"], story["elected"]) == ("b took over from a", 23, 15)
    assert [(each["sender"], each["sent"], each["arrived"]) for each in story["flights"]] == [
        ("b", 10, 12),
        ("c", 12, 15),
    ]


def test_an_idle_cluster_has_no_gap() -> None:
    assert story_with(*KILL, NodeEvent(3, "b", "last_write", 1, revision=7))["gap"] is None


def test_earlier_trouble_is_no_part_of_the_story() -> None:
    false_alarm = [NodeEvent(5, "c", "leader_changed", 1, peer="a"), NodeEvent(6, "c", "leader_changed", 1, leader="a")]
    others = [NodeEvent(7, "d", "leader_changed", 1, peer="a"), NodeEvent(9, "e", "fault", detail="e is killed")]
    first = story_with(*false_alarm, *others)["steps"][0]
    assert (first["at"], first["text"]) == (0, "b notices that a is silent: no heartbeat came in time")


def test_a_transfer_blames_no_silence() -> None:
    texts = [step["text"] for step in story_with(NodeEvent(10, "a", "transfer_started", 1, peer="b"))["steps"]]
    assert texts[:2] == ["a hands leadership to b", "b asks for votes in term 2"]


def test_the_story_of_a_whole_outage_begins_with_the_outage() -> None:
    outage = [NodeEvent(2, "a", "unreachable"), NodeEvent(10, "b", "pre_campaign", 1)]
    story = build_story(2, [ELECTION[0], *outage, *ELECTION[2:]], {}, [])
    assert story is not None
    assert story["elected"] == 8015
    assert [step["text"] for step in story["summary"][:2]] == [
        "a no longer answers this page",
        "b asks for votes in term 2",
    ]


def test_the_first_election_is_no_failover() -> None:
    assert build_story(1, ELECTION, {}, []) is None


def test_a_new_cluster_at_the_same_addresses_begins_without_stories() -> None:
    view = ClusterView()
    for event in ELECTION:
        view.add_event(event)
    assert view.frame()["stories"]
    for kind in ("leader_changed", "became_leader"):
        view.add_event(NodeEvent(100, "c", kind, 1, leader="c"))
    frame = view.frame()
    assert (frame["stories"], frame["leaders"]) == ([], [{"term": 1, "name": "c", "since": 100}])


def test_a_name_stays_text_in_the_saved_file() -> None:
    story = story_with()
    story["title"] = "</script></title><b>"
    text = story_file(story)
    assert "<b>" not in text
    assert json.loads(re.findall(r'id="story">(.*?)</script>', text)[0])["title"] == story["title"]


def test_errors_of_callers_are_told() -> None:
    callers = CallStatistics()
    callers.add_call(1, 2, "Unavailable")  # long before
    callers.add_call(9.9, 14.9, "OutcomeUnknown")
    callers.add_report(10.1, ActivityReport(failed=3, writes=[LatencyBucket(low=0.032, high=0.064, count=1)]))
    load, nodes = callers.describe_calls(10, 11)
    assert "saw 1 OutcomeUnknown. Its slowest call took 5,000 ms at the client" in load
    assert "3 of the writes failed. Measured on the nodes, the slowest response took at most 64 ms" in nodes


def test_rates_are_those_of_the_last_second() -> None:
    rate = RateMeter()
    rate.add(1.0, [LatencyBucket(low=1, high=2, count=500)])
    rate.add(2.0, [LatencyBucket(low=0.001, high=0.002, count=80), LatencyBucket(low=0.004, high=0.008, count=20)])
    assert rate.summary(2.5) == {"rate": 100, "p50": 1.625, "p99": 7.8}
    assert rate.summary(3.5) == {"rate": 0, "p50": None, "p99": None}


def test_the_clock_of_another_machine_is_set_by_its_fastest_report() -> None:
    feed, ours, theirs = NodeFeed("node.example:2379"), dashboard_time(), time.perf_counter() + 86_400
    for late_s in (500, 0, 900):
        feed.add_report(ActivityReport(at=theirs - late_s))
    assert feed.to_dashboard_time(theirs) == pytest.approx(ours, abs=60)


def test_a_missed_response_of_the_supervisor_heals_no_fault(tmp_path: Path) -> None:
    view = ClusterView()
    faults = LocalFaults(tmp_path, [], view)
    overview = {"nodes": [{"name": "a", "process": "running"}], "faults": [{"text": "Split", "since": time.time()}]}
    for each in (overview, {"nodes": [], "faults": []}, overview):
        faults._apply_overview(each)
    assert [step["text"] for step in view.frame()["events"]] == ["Split"]
