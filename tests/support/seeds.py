"""The settings with which tests run the simulator's seeds."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import patch

from raftkv.raft import ready_builder
from raftkv.sim.config import PRODUCTION, SMALL
from tests.simulator.operator.run import run_operator_seed
from tests.simulator.run import Report, run_seed
from tests.support import ROOT

REGRESSIONS = ROOT / "tests" / "sim" / "regressions"
# These seeds found their bugs without the write that saves a conf change's commit index. That write would make each of
# them play another run, so `replay` turns it off.
_WITHOUT_SAVED_COMMIT = {7105320, 7511319, 8002504, 8014214, 9000064, 183738749, 532261606, 532263113}


def play(seed: int, *, operator: bool = False, stored_as: str = "", **options) -> Report:
    """Run an even seed with production's settings, and an odd one with small limits.

    A mutant that few seeds find has settings that suit it, stored under its name. Pass the name as `stored_as`.
    """
    stored = REGRESSIONS / f"{stored_as}.json"
    settings = str(stored) if stored.exists() else SMALL if seed % 2 else PRODUCTION
    return (run_operator_seed if operator else run_seed)(seed, settings=settings, **options)


def replay(seed: int, *, operator: bool = False, **options) -> Report:
    """Run a seed with the settings under which it found a bug. The simulator's --print-settings wrote them."""
    run = run_operator_seed if operator else run_seed
    with patch.object(ready_builder, "_CONF_CHANGE", None) if seed in _WITHOUT_SAVED_COMMIT else nullcontext():
        return run(seed, settings=str(REGRESSIONS / f"{seed}.json"), **options)
