"""The runner of `scripts/soak`: it divides the time, and names the command that replays a failure."""

import os
import shlex
import subprocess
import sys

import pytest

from tests.soak.__main__ import plan, summarize
from tests.soak.parts import PARTS
from tests.soak.workers import Note, Totals
from tests.support import ROOT

# Python imports `sitecustomize` in every process, so the bug reaches the runner's workers.
BUG = """
import os, signal, time
import tests.simulator.run as run

def run_seed(seed, ticks, original=run.run_seed):
    if seed == 12:
        {bug}
    return original(seed, ticks=10)

run.run_seed = run_seed
"""


def test_the_parts_share_the_workers_time_and_no_seed_is_played_twice():
    jobs = plan(list(PARTS), seed=5, minutes=100, workers=16, cases=None)
    seconds = {name: sum(job.seconds for job in jobs if job.part == name) for name in PARTS}
    assert sum(part.share for part in PARTS.values()) == 100
    assert seconds["cluster"] == 6000
    assert seconds["consensus"] == pytest.approx(16 * 6000 * PARTS["consensus"].share / 100)
    assert max(job.seconds for job in jobs) <= 6000
    assert len({(job.part, job.seed) for job in jobs}) == len(jobs)


def test_the_closing_lines_repeat_each_reason(capsys):
    failures = [Note("day 3: early reminder", "replay 1"), Note("first\n" + "trace\n" * 100 + "last", "replay 2")]
    summarize({"year": Totals(2, failures=failures)})
    closing = capsys.readouterr().out.partition("FAILED:\n")[2]
    assert closing.startswith("  year: day 3: early reminder\n    replay 1\n  year: first\n")
    assert closing.endswith("    last\n    replay 2\n")
    assert closing.count("\n") < 20


def soak(folder, *arguments):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), str(ROOT)])}
    command = [sys.executable, "-m", "tests.soak", *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.parametrize("bug", ["time.sleep(600)", "signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(600)"])
def test_a_case_that_outlasts_the_run_is_stopped_and_listed(tmp_path, bug):
    hurry = "import tests.soak.workers as workers; workers.OVERTIME_S_MIN = 3; workers.CLEANUP_S = 1"
    (tmp_path / "sitecustomize.py").write_text(BUG.format(bug=bug) + hurry)
    done = soak(tmp_path, "--only", "consensus", "--seed", "12", "--minutes", "0.01", "--workers", "1")
    assert done.returncode == 3, done.stderr
    assert "Undecided:\n  consensus: seed 12 was stopped" in done.stdout
    assert done.stdout.endswith("--seed 12 --cases 1\n\nNo failure, but undecided: consensus.\n")


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "heading", "code"), [("Gap", "Gaps in the tests", 0), ("Undecided", "Undecided", 3)])
def test_a_gap_passes_and_an_undecided_case_does_not(tmp_path, kind, heading, code):
    bug = f"from tests.soak import finding; raise finding.{kind}('the reason')"
    (tmp_path / "sitecustomize.py").write_text(BUG.format(bug=bug))
    done = soak(tmp_path, "--only", "consensus", "--seed", "12", "--cases", "2")
    assert done.returncode == code, done.stderr
    assert f"{heading}:\n  consensus: the reason\n    scripts/soak --only consensus --seed 12 " in done.stdout


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "message", "played"),
    [
        ("raise ExceptionGroup('tasks', [AssertionError('two leaders')])", "two leaders", 3),
        ("assert seed < 12", "assert seed < 12", 3),
        ("os._exit(9)", "exit code 9", 2),
        ("try: assert False, 'two leaders'\n        finally: signal.raise_signal(signal.SIGTERM)", "two leaders", 2),
    ],
    ids=["in a task", "without a message", "crash", "stopped while it cleans up"],
)
def test_a_failure_names_the_command_that_replays_it(tmp_path, bug, message, played):
    (tmp_path / "sitecustomize.py").write_text(BUG.format(bug=bug))
    first = soak(tmp_path, "--only", "consensus", "--seed", "11", "--cases", "3")
    assert first.returncode == 1, first.stderr
    assert f"consensus: {played} cases, 1 failed" in first.stdout
    assert message in first.stdout.partition("\nFAILED:\n")[2]
    script, *arguments = shlex.split(first.stdout.splitlines()[-1])
    assert os.access(ROOT / script, os.X_OK)
    again = soak(tmp_path, *arguments)
    assert again.returncode == 1
    assert message in again.stdout
    assert "consensus: 1 cases, 1 failed" in again.stdout
