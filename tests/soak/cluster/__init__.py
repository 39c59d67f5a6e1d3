"""A soak of real node processes with TLS and users, under recipes and faults.

The cluster starts on the released version and is upgraded under load. Each later round has one fault: kills, pauses,
power cuts, partitions, a leader transfer, a member change or a restore. After each round, its history is checked, the
recipes' results are audited, and the replicas are compared. Two nodes are spared from restarts for more than half of
the run. Their memory, open files and disk use must level off, as must the memory and open files of the clients.
Judging that takes at least 100 rounds. Some rounds add a delay, connection resets or a slow disk to their fault.
At the end, the members are stopped at one index, and all that they have stored is compared.
"""

from __future__ import annotations

import math
from collections import Counter

from tests.soak.cluster.rounds import play


def run(seed: int, seconds: float) -> Counter[str]:
    replay = f"scripts/soak --only cluster --seed {seed} --minutes {math.ceil(seconds / 60)}"
    return play(seed, lambda soak: soak.run_for(seconds), replay)
