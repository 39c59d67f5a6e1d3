"""The checks of a run. All times are days. A finding does not end the run, so that one run shows all of them."""

from __future__ import annotations

import logging
import math
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from statistics import median

from raftkv import LeaseLost, LeaseNotFound, LockLost, OutcomeUnknown, QuotaExceeded, SessionExpired, Unavailable
from tests.soak.cluster.levels import DISK, FILES, MEMORY, keeps_growing, quarters
from tests.soak.year.calendar import DAY_S_MIN, QUOTA_BYTES

QUOTA_WARNING = "quota_filling"
DISK_WARNINGS = frozenset({"disk_low", "disk_full"})
NOTICE_DAYS = 7
TOO_EARLY_DAYS = 42
"""A warning that is always on would announce everything."""
NEARLY_FULL = 0.75
"""Of the quota. With less payload than this, its growth is not the reason for a refusal."""
RECOVERY_DAYS = 1.0
"""How long writes may still be refused after the disks have room again."""
STARVED_SHARE = 0.5
"""A process that waits this much of the time for a core cannot keep its timeouts. One that hangs waits for none."""
LOOK_BACK_S = 5.0
LATE_DAYS = 2.0
"""How much longer than `RECOVERY_DAYS` starved nodes may need."""
TIMEOUTS = (TimeoutError, Unavailable, OutcomeUnknown, LockLost, LeaseLost, LeaseNotFound, SessionExpired)
"""The errors that slowness alone can cause."""
COST = "ms of CPU time for a turn"
SLACK = {MEMORY: 3.0, FILES: 5.0, DISK: 4.0}
"""How much a level may rise from one quarter of the run to the next."""
COST_SLACK = 0.15
"""The same, as a fraction of the second quarter."""
EXPLAINED = {MEMORY: 0.25, FILES: 1.0, DISK: 2.0}
"""What a MiB of live data may add. A table is an open file, and a compaction keeps its input until it ends."""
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
    day_s: float = DAY_S_MIN
    live_bytes: int = 0
    """The payload of the records that are kept for ever. The other live data is small and level."""
    short: list[Period] = field(default_factory=list)
    """When a disk was nearly full."""
    down: list[Period] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    findings: dict[str, str] = field(default_factory=dict)
    """The first of each kind."""
    undecided: dict[str, str] = field(default_factory=dict)
    """The same for what a starved machine would also cause."""
    waits: dict[str, deque[tuple[float, float]]] = field(default_factory=lambda: defaultdict(lambda: deque(maxlen=200)))
    """For each process, when it was sampled, and how long it had waited for a core since the sample before."""
    series: dict[tuple[str, str], list[float]] = field(default_factory=lambda: defaultdict(list))
    quota_full_since: float | None = None
    _quota_warnings: list[float] = field(default_factory=list)
    _disk_warnings: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))

    def find(self, kind: str, day: float, detail: str, *, is_certain: bool = True) -> None:
        verdict, firsts = ("findings", self.findings) if is_certain else ("undecided", self.undecided)
        self.counts[f"{verdict} ({kind})"] += 1
        if kind not in firsts:
            firsts[kind] = f"day {day:.1f}: {kind}: {detail}"
            print(f"year: {'FINDING' if is_certain else 'undecided'} on {firsts[kind]}", flush=True)

    def starvation(self, first: float, last: float) -> float:
        """Return the largest share of this time, and of the moments before, that a process has waited for a core."""
        first -= LOOK_BACK_S / self.day_s
        waits = (sum(days for day, days in each if first < day <= last) for each in self.waits.values())
        return max(waits, default=0) / (last - first)

    def on_error(self, kind: str, first: float, last: float, what: str, error: Exception) -> None:
        """Judge an error that nothing has announced."""
        detail = f"{what} failed with {error!r}; waiting for a core took {self.starvation(first, last):.0%} of the time"
        self.find(kind, last, detail, is_certain=not self._may_be_starvation(first, last, error))

    def _may_be_starvation(self, first: float, last: float, error: Exception) -> bool:
        if isinstance(error, QuotaExceeded) or "space exceeded" in str(error):
            is_late = self._are_disks_full(first - LATE_DAYS, last)
        else:
            is_late = isinstance(error, TIMEOUTS)
        return is_late and self.starvation(first, last) >= STARVED_SHARE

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

    def _are_disks_full(self, first: float, last: float) -> bool:
        return len(self.lacking(first, last)) >= 2 and any(each.overlaps(first, last) for each in self.short)

    def on_refusal(self, first: float, last: float, what: str, error: Exception) -> None:
        """Judge a turn that has failed."""
        logging.getLogger("year").warning("days %.1f to %.1f: %s failed with %r", first, last, what, error)
        if self._are_disks_full(first, last):
            self.counts["refusals announced by full disks"] += 1
            return
        is_full = self.live_bytes >= NEARLY_FULL * QUOTA_BYTES
        if is_full and self.quota_full_since is None and not self._may_be_starvation(first, last, error):
            self.quota_full_since = last
            if self._quota_warnings:
                print(f"year: first refusal on day {last:.1f}, warning on {self._quota_warnings[0]:.1f}", flush=True)
        since = self.quota_full_since
        if since is not None and any(NOTICE_DAYS <= since - day <= 2 * NOTICE_DAYS for day in self._quota_warnings):
            self.counts["refusals announced by growth"] += 1
        else:
            what = f"with {self.live_bytes / QUOTA_BYTES:.0%} of the quota, {what}"
            self.on_error("unannounced refusal", first, last, what, error)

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
