"""A report as one HTML file, without scripts and without requests. All texts are escaped: keys and names are users'."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from html import escape
from pathlib import Path
from string import Template

from raftkv import __version__
from raftkv.chaos.report import Episode, Report
from raftkv.durations import seconds_text
from raftkv.testing.checkers import CheckResult
from raftkv.testing.checkers.result import SHOWN_MAX

_COLUMNS = 150
_MARKS = {"holds": "✓", "VIOLATED": "✗", "untested": "?"}


def render(report: Report) -> str:
    """The text of the file."""
    scenario, verdict = report.scenario, report.verdict
    return Template(Path(__file__).with_name("report.html").read_text("utf-8")).substitute(
        name=escape(scenario.name),
        description=escape(scenario.description),
        facts=f"{len(report.roles)} nodes · {scenario.clients} clients · {seconds_text(scenario.duration_s)} · "
        f"seed {report.seed} · raftkv {__version__}",
        state="holds" if verdict.ok else "VIOLATED",
        verdict=escape(verdict.headline),
        checks="".join(map(_check, verdict.results)),
        proofs="".join(
            f"<pre><b>{result.name}:</b> {escape(str(each))}</pre>"
            for result in verdict.results
            for each in result.violations[:SHOWN_MAX]
        ),
        lanes="".join(f'<div class="name">{escape(name)}</div>{lane}' for name, lane in _Lanes(report).all()),
        throughput=_rows((group, report.summary(group)) for group in ("writes", "reads", "errors")),
        gaps=_rows(
            (f"{gap.length_ms:,.0f} ms", f"at {gap.before:.2f} s: {report.faults_during(gap)}") for gap in report.gaps
        ),
        timeline=_rows((f"{time:.2f} s", text) for time, text in report.timeline),
    )


def _check(result: CheckResult) -> str:
    mark = f'<span class="{result.word}">{_MARKS[result.word]} {result.word.lower()}</span>'
    return f"<li>{mark}<b>{result.name}</b><small>{result.summary}</small></li>"


def _rows(rows: Iterable[tuple[str, str]]) -> str:
    return "".join(f'<tr><th scope="row">{escape(head)}<td>{escape(text)}' for head, text in rows)


class _Lanes:
    """The rows of the picture. They share one axis of time."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._duration_s = report.scenario.duration_s

    def all(self) -> Iterator[tuple[str, str]]:
        """The name and the HTML of each."""
        report = self._report
        faults: dict[tuple[str, int], list[Episode]] = {}  # faults of one kind that overlap get further rows
        for each in sorted(report.episodes, key=lambda episode: episode.start):
            row = 0
            while (before := faults.setdefault((each.kind, row), [])) and before[-1].end > each.start:
                row += 1
            before.append(each)
        for (kind, _), episodes in sorted(faults.items()):
            yield kind, _lane(self._bar(each.start, each.end, "fault", each.target, each.text) for each in episodes)
        for node, roles in sorted(report.roles.items()):
            bars = []
            for role, end in zip(roles, [*(each.time for each in roles[1:]), math.inf], strict=False):
                label = f"term {role.term}" if role.term else ""
                bars.append(self._bar(role.time, end, role.name.replace(" ", "-"), label, f"{role.name} {label}"))
            yield node, _lane(bars)
        yield "gaps", _lane(self._bar(g.before, g.after, "gap", "", f"{g.length_ms:,.0f} ms") for g in report.gaps)
        proofs = [each.operations for result in report.verdict.results for each in result.violations]
        if times := {round(proof[-1].end, 1) for proof in proofs if proof}:
            yield "violations", _lane(self._bar(time, time + 0.1, "violation", "", "violation") for time in times)
        for group in ("writes", "reads", "errors"):
            yield group, self._chart(group)
        step = next(each for each in (1, 2, 5, 10, 30, 60, 300, 600) if self._duration_s <= 8 * each)
        seconds = range(0, math.ceil(self._duration_s), step)
        yield "", _lane(self._bar(each, each + step, "tick", f"{each} s", "") for each in seconds)

    def _bar(self, start: float, end: float, style: str, label: str, title: str) -> str:
        if start >= self._duration_s:
            return ""
        left, width = start / self._duration_s, (min(end, self._duration_s) - start) / self._duration_s
        place = f"left:{left:.3%};width:{width:.3%}"
        return f'<span class="{style}" style="{place}" title="{start:.2f} s {escape(title)}">{escape(label)}</span>'

    def _chart(self, group: str) -> str:
        rates = self._report.rates(group, _COLUMNS)
        most = max(rates)
        steps = "".join(f"V{100 - 100 * rate / (most or 1):.1f}h1" for rate in rates)
        return (
            f'<div class="chart {group}"><small>{f"up to {most:,.0f} a second" if most else "none"}</small>'
            f'<svg viewBox="0 0 {_COLUMNS} 100" preserveAspectRatio="none"><path d="M0 100{steps}V100z"/></svg></div>'
        )


def _lane(bars: Iterable[str]) -> str:
    return f'<div class="lane">{"".join(bars)}</div>'
