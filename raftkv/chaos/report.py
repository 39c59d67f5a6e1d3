"""What a run has shown: timeline, throughput, gaps and verdict. The terminal and the HTML report both show this."""

from __future__ import annotations

import dataclasses
from collections import Counter
from functools import cached_property
from itertools import pairwise
from typing import Any

from raftkv.chaos.observer import Role
from raftkv.chaos.scenario import Scenario
from raftkv.durations import seconds_text
from raftkv.local.load import Gap, percentile
from raftkv.testing.checkers import History, Operation, Verdict

_GAPS_SHOWN = 5
_NOTED_LATE_S = 0.1  # a fault is noted when its driver returns, which is after it has begun
_REFUSALS = ("ConditionFailed", "LockLost")  # correct answers to a swap that lost, or to a former holder


@dataclasses.dataclass(frozen=True, slots=True)
class Episode:
    """One fault from its beginning to its end."""

    start: float
    end: float
    kind: str
    target: str
    text: str


@dataclasses.dataclass(frozen=True)
class Report:
    """All times are seconds since the clients began."""

    scenario: Scenario
    seed: int
    history: History
    timeline: list[tuple[float, str]]
    episodes: list[Episode]
    roles: dict[str, list[Role]]
    verdict: Verdict

    @cached_property
    def calls(self) -> dict[str, list[Operation]]:
        """The calls on keys, as `writes`, `reads`, `refused` and `errors`."""
        calls: dict[str, list[Operation]] = {"writes": [], "reads": [], "refused": [], "errors": []}
        for each in self.history:
            if each.kind in ("get", "put", "delete"):
                if each.outcome == "ok":
                    calls["reads" if each.kind == "get" else "writes"].append(each)
                else:
                    calls["refused" if each.error in _REFUSALS else "errors"].append(each)
        return calls

    def rates(self, group: str, columns: int) -> list[float]:
        """Calls of a group of `calls` a second, in this many equal parts of the run."""
        width_s = self.scenario.duration_s / columns
        counts = Counter(int(each.end / width_s) for each in self.calls[group])
        return [counts[column] / width_s for column in range(columns)]

    def summary(self, group: str) -> str:
        """Rate and latency of reads or writes; kinds of errors."""
        calls = self.calls[group]
        if not calls:
            return "none"
        if group == "errors":
            counts = Counter(each.error or "cancelled" for each in calls)
            return ", ".join(f"{count:,} {name}" for name, count in counts.most_common())
        median, slow = (seconds_text(percentile([each.end - each.start for each in calls], p)) for p in (0.5, 0.99))
        return f"{self.rates(group, 1)[0]:,.0f} a second; half within {median}, 99 % within {slow}"

    @cached_property
    def gaps(self) -> list[Gap]:
        """The longest times in which no client had a write acknowledged, longest first."""
        duration_s = self.scenario.duration_s
        ends = sorted(each.end for each in self.calls["writes"] if each.end < duration_s) or [0.0]
        gaps = (Gap(*pair) for pair in pairwise([*ends, duration_s]))
        return sorted(gaps, key=lambda gap: -gap.length_ms)[:_GAPS_SHOWN]

    def faults_during(self, gap: Gap) -> str:
        """What was wrong at the time of a gap."""
        during = [each for each in self.episodes if each.start - _NOTED_LATE_S <= gap.after and gap.before <= each.end]
        return "; ".join(dict.fromkeys(each.text for each in during)) or "no fault"

    def as_dict(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        return {
            "scenario": self.scenario.name,
            "seed": self.seed,
            "duration_s": self.scenario.duration_s,
            "calls": {group: len(calls) for group, calls in self.calls.items()},
            "faults": [dataclasses.asdict(each) for each in self.episodes],
            "gaps": [{"start": gap.before, "end": gap.after} for gap in self.gaps],
            **self.verdict.as_dict(),
        }
