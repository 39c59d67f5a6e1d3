"""Small line charts in a grid, as SVG. They have a background of their own, so they suit light and dark pages."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from html import escape
from typing import Literal, NamedTuple, TypeAlias

Line: TypeAlias = Sequence[tuple[float, float]]

WIDTH, COLUMNS, TOP = 880, 3, 44
PANEL_WIDTH, PANEL_HEIGHT, PLOT_WIDTH, PLOT_HEIGHT = 288, 178, 176, 112
LABEL_HEIGHT, CHARACTER_WIDTH = 12, 6.5
LOG_RATIO_MIN = 20  # values that differ less get a linear axis from zero
FONT = 'font-family="sans-serif" font-size="11"'
GRID_COLOR, SMALL_TEXT_COLOR = "#e2e8f0", "#475569"


class XAxis(NamedTuple):
    title: str
    scale: Literal["linear", "log"]
    ticks: Mapping[float, str]


def short(number: float) -> str:
    """Such as 0.5, 250, 4k or 1M."""
    factor, suffix = (1e6, "M") if number >= 1e6 else (1e3, "k") if number >= 1e3 else (1, "")
    return f"{number / factor:.3g}{suffix}"


def y_ticks(values: Sequence[float]) -> tuple[list[float], bool]:
    """Round numbers that enclose the values, and whether their scale is logarithmic."""
    low, high = min(values), max(values) or 1
    if low > 0 and high / low >= LOG_RATIO_MIN:
        return [10.0**power for power in range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)], True
    unit = 10.0 ** math.floor(math.log10(high / 4))
    step = next(unit * factor for factor in (1, 2, 5, 10) if 4 * unit * factor >= high)
    return [step * number for number in range(math.ceil(high / step) + 1)], False


def scale(ticks: Sequence[float], is_log: bool, start: float, length: float) -> Callable[[float], float]:
    """The function from values to pixels."""
    convert: Callable[[float], float] = math.log10 if is_log else float
    low, span = convert(min(ticks)), convert(max(ticks)) - convert(min(ticks))
    return lambda value: round(start + length * ((convert(value) - low) / span if span else 0.5), 1)


def text(x: float, y: float, content: str, anchor: str = "start", color: str = SMALL_TEXT_COLOR) -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{color}">{escape(content)}</text>'


def panel(title: str, x_axis: XAxis, lines: Mapping[str, Line], colors: Mapping[str, str]) -> list[str]:
    """One chart. The origin is the top left corner of its plot."""
    ticks, is_log = y_ticks([y for line in lines.values() for _, y in line])
    to_x = scale([*x_axis.ticks], x_axis.scale == "log", 6, PLOT_WIDTH - 12)
    to_y = scale(ticks, is_log, PLOT_HEIGHT, -PLOT_HEIGHT)
    note = f'<tspan font-weight="normal" fill="{SMALL_TEXT_COLOR}"> (log)</tspan>' if is_log else ""
    parts = [f'<text x="-32" y="-13" font-weight="bold" font-size="12.5">{escape(title)}{note}</text>']
    for tick in ticks:
        parts += (
            f'<path d="M0 {to_y(tick):g}h{PLOT_WIDTH}" stroke="{GRID_COLOR}"/>',
            text(-5, to_y(tick) + 4, short(tick), "end"),
        )
    free_from = math.inf
    for x, label in sorted(x_axis.ticks.items(), reverse=True):
        if to_x(x) + len(label) * CHARACTER_WIDTH / 2 + CHARACTER_WIDTH <= free_from:
            parts.append(text(to_x(x), PLOT_HEIGHT + 15, label, "middle"))
            free_from = to_x(x) - len(label) * CHARACTER_WIDTH / 2
    parts.append(text(PLOT_WIDTH + 10, PLOT_HEIGHT + 15, x_axis.title))
    label_y = float(PLOT_HEIGHT + LABEL_HEIGHT)
    for name, line in sorted(lines.items(), key=lambda item: item[1][-1][1]):  # labels go upwards, and make room
        points = [f"{to_x(x):g} {to_y(y):g}" for x, y in line]
        stroke = f'fill="none" stroke="{colors[name]}" stroke-linecap="round"'
        parts.append(f'<path d="M{"L".join(points)}" {stroke} stroke-width="2"/>')
        parts.append(f'<path d="M{"h0M".join(points)}h0" {stroke} stroke-width="5"/>')  # the dots
        label_y = min(to_y(line[-1][1]) + 4, label_y - LABEL_HEIGHT)
        parts.append(text(PLOT_WIDTH + 2, label_y, name, color=colors[name]))
    return parts


def grid(title: str, x_axis: XAxis, panels: Mapping[str, Mapping[str, Line]], colors: Mapping[str, str]) -> str:
    """The SVG. `panels` has the lines of each chart by its title, and each line has a name in `colors`."""
    height = TOP + math.ceil(len(panels) / COLUMNS) * PANEL_HEIGHT
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" {FONT}>',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#fff"/>',
        f'<text x="16" y="28" font-weight="bold" font-size="14">{escape(title)}</text>',
    ]
    for number, (name, lines) in enumerate(panels.items()):
        row, column = divmod(number, COLUMNS)
        move = f"translate({48 + column * PANEL_WIDTH} {TOP + 30 + row * PANEL_HEIGHT})"
        parts.append(f'<g transform="{move}">{"".join(panel(name, x_axis, lines, colors))}</g>')
    return "\n".join([*parts, "</svg>\n"])
