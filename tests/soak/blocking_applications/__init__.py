"""Real worker processes that use the blocking API and the adapters, on real nodes with TLS and users.

A *crew* is a set of workers with randomly chosen programs. It starts on a healthy cluster, plays a few rounds, and is
stopped. In a round, nodes and connections fail while the workers are frozen, stopped, killed and replaced. Then the
faults end, and the crew must recover. A seed determines the crews and the faults, but not their exact timing.

Recovery        Within a bounded time, every program works again, and no lease runs out for three TTLs.
Safety          Guarded writes, queue results, scheduled runs, saga steps and watches keep the manual's guarantees.
                That includes the writes that omit `guards`, and locks and elections with nested names.
Truthful logs   In a long outage, each program raises or logs an error. Without faults, none does.
No leftovers    No thread or task dies unnoticed. A stopped worker exits, and leaves no thread, task or lease.

If a time limit is missed while a thread mostly waits for a core, the run is undecided.

programs   what the workers run; add a recipe here
worker     a worker's process
journal    how a worker tells what has happened to it
routes     the ways from a worker to the nodes
crew       starts the workers, and brings them bad luck
observer   gives the workers work, and sees what happens on the cluster and on the machine
judge      the checks, without I/O
rounds     the order of events
mutants    bugs that the checks must find
"""

from __future__ import annotations

import math
from collections import Counter


def run(seed: int, seconds: float) -> Counter[str]:
    # The workers import this package too, and must start without the code of the nodes.
    from tests.soak.blocking_applications.rounds import play

    replay = f"scripts/soak --only applications-blocking --seed {seed} --minutes {math.ceil(seconds / 60)}"
    return play(seed, lambda soak: soak.run_for(seconds), replay)
