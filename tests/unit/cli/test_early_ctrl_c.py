"""Ctrl-C arrives while asyncio is still setting up the asynchronous part of a command.

`run_coroutine` and `run_until_signal` are the two ways in which a command runs a coroutine.
"""

import asyncio
import subprocess
import sys

import pytest

from raftkv.cli.common.calls import run_coroutine
from raftkv.cli.signals import run_until_signal
from tests.support.commands import environment

PROGRAM = """
import asyncio, signal, sys
from raftkv.cli.common.calls import run_coroutine
from raftkv.cli.signals import run_until_signal

run, moment = globals()[sys.argv[1]], sys.argv[2]
install = signal.signal
install(signal.SIGINT, signal.default_int_handler)

def install_and_interrupt(signum, handler):
    signal.signal = install
    if moment == "after":
        install(signum, handler)
    signal.raise_signal(signal.SIGINT)

async def say(text):
    print(text)

signal.signal = install_and_interrupt
try:
    run(say("worked"))
except KeyboardInterrupt:
    run(say("cleaned up"))
"""


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("run", ["run_coroutine", "run_until_signal"])
def test_ctrl_c_around_the_installation_of_the_handler_is_a_plain_interrupt(run, moment):
    """`PROGRAM` raises SIGINT just before or just after the first signal handler is installed.

    The first coroutine must not run, the caller must get KeyboardInterrupt, and a second coroutine must still work.
    """
    command = [sys.executable, "-c", PROGRAM, run, moment]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0
    assert done.stdout == "cleaned up\n"
    assert done.stderr == ""


@pytest.mark.parametrize("run", [run_coroutine, run_until_signal])
def test_another_cancellation_is_not_taken_for_ctrl_c(run):
    async def fail():
        raise asyncio.CancelledError

    with pytest.raises((asyncio.CancelledError, KeyboardInterrupt)) as caught:
        run(fail())
    assert caught.type is asyncio.CancelledError
