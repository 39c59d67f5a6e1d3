"""Who gets entries and who leads, when disks are full."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.raft.errors import InvalidConfChange, InvalidTransferee
from raftkv.raft.log import entry_bytes
from raftkv.raft.messages import Heartbeat, HeartbeatReply, TimeoutNow
from raftkv.raft.room import ABSENCE_FACTOR, SMALL_BACKLOG_BYTES, Capacity, Space
from raftkv.raft.types import ConfChange, ConfChangeKind, Role
from tests.unit.raft.harness import FAST, Cluster, recorded

MIB = 1 << 20
ELECTION = FAST.election_ticks


@pytest.fixture(params=[False, True], ids=["rounds", "quiet"])
def cluster(request):
    return recorded(config=replace(FAST, quiet_heartbeats=request.param))


def fill(cluster, node, space=Space.SHORT, **capacity):
    cluster[node].raft.room.set_own(space, Capacity(**capacity))
    cluster.settle()


def write(cluster, data):
    """Return the nodes that apply it."""
    cluster.propose(data)
    cluster.tick(2)
    return {node.id for node in cluster if data.encode() in node.data}


def lacking(cluster):
    return {node.id for node in cluster if node.up and node.raft.room.is_lacking}


def waiting(cluster):
    return {node.id for node in cluster if node.up and node.raft.room.is_waiting}


def make_old(cluster, old):
    """The node's messages lose the fields that 0.5.0 does not know, in both directions."""

    def strip(envelope):
        message = envelope.message
        if old in (envelope.sender, envelope.to) and isinstance(message, HeartbeatReply):
            envelope.message = HeartbeatReply(message.term, message.token, message.wants_commit_notice)
        elif old in (envelope.sender, envelope.to) and isinstance(message, Heartbeat):
            envelope.message = Heartbeat(message.term, message.commit, message.token)
        return False

    cluster.drop = strip


@pytest.mark.parametrize("compacts", [False, True])
def test_a_short_follower_is_left_out_until_it_has_room(cluster, compacts):
    fill(cluster, 3)
    assert cluster[3].raft.room.is_left_out
    last = cluster[3].raft.log.last
    assert write(cluster, "a") == {1, 2}
    if compacts:
        cluster[1].compact()
    cluster[3].restart()
    fill(cluster, 3)
    cluster.tick(5 * ELECTION)
    assert (cluster[3].raft.log.last, cluster[3].raft.room.is_left_out, lacking(cluster)) == (last, True, set())
    assert cluster[1].raft.progress[3].match <= last
    with pytest.raises(InvalidTransferee, match="disk is full"):
        cluster[1].raft.transfer_leadership(3)
    fill(cluster, 3, Space.LOW)
    assert write(cluster, "b") == {1, 2, 3}
    assert cluster[3].data == cluster[1].data


def test_it_still_votes_and_a_new_leader_sends_it_no_backlog():
    cluster = recorded(5)
    fill(cluster, 5)
    write(cluster, "a")
    cluster[1].crash()
    cluster.cut([2, 3, 5], [4])
    cluster.wait_leader(among=(2, 3), ticks=200)  # the three are needed for that
    assert 5 in write(cluster, "b")
    cluster.heal()
    cluster.tick(3 * ELECTION)
    assert write(cluster, "c") == {2, 3, 4}
    cluster.elect(4)
    assert write(cluster, "d") == {2, 3, 4}
    assert b"c" not in cluster[5].data


def test_a_new_leader_waits_for_a_voter_that_answers_after_the_short_one(cluster):
    fill(cluster, 3, Space.EXHAUSTED)
    write(cluster, "a")
    cluster.drop = lambda envelope: envelope.sender == 1 and cluster[2].role is Role.LEADER
    cluster.elect(2)
    cluster.tick(2)
    assert (lacking(cluster), b"a" in cluster[3].data) == (set(), False)
    cluster.tick(ELECTION)
    assert (waiting(cluster) >= {2, 3}, b"a" in cluster[3].data) == (True, True)


def test_no_change_of_members_makes_the_quorum_depend_on_it(cluster):
    fill(cluster, 3)
    write(cluster, "a")
    with pytest.raises(InvalidConfChange, match=r"no majority would answer: \[3\]"):
        cluster[1].raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, 2),)))
    cluster[1].raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, 3),)))
    assert write(cluster, "b") == {1, 2}


@pytest.mark.parametrize("space", [Space.SHORT, Space.EXHAUSTED])
@pytest.mark.parametrize("trouble", ["down", "stalled"])
def test_it_gets_entries_when_a_commit_needs_it(cluster, space, trouble):
    fill(cluster, 3, space)
    write(cluster, "a")
    cluster[2].up, cluster[2].slow_disk = trouble != "down", True
    cluster.propose("delete")
    cluster.tick(3 * ELECTION)
    assert cluster[3].data[-2:] == [b"a", b"delete"]
    assert (waiting(cluster) >= {1, 3}, lacking(cluster)) == (True, set())
    cluster.tick(ABSENCE_FACTOR * ELECTION)
    assert lacking(cluster) >= {1, 3}
    cluster[2].up, cluster[2].slow_disk = True, False
    cluster.tick(3)
    assert (lacking(cluster), write(cluster, "b")) == (set(), {1, 2})


@pytest.mark.parametrize("down", [1, 2], ids=["leader", "follower"])
def test_a_backlog_that_would_stop_it_waits_even_if_a_commit_needs_it(cluster, down):
    fill(cluster, 3, Space.EXHAUSTED)
    last = cluster[3].raft.log.last
    for _ in range(9):
        write(cluster, "a" * (SMALL_BACKLOG_BYTES // 8))
    cluster[down].crash()
    cluster.tick(6 * ELECTION)
    assert (cluster.leader().id, cluster[3].raft.log.last) == (3 - down, last)
    fill(cluster, 3, Space.SHORT)
    assert 3 in write(cluster, "delete")


@pytest.mark.parametrize(("space", "takers"), [(Space.SHORT, {1, 2, 3}), (Space.EXHAUSTED, {1, 2})])
def test_without_a_majority_deletes_reach_all_whose_backlog_may_fit(cluster, space, takers):
    fill(cluster, 3, space)
    write(cluster, "a")
    fill(cluster, 2, Space.EXHAUSTED)
    assert write(cluster, "delete") == takers
    assert lacking(cluster) == takers
    fill(cluster, 2, Space.AMPLE)
    assert lacking(cluster) == set()


def test_nobody_is_left_out_before_the_alarm_has_ended(cluster):
    cluster[1].raft.room.has_alarm = True
    fill(cluster, 3)
    assert write(cluster, "disarm") == {1, 2, 3}
    assert cluster[3].raft.room.is_enough
    cluster[1].raft.room.has_alarm = False
    cluster.tick()
    assert write(cluster, "a") == {1, 2}


def test_a_short_leader_transfers_to_a_voter_with_room(cluster):
    fill(cluster, 2, Space.LOW)
    fill(cluster, 1)
    assert (cluster.leader().id, lacking(cluster), write(cluster, "a")) == (3, set(), {2, 3})


def test_a_short_node_that_wins_an_election_stops_no_writes(cluster):
    cluster[1].raft.room.has_alarm = True  # keeps its log complete
    fill(cluster, 3)
    cluster[1].raft.transfer_leadership(3)
    seen = set()
    cluster.watch = lambda node, ready: seen.update(lacking(cluster))
    cluster.tick(3)
    assert (cluster[3].raft.term, cluster.leader().id != 3, seen) == (3, True, set())


def test_a_short_leader_that_cannot_transfer_stops_writes_and_tries_again(cluster):
    cluster.drop = lambda envelope: isinstance(envelope.message, TimeoutNow)
    fill(cluster, 1)
    cluster.tick(2 * ELECTION)
    assert (waiting(cluster), write(cluster, "delete")) == ({1, 2, 3}, {1, 2, 3})
    cluster.heal()
    cluster.tick(5 * ELECTION)
    assert (cluster.leader().id != 1, lacking(cluster)) == (True, set())


@pytest.mark.parametrize("size", [1, 3])
def test_with_all_disks_short_the_leader_stays(size):
    cluster = recorded(size)
    for node in range(size, 0, -1):
        fill(cluster, node)
    everybody = set(cluster.nodes)
    assert lacking(cluster) == everybody
    cluster.tick(10 * ELECTION)
    assert (cluster.leader().id, cluster[1].raft.term, write(cluster, "delete")) == (1, 1, everybody)


def test_a_short_learner_stops_no_writes():
    cluster = Cluster(2, learners=[2])
    cluster.elect(1)
    fill(cluster, 2)
    assert (write(cluster, "a"), lacking(cluster)) == ({1}, set())


@pytest.mark.parametrize("has_alarm", [False, True])
def test_a_short_learner_does_not_stand_in_for_slow_voters(has_alarm):
    cluster = Cluster(4, learners=[4])
    cluster.elect(1)
    fill(cluster, 4, Space.EXHAUSTED)
    write(cluster, "a")
    cluster[1].raft.room.has_alarm = has_alarm
    cluster[2].slow_disk = cluster[3].slow_disk = True
    cluster.propose("b")
    cluster.tick(3 * ELECTION)
    assert (lacking(cluster), b"a" in cluster[4].data) == (set(), False)


@pytest.mark.parametrize(("space", "leader"), [(Space.AMPLE, 2), (Space.LOW, 1)])
def test_a_snapshot_is_left_to_a_voter_with_room_for_it(cluster, space, leader):
    fill(cluster, 2, space)
    fill(cluster, 3, Space.LOW)
    cluster[1].raft.room.cannot_send_snapshot()
    cluster.tick()
    assert cluster.leader().id == leader


def test_under_an_older_leader_a_short_follower_stops_writes_as_before(cluster):
    make_old(cluster, 1)
    fill(cluster, 3)
    assert (write(cluster, "a"), lacking(cluster)) == ({1, 2, 3}, set())
    cluster.tick(ELECTION)
    assert (lacking(cluster), cluster[3].raft.room.is_enough) == ({3}, False)


def test_an_older_follower_counts_as_having_room(cluster):
    make_old(cluster, 2)
    fill(cluster, 3)
    assert (write(cluster, "a"), lacking(cluster)) == ({1, 2}, set())


def test_nobody_waits_for_a_voter_that_has_long_been_away(cluster):
    cluster[2].crash()
    cluster.tick((ABSENCE_FACTOR + 1) * ELECTION)
    fill(cluster, 3)
    assert lacking(cluster) == {1, 3}


def test_the_wait_ends_if_an_older_node_goes_on_writing(cluster):
    fill(cluster, 3)
    cluster[2].crash()
    cluster.tick(3 * ELECTION)
    for _ in range(8):
        assert waiting(cluster) == {1, 3}
        write(cluster, "a" * (SMALL_BACKLOG_BYTES // 8))
    assert lacking(cluster) == {1, 3}


@pytest.mark.parametrize("down", [1, 2], ids=["leader", "follower"])
@pytest.mark.parametrize(
    ("compacts", "backlog_mib", "snapshot_mib"), [(False, 11, 5), (False, 9, 6), (True, 11, 6)], ids=str
)
def test_a_needed_follower_gets_what_it_reports_room_for(cluster, down, compacts, backlog_mib, snapshot_mib):
    fill(cluster, 3, Space.EXHAUSTED, backlog_mib=11 if compacts else 9, snapshot_mib=5)
    last = cluster[3].raft.log.last
    for _ in range(10):
        write(cluster, "a" * MIB)
    cluster[3 - down].raft.room.snapshot_bytes = 5 * MIB
    if compacts:
        cluster[3 - down].compact()
    cluster[down].crash()
    cluster.tick(6 * ELECTION)
    assert cluster[3].raft.log.last == last
    fill(cluster, 3, Space.EXHAUSTED, backlog_mib=backlog_mib, snapshot_mib=snapshot_mib)
    cluster.tick(ELECTION)
    assert 3 in write(cluster, "delete")
    assert (cluster[3].raft.log.first > last) == (snapshot_mib == 6)


@pytest.mark.parametrize(("backlog_mib", "snapshot_mib", "fits"), [(1, 50, True), (3, 10, True), (1, 10, False)])
def test_it_is_brought_up_to_date_once_that_would_free_its_disk(cluster, backlog_mib, snapshot_mib, fits):
    cluster[1].raft.room.snapshot_bytes = 40 * MIB
    fill(cluster, 3, backlog_mib=backlog_mib, snapshot_mib=snapshot_mib, data_mib=30)
    write(cluster, "a" * 2 * MIB)
    assert write(cluster, "delete") == {1, 2}
    cluster[1].raft.room.snapshot_bytes = 20 * MIB
    for _ in range(ELECTION):
        cluster.tick()
        assert cluster[3].raft.room.is_left_out
    assert (b"delete" in cluster[3].data) == fits
    assert write(cluster, "b") == {1, 2}


def test_nobody_is_told_to_wait_during_an_alarm(cluster):
    """0.6.0 takes that verdict for room, and would end its alarm."""
    fill(cluster, 3)
    cluster[2].raft.room.has_alarm = True
    write(cluster, "alarm")
    cluster[1].crash()
    cluster.tick(6 * ELECTION)
    assert lacking(cluster) == {2, 3}


@pytest.mark.parametrize("is_needed", [True, False], ids=["needed", "relieved"])
def test_a_backlog_is_measured_again_if_the_disk_fills_up_meanwhile(cluster, is_needed):
    fill(cluster, 3, Space.EXHAUSTED)
    last = cluster[3].raft.log.last
    for _ in range(10):
        write(cluster, "a" * MIB)
    cluster.drop = lambda envelope: envelope.to == 3 and bool(getattr(envelope.message, "entries", ()))
    cluster[2].up = not is_needed
    fill(cluster, 3, Space.EXHAUSTED if is_needed else Space.SHORT, backlog_mib=20, data_mib=30)
    cluster.tick(3 * ELECTION)
    assert not cluster[1].raft.room.left_out
    fill(cluster, 3, Space.EXHAUSTED, backlog_mib=1)
    cluster.tick(2)
    cluster.heal()
    cluster.tick(3 * ELECTION)
    assert cluster[3].raft.log.last == last


@pytest.mark.parametrize(("excess", "fits"), [(0, True), (1, False)])
def test_a_backlog_may_use_the_reported_capacity_to_the_byte(cluster, excess, fits):
    fill(cluster, 3, Space.EXHAUSTED, backlog_mib=1)
    write(cluster, "a")
    log = cluster[1].raft.log
    [first] = log.slice(log.last, log.last + 1, MIB)
    overhead = entry_bytes(first) - len("a")
    write(cluster, "b" * (MIB - entry_bytes(first) - overhead + excess))
    cluster[2].crash()
    cluster.tick(3 * ELECTION)
    assert (b"a" in cluster[3].data) == fits
