"""Tests the runner of `scripts/soak`, which divides the time and names the command that replays a failure.

The soak consists of `PARTS`. Each part has a `share` of the workers' time in percent, and plays one *case* for each
seed. `plan` divides the parts into jobs, and a job plays consecutive seeds from `job.seed` on, in a process of its own.
The runner exits with 0 if all cases pass, with 1 after a failure, and with 3 if a case is undecided.

The slow tests run the real runner on the part "consensus", with a planted bug in seed 12.
"""

import itertools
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
    run_s = 100 * 60
    seconds = {name: sum(job.seconds for job in jobs if job.part == name) for name in PARTS}
    assert sum(part.share for part in PARTS.values()) == 100
    # The part "cluster" has no share, and runs beside the workers from start to end.
    assert seconds["cluster"] == run_s
    assert seconds["consensus"] == pytest.approx(16 * run_s * PARTS["consensus"].share / 100)
    assert max(job.seconds for job in jobs) <= run_s
    assert len({(job.part, job.seed) for job in jobs}) == len(jobs)
    # No job plays a million seeds in this time, so none reaches the first seed of the next job of its part.
    first_seeds = sorted(job.seed for job in jobs if job.part == "consensus")
    assert min(later - earlier for earlier, later in itertools.pairwise(first_seeds)) >= 1_000_000


def test_the_closing_lines_repeat_each_reason(capsys):
    """The summary has the reason and the replay command of each failure. It omits the middle of a long reason."""
    failures = [Note("day 3: early reminder", "replay 1"), Note("first\n" + "trace\n" * 100 + "last", "replay 2")]
    summarize({"year": Totals(2, failures=failures)})
    closing = capsys.readouterr().out.partition("FAILED:\n")[2]
    assert closing.startswith("  year: day 3: early reminder\n    replay 1\n  year: first\n")
    assert closing.endswith("    last\n    replay 2\n")
    assert closing.count("\n") < 20


def soak(folder, *arguments):
    """Run the runner to its end. Its processes import the `sitecustomize.py` in `folder`."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), str(ROOT)])}
    command = [sys.executable, "-m", "tests.soak", *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.parametrize("bug", ["time.sleep(600)", "signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(600)"])
def test_a_case_that_outlasts_the_run_is_stopped_and_listed(tmp_path, bug):
    """Seed 12 hangs, and in the second row also ignores SIGTERM. The runner ends it, and lists it as undecided."""
    # These settings shorten the runner's waits before SIGTERM and before SIGKILL.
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
    """Seed 12 raises an error of that `kind`. The summary lists it under `heading`, and the runner exits with `code`.

    A `Gap` is a missing test, not a fault in raftkv.
    """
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
    """Of the seeds 11 to 13, seed 12 fails. The last line of the output is a command that repeats only that failure.

    `played` is 2 if the bug ends the job's process, because seed 13 is then not played.
    """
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
