"""Whole applications under deterministic simulation: long-lived asyncio workers on the real SDK, in virtual time.

The recipes, the SDK and three nodes run their real code. The clock, the network, the disks, the proxy and the workers'
processes are simulated, so a seed determines the whole run.

world       one run: what the seed chooses, and the phases from the first fault to the last close
recipes     one application for each long-running recipe, with the guarantees that the manual gives it
worker      the base class of those applications, and the worker that runs one in one process
process     a process with one client and several workers, from its start to its exit or death
faults      what happens to nodes, connections and processes
refusals    the operator who fills the cluster or revokes a permission, and undoes that
judge       the rules on recovery, logs and leftovers
ledger      the committed log, and the rule on guarded writes
isolation   the virtual wall clock and identifiers of the recipes
mutants     deliberate bugs that the simulation must find

`python -m tests.soak.applications SEED` prints all events of one run.
"""

from __future__ import annotations

from collections import Counter

from tests.soak.applications.world import ApplicationSimulation


def run(seed: int, seconds: float = 0) -> Counter[str]:
    return ApplicationSimulation(seed).play()
