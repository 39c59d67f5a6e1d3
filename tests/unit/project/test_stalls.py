"""`--stall` freezes the processes of its own run, says so where a test fails, and leaves none of them stopped.

That option of the test suite imitates a busy machine. It starts `FREEZER`, which stops and resumes a process and its
descendants on a schedule that follows from a seed. A *guard* process resumes them if the freezer itself is killed.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support import ROOT
from tests.support.stalls import FREEZER
from tests.support.waiting import until

# A command with this prefix is an orphan, and so out of the reach of this run's own freezer.
DETACHED = ("sh", "-c", 'exec 3<&0; "$@" <&3 &', "sh")
SLEEPER = (sys.executable, "-c", "import time; time.sleep(600)")
PARENT = f"""
import os, signal, subprocess, sys
running, stopped = subprocess.Popen({SLEEPER}), subprocess.Popen({SLEEPER})
stopped.send_signal(signal.SIGSTOP)
os.waitpid(stopped.pid, os.WUNTRACED)
print(running.pid, stopped.pid, flush=True)
sys.stdin.read()
"""
STALLED_TEST = """
import time

def test_that_depends_on_real_time():
    while True:
        before = time.monotonic()
        time.sleep(0.01)
        assert time.monotonic() - before < 1.1
"""
# The first freeze of this seed comes soon, is long, and reaches every child.
SEED = "2159"


def is_stopped(process):
    return process.status() == psutil.STATUS_STOPPED


def has_ended(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.slow
@pytest.mark.parametrize("end", ["SIGKILL", "SIGTERM", "of the parent"])
def test_what_was_frozen_runs_again_and_what_a_test_has_stopped_does_not(end, tmp_path):
    """During a freeze, the freezer gets a signal, or the frozen parent is killed.

    The parent has one running child, which must run again, and one that it has stopped itself, which must stay so.
    """
    with contextlib.ExitStack() as stack:
        words = [*DETACHED, sys.executable, "-c", PARENT]
        # In our process group, the stopped child would make the kernel send SIGHUP if the shell of this run exits.
        shell = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        stack.enter_context(shell)
        running, stopped = (psutil.Process(int(pid)) for pid in shell.stdout.readline().split())
        parent = running.parent()
        stack.callback(running.kill)
        stack.callback(stopped.kill)
        pids = subprocess.check_output([*FREEZER, str(parent.pid), SEED, tmp_path / "log"])
        freezer, guard = (psutil.Process(int(pid)) for pid in pids.split())

        until(lambda: is_stopped(running) and is_stopped(parent))
        if end == "of the parent":
            parent.kill()
        else:
            freezer.send_signal(getattr(signal, end))
        until(lambda: has_ended(freezer) and has_ended(guard))
        assert not is_stopped(running)
        assert has_ended(parent) or not is_stopped(parent)
        assert is_stopped(stopped)


@pytest.mark.slow
def test_the_report_of_a_failure_names_the_seed_and_the_freezes(tmp_path):
    """A nested run of pytest has a test that fails at the first freeze of more than 1.1 s."""
    (tmp_path / "test_stalled.py").write_text(STALLED_TEST)
    done = subprocess.run(
        [*DETACHED, sys.executable, "-m", "pytest", "-p", "tests.conftest", "-q", "--stall-seed=133", "--timeout=60"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "1 failed" in done.stdout, done.stdout + done.stderr
    assert "stalls: --stall-seed=133\n" in done.stdout
    assert re.search(r"s\) frozen for \d\.\d\d s: the test\n.* it failed\n", done.stdout), done.stdout
