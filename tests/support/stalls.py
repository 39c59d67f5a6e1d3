"""The pytest plugin behind `--stall`. Each process that runs tests gets a freezer, which acts as a busy machine does.

The seed determines the times and lengths of the freezes, but not where they find a test. To reproduce a failure, run
its test many times.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest

FREEZER = (sys.executable, "-P", str(Path(__file__).with_name("freezer.py")))


def clock_time(moment: float) -> str:
    """Format a time in UTC, like the logs of the nodes."""
    return f"{time.strftime('%H:%M:%S', time.gmtime(moment))}.{int(moment % 1 * 1000):03}"


class Stalls:
    """The plugin, which starts the freezer and adds the freezes during a failed test to that test's report."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self._test_began = 0.0
        self._log = Path(os.devnull)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput["stall_seed"] = self.seed

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session: pytest.Session) -> Generator[None, object, object]:
        if session.config.pluginmanager.has_plugin("dsession"):  # this process only hands out tests
            return (yield)
        seed = f"{self.seed}/{getattr(session.config, 'workerinput', {}).get('workerid', 'gw0')}"
        with tempfile.NamedTemporaryFile(prefix="raftkv-stalls-") as log:
            self._log = Path(log.name)
            pids = subprocess.check_output([*FREEZER, str(os.getpid()), seed, log.name], stdin=subprocess.DEVNULL)
            freezer = psutil.Process(int(pids.split()[0]))
            try:
                return (yield)
            finally:
                with contextlib.suppress(psutil.NoSuchProcess):
                    freezer.terminate()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._test_began = time.time()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed:
            lines = [f"{clock_time(self._test_began)} the test began"]
            for freeze in map(json.loads, self._log.read_text().splitlines()):
                began, ended = freeze["began"], freeze["ended"]
                if ended > self._test_began and began < call.stop:
                    when = f"{clock_time(began)} ({began - self._test_began:+.2f} s)"
                    lines.append(f"{when} frozen for {ended - began:.2f} s: the test")
                    lines += [f"    and {process}" for process in freeze["processes"][1:]]
            lines.append(f"{clock_time(call.stop)} ({call.stop - self._test_began:+.2f} s) it failed")
            report.sections.append((f"stalls (seed {self.seed})", "\n".join(lines)))
        return report

    def pytest_report_header(self) -> str:
        return f"stalls: --stall-seed={self.seed}"

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.write_line(self.pytest_report_header())
