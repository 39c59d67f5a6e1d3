"""Whole clusters under faults, one seed each.

RAFTKV_SIM_SEEDS=N runs N short seeds instead of the usual few, and RAFTKV_SIM_FROM=M starts with seed M. A seed that
fails prints how to replay it. What it has found gets a test of its own, because any change to the simulator turns a
seed into another run.
"""

from __future__ import annotations

import os
from dataclasses import fields

import pytest

from raftkv.sim.faults import FaultMix
from raftkv.sim.run import Report, run_seed

SEEDS = int(os.environ.get("RAFTKV_SIM_SEEDS", "240"))
FIRST = int(os.environ.get("RAFTKV_SIM_FROM", "0"))
LONG_SEEDS = 9
PARTS = 12
LONG_PARTS = 3


def seeds_of(part: int) -> range:
    return range(FIRST + part, FIRST + SEEDS, PARTS)


KINDS = {item.name for item in fields(FaultMix)} - {
    "interval_ticks",
    "conditions",
    "clock_spread",
    "crash_detection_chance",
}


def check_that_something_happened(reports: list[Report]) -> None:
    """A run without calls, without faults or without answers proves nothing."""
    assert {kind for report in reports for kind in report.faults} == KINDS
    count = len(reports)
    assert sum(report.acknowledged for report in reports) > 30 * count
    assert sum(report.unknown for report in reports) > count
    assert sum(report.failed for report in reports) > count
    assert sum(report.terms for report in reports) > count
    assert len({report.nodes for report in reports}) > 1


@pytest.fixture(scope="module")
def reports() -> list[Report]:
    """The reports of all seeds that passed in this process."""
    return []


@pytest.mark.parametrize("part", range(PARTS))
def test_short_seeds(part: int, reports: list[Report]) -> None:
    reports.extend(run_seed(seed, ticks=100) for seed in seeds_of(part))


def test_the_short_seeds_prove_something(reports: list[Report]) -> None:
    if len(reports) < 40:  # only a part of them ran here: run more, so that the counts mean something
        reports.extend(run_seed(seed, ticks=100) for seed in range(FIRST, FIRST + 40))
    check_that_something_happened(reports)


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", range(LONG_PARTS))
@pytest.mark.parametrize("nodes", [3, 5, 7])
def test_long_seeds(nodes: int, part: int) -> None:
    for seed in range(FIRST + part, FIRST + LONG_SEEDS, LONG_PARTS):
        run_seed(seed, ticks=1500, nodes=nodes)


def test_the_backlog_of_a_limited_link_does_not_count_as_a_lost_leader() -> None:
    """Entries of a deposed leader arrive for 400 ticks after the last fault, so its followers elect no other."""
    run_seed(9000063, ticks=200)


def test_a_seed_decides_everything() -> None:
    for seed in (3, 4, 5):
        assert run_seed(seed, ticks=60) == run_seed(seed, ticks=60)


def test_a_wiped_node_is_not_heard_before_its_greeting() -> None:
    """The greeting tells the leader of a cluster without founders to send a snapshot, and not the log from index 1."""
    run_seed(594215072, ticks=100, coordination=True)


def test_a_wiped_node_hears_nobody_before_a_greeting() -> None:
    """Otherwise it gets an old Append of a dead leader, which no real stream could deliver."""
    run_seed(532261606, ticks=100)


def test_the_idle_failover_waits_for_a_congested_link_between_followers() -> None:
    assert run_seed(183738749, ticks=100).faults["limited_link"]
