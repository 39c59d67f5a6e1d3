"""`ScheduledTask` and Celery beat against a model of which scheduled times must run, over seeded histories.

`generate` makes a history of one job: processes with different timetables and slow clocks start, stop and crash, and an
operator pauses, resumes, requests and removes the job. A player carries out each step with the real scheduler and a
real node in virtual time. `Oracle`, which shares no code with the schedulers, then compares the runs and the job's
records with the documented rules. Each rule is named by a sentence. `oracle.faults` lists the broken rules, and
`oracle.rules` those that have applied.

RAFTKV_SCHEDULE_SEEDS=N makes `test_more_seeds` play N histories with each scheduler, and RAFTKV_SCHEDULE_FROM=M starts
with seed M. A seed that fails prints its history.
"""

from __future__ import annotations

import os

import pytest

from tests.support.virtual.cluster import Cluster
from tests.unit.recipes.schedules.histories import generate
from tests.unit.recipes.schedules.oracle import Oracle
from tests.unit.recipes.schedules.players import BeatPlayer, TaskPlayer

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


def play(player_class, seed):
    """Play the history of a seed, and assert after each step that no rule is broken. Return the rules that applied."""
    history = generate(seed, beat=player_class is BeatPlayer)
    oracle, log = Oracle(history.options, beat=player_class is BeatPlayer), [f"seed {seed}: {history.options}"]
    with Cluster(seed) as cluster, pytest.MonkeyPatch.context() as patch:
        player = player_class(cluster, patch, history.options)
        try:
            for step in history.steps:
                runs, job = player.play(step)
                oracle.observe(step, runs, job)
                log.append(f"{step.at} {step.kind} {step.process or ''}: {len(runs)} ran, next {job and job.next_time}")
                broken = [f"broken: {rule} {detail}" for rule, _, detail in oracle.faults]
                assert not broken, "\n".join([*log, *broken, *map(str, job.history[:3] if job else ())])
        finally:
            player.close()
    return set(oracle.rules)


@pytest.mark.parametrize(
    ("player_class", "seeds", "own_rules"),
    [
        (TaskPlayer, (4, 8, 11, 15, 34), {"at_least_once repeats an interrupted run"}),
        (BeatPlayer, (1, 4, 12, 18, 25, 39), REMOVAL_RULES),
    ],
    ids=["task", "beat"],
)
def test_seeds_that_reach_the_main_rules(player_class, seeds, own_rules):
    """No rule is broken, and the chosen seeds together exercise all main rules and the scheduler's own rules."""
    assert set().union(*(play(player_class, seed) for seed in seeds)) >= MAIN_RULES | own_rules


@pytest.mark.full
@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
@pytest.mark.parametrize("player_class", [TaskPlayer, BeatPlayer], ids=["task", "beat"])
def test_more_seeds(player_class, seed):
    play(player_class, seed)
