"""The settings with which tests run the simulator's seeds."""

from __future__ import annotations

from raftkv.sim.config import PRODUCTION, SMALL
from raftkv.sim.operator.run import run_operator_seed
from raftkv.sim.run import Report, run_seed
from tests.support import ROOT


def play(seed: int, *, operator: bool = False, **options) -> Report:
    """Run an even seed with production's settings, and an odd one with small limits."""
    return (run_operator_seed if operator else run_seed)(seed, settings=SMALL if seed % 2 else PRODUCTION, **options)


def replay(seed: int, *, operator: bool = False, **options) -> Report:
    """Run a seed with the settings under which it found a bug. `python -m raftkv.sim --print-settings` wrote them."""
    settings = str(ROOT / "tests" / "sim" / "regressions" / f"{seed}.json")
    return (run_operator_seed if operator else run_seed)(seed, settings=settings, **options)
