"""The simulated operator: seeds that must pass, and mutants that take one safeguard away and must be found.

RAFTKV_SIM_SEEDS and RAFTKV_SIM_FROM work as in test_cluster_seeds.py.
"""

from __future__ import annotations

import os
from collections import Counter
from functools import partial

import pytest

from raftkv.raft import core, replication
from raftkv.raft.types import INDEX_MAX, Promise
from raftkv.replica import recovery
from raftkv.replica.admission import check, evidence
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.replica.admission.history import History
from tests.simulator.operator import node
from tests.support.mutants import find_by_seed, named
from tests.support.seeds import play, replay

SEEDS = int(os.environ.get("RAFTKV_SIM_SEEDS", "120"))
FIRST = int(os.environ.get("RAFTKV_SIM_FROM", "0"))


@pytest.mark.slow
@pytest.mark.parametrize("part", [0, pytest.param(1, marks=pytest.mark.full)])
def test_operator_seeds(part: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(FIRST + part, FIRST + SEEDS, 2):
        counts.update(play(seed, operator=True).faults)
    reached = (
        "restore_some",
        "cloned_election",
        "store lost",
        "other_history",
        "cluster_lacks_writes",
        "original survives",
    )
    assert not [name for name in reached if not counts[name]]


def test_a_joining_node_stays_with_the_cluster_that_it_follows() -> None:
    assert replay(7105320, operator=True).faults["original survives"]


def test_a_joining_node_forgets_that_another_history_has_turned_it_away() -> None:
    replay(7511319, operator=True)


def test_a_node_that_awaits_a_backups_state_does_not_lead_without_it() -> None:
    replay(8002504, operator=True)


def test_a_node_that_is_starting_over_keeps_its_store_id() -> None:
    replay(8014214, operator=True)


def test_a_seed_decides_everything() -> None:
    assert play(3, operator=True) == play(3, operator=True)


def histories_mix(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(History, "excludes", lambda self, other: False)


def backups_are_not_told_apart(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(History, "excludes", lambda self, other: bool(self.id and other.id and self.id != other.id))


def a_second_cluster_goes_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AdmissionCheck, "_was_begun_beside", lambda self, rival, greeting: False)


def the_surviving_cluster_gives_way(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AdmissionCheck, "_was_begun_beside", lambda self, rival, greeting: True)


def stale_membership_refuses_peers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AdmissionCheck, "_is_removed", lambda self, peer, greeting: not self._raft.may_be_member(peer))


def a_late_greeting_is_proof(patch: pytest.MonkeyPatch) -> None:
    original = AdmissionCheck._objection_to_store

    def objection(self, sender, greeting):
        if refusal := original(self, sender, greeting):
            self._raft.promises[greeting.store.id] = Promise(greeting.store.id, 0, INDEX_MAX)
        return refusal

    patch.setattr(AdmissionCheck, "_objection_to_store", objection)


def greetings_never_reveal_lost_entries(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Promise, "is_broken_by", lambda self, store, term, last: False)


def a_rolled_back_node_keeps_its_id(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(node.OperatedNode, "renew_store", lambda self, witness: self.store)


def lost_writes_are_repaired_away(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replication, "_contradicts_commit", lambda raft, message: False)
    a_snapshot_hides_lost_writes(patch)


def a_snapshot_hides_lost_writes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(evidence.Evidence, "has_forked_from", lambda self, greeting: False)


def leaders_of_one_term_look_alike(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(check, "encode_batch", lambda groups: b"")


def the_term_of_a_copy_rises_by_one(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(core, "TERM_INCREMENT_FOR_COPY", 1)


def copies_repeat_revisions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(check, "JUMP_CONTEXT", b"")


def recover_counts_every_directory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(recovery, "is_on_record", lambda survivor, conf: True)


# Each mutant, and a seed that finds it.
MUTANTS = {
    histories_mix: 0,
    backups_are_not_told_apart: 36,
    a_second_cluster_goes_on: 241,
    the_surviving_cluster_gives_way: 18,
    stale_membership_refuses_peers: 100,
    a_late_greeting_is_proof: 31,
    greetings_never_reveal_lost_entries: 54,
    a_rolled_back_node_keeps_its_id: 17,
    lost_writes_are_repaired_away: 74,
    a_snapshot_hides_lost_writes: 74,
    leaders_of_one_term_look_alike: 59,
    the_term_of_a_copy_rises_by_one: 115,
    copies_repeat_revisions: 26,
    recover_counts_every_directory: 196,
}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("mutant", MUTANTS, ids=named)
@pytest.mark.full
def test_a_seed_finds_the_mutant(mutant) -> None:
    run = partial(play, operator=True, stored_as=named(mutant))
    seed, failure = find_by_seed(mutant, run, MUTANTS[mutant], 3000)
    assert str(failure).startswith(("InvariantViolation", "AssertionError")), failure
    run(seed)  # the failure is the mutant's
