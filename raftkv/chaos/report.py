"""The results of a chaos run, for the terminal and the HTML report: timeline, throughput, write gaps and verdict."""

from __future__ import annotations

import dataclasses
from collections import Counter
from functools import cached_property
from itertools import pairwise
from typing import Any

from raftkv.chaos.observer import ObservedRole
from raftkv.chaos.scenario import Scenario
from raftkv.durations import seconds_text
from raftkv.local.load import Gap, percentile
from raftkv.testing.checkers import History, Operation, Verdict

_GAPS_SHOWN = 5
_START_TOLERANCE_S = 0.1  # a fault may take effect this long before its recorded start
_REFUSALS = ("ConditionFailed", "LockLost")  # expected after a failed compare-and-swap or a lost lock


@dataclasses.dataclass(frozen=True, slots=True)
class Episode:
    """One fault from its beginning to its end."""

    start: float
    end: float
    kind: str  # such as "stop"
    target: str  # the affected nodes
    text: str  # the fault's description in the timeline


@dataclasses.dataclass(frozen=True)
class ChaosReport:
    """The results of one run. All times are seconds since the clients started."""

    scenario: Scenario
    seed: int
    history: History  # the clients' calls
    timeline: list[tuple[float, str]]  # (time, description) of each event
    episodes: list[Episode]
    roles: dict[str, list[ObservedRole]]  # node name -> the node's role changes
    verdict: Verdict  # the results of the correctness checks

    @cached_property
    def calls(self) -> dict[str, list[Operation]]:
        """The calls on keys, grouped into `writes`, `reads`, `refused` and `errors`."""
        calls: dict[str, list[Operation]] = {"writes": [], "reads": [], "refused": [], "errors": []}
        for each in self.history:
            if each.kind in ("get", "put", "delete"):
                if each.outcome == "ok":
                    calls["reads" if each.kind == "get" else "writes"].append(each)
                else:
                    calls["refused" if each.error in _REFUSALS else "errors"].append(each)
        return calls

    def rates(self, group: str, columns: int) -> list[float]:
        """Split the run into `columns` equal intervals, and return the group's calls per second in each."""
        width_s = self.scenario.duration_s / columns
        counts = Counter(int(each.end / width_s) for each in self.calls[group])
        return [counts[column] / width_s for column in range(columns)]

    def summary(self, group: str) -> str:
        """Describe the rate and latency of a group of calls. For "errors", list the count of each error instead."""
        calls = self.calls[group]
        if not calls:
            return "none"
        if group == "errors":
            counts = Counter(each.error or "cancelled" for each in calls)
            return ", ".join(f"{count:,} {name}" for name, count in counts.most_common())
        median, p99 = (seconds_text(percentile([each.end - each.start for each in calls], p)) for p in (0.5, 0.99))
        return f"{self.rates(group, 1)[0]:,.0f} per second; half within {median}, 99 % within {p99}"

    @cached_property
    def gaps(self) -> list[Gap]:
        """The longest intervals without an acknowledged write, longest first.

        `Gap.before` is an interval's start time, and `Gap.after` is its end time.
        """
        duration_s = self.scenario.duration_s
        ack_times = sorted(each.end for each in self.calls["writes"] if each.end < duration_s)
        gaps = (Gap(*pair) for pair in pairwise([0.0, *ack_times, duration_s]))
        return sorted(gaps, key=lambda gap: -gap.length_ms)[:_GAPS_SHOWN]

    def faults_during(self, gap: Gap) -> str:
        """Describe the faults that were active during a gap."""
        active_episodes = [
            each for each in self.episodes if each.start - _START_TOLERANCE_S <= gap.after and gap.before <= each.end
        ]
        return "; ".join(dict.fromkeys(each.text for each in active_episodes)) or "no fault"

    def as_dict(self) -> dict[str, Any]:
        """Return the results as JSON-serializable values."""
        return {
            "scenario": self.scenario.name,
            "seed": self.seed,
            "duration_s": self.scenario.duration_s,
            "calls": {group: len(calls) for group, calls in self.calls.items()},
            "faults": [dataclasses.asdict(each) for each in self.episodes],
            "gaps": [{"start": gap.before, "end": gap.after} for gap in self.gaps],
            **self.verdict.as_dict(),
        }
