"""Tests the soak of the blocking API: every program passes on real processes, and each rule finds its mutants.

A *program* uses one recipe or adapter, and a *worker* is a process that runs some programs. `play` starts three real
nodes and a *crew* of workers, plays the given rounds, and stops the workers. In the round `Shift.faults`, nodes,
connections and workers fail at random. In `Shift.outage`, the cluster has no quorum until every program has reported
that.

`play` returns counts of what has happened. It raises a `Finding` that names the rule if the crew does not work again
after a round ("Recovery"), breaks a recipe's guarantee ("Safety"), logs too few or too many errors ("Truthful logs"),
or leaves a thread or a lease behind ("No leftovers"). It raises `Undecided` instead if a lack of CPU time may be the
cause.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from random import Random

import pytest

from tests.soak.blocking_applications import rounds
from tests.soak.blocking_applications.crew import assign
from tests.soak.blocking_applications.observer import Observer
from tests.soak.blocking_applications.programs import PROGRAMS
from tests.soak.blocking_applications.rounds import Round, Shift, play
from tests.soak.finding import Finding, Undecided

pytestmark = [pytest.mark.full, pytest.mark.alone, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

# Some mutants show only if a holder loses its lease, so they get many rounds. The first failure ends the run.
MANY_FAULTS = [Shift.faults] * 20


@pytest.fixture(autouse=True)
def temporary_evidence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the logs that a failed run saves in the test's own folder. This changes nothing in raftkv."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def play_one_crew(workers: list[list[str]], its_rounds: list[Round], mutant: str = "") -> dict[str, int]:
    """Play the rounds with the seed 1. `workers` lists the programs of each worker, and each plants `mutant`.

    The first worker, and every second one after it, omits the `guards` of its writes.
    """
    try:
        return play(1, lambda soak: soak.play(workers, its_rounds), mutant=mutant)
    except Undecided as doubt:
        # An `Undecided` is a `Finding`, and must not pass for the discovery of a mutant.
        pytest.fail(f"the machine is too busy: {doubt}")


def test_every_program_works_again_after_faults_and_after_an_outage() -> None:
    """`assign` spreads all programs over several workers. A round counts once the crew has recovered from it."""
    covered = play_one_crew(assign(list(PROGRAMS), Random(1)), [Shift.faults, Shift.outage])
    assert covered["rounds"] == 2
    idle_programs = [name for name in PROGRAMS if not covered[f"turns of {name}"]]
    assert idle_programs == []


# Each row has the name of a bug in mutants.py, the programs of each worker, the rounds, and a pattern for the finding.
# Without rounds, the crew only starts, works on a healthy cluster, and stops.
MUTANT_CASES = [
    ("renewals_end_after_a_loss", [["queue"]] * 3, [Shift.outage], "Recovery: the trouble does not end"),
    ("no_campaign_after_a_loss", [["apscheduler"]] * 2, MANY_FAULTS, "Recovery: .*apscheduler"),
    ("put_drops_its_guards", [["lock", "semaphore"]] * 3, MANY_FAULTS, "Safety: .* by the former holder"),
    ("blocks_guard_nothing", [["leader", "schedule", "shards"]] * 3, MANY_FAULTS, "Safety: .* by the former holder"),
    ("lost_blocks_stop_guarding", [["lock", "read_write"]] * 3, MANY_FAULTS, "Safety: .* after its block lost"),
    ("released_blocks_still_guard", [["lock", "read_write"]], [Shift.faults], "Safety: .* was never lost"),
    ("nested_keys_contend", [["nested_locks", "nested_elections"]], [], "Safety: .* names a nested holder"),
    ("locks_wait_for_nested_keys", [["nested_locks"]], [], "Recovery: nested_locks does not work"),
    ("claims_are_not_stored", [["beat"]], [], "Safety: beat has begun the run 0 twice"),
    ("outages_are_not_logged", [["saga"]], [Shift.outage], "Truthful logs: saga has reported no error"),
    ("elections_are_logged_as_errors", [["leader"]], [], "Truthful logs: without a fault"),
    ("close_revokes_no_leases", [["saga"]], [], "No leftovers: LeaseInfo.* runs out"),
    ("pools_keep_their_threads", [["settings"]], [], "No leftovers: .* after close"),
]


@pytest.mark.parametrize(("mutant", "workers", "its_rounds", "finding"), MUTANT_CASES, ids=[c[0] for c in MUTANT_CASES])
def test_a_mutant_is_found(
    mutant: str, workers: list[list[str]], its_rounds: list[Round], finding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A crew that does not recover fails only after this bound, which is 60 s by default.
    monkeypatch.setattr(rounds, "BOUND_S", 40.0)
    with pytest.raises(Finding, match=finding):
        play_one_crew(workers, its_rounds, mutant)


def test_an_error_on_a_starved_machine_is_undecided(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mutant logs a needless error, but the run is undecided because a thread has mostly waited for a core."""
    monkeypatch.setattr(Observer, "starvation", lambda *_: 0.8)
    with pytest.raises(Undecided, match="80% of the time for a core; Truthful logs"):
        play(1, lambda soak: soak.play([["leader"]], []), mutant="elections_are_logged_as_errors")
