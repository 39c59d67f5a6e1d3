"""`ScheduledTask` and Celery beat against a model of what a schedule owes, over seeded histories in virtual time.

RAFTKV_SCHEDULE_SEEDS=N makes `test_more_seeds` play N histories with each scheduler, and RAFTKV_SCHEDULE_FROM=M starts
with seed M. A seed that fails prints its history.
"""

from __future__ import annotations

import os

import pytest

from tests.support.virtual.cluster import Cluster
from tests.unit.recipes.schedules.histories import generate
from tests.unit.recipes.schedules.oracle import Oracle
from tests.unit.recipes.schedules.worlds import BeatWorld, TaskWorld

FIRST = int(os.environ.get("RAFTKV_SCHEDULE_FROM", "0"))
SEEDS = int(os.environ.get("RAFTKV_SCHEDULE_SEEDS", "40"))
MAIN_RULES = {
    "no time runs twice",
    "a paused job does not run",
    "a changed time is skipped if the last run is at most half a period before it",
    "a changed time runs if the last run is more than half a period before it",
    "skip_after_change=False skips nothing",
    "the latest time on both timetables runs after an outage",
    "a time that a change skips leaves an entry",
    "a time that passes in an outage leaves an entry",
    "the latest time of a standby's timetable leaves an entry",
}
REMOVAL_RULES = {
    "an entry that was taken out owes nothing for the time between",
    "an entry that an older instance lacks stays owed",
}


def play(world_class, seed):
    """Return the rules that have applied."""
    history = generate(seed, beat=world_class is BeatWorld)
    oracle, log = Oracle(history.options, beat=world_class is BeatWorld), [f"seed {seed}: {history.options}"]
    with Cluster(seed) as cluster, pytest.MonkeyPatch.context() as patch:
        world = world_class(cluster, patch, history.options)
        try:
            for step in history.steps:
                runs, job = world.play(step)
                oracle.observe(step, runs, job)
                log.append(f"{step.at} {step.kind} {step.process or ''}: {len(runs)} ran, next {job and job.next_time}")
                broken = [f"broken: {rule} {detail}" for rule, _, detail in oracle.faults]
                assert not broken, "\n".join([*log, *broken, *map(str, job.history[:3] if job else ())])
        finally:
            world.close()
    return set(oracle.rules)


@pytest.mark.parametrize(
    ("world_class", "seeds", "own_rules"),
    [
        (TaskWorld, (4, 8, 11, 15, 34), {"at_least_once repeats an interrupted run"}),
        (BeatWorld, (1, 4, 12, 18, 25, 39), REMOVAL_RULES),
    ],
    ids=["task", "beat"],
)
def test_seeds_that_reach_the_main_rules(world_class, seeds, own_rules):
    assert set().union(*(play(world_class, seed) for seed in seeds)) >= MAIN_RULES | own_rules


@pytest.mark.full
@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
@pytest.mark.parametrize("world_class", [TaskWorld, BeatWorld], ids=["task", "beat"])
def test_more_seeds(world_class, seed):
    play(world_class, seed)
