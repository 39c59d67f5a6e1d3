"""Which peers a node admits. tests/sim/test_operator.py plays whole clusters; these are the cases that it lacks."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.messages import Heartbeat, Vote
from raftkv.raft.types import (
    ConfState,
    Entry,
    EntryKind,
    EntryMark,
    HardState,
    Promise,
    SnapshotMeta,
    Store,
    StoreRecord,
    TermStart,
)
from raftkv.replica.admission import standing
from raftkv.replica.admission.evidence import Evidence, mark_of
from raftkv.replica.admission.gate import Caller, Gate
from raftkv.replica.admission.greeting import Greeting, Refusal, Verdict
from raftkv.replica.admission.history import LEGACY, History, history_at_start
from raftkv.replica.corruption_view import RaftView
from raftkv.replica.levels import FEATURE_LEVEL, RESTRICTIONS_LEVEL, ROLLBACK_LEVEL
from raftkv.sim.disk import SimLog
from raftkv.state.store import StateDamaged
from tests.unit.raft.harness import recorded

FORMED = ConfState((1, 2, 3), stores=tuple(StoreRecord(node, 10 * node, 5) for node in (1, 2, 3)))
FORMING = ConfState((1, 2, 3), founders=(1, 2))
OURS, OTHER = History(7, began_s=100), History(8, began_s=200)


class Host:
    def __init__(self) -> None:
        self.machine = SimpleNamespace(has_had_restrictions=False, has_had_rollback=False)
        self.calls = []

    def __getattr__(self, name):
        return lambda *args, **kwargs: self.calls.append(name) or ()


def log_at(index: int, conf: ConfState) -> SimLog:
    log = SimLog(conf)
    if index:
        log.install(SnapshotMeta(index, 1, conf), HardState(1, 0, index), "state-1")
    return log


def node(history: History = OURS, conf: ConfState = FORMED, index: int = 10, rejoins: bool = False):
    """Node 1, with store 10."""
    raft, host = Raft(1, RaftConfig(), log_at(index, conf), index, random.Random(1), Store(10)), Host()
    return (
        Gate(raft, history, host, cluster_id=5, incarnation=1, address="", redial_ticks=30, rejoins=rejoins),
        raft,
        host,
    )


def hello(store: int = 20, history: History | None = OURS, **fields) -> Greeting:
    usual = Greeting(cluster_id=5, level=FEATURE_LEVEL, store=Store(store), term=1, last=10, history=history)
    return replace(usual, **{"applied": 10, "has_data": True, "is_formed": True, "yours": Promise(10), **fields})


@pytest.mark.parametrize(
    ("feature", "level"), [("has_had_restrictions", RESTRICTIONS_LEVEL), ("has_had_rollback", ROLLBACK_LEVEL)]
)
def test_a_version_that_would_ignore_what_the_cluster_has_is_refused(feature: str, level: int) -> None:
    gate, _, host = node(LEGACY)
    older = hello(history=None, level=level - 1)
    assert isinstance(gate.admit(2, older), Caller)
    setattr(host.machine, feature, True)
    assert "start the node with the same version" in gate.admit(2, older).reason
    assert isinstance(gate.admit(2, replace(older, level=level)), Caller)


def test_the_first_version_is_refused_once_stores_are_on_record() -> None:
    first = Greeting(cluster_id=5)
    assert isinstance(node(LEGACY, ConfState((1, 2, 3)))[0].admit(2, first), Caller)
    assert "records its members' stores" in node(LEGACY)[0].admit(2, first).reason


@pytest.mark.parametrize(("store", "yours", "is_admitted"), [(20, 99, True), (21, 10, True), (21, 99, False)])
def test_an_older_version_is_foreign_only_if_no_record_ties_it_to_this_node(store, yours, is_admitted) -> None:
    answer = node()[0].admit(2, hello(store, None, level=3, yours=Promise(yours)))
    assert isinstance(answer, Caller) == is_admitted


def test_a_log_that_an_older_version_has_filled_takes_the_id_of_its_cluster() -> None:
    upgraded, _, _ = node(LEGACY)
    assert isinstance(upgraded.admit(2, hello()), Caller)
    assert upgraded.history == OURS
    peer, _, _ = node()
    assert isinstance(peer.admit(2, hello(history=LEGACY, leader=4)), Refusal)
    assert (peer.history, peer.standing) == (OURS, standing.GOOD), "it is no older history to give way to"


def test_a_node_that_joined_under_an_older_leader_is_no_earlier_history() -> None:
    gate, _, _ = node()
    gate.admit(4, hello(40, LEGACY, leader=2, applied=12, last=12))  # ahead of the leader's own stream
    assert (gate.history, gate.standing) == (OURS, standing.GOOD)


def test_the_records_say_which_history_was_first_even_if_the_clocks_do_not() -> None:
    gate, _, _ = node()
    gate.admit(2, hello(21, replace(OTHER, began_s=0), leader=4, yours=Promise()))
    assert not gate.history.is_superseded
    gate.admit(4, hello(40, OTHER, leader=4, yours=Promise(99)))
    assert gate.history.is_superseded


def test_a_node_that_has_returned_from_a_second_cluster_does_not_prove_that_one_earlier() -> None:
    returned, _, _ = node(replace(OURS, is_latecomer=True))
    returned.admit(4, hello(40, OTHER, leader=4, yours=Promise(99)))
    assert not returned.history.is_superseded
    left_behind, _, _ = node(OTHER)
    left_behind.admit(2, hello(21, returned.history, leader=4, yours=Promise()))
    assert left_behind.history.is_superseded


def test_an_unrelated_cluster_that_dials_a_reused_address_changes_nothing() -> None:
    gate, _, host = node(OTHER, rejoins=True)
    refusal = gate.admit(4, hello(40, cluster_id=6, leader=4, yours=Promise()))
    assert "cluster ID mismatch" in refusal.reason
    assert (gate.standing, set(host.calls)) == (standing.GOOD, {"term_starts"})


def test_a_founder_that_meets_the_cluster_during_an_election_drops_out_of_it() -> None:
    gate, raft, _ = node(History(), FORMING, index=0)
    blank = gate.admit(2, hello(21, History(), last=0, applied=0, has_data=False, is_formed=False, yours=Promise()))
    raft.campaign()
    gate.admit(3, hello(30, yours=Promise(11)))
    assert raft.role.name == "FOLLOWER"
    assert not gate.screen(blank, Vote(1, 0, 0, transfer=False))


def test_no_vote_is_given_before_every_running_voter_could_say_what_it_knows() -> None:
    gate, raft, _ = node()
    candidate, vote = gate.admit(2, hello()), Vote(2, 10, 1, transfer=False)
    assert not gate.trusts(candidate)
    assert (gate.screen(candidate, vote), gate.screen(candidate, Heartbeat(2, 0, 1))) == (False, True)
    witness = gate.admit(3, hello(30, last=12, committed=EntryMark(12, 1)))
    assert (gate.screen(candidate, vote), raft.commit_floor) == (True, (1, 12))
    gate.closed(witness)
    assert raft.commit_floor == (0, 0), "a node that is gone blocks no election"


def test_only_a_peer_that_knows_more_can_say_that_a_node_was_removed() -> None:
    gate, _, _ = node()
    assert isinstance(gate.admit(4, hello(40, applied=11)), Caller)
    assert gate.admit(4, hello(40, applied=9)).verdict is Verdict.REMOVED
    gate.refused_by(2, Refusal("node 1 is no member"))  # from an older version, which may have been away
    assert gate.standing == standing.GOOD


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
    gate, raft, host = node(History(), FORMING, index=0)
    host.renew_store = lambda witness: raft.store.renewed(11)
    gate.admit(2, hello(yours=Promise(10, last=5)))
    assert (raft.store.id, raft.is_barred) == (11, True)


def test_a_saved_history_that_is_too_short_is_damage() -> None:
    with pytest.raises(StateDamaged, match="history"):
        history_at_start(OURS.encode()[:-1], log_at(0, FORMED), state_hash=0)
