"""Celery beat, APScheduler and `raftkv cron` do not repeat a run that a restore has made the cluster forget.

The cluster is one real node. Each test takes a backup in which a run is overdue, lets the run happen, and restores that
backup. `Jobs` is the operator's view of the runs.
"""

import contextlib
import json
import subprocess
import sys
import uuid
from datetime import UTC, datetime, timedelta

import pytest
from apscheduler import events
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery
from celery.beat import Service
from celery.schedules import crontab, schedule

from raftkv.integrations import celery as adapter
from raftkv.integrations.apscheduler import JobStore
from raftkv.recipes.blocking import Jobs
from tests.support.backups import offline
from tests.support.nodes import Nodes
from tests.support.schedulers import shut_down
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]
REASON = "the cluster was restored after that time, so it may have run already"


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    with Nodes(tmp_path, 1) as nodes:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", nodes.client["n1"])
        yield nodes


def restore(nodes, backup):
    settings = ("--name=n1", f"--data-dir={nodes.directory / 'n1'}", f"--initial-cluster=n1={nodes.peer['n1']}")
    offline("snapshot", "restore", backup, *settings, "--replace")


def history(client, name):
    """Return the outcome and the error of each finished run of a job, the oldest first."""
    job = Jobs(client).get(name)
    return [(run.outcome, run.error) for run in reversed(job.history)] if job else []


class Custom(schedule):
    """A schedule of the application's own, whose times raftkv cannot calculate."""


def test_celery_beat_sends_only_what_comes_due_after_the_restore(nodes, tmp_path, monkeypatch):
    """All entries were last sent 30 hours ago. The states have no schedule yet, so beat first rewrites each of them."""
    monkeypatch.setattr(adapter, "TICK_MAX_S", 0.05)
    last_run_at = datetime.now(UTC) - timedelta(hours=30)
    overdue = {
        "crontab": crontab(minute=last_run_at.minute, hour=last_run_at.hour),
        "interval": 86400,
        "custom": Custom(86400),
    }
    entries = {name: {"task": name, "schedule": each} for name, each in (overdue | {"often": 0.5}).items()}
    app = Celery("app", broker="memory://", set_as_current=False)
    app.conf.update(beat_schedule=entries, raftkv_name="app", task_default_queue=uuid.uuid4().hex, result_expires=None)

    def run_beat(client):
        """Run beat until it has dealt with each overdue entry, and has sent "often". Return the tasks that it sent."""
        with contextlib.closing(Service(app, scheduler_cls="raftkv", max_interval=0.05).scheduler) as beat:
            until(lambda: [beat.tick()] and all(history(client, f"app/{name}") for name in overdue))
            until(lambda: [beat.tick()] and ("succeeded", "") in history(client, "app/often"))
        with app.connection_for_read() as connection:
            channel = connection.default_channel
            messages = iter(lambda: channel.basic_get(app.conf.task_default_queue, no_ack=True), None)
            return {message.headers["task"] for message in messages}

    with nodes.running("n1") as client:
        for name in entries:
            client.put_json(f"app/.group/state/{name}", {"last_run_at": last_run_at.isoformat(), "total_run_count": 7})
        client.maintenance.save_snapshot(tmp_path / "backup")
        assert run_beat(client) == {"crontab", "interval", "custom", "often"}

    restore(nodes, tmp_path / "backup")
    with nodes.running("n1") as client:
        assert run_beat(client) == {"often"}
        for name in overdue:
            assert history(client, f"app/{name}") == [("missed", REASON)]
        # The interval keeps its rhythm.
        state = json.loads(client.get("app/.group/state/interval").value)
        assert datetime.fromisoformat(state["last_run_at"]) == last_run_at + timedelta(days=1)


def test_apscheduler_runs_only_what_comes_due_or_is_added_after_the_restore(nodes, tmp_path):
    """The application adds its daily job at each start, which rewrites the restored key before the job is claimed."""
    past = datetime.now(UTC) - timedelta(hours=1)
    ran = []

    @contextlib.contextmanager
    def application(client, **daily):
        store = JobStore("app", client=client)
        scheduler = BackgroundScheduler(jobstores={"default": store}, job_defaults={"misfire_grace_time": None})
        scheduler.add_listener(lambda event: ran.append(event.job_id), events.EVENT_JOB_EXECUTED)
        scheduler.add_job(int, "interval", days=1, id="daily", replace_existing=True, **daily)
        scheduler.start(paused=True)
        try:
            yield scheduler
        finally:
            shut_down(scheduler)

    with nodes.running("n1") as client, application(client, next_run_time=past) as scheduler:
        scheduler.add_job(int, "date", run_date=past, id="reminder")
        client.maintenance.save_snapshot(tmp_path / "backup")
        scheduler.resume()
        until(lambda: sorted(ran) == ["daily", "reminder"])

    ran.clear()
    restore(nodes, tmp_path / "backup")
    with nodes.running("n1") as client, application(client) as scheduler:
        scheduler.add_job(int, "date", run_date=past, id="added later")
        scheduler.modify_job("reminder", name="renamed")
        scheduler.resume()
        until(lambda: history(client, "app/daily") and len(history(client, "app/(one-off)")) == 2 and ran)
        assert ran == ["added later"]
        assert history(client, "app/daily") == [("missed", REASON)]
        assert ("missed", f"reminder: {REASON}") in history(client, "app/(one-off)")
        assert {job.id: job.next_run_time for job in scheduler.get_jobs()} == {"daily": past + timedelta(days=1)}


def test_cron_records_a_time_before_the_restore_as_missed(nodes, tmp_path):
    def run_cron(client):
        """Run a yearly job until it has dealt with this year's time. Return the outcome and the error."""
        this_year = datetime(datetime.now(UTC).year, 1, 1, tzinfo=UTC)

        def ended():
            job = Jobs(client).get("report")
            return [(run.outcome, run.error) for run in job.history if run.scheduled == this_year]

        with subprocess.Popen([sys.executable, "-m", "raftkv", "cron", "report", "@yearly", "--", "true"]) as process:
            try:
                return until(ended)
            finally:
                process.terminate()

    with nodes.running("n1") as client:
        client.put("report/.schedule/done", datetime(datetime.now(UTC).year - 1, 1, 1, tzinfo=UTC).isoformat())
        client.maintenance.save_snapshot(tmp_path / "backup")
        assert run_cron(client) == [("succeeded", "")]

    restore(nodes, tmp_path / "backup")
    with nodes.running("n1") as client:
        assert run_cron(client) == [("missed", REASON)]
