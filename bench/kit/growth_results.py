"""The file in which the benchmark `growth` collects its runs: for each axis, how it was measured, and its points."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

KEPT = Path(__file__).parents[1] / "growth.json"
SETTINGS = ("nodes", "callers", "few_callers", "value_bytes", "rounds", "seconds", "node_argument", "quick")


def read(path: Path) -> dict[str, Any]:
    """The axes by name; none if there is no file yet."""
    try:
        axes: dict[str, Any] = json.loads(path.read_bytes())
        if not all(axis.keys() == {"measured", "points"} for axis in axes.values()):
            raise ValueError("it has other content")
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, AttributeError) as error:
        raise SystemExit(f"{path} is not a file of `python -m bench growth --into`: {error}") from None
    return axes


def replace(path: Path, axis: str, measured: dict[str, Any], points: list[dict[str, Any]]) -> None:
    """Write one axis, and keep the others."""
    text = json.dumps(read(path) | {axis: {"measured": measured, "points": points}}, indent=1)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(re.sub(r"\{[^{}]*\}", lambda flat: json.dumps(json.loads(flat[0])), text) + "\n")  # a point a line
