"""Clusters under faults with coordinating clients: sessions, leases, locks and guarded writes, one seed each.

RAFTKV_SIM_COORDINATION_SEEDS=N runs N short seeds instead of the usual few. See `test_cluster_seeds`.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from tests.simulator.run import Report
from tests.support.seeds import play

SEEDS = int(os.environ.get("RAFTKV_SIM_COORDINATION_SEEDS", "60"))
FIRST = int(os.environ.get("RAFTKV_SIM_FROM", "0"))
PARTS = 6
LONG_SEEDS = 9
LONG_PARTS = 3


def check_that_something_happened(reports: list[Report]) -> None:
    """Every guarantee must have been tested often."""
    happened: Counter[str] = Counter()
    for report in reports:
        happened.update(report.coordination)
    for what in (
        "calls repeated",
        "calls session_expired",
        "calls stale_sequence",
        "calls lease_not_found",
        "calls guard_failed",
        "guarded writes",
        "leases granted",
        "leases expired",
        "leases revoked",
        "locks taken",
        "renewals",
        "renewals refused",
        "lease_checkpoint",
    ):
        assert happened[what] >= len(reports) / 4, f"{what}: {happened[what]} times in {len(reports)} seeds"


@pytest.fixture(scope="module")
def reports() -> list[Report]:
    """The reports of all seeds that passed in this process."""
    return []


@pytest.mark.parametrize("part", range(PARTS))
def test_short_seeds(part: int, reports: list[Report]) -> None:
    seeds = range(FIRST + part, FIRST + SEEDS, PARTS)
    reports.extend(play(seed, ticks=300, coordination=True) for seed in seeds)


def test_the_short_seeds_prove_something(reports: list[Report]) -> None:
    # Other processes may have run some of the seeds, and the counts must not depend on which.
    missing = set(range(FIRST, FIRST + SEEDS)) - {report.seed for report in reports}
    reports.extend(play(seed, ticks=300, coordination=True) for seed in sorted(missing))
    check_that_something_happened(reports)


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", range(LONG_PARTS))
@pytest.mark.parametrize("nodes", [3, 5])
def test_long_seeds(nodes: int, part: int) -> None:
    for seed in range(FIRST + part, FIRST + LONG_SEEDS, LONG_PARTS):
        play(seed, ticks=1500, nodes=nodes, coordination=True)


def test_a_seed_decides_everything() -> None:
    for seed in (1, 2):
        first, second = (play(seed, ticks=150, coordination=True) for _ in range(2))
        assert first == second
