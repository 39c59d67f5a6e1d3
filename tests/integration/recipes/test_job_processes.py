"""Leader tasks and scheduled tasks in real processes: signals, kills, etcd, and processes of the last release.

Each process runs the job "job" with `job_worker.py`, and appends its *events* to a file. Its `style` says whether it
uses `run` or a `with` block, in blocking or async code. With the style "own handler", its SIGTERM handler calls
`task.stop()`. Its `kind` selects the work. "leader" and "scheduled" note "started", work until they are stopped, clean
up for 0.3 s, and note "ended". "deaf" never stops, and SIGTERM gives it `GRACE_S` seconds. "tick" notes its scheduled
time every 0.25 s, with a TTL of 3 s.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from datetime import datetime
from pathlib import Path

import pytest

from raftkv.recipes.blocking import Jobs, ScheduledTask
from tests.support import ROOT
from tests.support.commands import environment
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(300)]


class Workers:
    """Processes of `job_worker.py`. Unless their kind is `tick`, their TTL is longer than any wait of a test."""

    def __init__(self, endpoints, namespace, client, file):
        self.jobs = Jobs(client)
        self.processes = []
        self._arguments = ",".join(endpoints), namespace
        self._file = file
        file.touch()

    def start(self, style, kind, code=ROOT, **variables):
        """Start a process with the raftkv in the folder `code`, and wait until it has joined the election."""
        count = self.candidates()
        words = [sys.executable, "-P", Path(__file__).with_name("job_worker.py"), *self._arguments, style, kind]
        process = subprocess.Popen([*words, self._file], env=environment(PYTHONPATH=str(code), **variables))
        self.processes.append(process)
        until(lambda: self.candidates() > count, "a candidate")
        return process

    def candidates(self):
        job = self.jobs.get("job")
        return 0 if job is None or job.runner is None else 1 + len(job.standby)

    def events(self):
        return [(int(pid), event) for pid, event in map(str.split, self._file.read_text().splitlines())]

    def events_of(self, process):
        return [event for pid, event in self.events() if pid == process.pid]


@pytest.fixture
def endpoints(request):
    return request.getfixturevalue(getattr(request, "param", "raftkv_cluster")).endpoints


@pytest.fixture
def workers(endpoints, raftkv_namespace, blocking_client, tmp_path):
    workers = Workers(endpoints, raftkv_namespace, blocking_client, tmp_path / "events")
    yield workers
    for process in workers.processes:
        process.kill()
        process.wait()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
@pytest.mark.parametrize("kind", ["leader", "scheduled"])
@pytest.mark.parametrize("style", ["run", "with", "async run", "async with"])
def test_a_signal_ends_the_work_and_hands_over(workers, style, kind, number):
    leader, standby, successor = (workers.start(style, kind) for _ in range(3))
    until(workers.events)
    standby.send_signal(number)
    assert standby.wait(60) == -number
    leader.send_signal(number)
    assert leader.wait(60) == -number
    until(lambda: workers.events_of(successor))
    assert workers.events() == [(leader.pid, "started"), (leader.pid, "ended"), (successor.pid, "started")]
    job = until(lambda: (job := workers.jobs.get("job")).running and job)
    first = next(run for run in reversed(job.history) if run.started)
    assert first.outcome == "interrupted"
    assert first.runner.rpartition(":")[2] == str(leader.pid)
    assert first.duration_s >= 0.3


def test_the_applications_own_handler_stays_in_charge(workers):
    process = workers.start("own handler", "scheduled")
    until(workers.events)
    process.terminate()
    assert process.wait(60) == 0
    assert workers.events_of(process) == ["started", "ended"]


@pytest.mark.parametrize("style", ["run", "with"])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_work_that_checks_nothing_dies_after_the_grace_or_a_second_signal(workers, style, is_repeated):
    process = workers.start(style, "deaf", GRACE_S="600" if is_repeated else "0.5")
    until(workers.events)
    process.terminate()
    if is_repeated:
        until(lambda: process.terminate() or process.poll())
    assert process.wait(60) == -signal.SIGTERM


def test_a_blocking_task_joins_although_the_history_fills_its_quota(workers, blocking_client):
    workers.start("run", "tick")
    until(lambda: len(workers.jobs.get("job").history) > 3)
    workers.jobs.pause("job")
    until(lambda: workers.jobs.get("job").running is None)
    blocking_client.quotas.set("job/", max_keys=len(blocking_client.range("job/", prefix=True).items))
    try:
        # `start` returns only once the process has joined the election, which needs a key.
        workers.start("run", "tick")
    finally:
        blocking_client.quotas.delete("job/")


@pytest.mark.parametrize("endpoints", ["raftkv_cluster", pytest.param("etcd", marks=pytest.mark.system)], indirect=True)
def test_old_and_new_processes_never_run_a_time_twice(workers, last_release):
    old = last_release.directory
    first = workers.start("async run", "tick", old)
    until(workers.events)
    styles = ("run", ROOT), ("run", old), ("async run", ROOT), ("async run", old), ("with", ROOT)
    queue = [first, *(workers.start(style, "tick", code) for style, code in styles)]
    # SIGINT hands over within the period of the last run. A leader that was stopped wakes up to find a successor.
    ends = signal.SIGINT, signal.SIGSTOP, signal.SIGSTOP, signal.SIGTERM, signal.SIGKILL, signal.SIGTERM
    alive = {process.pid: process for process in queue}

    def leader():
        """Return the living process that has noted the last two events, or a false value."""
        pids = [pid for pid, _ in workers.events()[-2:]]
        return len(pids) == 2 and pids[0] == pids[1] and alive.get(pids[0])

    for number in ends:
        process = until(leader)
        process.send_signal(number)
        if number == signal.SIGSTOP:
            until(lambda: leader() not in (False, None, process))  # noqa: B023 - called in the loop
            process.send_signal(signal.SIGCONT)
        else:
            del alive[process.pid]
    for process in queue:
        process.kill()
        process.wait()

    ran = {datetime.fromisoformat(time): pid for pid, time in workers.events()}
    # No time ran twice, and the recorded outcomes agree with what ran.
    assert len(ran) == len(workers.events())
    history = workers.jobs.get("job").history
    succeeded = {run.scheduled: int(run.runner.rpartition(":")[2]) for run in history if run.outcome == "succeeded"}
    assert succeeded
    assert succeeded.items() <= ran.items()
    assert not {run.scheduled for run in history if run.outcome == "missed"} & ran.keys()


@pytest.mark.parametrize("checks", [True, False])
def test_blocking_work_that_exceeds_its_time_limit_blocks_no_other_run(blocking_client, checks):
    """The first run hangs. If it `checks` for its time limit it ends, and otherwise the second task takes over."""
    jobs, released, calls = Jobs(blocking_client), threading.Event(), []

    def hang_once(run):
        calls.append(run)
        if len(calls) == 1:
            (run.lost if checks else released).wait()

    options = {"every": 1, "max_runtime": 1, "at_least_once": True, "ttl": 600}
    with ScheduledTask(blocking_client, "job", hang_once, **options):
        try:
            until(lambda: calls)
            with ScheduledTask(blocking_client, "job", hang_once, **options):
                until(lambda: len(calls) > 1)
        finally:
            released.set()
    first = jobs.get("job").history[-1]
    assert first.outcome == "failed"
    assert first.error == "it has exceeded its time limit of 1 s"
    assert calls[1].time > calls[0].time
