"""Seeds that tests/sim plays in batches, each as a test of its own, so that a mutant meets only those that reach it."""

from __future__ import annotations

import pytest

from raftkv.sim.operator.run import run_operator_seed
from raftkv.sim.run import run_seed


@pytest.mark.parametrize("seed", range(60))
def test_consensus(seed: int) -> None:
    run_seed(seed, ticks=100)


@pytest.mark.parametrize("seed", range(30))
def test_coordination(seed: int) -> None:
    run_seed(seed, ticks=300, coordination=True)


@pytest.mark.parametrize("seed", range(120))
def test_operator(seed: int) -> None:
    run_operator_seed(seed)
