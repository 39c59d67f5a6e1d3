"""Reads times as users write them, for options, faults and scenario files."""

from __future__ import annotations

import re

_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}  # in seconds
_NUMBER = r"(?:\d+\.?\d*|\.\d+)"
_UNIT = "(?:ms|s|m|h)"


def parse_seconds(text: str) -> float | None:
    """Seconds from a plain number, or from one with units: 500ms, 5s, 2m, 1h, 1m30s. None if the text is no time."""
    text = text.strip()
    if re.fullmatch(_NUMBER, text):
        return float(text)
    if not re.fullmatch(f"({_NUMBER}{_UNIT})+", text):
        return None
    return sum(float(number) * _UNITS[unit] for number, unit in re.findall(f"({_NUMBER})({_UNIT})", text))


def seconds_text(seconds: float) -> str:
    """A time for a message: "250 ms", "1.5 s"."""
    return f"{round(seconds * 1000, 1):g} ms" if seconds < 1 else f"{round(seconds, 2):.10g} s"
