"""Mutation tests of the simulator: each mutant patches one bug into raftkv, and some seed must find it.

`play(seed, ticks=150)` simulates a cluster with clients under random faults, checks Raft's invariants and the clients'
answers, and then requires progress without faults. It raises if a check fails. With `stored_as`, it uses the settings
in regressions/ that bear the mutant's name, if there are any.

`find_by_seed(mutant, run, known_seed, seed_count)` applies the mutant, and runs the known seed and then `seed_count`
others. It fails the test if all of them pass. A surviving mutant means that its rule is not checked, or that the
situation never occurs.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.raft import (
    automatic_changes,
    conf_changes,
    core,
    directories,
    leader_tick,
    quiet,
    quorum,
    reads,
    replication,
    snapshot,
)
from raftkv.raft.core import Raft
from raftkv.raft.log import Log
from raftkv.raft.messages import Append, InstallSnapshot
from raftkv.raft.quorum import VoteResult
from raftkv.raft.reads import ReadIndexQueue
from raftkv.raft.types import ConfChange, ConfState, DirectoryIdentity, DirectoryRecord, HardState
from raftkv.replica.effects import Forward
from raftkv.replica.proposals import ForwardFilter, Proposals
from raftkv.replica.replica import Replica
from raftkv.sim.disk import SimLog, SimState
from raftkv.sim.history import SimOperation
from raftkv.sim.node import SimNode
from tests.support.mutants import Patch, find_by_seed, named
from tests.support.seeds import play


def own_write_counts_before_it_is_done(patch: pytest.MonkeyPatch) -> None:
    """The leader counts itself toward a commit before its own write has reached the disk."""
    original = replication.maybe_commit

    def maybe_commit(raft: Raft) -> bool:
        stable, raft.log.stable = raft.log.stable, raft.log.last
        try:
            return original(raft)
        finally:
            raft.log.stable = stable

    patch.setattr(replication, "maybe_commit", maybe_commit)


def acknowledges_before_the_disk(patch: pytest.MonkeyPatch) -> None:
    """Raft sends votes and acknowledgements without waiting for the write that they confirm."""
    patch.setattr(Raft, "send_when_durable", Raft.send)


def holds_nothing_back(patch: pytest.MonkeyPatch) -> None:
    """The replica immediately sends the messages that Raft has told it to hold until a write is durable."""
    original = Replica._handle_ready

    def handle_ready(self: Replica, ready: Any) -> Any:
        effects = original(self, ready)
        if ready.messages_when_durable:
            effects.send.extend(ready.messages_when_durable)
        return effects

    patch.setattr(Replica, "_handle_ready", handle_ready)


def commits_entries_of_earlier_terms(patch: pytest.MonkeyPatch) -> None:
    """The leader commits an entry of an earlier term by counting replicas."""
    original = replication.maybe_commit

    def maybe_commit(raft: Raft) -> bool:
        start, raft.term_start_index = raft.term_start_index, 0
        try:
            return original(raft)
        finally:
            raft.term_start_index = start

    patch.setattr(replication, "maybe_commit", maybe_commit)


def votes_for_any_log(patch: pytest.MonkeyPatch) -> None:
    """A node votes for a candidate whose log is behind its own."""
    patch.setattr(Log, "up_to_date", lambda self, last_index, last_term: True)


def forgets_its_vote_in_a_crash(patch: pytest.MonkeyPatch) -> None:
    """The disk stores the term but not the vote, so a restarted node can vote twice in one term."""
    original = SimLog._set_hard_state

    def keep(self: SimLog, hard_state: HardState | None) -> None:
        original(self, hard_state)
        self.hard_state = HardState(self.hard_state.term, 0, self.hard_state.commit)

    patch.setattr(SimLog, "_set_hard_state", keep)


def reads_without_asking_a_quorum(patch: pytest.MonkeyPatch) -> None:
    """The leader serves a read without confirming with a quorum that it still leads."""
    patch.setattr(reads, "directories", SimpleNamespace(value_reached_by_quorum=lambda raft, own, tokens: own))
    # The leader also never steps down for lack of a quorum. Otherwise a deposed leader would seldom get a read.
    patch.setattr(leader_tick, "_quorum_active", lambda raft: True)


def reads_before_its_term_has_committed(patch: pytest.MonkeyPatch) -> None:
    """A new leader serves reads before it has committed an entry of its term, so its commit index may be stale."""
    original = ReadIndexQueue.begin_round

    def begin_round(self: ReadIndexQueue, token: int) -> None:
        start, self._raft.term_start_index = self._raft.term_start_index, 0
        try:
            original(self, token)
        finally:
            self._raft.term_start_index = start

    patch.setattr(ReadIndexQueue, "begin_round", begin_round)


def takes_what_was_sent_again_as_new(patch: pytest.MonkeyPatch) -> None:
    """The leader does not filter out forwarded commands that it has seen before, so it proposes them twice."""
    patch.setattr(ForwardFilter, "unseen", lambda self, term, origin, incarnation, commands: commands)


def proposes_in_another_term_than_it_was_sent_in(patch: pytest.MonkeyPatch) -> None:
    """The leader accepts commands that were forwarded in an earlier term, which their sender will send again."""
    original = Replica._receive_forward

    def receive_forward(self: Replica, sender: int, forward: Forward) -> None:
        original(self, sender, Forward(self.raft.term, forward.incarnation, forward.commands))

    patch.setattr(Replica, "_receive_forward", receive_forward)


def proposes_anew_while_the_first_may_still_come(patch: pytest.MonkeyPatch) -> None:
    """A node takes its commands of the current term for lost and resends them, although they may still commit."""
    original = Proposals.requeue_lost
    patch.setattr(Proposals, "requeue_lost", lambda self, term: original(self, term + 1))


def proposes_anew_what_a_snapshot_hides(patch: pytest.MonkeyPatch) -> None:
    """A node that installs a snapshot keeps the pending commands that the snapshot may include, and resends them."""
    patch.setattr(Proposals, "drop_possibly_in_snapshot", lambda self, term: [])


def does_not_send_again_on_a_new_stream(patch: pytest.MonkeyPatch) -> None:
    """After a reconnect, a node does not resend the commands and reads that the broken stream may have lost."""
    patch.setattr(Replica, "connected", lambda self, peer: None)


def calls_what_was_sent_failed(patch: pytest.MonkeyPatch) -> None:
    """A write that times out is reported as certainly failed, although it was sent and may still be applied."""
    original = SimNode.time_out

    def time_out(self: SimNode, operation: SimOperation) -> None:
        pending = self.unanswered_operations.get(operation)
        if pending is not None:
            pending.term = 0
        original(self, operation)

    patch.setattr(SimNode, "time_out", time_out)


def cuts_the_log_behind_a_state_that_is_not_durable(patch: pytest.MonkeyPatch) -> None:
    """Syncing the state has no effect, so the log is compacted beyond the state that survives a crash."""
    patch.setattr(SimState, "finish_sync", lambda self, store: None)


def believes_an_append_without_looking_where_it_joins(patch: pytest.MonkeyPatch) -> None:
    """A follower accepts an append without comparing the term of the preceding entry with its own."""
    original = replication.on_append

    def on_append(raft: Raft, sender: int, message: Append) -> None:
        if message.prev_index <= raft.log.last:
            message = Append(
                message.term,
                message.prev_index,
                raft.log.term(message.prev_index) or 0,
                message.entries,
                message.commit,
            )
        original(raft, sender, message)

    _handle(patch, Append, on_append)


def votes_of_any_store_count(patch: pytest.MonkeyPatch) -> None:
    """A candidate counts the vote of a node whose data directory has been replaced."""
    original = directories._result_on_record

    def result_on_record(raft: Raft, conf: ConfState, *, on_record: bool) -> tuple[VoteResult, bool]:
        if on_record and quorum.vote_result(conf, raft.candidacy.votes) is VoteResult.WON:
            return VoteResult.WON, False
        return original(raft, conf, on_record=on_record)

    patch.setattr(directories, "_result_on_record", result_on_record)


def acknowledgements_of_any_store_count(patch: pytest.MonkeyPatch) -> None:
    """The leader counts the acknowledgements of a node whose data directory has been replaced."""
    patch.setattr(
        directories,
        "value_reached_by_quorum",
        lambda raft, own, values: quorum.value_reached_by_quorum(raft.conf, {**values, raft.node_id: own}),
    )


def any_majority_forms_a_cluster(patch: pytest.MonkeyPatch) -> None:
    """A majority forms a new cluster without its founders, the members that must take part in forming it."""
    vote_result = quorum.vote_result
    value_reached_by_quorum = quorum.value_reached_by_quorum
    found = automatic_changes._propose_founding

    def found_by_those_here(raft: Raft) -> None:
        conf, raft.conf = raft.conf, replace(raft.conf, founders=(raft.node_id,))
        try:
            found(raft)
        finally:
            raft.conf = conf

    patch.setattr(quorum, "vote_result", lambda conf, votes: vote_result(replace(conf, founders=()), votes))
    patch.setattr(
        quorum,
        "value_reached_by_quorum",
        lambda conf, values: value_reached_by_quorum(replace(conf, founders=()), values),
    )
    patch.setattr(automatic_changes, "_propose_founding", found_by_those_here)


def a_copy_passes_for_the_original(patch: pytest.MonkeyPatch) -> None:
    """A copied data directory keeps the original's id, so its votes count although it may lack entries."""
    patch.setattr(DirectoryIdentity, "renewed", lambda self, directory_id: self)


def a_promotion_does_not_wait_for_the_store(patch: pytest.MonkeyPatch) -> None:
    """A learner becomes a voter although the membership does not record its data directory."""
    original = conf_changes._directories_after

    def stores_after(conf: ConfState, change: ConfChange, voters: set[int]) -> tuple[DirectoryRecord, ...]:
        return original(conf, change, voters & {record.node for record in (*conf.directories, *change.directories)})

    patch.setattr(conf_changes, "_directories_after", stores_after)


def a_late_snapshot_sets_the_log_back(patch: pytest.MonkeyPatch) -> None:
    """A follower accepts a delayed snapshot that is not ahead of its commit index."""
    original = snapshot.on_install_snapshot

    def on_install_snapshot(raft: Raft, sender: int, message: InstallSnapshot) -> None:
        commit = raft.log.commit
        raft.log.commit = min(commit, message.meta.index - 1)
        original(raft, sender, message)
        raft.log.commit = commit if raft.log.last >= commit else raft.log.commit

    _handle(patch, InstallSnapshot, on_install_snapshot)


def an_idle_leader_never_asks_for_replies(patch: pytest.MonkeyPatch) -> None:
    """An idle leader sends only quiet heartbeats, which ask for no reply, so it never learns who is still there."""
    original = quiet._quiet_heartbeat
    patch.setattr(quiet, "_quiet_heartbeat", lambda raft, now: original(raft, raft.last_full_round[1]))


def a_quiet_heartbeat_counts_as_answered(patch: pytest.MonkeyPatch) -> None:
    """The leader records a reply from every follower when it sends a quiet heartbeat, which nobody answers."""
    original = quiet._quiet_heartbeat

    def quiet_heartbeat(raft: Raft, now: int) -> Any:
        if heartbeat := original(raft, now):
            for progress in raft.progress.values():
                progress.last_reply_tick = now + raft.config.heartbeat_ticks
        return heartbeat

    patch.setattr(quiet, "_quiet_heartbeat", quiet_heartbeat)


def _handle(patch: pytest.MonkeyPatch, kind: type, handler: Callable[[Any, Any, Any], None]) -> None:
    """Make Raft handle messages of the class `kind` with `handler`."""
    patch.setitem(core._HANDLERS, kind, handler)


# Each mutant, and a seed that finds it.
MUTANTS = {
    own_write_counts_before_it_is_done: 2,
    acknowledges_before_the_disk: 0,
    holds_nothing_back: 0,
    commits_entries_of_earlier_terms: 27,
    votes_for_any_log: 28,
    forgets_its_vote_in_a_crash: 0,
    reads_without_asking_a_quorum: 2,
    takes_what_was_sent_again_as_new: 0,
    proposes_anew_while_the_first_may_still_come: 0,
    proposes_anew_what_a_snapshot_hides: 17,
    does_not_send_again_on_a_new_stream: 66,
    calls_what_was_sent_failed: 1,
    cuts_the_log_behind_a_state_that_is_not_durable: 7,
    votes_of_any_store_count: 36,
    acknowledgements_of_any_store_count: 28,
    any_majority_forms_a_cluster: 94,
    a_copy_passes_for_the_original: 15,
    a_promotion_does_not_wait_for_the_store: 26,
    a_late_snapshot_sets_the_log_back: 0,
    an_idle_leader_never_asks_for_replies: 0,
}
RARE = {
    reads_before_its_term_has_committed: 91,
    proposes_in_another_term_than_it_was_sent_in: 27,
    believes_an_append_without_looking_where_it_joins: 146,
    a_quiet_heartbeat_counts_as_answered: 4,
}
"""The mutants that few seeds find, each with one such seed."""


@pytest.mark.parametrize("mutant", MUTANTS, ids=named)
@pytest.mark.full
def test_some_seed_finds_it(mutant: Patch) -> None:
    find_by_seed(mutant, partial(play, ticks=150, stored_as=named(mutant)), known=MUTANTS[mutant], seeds_max=150)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", RARE, ids=named)
@pytest.mark.full
def test_some_seed_finds_even_this(mutant: Patch) -> None:
    find_by_seed(mutant, partial(play, ticks=150, stored_as=named(mutant)), known=RARE[mutant], seeds_max=1500)
