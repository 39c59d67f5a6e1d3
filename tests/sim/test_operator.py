"""Simulated clusters survive an operator's mistakes, and the simulation notices when a safeguard is missing.

`play(seed, operator=True)` simulates nodes while an operator restores backups, copies, rolls back and empties data
directories, and changes the membership at random. The operator then follows the nodes' advice, which must lead to one
healthy cluster. The run raises `SeedFailed` if a check fails, so a test needs no assertion of its own. Otherwise it
returns a report, whose `faults` counts the events by name. `replay` does the same with the stored settings under which
a seed once found a bug.

A *lineage* is all data that stems from one bootstrap, restore or recovery. Nodes of different lineages
must not mix. Each data directory has a random id. A *greeting* is the description of its lineage,
store and log with which a node opens a stream to a peer.

RAFTKV_SIM_SEEDS=N runs N seeds, and RAFTKV_SIM_FROM=M starts with seed M.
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
from raftkv.replica.admission.lineage import Lineage
from tests.simulator.operator import node
from tests.support.mutants import find_by_seed, named
from tests.support.seeds import play, replay

SEEDS = int(os.environ.get("RAFTKV_SIM_SEEDS", "120"))
FIRST = int(os.environ.get("RAFTKV_SIM_FROM", "0"))


@pytest.mark.slow
@pytest.mark.parametrize("part", [0, pytest.param(1, marks=pytest.mark.full)])
def test_operator_seeds(part: int) -> None:
    """Half of the seeds pass all checks, and between them they reach each of the rare situations below."""
    counts: Counter[str] = Counter()
    for seed in range(FIRST + part, FIRST + SEEDS, 2):
        counts.update(play(seed, operator=True).faults)
    reached = (
        # The operator restores some nodes from backups.
        "restore_some",
        # Copies of the data directories elect a leader.
        "cloned_election",
        # A node learns from a peer that its directory was rolled back.
        "store lost",
        # A node starts over without its data, because the running cluster has another lineage.
        "other_history",
        # A node sets its data aside, because it has writes that the cluster lacks.
        "cluster_lacks_writes",
        # The first cluster keeps a majority to the end of the run.
        "original survives",
    )
    assert not [name for name in reached if not counts[name]]


def test_a_joining_node_stays_with_the_cluster_that_it_follows() -> None:
    """A joining node does not give way to another lineage. The first cluster survives this run, as it must."""
    assert replay(7105320, operator=True).faults["original survives"]


def test_a_joining_node_forgets_that_another_history_has_turned_it_away() -> None:
    """This run passes its checks only if a refusal by a cluster of another lineage has no lasting effect."""
    replay(7511319, operator=True)


def test_a_node_that_awaits_a_backups_state_does_not_lead_without_it() -> None:
    """This run passes its checks only if an empty node does not lead a cluster that begins from a backup."""
    replay(8002504, operator=True)


def test_a_node_that_is_starting_over_keeps_its_store_id() -> None:
    """This run passes its checks only if a node that is about to set its data aside takes no new id for it."""
    replay(8014214, operator=True)


def test_a_seed_decides_everything() -> None:
    assert play(3, operator=True) == play(3, operator=True)


def histories_mix(patch: pytest.MonkeyPatch) -> None:
    """A node admits peers of any lineage."""
    patch.setattr(Lineage, "excludes", lambda self, other: False)


def backups_are_not_told_apart(patch: pytest.MonkeyPatch) -> None:
    """Nodes that were restored from different backups admit each other until both lineages have an id."""
    patch.setattr(Lineage, "excludes", lambda self, other: bool(self.id and other.id and self.id != other.id))


def a_second_cluster_goes_on(patch: pytest.MonkeyPatch) -> None:
    """A cluster that was begun beside a running one never gives way, so both take writes."""
    patch.setattr(AdmissionCheck, "_was_begun_beside", lambda self, rival, greeting: False)


def the_surviving_cluster_gives_way(patch: pytest.MonkeyPatch) -> None:
    """A node gives way to any other lineage that has a leader, even if its own cluster is the older one."""
    patch.setattr(AdmissionCheck, "_was_begun_beside", lambda self, rival, greeting: True)


def stale_membership_refuses_peers(patch: pytest.MonkeyPatch) -> None:
    """A node treats every peer that it does not know as removed, although its own membership may be out of date."""
    patch.setattr(AdmissionCheck, "_is_removed", lambda self, peer, greeting: not self._raft.may_be_member(peer))


def a_late_greeting_is_proof(patch: pytest.MonkeyPatch) -> None:
    """A greeting that shows too short a log bars the sender's directory for good, although it may only be delayed."""
    original = AdmissionCheck._objection_to_directory

    def objection(self, sender, greeting):
        if refusal := original(self, sender, greeting):
            self._raft.promises[greeting.directory.id] = Promise(greeting.directory.id, 0, INDEX_MAX)
        return refusal

    patch.setattr(AdmissionCheck, "_objection_to_directory", objection)


def greetings_never_reveal_lost_entries(patch: pytest.MonkeyPatch) -> None:
    """Nobody notices that a directory has a lower term or a shorter log than its peers have seen in it."""
    patch.setattr(Promise, "is_broken_by", lambda self, directory, term, last: False)


def a_rolled_back_node_keeps_its_id(patch: pytest.MonkeyPatch) -> None:
    """A node that learns that its directory was rolled back keeps the directory's id, so its votes still count."""
    patch.setattr(node.OperatedNode, "renew_directory_id", lambda self, witness: self.directory)


def lost_writes_are_repaired_away(patch: pytest.MonkeyPatch) -> None:
    """A follower notices neither in an append nor in a greeting that the leader lacks its committed entries."""
    patch.setattr(replication, "_contradicts_commit", lambda raft, message: False)
    a_snapshot_hides_lost_writes(patch)


def a_snapshot_hides_lost_writes(patch: pytest.MonkeyPatch) -> None:
    """Greetings never reveal conflicting committed entries, so a snapshot can overwrite them without an alarm."""
    patch.setattr(evidence.Evidence, "has_forked_from", lambda self, greeting: False)


def leaders_of_one_term_look_alike(patch: pytest.MonkeyPatch) -> None:
    """A leader's first entry has no random mark, so the logs of two leaders of one term cannot be told apart."""
    patch.setattr(check, "encode_batch", lambda groups: b"")


def the_term_of_a_copy_rises_by_one(patch: pytest.MonkeyPatch) -> None:
    """Copied directories elect a leader in the very next term, which their originals may have used already."""
    patch.setattr(core, "TERM_INCREMENT_FOR_COPY", 1)


def copies_repeat_revisions(patch: pytest.MonkeyPatch) -> None:
    """A cluster that starts from copied directories does not raise its revision, so it uses revisions again."""
    patch.setattr(check, "JUMP_SIZE", 0)


def recover_counts_every_directory(patch: pytest.MonkeyPatch) -> None:
    """A recovery trusts every directory to hold all that its member has acknowledged, even a rolled-back one."""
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
    """With the mutant's bug patched in, its known seed or one of 3,000 others fails a check of the simulation."""
    run = partial(play, operator=True, stored_as=named(mutant))
    seed, failure = find_by_seed(mutant, run, known=MUTANTS[mutant], seeds_max=3000)
    # A check has failed. Any other exception would mean that the mutant itself is broken.
    assert str(failure).startswith(("InvariantViolation", "AssertionError")), failure
    # `find_by_seed` has removed the patch. The same seed now passes, so the mutant has caused the failure.
    run(seed)
