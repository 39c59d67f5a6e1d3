"""The parts of the soak, and how they share its time.

A part is a function `run(seed, seconds)` that plays one case and returns counts of what it covered. Only an open-ended
case looks at `seconds`, the time left. Any exception is a failure.
"""

from __future__ import annotations

import importlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from raftkv.sim.config import SMALL
from tests.simulator.operator.run import run_operator_seed
from tests.simulator.run import Report, run_seed
from tests.soak import fuzz, search

Run = Callable[[int, float], Counter[str]]


@dataclass(frozen=True)
class Part:
    share: int
    """Percent of the workers' time. A part without a share runs beside the workers, from start to end."""
    run: Run
    open_ended: bool = False
    cases: int | None = None
    """The number of different cases, if they are few. The part goes on into its overtime to play them all."""


def _package(name: str) -> Run:
    """Import a part only where it runs, since some patch raftkv or need other programs."""
    return lambda seed, seconds: importlib.import_module(f"tests.soak.{name}").run(seed, seconds)


def _simulator(play: Callable[..., Report], ticks: int) -> Run:
    def run(seed: int, _seconds: float) -> Counter[str]:
        report = play(seed, ticks=ticks if seed % 100 else 10 * ticks)  # most seeds try a new setup, and a few go deep
        return Counter(
            {"simulator seeds": 1, "events": report.events, "faults and actions": sum(report.faults.values())}
        )

    return run


PARTS = {
    "cluster": Part(0, _package("cluster"), open_ended=True),
    "year": Part(0, _package("year"), open_ended=True),
    "applications-blocking": Part(0, _package("blocking_applications"), open_ended=True),
    "search": Part(1, search.run, cases=search.CASES),
    "consensus": Part(7, _simulator(run_seed, ticks=100)),
    "operator": Part(7, _simulator(run_operator_seed, ticks=200)),
    "small-consensus": Part(4, _simulator(partial(run_seed, settings=SMALL), ticks=100)),
    "small-operator": Part(4, _simulator(partial(run_operator_seed, settings=SMALL), ticks=200)),
    "services": Part(13, _package("services")),
    "services-sick": Part(5, _package("services.sick")),
    "applications": Part(8, _package("applications")),
    "mutation": Part(6, _package("mutation")),
    "crashes": Part(6, _package("crashes")),
    **{f"fuzz-{name}": Part(5, partial(fuzz.run, name), open_ended=True) for name in fuzz.TARGETS},
    "differential": Part(4, _package("differential")),
}
