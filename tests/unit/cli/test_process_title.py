"""Keys, values and passwords leave the process list before the command line is imported."""

from __future__ import annotations

import subprocess
import sys

import psutil
import pytest

PAUSE_BEFORE_CLICK = """
import os, sys
def pause(event, arguments):
    if event == "import" and arguments[0] == "click":
        print("paused", flush=True)
        sys.stdin.read()
        os._exit(0)
sys.addaudithook(pause)
"""
SCRIPT = "from raftkv.launcher import main; main()"
MODULE = "import runpy; runpy.run_module('raftkv', run_name='__main__')"


@pytest.mark.parametrize(
    ("entry_point", "arguments", "is_visible"),
    [
        (SCRIPT, "put marker marker", False),
        (MODULE, "--timeout 5s get marker", False),
        (SCRIPT, "dashboard --user=root:marker", False),
        (SCRIPT, "chaos run --endpoints raftkv://root:marker@127.0.0.1", False),
        (MODULE, "node --name marker --data-dir /home/a@b", True),
    ],
)
def test_arguments_in_the_process_list(entry_point: str, arguments: str, is_visible: bool) -> None:
    """The command pauses just before it imports click. Only a node without a password still shows its arguments."""
    command = [sys.executable, "-c", PAUSE_BEFORE_CLICK + entry_point, *arguments.split()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "paused\n"
        assert ("marker" in " ".join(psutil.Process(process.pid).cmdline())) == is_visible
