"""Shared by the benchmarks: common options, clusters of raftkv and etcd, facts about the machine, and the report."""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Any

import raftkv
from raftkv.local import AsyncLocalCluster
from raftkv.local.load import percentile

ETCD_NODE = Path(__file__).with_name("etcd_node.py")


def make_parser(description: str) -> argparse.ArgumentParser:
    """A parser with the options that most benchmarks have."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--nodes", type=int, default=5, help="number of nodes in each cluster")
    parser.add_argument("--no-etcd", action="store_true", help="measure only raftkv, even if etcd is installed")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to FILE")
    parser.add_argument(
        "--node-argument", action="append", default=[], help="an argument for every raftkv node; can be repeated"
    )
    return parser


def make_cluster(kind: str, options: argparse.Namespace, etcd_arguments: Sequence[str] = ()) -> AsyncLocalCluster:
    """A cluster of this `kind`, on free ports and in a temporary directory. It is not started yet."""
    if kind == "etcd":
        return AsyncLocalCluster(options.nodes, command=(sys.executable, str(ETCD_NODE)), arguments=etcd_arguments)
    return AsyncLocalCluster(options.nodes, arguments=options.node_argument)


def kinds(options: argparse.Namespace) -> list[str]:
    """The kinds of cluster to measure: "raftkv", and "etcd" if it is installed."""
    return ["raftkv", *(["etcd"] if not options.no_etcd and shutil.which("etcd") else [])]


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
    except (OSError, StopIteration, ValueError):
        pass
    git = subprocess.run(
        ["git", "describe", "--always", "--dirty"],
        cwd=Path(__file__).parent,
        capture_output=True,
        text=True,
        check=False,
    )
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


def cpu_s(pid: int) -> float:
    """CPU time that a process has used so far, in user mode and in the kernel."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Report:
    """The results of a benchmark. It prints them as they come, and writes them as JSON at the end."""

    def __init__(self, name: str, options: argparse.Namespace) -> None:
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
        """Add a result to the JSON."""
        self.content[key] = value

    def line(self, text: str) -> None:
        """Print a line."""
        print(text, flush=True)

    def goal(self, text: str, reached: bool) -> None:
        """Add a goal to the JSON, and print whether it was reached."""
        self.content.setdefault("goals", []).append({"goal": text, "reached": reached})
        print(f"goal {'reached' if reached else 'MISSED'}: {text}", flush=True)

    def finish(self) -> int:
        """Write the JSON. Returns the exit code: 1 if an acknowledged write was lost. Missed goals do not matter."""
        self.content["took_s"] = round(time.monotonic() - self._started, 1)
        lost = find(self.content, "lost")
        if self._json is not None:
            self._json.parent.mkdir(parents=True, exist_ok=True)
            self._json.write_text(json.dumps(self.content, indent=2, default=str) + "\n")
            print(f"written to {self._json}")
        print(f"took {self.content['took_s']} s; acknowledged writes lost: {sum(lost)}")
        return 1 if sum(lost) else 0


def find(content: object, key: str) -> list[int]:
    """All integers with this key, at any depth."""
    if isinstance(content, Mapping):
        own = [content[key]] if isinstance(content.get(key), int) else []
        return own + [found for value in content.values() for found in find(value, key)]
    if isinstance(content, list):
        return [found for value in content for found in find(value, key)]
    return []
