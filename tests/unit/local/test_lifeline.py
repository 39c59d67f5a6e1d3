"""The lifeline kills a node when its supervisor dies.

An environment variable names the supervisor's pid, and optionally a pipe whose other end the supervisor holds. `attach`
reads that variable, and returns whether there is a supervisor.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from raftkv.local import lifeline

CHILD = "from raftkv.local import lifeline; print(lifeline.attach(), flush=True); import time; time.sleep(60)"


def start(value: str, *descriptors: int) -> subprocess.Popen[bytes]:
    """Start a child that attaches with this value of the variable, prints the result, and sleeps for a minute."""
    return subprocess.Popen(
        [sys.executable, "-c", CHILD],
        stdout=subprocess.PIPE,
        env={**os.environ, lifeline.ENVIRONMENT_VARIABLE: value},
        pass_fds=descriptors,
    )


def test_the_pipe_ends_the_child_where_the_kernel_does_not() -> None:
    """The parent stays alive, so Linux sends no signal. Closing the pipe alone must end the child, as on macOS."""
    read_end, write_end = os.pipe()
    with start(lifeline.variable_value(os.getpid(), read_end), read_end) as child:
        os.close(read_end)
        assert child.stdout is not None
        assert child.stdout.readline() == b"True\n"
        os.close(write_end)
        assert child.wait(10) == -signal.SIGKILL


def test_a_child_whose_parent_is_gone_already_ends_itself() -> None:
    # No process has this pid.
    with start(lifeline.variable_value(1 << 22)) as child:
        assert child.wait(10) == 0


def test_attach_does_nothing_without_a_supervisor() -> None:
    assert lifeline.attach({}) is False
