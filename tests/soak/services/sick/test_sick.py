"""Fixed seeds with lasting faults, the judge's rules, and deliberate bugs that drawn seeds must find."""

from __future__ import annotations

import math

import pytest

from raftkv import DeadlineExceeded, Unavailable
from raftkv.client.connections.watchdog import Watchdog
from raftkv.raft.election_timeout import ElectionTimeout
from raftkv.raft.room import Room
from raftkv.raft.slow_leader import SlowLeader
from tests.soak.services.sick import run
from tests.soak.services.sick.callers import Record, Wait
from tests.soak.services.sick.faults import CALLS, LASTING, PASSING, STREAMS, Fault, Plan, draw_plan
from tests.soak.services.sick.judge import complaints
from tests.soak.services.sick.world import SickWorld
from tests.support.mutants import Patch, find_by_seed

pytestmark = pytest.mark.timeout(600)

SEEDS = (26, 31, 43, 59, 178, 407)


def seeds_for_the_other_faults() -> list[int]:
    def kinds(*seeds: int) -> set[str]:
        return {fault.kind for seed in seeds for fault in draw_plan(seed).faults}

    missing = {*LASTING, *PASSING} - kinds(*SEEDS)
    return sorted({next(seed for seed in range(1000) if kind in kinds(seed)) for kind in missing})


@pytest.mark.parametrize(
    "seed", [*SEEDS, *(pytest.param(seed, marks=pytest.mark.full) for seed in seeds_for_the_other_faults())]
)
def test_callers_fare_as_well_as_beside_dead_nodes(seed: int) -> None:
    run(seed)


def test_a_seed_determines_the_run_and_all_callers_work_to_its_end() -> None:
    world = SickWorld(100)
    record = world.play()
    assert record.waits == SickWorld(100).play().waits
    assert {wait.kind for wait in record.waits if world.plan.end - 4 < wait.end < math.inf} == {*CALLS, *STREAMS}
    assert world.counts["repairs"]


TIMEOUT, REFUSAL = DeadlineExceeded("late"), Unavailable("refused")


@pytest.mark.parametrize(
    ("record", "twin", "passes"),
    [
        (Record([Wait("put", 10, 11.1)]), None, True),
        (Record([Wait("put", 10, 11.5)]), None, False),
        (Record([Wait("watch", 10, 12.5)]), None, True),
        (Record([Wait("put", 13, 13.5)]), Record([Wait("put", 13.2, 13.6)]), True),
        (Record([Wait("put", 13, 13.5)]), Record([Wait("get", 13, 14), Wait("put", 5, 6)]), False),
        (Record([Wait("put", 10)]), Record([Wait("put", 10)]), False),
        (Record(errors=[(10.5, "put", TIMEOUT)]), None, True),
        (Record(errors=[(12, "put", TIMEOUT)]), None, False),
        (Record(errors=[(10.5, "put", REFUSAL)]), Record(errors=[(10.5, "put", TIMEOUT)]), False),
        (Record(errors=[(10.5, "put", REFUSAL)]), Record(errors=[(10.6, "put", REFUSAL)]), True),
        (Record(lost_at={1: 11}), None, True),
        (Record(lost_at={3: 12}), None, False),
        (Record(lost_at={3: 12}), Record(lost_at={3: 12}), True),
    ],
)
def test_only_detection_and_the_twin_excuse(record: Record, twin: Record | None, passes: bool) -> None:
    assert (not complaints(Plan(3, (Fault("silent", 10, 0),)), record, twin)) == passes


def an_outage_teaches_a_timeout(patch: pytest.MonkeyPatch) -> None:
    def record_silence(self: ElectionTimeout, silence: int, **_: object) -> None:
        self.longest_silence = max(self.longest_silence, silence)
        if self.ticks:
            self._update_timeout()

    patch.setattr(ElectionTimeout, "record_silence", record_silence)


def absence_counts_as_lack_of_room(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Room, "_expects_majority", lambda *_: False)


def a_slow_leader_stays(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SlowLeader, "tick", lambda self: None)


def streams_stay_with_a_sick_node(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Watchdog, "review", lambda self: None)


MUTANTS = (
    (an_outage_teaches_a_timeout, 31, "waits from"),
    (absence_counts_as_lack_of_room, 178, "database space exceeded"),
    (a_slow_leader_stays, 26, "waits from"),
    (streams_stay_with_a_sick_node, 8, "waits from"),
)


@pytest.mark.full
@pytest.mark.parametrize(("mutant", "seed", "symptom"), MUTANTS, ids=[each[0].__name__ for each in MUTANTS])
def test_a_seed_finds_the_mutant(mutant: Patch, seed: int, symptom: str) -> None:
    _, failure = find_by_seed(mutant, run, seed, seeds_max=200)
    assert symptom in str(failure).splitlines()[0]
