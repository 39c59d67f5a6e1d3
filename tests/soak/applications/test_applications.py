"""Fixed seeds of the simulation, its determinism, and the deliberate bugs that each of its rules must find."""

import hashlib
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.soak.applications import mutants, run
from tests.soak.applications.recipes import APPLICATIONS
from tests.soak.applications.world import World
from tests.support.mutants import find_by_seed, named

pytestmark = pytest.mark.timeout(600)

GATE_SEEDS = (0, 5, 6, 10, 16, 39)
FAULTS = (
    *("kill node", "stop node", "freeze node", "isolate node", "lose quorum", "compact", "long outages"),
    *("reset connections", "forget connections", "black hole", "strand calls"),
    *("stalls", "ambushes", "killed processes", "stopped processes"),
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", GATE_SEEDS)
def test_a_seed_passes(seed):
    run(seed)


def test_the_seeds_of_the_gate_run_every_application():
    kinds = {type(application) for seed in GATE_SEEDS for application in World(seed).applications}

    assert kinds == set(APPLICATIONS)


@pytest.mark.full
def test_seeds_pass_and_exercise_every_application_and_fault():
    counts = sum(map(run, range(100, 140)), Counter())

    wanted = (*FAULTS, "lost leases", "logged errors", *(f"work of {each.__name__}" for each in APPLICATIONS))
    assert [name for name in wanted if not counts[name]] == []


def digests_of(seeds):
    """Play the seeds in the given order, and return a hash of each one's events, ordered by seed."""
    digests = {}
    for seed in seeds:
        world = World(seed)
        world.play()
        digests[seed] = hashlib.sha256("\n".join(world.events()).encode()).hexdigest()
    return sorted(digests.items())


@pytest.mark.full
def test_a_seed_determines_the_run_in_any_process_and_after_any_other_run():
    script = f"from tests.soak.applications.test_applications import digests_of; print(digests_of({GATE_SEEDS}))"
    other_process = subprocess.run(
        [sys.executable, "-c", script],
        cwd=Path(__file__).parents[3],
        env={**os.environ, "PYTHONHASHSEED": "12345"},
        capture_output=True,
        text=True,
        check=True,
    )

    assert other_process.stdout.strip() == str(digests_of(reversed(GATE_SEEDS)))


# Each mutant has a seed that finds it, and the words with which that seed must fail.
MUTANTS = ()


@pytest.mark.full
@pytest.mark.parametrize(("mutant", "seed", "words"), MUTANTS, ids=[named(each[0]) for each in MUTANTS])
def test_a_seed_finds_the_mutant(mutant, seed, words):
    _, failure = find_by_seed(mutant, run, seed, seeds_max=200)

    assert words in str(failure).splitlines()[0]
