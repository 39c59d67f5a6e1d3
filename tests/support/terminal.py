"""`raftkv` as a person at a terminal has it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any


class Terminal:
    """Runs commands with one cluster directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("RAFTKV_", "ETCDCTL_"))},
            "RAFTKV_CLUSTER_DIR": str(directory),
            "RAFTKV_TIMEOUT": "30s",  # these tests do not check how long a call takes
        }

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "raftkv", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=self.environment,
            start_new_session=True,
        )

    def run(self, *arguments: str, code: int = 0, stdin: str | None = None) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "raftkv", *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            env=self.environment,
            timeout=200,
            check=False,
        )
        assert done.returncode == code, f"{arguments}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout if code == 0 else done.stderr

    def rows(self) -> list[dict[str, Any]]:
        rows: list[dict[str, Any]] = json.loads(self.run("cluster", "status", "-o", "json"))
        return rows

    def one_with(self, role: str) -> str:
        """A node with this role, once there is one."""
        deadline = time.monotonic() + 60
        while not (found := [row["name"] for row in self.rows() if row["role"] == role]):
            assert time.monotonic() < deadline, f"no {role}"
        return str(found[0])

    def pids(self) -> list[int]:
        return [row["pid"] for row in self.rows() if row["pid"]]


def wait_gone(pids: list[int]) -> None:
    deadline = time.monotonic() + 30
    while running := [pid for pid in pids if Path(f"/proc/{pid}").exists()]:
        states = [Path(f"/proc/{pid}/stat") for pid in running]
        if all(not path.exists() or path.read_text().rpartition(")")[2].split()[0] == "Z" for path in states):
            return
        assert time.monotonic() < deadline, f"still there: {running}"
        time.sleep(0.05)
