"""Tests the simulation of applications: fixed seeds pass, a seed determines its run, and each rule finds its mutants.

`ApplicationSimulation(seed)` draws a few of the `APPLICATIONS`, each of which uses one recipe. Its method `play` runs
them on the real SDK and three nodes in virtual time. Most seeds inject faults, and the others only restart the
applications' processes in an orderly way. `run(seed)` does the same in one call, and returns how often each fault and
event has occurred.

A run raises `SeedFailed` if it breaks one of four rules: "recovery" (all workers work again after the faults), "safety"
(the guarantees of the recipes), "truthful logs" (errors are logged in trouble, only then, and with its real cause), and
"no leftovers" (no task or lease outlives its client).
"""

import gc
import hashlib
from collections import Counter

import pytest

from tests.soak.applications import mutants, run
from tests.soak.applications.recipes import APPLICATIONS, caches, locks, queues, sagas, tasks, views
from tests.soak.applications.world import ApplicationSimulation
from tests.soak.services.replay import output_of_another_process
from tests.support.mutants import find_by_seed

pytestmark = pytest.mark.timeout(600)

GATE_SEEDS = (24, 62, 140, 468)
FAULTS = (
    *("kill node", "stop node", "freeze node", "isolate node", "lose quorum", "compact", "long outages"),
    *("reset connections", "forget connections", "black hole", "strand calls"),
    *("fill cluster", "revoke permission", "long refusals"),
    *("stalls", "ambushes", "killed processes", "stopped processes"),
)
EVENTS = (
    *("lost leases", "logged errors", "writes that omit their guards"),
    *("late writes after a release", "late writes refused after a loss"),
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", GATE_SEEDS)
def test_a_seed_passes(seed):
    """`run` raises if the seed breaks a rule."""
    run(seed)


def test_the_seeds_of_the_gate_run_every_application_and_every_kind_of_run():
    """Together, the seeds have every application, a run without faults, one with a long refusal, and one with users.

    If this test fails after an application was added, choose other seeds.
    """
    worlds = [ApplicationSimulation(seed) for seed in GATE_SEEDS]

    assert {type(application) for world in worlds for application in world.applications} == set(APPLICATIONS)
    assert {world.has_faults for world in worlds} == {True, False}
    assert any(world.has_faults and world.faults.long_refusal for world in worlds)
    assert any(world.has_users for world in worlds)


@pytest.mark.full
def test_seeds_pass_and_exercise_every_application_and_fault():
    counts = sum(map(run, range(100, 140)), Counter())

    wanted = (*FAULTS, *EVENTS, *(f"work of {each.__name__}" for each in APPLICATIONS))
    never_seen = [name for name in wanted if not counts[name]]
    assert never_seen == []


def digests_of(seeds):
    """Play the seeds in the given order, and return a hash of each one's events, ordered by seed."""
    digests = {}
    for seed in seeds:
        world = ApplicationSimulation(seed)
        world.play()
        digests[seed] = hashlib.sha256("\n".join(world.events()).encode()).hexdigest()
    return sorted(digests.items())


@pytest.mark.full
def test_a_seed_determines_the_run_in_any_process_and_after_any_other_run():
    """A process with another hash seed plays the seeds in the opposite order, and gets the same events."""
    script = f"from tests.soak.applications.test_applications import digests_of; print(digests_of({GATE_SEEDS}))"

    assert output_of_another_process(script).strip() == str(digests_of(reversed(GATE_SEEDS)))


# Each row has a function that patches a bug into raftkv, an application that can show the bug (or None for any), a seed
# that finds the bug, and words from the first line of that seed's failure.
MUTANTS = (
    (mutants.waiters_fill_the_connection_to_a_proxy, locks.Crowd, 19, "recovery"),
    (mutants.a_background_leader_ends_if_its_work_returns_after_a_loss, tasks.Leader, 67, "recovery"),
    (mutants.run_returns_if_its_work_returns_after_a_loss, tasks.Leader, 18, "`run` has returned"),
    (mutants.a_lock_waits_for_nested_keys, locks.NestedLocks, 5, "recovery"),
    (mutants.a_watch_that_is_stuck_behind_a_proxy_is_never_reopened, None, 6, "recovery"),
    (mutants.a_worker_forgets_a_saga_that_it_could_not_claim, sagas.Orders, 11, "recovery"),
    (mutants.a_write_behind_cache_drops_a_denied_write, caches.BufferedWrites, 257, "BufferedWrites"),
    (mutants.follow_keeps_the_keys_that_were_deleted_before_a_compaction, views.Follower, 9, "do not go with"),
    (mutants.a_waiting_take_raises_when_its_lease_ends, queues.Claims, 44, "a consumer without an item got LockLost"),
    (mutants.consumers_behind_a_dead_one_report_an_empty_queue, queues.Consumers, 14, "was free in time"),
    (mutants.a_put_forgets_its_guards, None, 1, "by the former holder"),
    (mutants.blocks_guard_nothing, None, 1, "safety"),
    (mutants.a_lost_block_stops_guarding_its_tasks, None, 7, "has written after its block lost the lock"),
    (mutants.a_released_block_still_guards_its_tasks, None, 0, "has never lost its lock"),
    (mutants.nested_keys_contend, locks.Nested, 5, "names a nested holder"),
    (mutants.a_semaphore_has_one_permit_too_many, locks.Permits, 0, "all held"),
    (mutants.done_writes_the_result_before_it_removes_the_item, queues.Claims, 235, "is done, waiting or dead 2 times"),
    (mutants.a_new_leader_repeats_the_last_scheduled_run, tasks.Schedule, 1, "was started twice"),
    (mutants.a_former_owner_of_a_saga_still_writes, sagas.Orders, 11, "has repeated a write"),
    (mutants.a_saga_worker_logs_no_outage, sagas.Orders, 38, "has not reported an outage"),
    (mutants.a_lost_registration_logs_no_error, views.Services, 37, "has not reported an outage"),
    (mutants.a_full_cluster_is_called_an_outage, caches.BufferedWrites, 23, "is reported as an outage"),
    (mutants.lasting_trouble_is_logged_only_once, caches.BufferedWrites, 264, "has not named"),
    (mutants.an_orderly_exit_is_logged_as_a_loss, tasks.Leader, 851, "logged the error"),
    (mutants.the_release_of_a_saga_outlives_its_client, sagas.Orders, 274, "still has the tasks"),
    (mutants.close_revokes_no_lease, None, 0, "no leftovers"),
    (mutants.nobody_retrieves_the_error_of_a_release, queues.Consumers, 14, "never retrieved"),
)


@pytest.mark.full
# A change to raftkv can turn the known seed into another run, and the search for a new seed is slow.
@pytest.mark.timeout(3600)
# A seed that fails abandons the SDK's tasks.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(("mutant", "application", "seed", "words"), MUTANTS, ids=[row[0].__name__ for row in MUTANTS])
def test_a_seed_finds_the_mutant(mutant, application, seed, words):
    """A run with the mutant fails for the expected reason.

    `find_by_seed` applies the mutant and plays `seed`. If that passes, it tries the seeds from 0 on, and fails the test
    if they all pass. Otherwise a warning names the seed to record in `MUTANTS`.
    """

    def play_if_it_has_the_application(seed):
        world = ApplicationSimulation(seed)
        if application is None or any(isinstance(each, application) for each in world.applications):
            world.play()

    _, failure = find_by_seed(mutant, play_if_it_has_the_application, seed, seeds_max=2000)

    assert words in str(failure).splitlines()[0]
    # Free the abandoned tasks now, or they would warn during a later test.
    del failure
    gc.collect()
