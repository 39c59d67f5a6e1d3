"""Three `raftkv cron` processes and three Python schedulers share a job while processes and nodes are killed.

Each run writes to a journal, a file that the cluster knows nothing of. The job's history must agree with it.

The job is due every second. Its processes elect a leader, the `runner`, and each leadership has a higher `fence`. An
entry of the history has an outcome: "succeeded", "failed", "interrupted", "missed" for `count` times up to `scheduled`
that nobody ran, or "unknown" for a time that a leader has claimed without recording a run.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

from raftkv.client import Client
from raftkv.local import LocalCluster
from raftkv.recipes.blocking import Job, JobRun, Jobs
from tests.support.commands import RAFTKV, environment
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.failover]

History = dict[tuple[str, datetime], JobRun]  # by runner and scheduled time
EVERY = timedelta(seconds=1)
# All three programs do the same. A run lasts while the file `hold` exists, and fails if its second is divisible by 3.
SHELL = """
note() { echo "$0 $RAFTKV_JOB_TIME $RAFTKV_FENCE $1" >> journal; }
note started
while test -e hold; do touch "held $0 $RAFTKV_JOB_TIME"; sleep 0.05; done
if test $(($(date -d "$RAFTKV_JOB_TIME" +%s) % 3)) = 0; then note failed; echo "bad $RAFTKV_JOB_TIME" >&2; exit 7; fi
note succeeded
"""
PYTHON = """
import asyncio, os, pathlib, sys
import raftkv, raftkv.recipes.blocking

owner = sys.argv[1]
options = {"every": 1, "ttl": 3, "owner": owner, "at_least_once": "--at-least-once" in sys.argv}

def steps(run):
    time = run.time.isoformat()
    def note(event):
        with open("journal", "a") as journal:
            journal.write(f"{owner} {time} {run.guard.token} {event}\\n")
    note("started")
    while os.path.exists("hold"):
        pathlib.Path(f"held {owner} {time}").touch()
        yield 0.05
    if run.time.timestamp() % 3 == 0:
        note("failed")
        raise ValueError(f"bad {time}")
    note("succeeded")

def work(run):
    for pause_s in steps(run):
        run.lost.wait(pause_s)
        run.check()

async def async_work(run):
    for pause_s in steps(run):
        await asyncio.sleep(pause_s)

async def main():
    async with raftkv.AsyncClient() as client:
        await raftkv.recipes.ScheduledTask(client, "job", async_work, **options).run()

if owner.startswith("asyncio"):
    asyncio.run(main())
with raftkv.Client() as client:
    raftkv.recipes.blocking.ScheduledTask(client, "job", work, **options).run()
"""


class Run(NamedTuple):
    """What the journal says about a run."""

    owner: str
    time: datetime
    fence: int
    end: str  # "started" if it never ended


class Crew:
    """The job's processes. Each has an owner such as `cron-4`, which is never used again."""

    def __init__(self, client: Client, folder: Path, options: list[str]) -> None:
        self._jobs = Jobs(client)
        self._folder = folder
        self._options = options
        self._environment = environment(RAFTKV_ENDPOINTS=",".join(client.endpoints))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # This also keeps the entries that the cluster has dropped since.
        self.history: History = {}

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def job(self, condition: Callable[[Job], object]) -> Job:
        """Wait until `condition` holds for the job, and return it. Each look adds to `history`."""
        return until(lambda: (job := self._read()) and condition(job) and job, "the job's state")

    def _read(self) -> Job | None:
        if job := self._jobs.get("job"):
            entries = {(run.runner, run.scheduled): run for run in job.history}
            assert len(entries) == len(job.history), job.history
            self.history |= entries
        return job

    def start(self, kind: str) -> None:
        """Start a process of the kind "cron", "blocking" or "asyncio", and wait until it has joined the election."""
        owner = f"{kind}-{len(self.processes)}"
        words = [sys.executable, "-c", PYTHON, owner, *self._options]
        if kind == "cron":
            words = [*RAFTKV, "cron", "job", "@every 1s", "--ttl", "3s", "--owner", owner, *self._options]
            words += ["--", "sh", "-c", SHELL, owner]
        with (self._folder / f"{owner}.log").open("w") as log:
            self.processes[owner] = subprocess.Popen(words, cwd=self._folder, env=self._environment, stderr=log)
        self.job(lambda job: owner in (job.runner, *job.standby))

    def wait_for_runs(self, count: int) -> JobRun:
        """Wait until this many further runs have been recorded as complete, and return the last."""
        now = datetime.now(UTC)
        job = self.job(lambda job: sum(is_complete(run) and run.started > now for run in job.history) >= count)
        return next(filter(is_complete, job.history))

    @contextlib.contextmanager
    def holding_a_run(self) -> Iterator[JobRun]:
        """Keep a run from ending during the block."""

        def is_held(job: Job) -> bool:
            run = job.running
            return bool(run) and (self._folder / f"held {run.runner} {run.scheduled.isoformat()}").exists()

        (self._folder / "hold").touch()
        try:
            yield self.job(is_held).running
        finally:
            (self._folder / "hold").unlink()

    def journal(self) -> list[Run]:
        """Return the runs that have really started, in order."""
        runs = {}
        for owner, time, fence, event in map(str.split, (self._folder / "journal").read_text().splitlines()):
            # A run has exactly one "started" line, which is its first.
            assert (event == "started") != ((time, fence) in runs), f"{owner} has run {time} twice"
            runs[time, fence] = Run(owner, datetime.fromisoformat(time), int(fence), event)
        return list(runs.values())


def is_complete(run: JobRun) -> bool:
    return run.outcome in ("succeeded", "failed")


def interrupt(crew: Crew, cluster: LocalCluster, signal_number: int, *, with_node: bool) -> JobRun:
    """Send a signal to the job's leader in the middle of a run, and return that run once another process leads.

    `with_node` also kills the cluster's leader. Afterwards, the process is resumed or replaced, and the node restarted.
    """
    with crew.holding_a_run() as run:
        process = crew.processes[run.runner]
        process.send_signal(signal_number)
        if with_node:
            cluster.kill(node := cluster.wait_leader(timeout_s=60))
        crew.job(lambda job: job.runner not in (None, run.runner))
        if signal_number == signal.SIGSTOP:
            process.send_signal(signal.SIGCONT)
            crew.job(lambda job: run.runner in job.standby)
        else:
            process.wait(60)
    if signal_number != signal.SIGSTOP:
        crew.start(run.runner.partition("-")[0])
    if with_node:
        cluster.restart(node, timeout_s=60)
    return run


@pytest.mark.parametrize("options", [[], ["--at-least-once"]], ids=["at most once", "at least once"])
def test_the_history_agrees_with_what_really_ran(
    raftkv_fresh_cluster: LocalCluster, tmp_path: Path, options: list[str]
) -> None:
    cluster = raftkv_fresh_cluster
    interrupted = []
    with Client(cluster.endpoints, timeout=60) as client, contextlib.closing(Crew(client, tmp_path, options)) as crew:
        # The processes lead in this order.
        for kind in ("cron", "blocking", "cron", "asyncio", "cron", "blocking"):
            crew.start(kind)
        for signal_number, with_node in [
            *[(signal.SIGKILL, False)] * 2,
            *[(signal.SIGTERM, False)] * 2,
            *[(signal.SIGSTOP, False)] * 2,
            *[(signal.SIGKILL, True)] * 2,
        ]:
            crew.wait_for_runs(3)
            interrupted.append(interrupt(crew, cluster, signal_number, with_node=with_node))
        # Now kill processes and nodes at no particular point of a run.
        for _ in range(2):
            crew.wait_for_runs(1)
            cluster.kill(node := cluster.wait_leader(timeout_s=60))
            owner = crew.wait_for_runs(1).runner
            crew.processes[owner].kill()
            crew.start(owner.partition("-")[0])
            cluster.restart(node, timeout_s=60)
        end = crew.wait_for_runs(3).scheduled
    journal = [run for run in crew.journal() if run.time <= end]
    history = {key: entry for key, entry in crew.history.items() if entry.scheduled <= end}

    check_no_time_ran_twice(journal, history, at_least_once=bool(options))
    check_runs_are_recorded(journal, history)
    check_records_are_true(journal, history)
    for run in interrupted:
        assert history[run.runner, run.scheduled].outcome == "interrupted"
        # The journal confirms that the run has started and never ended.
        assert (run.runner, run.scheduled, "started") in {(each.owner, each.time, each.end) for each in journal}
    # The test has produced every outcome, and every kind of process has led.
    assert {entry.outcome for entry in history.values()} >= {"succeeded", "failed", "interrupted", "missed"}
    assert {run.owner.partition("-")[0] for run in journal} == {"cron", "blocking", "asyncio"}


def check_no_time_ran_twice(journal: list[Run], history: History, *, at_least_once: bool) -> None:
    """Check that the times increase. With `at_least_once`, another process may repeat a run that is not complete."""
    for before, after in pairwise(sorted(journal, key=lambda run: (run.fence, run.time))):
        if at_least_once and before.time == after.time:
            entry = history.get((before.owner, before.time))
            assert before.owner == after.owner or not (entry and is_complete(entry)), (before, after)
        else:
            assert before.time < after.time, (before, after)


def check_runs_are_recorded(journal: list[Run], history: History) -> None:
    """Check that each run in the journal is in the history, with its real outcome."""
    last_of_leadership = {run.fence: run for run in journal}.values()
    for run in journal:
        entry = history.get((run.owner, run.time))
        # Only a leader can write, so the end of its last run may be unrecorded, and during an outage the start too.
        if run not in last_of_leadership:
            assert entry is not None, run
            assert entry.outcome == run.end, (run, entry)


def check_records_are_true(journal: list[Run], history: History) -> None:
    """Check that complete runs have really ended so, that missed times never ran, and that no time is left out."""
    ends = {(run.owner, run.time): run.end for run in journal}
    covered: set[datetime] = set()
    for key, entry in history.items():
        times = {entry.scheduled - EVERY * number for number in range(entry.count)}
        covered |= times
        if is_complete(entry):
            assert ends.get(key) == entry.outcome, entry
            kind = "exit code 7" if entry.runner.startswith("cron") else "ValueError"
            assert entry.error == (f"{kind}: bad {entry.scheduled.isoformat()}" if entry.outcome == "failed" else "")
        elif entry.outcome == "missed":
            assert not times & {run.time for run in journal}, entry
    for before, after in pairwise(sorted(covered)):
        # A leader that dies right after it has claimed a time cannot record the times that were missed before it.
        assert after - before == EVERY or (("", after) in history and history["", after].outcome == "unknown"), after
