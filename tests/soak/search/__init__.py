"""Exhaustive search of the real Raft core and admission check, within the small bounds in `searches`.

The clock, the disks, the network and the state machine are replaced by the simple models in `node` and `explorer`.

Each state is checked for election safety, log matching, leader completeness, state machine safety, durability of
committed entries on a majority, and stale reads. Any exception in the core is a failure too.
"""

from __future__ import annotations

from collections import Counter

from tests.soak.search.explorer import Explorer
from tests.soak.search.searches import SEARCHES

CASES = len(SEARCHES)


def run(seed: int, seconds: float) -> Counter[str]:
    """Run one of the searches to its end, however long that takes."""
    return Explorer(SEARCHES[seed % CASES]).run()
