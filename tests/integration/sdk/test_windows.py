"""The SDK without what Windows lacks. A process takes it out of the standard library before it imports raftkv."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftkv.local import LocalCluster

pytestmark = pytest.mark.integration

IMITATION = """
import asyncio, concurrent.futures, logging, multiprocessing.util, os, random, signal, subprocess, sys, tempfile, time
import grpc.aio  # works on Windows

MISSING = {
    os: "register_at_fork fork geteuid getuid killpg setsid fchmod uname sysconf O_NOFOLLOW O_NONBLOCK O_CLOEXEC "
    "O_DIRECTORY pread pwrite sched_getaffinity getloadavg statvfs",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME clock_gettime",
    signal: "SIGKILL SIGHUP SIGUSR1 SIGUSR2 SIGCHLD SIGSTOP SIGCONT pthread_sigmask",
}
for module, names in MISSING.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
for name in ("fcntl", "pwd", "grp", "resource", "termios", "uvloop"):
    sys.modules[name] = None
"""

CLIENT = """
import raftkv
from raftkv.recipes.blocking import Counter

with raftkv.Client(sys.argv[1], namespace="windows/") as client:
    with client.lock("l") as lock, client.watch("a") as watch:
        assert lock.remaining() > 0
        client.put("a", "1", guards=[lock.guard()])
        assert watch.get(60).value == b"1"
    assert Counter(client, "c").add(2) == 2
    try:
        client.maintenance.save_snapshot("s.db")
    except OSError as error:
        print(error.strerror)
"""

NODES = """
import raftkv.testing.plugin  # pytest imports it wherever raftkv is installed
try:
    raftkv.testing.LocalCluster
except ImportError as error:
    print(error)
from raftkv.cli import run
for command in ("node", "cluster", "lock", "elect"):
    assert run([command, "--help"]) == 1
assert run(["--endpoints", "127.0.0.1:1", "--timeout", "0.1s", "get", "a"]) == 1
"""


def run(code: str, *arguments: str) -> tuple[str, str]:
    """Run code under the imitation. Returns what it wrote to stdout and stderr."""
    done = subprocess.run(
        [sys.executable, "-c", IMITATION + code, *arguments], capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


def test_a_client_works(raftkv_cluster: LocalCluster) -> None:
    out, _ = run(CLIENT, ",".join(raftkv_cluster.endpoints))
    assert out == "only Linux and macOS can save snapshots and other new files\n"


def test_nodes_say_what_they_need() -> None:
    out, errors = run(NODES)
    assert "the nodes of raftkv need Linux or macOS" in out
    assert "`raftkv node` needs Linux or macOS" in errors
    assert "no endpoint could be reached" in errors
