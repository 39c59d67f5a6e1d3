"""How long a leader may be silent: followers learn it in normal operation, and only those that do not hear it suspect
it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.raft.election_timeout import (
    FIRST_PERIOD_HEARTBEATS,
    HEARTBEATS_MISSED_MIN,
    MARGIN,
    PERIOD_GROWTH_MAX,
    TIMEOUTS_MAX,
)
from raftkv.raft.messages import Heartbeat, PreVote, Vote
from raftkv.raft.types import Role
from tests.unit.raft.harness import FAST, Cluster, SteppedRaft, recorded
from tests.unit.raft.weather import SECOND, Weather

SLOW = replace(FAST, heartbeat_ticks=5, election_ticks=60, split_vote_ticks=8)
"""Twelve heartbeats in an election timeout leave room for learning."""
FIRST_PERIOD = FIRST_PERIOD_HEARTBEATS * SLOW.heartbeat_ticks
SHORTEST = HEARTBEATS_MISSED_MIN * SLOW.heartbeat_ticks


def silence_until_doubt(cluster: Cluster, follower: SteppedRaft) -> int:
    """After how much silence `follower` suspects its leader."""
    for ticks in range(1, 3 * SLOW.election_ticks):
        follower.raft.tick()
        if follower.raft.leader == 0:
            return ticks
    raise AssertionError("it bears everything")


def led(ticks: int, seed: int = 0) -> tuple[Cluster, SteppedRaft]:
    """A cluster that node 1 has led for this long, and a follower that has just heard it."""
    cluster = Cluster(3, config=SLOW, seed=seed)
    cluster.elect(1)
    cluster.tick(ticks)
    return cluster, cluster[2]


def hear_after(follower: SteppedRaft, ticks: int) -> None:
    for _ in range(ticks):
        follower.raft.tick()
    follower.raft.step(1, Heartbeat(follower.raft.term, 0, 0))


def test_a_young_follower_waits_for_the_election_time_out() -> None:
    for seed in range(10):
        cluster, follower = led(0, seed)
        assert SLOW.election_ticks <= silence_until_doubt(cluster, follower) < 2 * SLOW.election_ticks


def test_a_silent_leader_is_replaced_long_before_the_election_time_out() -> None:
    for seed in range(10):
        cluster, _ = led(2 * FIRST_PERIOD, seed)
        cluster.isolate(1)
        cluster.tick(SLOW.election_ticks // 2)
        leader = cluster.leader()
        assert leader is not None
        assert (leader.id in (2, 3), leader.raft.term) == (True, 2)


def test_a_silence_that_is_normal_is_tolerated() -> None:
    cluster, follower = led(2 * FIRST_PERIOD)
    assert silence_until_doubt(cluster, follower) == SHORTEST
    cluster, follower = led(2 * FIRST_PERIOD)
    hear_after(follower, SHORTEST - 1)
    assert silence_until_doubt(cluster, follower) == MARGIN * (SHORTEST - 1)


def test_a_busy_machine_gets_more_time_than_its_worst_so_far() -> None:
    """The learned timeout can exceed the election timeout if normal silences come close to that."""
    waits = []
    for silence in (SHORTEST + 1, 2 * SHORTEST, 3 * SHORTEST, 10 * SHORTEST):
        cluster, follower = led(2 * FIRST_PERIOD)
        for growing in range(silence + 1):
            follower.raft.learned_timeout.record_silence(growing)
        assert follower.raft.leader == 1
        for _ in range(TIMEOUTS_MAX * SLOW.election_ticks + 1):
            follower.raft.tick()
            if not follower.raft.leader:
                break
        waits.append(follower.raft.now - cluster[1].raft.now)
    assert waits == [MARGIN * (SHORTEST + 2), 6 * SHORTEST, 10 * SHORTEST, TIMEOUTS_MAX * SLOW.election_ticks]


def test_one_long_silence_does_not_count_for_ever() -> None:
    cluster, follower = led(2 * FIRST_PERIOD)
    hear_after(follower, SHORTEST - 1)
    for _ in range(3 * PERIOD_GROWTH_MAX * FIRST_PERIOD_HEARTBEATS):
        hear_after(follower, SLOW.heartbeat_ticks)
    assert silence_until_doubt(cluster, follower) == SHORTEST


def test_a_wrong_suspicion_changes_nothing() -> None:
    """The other voter hears the leader and refuses."""
    cluster, follower = led(2 * FIRST_PERIOD)
    cluster.block(1, 2)
    cluster.tick(SHORTEST + 5)
    assert (follower.raft.leader, follower.role) == (0, Role.PRE_CANDIDATE)
    cluster.heal()
    cluster.tick(SLOW.heartbeat_ticks)
    assert {(node.raft.term, node.raft.leader) for node in cluster} == {(1, 1)}
    assert silence_until_doubt(cluster, follower) == SHORTEST


def test_an_early_pre_vote_is_answered_once_the_voter_loses_the_leader_too() -> None:
    """Otherwise it would have to ask again, and all clients would wait."""
    cluster, follower = led(2 * FIRST_PERIOD)
    cluster[1].crash()
    for _ in range(SHORTEST - 1):
        follower.raft.tick()
    follower.raft.step(3, PreVote(2, follower.raft.log.last, 1))
    assert not [message for to, message in follower.raft.ready().messages if to == 3]
    follower.raft.tick()
    assert [message.granted for to, message in follower.raft.ready().messages if hasattr(message, "granted")] == [True]


def test_a_message_that_takes_long_is_no_silence() -> None:
    cluster, follower = led(2 * FIRST_PERIOD)
    for _ in range(10):
        for _ in range(SHORTEST - 1):
            follower.raft.tick()
        follower.raft.leader_is_sending(1)
    assert follower.raft.leader == 1
    follower.raft.leader_is_sending(3)  # node 3 does not lead
    assert silence_until_doubt(cluster, follower) == SHORTEST


FAILOVER_TICKS = 25


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("ticks", "times"), [(21, 2), (35, 2), (50, 5), (300, 3)])
def test_an_outage_of_a_minority_teaches_no_timeout(size, ticks, times) -> None:
    weather = Weather(size)
    for minority in times * ([[2], [3]] if size == 3 else [[2, 3], [4, 5]]):
        weather.cut(minority, set(weather.cluster.nodes) - set(minority), ticks)
        weather.run(ticks + SECOND)
    assert weather.elections == 0
    assert weather.failover_ticks() <= FAILOVER_TICKS


@pytest.mark.parametrize("ticks", [25, 60, 100, 140])
@pytest.mark.parametrize("cut_off", [[1], [1, 2, 3]])
def test_an_outage_of_the_leader_or_of_all_teaches_no_timeout(ticks, cut_off) -> None:
    weather = Weather()
    weather.cut(cut_off, [1, 2, 3], ticks)
    weather.run(ticks + FAILOVER_TICKS)
    assert weather.cluster.leader() is not None
    weather.run(2 * SECOND)
    assert weather.failover_ticks() <= FAILOVER_TICKS


def test_interruptions_count_for_as_long_as_they_recur() -> None:
    weather = Weather()
    for cut_off in ([2], [2], [2], [2, 3]):
        weather.cut([1], cut_off, 20)
        weather.run(SECOND)
    weather.stalled_until[1] = weather.now + 30
    weather.run(61 * SECOND)
    assert weather.elections == 0
    assert weather.failover_ticks() <= FAILOVER_TICKS


def test_a_leader_that_returns_during_the_pre_vote_gets_more_time() -> None:
    cluster, follower = led(2 * FIRST_PERIOD)
    for _ in range(SHORTEST):
        follower.raft.tick()
    follower.raft.step(3, PreVote(2, follower.raft.log.last, 1))
    hear_after(follower, SHORTEST)
    assert silence_until_doubt(cluster, follower) == 6 * SHORTEST


@pytest.mark.parametrize("ticks", [28, 60])
def test_leaders_that_keep_pausing_are_soon_left_in_office(ticks) -> None:
    weather = Weather()
    for _ in range(25):
        weather.stalled_until[weather.cluster.leader().id] = weather.now + ticks
        weather.run(2 * SECOND)
    assert weather.elections <= 6


@pytest.mark.parametrize("kind", [PreVote, Vote])
@pytest.mark.parametrize("is_copy", [False, True])
def test_a_follower_answers_its_own_leader_that_has_stepped_down(kind, is_copy) -> None:
    cluster = recorded()
    raft, store = cluster[2].raft, cluster[1].store
    raft.step(1, kind(raft.term + 1, raft.log.last, raft.term), store.renewed(77) if is_copy else store)
    cluster.work()
    assert any(getattr(each.message, "granted", False) for each in cluster.wire) != is_copy
    assert raft.leader == is_copy


def test_the_delayed_pre_vote_that_elected_the_leader_does_not_depose_it() -> None:
    _, follower = led(0)
    follower.raft.step(1, PreVote(follower.raft.term, 0, 0))
    assert follower.raft.leader == 1


def test_a_sole_voter_keeps_its_own_election_when_its_former_leader_asks_for_a_vote() -> None:
    cluster = recorded(2, replace(FAST, campaign_jitter_ticks=0))
    raft = cluster[2].raft
    raft.conf = replace(raft.conf, voters=(2,), learners=(1,))
    raft.adopt_store(raft.store.renewed(77))  # a copy skips terms
    raft.step(1, Vote(raft.term + 1, raft.log.last, raft.term), cluster[1].store)
    assert raft.role is Role.CANDIDATE


@pytest.mark.parametrize(("seconds_in_office", "stays"), [(5, True), (61, False)])
def test_a_new_leader_bears_the_silences_that_it_has_seen_as_a_follower(seconds_in_office, stays) -> None:
    weather = Weather()
    raft = weather.cluster[2].raft
    for silence in range(40):
        raft.learned_timeout.record_silence(silence)
    weather.cluster[1].raft.transfer_leadership(2)
    weather.run(seconds_in_office * SECOND)
    weather.cut([2], [1, 3], 10 * SECOND)
    weather.run(60)
    assert (raft.role is Role.LEADER) == stays
    weather.run(SECOND)
    assert raft.role is not Role.LEADER
