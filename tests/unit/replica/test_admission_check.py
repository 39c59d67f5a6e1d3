"""Which peers a node admits. tests/sim/test_operator.py plays whole clusters; these are the cases that it lacks."""

from __future__ import annotations

import random
from dataclasses import fields, replace

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.messages import Heartbeat, InstallSnapshot, PreVote, Vote
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import (
    ConfState,
    Entry,
    EntryKind,
    EntryMark,
    HardState,
    Promise,
    SnapshotMeta,
    Store,
    TermStart,
)
from raftkv.replica.admission import standing
from raftkv.replica.admission.check import LEADERLESS_ELECTIONS, RIVAL_REDIALS, AdmissionCheck, PeerCaller
from raftkv.replica.admission.evidence import Evidence, mark_of
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal, Verdict
from raftkv.replica.admission.history import LEGACY, History, history_at_start
from raftkv.replica.corruption_view import RaftView
from raftkv.replica.levels import RESTRICTIONS_LEVEL, ROLLBACK_LEVEL
from raftkv.sim.disk import SimLog
from raftkv.state.commands import JUMP_CONTEXT
from raftkv.state.store import StateDamaged
from tests.unit.raft.harness import recorded
from tests.unit.replica.admission_checks import FORMED, FORMING, OTHER, OURS, Host, hello, log_at, node


@pytest.mark.parametrize(
    ("feature", "level"), [("has_had_restrictions", RESTRICTIONS_LEVEL), ("has_had_rollback", ROLLBACK_LEVEL)]
)
def test_a_version_that_would_ignore_what_the_cluster_has_is_refused(feature: str, level: int) -> None:
    check, _, host = node(LEGACY)
    older = hello(history=None, level=level - 1)
    assert isinstance(check.admit(2, older), PeerCaller)
    setattr(host.machine, feature, True)
    assert "start the node with the same version" in check.admit(2, older).reason
    assert isinstance(check.admit(2, replace(older, level=level)), PeerCaller)


def test_the_first_version_is_refused_once_stores_are_on_record() -> None:
    first = Greeting(cluster_id=5)
    assert isinstance(node(LEGACY, ConfState((1, 2, 3)))[0].admit(2, first), PeerCaller)
    assert "registers data directories" in node(LEGACY)[0].admit(2, first).reason


@pytest.mark.parametrize(("store", "yours", "is_admitted"), [(20, 99, True), (21, 10, True), (21, 99, False)])
def test_an_older_version_is_foreign_only_if_no_record_ties_it_to_this_node(store, yours, is_admitted) -> None:
    answer = node()[0].admit(2, hello(store, None, level=3, yours=Promise(yours)))
    assert isinstance(answer, PeerCaller) == is_admitted


def test_a_log_that_an_older_version_has_filled_takes_the_id_of_its_cluster() -> None:
    upgraded, _, _ = node(LEGACY)
    assert isinstance(upgraded.admit(2, hello()), PeerCaller)
    assert upgraded.history == OURS
    peer, _, _ = node()
    assert isinstance(peer.admit(2, hello(history=LEGACY, leader=4)), GreetingRefusal)
    assert (peer.history, peer.standing) == (OURS, standing.GOOD), "it is no older history to give way to"


def test_a_node_that_joined_under_an_older_leader_is_no_earlier_history() -> None:
    check, _, _ = node()
    check.admit(4, hello(40, LEGACY, leader=2, applied=12, last=12))  # ahead of the leader's own stream
    assert (check.history, check.standing) == (OURS, standing.GOOD)


def test_the_records_say_which_history_was_first_even_if_the_clocks_do_not() -> None:
    check, _, _ = node()
    check.admit(2, hello(21, replace(OTHER, began_s=0), leader=4, yours=Promise()))
    assert not check.history.is_superseded
    check.admit(4, hello(40, OTHER, leader=4, yours=Promise(99)))
    assert check.history.is_superseded


def test_a_node_that_has_returned_from_a_second_cluster_does_not_prove_that_one_earlier() -> None:
    returned, _, _ = node(replace(OURS, is_latecomer=True))
    returned.admit(4, hello(40, OTHER, leader=4, yours=Promise(99)))
    assert not returned.history.is_superseded
    left_behind, _, _ = node(OTHER)
    left_behind.admit(2, hello(21, returned.history, leader=4, yours=Promise()))
    assert left_behind.history.is_superseded


def test_an_unrelated_cluster_that_dials_a_reused_address_changes_nothing() -> None:
    check, _, host = node(OTHER, rejoins=True)
    refusal = check.admit(4, hello(40, cluster_id=6, leader=4, yours=Promise()))
    assert "cluster ID mismatch" in refusal.reason
    assert (check.standing, set(host.calls)) == (standing.GOOD, {"term_starts"})


def test_a_founder_that_meets_the_cluster_during_an_election_drops_out_of_it() -> None:
    check, raft, _ = node(History(), FORMING, index=0)
    blank = check.admit(2, hello(21, History(), last=0, applied=0, has_data=False, is_formed=False, yours=Promise()))
    raft.campaign()
    check.admit(3, hello(30, yours=Promise(11)))
    assert raft.role.name == "FOLLOWER"
    assert not check.screen(blank, Vote(1, 0, 0, transfer=False))


def test_no_vote_is_given_before_every_running_voter_could_say_what_it_knows() -> None:
    check, raft, _ = node()
    candidate, vote = check.admit(2, hello()), Vote(2, 10, 1, transfer=False)
    assert not check.trusts(candidate)
    assert (check.screen(candidate, vote), check.screen(candidate, Heartbeat(2, 0, 1))) == (False, True)
    witness = check.admit(3, hello(30, last=12, committed=EntryMark(12, 1)))
    assert (check.screen(candidate, vote), raft.commit_floor) == (True, (1, 12))
    check.closed(witness)
    assert raft.commit_floor == (0, 0), "a node that is gone blocks no election"


def test_only_a_peer_that_knows_more_can_say_that_a_node_was_removed() -> None:
    check, _, _ = node()
    assert isinstance(check.admit(4, hello(40, applied=11)), PeerCaller)
    assert check.admit(4, hello(40, applied=9)).verdict is Verdict.REMOVED
    check.refused_by(2, GreetingRefusal("node 1 is no member"))  # from an older version, which may have been away
    assert check.standing == standing.GOOD


def test_the_history_at_a_start() -> None:
    restored, ran = log_at(10, FORMING), log_at(10, FORMING)
    ran.append(None, [Entry(11, 1, EntryKind.NORMAL, b"")])
    bound = History(7, 100, origin=43, base=10)
    assert history_at_start(OURS.encode(), SimLog(FORMING), 0) == History()
    assert history_at_start(b"", restored, 42) == History(origin=43, base=10)
    assert history_at_start(bound.encode(), restored, 42) == History(origin=43, base=10)
    assert history_at_start(bound.encode(), ran, 0) == bound
    assert history_at_start(b"", ran, 0) == history_at_start(b"", log_at(10, FORMED), 0) == LEGACY


def test_a_second_leader_of_one_term_is_found_out_by_the_entries_themselves() -> None:
    cluster = recorded()
    own = mark_of(cluster[1].raft.log, cluster.propose("x"))
    evidence = Evidence(cluster[1].raft, lambda: ())
    for field in ("committed", "newest"):
        assert not evidence.has_forked_from(hello(**{field: own}))
        assert evidence.has_forked_from(hello(**{field: own._replace(checksum=own.checksum + 2)}))
        assert evidence.has_forked_from(hello(**{field: own._replace(log_index=99)}))
        assert not evidence.has_forked_from(hello(term=2, **{field: own._replace(log_index=99)}))


@pytest.mark.parametrize(
    ("committed", "has_forked"),
    [((16, 4), True), ((16, 3), False), ((16, 2), True), ((10, 2), False), ((163, 5), True), ((164, 5), False)],
)
def test_a_fork_shows_in_a_compacted_stretch_of_any_other_term(committed: tuple[int, int], has_forked: bool) -> None:
    log = SimLog(FORMED)
    log.install(SnapshotMeta(200, 5, FORMED), HardState(5, 0, 200), "state-1")
    raft = Raft(1, RaftConfig(), log, 200, random.Random(1), Store(10))
    evidence = Evidence(raft, lambda: (TermStart(11, 3, 1, 2), TermStart(164, 5, 1, 3)))
    assert evidence.has_forked_from(hello(committed=EntryMark(*committed))) == has_forked


def test_a_store_that_is_not_on_record_has_no_say_about_the_right_hash() -> None:
    """It has its state from the leader, so it would only repeat the leader's mistake."""
    cluster = recorded()
    view = RaftView(cluster[1].raft)
    assert list(view.voters_on_record()) == [1, 2, 3]
    cluster[2].lose_disk()
    cluster.tick(3)
    assert list(view.voters_on_record()) == [1, 3]


def test_a_founder_that_was_set_back_to_before_the_forming_does_not_form_again() -> None:
    check, raft, host = node(History(), FORMING, index=0)
    host.renew_store = lambda witness: raft.store.renewed(11)
    check.admit(2, hello(yours=Promise(10, last=5)))
    assert (raft.store.id, raft.is_barred) == (11, True)


def test_a_saved_history_that_is_too_short_is_damage() -> None:
    with pytest.raises(StateDamaged, match="history"):
        history_at_start(OURS.encode()[:-1], log_at(0, FORMED), state_hash=0)


def follow(check: AdmissionCheck, raft: Raft, leader: int = 2) -> None:
    raft.step(leader, Heartbeat(raft.term, 0, 1), Store(10 * leader))
    check.update()


def standing_at(check: AdmissionCheck, raft: Raft, tick: int) -> standing.Standing:
    raft.now = tick
    check.update()
    return check.standing


def leading(levels: dict[int, int]):
    """The leader of three nodes, whose peers have stated these feature levels."""
    cluster, host = recorded(), Host()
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
        cloned_election_wait_ticks=50,
    )
    for peer, level in levels.items():
        check.admit(peer, hello(cluster[peer].store.id, level=level, last=raft.log.last, yours=Promise()))
    return check, raft, host


def test_a_greeting_names_a_leader_only_of_a_formed_cluster_that_serves() -> None:
    check, raft, _ = node()
    assert check.greeting(3).leader == 0
    follow(check, raft)
    assert check.greeting(3).leader == 2
    check.admit(3, hello(30, replace(OURS, is_superseded=True)))
    assert (raft.leader, check.greeting(3).leader) == (2, 0)
    forming, raft, _ = node(conf=FORMING, index=0)
    follow(forming, raft)
    assert (raft.leader, forming.greeting(3).leader) == (2, 0)


def test_a_greeting_says_what_the_node_holds() -> None:
    greeting = node()[0].greeting(2)
    assert (greeting.term, greeting.last, greeting.applied, greeting.yours.store) == (1, 10, 10, 20)
    assert (greeting.blank, greeting.has_data, greeting.is_formed, greeting.invited) == (False, True, True, 0)
    greeting = node(History(), ConfState(()), index=0)[0].greeting(2)
    assert (greeting.blank, greeting.has_data, greeting.is_formed) == (True, False, False)


def test_an_open_stream_ends_when_its_store_turns_out_to_have_forked() -> None:
    check, _, host = node()
    forked, other = check.admit(2, hello()), check.admit(3, hello(30))
    check.refused_by(2, GreetingRefusal("", Verdict.FORKED, hello()))
    assert (list(check.callers), host.calls.count("close")) == ([other], 1)
    assert not check.screen(forked, Heartbeat(1, 0, 1))
    assert check.admit(2, hello()).verdict is Verdict.FORKED


def test_an_open_stream_ends_when_this_node_is_bound_to_another_history() -> None:
    check, _, _ = node(History(), FORMING, index=0)
    ours, other = (check.admit(peer, hello(10 * peer, each, yours=Promise())) for peer, each in ((2, OURS), (3, OTHER)))
    assert list(check.callers) == [ours, other]
    assert check.screen(ours, Heartbeat(1, 0, 1))
    assert (check.history.id, list(check.callers)) == (OURS.id, [ours])


def test_all_streams_end_when_the_history_is_superseded() -> None:
    check, raft, _ = node()
    check.admit(2, hello())
    assert "out of service" in check.admit(3, hello(30, replace(OURS, is_superseded=True))).reason
    assert (check.callers, raft.is_barred, check.standing) == ({}, True, standing.BESIDE_RUNNING_CLUSTER)


def test_a_removed_peer_keeps_its_stream_for_two_election_timeouts() -> None:
    """It may have to hand over its leadership."""
    check, raft, _ = node()
    caller = check.admit(4, hello(40, applied=11))
    standing_at(check, raft, 1000)
    caller.greeting = hello(40, applied=10)  # as if this node had caught up with it
    for tick in (5000, 5000 + 2 * raft.config.election_ticks - 1):
        standing_at(check, raft, tick)
        assert caller in check.callers
    standing_at(check, raft, raft.now + 1)
    assert caller not in check.callers


def test_a_peer_that_is_no_longer_known_to_be_removed_gets_its_time_anew() -> None:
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
    check, _, _ = node()
    check.admit(sender, hello(41, OTHER, cluster_id=cluster_id, leader=4, yours=Promise(yours)))
    assert check.standing == (standing.BESIDE_RUNNING_CLUSTER if is_related else standing.GOOD)


def test_a_node_without_a_leader_minds_a_rival_without_one_after_a_while_and_as_long_as_it_dials() -> None:
    check, raft, _ = node()
    timeout_ticks = LEADERLESS_ELECTIONS * raft.config.election_ticks
    raft.now = 1000
    follow(check, raft)
    raft.leader_unreachable(2)
    raft.now = heard_at = 1000 + timeout_ticks - 1
    check.admit(3, hello(31, OTHER, yours=Promise()))
    assert (check.standing, check.reason_votes_ignored(3)) == (standing.GOOD, standing.OTHER_HISTORY)
    assert standing_at(check, raft, heard_at + 1) == standing.BESIDE_OTHER_DATA
    assert standing_at(check, raft, heard_at + RIVAL_REDIALS * 30 - 1) == standing.BESIDE_OTHER_DATA
    assert standing_at(check, raft, heard_at + RIVAL_REDIALS * 30) == standing.GOOD


def test_a_node_without_a_leader_minds_a_fork_as_long_as_the_peer_dials() -> None:
    check, raft, _ = node()
    raft.now = heard_at = LEADERLESS_ELECTIONS * raft.config.election_ticks - 1
    check.refused_by(2, GreetingRefusal("", Verdict.FORKED, hello()))
    assert check.standing == standing.GOOD
    assert standing_at(check, raft, heard_at + RIVAL_REDIALS * 30 - 1) == standing.BESIDE_OTHER_DATA
    assert standing_at(check, raft, heard_at + RIVAL_REDIALS * 30) == standing.GOOD


def test_a_node_that_lacks_committed_entries_says_after_a_while_why_it_elects_nobody() -> None:
    check, raft, _ = node()
    check.admit(2, hello(committed=EntryMark(10, 1)))
    assert standing_at(check, raft, 10_000) == standing.GOOD
    check.admit(3, hello(30, last=11, committed=EntryMark(11, 1)))
    assert standing_at(check, raft, 10_001) == standing.GOOD
    assert standing_at(check, raft, 10_000 + raft.config.election_ticks) == standing.GOOD
    assert standing_at(check, raft, 10_001 + raft.config.election_ticks) == standing.WITHHOLDS_VOTE
    follow(check, raft)
    assert check.standing == standing.GOOD


def test_a_node_withholds_its_vote_before_it_says_so() -> None:
    check, raft, _ = node()
    raft.now = 10_000
    check.admit(3, hello(30, last=11, committed=EntryMark(11, 1)))
    assert standing_at(check, raft, 10_001) == standing.GOOD
    raft.step(2, PreVote(2, 10, 1), Store(20))
    assert [(peer, reply.granted) for peer, reply in raft.ready().messages] == [(2, False)]


def test_each_partition_that_heals_gives_the_leader_a_new_election_timeout() -> None:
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
    check, raft, _ = node(History(), FORMING, index=0)
    raft.now = 10_000
    check.admit(2, hello(yours=Promise(11)))
    assert check.standing == standing.UNRECORDED
    assert standing_at(check, raft, 9_999 + raft.config.election_ticks) == standing.UNRECORDED
    assert standing_at(check, raft, 10_000 + raft.config.election_ticks) == standing.UNRECORDED_WITHOUT_LEADER


def test_a_node_is_removed_while_a_peer_says_so_and_no_leader_says_otherwise() -> None:
    check, raft, _ = node()
    check.refused_by(2, GreetingRefusal("", Verdict.REMOVED, hello()))
    assert check.standing == standing.REMOVED
    check.accepted_by(2)
    assert standing_at(check, raft, 1) == standing.GOOD
    check.refused_by(3, GreetingRefusal("", Verdict.REMOVED, hello(30)))
    follow(check, raft)
    assert check.standing == standing.GOOD


def test_what_a_node_knows_of_its_peers() -> None:
    check, _, _ = node()
    assert [check.has_started(member) for member in (1, 2, 3)] == [True, False, False]
    check.admit(2, hello(level=2))
    assert (check.feature_level, check.reason_votes_ignored(2), check.reason_votes_ignored(3)) == (0, "", "")
    check.admit(3, hello(31))
    assert (check.feature_level, check.reason_votes_ignored(3)) == (2, standing.NOT_ON_RECORD)
    check.admit(4, hello(40, OTHER, yours=Promise()))
    assert [check.has_started(member) for member in (2, 4, 5)] == [True, True, False]


@pytest.mark.parametrize(
    ("levels", "has_had_rollback", "waited", "context"),
    [
        ({2: ROLLBACK_LEVEL, 3: ROLLBACK_LEVEL}, False, 0, JUMP_CONTEXT),
        ({2: ROLLBACK_LEVEL}, True, 0, JUMP_CONTEXT),
        ({2: ROLLBACK_LEVEL}, False, 49, None),
        ({2: ROLLBACK_LEVEL}, False, 50, b""),
        ({2: ROLLBACK_LEVEL, 3: ROLLBACK_LEVEL - 1}, False, 0, b""),
    ],
    ids=["all understand", "all must understand", "one may be starting", "one stays away", "one is too old"],
)
def test_the_revision_jumps_after_a_cloned_election_if_all_members_understand_it(
    levels, has_had_rollback, waited, context
):
    _, raft, host = leading(levels)
    host.machine.has_had_rollback = has_had_rollback
    raft.leader_since, raft.now = 700, 700 + waited
    assert raft.cloned_election_context() == context
    assert ("report_revision_not_raised" in host.calls) == (context == b"")


def unbound_hello(store: int = 21, origin: int = 0) -> Greeting:
    return hello(store, History(origin=origin), last=0, applied=0, has_data=False, is_formed=False, yours=Promise())


@pytest.mark.parametrize(
    ("own", "greeting", "is_heard"),
    [
        (History(), unbound_hello(), True),
        (History(origin=43), unbound_hello(origin=43), True),
        (History(), unbound_hello(origin=43), True),
        (History(origin=43), unbound_hello(), False),
        (OURS, unbound_hello(), False),
        (History(), hello(yours=Promise()), False),
    ],
    ids=["both new", "both restored", "it is restored", "it lacks the backup", "it is unbound", "it is formed"],
)
def test_a_candidate_is_heard_only_if_it_can_win_with_this_vote(own, greeting, is_heard) -> None:
    check, raft, _ = node(own, FORMING, index=0)
    standing_at(check, raft, 30)
    caller = check.admit(2, greeting)
    assert check.screen(caller, Vote(2, 10, 1, transfer=False)) == check.screen(caller, PreVote(2, 10, 1)) == is_heard


def test_only_a_leader_of_this_term_or_a_later_one_binds_a_node() -> None:
    check, raft, host = node(History(), FORMING)
    caller = check.admit(2, hello(yours=Promise()))
    assert (check.screen(caller, Heartbeat(raft.term - 1, 0, 1)), check.history.id) == (True, 0)
    host.calls.clear()
    assert (check.screen(caller, Heartbeat(raft.term, 0, 1)), check.history.id) == (True, OURS.id)
    assert host.calls == ["save_history", "greet_again"]


def test_the_term_starts_of_a_snapshot_are_kept_once_it_is_accepted_and_as_far_as_it_reaches() -> None:
    check, raft, host = node()
    saved, starts = [], (TermStart(3, 1, 1, 0), TermStart(20, 2, 1, 1), TermStart(21, 3, 1, 2))
    host.save_term_starts = saved.append
    check.on_event(RaftEvent("snapshot_accepted", 1, 2, 2, ""))  # from an older version, which names none
    assert check.check_call(2, hello(term=3, term_starts=starts), is_snapshot=True) is None
    check.on_event(RaftEvent("leader_changed", 1, 2, 0, ""))
    assert saved == []
    raft.step(2, InstallSnapshot(3, SnapshotMeta(20, 2, FORMED)), Store(20))
    for event in raft.ready().events:
        check.on_event(event)
    assert saved == [list(starts[:2])]
    assert check.greeting(2, with_snapshot=True).term_starts == starts[:2]
    assert check.greeting(2).term_starts == starts[1:2]


def test_a_conflict_with_a_follower_ends_its_stream_and_one_with_the_leader_this_node() -> None:
    check, _, host = node()
    leader, _ = check.admit(2, hello()), check.admit(3, hello(30))
    check.on_event(RaftEvent("commit_conflict", 1, leader=2, peer=3, detail=""))
    assert (list(check.callers), check.standing) == ([leader], standing.GOOD)
    for _ in range(2):
        check.on_event(RaftEvent("commit_conflict", 1, leader=2, peer=2, detail=""))
    assert (check.callers, check.standing, host.calls.count("start_over")) == ({}, standing.AHEAD_OF_CLUSTER, 1)


@pytest.mark.parametrize(
    ("one", "other", "excludes"),
    [
        (OURS, OURS, False),
        (OURS, OTHER, True),
        (History(), History(7, origin=43), False),
        (History(origin=43), History(origin=43), False),
        (History(origin=43), History(7, origin=43), False),
        (History(origin=43), History(origin=45), True),
        (History(origin=43), History(7, origin=45), True),
        (History(origin=43), OURS, True),
    ],
)
def test_an_unbound_node_can_share_a_log_only_if_it_is_empty_or_has_the_same_backup(one, other, excludes) -> None:
    assert one.excludes(other) == other.excludes(one) == excludes


@pytest.mark.parametrize("has_met_the_cluster", [False, True])
def test_a_bound_node_stores_that_the_cluster_was_formed_without_it_only_if_it_was(has_met_the_cluster: bool) -> None:
    check, raft, _ = node(OURS, FORMING, index=0)
    check.admit(2, hello(yours=Promise(11)) if has_met_the_cluster else unbound_hello())
    assert check.history.is_latecomer == raft.is_barred == has_met_the_cluster


def test_a_member_is_reported_as_readmitted_only_when_the_change_was_proposed() -> None:
    cluster, readmitted = recorded(), []
    view = RaftView(cluster[1].raft)
    view.on_readmitted = readmitted.append
    view.readmit(2)
    view.readmit(3)  # only one change may be pending
    cluster.settle()
    assert (readmitted, list(view.joining_learners()), list(view.voters())) == ([2], [2], [1, 3])
    assert all(RaftView(each.raft).can_rebuild() for each in cluster), "a learner is repaired too"
    assert [RaftView(each.raft).is_leader for each in cluster] == [True, False, False]


def test_a_member_counts_as_active_for_one_election_timeout() -> None:
    cluster = recorded()
    view = RaftView(cluster[1].raft)
    cluster[3].crash()
    cluster.tick(cluster.config.election_ticks - 1)
    assert list(view.active_members()) == [1, 2, 3]
    cluster.tick()
    assert list(view.active_members()) == [1, 2]


def test_what_a_greeting_leaves_out_is_empty_as_from_an_older_version() -> None:
    values = [getattr(Greeting(), field.name) for field in fields(Greeting)]
    assert not any(any(value) if isinstance(value, tuple) else value for value in values)


def test_an_invitation_goes_to_a_rivals_store_until_the_member_is_back() -> None:
    check, _, _ = node()
    check.invite(2)
    assert check.greeting(2).invited == 0
    check.admit(2, hello(21, OTHER, yours=Promise()))
    check.invite(2)
    assert (check.greeting(2).invited, check.greeting(3).invited) == (21, 0)
    check.admit(2, hello(22))
    assert (check.greeting(2).invited, check.reason_votes_ignored(2)) == (0, standing.NOT_ON_RECORD)


@pytest.mark.parametrize(
    ("own", "yours", "is_bound"), [(History(), 10, True), (History(), 0, False), (History(origin=43), 10, False)]
)
def test_a_record_of_its_store_binds_a_node_unless_it_has_another_backup(own, yours, is_bound) -> None:
    check, _, _ = node(own, FORMING, index=0)
    check.admit(2, hello(yours=Promise(yours)))
    assert check.history.id == (OURS.id if is_bound else 0)


@pytest.mark.parametrize(("yours", "expected"), [(0, standing.GOOD), (10, standing.GOOD), (11, standing.UNRECORDED)])
def test_a_node_without_records_is_off_the_record_only_if_a_peer_says_so(yours, expected) -> None:
    check, _, _ = node(OURS, ConfState((1, 2, 3)))
    assert check.standing == standing.GOOD
    check.admit(2, hello(yours=Promise(yours)))
    assert check.standing == expected


EMPTY = {"has_data": False, "is_formed": False}


@pytest.mark.parametrize(
    ("own", "rival", "other", "said", "gives_way"),
    [
        (OURS, 3, OTHER, {"leader": 3}, True),
        (OURS, 3, OTHER, {"is_formed": False}, True),
        (OURS, 3, OTHER, {}, False),
        (OURS, 3, OTHER, {"leader": 3, "cluster_id": 6}, False),
        (OURS, 3, replace(OTHER, is_superseded=True), {"is_formed": False}, False),
        (replace(OURS, origin=43), 3, OTHER, {"leader": 3}, False),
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
    check, _, host = node(own, FORMING, index=0)
    check.admit(rival, hello(10 * rival, other, yours=Promise(), **said))
    assert ("start_over" in host.calls) == gives_way


def test_of_two_histories_that_nothing_tells_apart_neither_gives_way() -> None:
    """Older versions began both, and each has the other's node on record."""
    check, _, _ = node(LEGACY)
    check.admit(2, hello(21, LEGACY, cluster_id=6, leader=2, yours=Promise(99)))
    assert not check.history.is_superseded


def test_feature_levels_keep_the_numbers_that_released_versions_state() -> None:
    assert (RESTRICTIONS_LEVEL, ROLLBACK_LEVEL) == (3, 4)


@pytest.mark.parametrize(("is_latecomer", "origin"), [(True, 0), (False, 43)])
def test_a_founder_gives_way_to_an_empty_attempt_only_among_equals(is_latecomer: bool, origin: int) -> None:
    check, _, host = node(replace(OURS, is_latecomer=is_latecomer), FORMING, index=0)
    check.admit(2, hello(20, replace(OTHER, origin=origin), yours=Promise(), **EMPTY))
    assert "start_over" not in host.calls


def test_peers_are_greeted_once_more_when_the_cluster_is_formed() -> None:
    check, raft, host = node(OURS, FORMING, index=0)
    check.update()
    assert "greet_again" not in host.calls
    raft.step(2, InstallSnapshot(1, SnapshotMeta(10, 1, FORMED)), Store(20))
    check.update()
    check.update()
    assert host.calls.count("greet_again") == 1


def test_the_comparison_of_replicas_sees_rafts_term_and_members() -> None:
    raft = recorded()[1].raft
    view = RaftView(raft)
    assert (view.term, sorted(view.members()), view.has_store_records()) == (raft.term, [1, 2, 3], True)
