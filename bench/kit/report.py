"""Statistics, facts about the machine, and the report."""

from __future__ import annotations

import json
import math
import os
import platform
import shutil
import statistics
import subprocess
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Any

import raftkv
from bench.kit.options import Options
from raftkv.local.load import percentile

PRINTED_ITEMS_MAX = 15


def machine_facts() -> dict[str, Any]:
    """The time, the machine, and the versions of the software."""
    facts: dict[str, Any] = {
        "when": datetime.now(UTC).isoformat(timespec="seconds"),
        "cores": os.cpu_count(),
        "system": platform.platform(),
        "python": platform.python_version(),
        "raftkv": raftkv.__version__,
        "grpcio": metadata.version("grpcio"),
        "load_average": round(os.getloadavg()[0], 2),
    }
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
        facts["cpu"] = next(line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
        memory = Path("/proc/meminfo").read_text().split()
        facts["memory_gb"] = round(int(memory[memory.index("MemTotal:") + 1]) / 1e6)
    except OSError, StopIteration, ValueError:
        pass
    describe = ["git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty"]
    git = subprocess.run(describe, capture_output=True, text=True, check=False)
    facts["commit"] = git.stdout.strip() or None
    if shutil.which("etcd"):
        version = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=False).stdout
        facts["etcd"] = version.splitlines()[0].rpartition(" ")[2] if version else None
    return facts


def summary(values: Sequence[float]) -> dict[str, float]:
    """Number, percentiles and maximum of some values."""
    values = list(values)
    percentiles = {f"p{percent}": round(percentile(values, percent / 100), 2) for percent in (50, 90, 99)}
    return {"count": len(values), **percentiles, "max": round(max(values, default=0.0), 2)}


def quotient(dividend: float, divisor: float) -> float:
    """NaN if the run was too short to measure the divisor. Such a figure reaches no goal."""
    return dividend / divisor if divisor else math.nan


def median_ratio(ours: Sequence[float], theirs: Sequence[float]) -> float:
    """Compare rounds that ran next to each other. The median ignores single disturbed rounds."""
    return statistics.median(quotient(*pair) for pair in zip(ours, theirs, strict=True))


class Report:
    """The results of a benchmark. It prints them as they come, and writes them as JSON at the end."""

    def __init__(self, name: str, options: Options) -> None:
        self._json: Path | None = options.json
        settings = {key: value for key, value in vars(options).items() if key != "json"}
        self.content: dict[str, Any] = {"benchmark": name, "settings": settings, "machine": machine_facts()}
        self._started = time.monotonic()
        facts = self.content["machine"]
        print(f"{name}: raftkv {facts['raftkv']} ({facts['commit']}), etcd {facts.get('etcd', 'not found')}")
        print(f"machine: {facts['cores']} cores, {facts.get('cpu')}, {facts.get('memory_gb')} GB, {facts['system']}")
        print(f"python {facts['python']}, grpcio {facts['grpcio']}, load average {facts['load_average']}")
        print("settings: " + ", ".join(f"{key} {value}" for key, value in settings.items()), flush=True)

    def add(self, key: str, value: Any) -> None:
        """Add a result to the JSON, and print it."""
        self.content[key] = value
        self.line(f"{key}: {abridged(value)}")

    def line(self, text: str) -> None:
        """Print a line."""
        print(text, flush=True)

    def goal(self, text: str, reached: bool) -> None:
        """Add a goal to the JSON, and print whether it was reached."""
        self.content.setdefault("goals", []).append({"goal": text, "reached": reached})
        print(f"goal {'reached' if reached else 'MISSED'}: {text}", flush=True)

    def finish(self) -> int:
        """Write the JSON. Returns the exit code: 1 after a lost write or a wrong result. Missed goals do not matter."""
        self.content["took_s"] = round(time.monotonic() - self._started, 1)
        lost = find(self.content, "lost")
        if self._json is not None:
            self._json.parent.mkdir(parents=True, exist_ok=True)
            content = json.loads(json.dumps(self.content, default=str), parse_constant=lambda _: None)  # without NaN
            self._json.write_text(json.dumps(content, indent=2) + "\n")
            print(f"written to {self._json}")
        if wrong := sum(find(self.content, "wrong")):
            print(f"WRONG results: {wrong}")
        print(f"took {self.content['took_s']} s; acknowledged writes lost: {sum(lost)}")
        return 1 if sum(lost) or wrong else 0


def find(content: object, key: str) -> list[int]:
    """All integers with this key, at any depth."""
    if isinstance(content, Mapping):
        own = [content[key]] if isinstance(content.get(key), int) else []
        return own + [found for value in content.values() for found in find(value, key)]
    if isinstance(content, list):
        return [found for value in content for found in find(value, key)]
    return []


def abridged(value: object) -> object:
    """`value` without its long lists, which only the JSON has."""
    if isinstance(value, Mapping):
        return {key: abridged(each) for key, each in value.items()}
    return f"{len(value)} values" if isinstance(value, list) and len(value) > PRINTED_ITEMS_MAX else value
