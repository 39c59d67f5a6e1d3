"""Draws the charts of the manual from figures that are written down only once.

python -m bench.chart > docs/images/performance.svg    from the tables of docs/start/performance.md
python -m bench.chart growth                           docs/images/growth-AXIS.svg, from bench/growth.json
"""

import argparse
import re
from pathlib import Path

from bench.kit import growth_charts, growth_results

PAGE = Path(__file__).parents[1] / "docs" / "start" / "performance.md"
SYSTEMS = {"raftkv": "#0f9488", "etcd": "#64748b"}
PANELS = [  # title, and the table's rows
    (
        "Time without a write, ms: SDK on both",
        ["Leader killed, five nodes", "Leader killed", "Leader frozen", "Leader cut off"],
    ),
    (
        "Operations a second: SDK on raftkv, grpcio on etcd",
        [
            "Puts, 16 processes",
            "Gets, 16 processes",
            "Puts, one caller, five nodes",
            "Free locks, 16 processes, etcd reuses a lease",
            "Contended lock, released at once",
        ],
    ),
]
# The README shows the chart without the text that explains the names of these rows.
PLAIN_LABELS = {
    "Leader killed": "Leader killed, three nodes",
    "Free locks, 16 processes, etcd reuses a lease": "Separate locks, 16 processes",
    "Contended lock, released at once": "One shared lock, 16 processes",
}
PANEL_WIDTH, BAR_WIDTH, PLOT_HEIGHT = 430, 210, 270
LABEL_CHARACTERS = 24  # in one line


def figures(row: str) -> list[int]:
    """The figure of each system in a row."""
    [cells] = re.findall(rf"^\| {re.escape(row)} \|(.*)", PAGE.read_text(), re.MULTILINE)
    return [int(figure.replace(",", "")) for figure in re.findall(r"\b\d[\d,]*", cells)[: len(SYSTEMS)]]


def draw() -> str:
    """The chart as SVG."""
    parts = ['<rect width="880" height="350" rx="8" fill="#fff"/>']
    for panel, (title, rows) in enumerate(PANELS):
        left = 170 + panel * PANEL_WIDTH
        values = {row: figures(row) for row in rows}
        scale = BAR_WIDTH / max(map(max, values.values()))
        parts.append(f'<text x="{left - 150}" y="28" font-weight="bold" font-size="14">{title}</text>')
        for number, row in enumerate(rows):
            top = 48 + number * PLOT_HEIGHT // len(rows)
            name = PLAIN_LABELS.get(row, row)
            label = name.rsplit(", ", 1) if len(name) > LABEL_CHARACTERS else [name]
            for line, text in enumerate(label):
                y = top + 29 - 7 * len(label) + 14 * line
                parts.append(f'<text x="{left - 8}" y="{y}" text-anchor="end">{text}</text>')
            for line, (value, color) in enumerate(zip(values[row], SYSTEMS.values(), strict=True)):
                y, width = top + line * 18, round(value * scale)
                parts.append(f'<rect x="{left}" y="{y}" width="{width}" height="16" fill="{color}"/>')
                parts.append(f'<text x="{left + width + 5}" y="{y + 13}">{value:,}</text>')
    for number, (name, color) in enumerate(SYSTEMS.items()):
        parts.append(f'<rect x="{365 + number * 90}" y="324" width="12" height="12" fill="{color}"/>')
        parts.append(f'<text x="{382 + number * 90}" y="335">{name}</text>')
    head = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 880 350" font-family="sans-serif" font-size="12.5">'
    return "\n".join([head, *parts, "</svg>"])


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m bench.chart", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    growth = parser.add_subparsers(dest="charts").add_parser("growth")
    growth.add_argument("--results", type=Path, default=growth_results.KEPT, help="the file of `growth --into`")
    growth.add_argument("--images", type=Path, default=PAGE.parents[1] / "images", help="the directory to write to")
    options = parser.parse_args()
    if not options.charts:
        print(draw())
        return
    if not (charts := growth_charts.charts(options.results)):
        parser.error(f"there are no results in {options.results}; `python -m bench growth --into FILE` writes them")
    options.images.mkdir(parents=True, exist_ok=True)
    for name, svg in charts.items():
        (options.images / name).write_text(svg, encoding="utf-8")
        print(options.images / name)


if __name__ == "__main__":
    main()
