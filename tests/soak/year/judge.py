"""The checks of a run. All times are days. A finding does not end the run, so that one run shows all of them."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from statistics import median

from tests.soak.cluster.levels import DISK, FILES, MEMORY, keeps_growing, quarters
from tests.soak.year.calendar import QUOTA_BYTES

QUOTA_WARNING = "quota_filling"
DISK_WARNINGS = frozenset({"disk_low", "disk_full"})
NOTICE_DAYS = 7
TOO_EARLY_DAYS = 42
"""A warning that is always on would announce everything."""
NEARLY_FULL = 0.75
"""Of the quota. With less payload than this, its growth is not the reason for a refusal."""
RECOVERY_DAYS = 1.0
"""How long writes may still be refused after the disks have room again."""
COST = "ms of CPU time for a turn"
SLACK = {MEMORY: 3.0, FILES: 5.0, DISK: 4.0}
"""How much a level may rise from one quarter of the run to the next."""
COST_SLACK = 0.15
"""The same, as a fraction of the second quarter."""
EXPLAINED = {MEMORY: 0.25, FILES: 1.0, DISK: 2.0}
"""What a MiB of live data may add. A table is an open file, and a merge keeps its input until it ends."""
COST_AT_QUOTA = 1.25
"""The factor by which a full quota may raise the cost, since backups and scrubs read all of it."""
SAMPLES_MIN = 100
"""With fewer, a quarter is shorter than the warm-up of a node."""


@dataclass
class Period:
    node: str
    first: float
    last: float = math.inf

    def overlaps(self, first: float, last: float) -> bool:
        return self.first <= last and first <= self.last + RECOVERY_DAYS


@dataclass
class Judge:
    full_day: float
    """When the quota is to be full."""
    samples_min: int = SAMPLES_MIN
    live_bytes: int = 0
    """The payload of the records that are kept for ever. The other live data is small and level."""
    short: list[Period] = field(default_factory=list)
    """When a disk was nearly full."""
    down: list[Period] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    findings: dict[str, str] = field(default_factory=dict)
    """The first of each kind."""
    series: dict[tuple[str, str], list[float]] = field(default_factory=lambda: defaultdict(list))
    quota_full_since: float | None = None
    _quota_warnings: list[float] = field(default_factory=list)
    _disk_warnings: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))

    def find(self, kind: str, day: float, detail: str) -> None:
        self.counts[f"findings ({kind})"] += 1
        if kind not in self.findings:
            self.findings[kind] = f"day {day:.1f}: {kind}: {detail}"
            print(f"year: FINDING on {self.findings[kind]}", flush=True)

    def on_conditions(self, day: float, node: str, conditions: Collection[str]) -> None:
        if DISK_WARNINGS.intersection(conditions):
            self._disk_warnings[node].append(day)
        if QUOTA_WARNING in conditions:
            self._quota_warnings.append(day)
            if day < self.full_day - TOO_EARLY_DAYS:
                self.find("false warning", day, f"{node} shows {QUOTA_WARNING}, with room until {self.full_day:.0f}")

    def lacking(self, first: float, last: float) -> set[str]:
        """Return the nodes that were down in this time, or short of space after a warning."""
        warned = [
            each for each in self.short if any(each.first <= day <= last for day in self._disk_warnings[each.node])
        ]
        return {each.node for each in (*warned, *self.down) if each.overlaps(first, last)}

    def on_refusal(self, first: float, last: float, what: str) -> None:
        """Judge a turn that has failed."""
        if len(self.lacking(first, last)) >= 2 and any(each.overlaps(first, last) for each in self.short):
            self.counts["refusals announced by full disks"] += 1
            return
        is_full = self.live_bytes >= NEARLY_FULL * QUOTA_BYTES
        if is_full and self.quota_full_since is None:
            self.quota_full_since = last
            if self._quota_warnings:
                print(f"year: first refusal on day {last:.1f}, warning on {self._quota_warnings[0]:.1f}", flush=True)
        since = self.quota_full_since
        if since is not None and any(NOTICE_DAYS <= since - day <= 2 * NOTICE_DAYS for day in self._quota_warnings):
            self.counts["refusals announced by growth"] += 1
        else:
            self.find("unannounced refusal", last, f"with {self.live_bytes / QUOTA_BYTES:.0%} of the quota, {what}")

    def on_levels(self, name: str, levels: Mapping[str, float]) -> None:
        """Record levels of a process, less what the live data explains."""
        for unit, value in levels.items():
            self.series[name, unit].append(value - EXPLAINED[unit] * self.live_bytes / 2**20)

    def on_cost(self, cpu_ms: float, turns: int) -> None:
        explained = 1 + (COST_AT_QUOTA - 1) * self.live_bytes / QUOTA_BYTES
        self.series["all nodes", COST].append(cpu_ms / turns / explained)

    def judge_levels(self, day: float) -> None:
        for (name, unit), series in self.series.items():
            if len(series) < 4:
                continue
            line = "median (peak) by quarter: " + ", ".join(f"{median(q):.1f} ({max(q):.1f})" for q in quarters(series))
            is_long = len(series) >= self.samples_min
            print(f"year: {name}, {unit}, {line}{'' if is_long else '; too few to judge'}", flush=True)
            slack = COST_SLACK * median(quarters(series)[1]) if unit == COST else SLACK[unit]
            self.counts["levels judged"] += is_long
            if is_long and keeps_growing(series, slack):
                self.find(f"growth of {unit} of {name}", day, line)
