"""Tests the exhaustive search: the quick searches pass on the real core, and each classic bug of Raft is found.

A *search* brings three real Raft cores into a starting state. It then allows a few events, such as timeouts, proposals
and restarts, and lets any message be lost, repeated or delayed. Its name describes that situation.
`Explorer(search).run()` visits every reachable state, breadth first, and returns their number. If a state breaks an
invariant, it raises a `Violation`, whose first line names the invariant and whose other lines are the steps.
"""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftkv.raft import directories, membership, quorum, reads, ready_builder, replication
from raftkv.raft.core import Raft
from raftkv.raft.log import Log
from raftkv.raft.reads import ReadIndexQueue
from raftkv.raft.types import HardState, Promise
from raftkv.replica.admission.check import AdmissionCheck
from tests.soak.search.explorer import Explorer, Violation
from tests.soak.search.node import Dice
from tests.soak.search.searches import QUICK
from tests.support.mutants import named

BY_NAME = {search.name: search for search in QUICK}


@pytest.mark.full
@pytest.mark.parametrize("name", BY_NAME)
def test_no_state_breaks_an_invariant(name):
    """The search ends without a violation. The lower bound rules out a search in which nothing can happen."""
    assert Explorer(BY_NAME[name]).run()[f"states of {name}"] > 100


def without(patch, owner, function, *fields):
    """Make `owner.function` see 0 in these fields of its `Raft`, which disables the checks that use them.

    Afterwards each field gets its old value back, unless the function has set it.
    """
    original = getattr(owner, function)

    def mutated(first, *arguments):
        raft = first if isinstance(first, Raft) else first._raft
        saved = {field: getattr(raft, field) for field in fields}
        vars(raft).update(dict.fromkeys(fields, 0))
        try:
            return original(first, *arguments)
        finally:
            vars(raft).update({field: getattr(raft, field) or value for field, value in saved.items()})

    patch.setattr(owner, function, mutated)


def commits_an_older_term_by_counting(patch):
    """The leader commits an entry of an earlier term by counting replicas."""

    def maybe_commit(raft):
        matches = {peer: progress.match for peer, progress in raft.progress.items()}
        return raft.log.commit_to(directories.value_reached_by_quorum(raft, raft.log.stable, matches))

    patch.setattr(replication, "maybe_commit", maybe_commit)


def does_not_persist_its_vote(patch):
    """A node does not store its vote, so after a restart it can vote again in the same term."""
    patch.setattr(ready_builder, "HardState", lambda term, vote, commit: HardState(term, 0, commit))


def votes_for_any_log(patch):
    """A node votes for a candidate whose log is behind its own."""
    patch.setattr(Log, "up_to_date", lambda self, last_index, last_term: True)


def acknowledges_before_the_sync(patch):
    """A node sends its acknowledgements before its log is durable."""
    patch.setattr(Raft, "send_when_durable", Raft.send)


def reads_before_its_term_has_committed(patch):
    """A new leader serves reads before it has committed an entry of its term, so its commit index may be stale."""
    without(patch, ReadIndexQueue, "begin_round", "term_start_index")
    patch.setattr(ReadIndexQueue, "needs_round", property(lambda self: bool(self._waiting)))


def reads_without_a_quorum(patch):
    """The leader serves reads without confirming with a majority that it still leads."""
    patch.setattr(reads, "directories", SimpleNamespace(value_reached_by_quorum=lambda raft, own, tokens: own))


def numbers_its_reads_alike_after_a_restart(patch):
    """Each process of a node gives its reads the same numbers, so a reply to an earlier process answers a new read.

    `Dice` is the search's source of random numbers.
    """
    patch.setattr(Dice, "getrandbits", lambda self, bits: 0)


def changes_before_its_term_has_committed(patch):
    """A new leader proposes a membership change before it has committed an entry of its term."""
    without(patch, membership, "propose", "term_start_index")


def allows_two_changes_at_once(patch):
    """The leader proposes a membership change while an earlier one is still pending."""
    without(patch, membership, "propose", "pending_conf_index")


def ignores_the_old_voters(patch):
    """In a joint configuration, a majority of the new voters commits an entry without a majority of the old ones."""
    original = quorum.value_reached_by_quorum
    patch.setattr(quorum, "value_reached_by_quorum", lambda conf, values: original(replace(conf, outgoing=()), values))


def counts_the_vote_of_an_emptied_disk(patch):
    """A candidate counts the vote of a member whose data directory has been replaced by an empty one."""
    patch.setattr(directories, "vote_result", lambda raft: (quorum.vote_result(raft.conf, raft.candidacy.votes), False))


def believes_no_witness_of_a_rollback(patch):
    """A node with a rolled-back disk votes, although its peers know that it has lost acknowledged entries."""
    patch.setattr(Promise, "is_broken_by", lambda self, directory, term, last: False)
    patch.setattr(AdmissionCheck, "_set_commit_floor", lambda self: None)


def votes_before_its_peers_have_connected(patch):
    """A starting node votes before its peers have had the chance to tell it that its disk was rolled back."""
    patch.setattr(AdmissionCheck, "_is_waiting_for_greetings", lambda self: False)


# Each row has a mutant, the search that finds it, and words from the invariant that it breaks.
MUTANTS = [
    (commits_an_older_term_by_counting, "the end of Figure 8", "leader completeness"),
    (does_not_persist_its_vote, "two candidates", "election safety"),
    (votes_for_any_log, "a lost disk without admission checks", "leader completeness"),
    (acknowledges_before_the_sync, "unsynced writes", "durability"),
    (reads_before_its_term_has_committed, "a read across an election", "stale read"),
    (reads_without_a_quorum, "a read across an election", "stale read"),
    (numbers_its_reads_alike_after_a_restart, "a follower's reads across a crash", "stale read"),
    (changes_before_its_term_has_committed, "a new leader's change", "the term's first commit"),
    (allows_two_changes_at_once, "two removals", "two changes"),
    (ignores_the_old_voters, "a joint change", "durability"),
    (counts_the_vote_of_an_emptied_disk, "a lost disk without admission checks", "leader completeness"),
    (believes_no_witness_of_a_rollback, "a rolled-back disk", "leader completeness"),
    (votes_before_its_peers_have_connected, "a rolled-back disk", "leader completeness"),
]


@pytest.mark.parametrize(("mutant", "name", "invariant"), MUTANTS, ids=[named(row[0]) for row in MUTANTS])
@pytest.mark.full
def test_mutant_is_found(mutant, name, invariant, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(Violation) as raised:
        Explorer(BY_NAME[name]).run()
    assert invariant in str(raised.value).splitlines()[0], raised.value


@pytest.mark.full
def test_the_trace_of_a_mutant_is_a_shortest_one(monkeypatch):
    does_not_persist_its_vote(monkeypatch)
    with pytest.raises(Violation) as raised:
        Explorer(BY_NAME["two candidates"]).run()
    # Two leaders of one term take two timeouts, two votes of node 1 with a restart between them, and two replies.
    assert "Then, in 7 steps" in str(raised.value)
    assert "1: restart\n       -> follower in term 2" in str(raised.value)
