"""The results of a chaos run, for the terminal and the HTML report: timeline, throughput, write gaps and verdict."""

from __future__ import annotations

import dataclasses
from collections import Counter
from functools import cached_property
from itertools import pairwise
from typing import Any

from raftkv.chaos.observer import ObservedRole
from raftkv.chaos.scenario import Scenario
from raftkv.common.durations import format_duration
from raftkv.local.load import Gap, percentile
from raftkv.testing.checkers import History, Operation, Verdict

_GAPS_SHOWN = 5
# A fault's start is usually recorded after its injection, so the fault may take effect up to this long before.
_START_TOLERANCE_S = 0.1
# These errors are expected after a failed compare-and-swap or a lost lock.
_REFUSALS = ("ConditionFailed", "LockLost")


@dataclasses.dataclass(frozen=True, slots=True)
class Episode:
    """One fault from its beginning to its end."""

    start: float
    end: float
    kind: str
    """The kind of fault, such as "stop", which is a graceful shutdown of a node."""
    target: str  # the affected nodes
    text: str
    """The fault's description in the timeline."""


@dataclasses.dataclass(frozen=True)
class ChaosReport:
    """The results of one run. All times are seconds since the clients started."""

    scenario: Scenario
    seed: int
    history: History  # the clients' calls
    timeline: list[tuple[float, str]]
    """The time and the description of each event."""
    episodes: list[Episode]
    roles: dict[str, list[ObservedRole]]
    """The role changes of each node, by the node's name."""
    verdict: Verdict
    """The results of the correctness checks."""

    @cached_property
    def calls(self) -> dict[str, list[Operation]]:
        """The get, put and delete calls, grouped by outcome.

        The groups "writes" and "reads" succeeded, "refused" failed with one of `_REFUSALS`, and "errors" is the rest.
        """
        calls: dict[str, list[Operation]] = {"writes": [], "reads": [], "refused": [], "errors": []}
        for call in self.history:
            if call.kind in ("get", "put", "delete"):
                if call.outcome == "ok":
                    calls["reads" if call.kind == "get" else "writes"].append(call)
                else:
                    calls["refused" if call.error in _REFUSALS else "errors"].append(call)
        return calls

    def rates(self, group: str, columns: int) -> list[float]:
        """Split the run into `columns` equal intervals, and return the rate of `calls[group]` in each, per second."""
        width_s = self.scenario.duration_s / columns
        counts = Counter(int(call.end / width_s) for call in self.calls[group])
        return [counts[column] / width_s for column in range(columns)]

    def summary(self, group: str) -> str:
        """Describe the rate and latency of a group of calls. For "errors", list the count of each error instead."""
        calls = self.calls[group]
        if not calls:
            return "none"
        if group == "errors":
            counts = Counter(call.error or "cancelled" for call in calls)
            return ", ".join(f"{count:,} {name}" for name, count in counts.most_common())
        latencies_s = [call.end - call.start for call in calls]
        median, p99 = (format_duration(percentile(latencies_s, fraction)) for fraction in (0.5, 0.99))
        return f"{self.rates(group, columns=1)[0]:,.0f} per second; half within {median}, 99 % within {p99}"

    @cached_property
    def gaps(self) -> list[Gap]:
        """The longest intervals without an acknowledged write, longest first.

        As everywhere in this report, `Gap.start` and `Gap.end` are seconds since the clients started.
        """
        duration_s = self.scenario.duration_s
        ack_times = sorted(call.end for call in self.calls["writes"] if call.end < duration_s)
        gaps = (Gap(*pair) for pair in pairwise([0.0, *ack_times, duration_s]))
        return sorted(gaps, key=lambda gap: -gap.length_ms)[:_GAPS_SHOWN]

    def faults_during(self, gap: Gap) -> str:
        """Describe the faults that were active during a gap."""
        active_episodes = [
            episode
            for episode in self.episodes
            if episode.start - _START_TOLERANCE_S <= gap.end and gap.start <= episode.end
        ]
        return "; ".join(dict.fromkeys(episode.text for episode in active_episodes)) or "no fault"

    def as_dict(self) -> dict[str, Any]:
        """Return the results as JSON-serializable values."""
        return {
            "scenario": self.scenario.name,
            "seed": self.seed,
            "duration_s": self.scenario.duration_s,
            "calls": {group: len(calls) for group, calls in self.calls.items()},
            "faults": [dataclasses.asdict(episode) for episode in self.episodes],
            "gaps": [{"start": gap.start, "end": gap.end} for gap in self.gaps],
            **self.verdict.as_dict(),
        }
