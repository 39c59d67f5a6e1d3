"""Renders the report of a chaos run as one self-contained HTML file. Text that comes from users is escaped.

A *gap* is an interval without an acknowledged write. It starts at the time `gap.start` and ends at `gap.end`.
A *check* tests one correctness property of the run. A *lane* is one row of the timeline chart.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from html import escape
from pathlib import Path
from string import Template

from raftkv import __version__
from raftkv.chaos.report import ChaosReport, Episode
from raftkv.common.durations import format_duration
from raftkv.testing.checkers import CheckResult
from raftkv.testing.checkers.result import SHOWN_MAX

# The number of time intervals in a throughput chart.
_COLUMNS = 150
# The symbol for each value of `CheckResult.word`, which is the outcome of a check in one word.
_SYMBOLS = {"holds": "✓", "VIOLATED": "✗", "untested": "?"}


def render(report: ChaosReport) -> str:
    """Return the HTML of the report."""
    scenario = report.scenario
    verdict = report.verdict
    template = Template(Path(__file__).with_name("report.html").read_text("utf-8"))
    # `roles` maps each node to the Raft roles that it had.
    node_count = len(report.roles)
    # Each keyword is a placeholder in report.html.
    return template.substitute(
        name=escape(scenario.name),
        description=escape(scenario.description),
        facts=f"{node_count} nodes · {scenario.clients} clients · {format_duration(scenario.duration_s)} · "
        f"seed {report.seed} · raftkv {__version__}",
        state="holds" if verdict.ok else "VIOLATED",
        verdict=escape(verdict.headline),
        checks="".join(map(_check_item, verdict.results)),
        # Show the first few violations of each check, with the operations that are involved.
        proofs="".join(
            f"<pre><b>{result.name}:</b> {escape(str(violation))}</pre>"
            for result in verdict.results
            for violation in result.violations[:SHOWN_MAX]
        ),
        lanes="".join(f'<div class="name">{escape(name)}</div>{lane}' for name, lane in _Lanes(report).render()),
        throughput=_rows((group, report.summary(group)) for group in ("writes", "reads", "errors")),
        gaps=_rows(
            (f"{gap.length_ms:,.0f} ms", f"at {gap.start:.2f} s: {report.faults_during(gap)}") for gap in report.gaps
        ),
        timeline=_rows((f"{time:.2f} s", text) for time, text in report.timeline),
    )


def _check_item(result: CheckResult) -> str:
    mark = f'<span class="{result.word}">{_SYMBOLS[result.word]} {result.word.lower()}</span>'
    return f"<li>{mark}<b>{result.name}</b><small>{result.summary}</small></li>"


def _rows(rows: Iterable[tuple[str, str]]) -> str:
    return "".join(f'<tr><th scope="row">{escape(heading)}<td>{escape(text)}' for heading, text in rows)


class _Lanes:
    """The timeline chart. Its lanes share one time axis."""

    def __init__(self, report: ChaosReport) -> None:
        self._report = report
        self._duration_s = report.scenario.duration_s

    def render(self) -> Iterator[tuple[str, str]]:
        """Yield the label and the HTML of each lane. An *episode* is one fault from its start to its end."""
        report = self._report
        # The key is (kind of fault, row number). Overlapping faults of one kind go into separate rows.
        episodes_by_row: dict[tuple[str, int], list[Episode]] = {}
        for episode in sorted(report.episodes, key=lambda episode: episode.start):
            row = 0
            while (earlier := episodes_by_row.setdefault((episode.kind, row), [])) and earlier[-1].end > episode.start:
                row += 1
            episodes_by_row[episode.kind, row].append(episode)
        for (kind, _), episodes in sorted(episodes_by_row.items()):
            bars = [self._bar(fault.start, fault.end, "fault", fault.target, fault.text) for fault in episodes]
            yield kind, _lane(bars)
        # Each node has one bar per Raft role that it had. A role lasts until the next role is observed.
        for node, roles in sorted(report.roles.items()):
            bars = []
            for role, end in zip(roles, [*(next_role.time for next_role in roles[1:]), math.inf], strict=False):
                label = f"term {role.term}" if role.term else ""
                bars.append(self._bar(role.time, end, role.name.replace(" ", "-"), label, f"{role.name} {label}"))
            yield node, _lane(bars)
        yield (
            "gaps",
            _lane(self._bar(gap.start, gap.end, "gap", title=f"{gap.length_ms:,.0f} ms") for gap in report.gaps),
        )
        violating_operations = [
            violation.operations for result in report.verdict.results for violation in result.violations
        ]
        # Mark each violation at the time when its last operation ended.
        if times := {round(operations[-1].end, 1) for operations in violating_operations if operations}:
            yield "violations", _lane(self._bar(time, time + 0.1, "violation", title="violation") for time in times)
        for group in ("writes", "reads", "errors"):
            yield group, self._chart(group)
        axis_step_s = next(step_s for step_s in (1, 2, 5, 10, 30, 60, 300, 600) if self._duration_s <= 8 * step_s)
        seconds = range(0, math.ceil(self._duration_s), axis_step_s)
        yield "", _lane(self._bar(second, second + axis_step_s, "tick", label=f"{second} s") for second in seconds)

    def _bar(self, start: float, end: float, style: str, label: str = "", title: str = "") -> str:
        """Return the HTML of a bar that spans a time interval. `style` is its CSS class, and `title` is its tooltip."""
        if start >= self._duration_s:
            return ""
        left = start / self._duration_s
        width = (min(end, self._duration_s) - start) / self._duration_s
        position = f"left:{left:.3%};width:{width:.3%}"
        return f'<span class="{style}" style="{position}" title="{start:.2f} s {escape(title)}">{escape(label)}</span>'

    def _chart(self, group: str) -> str:
        """Return the HTML of a throughput chart. `group` is "writes", "reads" or "errors"."""
        rates = self._report.rates(group, _COLUMNS)
        peak_rate = max(rates)
        steps = "".join(f"V{100 - 100 * rate / (peak_rate or 1):.1f}h1" for rate in rates)  # SVG path commands
        return (
            f'<div class="chart {group}"><small>{f"up to {peak_rate:,.0f} per second" if peak_rate else "none"}</small>'
            f'<svg viewBox="0 0 {_COLUMNS} 100" preserveAspectRatio="none"><path d="M0 100{steps}V100z"/></svg></div>'
        )


def _lane(bars: Iterable[str]) -> str:
    return f'<div class="lane">{"".join(bars)}</div>'
