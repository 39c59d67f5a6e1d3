"""Seeds that tests/sim plays in batches, each as a test of its own, so that a mutant meets only those that reach it."""

from __future__ import annotations

import pytest

from tests.support.seeds import play


@pytest.mark.parametrize("seed", range(60))
def test_consensus(seed: int) -> None:
    play(seed, ticks=100)


@pytest.mark.parametrize("seed", range(120))
def test_operator(seed: int) -> None:
    play(seed, operator=True)
