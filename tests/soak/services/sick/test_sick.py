"""Tests the simulation of sick nodes: fixed seeds pass, the judge excuses the right things, and mutants are found.

A seed draws a *plan* of faults. A `LASTING` fault makes a minority sick for good, for example silent or slow, and a
`PASSING` fault may briefly hit any node. The nodes and the callers run raftkv's real code in virtual time. A `Record`
has the callers' waits, errors and lost locks. The *twin* is a run of the same plan in which each sick node is killed
instead.

`complaints` lists what was worse than in the twin, apart from the time that the detection of a fault may take.
`run(seed)` raises `SeedFailed` if there is any complaint.
"""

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
from tests.soak.services.sick.world import SickNodeSimulation
from tests.support.mutants import Patch, find_by_seed

pytestmark = pytest.mark.timeout(600)

SEEDS = (26, 31, 43, 59, 178, 407)


def seeds_for_the_other_faults() -> list[int]:
    """Return the first seed for each kind of fault that `SEEDS` lack."""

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
    """Two runs of a seed have the same waits, and each kind of call and stream succeeds in the last four seconds."""
    world = SickNodeSimulation(100)
    record = world.play()
    assert record.waits == SickNodeSimulation(100).play().waits
    assert {wait.kind for wait in record.waits if world.plan.end - 4 < wait.end < math.inf} == {*CALLS, *STREAMS}
    # The only fault of this seed damages the leader's data, and the cluster must notice that within the run.
    assert world.counts["repairs"]


TIMEOUT = DeadlineExceeded("late")
REFUSAL = Unavailable("refused")


@pytest.mark.parametrize(
    ("record", "twin", "passes"),
    [
        # A put may wait 0.15 s beyond the detection. A watch gets two more seconds to notice a silent node.
        (Record([Wait("put", 10, 11.1)]), None, True),
        (Record([Wait("put", 10, 11.5)]), None, False),
        (Record([Wait("watch", 10, 12.5)]), None, True),
        # The twin excuses a later wait only by a wait of the same kind, at about the same time.
        (Record([Wait("put", 13, 13.5)]), Record([Wait("put", 13.2, 13.6)]), True),
        (Record([Wait("put", 13, 13.5)]), Record([Wait("get", 13, 14), Wait("put", 5, 6)]), False),
        # The twin does not excuse a wait that never ends.
        (Record([Wait("put", 10)]), Record([Wait("put", 10)]), False),
        # A call may time out during the detection, but not later.
        (Record(errors=[(10.5, "put", TIMEOUT)]), None, True),
        (Record(errors=[(12, "put", TIMEOUT)]), None, False),
        # Any other error must also occur in the twin.
        (Record(errors=[(10.5, "put", REFUSAL)]), Record(errors=[(10.5, "put", TIMEOUT)]), False),
        (Record(errors=[(10.5, "put", REFUSAL)]), Record(errors=[(10.6, "put", REFUSAL)]), True),
        # A lock must outlast a detection of up to half its TTL, unless the twin loses it too.
        (Record(lost_at={1: 11}), None, True),
        (Record(lost_at={3: 12}), None, False),
        (Record(lost_at={3: 12}), Record(lost_at={3: 12}), True),
    ],
)
def test_only_detection_and_the_twin_excuse(record: Record, twin: Record | None, passes: bool) -> None:
    """The leader of three nodes falls silent at the time 10, and the detection of that may take until 11.

    A `Wait` has its kind, start and end. `lost_at` maps the TTL of a lock to the time of its loss. A twin of None is a
    flawless run.
    """
    plan = Plan(size=3, faults=(Fault("silent", at=10, node=0),))
    has_passed = not complaints(plan, record, twin)
    assert has_passed == passes


def an_outage_teaches_a_timeout(patch: pytest.MonkeyPatch) -> None:
    """A follower lengthens its election timeout after any silence, even an outage, so later failovers are slow."""

    def record_silence(self: ElectionTimeout, silence: int, **_: object) -> None:
        self.longest_silence = max(self.longest_silence, silence)
        if self.ticks:
            self._update_timeout()

    patch.setattr(ElectionTimeout, "record_silence", record_silence)


def absence_counts_as_lack_of_room(patch: pytest.MonkeyPatch) -> None:
    """The leader refuses writes for lack of space as soon as a voter with free space is briefly absent."""
    patch.setattr(Room, "_expects_majority", lambda *_: False)


def a_slow_leader_stays(patch: pytest.MonkeyPatch) -> None:
    """A leader with a slow disk does not hand over its leadership."""
    patch.setattr(SlowLeader, "tick", lambda self: None)


def streams_stay_with_a_sick_node(patch: pytest.MonkeyPatch) -> None:
    """The client does not move its calls and streams away from a node that is silent or cannot serve."""
    patch.setattr(Watchdog, "review", lambda self: None)


# Each row has a mutant, a seed that finds it, and words from that seed's complaint.
MUTANTS = (
    (an_outage_teaches_a_timeout, 31, "waits from"),
    (absence_counts_as_lack_of_room, 178, "database space exceeded"),
    (a_slow_leader_stays, 26, "waits from"),
    (streams_stay_with_a_sick_node, 8, "waits from"),
)


@pytest.mark.full
@pytest.mark.parametrize(("mutant", "seed", "symptom"), MUTANTS, ids=[each[0].__name__ for each in MUTANTS])
def test_a_seed_finds_the_mutant(mutant: Patch, seed: int, symptom: str) -> None:
    """`find_by_seed` applies the mutant and plays `seed`. If that passes, one of the seeds from 0 on must fail."""
    _, failure = find_by_seed(mutant, run, seed, seeds_max=200)
    assert symptom in str(failure).splitlines()[0]
