"""The SDK and the commands in a process that imitates Windows. `.ci/emulated` has the real Python for Windows."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftkv.local import LocalCluster
from tests.support import ROOT
from tests.support.commands import environment

pytestmark = pytest.mark.integration

# This code runs before each program. It removes the functions, signals and modules that Windows lacks, and imitates its
# event loop, its decoding of file names and click's expansion of arguments.
IMITATION = """
import asyncio, concurrent.futures, logging, multiprocessing.util, os, random, signal, subprocess, sys, tempfile, time
import shutil, threading, types, unittest.mock, uuid, zoneinfo
import click.core, grpc.aio, psutil  # they work on Windows

MISSING = {
    os: "register_at_fork fork geteuid getuid killpg setsid fchmod uname sysconf O_NOFOLLOW O_NONBLOCK O_CLOEXEC "
    "O_DIRECTORY pread pwrite sched_getaffinity getloadavg statvfs",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME clock_gettime",
    signal: "SIGKILL SIGHUP SIGUSR1 SIGUSR2 SIGCHLD SIGSTOP SIGCONT SIGALRM pthread_sigmask setitimer",
}
for module, names in MISSING.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
for name in ("fcntl", "pwd", "grp", "resource", "termios", "uvloop"):
    sys.modules[name] = None

class ProactorLike(asyncio.SelectorEventLoop):
    add_signal_handler = asyncio.AbstractEventLoop.add_signal_handler

    def __init__(self):
        super().__init__()
        if threading.current_thread() is threading.main_thread():
            signal.set_wakeup_fd(self._csock.fileno())

    def close(self):
        if threading.current_thread() is threading.main_thread():
            signal.set_wakeup_fd(-1)
        super().close()

asyncio.new_event_loop = asyncio.events.new_event_loop = ProactorLike
os.fsdecode = lambda data: data.decode(errors="surrogatepass") if isinstance(data, bytes) else os.fspath(data)
click.core.os = types.SimpleNamespace(**{**vars(os), "name": "nt"})
os.process_cpu_count = os.cpu_count
shutil._rmtree_impl, shutil._use_fd_functions = shutil._rmtree_unsafe, False  # the other way needs O_NONBLOCK
asyncio.set_event_loop(None)  # from Python 3.14, the first such call imports the module for sys.platform
sys.platform = "win32"
"""

# This code runs the script that its first argument names.
CHECKS = """
import runpy
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""

COMMAND = """
from raftkv.launcher import main
main()
"""


def run(code, *arguments, **options):
    """Run code under the imitation, and return its stdout."""
    command = [sys.executable, "-c", IMITATION + code, *arguments]
    done = subprocess.run(command, capture_output=True, timeout=100, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_ctrl_c_refusals_and_the_sdk():
    """Five checks of the script for real Windows machines pass under the imitation, against a real node.

    They assert that the package can be imported, that Ctrl-C interrupts waiting calls, that the SDK works, and that the
    features which need POSIX are refused with a message. The script exits with an error if a check fails.
    """
    with LocalCluster(1) as cluster:
        checks = "ctrl_c", "imports", "refusals", "sdk", "waits"
        run(CHECKS, ROOT / "tests/platforms/windows.py", "--endpoints", cluster.endpoints[0], *checks)


def test_pytest_can_load_the_plugin():
    # pytest loads the plugin wherever raftkv is installed.
    run("import raftkv.testing.plugin")


def test_keys_and_values_pass_unchanged(raftkv_cluster, tmp_path):
    """The commands expand no wildcard, home directory or variable, and keep text that the code page 1252 lacks."""

    def command(*arguments, **options):
        variables = environment(PYTHONIOENCODING="cp1252")
        endpoint = raftkv_cluster.endpoints[0]
        return run(COMMAND, "--endpoints", endpoint, *arguments, cwd=tmp_path, env=variables, **options).decode()

    # If click expanded "windows.*" to these two file names, the range between them would include "windows.url".
    for name in "windows.toml", "windows.yaml":
        (tmp_path / name).touch()
    command("put", "windows.url", "~/$PATH 日本")
    assert command("del", "windows.*") == "0\n"
    assert "~/$PATH 日本" in command("get", "windows.url", "-o", "table")
    command("txn", input=b'\nput windows.bytes "\\xff"\n')
    command("export", "windows.", "keys.jsonl")
    # This is the byte 0xff in base64.
    assert b"/w==" in (tmp_path / "keys.jsonl").read_bytes()
