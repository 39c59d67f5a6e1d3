"""`raftkv cron` as it is used: real processes, real commands, and the history that the cluster keeps of them.

The processes of a job elect a leader, the job's `runner`, which runs the command. The others are its `standby`. A job's
`history` has the newest run first. The command gets `$RAFTKV_GUARD`, which is `<the leader's key>:<token>`, so deleting
that key takes the leadership away. --grace is the time between SIGTERM and SIGKILL.
"""

from __future__ import annotations

import os
import pty
import signal
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from shlex import join

import pytest

from raftkv.client import Client
from raftkv.local import LocalCluster
from raftkv.recipes.blocking import Job, JobRun, Jobs
from tests.support.commands import RAFTKV, Terminal, runs, wait_gone
from tests.support.ports import own_port
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

# This TTL is longer than any wait here, so a takeover proves that the leader has resigned.
LONG_TTL = ("--ttl", "10m")
# Every ten years. A run happens only after `make_due`, or on request.
RARELY = "@every 87600h"
# A shell with a subprocess that ignores SIGTERM. The file `pids` appears when both run.
STUBBORN = "(trap '' TERM; exec sleep 600) & echo $$ $! > new; mv new pids; wait"


class Cron:
    """One job, and the processes that a test starts for it."""

    def __init__(self, terminal: Terminal, client: Client, name: str) -> None:
        self.terminal = terminal
        self.client = client
        self.name = name
        self.jobs = Jobs(client)

    def start(self, schedule: str, script: str, *options: str) -> subprocess.Popen[str]:
        """Start a `raftkv cron` process for the job, whose command is this shell script."""
        return self.terminal.start("cron", self.name, schedule, *LONG_TTL, *options, "--", "sh", "-c", script)

    def job(self, condition=lambda job: job.schedule) -> Job:
        """Wait until the job exists and `condition` holds for it, and return it."""
        return until(lambda: (job := self.jobs.get(self.name)) and condition(job) and job, "the job's state")

    def make_due(self) -> None:
        """Record that the job last ran in 2001, so that a run is due at once."""
        self.client.put(f"{self.name}/.schedule/done", "2001-01-01T00:00:00+00:00")

    def runs(self, count: int) -> list[JobRun]:
        """Wait for this many runs to end, and return them, oldest first."""
        job = self.job(lambda job: sum(run.started is not None for run in job.history) >= count)
        return [run for run in reversed(job.history) if run.started]

    def take(self, name: str) -> str:
        """Wait until a command has written this file. Remove it, and return its content."""
        path = self.terminal.directory / name
        until(path.exists, name)
        text = path.read_text()
        path.unlink()
        return text

    def pids(self) -> list[int]:
        """Wait for the file `pids`, and return the process IDs in it."""
        return list(map(int, self.take("pids").split()))


@pytest.fixture
def cron(raftkv_cluster: LocalCluster, raftkv_namespace: str, tmp_path: Path) -> Iterator[Cron]:
    with (
        Terminal(tmp_path, cwd=tmp_path, RAFTKV_ENDPOINTS=",".join(raftkv_cluster.endpoints)) as terminal,
        Client(raftkv_cluster.endpoints, timeout=30) as client,
    ):
        yield Cron(terminal, client, raftkv_namespace + "job")


def stop(process: subprocess.Popen[str], signal_number: int = signal.SIGTERM) -> tuple[str, str]:
    """Signal the process, assert that it exits with 0, and return its stdout and stderr."""
    process.send_signal(signal_number)
    out, error = process.communicate(timeout=100)
    assert process.returncode == 0, error
    assert "Traceback" not in error
    return out, error


def test_a_run_gets_its_variables_and_a_failure_is_recorded_with_the_end_of_stderr(cron: Cron) -> None:
    """The first run fails after much output. The second one writes its scheduled time to a key, with its guard."""
    script = f"""
        test -e failed && exec {join(RAFTKV)} put "$RAFTKV_JOB/out" "$RAFTKV_JOB_TIME" --guard "$RAFTKV_GUARD"
        touch failed; cat; seq 1000 >&2; echo "disk is füll" >&2; exit 3
    """
    cron.make_due()
    process = cron.start("0 0 1 1 *", script, "--timezone", "Asia/Tokyo", "--owner", "ada")
    (failed,) = cron.runs(1)
    assert failed.outcome == "failed"
    assert failed.runner == "ada"
    # Midnight on January 1 in Tokyo is 15:00 on December 31 in UTC.
    assert f"{failed.scheduled:%m-%d %H}" == "12-31 15"
    assert failed.error.startswith("exit code 3: ...")
    assert failed.error.endswith("\n999\n1000\ndisk is füll")
    cron.jobs.run_now(cron.name)
    succeeded = cron.runs(2)[1]
    assert succeeded.outcome == "succeeded"
    assert succeeded.error == ""
    assert cron.client.get(f"{cron.name}/out").text == succeeded.scheduled.isoformat()
    out, error = stop(process)
    assert out == "OK\n"
    assert error.startswith(f"{cron.name}: 0 0 1 1 * (Asia/Tokyo); the next time is ")
    # The process passes on all of the command's stderr, and does not repeat it in its own error.
    assert "".join(f"{number}\n" for number in range(1, 1001)) + "disk is füll\nError: the run for " in error
    assert error.count("disk is füll") == 1
    assert cron.job().runner is None


def test_a_signal_reaches_the_command_and_the_successor_starts_when_it_has_ended(cron: Cron) -> None:
    """After SIGTERM, the first process stays the leader while its command cleans up, which lasts until `go` exists.

    The run counts as interrupted despite its exit code 0, so with --at-least-once the successor repeats it.
    """
    script = """
        test -e go && exit
        trap 'echo > told; until test -e go; do sleep 0.05; done; echo tidied up >&2; exit 0' TERM
        (trap '' TERM; echo $$ > started; exec sleep 600) & echo $! > new; mv new pids; wait
    """
    cron.make_due()
    first = cron.start(RARELY, script, "--at-least-once", "--grace", "100ms", "--owner", "first")
    cron.take("started")
    (subprocess_id,) = cron.pids()
    cron.start(RARELY, script, "--at-least-once", "--owner", "second")
    cron.job(lambda job: job.standby)
    first.terminate()
    cron.take("told")
    assert cron.job().runner == "first"
    (cron.terminal.directory / "go").touch()
    first.communicate(timeout=100)
    assert first.returncode == 0
    wait_gone([subprocess_id])
    one, two = cron.runs(2)
    assert [(run.outcome, run.runner) for run in (one, two)] == [("interrupted", "first"), ("succeeded", "second")]
    assert one.scheduled == two.scheduled
    assert one.error == "exit code 0: tidied up"


def test_lost_leadership_stops_the_command_even_if_nobody_reads_stderr(cron: Cron) -> None:
    """`yes` fills the pipe of stderr. The loss must still end all processes of the command, and void its guard."""
    cron.make_due()
    script = f"test -e guard && exit; echo $RAFTKV_GUARD > guard; yes >&2 & {STUBBORN}"
    process = cron.start(RARELY, script, "--ttl", "9s", "--grace", "100ms")
    pids = cron.pids()
    guard = (cron.terminal.directory / "guard").read_text().strip()
    cron.client.delete(guard.rpartition(":")[0])
    wait_gone(pids)
    assert "lock lost" in cron.terminal.call("put", f"{cron.name}/out", "late", "--guard", guard, code=1)
    assert cron.runs(1)[0].outcome == "interrupted"
    # Wait until the process has campaigned again.
    cron.job(lambda job: job.runner)
    assert "leadership was lost; sending SIGTERM to the command" in stop(process, signal.SIGHUP)[1]


@pytest.mark.full
def test_lost_leadership_kills_a_stubborn_command_after_a_long_grace_period(cron: Cron) -> None:
    """The grace period is longer than the TTL. The process still kills the subprocess at its end, without an error."""
    cron.make_due()
    process = cron.start(RARELY, f"echo $RAFTKV_GUARD > guard; {STUBBORN}", "--ttl", "9s", "--grace", "13s")
    pids = cron.pids()
    cron.client.delete(cron.take("guard").strip().rpartition(":")[0])
    # Wait until the process has campaigned again.
    cron.job(lambda job: job.runner)
    wait_gone(pids)
    _, error = stop(process)
    assert "did not exit in time" in error
    assert "Error" not in error


def test_a_command_that_hangs_is_stopped_at_its_time_limit(cron: Cron) -> None:
    cron.make_due()
    process = cron.start(RARELY, f"test -e hung && exit; touch hung; {STUBBORN}", "--max-runtime=3s", "--grace=100ms")
    wait_gone(cron.pids())
    cron.jobs.run_now(cron.name)
    hung, following = cron.runs(2)
    assert hung.outcome == "failed"
    assert hung.error == "it has exceeded its time limit of 3 s; exit code 143"
    assert following.outcome == "succeeded"
    assert "has exceeded its time limit" in stop(process)[1]


def test_the_announced_time_leaves_out_one_that_a_change_skips(cron: Cron) -> None:
    """A daily job has run in this hour, and is then moved four hours later. It does not run twice on one day."""
    ran_at = datetime.now(UTC).replace(minute=0, second=0, microsecond=0)
    cron.client.put(f"{cron.name}/.schedule/done", ran_at.isoformat())
    moved_to = ran_at + timedelta(hours=4)
    process = cron.start(f"0 {moved_to.hour} * * *", "true")
    assert f"the next time is {moved_to + timedelta(days=1):%Y-%m-%d %H:%M:%S}" in process.stderr.readline()
    stop(process)


def test_with_drain_a_signal_lets_the_command_finish(cron: Cron) -> None:
    cron.make_due()
    script = "echo > started; until test -e go; do sleep 0.05; done"
    process = cron.start(RARELY, script, "--drain=10m", "--at-least-once", "--command-timeout=30s")
    cron.take("started")
    process.terminate()
    said = "".join(process.stderr.readline() for _ in range(3))
    assert "to limit COMMAND, use --max-runtime\nStopping: the command has 600 s to finish" in said
    (cron.terminal.directory / "go").touch()
    process.communicate(timeout=100)
    job = cron.job()
    assert process.returncode == 0
    assert job.history[0].outcome == "succeeded"
    assert job.runner is None
    assert job.next_time > datetime.now(UTC)


def test_a_late_run_is_skipped(cron: Cron) -> None:
    """The latest scheduled time is long past, and so more than --max-lateness ago."""
    cron.make_due()
    process = cron.start(RARELY, "echo ran", "--max-lateness", "1m")
    job = cron.job(lambda job: job.history and "late" in job.history[0].error)
    assert job.history[0].outcome == "missed"
    assert job.next_time > datetime.now(UTC) - timedelta(minutes=1)
    out, error = stop(process)
    assert out == ""
    assert "is skipped: it would have started" in error


@pytest.mark.full
def test_ctrl_c_on_a_terminal_ends_all_processes_of_the_command(cron: Cron) -> None:
    cron.make_due()
    ours, theirs = pty.openpty()
    words = ["setsid", "--ctty", *RAFTKV, "cron", cron.name, RARELY, *LONG_TTL, "--grace", "100ms"]
    how = {"env": cron.terminal.environment, "cwd": cron.terminal.directory, "stdin": theirs, "stderr": theirs}
    with subprocess.Popen([*words, "--", "sh", "-c", STUBBORN], **how) as process:
        try:
            pids = cron.pids()
            os.write(ours, b"\x03")
            assert process.wait(100) == 0
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)
    wait_gone(pids)
    job = cron.job()
    assert job.runner is None
    assert job.history[0].outcome == "interrupted"


@pytest.mark.full
def test_ctrl_z_does_not_leave_the_command_without_its_leader(cron: Cron) -> None:
    """A suspended process would lose its lease while its command runs on, so it refuses SIGTSTP with a warning."""
    cron.make_due()
    process = cron.start(RARELY, "echo $$ > new; mv new pids; exec sleep 600")
    cron.pids()
    process.send_signal(signal.SIGTSTP)
    assert "not suspended" in stop(process)[1]


@pytest.mark.full
def test_a_daemon_that_keeps_stderr_open_does_not_hold_up_the_job(cron: Cron) -> None:
    """The run is recorded when the shell dies, although its background process runs on. Later output is passed on."""
    cron.make_due()
    script = "(until test -e go; do sleep 0.05; done; echo later >&2) & echo $! > new; mv new pids; kill -KILL $$"
    process = cron.start(RARELY, script)
    (daemon,) = cron.pids()
    try:
        assert cron.runs(1)[0].error == "exit code 137"
        assert runs(daemon)
    finally:
        (cron.terminal.directory / "go").touch()
    assert "later\n" in process.stderr


@pytest.mark.full
def test_runs_leak_no_descriptors_and_outlive_the_reader_of_stderr(cron: Cron) -> None:
    process = cron.start("@every 50ms", "echo oops >&2; exit 1")
    cron.runs(3)
    process.stderr.close()
    descriptors = Path(f"/proc/{process.pid}/fd")
    before = len(list(descriptors.iterdir()))
    ended = cron.runs(len(cron.runs(3)) + 15)
    # A leak of one descriptor per run would add at least 15.
    assert len(list(descriptors.iterdir())) < before + 10
    assert {run.error for run in ended} == {"exit code 1: oops"}


@pytest.mark.full
def test_it_reports_and_waits_out_trouble_with_the_cluster(cron: Cron) -> None:
    """Neither an unreachable cluster nor a damaged key ends the process. The job runs once the key is repaired."""
    lost = cron.start(RARELY, "true", "--endpoints", f"127.0.0.1:{own_port()}", "--timeout", "200ms")
    assert any("trying again" in line for line in lost.stderr)
    stop(lost)

    cron.client.put(f"{cron.name}/.schedule/done", "yesterday")
    process = cron.start(RARELY, "true")
    assert any("not a timestamp" in line for line in process.stderr)
    cron.make_due()
    assert cron.runs(1)[0].outcome == "succeeded"


def test_it_outlives_an_edit_of_its_role_but_needs_the_permission_at_its_start(tmp_path: Path) -> None:
    """The user `app` may write only jobs/. Running processes survive the loss of that right until it returns."""
    with (
        cluster_with_auth("raftkv", tmp_path / "node", 1) as cluster,
        Client(cluster.endpoints, timeout=30, **ROOT) as root,
    ):
        add_user(cluster, "app", "jobs/")
        root.auth.grant_permission("app", "read", "others/", prefix=True)
        variables = {"RAFTKV_ENDPOINTS": cluster.endpoints[0], "RAFTKV_USER": f"app:{PASSWORD}"}
        with Terminal(tmp_path, cwd=tmp_path, **variables) as terminal:
            for name in ("others/job", "unreadable"):
                assert "permission denied" in terminal.call("cron", name, RARELY, "--", "true", code=1)

            cron = Cron(terminal, root, "jobs/job")
            processes = [cron.start("@every 1s", "true") for _ in range(2)]
            until(lambda: len(root.range("jobs/job/.schedule/leader/", prefix=True)) == 2)
            root.auth.revoke_permission("app", "jobs/", prefix=True)
            for process in processes:
                assert any("permission denied" in line and "trying again" in line for line in process.stderr)
            root.auth.grant_permission("app", "readwrite", "jobs/", prefix=True)
            granted_at = datetime.now(UTC)
            cron.job(lambda job: any(run.started and run.started > granted_at for run in job.history))
            for process in processes:
                stop(process)
