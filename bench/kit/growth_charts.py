"""Which figures of the benchmark `growth` are drawn, and under which titles."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from bench.kit import growth_results
from bench.kit.line_chart import XAxis, grid, short

COLORS = {"raftkv": "#0f9488", "etcd": "#64748b", "raftkv, SDK": "#b45309"}
TITLES = {
    "put_per_s": "Puts per second",
    "put_p50_ms": "Put, median, ms",
    "put_p99_ms": "Put, p99, ms",
    "get_per_s": "Gets per second",
    "get_p50_ms": "Get, median, ms",
    "get_p99_ms": "Get, p99, ms",
    "put_cpu_us": "Nodes' CPU for a put, µs",
    "get_cpu_us": "Nodes' CPU for a get, µs",
    "memory_mb": "Resident memory of a node, MB",
    "restart_s": "Restart until the first read, s",
    "disk_mb": "Disk space, MB",
    "anonymous_mb": "Memory without mapped files, MB",
    "put_client_us": "Client's CPU for a put, µs",
    "get_client_us": "Client's CPU for a get, µs",
}
USUAL = [*TITLES][:9]
AXES = {  # the title, the unit, and the figures
    "nodes": ("By cluster size: {callers} callers, values of {value_bytes} bytes", "nodes", USUAL),
    "keys": ("By number of keys: one node, {callers} callers, values of {value_bytes} bytes", "keys", [*TITLES][:12]),
    "values": ("By value size: {nodes} nodes, {few_callers} callers", "bytes", USUAL),
    "callers": ("By number of callers: {nodes} nodes, values of {value_bytes} bytes", "callers", USUAL),
    "delay": ("By one-way delay between the nodes: {nodes} nodes, {few_callers} callers", "ms", USUAL),
    "python": (
        "By the Python version of raftkv's nodes and the client: {nodes} nodes, {callers} callers",
        "",
        [f"{work}_{figure}" for work in ("put", "get") for figure in ("per_s", "cpu_us", "client_us")],
    ),
}


def chart(axis: str, measured: dict[str, Any], points: list[dict[str, Any]]) -> str:
    """The SVG of one axis."""
    title, unit, figures = AXES[axis]
    xs = list(dict.fromkeys(point["x"] for point in points))
    places = {x: number if axis == "python" else x for number, x in enumerate(xs)}
    ticks = {place: x if axis == "python" else short(x) for x, place in places.items()}
    lines = {
        name: sorted((point for point in points if point["store"] == name), key=lambda point: places[point["x"]])
        for name in dict.fromkeys(point["store"] for point in points)
    }
    panels = {
        TITLES[figure]: {name: [(places[each["x"]], each[figure]) for each in line] for name, line in lines.items()}
        for figure in figures
    }
    x_axis = XAxis(unit, "log" if axis in ("keys", "values", "callers") else "linear", ticks)
    return grid(title.format_map(measured), x_axis, panels, COLORS)


def charts(results: Path) -> dict[str, str]:
    """The SVG of each axis in the file, by its file name."""
    return {f"growth-{axis}.svg": chart(axis, **content) for axis, content in growth_results.read(results).items()}
