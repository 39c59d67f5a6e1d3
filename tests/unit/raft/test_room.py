"""Who gets entries and who leads when disks are full. Writes must go on while a majority has room.

Each node reports its `Space`. LOW has room for writes but not for sending a snapshot, SHORT has room only for writes
that free space, and EXHAUSTED has none for its *backlog*, the entries that it has missed. A full node may also report
in MiB how large a backlog or snapshot it can still store (by default, `SMALL_BACKLOG_BYTES` of backlog), and below
which size of the data (`data_mib`) it would have room again. `room.snapshot_bytes` is the size of a node's data.

While a majority has room, the leader *leaves out* the full followers, and sends them no entries. Otherwise the nodes
are *lacking*: the server refuses writes that need space and raises the NOSPACE alarm (`has_alarm`), and full followers
get entries again, so that deletes reach them. If the majority with room only misses a voter that was recently heard,
the nodes are *waiting* instead, for up to `ABSENCE_FACTOR` election timeouts. Raft itself refuses no write, so a
command's text, such as "delete", is only a label.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. `recorded()` is such a
cluster of three, led by node 1. It has committed the command "first", and has the data directory (*store*) of each
voter on record. The `data` of a node lists the commands that it has applied.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.raft.errors import InvalidConfChange, InvalidTransferee
from raftkv.raft.log import entry_bytes
from raftkv.raft.messages import TimeoutNow
from raftkv.raft.room import ABSENCE_FACTOR, SMALL_BACKLOG_BYTES, Capacity, Space
from raftkv.raft.types import ConfChange, ConfChangeKind, Role
from tests.unit.raft.harness import FAST, Cluster, recorded

MIB = 1 << 20
ELECTION = FAST.election_ticks


@pytest.fixture(params=[False, True], ids=["rounds", "quiet"])
def three_nodes(request):
    """Return three nodes that node 1 leads. Each test runs with and without quiet heartbeats, which get no reply."""
    return recorded(config=replace(FAST, quiet_heartbeats=request.param))


def fill(cluster, node, space=Space.SHORT, **capacity):
    """Let a node report its free space, and what it can still store."""
    cluster[node].raft.room.set_own(space, Capacity(**capacity))
    cluster.settle()


def write(cluster, data):
    """Commit a command if possible, and return the nodes that have applied it two ticks later."""
    cluster.propose(data)
    cluster.tick(2)
    return {node.id for node in cluster if data.encode() in node.data}


def lacking(cluster):
    return {node.id for node in cluster if node.up and node.raft.room.is_lacking}


def waiting(cluster):
    return {node.id for node in cluster if node.up and node.raft.room.is_waiting}


@pytest.mark.parametrize("compacts", [False, True])
def test_a_short_follower_is_left_out_until_it_has_room(three_nodes, compacts):
    fill(three_nodes, 3)
    assert three_nodes[3].raft.room.is_left_out
    last = three_nodes[3].raft.log.last
    assert write(three_nodes, "a") == {1, 2}
    if compacts:
        three_nodes[1].compact()
    # Neither a restart nor the passing of time brings the follower any entry.
    three_nodes[3].restart()
    fill(three_nodes, 3)
    three_nodes.tick(5 * ELECTION)
    assert three_nodes[3].raft.log.last == last
    assert three_nodes[3].raft.room.is_left_out is True
    assert lacking(three_nodes) == set()
    assert three_nodes[1].raft.progress[3].match <= last
    with pytest.raises(InvalidTransferee, match="disk is full"):
        three_nodes[1].raft.transfer_leadership(3)
    fill(three_nodes, 3, Space.LOW)
    assert write(three_nodes, "b") == {1, 2, 3}
    assert three_nodes[3].data == three_nodes[1].data


def test_it_still_votes_and_a_new_leader_sends_it_no_backlog():
    """The full node 5 votes, and gets entries while a quorum needs it. Afterwards, two leaders in turn leave it out."""
    cluster = recorded(5)
    fill(cluster, 5)
    write(cluster, "a")
    cluster[1].crash()
    cluster.cut([2, 3, 5], [4])
    # Nodes 2, 3 and 5 are the only connected majority.
    cluster.wait_leader(among=(2, 3), ticks=200)
    assert 5 in write(cluster, "b")
    cluster.heal()
    cluster.tick(3 * ELECTION)
    assert write(cluster, "c") == {2, 3, 4}
    cluster.elect(4)
    assert write(cluster, "d") == {2, 3, 4}
    assert b"c" not in cluster[5].data


def test_a_new_leader_waits_for_a_voter_that_answers_after_the_short_one(three_nodes):
    """The new leader hears only the full node 3.

    It waits an election timeout for node 1 before it sends 3 the backlog.
    """
    fill(three_nodes, 3, Space.EXHAUSTED)
    write(three_nodes, "a")
    three_nodes.drop = lambda envelope: envelope.sender == 1 and three_nodes[2].role is Role.LEADER
    three_nodes.elect(2)
    three_nodes.tick(2)
    assert lacking(three_nodes) == set()
    assert b"a" not in three_nodes[3].data
    three_nodes.tick(ELECTION)
    assert waiting(three_nodes) >= {2, 3}
    assert b"a" in three_nodes[3].data


def test_no_change_of_members_makes_the_quorum_depend_on_it(three_nodes):
    """While the full node 3 is left out, node 2 cannot be removed, but node 3 can."""
    fill(three_nodes, 3)
    write(three_nodes, "a")
    with pytest.raises(InvalidConfChange, match=r"no majority would answer: \[3\]"):
        three_nodes[1].raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, 2),)))
    three_nodes[1].raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, 3),)))
    assert write(three_nodes, "b") == {1, 2}


@pytest.mark.parametrize("space", [Space.SHORT, Space.EXHAUSTED])
@pytest.mark.parametrize("trouble", ["down", "stalled"])
def test_it_gets_entries_when_a_commit_needs_it(three_nodes, space, trouble):
    """When node 2 is down or its disk has stalled, the full node 3 gets its backlog, so that entries still commit.

    The nodes first wait for node 2, are lacking once it has been away for long, and recover when it returns.
    """
    fill(three_nodes, 3, space)
    write(three_nodes, "a")
    three_nodes[2].up = trouble != "down"
    three_nodes[2].slow_disk = True
    three_nodes.propose("delete")
    three_nodes.tick(3 * ELECTION)
    assert three_nodes[3].data[-2:] == [b"a", b"delete"]
    assert waiting(three_nodes) >= {1, 3}
    assert lacking(three_nodes) == set()
    three_nodes.tick(ABSENCE_FACTOR * ELECTION)
    assert lacking(three_nodes) >= {1, 3}
    three_nodes[2].up = True
    three_nodes[2].slow_disk = False
    three_nodes.tick(3)
    assert lacking(three_nodes) == set()
    assert write(three_nodes, "b") == {1, 2}


@pytest.mark.parametrize("down", [1, 2], ids=["leader", "follower"])
def test_a_backlog_that_would_stop_it_waits_even_if_a_commit_needs_it(three_nodes, down):
    """The exhausted node 3 has missed more than `SMALL_BACKLOG_BYTES`. It gets nothing until it is merely short."""
    fill(three_nodes, 3, Space.EXHAUSTED)
    last = three_nodes[3].raft.log.last
    for _ in range(9):
        write(three_nodes, "a" * (SMALL_BACKLOG_BYTES // 8))
    three_nodes[down].crash()
    three_nodes.tick(6 * ELECTION)
    assert three_nodes.leader().id == 3 - down
    assert three_nodes[3].raft.log.last == last
    fill(three_nodes, 3, Space.SHORT)
    assert 3 in write(three_nodes, "delete")


@pytest.mark.parametrize(("space", "takers"), [(Space.SHORT, {1, 2, 3}), (Space.EXHAUSTED, {1, 2})])
def test_without_a_majority_deletes_reach_all_whose_backlog_may_fit(three_nodes, space, takers):
    """Both followers are full. Node 2 has no backlog and gets the delete, but node 3 only if it is merely short."""
    fill(three_nodes, 3, space)
    write(three_nodes, "a")
    fill(three_nodes, 2, Space.EXHAUSTED)
    assert write(three_nodes, "delete") == takers
    assert lacking(three_nodes) == takers
    fill(three_nodes, 2, Space.AMPLE)
    assert lacking(three_nodes) == set()


def test_nobody_is_left_out_before_the_alarm_has_ended(three_nodes):
    three_nodes[1].raft.room.has_alarm = True
    fill(three_nodes, 3)
    assert write(three_nodes, "disarm") == {1, 2, 3}
    assert three_nodes[3].raft.room.is_enough
    three_nodes[1].raft.room.has_alarm = False
    three_nodes.tick()
    assert write(three_nodes, "a") == {1, 2}


def test_a_short_leader_transfers_to_a_voter_with_room(three_nodes):
    fill(three_nodes, 2, Space.LOW)
    fill(three_nodes, 1)
    assert three_nodes.leader().id == 3
    assert lacking(three_nodes) == set()
    assert write(three_nodes, "a") == {2, 3}


def test_a_short_node_that_wins_an_election_stops_no_writes(three_nodes):
    """The full node 3 is elected in term 2, and hands over at once. No node is lacking at any moment."""
    # The alarm keeps node 3 from being left out, so that it can be elected.
    three_nodes[1].raft.room.has_alarm = True
    fill(three_nodes, 3)
    three_nodes[1].raft.transfer_leadership(3)
    seen = set()
    three_nodes.watch = lambda node, ready: seen.update(lacking(three_nodes))
    three_nodes.tick(3)
    assert three_nodes[3].raft.term == 3
    assert three_nodes.leader().id != 3
    assert seen == set()


def test_a_short_leader_that_cannot_transfer_stops_writes_and_tries_again(three_nodes):
    three_nodes.drop = lambda envelope: isinstance(envelope.message, TimeoutNow)
    fill(three_nodes, 1)
    three_nodes.tick(2 * ELECTION)
    assert waiting(three_nodes) == {1, 2, 3}
    assert write(three_nodes, "delete") == {1, 2, 3}
    three_nodes.heal()
    three_nodes.tick(5 * ELECTION)
    assert three_nodes.leader().id != 1
    assert lacking(three_nodes) == set()


@pytest.mark.parametrize("size", [1, 3])
def test_with_all_disks_short_the_leader_stays(size):
    cluster = recorded(size)
    for node in range(size, 0, -1):
        fill(cluster, node)
    everybody = set(cluster.nodes)
    assert lacking(cluster) == everybody
    cluster.tick(10 * ELECTION)
    assert cluster.leader().id == 1
    assert cluster[1].raft.term == 1
    assert write(cluster, "delete") == everybody


def test_a_short_learner_stops_no_writes():
    cluster = Cluster(2, learners=[2])
    cluster.elect(1)
    fill(cluster, 2)
    assert write(cluster, "a") == {1}
    assert lacking(cluster) == set()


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
    assert lacking(cluster) == set()
    assert b"a" not in cluster[4].data


@pytest.mark.parametrize(("space", "leader"), [(Space.AMPLE, 2), (Space.LOW, 1)])
def test_a_snapshot_is_left_to_a_voter_with_room_for_it(three_nodes, space, leader):
    """A leader that has no room to send a snapshot hands over to node 2, but only if that node has ample space."""
    fill(three_nodes, 2, space)
    fill(three_nodes, 3, Space.LOW)
    three_nodes[1].raft.room.cannot_send_snapshot()
    three_nodes.tick()
    assert three_nodes.leader().id == leader


def test_nobody_waits_for_a_voter_that_has_long_been_away(three_nodes):
    three_nodes[2].crash()
    three_nodes.tick((ABSENCE_FACTOR + 1) * ELECTION)
    fill(three_nodes, 3)
    assert lacking(three_nodes) == {1, 3}


@pytest.mark.parametrize("down", [1, 2], ids=["leader", "follower"])
@pytest.mark.parametrize(
    ("compacts", "backlog_mib", "snapshot_mib"), [(False, 11, 5), (False, 9, 6), (True, 11, 6)], ids=str
)
def test_a_needed_follower_gets_what_it_reports_room_for(three_nodes, down, compacts, backlog_mib, snapshot_mib):
    """Node 3 has missed a little over 10 MiB when the node `down` fails. A snapshot would take 5 MiB.

    At first it has room for neither, or its backlog is compacted. Once it reports `backlog_mib` and `snapshot_mib`, it
    gets the backlog if it has 11 MiB for that and the entries still exist, or a snapshot if it has 6 MiB for one.
    """
    fill(three_nodes, 3, Space.EXHAUSTED, backlog_mib=11 if compacts else 9, snapshot_mib=5)
    last = three_nodes[3].raft.log.last
    for _ in range(10):
        write(three_nodes, "a" * MIB)
    three_nodes[3 - down].raft.room.snapshot_bytes = 5 * MIB
    if compacts:
        three_nodes[3 - down].compact()
    three_nodes[down].crash()
    three_nodes.tick(6 * ELECTION)
    assert three_nodes[3].raft.log.last == last
    fill(three_nodes, 3, Space.EXHAUSTED, backlog_mib=backlog_mib, snapshot_mib=snapshot_mib)
    three_nodes.tick(ELECTION)
    assert 3 in write(three_nodes, "delete")
    # Only a snapshot moves the start of the log.
    assert (three_nodes[3].raft.log.first > last) == (snapshot_mib == 6)


@pytest.mark.parametrize(("backlog_mib", "snapshot_mib", "fits"), [(1, 50, True), (3, 10, True), (1, 10, False)])
def test_it_is_brought_up_to_date_once_that_would_free_its_disk(three_nodes, backlog_mib, snapshot_mib, fits):
    """The data shrinks from 40 to 20 MiB, below the 30 at which node 3 would have room again.

    Node 3 then gets the delete, if the snapshot of 20 MiB or the backlog of 2 MiB fits. It counts as left out until it
    reports that it has room.
    """
    three_nodes[1].raft.room.snapshot_bytes = 40 * MIB
    fill(three_nodes, 3, backlog_mib=backlog_mib, snapshot_mib=snapshot_mib, data_mib=30)
    write(three_nodes, "a" * 2 * MIB)
    assert write(three_nodes, "delete") == {1, 2}
    three_nodes[1].raft.room.snapshot_bytes = 20 * MIB
    for _ in range(ELECTION):
        three_nodes.tick()
        assert three_nodes[3].raft.room.is_left_out
    assert (b"delete" in three_nodes[3].data) == fits
    assert write(three_nodes, "b") == {1, 2}


def test_nobody_is_told_to_wait_during_an_alarm(three_nodes):
    """The alarm refuses writes, so the verdict stays "lacking" although the crashed node may soon return."""
    fill(three_nodes, 3)
    three_nodes[2].raft.room.has_alarm = True
    write(three_nodes, "alarm")
    three_nodes[1].crash()
    three_nodes.tick(6 * ELECTION)
    assert lacking(three_nodes) == {2, 3}


@pytest.mark.parametrize("is_needed", [True, False], ids=["needed", "relieved"])
def test_a_backlog_is_measured_again_if_the_disk_fills_up_meanwhile(three_nodes, is_needed):
    """The leader decides to send a backlog of 10 MiB, but the appends are lost. Then node 3 has room for only 1 MiB.

    The leader must not go by its earlier decision, whether a commit needed the node or deletes were to relieve it.
    """
    fill(three_nodes, 3, Space.EXHAUSTED)
    last = three_nodes[3].raft.log.last
    for _ in range(10):
        write(three_nodes, "a" * MIB)
    three_nodes.drop = lambda envelope: envelope.to == 3 and bool(getattr(envelope.message, "entries", ()))
    three_nodes[2].up = not is_needed
    fill(three_nodes, 3, Space.EXHAUSTED if is_needed else Space.SHORT, backlog_mib=20, data_mib=30)
    three_nodes.tick(3 * ELECTION)
    assert not three_nodes[1].raft.room.left_out
    fill(three_nodes, 3, Space.EXHAUSTED, backlog_mib=1)
    three_nodes.tick(2)
    three_nodes.heal()
    three_nodes.tick(3 * ELECTION)
    assert three_nodes[3].raft.log.last == last


@pytest.mark.parametrize(("excess", "fits"), [(0, True), (1, False)])
def test_a_backlog_may_use_the_reported_capacity_to_the_byte(three_nodes, excess, fits):
    """Two missed entries take exactly 1 MiB and `excess` bytes.

    When node 3 is needed, it gets them only if they fit.
    """
    fill(three_nodes, 3, Space.EXHAUSTED, backlog_mib=1)
    write(three_nodes, "a")
    log = three_nodes[1].raft.log
    [first] = log.slice(log.last, log.last + 1, MIB)
    overhead = entry_bytes(first) - len("a")
    write(three_nodes, "b" * (MIB - entry_bytes(first) - overhead + excess))
    three_nodes[2].crash()
    three_nodes.tick(3 * ELECTION)
    assert (b"a" in three_nodes[3].data) == fits
