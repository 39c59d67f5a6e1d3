"""Whole nodes under deterministic simulation: the real runtime, peer links and services, in virtual time.

The seed chooses the features (watches, locks and elections, users, quotas, compaction, bounded reads, sliced apply,
the SDK, membership changes), tiny limits for them, and the faults. Each answer is compared with a model that replays
the committed log. After the faults, every call must end, every watch must catch up, and the nodes must hold nothing for
clients that have gone. The package `sick` checks progress while the faults last.
"""

from __future__ import annotations

from collections import Counter

from tests.soak.services.world import ServiceSimulation


def run(seed: int, seconds: float) -> Counter[str]:
    return ServiceSimulation(seed).play()
