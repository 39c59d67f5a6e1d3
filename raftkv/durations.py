"""Parses and formats human-readable durations, as used in command-line options and scenario files."""

from __future__ import annotations

import re

_SECONDS_PER_UNIT = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}
_NUMBER = r"(?:\d+\.?\d*|\.\d+)"
_UNIT = "(?:ms|s|m|h)"


def parse_seconds(text: str) -> float | None:
    """Parse a duration such as "5", "500ms", "2m" or "1m30s" into seconds. Return None if it is invalid."""
    text = text.strip()
    if re.fullmatch(_NUMBER, text):
        return float(text)
    if not re.fullmatch(f"({_NUMBER}{_UNIT})+", text):
        return None
    return sum(float(number) * _SECONDS_PER_UNIT[unit] for number, unit in re.findall(f"({_NUMBER})({_UNIT})", text))


def format_duration(seconds: float) -> str:
    """Format a duration for display, such as "250 ms" or "1.5 s"."""
    return f"{round(seconds * 1000, 1):g} ms" if seconds < 1 else f"{round(seconds, 2):.10g} s"
