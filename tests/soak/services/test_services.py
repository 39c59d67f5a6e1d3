"""Tests the simulation of whole nodes: fixed seeds pass, a seed determines its run, and each mutant is found.

`ServiceSimulation(seed)` draws some features (such as watches, locks, users or the SDK) and some kinds of fault. Its
method `play` runs real nodes and their clients in virtual time, and compares every answer with a model of the committed
log. It raises `SeedFailed` if an answer is wrong, a call never ends, or a node keeps something for a client that has
gone. Otherwise it returns how often each case has occurred. `run(seed, 0)` does the same in one call.
"""

from __future__ import annotations

import asyncio
import gc
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from raftkv.client import clock
from raftkv.client.calls import pipeline
from raftkv.raft import automatic_changes, quiet
from raftkv.raft.messages import TimeoutNow
from raftkv.replica.leases.lookahead import Lookahead
from raftkv.replica.leases.manager import LeaseManager
from raftkv.server.auth.access import Access, Caller
from raftkv.server.consensus import Consensus
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.freshness import Freshness
from raftkv.server.runtime.ticker import Ticker
from raftkv.server.services import lock_queue
from raftkv.server.watch.buffers import Listener
from raftkv.server.watch.hub import WatchHub
from raftkv.state import machine
from raftkv.state.index.live_index import LiveIndex
from raftkv.state.machine import StateMachine
from raftkv.state.records.prefix_quotas import PrefixQuotas
from raftkv.state.records.sessions import SessionAnswers
from tests.soak.services import run
from tests.soak.services.replay import output_of_another_process
from tests.soak.services.world import ServiceSimulation
from tests.support.mutants import Patch, find_by_seed
from tests.support.virtual.loop import Loop, Scheduler

pytestmark = pytest.mark.timeout(600)

# These are the counted cases that the seeds must reach between them.
COVERED = (
    *("installed snapshots", "leader changes", "requests on session streams", "checked reads", "checked writes"),
    *("watch events", "watch fragments", "progress notices", "resumed watches", "watches ended by compaction"),
    *("locks granted after a wait", "withdrawn waiters", "guarded writes", "observed leaders", "expired leases"),
    *("writes refused for a permission", "reads refused for a permission", "watches ended by a revocation"),
    *("writes refused for a quota", "space alarms", "key compactions", "bounded reads without the leader"),
    *("calls while a batch is half applied", "batches written in parts", "renewals during a large command"),
    *("leaders frozen while idle", "heartbeats sent asleep", "heartbeats received asleep"),
    *("added members", "removed members", "replaced disks", "retries of executed writes", "SDK locks"),
    *("SDK watch events", "SDK writes with an unknown outcome", "leases that the SDK has kept"),
    "locks that the SDK has lost",
)
# Few seeds have the features that these cases need, and playing the others in search of them would take minutes.
IS_POSSIBLE = {
    "leases that the SDK has kept": lambda world: "SDK" in world.features and world.checks_holders,
    "locks that the SDK has lost": lambda world: "SDK" in world.features,
}


@pytest.mark.timeout(20)
def test_a_loop_can_be_killed_after_a_callback_has_raised() -> None:
    """The virtual event loop must still cancel its tasks if an error has ended an iteration halfway.

    Every failing seed ends in that way, and a hang here would hide its report.
    """
    scheduler = Scheduler(0)
    loop = Loop(scheduler, "node")
    loop.call_soon(divmod, 1, 0)
    # The first step of the task is queued behind the failing callback, in the same iteration.
    task = loop.create_task(asyncio.sleep(1))
    try:
        with pytest.raises(ZeroDivisionError):
            scheduler.run(task)
        loop.kill()
    finally:
        asyncio._set_running_loop(None)
    assert task.cancelled()


@pytest.mark.slow
def test_a_few_seeds_pass() -> None:
    counts = sum((ServiceSimulation(seed).play() for seed in range(10)), Counter[str]())
    assert counts["checked writes"]


@pytest.mark.full
def test_seeds_pass_and_exercise_every_feature() -> None:
    """The first 40 seeds pass. Further seeds are played only while they may reach a case that is still missing."""
    counts = Counter[str]()
    # A change to raftkv turns each seed into another run, which may miss a rare case. So there are spare seeds.
    for seed in range(400):
        world = ServiceSimulation(seed)
        missing = [name for name in COVERED if not counts[name]]
        if seed < 40 or any(name not in IS_POSSIBLE or IS_POSSIBLE[name](world) for name in missing):
            counts += world.play()
        elif not missing:
            break
    assert [name for name in COVERED if not counts[name]] == []


def test_a_deposed_first_leader_starts_over_and_catches_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In every twentieth seed, the winner of the first election is cut off before it reaches anybody.

    The others form the cluster without it, so it must discard its data and join them. The run checks that it catches
    up.
    """
    monkeypatch.chdir(tmp_path)
    assert any(run(seed, 0)["nodes that started over"] for seed in range(79, 1000, 20))
    # The disks are simulated, so starting over must not touch the real working directory.
    assert list(tmp_path.iterdir()) == []


def events_of(seed: int) -> str:
    """Play a seed, and return the trace of all its events."""
    world = ServiceSimulation(seed)
    world.play()
    return "\n".join(world.events())


@pytest.mark.slow
def test_a_seed_determines_the_run_in_any_process() -> None:
    """A seed with most features and faults gives the same trace twice here, and once more with another hash seed."""
    seed = next(
        seed
        for seed in range(1000)
        if len(ServiceSimulation(seed).features) >= 7 and len(ServiceSimulation(seed).faults) >= 5
    )
    events = events_of(seed)
    assert events_of(seed) == events
    script = f"from tests.soak.services.test_services import events_of; print(events_of({seed}), end='')"
    assert output_of_another_process(script) == events


def reads_skip_the_quorum(patch: pytest.MonkeyPatch) -> None:
    """A node serves a linearizable read from its own state, without asking for a read index."""

    async def read_barrier(self: Consensus, deadline: float | None) -> None:
        pass

    patch.setattr(Consensus, "read_barrier", read_barrier)


def watches_skip_what_a_snapshot_brings(patch: pytest.MonkeyPatch) -> None:
    """After a node has installed a snapshot, its watches skip the revisions that came with the snapshot."""

    def switch(self: WatchHub, new: StateMachine) -> None:
        self._machine, self.revision = new, new.revision

    patch.setattr(WatchHub, "_switch_machine", switch)


def waiters_overtake_their_predecessors(patch: pytest.MonkeyPatch) -> None:
    """A waiter looks for its predecessor under the wrong name, finds none, and takes a lock that is still held."""
    original = lock_queue._own_and_predecessor_txn
    patch.setattr(lock_queue, "_own_and_predecessor_txn", lambda name, key, revision: original(b"no", key, revision))


def waiters_sleep_through_a_release(patch: pytest.MonkeyPatch) -> None:
    """A waiter's watch begins one revision late, so the waiter can miss the release of the lock."""
    original = Listener.add

    def add(self: Listener, key: bytes, stop: bytes, start_revision: int, **options: Any) -> None:
        # Only the waiters of locks give options, so other watches are not affected.
        original(self, key, stop, start_revision + bool(options), **options)

    patch.setattr(Listener, "add", add)


def watches_outlive_their_permission(patch: pytest.MonkeyPatch) -> None:
    """A watch goes on after its user has lost the permission to read the keys."""
    patch.setattr(Access, "on_applied", lambda self: None)


def reads_need_no_permission(patch: pytest.MonkeyPatch) -> None:
    """A node does not check the caller's permissions for a transaction that only reads."""
    patch.setattr(Caller, "check_txn", lambda self, request: None)


def quotas_refuse_nothing(patch: pytest.MonkeyPatch) -> None:
    """A write succeeds although it exceeds the quota of its prefix."""
    patch.setattr(PrefixQuotas, "check_writes", lambda self, reader, writes: iter(()))


def the_sweep_frees_no_space(patch: pytest.MonkeyPatch) -> None:
    """The history that a compaction removes is not subtracted from the size of the database."""
    original = machine.sweep_step
    patch.setattr(machine, "sweep_step", lambda *arguments: original(*arguments)._replace(bytes=0))


def the_sweep_goes_too_far(patch: pytest.MonkeyPatch) -> None:
    """A compaction also removes history that the compact revision still needs."""
    original = machine.sweep_step
    patch.setattr(machine, "sweep_step", lambda store, at, revision, most: original(store, at, revision + 1, most))


def a_refresh_counts_before_it_is_confirmed(patch: pytest.MonkeyPatch) -> None:
    """A node takes its state to be fresh without the leader's confirmation, so a bounded read can be too stale."""
    patch.setattr(Freshness, "refresh", lambda self: setattr(self, "_last_refresh_started_at", self._clock()))


def readers_see_half_a_batch(patch: pytest.MonkeyPatch) -> None:
    """Reads see the writes of a batch of entries while that batch is only partly applied."""
    patch.setattr(StateMachine, "visible", property(lambda self: self.store))
    patch.setattr(LiveIndex, "before_batch", lambda self: self)


def a_heartbeat_sent_asleep_reaches_nobody(patch: pytest.MonkeyPatch) -> None:
    """An idle leader sends a useless message in place of each heartbeat that is due while its Raft core sleeps."""
    original = quiet.send_ahead
    patch.setattr(quiet, "send_ahead", lambda raft, ticks: original(raft, ticks) and TimeoutNow(raft.term, 0))


def a_prolonged_sleep_ends_late(patch: pytest.MonkeyPatch) -> None:
    """An idle follower sleeps 20 ticks too long, so it notices the failure of its leader late."""
    original = Ticker.prolong

    def prolong(self: Ticker, ticks: int) -> None:
        # The condition limits the bug to followers.
        original(self, ticks + 20 * (self._timer is not None))

    patch.setattr(Ticker, "prolong", prolong)


def a_new_leader_renews_nothing_until_it_has_applied_its_first_entry(patch: pytest.MonkeyPatch) -> None:
    """A new leader that is still applying a large command answers no renewals, so holders lose their leases."""
    original = LeaseManager.renew_while_applying
    patch.setattr(LeaseManager, "renew_while_applying", lambda self, at: self.lessor.term and original(self, at))


def a_lease_is_renewed_although_it_ends_behind_a_large_command(patch: pytest.MonkeyPatch) -> None:
    """The leader confirms a renewal although a committed entry, which it has not applied yet, ends the lease."""
    patch.setattr(Lookahead, "is_undecided", lambda self, lease: False)


def a_clean_stop_leaves_half_a_batch(patch: pytest.MonkeyPatch) -> None:
    """A node that stops cleanly does not undo a batch that it has only partly written."""
    patch.setattr(NodeStorage, "close", lambda self: None)


def a_session_forgets_its_answers(patch: pytest.MonkeyPatch) -> None:
    """A session's answers are not stored, so after a restart a node no longer knows the outcome of a retried write."""
    patch.setattr(SessionAnswers, "encode", lambda self: self.acknowledged.to_bytes(8))


def the_sdk_calls_an_unknown_outcome_a_failure(patch: pytest.MonkeyPatch) -> None:
    """The SDK reports a plain failure for a write that may have been executed."""
    patch.setattr(pipeline, "outcome_unknown_error", pipeline.error_from_fault)


def the_sdk_trusts_its_lease_too_long(patch: pytest.MonkeyPatch) -> None:
    """The SDK takes a lease to be alive for one and a half TTLs after a renewal."""
    patch.setattr(clock, "lease_deadline", lambda sent_at, ttl_s: sent_at + 1.5 * ttl_s)


def a_lock_with_a_holder_seems_free(patch: pytest.MonkeyPatch) -> None:
    """The index reports every range as empty, so a node grants a lock that already has a holder."""
    patch.setattr(LiveIndex, "is_empty", lambda self, source, start, stop: True)


def a_new_member_is_never_promoted(patch: pytest.MonkeyPatch) -> None:
    """The leader does not promote a new member that has caught up, so the member stays a learner."""
    patch.setattr(automatic_changes, "_promote_learners", lambda raft, previous_commit: None)


# Each row has a mutant and a seed that finds it.
MUTANTS = (
    (a_session_forgets_its_answers, 23),
    (the_sdk_calls_an_unknown_outcome_a_failure, 10),
    (the_sdk_trusts_its_lease_too_long, 0),
    (a_lock_with_a_holder_seems_free, 6),
    (a_new_member_is_never_promoted, 4),
    (a_clean_stop_leaves_half_a_batch, 32),
    (a_new_leader_renews_nothing_until_it_has_applied_its_first_entry, 40),
    (a_lease_is_renewed_although_it_ends_behind_a_large_command, 28),
    (reads_skip_the_quorum, 0),
    (watches_skip_what_a_snapshot_brings, 24),
    (waiters_overtake_their_predecessors, 2),
    (waiters_sleep_through_a_release, 40),
    (watches_outlive_their_permission, 1),
    (reads_need_no_permission, 1),
    (quotas_refuse_nothing, 4),
    (the_sweep_frees_no_space, 2),
    (the_sweep_goes_too_far, 15),
    (a_refresh_counts_before_it_is_confirmed, 2),
    (readers_see_half_a_batch, 2),
    (a_heartbeat_sent_asleep_reaches_nobody, 1),
    (a_prolonged_sleep_ends_late, 1),
)


@pytest.mark.parametrize(("mutant", "seed"), MUTANTS, ids=[mutant.__name__ for mutant, _ in MUTANTS])
@pytest.mark.full
# A seed that fails abandons the SDK's tasks.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_seed_finds_the_mutant(mutant: Patch, seed: int) -> None:
    """`find_by_seed` applies the mutant and plays `seed`. If that passes, one of the seeds from 0 on must fail."""
    _, failure = find_by_seed(mutant, lambda seed: run(seed, 0), seed, seeds_max=200)
    assert not isinstance(failure.__cause__, TypeError | AttributeError), "the mutant itself is broken"
    # Free the abandoned tasks now, or they would warn during a later test.
    del failure
    gc.collect()
