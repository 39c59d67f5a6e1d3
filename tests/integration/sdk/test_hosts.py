"""The SDK works under what applications really load: eager tasks, and the agents of ddtrace, OpenTelemetry and Sentry.

`hosted.py` starts five real nodes. With a blocking and then an async client, it writes under a lock and watches those
writes while a leader is killed. It prints "the program has worked" only if all its assertions hold. Without an agent,
it also asserts that the SDK has drawn nothing from the seeded module `random`.

`mock_collector.py` runs a command with the agents' variables pointing at a fake collector. It prints its line if the
program's span or message has arrived there, which shows that the agent was active. `ISOLATED` leaves only loopback.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.commands import ISOLATED, environment

pytestmark = [pytest.mark.integration, pytest.mark.real_starts, pytest.mark.timeout(300)]

PROGRAM = Path(__file__).with_name("hosted.py")
AGENTS = ROOT / ".venv-agents" / "bin"
LAUNCHERS = {"ddtrace": [AGENTS / "ddtrace-run"], "opentelemetry": [AGENTS / "opentelemetry-instrument"], "sentry": []}


def lines_of(*command):
    """Run a command, assert that it succeeds without a traceback, and return the lines of its stdout."""
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=250, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Traceback" not in done.stderr, done.stdout + done.stderr
    return done.stdout.splitlines()


def test_with_eager_tasks_and_a_seed():
    assert lines_of(sys.executable, PROGRAM, "eager") == ["the program has worked"]


@pytest.mark.full
@pytest.mark.system
@pytest.mark.parametrize("agent", LAUNCHERS)
def test_under_an_agent(agent):
    collector = (*ISOLATED, sys.executable, PROGRAM.with_name("mock_collector.py"))
    lines = lines_of(*collector, *LAUNCHERS[agent], AGENTS / "python", PROGRAM, agent)
    assert lines == ["the program has worked", "the collector has got the request"]
