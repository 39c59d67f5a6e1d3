"""A year of a cluster that nobody looks after, with sizes and periods scaled down together.

Three real nodes with the shipped unit's settings serve recipes at a steady rate. They are backed up, restarted every
week, and something else fills and frees their disks. One kind of saga is kept for ever, and fills the quota towards the
end. The run fails on a refused write that no warning has announced, on a difference between replicas, and on growth of
memory, disk use, open files or CPU time that the live data does not explain. Judging growth takes ten weeks.

A write may fail if `quota_filling` came one to two weeks earlier, or if a majority is down, or is short of space and
has warned. The run also fails on `quota_filling` six weeks early, a node that exits, and an early delivery. It fails on
a failed backup or a watch that ends, unless its node or a majority is down or short of space.

Timeouts do not scale. If one expires while a process mostly waits for a core, the run is undecided.

Two nodes restart, and the third never does. A disk fills every ten days, and every third time a majority does.

calendar   the scale, and when what happens
node       a node process at that scale
site       the machines: disks, restarts, backups, and what monitoring sees
workload   the recipes
judge      the checks, without I/O
__main__   plays one run, in a mount namespace of its own
"""

from __future__ import annotations

import json
import math
import shutil
import subprocess
import sys
from collections import Counter

from tests.soak.finding import Finding, Undecided, evidence
from tests.soak.year.calendar import DAY_S_MIN, DAYS_MIN, YEAR_DAYS
from tests.soak.year.judge import SAMPLES_MIN
from tests.support import ROOT

OWN_MOUNTS = ("unshare", "--map-root-user", "--mount")
MUST_HAPPEN = ("backups", "restarts", "comparisons of hashes", "refusals announced by growth")
"""On a starved machine, the work falls behind the calendar."""


def run(seed: int, seconds: float) -> Counter[str]:
    """Play as many days as fit into the time. With more time than a year needs, the days get longer."""
    days = max(DAYS_MIN, min(YEAR_DAYS, int(seconds / DAY_S_MIN)))
    replay = f"scripts/soak --only year --seed {seed} --minutes {math.ceil(seconds / 6) / 10:g}"
    return play(seed, days, max(DAY_S_MIN, seconds / days), replay)


def play(
    seed: int,
    days: int,
    day_s: float,
    replay: str = "",
    node: str = "tests.soak.year.node",
    samples_min: int = SAMPLES_MIN,
) -> Counter[str]:
    """Return what the run has covered, or raise all its findings together. `node` is the module that runs a node."""
    folder = evidence("year")
    command = [*OWN_MOUNTS, sys.executable, "-m", __name__, *map(str, (folder, seed, days, day_s, node, samples_min))]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            process.wait()
        finally:
            process.terminate()
    if process.returncode:
        raise Finding(f"the run has ended with exit code {process.returncode}; the logs are in {folder}", replay)
    result = json.loads((folder / "result.json").read_text())
    if result["findings"]:
        raise Finding("\n".join([*result["findings"], f"The logs and samples are in {folder}"]), replay)
    counts = Counter(result["counts"])
    doubts = [f"on a starved machine, {each}" for each in result["undecided"]]
    if missed := [what for what in MUST_HAPPEN if not counts[what]]:
        doubts.append(f"the run had no {', no '.join(missed)}")
    if counts["samples while starved"] > counts["samples with enough CPU"]:
        doubts.append("the machine was starved for most of the run, which hides growth of CPU time")
    if doubts:
        raise Undecided("\n".join([*doubts, f"It has covered {dict(counts)}", f"The logs and samples are in {folder}"]))
    shutil.rmtree(folder)
    return counts
