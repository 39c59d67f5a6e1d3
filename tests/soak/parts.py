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

from raftkv.sim.operator.run import run_operator_seed
from raftkv.sim.run import Report, run_seed

Run = Callable[[int, float], Counter[str]]


@dataclass(frozen=True)
class Part:
    share: int
    """Percent of the workers' time. A part without a share runs beside the workers, from start to end."""
    load: Callable[[], tuple[Run, int | None]]
    """Returns the function, and the number of different cases if they are few."""
    open_ended: bool = False


def _package(name: str, *arguments: str) -> Callable[[], tuple[Run, int | None]]:
    def load() -> tuple[Run, int | None]:
        package = importlib.import_module(f"tests.soak.{name}")
        return partial(package.run, *arguments), getattr(package, "CASES", None)

    return load


def _simulator(play: Callable[..., Report], ticks: int) -> Callable[[], tuple[Run, int | None]]:
    def run(seed: int, _seconds: float) -> Counter[str]:
        report = play(seed, ticks=ticks if seed % 100 else 10 * ticks)  # most seeds try a new setup, and a few go deep
        return Counter(
            {"simulator seeds": 1, "events": report.events, "faults and actions": sum(report.faults.values())}
        )

    return lambda: (run, None)


FUZZ_TARGETS = ("http2", "peers", "commands", "log", "backups", "etcd-snapshots", "txn")

PARTS = {
    "cluster": Part(0, _package("cluster"), open_ended=True),
    "search": Part(3, _package("search")),
    "consensus": Part(12, _simulator(run_seed, ticks=100)),
    "coordination": Part(12, _simulator(partial(run_seed, coordination=True), ticks=100)),
    "operator": Part(12, _simulator(run_operator_seed, ticks=200)),
    "services": Part(10, _package("services")),
    "mutation": Part(7, _package("mutation")),
    "crashes": Part(7, _package("crashes")),
    **{f"fuzz-{name}": Part(5, _package("fuzz", name), open_ended=True) for name in FUZZ_TARGETS},
    "differential": Part(2, _package("differential")),
}
