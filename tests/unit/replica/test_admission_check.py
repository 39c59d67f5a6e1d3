"""`AdmissionCheck` decides which peers a node talks to, and whether the node may lead, vote and serve.

tests/sim/test_operator.py plays whole clusters. This file has the cases that the simulation does not reach.

Nodes *greet* each other when they open a stream, to find out whether their data belongs together:

    directory  The random ID of a data directory. The membership keeps each voter's directory *on record*.
    lineage    The identity of one bootstrap or restore. A node is *unbound* (`Lineage()`) until it adopts a lineage's
               ID. `origin` is the hash of the restored backup, if any. Versions without lineages leave `LEGACY`.
    rival      A peer of another lineage. A lineage that meets an earlier one that has a leader is *superseded*, and
               never serves again.
    founder    A voter that must take part in the bootstrap. When the bootstrap is complete, the cluster is *formed*.

`node(lineage, conf, index)` returns a real check, a real Raft, and a fake host that lists the names of its `calls`.
The call "start_over" would set the node's data aside, and `raft.is_barred` means that the node may not lead. By default
this is node 1 of cluster 5, with directory 10, the lineage `OURS`, a log up to index 10 in term 1, and no leader.
`OTHER` began later than `OURS`. In the membership `FORMED`, the voters 1, 2 and 3 have the directories 10, 20 and 30 on
record. In `FORMING` nothing is on record yet, and nodes 1 and 2 are the founders. `recorded()` is a cluster of three
real Raft nodes in memory, led by node 1, with all directories on record.

`hello(directory=20, lineage=OURS, ...)` is the greeting of a peer that agrees with a default node. Its `yours` is what
the peer has on record for node 1: `Promise(10)` by default, and `Promise()` for nothing. `check.admit(peer, greeting)`
returns a `PeerCaller` for an admitted stream, or a `GreetingRefusal`. `check.screen` says whether a message on that
stream may be handled, and `check.refused_by` reports that a peer has refused this node's own stream.

`check.standing` is the status that the node reports to operators:

    GOOD                      Nothing is wrong.
    BESIDE_RUNNING_CLUSTER    The node does not serve, because a cluster of another lineage runs.
    BESIDE_OTHER_DATA         The node does not serve, because a peer has conflicting data and neither has a leader.
    AHEAD_OF_CLUSTER          The node has committed entries that the leader lacks.
    WITHHOLDS_VOTE            A peer has committed entries that the node lacks, so it votes only for nodes with them.
    UNRECORDED                Another directory is on record for the node, so its votes do not count.
    REMOVED                   The node is not a member.
"""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.messages import Heartbeat, InstallSnapshot, PreVote, Vote
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import (
    ConfState,
    DirectoryIdentity,
    Entry,
    EntryKind,
    EntryMark,
    HardState,
    Promise,
    SnapshotMeta,
    TermStart,
)
from raftkv.replica.admission import standing
from raftkv.replica.admission.check import LEADERLESS_ELECTIONS, RIVAL_REDIALS, AdmissionCheck, PeerCaller
from raftkv.replica.admission.evidence import Evidence, mark_of
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal, GreetingVerdict
from raftkv.replica.admission.lineage import LEGACY, Lineage, lineage_at_start
from raftkv.replica.corruption_view import RaftView
from raftkv.sim.disk import SimLog
from raftkv.state.store import StateDamaged
from tests.unit.raft.harness import recorded
from tests.unit.replica.admission_checks import (
    FORMED,
    FORMING,
    OTHER,
    OURS,
    RecordingAdmissionHost,
    hello,
    log_at,
    node,
)


def test_a_peer_that_is_too_old_is_refused_with_the_way_to_upgrade() -> None:
    check, _, _ = node()
    assert "upgrade every node to 0.11.0 first, or stop all nodes" in check.admit(2, hello(is_too_old=True)).reason
    assert check.check_call(2, hello(is_too_old=True), is_snapshot=True) is not None


def test_a_restored_node_forms_no_cluster_beside_the_data_of_a_peer_that_is_too_old() -> None:
    """The peer's stream is refused, but its greeting still shows that another lineage has data."""
    check, raft, _ = node(Lineage(origin=43, base=10), FORMING)
    assert isinstance(check.admit(2, hello(is_too_old=True, yours=Promise(99))), GreetingRefusal)
    assert check.standing == standing.BESIDE_OTHER_DATA
    assert raft.is_barred


def test_a_log_that_an_older_version_has_filled_takes_the_id_of_its_cluster() -> None:
    """An upgraded node adopts the lineage of a peer that has it on record."""
    upgraded, _, _ = node(LEGACY)
    assert isinstance(upgraded.admit(2, hello()), PeerCaller)
    assert upgraded.lineage == OURS
    # Until then its peers refuse it, because the IDs differ. But it has them on record, so they do not take it for an
    # earlier cluster to which they must give way.
    peer, _, _ = node()
    assert isinstance(peer.admit(2, hello(lineage=LEGACY, leader=4)), GreetingRefusal)
    assert peer.lineage == OURS
    assert peer.standing == standing.GOOD


def test_a_node_that_joined_under_an_older_leader_is_no_earlier_history() -> None:
    """Node 4 has the lineage `LEGACY` and a leader, but it has this node on record, so it belongs to the same cluster.

    It is refused until it has adopted the ID of this lineage, but it does not supersede this lineage.
    """
    check, _, _ = node()
    # Node 4 greets before the leader does, and is further ahead than this node.
    answer = check.admit(4, hello(40, LEGACY, leader=2, applied=12, last=12))
    assert isinstance(answer, GreetingRefusal)
    assert check.lineage == OURS
    assert check.standing == standing.GOOD


def test_the_records_say_which_history_was_first_even_if_the_clocks_do_not() -> None:
    """If a voter on record in one lineage turns up in another, the lineage with the record is the earlier one."""
    check, _, _ = node()
    # Node 2 is on record here, so its new lineage is the later one, although its clock says otherwise.
    check.admit(2, hello(21, replace(OTHER, began_s=0), leader=4, yours=Promise()))
    assert not check.lineage.is_superseded
    # Node 4 has another directory on record for this node, so its lineage is the earlier one, despite its clock.
    check.admit(4, hello(40, OTHER, leader=4, yours=Promise(99)))
    assert check.lineage.is_superseded


def test_a_node_that_has_returned_from_a_second_cluster_does_not_prove_that_one_earlier() -> None:
    """A node has left the later lineage `OTHER` for `OURS`, which was formed without its directory.

    Such a *latecomer* cannot have begun `OURS`, so its record in `OTHER` does not show that `OTHER` came first. The
    clocks decide, on both sides.
    """
    returned, _, _ = node(replace(OURS, is_latecomer=True))
    returned.admit(4, hello(40, OTHER, leader=4, yours=Promise(99)))
    assert not returned.lineage.is_superseded
    left_behind, _, _ = node(OTHER)
    left_behind.admit(2, hello(21, returned.lineage, leader=4, yours=Promise()))
    assert left_behind.lineage.is_superseded


def test_an_unrelated_cluster_that_dials_a_reused_address_changes_nothing() -> None:
    """The peer has an earlier lineage and a leader, but another cluster ID, and neither node has the other on record.

    `rejoins` would allow this node to give up its data for a related cluster.
    """
    check, _, host = node(OTHER, rejoins=True)
    refusal = check.admit(4, hello(40, cluster_id=6, leader=4, yours=Promise()))
    assert "cluster ID mismatch" in refusal.reason
    # The only call of the host is `term_starts`, which reads. The check has saved nothing and has not started over.
    assert check.standing == standing.GOOD
    assert set(host.calls) == {"term_starts"}


def test_a_founder_that_meets_the_cluster_during_an_election_drops_out_of_it() -> None:
    """An empty founder campaigns, and then learns that the cluster is formed, with directory 11 on record in its place.

    It gives up its candidacy, and ignores the vote request of another empty node.
    """
    check, raft, _ = node(Lineage(), FORMING, index=0)
    blank = check.admit(2, hello(21, Lineage(), last=0, applied=0, has_data=False, is_formed=False, yours=Promise()))
    raft.campaign()
    assert raft.role.name != "FOLLOWER"
    check.admit(3, hello(30, yours=Promise(11)))
    assert raft.role.name == "FOLLOWER"
    assert not check.screen(blank, Vote(1, 0, 0, transfer=False))


def test_no_vote_is_given_before_every_running_voter_could_say_what_it_knows() -> None:
    """A node that has just started ignores vote requests, but not heartbeats, until all voters have greeted it.

    The newest commit that a connected peer reports becomes `commit_floor`, the (term, index) that a candidate must
    have.
    """
    check, raft, _ = node()
    candidate = check.admit(2, hello())
    vote = Vote(2, 10, 1, transfer=False)
    # A trusted peer's messages would bypass `screen`.
    assert not check.trusts(candidate)
    assert not check.screen(candidate, vote)
    assert check.screen(candidate, Heartbeat(2, 0, 1))
    witness = check.admit(3, hello(30, last=12, committed=EntryMark(12, 1)))
    assert check.screen(candidate, vote) is True
    assert raft.commit_floor == (1, 12)
    # A node that is gone blocks no election.
    check.closed(witness)
    assert raft.commit_floor == (0, 0)


def test_only_a_peer_that_knows_more_can_say_that_a_node_was_removed() -> None:
    """This node has applied index 10 and does not know node 4, which may have been added at index 11."""
    check, _, _ = node()
    assert isinstance(check.admit(4, hello(40, applied=11)), PeerCaller)
    assert check.admit(4, hello(40, applied=9)).verdict is GreetingVerdict.REMOVED
    # Only the verdict of a refusal counts, and not its text.
    check.refused_by(2, GreetingRefusal("node 1 is no member"))
    assert check.standing == standing.GOOD


def test_the_history_at_a_start() -> None:
    """`lineage_at_start(saved, log, state_hash, state_format)` derives a starting node's lineage from its disk."""
    restored = log_at(10, FORMING)
    ran = log_at(10, FORMING)
    ran.append(None, [Entry(11, 1, EntryKind.NORMAL, b"")])
    bound = Lineage(7, 100, origin=43, base=10)
    # With an empty log the node is unbound, whatever it has saved.
    assert lineage_at_start(OURS.encode(), SimLog(FORMING), 0, 2) == Lineage()
    # So is a restored node with no entry yet. Its origin is its state's hash with the lowest bit set.
    assert lineage_at_start(b"", restored, 42, 2) == Lineage(origin=43, base=10)
    assert lineage_at_start(bound.encode(), restored, 42, 2) == Lineage(origin=43, base=10)
    # Once the log has an entry, the saved lineage counts. If none was saved, an older version has written the log.
    assert lineage_at_start(bound.encode(), ran, 0, 2) == bound
    assert lineage_at_start(b"", ran, 0, 2) == LEGACY
    assert lineage_at_start(b"", log_at(10, FORMED), 0, 2) == LEGACY
    # A state in format 5 was restored by a version that leaves it to the first leader to raise the revision.
    assert lineage_at_start(b"", restored, 42, 5) == Lineage(origin=43, base=10, level=5)
    # 0.11.0 stores a lineage without its last 8 bytes, which hold the level.
    strict = replace(bound, level=5)
    assert lineage_at_start(strict.encode(), ran, 0, 2) == strict
    assert lineage_at_start(strict.encode()[:-8], ran, 0, 2) == bound


def test_a_second_leader_of_one_term_is_found_out_by_the_entries_themselves() -> None:
    """Two logs have *forked* if their committed entries conflict, which a rolled-back disk can cause.

    The leader of term 1 finds a fork if a peer has an entry of that term with other content, or beyond its log. A
    greeting has the *mark* (index, term and checksum) of the peer's newest committed entry and of its last entry.
    """
    cluster = recorded()
    own = mark_of(cluster[1].raft.log, cluster.propose("x"))
    evidence = Evidence(cluster[1].raft, compacted_term_starts=lambda: ())
    for field in ("committed", "newest"):
        assert not evidence.has_forked_from(hello(**{field: own}))
        # Checksums are always odd, so adding 2 gives another valid one.
        assert evidence.has_forked_from(hello(**{field: own._replace(checksum=own.checksum + 2)}))
        assert evidence.has_forked_from(hello(**{field: own._replace(log_index=99)}))
        # A peer in a later term may rightly have entries that this leader lacks.
        assert not evidence.has_forked_from(hello(term=2, **{field: own._replace(log_index=99)}))


@pytest.mark.parametrize(
    ("committed", "has_forked"),
    [((16, 4), True), ((16, 3), False), ((16, 2), True), ((10, 2), False), ((163, 5), True), ((164, 5), False)],
)
def test_a_fork_shows_in_a_compacted_stretch_of_any_other_term(committed: tuple[int, int], has_forked: bool) -> None:
    """The log is compacted up to index 200, but the node remembers where its terms begin.

    Term 2 ends at index 10, term 3 covers 11 to 163, and term 5 begins at 164. `committed` is the (index, term) of a
    peer's newest committed entry. The logs have forked if this node had another term at that index.
    """
    log = SimLog(FORMED)
    log.install(SnapshotMeta(200, 5, FORMED), HardState(5, 0, 200), "state-1")
    raft = Raft(1, RaftConfig(), log, 200, random.Random(1), DirectoryIdentity(10))
    starts = (
        TermStart(log_index=11, term=3, checksum=1, previous_term=2),
        TermStart(log_index=164, term=5, checksum=1, previous_term=3),
    )
    evidence = Evidence(raft, compacted_term_starts=lambda: starts)
    assert evidence.has_forked_from(hello(committed=EntryMark(*committed))) == has_forked


def test_a_store_that_is_not_on_record_has_no_say_about_the_right_hash() -> None:
    """The corruption check does not count a voter with a new disk, which would only repeat the leader's state.

    That check compares the replicas' hashes, and `RaftView` is its access to Raft.
    """
    cluster = recorded()
    view = RaftView(cluster[1].raft)
    assert list(view.voters_on_record()) == [1, 2, 3]
    cluster[2].lose_disk()
    cluster.tick(3)
    assert list(view.voters_on_record()) == [1, 3]


def test_a_founder_that_was_set_back_to_before_the_forming_does_not_form_again() -> None:
    """A peer has seen index 5 in this node's directory, whose log is empty, so the disk must have been rolled back.

    The node takes a new directory ID from its host, and may not lead.
    """
    check, raft, host = node(Lineage(), FORMING, index=0)
    host.renew_directory_id = lambda witness: raft.directory.renewed(11)
    check.admit(2, hello(yours=Promise(10, last=5)))
    assert raft.directory.id == 11
    assert raft.is_barred is True


def test_a_saved_history_that_is_too_short_is_damage() -> None:
    with pytest.raises(StateDamaged, match="history"):
        lineage_at_start(OURS.encode()[:-9], log_at(0, FORMED), state_hash=0, state_format=2)


def follow(check: AdmissionCheck, raft: Raft, leader: int = 2) -> None:
    """Let the node receive a heartbeat from `leader`."""
    raft.step(leader, Heartbeat(raft.term, 0, 1), DirectoryIdentity(10 * leader))
    check.update()


def standing_at(check: AdmissionCheck, raft: Raft, tick: int) -> standing.Standing:
    """Set the node's clock to `tick`, and return its standing."""
    raft.now = tick
    check.update()
    return check.standing


def leading(levels: dict[int, int]):
    """Return the check, the Raft and the host of the leader of three nodes, whose peers have stated these levels."""
    cluster = recorded()
    host = RecordingAdmissionHost()
    raft = cluster[1].raft
    check = AdmissionCheck(
        raft,
        OURS,
        host,
        cluster_id=5,
        incarnation=1,
        address="",
        redial_ticks=30,
        rejoins=False,
    )
    for peer, level in levels.items():
        check.admit(peer, hello(cluster[peer].directory.id, level=level, last=raft.log.last, yours=Promise()))
    return check, raft, host


def test_a_greeting_names_a_leader_only_of_a_formed_cluster_that_serves() -> None:
    check, raft, _ = node()
    assert check.greeting(3).leader == 0
    follow(check, raft)
    assert check.greeting(3).leader == 2
    # The node learns that its lineage is superseded. It still follows node 2, but no longer says so.
    check.admit(3, hello(30, replace(OURS, is_superseded=True)))
    assert raft.leader == 2
    assert check.greeting(3).leader == 0
    # Nor does a node name its leader during the bootstrap.
    forming, raft, _ = node(conf=FORMING, index=0)
    follow(forming, raft)
    assert raft.leader == 2
    assert forming.greeting(3).leader == 0


def test_a_greeting_says_what_the_node_holds() -> None:
    greeting = node()[0].greeting(2)
    assert greeting.term == 1
    assert greeting.last == 10
    assert greeting.applied == 10
    assert greeting.yours.directory == 20
    assert not greeting.blank
    assert greeting.has_data
    assert greeting.is_formed
    assert greeting.invited == 0
    # A node that is about to join has an empty log, and knows no members.
    greeting = node(Lineage(), ConfState(()), index=0)[0].greeting(2)
    assert greeting.blank
    assert not greeting.has_data
    assert not greeting.is_formed


def test_an_open_stream_ends_when_its_store_turns_out_to_have_forked() -> None:
    """Node 2 refuses this node because their committed entries conflict.

    This node then ends the stream of node 2, and refuses a new one. `check.callers` holds the admitted streams.
    """
    check, _, host = node()
    forked = check.admit(2, hello())
    other = check.admit(3, hello(30))
    check.refused_by(2, GreetingRefusal("", GreetingVerdict.FORKED, hello()))
    assert list(check.callers) == [other]
    assert host.calls.count("close") == 1
    assert not check.screen(forked, Heartbeat(1, 0, 1))
    assert check.admit(2, hello()).verdict is GreetingVerdict.FORKED


def test_an_open_stream_ends_when_this_node_is_bound_to_another_history() -> None:
    """An unbound node admits peers of two lineages. A leader's heartbeat binds it to one, and the other is dropped."""
    check, _, _ = node(Lineage(), FORMING, index=0)
    ours, other = (check.admit(peer, hello(10 * peer, each, yours=Promise())) for peer, each in ((2, OURS), (3, OTHER)))
    assert list(check.callers) == [ours, other]
    assert check.screen(ours, Heartbeat(1, 0, 1))
    assert check.lineage.id == OURS.id
    assert list(check.callers) == [ours]


def test_all_streams_end_when_the_history_is_superseded() -> None:
    """Node 3 reports that the common lineage is superseded. This node drops all peers, and may no longer lead."""
    check, raft, _ = node()
    check.admit(2, hello())
    assert "out of service" in check.admit(3, hello(30, replace(OURS, is_superseded=True))).reason
    assert check.callers == {}
    assert raft.is_barred is True
    assert check.standing == standing.BESIDE_RUNNING_CLUSTER


def test_a_removed_peer_keeps_its_stream_for_two_election_timeouts() -> None:
    """A removed peer may have to hand over its leadership, so its stream is not closed at once."""
    check, raft, _ = node()
    caller = check.admit(4, hello(40, applied=11))
    standing_at(check, raft, 1000)
    # Once the peer is no longer ahead of this node, its absence from the membership means that it was removed.
    caller.greeting = hello(40, applied=10)
    for tick in (5000, 5000 + 2 * raft.config.election_ticks - 1):
        standing_at(check, raft, tick)
        assert caller in check.callers
    standing_at(check, raft, raft.now + 1)
    assert caller not in check.callers


def test_a_peer_that_is_no_longer_known_to_be_removed_gets_its_time_anew() -> None:
    """Node 4 counts as removed while it has applied no more than this node's 10 entries.

    That holds at tick 1000, but not at 1001. So its two election timeouts start again at tick 5000.
    """
    check, raft, _ = node()
    caller = check.admit(4, hello(40, applied=11))
    for tick, applied in ((1000, 10), (1001, 11), (5000, 10)):
        caller.greeting = hello(40, applied=applied)
        standing_at(check, raft, tick)
    assert caller in check.callers


@pytest.mark.parametrize(
    ("sender", "cluster_id", "yours", "is_related"),
    [(4, 5, 0, True), (4, 6, 99, True), (2, 6, 0, True), (4, 6, 0, False)],
    ids=["same cluster id", "it has this node on record", "this node has it on record", "nothing in common"],
)
def test_a_rival_with_a_leader_stops_this_node_only_if_they_are_related(sender, cluster_id, yours, is_related) -> None:
    """A leaderless node stops serving beside a rival that has a leader, unless the two clusters
    have nothing in common.
    """
    check, _, _ = node()
    check.admit(sender, hello(41, OTHER, cluster_id=cluster_id, leader=4, yours=Promise(yours)))
    assert check.standing == (standing.BESIDE_RUNNING_CLUSTER if is_related else standing.GOOD)


def test_a_node_without_a_leader_minds_a_rival_without_one_after_a_while_and_as_long_as_it_dials() -> None:
    """The node reports a rival's data once it has had no leader for `LEADERLESS_ELECTIONS` election timeouts.

    It forgets the rival after `RIVAL_REDIALS` silent redial intervals, which last 30 ticks here.
    """
    check, raft, _ = node()
    timeout_ticks = LEADERLESS_ELECTIONS * raft.config.election_ticks
    raft.now = 1000
    follow(check, raft)
    raft.leader_unreachable(2)
    raft.now = heard_at = 1000 + timeout_ticks - 1
    check.admit(3, hello(31, OTHER, yours=Promise()))
    assert check.standing == standing.GOOD
    assert check.reason_votes_ignored(3) == standing.OTHER_LINEAGE
    assert standing_at(check, raft, heard_at + 1) == standing.BESIDE_OTHER_DATA
    assert standing_at(check, raft, heard_at + RIVAL_REDIALS * 30 - 1) == standing.BESIDE_OTHER_DATA
    assert standing_at(check, raft, heard_at + RIVAL_REDIALS * 30) == standing.GOOD


def test_a_node_without_a_leader_minds_a_fork_as_long_as_the_peer_dials() -> None:
    """A peer with a forked log is reported and forgotten after the same times as a rival in the test above."""
    check, raft, _ = node()
    raft.now = heard_at = LEADERLESS_ELECTIONS * raft.config.election_ticks - 1
    check.refused_by(2, GreetingRefusal("", GreetingVerdict.FORKED, hello()))
    assert check.standing == standing.GOOD
    assert standing_at(check, raft, heard_at + RIVAL_REDIALS * 30 - 1) == standing.BESIDE_OTHER_DATA
    assert standing_at(check, raft, heard_at + RIVAL_REDIALS * 30) == standing.GOOD


def test_a_node_that_lacks_committed_entries_says_after_a_while_why_it_elects_nobody() -> None:
    """A long leaderless node learns of a commit at index 11, which it lacks. It says so one election timeout later."""
    check, raft, _ = node()
    check.admit(2, hello(committed=EntryMark(10, 1)))
    assert standing_at(check, raft, 10_000) == standing.GOOD
    check.admit(3, hello(30, last=11, committed=EntryMark(11, 1)))
    # The node first notices the lack in this update.
    assert standing_at(check, raft, 10_001) == standing.GOOD
    assert standing_at(check, raft, 10_000 + raft.config.election_ticks) == standing.GOOD
    assert standing_at(check, raft, 10_001 + raft.config.election_ticks) == standing.WITHHOLDS_VOTE
    follow(check, raft)
    assert check.standing == standing.GOOD


def test_a_node_withholds_its_vote_before_it_says_so() -> None:
    """The candidate's log ends at index 10 like this node's, but node 3 has committed index 11."""
    check, raft, _ = node()
    raft.now = 10_000
    check.admit(3, hello(30, last=11, committed=EntryMark(11, 1)))
    assert standing_at(check, raft, 10_001) == standing.GOOD
    raft.step(2, PreVote(2, 10, 1), DirectoryIdentity(20))
    assert [(peer, reply.granted) for peer, reply in raft.ready().messages] == [(2, False)]


def test_each_partition_that_heals_gives_the_leader_a_new_election_timeout() -> None:
    """After each of two partitions, the node hears of a commit that it lacks just before it hears from the leader.

    It must not advise a recovery in that interval, the second time either.
    """
    check, raft, _ = node()
    for healed_at in (10_000, 20_000):
        raft.now = healed_at
        caller = check.admit(3, hello(30, last=11, committed=EntryMark(11, 1)))
        assert standing_at(check, raft, healed_at) == standing.GOOD
        assert standing_at(check, raft, healed_at + raft.config.election_ticks - 1) == standing.GOOD
        follow(check, raft)
        check.closed(caller)
        raft.leader_unreachable(2)


def test_an_emptied_node_that_was_cut_off_waits_for_a_leader_before_it_advises_a_recovery() -> None:
    """The node learns that directory 11 is on record in its place.

    Only one election timeout later does it report UNRECORDED_WITHOUT_LEADER, which advises a recovery.
    """
    check, raft, _ = node(Lineage(), FORMING, index=0)
    raft.now = 10_000
    check.admit(2, hello(yours=Promise(11)))
    assert check.standing == standing.UNRECORDED
    assert standing_at(check, raft, 9_999 + raft.config.election_ticks) == standing.UNRECORDED
    assert standing_at(check, raft, 10_000 + raft.config.election_ticks) == standing.UNRECORDED_WITHOUT_LEADER


def test_a_node_is_removed_while_a_peer_says_so_and_no_leader_says_otherwise() -> None:
    """The status REMOVED ends when the refusing peer accepts the node after all, or when a leader is heard."""
    check, raft, _ = node()
    check.refused_by(2, GreetingRefusal("", GreetingVerdict.REMOVED, hello()))
    assert check.standing == standing.REMOVED
    check.accepted_by(2)
    assert standing_at(check, raft, 1) == standing.GOOD
    check.refused_by(3, GreetingRefusal("", GreetingVerdict.REMOVED, hello(30)))
    follow(check, raft)
    assert check.standing == standing.GOOD


def test_what_a_node_knows_of_its_peers() -> None:
    """Greetings tell the node which members have started, their feature levels, and whose votes do not count."""
    check, _, _ = node()
    assert [check.has_started(member) for member in (1, 2, 3)] == [True, False, False]
    check.admit(2, hello(level=2))
    # The cluster's feature level is the lowest of all members, and 0 while that of node 3 is unknown.
    assert check.feature_level == 0
    assert check.reason_votes_ignored(2) == ""
    assert check.reason_votes_ignored(3) == ""
    # Node 3 has directory 31, whereas 30 is on record.
    check.admit(3, hello(31))
    assert check.feature_level == 2
    assert check.reason_votes_ignored(3) == standing.NOT_ON_RECORD
    # A rival is refused, but counts as started.
    check.admit(4, hello(40, OTHER, yours=Promise()))
    assert [check.has_started(member) for member in (2, 4, 5)] == [True, True, False]


def unbound_hello(directory: int = 21, origin: int = 0) -> Greeting:
    """Return the greeting of a peer that has no lineage yet and no entries."""
    return hello(directory, Lineage(origin=origin), last=0, applied=0, has_data=False, is_formed=False, yours=Promise())


@pytest.mark.parametrize(
    ("own", "greeting", "is_heard"),
    [
        (Lineage(), unbound_hello(), True),
        (Lineage(origin=43), unbound_hello(origin=43), True),
        (Lineage(), unbound_hello(origin=43), True),
        (Lineage(origin=43), unbound_hello(), False),
        (OURS, unbound_hello(), False),
        (Lineage(), hello(yours=Promise()), False),
    ],
    ids=["both new", "both restored", "it is restored", "it lacks the backup", "it is unbound", "it is formed"],
)
def test_a_candidate_is_heard_only_if_it_can_win_with_this_vote(own, greeting, is_heard) -> None:
    """A forming node with the lineage `own` gets a vote request from a peer with this greeting.

    It ignores an unbound candidate if it is bound itself, or has a backup that the candidate lacks. While it is
    unbound, it also ignores a candidate of a formed cluster, where its vote would not count.
    """
    check, raft, _ = node(own, FORMING, index=0)
    # After 30 ticks, the node no longer waits for the greetings of the other voters.
    standing_at(check, raft, 30)
    caller = check.admit(2, greeting)
    assert check.screen(caller, Vote(2, 10, 1, transfer=False)) == is_heard
    assert check.screen(caller, PreVote(2, 10, 1)) == is_heard


def test_only_a_leader_of_this_term_or_a_later_one_binds_a_node() -> None:
    check, raft, host = node(Lineage(), FORMING)
    caller = check.admit(2, hello(yours=Promise()))
    assert check.screen(caller, Heartbeat(raft.term - 1, 0, 1))
    assert check.lineage.id == 0
    host.calls.clear()
    assert check.screen(caller, Heartbeat(raft.term, 0, 1))
    assert check.lineage.id == OURS.id
    assert host.calls == ["save_lineage", "greet_again"]


def test_the_term_starts_of_a_snapshot_are_kept_once_it_is_accepted_and_as_far_as_it_reaches() -> None:
    """A node remembers where each term begins, so that it can detect forks in a compacted log.

    A snapshot's sender says that terms begin at the indexes 3, 20 and 21. The snapshot ends at 20, so two are kept.
    """
    check, raft, host = node()
    saved = []
    starts = (
        TermStart(log_index=3, term=1, checksum=1, previous_term=0),
        TermStart(log_index=20, term=2, checksum=1, previous_term=1),
        TermStart(log_index=21, term=3, checksum=1, previous_term=2),
    )
    host.save_term_starts = saved.append
    # No greeting has brought term starts yet, so nothing is saved.
    check.on_event(RaftEvent("snapshot_accepted", term=1, leader=2, peer=2))
    # `check_call` checks the greeting that precedes a snapshot, and has no objection to it.
    refusal = check.check_call(2, hello(term=3, term_starts=starts), is_snapshot=True)
    assert refusal is None
    # Neither that greeting nor an unrelated event of Raft saves the starts.
    check.on_event(RaftEvent("leader_changed", term=1, leader=2))
    assert saved == []
    raft.step(2, InstallSnapshot(3, SnapshotMeta(20, 2, FORMED)), DirectoryIdentity(20))
    for event in raft.ready().events:
        check.on_event(event)
    assert saved == [list(starts[:2])]
    # The node passes both kept starts on with a snapshot of its own, and only the later one in an ordinary greeting.
    assert check.greeting(2, with_snapshot=True).term_starts == starts[:2]
    assert check.greeting(2).term_starts == starts[1:2]


def test_a_conflict_with_a_follower_ends_its_stream_and_one_with_the_leader_this_node() -> None:
    """Raft reports conflicting commits. If the peer is the leader, this node sets its data aside, and does so once."""
    check, _, host = node()
    leader = check.admit(2, hello())
    check.admit(3, hello(30))
    check.on_event(RaftEvent("commit_conflict", 1, leader=2, peer=3, detail=""))
    assert list(check.callers) == [leader]
    assert check.standing == standing.GOOD
    for _ in range(2):
        check.on_event(RaftEvent("commit_conflict", 1, leader=2, peer=2, detail=""))
    assert check.callers == {}
    assert check.standing == standing.AHEAD_OF_CLUSTER
    assert host.calls.count("start_over") == 1


@pytest.mark.parametrize(
    ("one", "other", "excludes"),
    [
        (OURS, OURS, False),
        (OURS, OTHER, True),
        (Lineage(), Lineage(7, origin=43), False),
        (Lineage(origin=43), Lineage(origin=43), False),
        (Lineage(origin=43), Lineage(7, origin=43), False),
        (Lineage(origin=43), Lineage(origin=45), True),
        (Lineage(origin=43), Lineage(7, origin=45), True),
        (Lineage(origin=43), OURS, True),
    ],
)
def test_an_unbound_node_can_share_a_log_only_if_it_is_empty_or_has_the_same_backup(one, other, excludes) -> None:
    """`excludes` says that nodes of two lineages can never share a log. The ID of a bound lineage is 7 or 8 here."""
    assert one.excludes(other) == other.excludes(one) == excludes


@pytest.mark.parametrize("has_met_the_cluster", [False, True])
def test_a_bound_node_stores_that_the_cluster_was_formed_without_it_only_if_it_was(has_met_the_cluster: bool) -> None:
    """A peer of a formed cluster has directory 11 on record for this node, so the cluster was formed without directory
    10.

    That makes the node a *latecomer*, which is barred from leading. An unbound peer proves nothing of the kind.
    """
    check, raft, _ = node(OURS, FORMING, index=0)
    check.admit(2, hello(yours=Promise(11)) if has_met_the_cluster else unbound_hello())
    assert check.lineage.is_latecomer == raft.is_barred == has_met_the_cluster


def test_a_member_is_reported_as_readmitted_only_when_the_change_was_proposed() -> None:
    """The corruption check's `readmit` demotes a voter to a learner until it has caught up.

    Raft refuses a second change while one is pending, so node 3 is neither demoted nor reported.
    """
    cluster = recorded()
    readmitted = []
    view = RaftView(cluster[1].raft)
    view.on_readmitted = readmitted.append
    view.readmit(2)
    view.readmit(3)
    cluster.settle()
    assert readmitted == [2]
    assert list(view.joining_learners()) == [2]
    assert list(view.voters()) == [1, 3]
    # Each node, including the learner, may replace a corrupt state by starting empty, because directories are on
    # record.
    assert all(RaftView(each.raft).can_rebuild() for each in cluster)
    assert [RaftView(each.raft).is_leader for each in cluster] == [True, False, False]


def test_a_member_counts_as_active_for_one_election_timeout() -> None:
    cluster = recorded()
    view = RaftView(cluster[1].raft)
    cluster[3].crash()
    cluster.tick(cluster.config.election_ticks - 1)
    assert list(view.active_members()) == [1, 2, 3]
    cluster.tick()
    assert list(view.active_members()) == [1, 2]


def test_an_invitation_goes_to_a_rivals_store_until_the_member_is_back() -> None:
    """`member replace` invites a member that runs in another lineage to give up its data.

    The greeting names its directory.
    """
    check, _, _ = node()
    # Node 2 is not known as a rival yet, so there is no directory to invite.
    check.invite(2)
    assert check.greeting(2).invited == 0
    check.admit(2, hello(21, OTHER, yours=Promise()))
    check.invite(2)
    assert check.greeting(2).invited == 21
    assert check.greeting(3).invited == 0
    # Node 2 returns in this node's lineage, with a new directory.
    check.admit(2, hello(22))
    assert check.greeting(2).invited == 0
    assert check.reason_votes_ignored(2) == standing.NOT_ON_RECORD


@pytest.mark.parametrize(
    ("own", "yours", "is_bound"), [(Lineage(), 10, True), (Lineage(), 0, False), (Lineage(origin=43), 10, False)]
)
def test_a_record_of_its_store_binds_a_node_unless_it_has_another_backup(own, yours, is_bound) -> None:
    """An unbound node adopts the lineage of a peer that has its directory 10 on record, unless their backups differ."""
    check, _, _ = node(own, FORMING, index=0)
    check.admit(2, hello(yours=Promise(yours)))
    assert check.lineage.id == (OURS.id if is_bound else 0)


@pytest.mark.parametrize(("yours", "expected"), [(0, standing.GOOD), (10, standing.GOOD), (11, standing.UNRECORDED)])
def test_a_node_without_records_is_off_the_record_only_if_a_peer_says_so(yours, expected) -> None:
    """`yours` is the directory that the peer has on record for this node: none, the right one, or another one."""
    check, _, _ = node(OURS, ConfState((1, 2, 3)))
    assert check.standing == standing.GOOD
    check.admit(2, hello(yours=Promise(yours)))
    assert check.standing == expected


EMPTY = {"has_data": False, "is_formed": False}


@pytest.mark.parametrize(
    ("own", "rival", "other", "said", "gives_way"),
    [
        # The rival has data.
        (OURS, 3, OTHER, {"leader": 3}, True),
        (OURS, 3, OTHER, {"is_formed": False}, True),
        (OURS, 3, OTHER, {}, False),
        (OURS, 3, OTHER, {"leader": 3, "cluster_id": 6}, False),
        (OURS, 3, replace(OTHER, is_superseded=True), {"is_formed": False}, False),
        (replace(OURS, origin=43), 3, OTHER, {"leader": 3}, False),
        # The rival is empty too.
        (OURS, 2, OTHER, EMPTY, True),
        (OTHER, 2, OURS, EMPTY, False),
        (OURS, 3, OTHER, EMPTY, False),
    ],
    ids=[
        "it has a leader", "it is about to be formed", "it may be lost", "another cluster", "it is superseded",
        "this node has a backup", "a founder with a higher id", "a founder with a lower id", "no founder",
    ],
)  # fmt: skip
def test_a_founder_without_data_starts_over_when_another_attempt_has_prevailed(own, rival, other, said, gives_way):
    """This node has the lineage `own` but no data, and meets the node `rival` with the lineage `other`.

    `said` overrides fields of the rival's greeting, which by default is formed and has data, but has no leader.

    A rival with data prevails if it has a leader. It also prevails if it is not formed yet, because its log then
    already holds the entry that completes its bootstrap. A formed rival without a leader does not, because its cluster
    may have lost its majority for good. Nor does a rival prevail that has another cluster ID, is superseded, or lacks
    this node's backup.

    Between two empty attempts, that of a founder (node 1 or 2) beats that of another node, and then the higher lineage
    ID wins. `OTHER` has a higher ID than `OURS`.
    """
    check, _, host = node(own, FORMING, index=0)
    check.admit(rival, hello(10 * rival, other, yours=Promise(), **said))
    assert ("start_over" in host.calls) == gives_way


def test_of_two_histories_that_nothing_tells_apart_neither_gives_way() -> None:
    """Older versions began both lineages, so they have no times, and each has the other's node on record.

    Both are `LEGACY`, so only the other cluster ID shows that the peer is a rival.
    """
    rival = hello(21, LEGACY, cluster_id=6, leader=2, yours=Promise(99))
    check, _, _ = node(LEGACY)
    check.admit(2, rival)
    assert not check.lineage.is_superseded
    # A lineage with a time counts as the later one, and does give way to the same rival.
    later, _, _ = node(OURS)
    later.admit(2, rival)
    assert later.lineage.is_superseded


@pytest.mark.parametrize(("is_latecomer", "origin"), [(True, 0), (False, 43)])
def test_a_founder_gives_way_to_an_empty_attempt_only_among_equals(is_latecomer: bool, origin: int) -> None:
    """An empty founder with a higher lineage ID normally wins, as in the table above.

    It does not win if their backups differ, or if this node is a latecomer, which knows that a cluster was already
    formed without it.
    """
    check, _, host = node(replace(OURS, is_latecomer=is_latecomer), FORMING, index=0)
    check.admit(2, hello(20, replace(OTHER, origin=origin), yours=Promise(), **EMPTY))
    assert "start_over" not in host.calls


def test_peers_are_greeted_once_more_when_the_cluster_is_formed() -> None:
    check, raft, host = node(OURS, FORMING, index=0)
    check.update()
    assert "greet_again" not in host.calls
    raft.step(2, InstallSnapshot(1, SnapshotMeta(10, 1, FORMED)), DirectoryIdentity(20))
    check.update()
    check.update()
    assert host.calls.count("greet_again") == 1


def test_only_a_forwarded_request_may_report_less_than_its_node_has_acknowledged() -> None:
    """Node 2 is on record with index 5, and reports index 4: it was rolled back, or the greeting was overtaken."""
    check, _, _ = node()
    earlier = hello(last=4)
    assert check.check_forwarded(2, earlier) is None
    assert "had reached" in check.admit(2, earlier).reason
    assert "had reached" in check.check_call(2, earlier, is_snapshot=True).reason
    # The other checks apply to a forwarded request too.
    assert "cluster ID mismatch" in check.check_forwarded(2, hello(cluster_id=6)).reason
    assert "is no member" in check.check_forwarded(9, hello(90)).reason


def test_the_comparison_of_replicas_sees_rafts_term_and_members() -> None:
    """`RaftView` is the corruption check's access to Raft."""
    raft = recorded()[1].raft
    view = RaftView(raft)
    assert view.term == raft.term
    assert sorted(view.members()) == [1, 2, 3]
    assert view.has_directory_records() is True
