"""Running the `raftkv` command."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.waiting import until

RAFTKV = (sys.executable, "-m", "raftkv")
NODE = (*RAFTKV, "node")


def environment(**variables: str) -> dict[str, str]:
    """This process's environment, without the developer's own settings for raftkv and etcdctl."""
    return {
        name: value for name, value in os.environ.items() if not name.startswith(("RAFTKV_", "ETCDCTL_"))
    } | variables


def run_raftkv(*words: object, code: int | None = None, **how: Any) -> subprocess.CompletedProcess[Any]:
    """Run a command to its end. With `code`, assert that it exits so. `how` overrides options of `subprocess.run`."""
    defaults = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "timeout": 200}
    if how.get("input") is None:
        defaults["stdin"] = subprocess.DEVNULL
    done = subprocess.run([*RAFTKV, *map(str, words)], check=False, **{**defaults, "env": environment(), **how})
    assert code in (None, done.returncode), f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done


class Terminal:
    """Runs commands with one cluster directory and one environment. Leaving `with` ends whatever still runs."""

    def __init__(self, directory: Path, *, cwd: Path | None = None, **variables: str) -> None:
        self.directory = directory
        self.cwd = cwd
        # No test checks how long a call takes, and an election on a busy machine may take seconds.
        self.environment = environment(RAFTKV_CLUSTER_DIR=str(directory), RAFTKV_TIMEOUT="30s") | variables
        self._started: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        state = self.directory / "cluster.json"
        if state.exists() and (json.loads(state.read_text())["supervisor"] or {}).get("socket"):
            run_raftkv("cluster", "down", env=self.environment)
        for process in self._started:
            with process:  # closes its pipes and waits
                process.kill()

    def start(self, *words: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [*RAFTKV, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=self.environment,
            cwd=self.cwd,
            start_new_session=True,
        )
        self._started.append(process)
        return process

    def run(self, *words: object, code: int = 0, stdin: str | None = None) -> str:
        """Return the stdout of a command that succeeds, or the stderr of one that fails with `code`."""
        done = run_raftkv(*words, code=code, input=stdin, env=self.environment, cwd=self.cwd)
        return done.stdout if code == 0 else done.stderr

    def rows(self) -> list[dict[str, Any]]:
        return json.loads(self.run("cluster", "status", "-o", "json"))

    def one_with(self, role: str) -> str:
        """A node with this role, once there is one."""
        return until(lambda: [row["name"] for row in self.rows() if row["role"] == role], f"a {role}")[0]

    def pids(self) -> list[int]:
        return [row["pid"] for row in self.rows() if row["pid"]]


def wait_gone(pids: list[int]) -> None:
    def runs(pid: int) -> bool:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
        return False

    until(lambda: not any(map(runs, pids)), f"the end of {pids}")
