"""Parses and formats human-readable durations, as used in command-line options and scenario files."""

from __future__ import annotations

import re

_SECONDS_PER_UNIT = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}
_NUMBER = r"(?:\d+(?:\.\d*)?|\.\d+)"


def parse_seconds(text: str, *, as_in_go: bool = False) -> float | None:
    """Parse a duration such as "5", "500ms", "2m" or "1m30s" into seconds. Return None if it is invalid.

    `as_in_go` is for etcd's settings: it requires a unit, allows no surrounding spaces, and accepts "us" and "ns" too.
    """
    if not as_in_go and re.fullmatch(_NUMBER, text := text.strip()):
        return float(text)
    part = f"({_NUMBER})({'|'.join(_SECONDS_PER_UNIT) if as_in_go else 'ms|s|m|h'})"
    if not re.fullmatch(f"(?:{part})+", text):
        return None
    return sum(float(number) * _SECONDS_PER_UNIT[unit] for number, unit in re.findall(part, text))


def format_duration(seconds: float) -> str:
    """Format a duration for display, such as "250 ms" or "1.5 s"."""
    return f"{round(seconds * 1000, 1):g} ms" if seconds < 1 else f"{round(seconds, 2):.10g} s"
