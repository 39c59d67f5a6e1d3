"""The SDK is a guest: five nodes, a lock, a watch and killed leaders, under what applications really load."""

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
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=250, check=False)
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stdout + done.stderr
    return done.stdout.splitlines()


def test_with_eager_tasks_where_python_has_them_and_a_seed():
    host = "eager" if sys.version_info >= (3, 12) else "plain"
    assert lines_of(sys.executable, PROGRAM, host) == ["the program has worked"]


@pytest.mark.full
@pytest.mark.system
@pytest.mark.parametrize("agent", LAUNCHERS)
def test_under_an_agent(agent):
    collector = (*ISOLATED, sys.executable, PROGRAM.with_name("mock_collector.py"))
    lines = lines_of(*collector, *LAUNCHERS[agent], AGENTS / "python", PROGRAM, agent)
    assert lines == ["the program has worked", "the collector has got the request"]
