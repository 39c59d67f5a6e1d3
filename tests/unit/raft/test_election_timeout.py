"""The adaptive election timeout: a follower learns from the gaps between its leader's messages how long to wait.

During a first period of 20 heartbeats, a follower uses the configured random timeout. After that it suspects its
leader, and sets `leader` to 0, after twice (`MARGIN`) the longest recent silence, but no sooner than after three
heartbeat intervals (`SHORTEST`). The part of a silence beyond `SHORTEST` counts double, and the result is capped at
`TIMEOUTS_MAX` configured timeouts.

A silence that outlasts the timeout is an *interruption*. Whether it raises the timeout depends on its kind:

- It counts like any silence if it nearly caused an election. That is so if it ended less than a heartbeat interval
  after the timeout, or if the follower saw a majority suspect the leader, which then stayed in office.
- Otherwise, a *short* one counts only while three have occurred within a minute. One that deposes the leader counts as
  two. An interruption is short if it is below the configured timeout, or below twice the learned one.
- A *long* one is ignored if no majority suspected the leader. A silence of twice both timeouts is always ignored.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `work` completes the nodes' writes, and
leaves their messages in `wire`. `settle` also delivers all messages without letting time pass, and `tick`, `elect` and
`propose` end with it. `recorded(size=3, config=FAST)` is such a cluster, led by node 1, that has the ID of each voter's
data directory on record. `directory.renewed(77)` is a copy of a directory, with the new ID 77.

`Weather()` is a cluster with production's settings, which node 1 has led for 4 s. A `SECOND` has 100 ticks, heartbeats
are 5 ticks apart, and the configured timeout is 40. `cut(these, those, ticks)` holds messages back, `stalled_until`
freezes a node, and `elections` counts the later terms. `failover_ticks()` cuts the leader off, and returns how long its
replacement takes.
"""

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
    """Tick only `follower`, and return after how many ticks it suspects its leader."""
    for ticks in range(1, 3 * SLOW.election_ticks):
        follower.raft.tick()
        if follower.raft.leader == 0:
            return ticks
    raise AssertionError("the follower never suspects its leader")


def led(ticks: int, seed: int = 0) -> tuple[Cluster, SteppedRaft]:
    """Return a cluster that node 1 has led for `ticks`, and the follower node 2.

    `ticks` must be a multiple of the heartbeat interval, so that the follower has just heard from the leader.
    """
    cluster = Cluster(3, config=SLOW, seed=seed)
    cluster.elect(1)
    cluster.tick(ticks)
    return cluster, cluster[2]


def hear_after(follower: SteppedRaft, ticks: int) -> None:
    """Let the follower wait for `ticks`, and then give it a heartbeat of node 1."""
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
        assert leader.id in (2, 3)
        assert leader.raft.term == 2


def test_a_silence_that_is_normal_is_tolerated() -> None:
    """With punctual heartbeats the timeout is the shortest one. After one late heartbeat, it is twice that silence."""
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
        # The silences grow step by step, so that none counts as an interruption.
        for growing in range(silence + 1):
            follower.raft.learned_timeout.record_silence(growing)
        assert follower.raft.leader == 1
        for _ in range(TIMEOUTS_MAX * SLOW.election_ticks + 1):
            follower.raft.tick()
            if not follower.raft.leader:
                break
        waits.append(follower.raft.now - cluster[1].raft.now)
    # Each wait is twice the sum of the silence and its excess over `SHORTEST`, but the last one is capped.
    assert waits == [MARGIN * (SHORTEST + 2), 6 * SHORTEST, 10 * SHORTEST, TIMEOUTS_MAX * SLOW.election_ticks]


def test_one_long_silence_does_not_count_for_ever() -> None:
    """A late heartbeat is forgotten after three of the longest periods of measurement with punctual ones."""
    cluster, follower = led(2 * FIRST_PERIOD)
    hear_after(follower, SHORTEST - 1)
    for _ in range(3 * PERIOD_GROWTH_MAX * FIRST_PERIOD_HEARTBEATS):
        hear_after(follower, SLOW.heartbeat_ticks)
    assert silence_until_doubt(cluster, follower) == SHORTEST


def test_a_wrong_suspicion_changes_nothing() -> None:
    """Only node 2 misses heartbeats. It gets no pre-vote from the others, and keeps its term and its timeout."""
    cluster, follower = led(2 * FIRST_PERIOD)
    cluster.block(1, 2)
    cluster.tick(SHORTEST + 5)
    assert follower.raft.leader == 0
    assert follower.role == Role.PRE_CANDIDATE
    cluster.heal()
    cluster.tick(SLOW.heartbeat_ticks)
    assert {(node.raft.term, node.raft.leader) for node in cluster} == {(1, 1)}
    # A single interruption that no majority has shared does not count.
    assert silence_until_doubt(cluster, follower) == SHORTEST


def test_an_early_pre_vote_is_answered_once_the_voter_loses_the_leader_too() -> None:
    """A pre-vote request arrives one tick before this voter's own timeout, and is granted on that tick.

    Otherwise the candidate would have to ask again, and all clients would wait.
    """
    cluster, follower = led(2 * FIRST_PERIOD)
    cluster[1].crash()
    for _ in range(SHORTEST - 1):
        follower.raft.tick()
    follower.raft.step(3, PreVote(2, follower.raft.log.last, 1))
    assert not [message for to, message in follower.raft.ready().messages if to == 3]
    follower.raft.tick()
    assert [message.granted for to, message in follower.raft.ready().messages if hasattr(message, "granted")] == [True]


def test_a_message_that_takes_long_is_no_silence() -> None:
    """`leader_is_sending` reports that part of a large message has arrived, which restarts the election timer."""
    cluster, follower = led(2 * FIRST_PERIOD)
    for _ in range(10):
        for _ in range(SHORTEST - 1):
            follower.raft.tick()
        follower.raft.leader_is_sending(1)
    assert follower.raft.leader == 1
    # Data from node 3, which does not lead, leaves the timer running. The timeout itself has not grown.
    follower.raft.tick()
    follower.raft.leader_is_sending(3)
    assert silence_until_doubt(cluster, follower) == SHORTEST - 1


FAILOVER_TICKS = 25
"""The shortest learned timeout of 15 ticks, and time for an election. The configured timeout alone would take 40."""


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("ticks", "times"), [(21, 2), (35, 2), (50, 5), (300, 3)])
def test_an_outage_of_a_minority_teaches_no_timeout(size, ticks, times) -> None:
    """Each minority in turn is cut off for `ticks`, `times` over. No election follows, and failover stays quick.

    The interruptions of 21 and 35 ticks are short, but each follower has only two of them. Those of 50 and 300 ticks
    recur, but are long, and no majority suspects the leader.
    """
    weather = Weather(size)
    for minority in times * ([[2], [3]] if size == 3 else [[2, 3], [4, 5]]):
        weather.cut(minority, set(weather.cluster.nodes) - set(minority), ticks)
        weather.run(ticks + SECOND)
    assert weather.elections == 0
    assert weather.failover_ticks() <= FAILOVER_TICKS


@pytest.mark.parametrize("ticks", [25, 60, 100, 140])
@pytest.mark.parametrize("cut_off", [[1], [1, 2, 3]])
def test_an_outage_of_the_leader_or_of_all_teaches_no_timeout(ticks, cut_off) -> None:
    """The nodes `cut_off` lose all their links once, for `ticks`. A leader is soon back, and failover stays quick.

    Even if the interruption deposes the leader and so counts as two, it stays below the three that raise the timeout.
    """
    weather = Weather()
    weather.cut(cut_off, [1, 2, 3], ticks)
    weather.run(ticks + FAILOVER_TICKS)
    assert weather.cluster.leader() is not None
    weather.run(2 * SECOND)
    assert weather.failover_ticks() <= FAILOVER_TICKS


def test_interruptions_count_for_as_long_as_they_recur() -> None:
    """The third short interruption raises node 2's timeout, so a pause of the leader for 30 ticks causes no election.

    A minute later the interruptions are forgotten, and failover is quick again.
    """
    weather = Weather()
    timeouts = []
    for _ in range(3):
        # This outlasts the timeout by more than a heartbeat interval, and node 3 still hears the leader. So the
        # interruption does not nearly cause an election.
        weather.cut([1], [2], 25)
        weather.run(SECOND)
        timeouts.append(weather.cluster[2].raft.learned_timeout.ticks)
    assert timeouts[:2] == [SHORTEST, SHORTEST]
    assert timeouts[2] >= MARGIN * 25
    # Node 3 suspects the paused leader, but cannot win without node 2.
    weather.stalled_until[1] = weather.now + 30
    weather.run(61 * SECOND)
    assert weather.elections == 0
    assert weather.failover_ticks() <= FAILOVER_TICKS


def test_an_interruption_that_barely_outlasts_the_timeout_counts_at_once() -> None:
    """A cut of 20 ticks causes a silence of 19, which ends less than a heartbeat interval after the timeout of 15.

    The first such cut raises node 2's timeout. So neither the last cut, which both followers share, nor a pause of the
    leader for 30 ticks causes an election. A minute later the silences are forgotten, and failover is quick again.
    """
    weather = Weather()
    for cut_off in ([2], [2], [2], [2, 3]):
        weather.cut([1], cut_off, 20)
        weather.run(SECOND)
        assert weather.cluster[2].raft.learned_timeout.ticks >= MARGIN * 19
    weather.stalled_until[1] = weather.now + 30
    weather.run(61 * SECOND)
    assert weather.elections == 0
    assert weather.failover_ticks() <= FAILOVER_TICKS


def test_a_leader_that_returns_during_the_pre_vote_gets_more_time() -> None:
    """A majority suspects the leader just before it is heard again, so its silence of 2 * `SHORTEST` counts in full."""
    cluster, follower = led(2 * FIRST_PERIOD)
    for _ in range(SHORTEST):
        follower.raft.tick()
    follower.raft.step(3, PreVote(2, follower.raft.log.last, 1))
    hear_after(follower, SHORTEST)
    # The timeout is twice the sum of the silence and its excess over `SHORTEST`.
    assert silence_until_doubt(cluster, follower) == 6 * SHORTEST


@pytest.mark.parametrize("ticks", [28, 60])
def test_leaders_that_keep_pausing_are_soon_left_in_office(ticks) -> None:
    """Whoever leads freezes for `ticks` every 2 s.

    The timeouts grow, so that only the first few of 25 pauses depose it.
    """
    weather = Weather()
    for _ in range(25):
        weather.stalled_until[weather.cluster.leader().id] = weather.now + ticks
        weather.run(2 * SECOND)
    # It takes about four elections until enough nodes have learned the pause. The other two are a margin.
    assert weather.elections <= 6


@pytest.mark.parametrize("kind", [PreVote, Vote])
@pytest.mark.parametrize("is_copy", [False, True])
def test_a_follower_answers_its_own_leader_that_has_stepped_down(kind, is_copy) -> None:
    """A leader that asks for a vote has stepped down, so its follower forgets it and grants the request.

    A request from a copy of the leader's data directory does not prove that, and is ignored.
    """
    cluster = recorded()
    raft = cluster[2].raft
    directory = cluster[1].directory
    raft.step(1, kind(raft.term + 1, raft.log.last, raft.term), directory.renewed(77) if is_copy else directory)
    cluster.work()
    is_granted = any(getattr(each.message, "granted", False) for each in cluster.wire)
    assert is_granted == (not is_copy)
    assert raft.leader == (1 if is_copy else 0)


def test_the_delayed_pre_vote_that_elected_the_leader_does_not_depose_it() -> None:
    """The leader's request is for the current term, so it does not show that the leader has stepped down."""
    _, follower = led(0)
    follower.raft.step(1, PreVote(follower.raft.term, 0, 0))
    assert follower.raft.leader == 1


def test_a_sole_voter_keeps_its_own_election_when_its_former_leader_asks_for_a_vote() -> None:
    """Node 2 has become the only voter, and still follows node 1, which now asks for its vote in the next term.

    The request shows that node 1 has stepped down, so node 2 campaigns at once. It must then drop the request, whose
    term is no longer newer than its own, instead of becoming a follower in that term.
    """
    cluster = recorded(size=2, config=replace(FAST, campaign_jitter_ticks=0))
    raft = cluster[2].raft
    raft.conf = replace(raft.conf, voters=(2,), learners=(1,))
    # Node 2 now runs on a copy of its directory. A copy campaigns 1,000 terms ahead, to avoid the terms of its
    # original.
    raft.adopt_directory(raft.directory.renewed(77))
    raft.step(1, Vote(raft.term + 1, raft.log.last, raft.term), cluster[1].directory)
    # The node leads only once its own vote is on disk, and the test completes no write.
    assert raft.role is Role.CANDIDATE


@pytest.mark.parametrize(("seconds_in_office", "stays"), [(5, True), (61, False)])
def test_a_new_leader_bears_the_silences_that_it_has_seen_as_a_follower(seconds_in_office, stays) -> None:
    """For its first minute, a leader waits for a quorum as long as its learned timeout, instead of the configured 40.

    Node 2 has seen silences of up to 39 ticks, so it has learned 2 * (39 + 24) = 126 ticks. It becomes leader and is
    cut off. After 60 ticks it still leads only if it is new, and after 160 ticks it has stepped down in either case.
    """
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
