"""A voter is identified by the ID of its data directory. Votes and acknowledgements from another directory do not
count.

The membership keeps each voter's directory *on record*, with an index that the directory is known to have reached.
`lose_disk` restarts a node with an empty disk and a new directory. `put_back(copy)` restarts it with an earlier copy of
its disk. The node notices that and takes a new directory, unless the old directory is passed too, which stands for a
rollback of the whole volume. To detect that case, each node remembers a *promise* for each peer: the term and the
committed index that it has seen the peer's directory reach. A peer states its term and last index when it connects
(`greet`).

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. With the default
settings, `FAST`, a heartbeat is due on every tick, and the election timeout is 10 ticks. `recorded()` is such a cluster
of three, led by node 1. It has committed the command "first", and has the data directory of each voter on
record. The `data` of a node lists the commands that it has applied. `DirectoryIdentity(77)` is on nobody's record.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftkv.raft.core import Raft
from raftkv.raft.errors import ConfChangePending, InvalidConfChange, InvalidTransferee
from raftkv.raft.messages import Append, PreVoteReply, VoteReply
from raftkv.raft.types import (
    ConfChange,
    ConfChangeKind,
    ConfState,
    DirectoryIdentity,
    Entry,
    EntryKind,
    Role,
)
from tests.unit.raft.harness import FAST, Cluster, FakeDisk, SteppedRaft, recorded

JOIN = ConfChangeKind.JOIN


def directories(node: SteppedRaft) -> dict[int, int]:
    """Return the directory that `node` has on record for each voter."""
    return {record.node: record.directory for record in node.raft.conf.directories}


def readmit(cluster: Cluster, node: int) -> None:
    """Make a member a learner that is promoted with its present directory once it has caught up."""
    leader = cluster.leader()
    assert leader is not None
    leader.raft.propose_conf_change(ConfChange(((JOIN, node),)))
    cluster.tick(5)


def falls_short(cluster: Cluster, node: int, *, of: int) -> bool:
    """Return whether the directory of `node` lacks something that the node `of` has seen there."""
    raft = cluster[node].raft
    return cluster[of].raft.promise_of(node).is_broken_by(raft.directory, raft.term, raft.log.durable)


def forget_last_commit(node: SteppedRaft) -> None:
    """Restart a node as if it had crashed before it saved that its last conf change is committed."""
    index = max(entry.index for entry in node.disk.log if entry.kind is EntryKind.CONF_CHANGE)
    node.disk.hard_state = replace(node.disk.hard_state, commit=index - 1)
    node.restart()


class TestVotes:
    """Whose votes count in an election."""

    @pytest.fixture
    def degraded_cluster(self) -> Cluster:
        """Return a cluster in which nodes 1 and 2 have the write "x", and nodes 1 and 3 are down.

        `self.copy` is the disk of node 2 from before that write.
        """
        cluster = recorded()
        self.copy = cluster[2].copy_disk()
        cluster[3].crash()
        cluster.propose("x")
        cluster.tick()
        cluster[1].crash()
        return cluster

    def nobody_leads(self, cluster: Cluster) -> None:
        """Assert that nodes 2 and 3 elect nobody, and that all nodes get "x" once node 1 is back."""
        cluster[3].restart()
        cluster.tick(100)
        assert cluster.leader() is None
        cluster[1].restart()
        cluster.wait_leader()
        cluster.tick(5)
        assert all(node.data == [b"first", b"x"] for node in cluster)

    def test_an_emptied_disk_does_not_elect_a_node_that_lacks_the_lost_entries(self, degraded_cluster: Cluster) -> None:
        degraded_cluster[2].lose_disk()
        self.nobody_leads(degraded_cluster)

    def test_nor_does_an_older_copy(self, degraded_cluster: Cluster) -> None:
        """Node 2 runs on a copy that lacks "x", so its vote must not elect node 3, which lacks "x" too."""
        degraded_cluster[2].put_back(self.copy)
        self.nobody_leads(degraded_cluster)

    def test_the_disk_itself_elects(self, degraded_cluster: Cluster) -> None:
        """With its own disk, node 2 is elected by the same two nodes."""
        degraded_cluster[2].restart()
        degraded_cluster[3].restart()
        assert degraded_cluster.wait_leader().id == 2

    def test_a_refusal_from_another_store_does_not_end_a_campaign(self) -> None:
        cluster = recorded(3)
        node = cluster[2]
        cluster.isolate(2)
        cluster.tick(30)
        assert node.role is Role.PRE_CANDIDATE
        other = DirectoryIdentity(77)
        for peer in (1, 3):
            node.raft.step(peer, PreVoteReply(node.raft.term, False), other)
        assert node.role is Role.PRE_CANDIDATE
        for peer in (1, 3):
            node.raft.step(peer, PreVoteReply(node.raft.term, False), cluster[peer].directory)
        assert node.role is Role.FOLLOWER

    def test_a_vote_of_another_store_is_replaced_by_that_of_the_recorded_one(self) -> None:
        cluster = recorded(3)
        node = cluster[2]
        cluster.isolate(2)
        cluster.tick(30)
        node.raft.step(1, PreVoteReply(node.raft.term + 1, True), cluster[1].directory)
        cluster.work()
        assert node.role is Role.CANDIDATE
        node.raft.step(1, VoteReply(node.raft.term, True), DirectoryIdentity(77))
        assert node.role is Role.CANDIDATE
        node.raft.step(1, VoteReply(node.raft.term, True), cluster[1].directory)
        assert node.role is Role.LEADER


class TestAcknowledgements:
    """Whose acknowledgements count for a commit."""

    def test_a_leader_does_not_count_those_of_another_store(self) -> None:
        cluster = recorded()
        cluster[3].crash()
        cluster[2].lose_disk()
        cluster.tick(2)
        index = cluster.propose("x")
        assert cluster[2].disk.last_index() == index
        assert cluster[1].raft.commit < index
        cluster[3].restart()
        cluster.tick(3)
        assert cluster[1].raft.commit >= index

    def test_a_leader_that_hears_no_store_on_record_steps_down(self) -> None:
        cluster = recorded()
        cluster[3].crash()
        cluster[2].lose_disk()
        cluster.tick(30)
        assert cluster[1].role is not Role.LEADER

    def test_leadership_does_not_go_to_another_store(self) -> None:
        cluster = recorded()
        cluster[2].lose_disk()
        cluster.tick(2)
        with pytest.raises(InvalidTransferee, match="data directory is not registered"):
            cluster[1].raft.transfer_leadership(2)
        cluster[1].raft.transfer_leadership(3)
        cluster.settle()
        assert cluster[3].role is Role.LEADER


class TestComingBack:
    """How a member whose disk was lost gets its vote back."""

    def test_as_a_learner_that_is_promoted_with_its_new_store(self) -> None:
        cluster = recorded()
        cluster[2].lose_disk()
        cluster.tick(2)
        readmit(cluster, 2)
        assert all(directories(node)[2] == cluster[2].directory.id for node in cluster)
        cluster[3].crash()
        cluster.propose("x")
        assert cluster[1].data == [b"first", b"x"]

    def test_not_before_it_has_caught_up(self) -> None:
        cluster = recorded()
        cluster[2].lose_disk()
        cluster[2].slow_disk = True
        cluster[2].greet(1)
        cluster.tick(2)
        readmit(cluster, 2)
        assert cluster[1].raft.conf == cluster[3].raft.conf
        assert cluster[1].raft.conf.voters == (1, 3)
        assert cluster[1].raft.conf.joining == (2,)
        cluster[2].slow_disk = False
        cluster.tick(5)
        assert cluster[1].raft.conf.voters == (1, 2, 3)

    def test_not_while_its_store_is_unknown(self) -> None:
        cluster = recorded()
        with pytest.raises(InvalidConfChange, match=r"stores of \[4\] are not known"):
            cluster[1].raft.propose_conf_change(ConfChange(((ConfChangeKind.ADD_VOTER, 4),)))

    def test_a_voter_cannot_change_its_store_by_being_added_again(self) -> None:
        cluster = recorded()
        known = directories(cluster[1])
        cluster[2].lose_disk()
        cluster.tick(2)
        cluster[1].raft.propose_conf_change(ConfChange(((ConfChangeKind.ADD_VOTER, 2),)))
        cluster.tick(3)
        assert directories(cluster[1]) == known

    def test_a_node_that_was_away_uses_the_old_record_without_harm(self) -> None:
        """Node 3 has the old directory of the readmitted node 2 on record, but still votes for it, and so gets "x"."""
        cluster = recorded()
        old = directories(cluster[3])
        cluster[3].compact()
        cluster[2].lose_disk()
        cluster.tick(2)
        readmit(cluster, 2)
        # The restart takes node 3 back to its snapshot, and it applies nothing until it has voted.
        cluster[3].slow_apply = True
        cluster[3].restart()
        assert directories(cluster[3]) == old
        cluster.cut([1, 2], [3])
        cluster.propose("x")
        cluster[1].crash()
        cluster.heal()
        assert cluster.wait_leader().id == 2
        assert directories(cluster[3]) == old
        cluster[3].slow_apply = False
        cluster.tick(3)
        assert cluster[3].data == [b"first", b"x"]


class TestSetBack:
    """A disk was set back as a whole, so the node itself does not notice."""

    def test_the_leader_remembers_what_it_had_even_when_it_has_caught_up(self) -> None:
        """Node 1 keeps the promise of node 2's directory, although that node catches up and node 1 stops leading."""
        cluster = recorded()
        copy = cluster[2].copy_disk()
        index = cluster.propose("x")
        cluster[2].put_back(copy, cluster[2].directory)
        assert falls_short(cluster, 2, of=1)
        cluster[2].greet(1)
        cluster.elect(3)
        assert cluster[1].raft.promise_of(2).last >= index

    def test_what_is_not_committed_is_not_expected_but_no_longer_counts(self) -> None:
        """The loss of an uncommitted entry breaks no promise, but the leader forgets the
        acknowledgement of that entry.
        """
        cluster = recorded(5)
        copy = cluster[2].copy_disk()
        cluster.cut([1, 2], [3, 4, 5])
        index = cluster.propose("x")
        assert cluster[1].raft.progress[2].match == index
        cluster[2].put_back(copy, cluster[2].directory)
        assert not falls_short(cluster, 2, of=1)
        cluster[2].greet(1)
        assert cluster[1].raft.progress[2].match == 0

    def test_any_node_notices_when_the_record_was_renewed(self) -> None:
        """The leader updates the recorded indexes every five entries here, so a follower can detect
        the rollback too.
        """
        cluster = recorded(config=replace(FAST, store_record_interval_entries=5))
        before = cluster[1].raft.directory_records
        copy = cluster[2].copy_disk()
        for number in range(6):
            cluster.propose(f"{number}")
        cluster.tick(3)
        renewed = cluster[1].raft.directory_records
        assert {node: record.directory for node, record in renewed.items()} == directories(cluster[2])
        assert all(renewed[node].last >= before[node].last + 5 for node in before)
        cluster[1].crash()
        cluster[2].put_back(copy, cluster[2].directory)
        assert falls_short(cluster, 2, of=3)

    def test_the_renewed_record_leaves_out_another_store(self) -> None:
        cluster = recorded(config=replace(FAST, store_record_interval_entries=5))
        before = cluster[1].raft.directory_records[2]
        cluster[2].lose_disk()
        for number in range(6):
            cluster.propose(f"{number}")
        cluster.tick(3)
        assert cluster[1].raft.directory_records[2] == before
        assert cluster[1].raft.directory_records[3].last > before.last

    def test_also_by_an_earlier_term(self) -> None:
        """A directory that is back in an earlier term breaks its promise, even with a log as long as 99 entries."""
        cluster = recorded()
        copy = cluster[2].copy_disk()
        cluster.elect(3)
        cluster[2].put_back(copy, cluster[2].directory)
        assert cluster[3].raft.promise_of(2).is_broken_by(cluster[2].directory, cluster[2].raft.term, 99)

    def test_a_follower_remembers_the_term_of_its_leader(self) -> None:
        cluster = recorded()
        copy = cluster[3].copy_disk()
        cluster.elect(3)
        cluster[3].put_back(copy, cluster[3].directory)
        assert falls_short(cluster, 3, of=2)

    def test_no_leader_is_elected_without_an_entry_that_a_peer_reports_as_committed(self) -> None:
        cluster = recorded()
        copy = cluster[2].copy_disk()
        cluster[3].crash()
        index = cluster.propose("x")
        cluster[1].crash()
        cluster[2].put_back(copy, cluster[2].directory)
        cluster[3].restart()
        # `commit_floor` is the (term, index) of the newest entry that a connected peer has reported as committed.
        cluster[2].raft.commit_floor = (1, index)
        cluster.tick(100)
        assert cluster.leader() is None

    @pytest.mark.parametrize("further_writes", [0, 1, 5])
    @pytest.mark.parametrize("is_compacted", [False, True])
    def test_a_node_with_lost_writes_reports_them_and_acknowledges_nothing(self, further_writes, is_compacted) -> None:
        """Node 2's rollback goes unnoticed, so nodes 2 and 3 elect a leader that lacks the committed "x", "y" and "z".

        When node 1 meets that leader, it reports the conflict and keeps its writes.
        """
        cluster = recorded()
        copy = cluster[2].copy_disk()
        cluster[3].crash()
        for write in "xyz":
            cluster.propose(write)
        cluster.tick()
        if is_compacted:
            cluster[1].compact()
        cluster.isolate(1)
        cluster[2].put_back(copy, cluster[2].directory)
        cluster[3].restart()
        cluster.tick(100)
        leader = cluster.leader()
        for _ in range(further_writes):
            leader.raft.propose([b"other"])
        cluster.tick()
        cluster.heal()
        cluster.tick(10)
        assert "commit_conflict" in [event.kind for event in cluster[1].events]
        assert leader.raft.progress[1].match == 0
        assert cluster[1].data == [b"first", b"x", b"y", b"z"]

    @pytest.mark.parametrize("is_greeted", [True, False])
    def test_what_it_lacks_is_sent_once_and_not_again_and_again(self, is_greeted: bool) -> None:
        """A follower rejects appends after the 50 entries that it has acknowledged and lost.

        The leader must resend them.

        If it insisted on the acknowledgement, both would exchange messages for ever.
        """
        cluster = recorded()
        copy = cluster[2].copy_disk()
        for _ in range(50):
            cluster.propose("x" * 1000)
        cluster[2].put_back(copy, cluster[2].directory)
        appends: list[Append] = []
        cluster.delivered = lambda envelope, _: (
            appends.append(envelope.message)
            if isinstance(envelope.message, Append) and (envelope.sender, envelope.to) == (1, 2)
            else None
        )
        if is_greeted:
            cluster[2].greet(1)
        for _ in range(100):
            cluster.tick()
        assert cluster[2].data == cluster[1].data
        assert len(appends) < 30
        assert sum(len(entry.data) for append in appends for entry in append.entries) < 2 * 50 * 1000

    def test_a_leader_whose_store_has_lost_entries_steps_down(self) -> None:
        cluster = recorded()
        leader = cluster[1]
        # A node takes a new directory when a peer shows it that its disk was rolled back.
        leader.directory = leader.directory.renewed(cluster.new_directory().id)
        leader.raft.adopt_directory(leader.directory)
        assert leader.role is Role.FOLLOWER
        assert cluster.wait_leader().id != 1

    def test_a_store_that_installs_a_snapshot_has_lost_nothing(self) -> None:
        cluster = recorded(config=replace(FAST, cache_bytes_max=0))
        cluster.isolate(3)
        cluster.propose("x")
        cluster.tick()
        cluster[1].compact()
        cluster[3].slow_disk = True
        cluster.heal()
        cluster.tick(5)
        # The snapshot has replaced the log in memory, but is not on the disk yet.
        assert cluster[3].raft.log.stable == 0
        cluster[3].greet(1)
        assert not falls_short(cluster, 3, of=1)


class TestClonedElection:
    """Too few directories are on record for a majority, as many are copies. The voters may then elect unanimously."""

    def test_all_voters_together_continue_and_record_the_copies(self) -> None:
        cluster = recorded()
        for node in cluster:
            node.put_back(node.copy_disk())
        cluster.wait_leader()
        cluster.tick(5)
        assert directories(cluster[1]) == {node.id: node.directory.id for node in cluster}
        cluster[3].crash()
        cluster.wait_leader()
        cluster.propose("x")
        cluster.tick()
        assert cluster[1].data == cluster[2].data == [b"first", b"x"]

    @pytest.mark.parametrize("pre_vote", [True, False])
    def test_copies_elect_an_original_in_a_term_that_no_one_has_used(self, pre_vote: bool) -> None:
        """The originals of the copies may have elected another leader meanwhile, so the election
        skips at least 1,000 terms.
        """
        cluster = recorded(config=replace(FAST, pre_vote=pre_vote))
        term = cluster[3].raft.term
        for node in (cluster[1], cluster[2]):
            node.put_back(node.copy_disk())
        cluster[3].restart()
        cluster.elect(3)
        assert cluster[3].raft.term >= term + 1000

    def test_nothing_is_proposed_before_the_change_that_carries_the_context(self) -> None:
        """The leader's first change records the copies, and carries a command of the server."""
        cluster = recorded()
        for node in cluster:
            node.put_back(node.copy_disk())
            node.raft.start_context = lambda: b"jump"
        raft = cluster.wait_leader().raft
        assert not raft.accepts_proposals()
        with pytest.raises(ConfChangePending):
            raft.propose_conf_change(ConfChange(((ConfChangeKind.ADD_LEARNER, 9),)))
        first = raft.term_start_index + 1
        cluster.tick(5)
        assert ConfChange.decode(raft.log.slice(first, first + 1, bytes_max=1 << 20)[0].data).context == b"jump"
        assert raft.accepts_proposals()

    def test_a_store_that_it_replaced_has_no_vote_when_it_is_back(self) -> None:
        """A unanimous election records copies for nodes 2 and 3. Then the original disk of node 2 comes back.

        Nodes 4 and 5 have forgotten that the new record is committed. They must still not elect a leader with the
        original's vote, because all three lack "x".
        """
        cluster = recorded(5)
        for node in cluster:
            node.compact()
        old = cluster[2].copy_disk()
        directory = cluster[2].directory
        for node in cluster:
            node.put_back(node.copy_disk(), node.directory if node.id in (1, 4, 5) else None)
        cluster.tick(40, only=2)
        assert cluster[2].role is Role.LEADER
        cluster.tick(3)
        for node in (4, 5):
            forget_last_commit(cluster[node])
        cluster.cut([1, 2, 3], [4, 5])
        cluster.propose("x")
        cluster[1].crash()
        cluster[3].crash()
        cluster[2].put_back(old, directory)
        cluster.heal()
        cluster.tick(100)
        assert cluster.leader() is None
        cluster[1].restart()
        assert cluster.wait_leader().id == 1
        cluster.tick(3)
        assert cluster[4].data == [b"first", b"x"]

    def test_only_the_node_with_the_longest_log_campaigns(self) -> None:
        cluster = recorded(config=replace(FAST, pre_vote=False))
        cluster[3].crash()
        cluster.propose("x")
        for node in cluster:
            node.put_back(node.copy_disk())
        term = cluster[3].raft.term
        cluster.tick(50, only=3)
        assert cluster[3].raft.term == term
        assert cluster.wait_leader().id != 3

    def test_not_without_one(self) -> None:
        """Copies elect nobody while one voter is down."""
        cluster = recorded()
        for node in cluster:
            node.put_back(node.copy_disk())
        cluster[3].crash()
        cluster.tick(100)
        assert cluster.leader() is None

    def test_not_with_one_that_was_emptied(self) -> None:
        """Copies elect nobody if one voter has an empty disk instead of a copy."""
        cluster = recorded()
        for node in cluster:
            node.put_back(node.copy_disk())
        cluster[3].lose_disk()
        cluster.tick(100)
        assert cluster.leader() is None


class TestAdoption:
    """A cluster that an older version has formed has no directories on record, until its leader records them."""

    def test_once_all_members_have_named_their_store(self) -> None:
        cluster = Cluster(3, directories=True)
        cluster[3].crash()
        cluster.wait_leader()
        cluster.tick(30)
        assert not directories(cluster[1])
        cluster[3].restart()
        cluster.tick(5)
        assert directories(cluster[1]) == {node.id: node.directory.id for node in cluster}

    def test_a_candidate_respects_a_record_that_may_be_committed(self) -> None:
        """Node 3 has the first record in its log, but not as committed.

        It must not win with the emptied node 2's vote.
        """
        cluster = Cluster(3, directories=True)
        cluster.elect(1)
        cluster.tick(3)
        forget_last_commit(cluster[3])
        assert not cluster[3].raft.directory_records
        cluster[3].crash()
        cluster.propose("x")
        cluster[1].crash()
        cluster[2].lose_disk()
        cluster[3].restart()
        cluster.tick(100)
        assert cluster.leader() is None
        cluster[1].restart()
        cluster.wait_leader()
        cluster.tick(5)
        assert cluster[3].data == [b"x"]

    def test_an_empty_disk_does_not_read_the_log_with_another_beginning(self) -> None:
        """An emptied node starts with founders, which this cluster never had.

        It must still end with the leader's conf state.
        """
        cluster = recorded()
        cluster.conf = ConfState((1, 2, 3), founders=(1, 2))
        cluster[2].lose_disk()
        cluster[2].greet(1)
        cluster.tick(5)
        assert cluster[2].raft.conf == cluster[1].raft.conf
        assert cluster[2].data == [b"first"]


class TestExpects:
    """Which nodes may be members."""

    def test_members_and_nodes_being_added(self) -> None:
        cluster = recorded()
        assert [node for node in range(1, 6) if cluster[1].raft.may_be_member(node)] == [1, 2, 3]
        cluster.isolate(1)
        cluster[1].raft.propose_conf_change(ConfChange(((JOIN, 4),)))
        assert [node for node in range(1, 6) if cluster[1].raft.may_be_member(node)] == [1, 2, 3, 4]

    def test_a_node_that_is_being_added_accepts_any_node(self) -> None:
        """A node that knows no members yet cannot rule anybody out."""
        cluster = recorded()
        assert cluster.add(4, ConfState(())).raft.may_be_member(9)


def test_a_record_promises_no_entry_that_another_leader_may_remove() -> None:
    """Nodes 1 and 2 have eight uncommitted entries when the record is updated.

    It names only the commit index for them.
    """
    cluster = recorded(5, replace(FAST, store_record_interval_entries=10))
    for number in range(12):
        cluster.propose(f"committed {number}", 1)
    cluster.cut([1, 2], [3, 4, 5])
    for number in range(8):
        cluster.propose(f"uncommitted {number}", 1)
    cluster.tick(1, only=1)
    records = ConfChange.decode(cluster[1].log()[-1].data).directories
    assert {record.last for record in records[:2]} == {cluster[1].raft.commit}


def test_no_entry_is_applied_before_the_term_of_its_commit_is_durable() -> None:
    """An append of a later term commits an entry that the node has.

    The node applies it only after writing that term.
    """
    cluster = recorded(5)
    cluster.cut([1, 2], [3, 4, 5])
    index = cluster.propose("x", 1)
    node = cluster[2]
    node.slow_disk = True
    term = node.raft.term
    node.raft.step(1, Append(term + 2, index, term, (), index), cluster[1].directory)
    ready = node.raft.ready()
    assert node.raft.commit == index
    assert ready.committed == ()
    assert node.raft.has_ready() is False
    node.raft.persisted(ready.number)
    assert [entry.index for entry in node.raft.ready().committed] == [index]


@pytest.mark.parametrize(
    ("founding", "last", "blank", "needs_snapshot"),
    [(True, 0, False, False), (True, 0, True, True), (False, 0, False, True), (False, 1, False, False)],
)
def test_a_peer_needs_a_snapshot_only_if_it_lacks_the_first_conf_state(founding, last, blank, needs_snapshot) -> None:
    """No entry holds the first conf state, so a peer that starts with another one cannot replay the log.

    That applies to a `blank` peer, which knows no members, and to an empty one (`last` is 0) if an older version has
    formed the cluster (`founding` is False).
    """
    cluster = Cluster(3, directories=True, founding=founding)
    raft = cluster.wait_leader().raft
    peer = next(iter(raft.progress))
    # The second greeting replaces what the first has said.
    raft.peer_connected(peer, DirectoryIdentity(77), 0, 0, blank=True)
    raft.peer_connected(peer, DirectoryIdentity(77), 0, last, blank=blank)
    assert (77 in raft.directories_needing_snapshot) == needs_snapshot


@pytest.mark.parametrize(("voters", "last"), [((), 0), ((1, 2), 1)])
def test_a_node_that_knows_no_members_does_not_replay_the_log_of_a_first_leader(voters, last) -> None:
    """No entry holds the first membership, so a node without `voters` ignores entry 1, and waits for a snapshot."""
    raft = Raft(2, FAST, FakeDisk(ConfState(voters)), 0, Random(0), DirectoryIdentity(20))
    raft.step(1, Append(1, 0, 0, (Entry(1, 1, EntryKind.NORMAL, b""),), commit=1), DirectoryIdentity(10))
    assert raft.log.last == last


@pytest.mark.parametrize(("terms_ahead", "missing", "is_probed"), [(0, 0, False), (0, 1, True), (1, 1, False)])
def test_a_greeting_resets_a_peers_progress_only_if_it_lacks_what_it_acknowledged(terms_ahead, missing, is_probed):
    """A peer in a later term may lack acknowledged entries, because another leader may have replaced them."""
    cluster = recorded()
    raft = cluster[1].raft
    raft.peer_connected(2, cluster[2].directory, raft.term + terms_ahead, raft.log.last - missing)
    assert raft.progress[2].match == (0 if is_probed else raft.log.last)
