"""Runs the real `raftkv` command, either as a process or inside the test's own process."""

from __future__ import annotations

import contextlib
import io
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
from click.testing import CliRunner

from raftkv import cli
from tests.support.waiting import until

RAFTKV = (sys.executable, "-m", "raftkv")
ISOLATED = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
"""Runs a command in a network namespace of its own, which has only loopback."""
NODE = (*RAFTKV, "node")
_SETTINGS = ("RAFTKV_", "ETCDCTL_")


def environment(**variables: str) -> dict[str, str]:
    """Return this process's environment plus `variables`, without the developer's settings for raftkv and etcdctl."""
    return {name: value for name, value in os.environ.items() if not name.startswith(_SETTINGS)} | variables


def run_raftkv(*words: object, code: int | None = None, **how: Any) -> subprocess.CompletedProcess[Any]:
    """Run a command to its end. With `code`, assert that it exits so. `how` overrides options of `subprocess.run`."""
    defaults = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "timeout": 200}
    if how.get("input") is None:
        defaults["stdin"] = subprocess.DEVNULL
    done = subprocess.run([*RAFTKV, *map(str, words)], check=False, **{**defaults, "env": environment(), **how})
    assert code in (None, done.returncode), f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def cli_runner() -> CliRunner:
    """Return a runner that keeps stderr apart, which click 8.1 does only on request."""
    return CliRunner(mix_stderr=False) if hasattr(CliRunner(), "mix_stderr") else CliRunner()


def call_raftkv(*words: object, stdin: bytes = b"", **variables: str) -> tuple[int, bytes, bytes]:
    """Run a command in this process, which saves the 0.3 s of a start. Return its exit code, stdout and stderr.

    It needs the main thread, and no running event loop if the command calls a node.
    """
    unset = {name: None for name in os.environ if name.startswith(_SETTINGS)}
    with cli_runner().isolation(io.BufferedReader(io.BytesIO(stdin)), unset | variables) as (out, error, *_):
        code = cli.run(list(map(str, words)))
        sys.stdout.flush()
        sys.stderr.flush()
        return code, out.getvalue(), error.getvalue()


def ask_raftkv(endpoint: str, *words: object) -> tuple[int, str, str]:
    """Run a command against `endpoint` in this process. Return its exit code, and its stdout and stderr as text."""
    code, out, error = call_raftkv(*words, RAFTKV_ENDPOINTS=endpoint, RAFTKV_TIMEOUT="30s")
    return code, out.decode(), error.decode()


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
        """Start a command in a new session, and return without waiting for it."""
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

    def call(self, *words: object, code: int = 0, stdin: str = "") -> str:
        """Like `run`, but in this process and its working directory: see `call_raftkv`."""
        settings = {name: value for name, value in self.environment.items() if name.startswith(_SETTINGS)}
        ended, out, error = call_raftkv(*words, stdin=stdin.encode(), **settings)
        assert ended == code, f"{words}: {ended}\n{out}{error}"
        return (out if code == 0 else error).decode()

    def rows(self) -> list[dict[str, Any]]:
        """Return the rows of `raftkv cluster status`, one for each node."""
        return json.loads(self.call("cluster", "status", "-o", "json"))

    def one_with(self, role: str) -> str:
        """Wait until a node has this role, and return its name."""
        return until(lambda: [row["name"] for row in self.rows() if row["role"] == role], f"a {role}")[0]

    def pids(self) -> list[int]:
        return [row["pid"] for row in self.rows() if row["pid"]]


def runs(pid: int) -> bool:
    """Return whether the process exists and is no zombie."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def wait_gone(pids: list[int]) -> None:
    until(lambda: not any(map(runs, pids)), f"the end of {pids}")
