"""A sick node is no worse than a dead one: while a sound majority is connected, callers fare about as well.

The nodes and the SDK run their real code with their default settings. The clock, network and disks are simulated.

faults    what a seed draws, the time in which each fault must be detected, and the exceptions
callers   applications on the real SDK, and the record of their waits, errors and locks
node      a member with production's settings and transport, whose disk can be slow or full
world     one run, or its *twin*, in which each sick node is killed instead
judge     the comparison of the two
"""

from __future__ import annotations

from collections import Counter

from tests.soak.services.sick.judge import complaints
from tests.soak.services.sick.world import SickNodeSimulation


def run(seed: int, seconds: float = 0) -> Counter[str]:
    world = SickNodeSimulation(seed)
    record = world.play()
    if complaints(world.plan, record):  # the twin can only excuse, so most seeds need none
        world.counts["twins"] += 1
        if found := complaints(world.plan, record, SickNodeSimulation(seed, kills=True).play()):
            raise world.failure("; ".join(text for _, text in found[:4]), until=found[0][0])
    return +world.counts
