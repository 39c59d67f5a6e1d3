"""Orders of events that a real cluster produces only by chance, and what the dashboard may say about them.

A `NodeEvent` is (time in seconds, node, kind, term). The leader a is killed at 10 s, and b leads term 2 from 10.015 s.
A *story* is the dashboard's account of that election. Its "gap" is the time in milliseconds for which writes were
certainly interrupted. More than 0.1 s without a write under a working leader may be idle time, and does not count. An
*inherited* write is one that the old leader has appended and the new leader commits.
"""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.dashboard.event_descriptions import NodeEvent
from raftkv.dashboard.failover import Story, build_story
from raftkv.dashboard.recording import NodeState, RecordedFault, set_lags
from raftkv.raft.ready import RaftEvent
from raftkv.server.observe.activity import Activity
from raftkv.sim.playground.lessons import LESSON_ALIASES
from raftkv.sim.playground.play import play

ELECTION = [
    NodeEvent(1, "a", "leader_changed", 1, leader="a"),
    NodeEvent(10.005, "b", "leader_changed", 1, peer="a"),
    NodeEvent(10.010, "b", "campaign", 2),
    NodeEvent(10.012, "c", "vote_granted", 2, peer="b"),
    NodeEvent(10.015, "b", "leader_changed", 2, leader="b"),
    NodeEvent(10.015, "b", "became_leader", 2, leader="b"),
]
KILL = NodeEvent(10, "a", "fault", detail="a is killed")


def story_with(*more: NodeEvent, has_load: bool = False) -> Story:
    """Return the story of `ELECTION` and `more`.

    `has_load` says that the dashboard's own load was writing throughout.
    """
    events = sorted([*ELECTION, *more], key=lambda each: each.at)
    story = build_story(2, events, sightings={}, faults=[], had_load=lambda *_: has_load)
    assert story is not None
    return story


def texts(story: Story) -> list[str]:
    return [step["text"] for step in story["summary"]]


def writes(last_at: float, first_at: float, first_revision: int = 8) -> list[NodeEvent]:
    """Return the last write under the old leader, at revision 7, and the first write under the new one."""
    return [
        NodeEvent(last_at, "b", "last_write", 1, revision=7),
        NodeEvent(first_at, "b", "first_write", 2, revision=first_revision),
    ]


def test_idle_time_on_either_side_is_no_outage() -> None:
    # The last write was half a second before the kill, so the gap counts only from the kill.
    assert story_with(KILL, *writes(9.5, 10.02))["gap"] == 20
    # The first write comes a second after the election, which is an outage only if a load was certainly writing.
    assert story_with(KILL, *writes(9.99, 11))["gap"] is None
    assert story_with(KILL, *writes(9.99, 11), has_load=True)["gap"] == 1010


def test_the_old_leader_may_have_written_more_than_was_reported() -> None:
    story = story_with(KILL, *writes(9.99, 10.05, first_revision=9), NodeEvent(10.02, "b", "inherited_write", 2))
    assert texts(story)[0].endswith("at least revision 7")
    # Revision 8 completed before the kill, or when the new leader committed it 20 ms after the kill.
    assert story["gap"] == 20


def test_a_gap_that_is_shorter_than_the_steps_says_why() -> None:
    """The steps of the two writes are 70 ms apart, but revision 8 has completed at some time between them."""
    story = story_with(KILL, *writes(9.99, 10.06, first_revision=9), NodeEvent(10.048, "b", "inherited_write", 2))
    assert story["gap"] == 48
    assert story["gap_max"] == 70
    assert story["gap_reasons"] == [
        "Before that, the old leader may have completed further writes.",
        "After that, the new leader could complete writes that the old one had begun.",
    ]


def test_a_gap_that_leaves_out_idle_time_says_so() -> None:
    assert story_with(KILL, *writes(9.5, 10.02))["gap_reasons"] == ["Before that, clients may have been idle."]


def test_a_gap_from_one_write_to_the_next_needs_no_reason() -> None:
    story = story_with(KILL, *writes(9.99, 10.02))
    assert story["gap"] == 30
    assert story["gap_max"] is None
    assert story["gap_reasons"] == []


def test_a_gap_that_begins_when_a_kill_is_noticed_is_only_a_lower_bound() -> None:
    """The dashboard did not kill a, so it knows only that a stopped between the write at 9.94 s and 10 s."""
    story = story_with(
        NodeEvent(10, "a", "unreachable"),
        *writes(9.94, 10.02, first_revision=9),
        NodeEvent(10.02, "b", "inherited_write", 2),
    )
    assert story["gap"] == 20
    assert story["gap_max"] == 80


def test_a_silence_begins_with_the_last_message_and_not_with_an_unrelated_fault() -> None:
    """Cutting off the follower d did not cause the election. The story begins at 9.6 s, 415 ms before b leads."""
    fault = RecordedFault(id=1, kind="partition", text="d is cut off", nodes=["d"], links=[("a", "d"), ("d", "a")])
    story = story_with(
        NodeEvent(9, "", "fault", detail=fault["text"], fault=fault), NodeEvent(9.6, "b", "last_heard", 1, peer="a")
    )
    assert texts(story)[0] == "b hears from a for the last time"
    assert story["elected"] == 415


def test_the_votes_of_a_large_cluster_are_one_step() -> None:
    """c and d elect b. The vote of e comes after b has won, and is left out."""
    votes = [NodeEvent(at, name, "vote_granted", 2, peer="b") for at, name in ((10.013, "d"), (10.02, "e"))]
    assert [text for text in texts(story_with(*votes)) if "votes for" in text] == ["d votes for b, after c"]


@pytest.mark.parametrize(
    ("batches", "expected"),
    [
        ([(2, 7), (3, 7), (4, 8)], [(8, "")]),
        # The first batch has the inherited write together with the empty entry.
        ([(3, 7), (5, 9)], [(8, "")]),
        ([(2, 7), (5, 9)], [(8, "")]),
        # One batch has the inherited write and a new one, and the node cannot tell which revision belongs to which.
        ([(4, 8), (5, 9)], [(8, "at most")]),
        ([(3, 7)], []),
    ],
)
def test_a_node_does_not_call_an_inherited_write_the_first(
    batches: list[tuple[int, int]], expected: list[tuple[int, str]]
) -> None:
    """Entry 2 is the old leader's write of revision 7, and the empty entry 3 begins term 2. Entries 4 and 5 write.

    `batches` has the index and the revision after each applied batch. `expected` has the revision and the qualifier of
    each "first_write" event that the node reports.
    """
    terms = {1: 1, 2: 1, 3: 2, 4: 2, 5: 2}
    raft: Any = SimpleNamespace(log=SimpleNamespace(term=terms.get), node_id=1)
    activity = Activity(raft, incarnation=1, revision=6, applied_index=1, clock=time.perf_counter)
    activity.on_event(RaftEvent("leader_changed", term=2, leader=2))
    for index, revision in batches:
        activity.on_applied(revision, terms[index], index)
    with activity.subscribe() as subscription:
        assert [(each.revision, each.detail) for each in subscription.events if each.kind == "first_write"] == expected


def test_lag_counts_the_missing_entries_even_if_none_is_committed() -> None:
    """`play(name, seed)` simulates a *lesson*, a scripted scenario of the playground. No log is repaired yet.

    This lesson has the logs of figure 7 of the Raft paper, with n1 as the leader. Its six followers lack entries, have
    extra ones, or both. A follower's lag is the number of the leader's entries after their common prefix.
    """
    run = play("log-repair", 1)
    (at,) = [step["at"] for step in run["steps"] if step["text"].startswith("n4 and n5 refuse")]
    nodes = {state["name"]: state for when, state in run["states"] if when <= at}
    # These are the lengths of the prefixes that the logs share with the leader's log in that figure.
    shared = [nodes["n1"]["last"], 9, 4, 10, 10, 5, 3]
    assert [nodes["n1"]["last"] - node["lag"] for node in nodes.values()] == shared


def test_lag_of_logs_that_end_far_apart() -> None:
    """`log` has the terms of only the last two entries, so the reported parts of the logs do not overlap."""

    def node(role: str, last: int, commit: int, log: list[int]) -> NodeState:
        return NodeState(process="up", role=role, term=log[-1], last=last, commit=commit, log=log)

    nodes = [node("leader", 100, 90, [3, 3]), node("follower", 60, 50, [3, 3]), node("leader", 120, 40, [2, 2])]
    set_lags(nodes)
    # The follower ends in the leader's term, and so shares all its 60 entries. Of the deposed leader's entries, only
    # the 40 committed ones are known to be shared.
    assert [each["lag"] for each in nodes] == [0, 40, 60]


@pytest.mark.parametrize("figure", ["figure-7", "figure-8", "figure-8e"])
def test_lessons_keep_their_released_names(figure: str) -> None:
    """A lesson's earlier name gives the same run as its current name, under its current title."""
    run = play(figure, 1)
    assert run == play(LESSON_ALIASES[figure], 1)
    assert "Figure" not in run["title"]
