"""Signals that end a command with an event loop."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, os, signal, sys
from raftkv.cli.signals import run_until_signal

async def main():
    try:
        os.kill(os.getpid(), signal.SIGHUP)
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.sleep(20)
    finally:
        print("cleaned up")

if sys.argv[1] == "nohup":
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
else:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
run_until_signal(main())
"""


@pytest.mark.parametrize(("start", "number"), [("plain", signal.SIGHUP), ("nohup", signal.SIGTERM)])
def test_the_first_signal_that_is_not_ignored_ends_the_command_with_its_code(start: str, number: int) -> None:
    """`PROGRAM` sends itself SIGHUP and then SIGTERM. It cleans up, and exits with 128 plus the signal's number."""
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, start], capture_output=True, text=True, timeout=30, check=False
    )
    assert done.returncode == 128 + number
    assert done.stdout == "cleaned up\n"
    assert done.stderr == ""


def test_ctrl_c_inside_an_exec_gives_exit_code_130(tmp_path):
    """After a KeyboardInterrupt inside `exec`, `python -m` would die of SIGINT instead of exiting with its code.

    That can happen to any command, because dataclasses use `exec` while they are imported.
    """
    program = "from raftkv import cli\ncli.cli.main = lambda *_, **__: exec('raise KeyboardInterrupt')\ncli.main([])"
    (tmp_path / "interrupted.py").write_text(program)
    assert subprocess.run([sys.executable, "-m", "interrupted"], cwd=tmp_path, check=False).returncode == 130
