"""The scheduler for Celery beat, ticking in this process with a broker in memory."""

import json
import uuid
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.beat import BeatLazyFunc, Service
from celery.schedules import crontab, schedule

from raftkv import ConfigError
from raftkv.integrations import celery as adapter
from raftkv.recipes.blocking import Jobs
from tests.integration.integrations.scheduled_work import fail
from tests.support.commands import ask_raftkv
from tests.support.waiting import until

pytestmark = pytest.mark.integration
HOURLY = {"task": "work", "schedule": 3600}


class Beats:
    def __init__(self, client):
        self.client, self.jobs, self.schedulers = client, Jobs(client), []
        self.name = f"{client.namespace.decode()}app"
        self._queue, self._sent = uuid.uuid4().hex, []

    def start(self, entries, **settings):
        self.app = Celery("app", broker="memory://", set_as_current=False)
        settings = {"raftkv_name": self.name, "raftkv_ttl": 30, "result_expires": None} | settings
        self.app.conf.update(beat_schedule=entries, task_default_queue=self._queue, **settings)
        self.schedulers.append(Service(self.app, scheduler_cls="raftkv", max_interval=0.05).scheduler)
        return self.schedulers[-1]

    def until(self, condition):
        return until(lambda: [scheduler.tick() for scheduler in self.schedulers] and condition())

    def sent(self):
        with self.app.connection_for_read() as connection:
            while message := connection.default_channel.basic_get(self._queue, no_ack=True):
                self._sent.append(message.headers["task"])
        return self._sent

    def state(self, entry):
        item = self.client.get(f"app/.group/state/{entry}")
        return item and json.loads(item.value)

    def set_last_run(self, entry, time):
        self.client.put_json(f"app/.group/state/{entry}", {"last_run_at": time.isoformat(), "total_run_count": 7})

    def history(self, entry):
        job = self.jobs.get(f"app/{entry}")
        return job.history if job else ()


@pytest.fixture
def beats(blocking_client, endpoints, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(endpoints))
    monkeypatch.setattr(adapter, "TICK_MAX_S", 0.05)
    beats = Beats(blocking_client)
    yield beats
    for scheduler in beats.schedulers:
        scheduler.close()


def hours_ago(hours):
    return datetime.now(UTC) - timedelta(hours=hours)


def test_a_successor_continues_from_the_last_run_time(beats, endpoints):
    beats.set_last_run("a", hours_ago(5))
    entries = {"a": HOURLY, "new": HOURLY | {"task": "new"}}
    first = beats.start(entries | {"retired": HOURLY})
    beats.until(lambda: beats.history("a") and beats.state("retired") and beats.jobs.get("app/retired"))
    beats.start(entries)
    beats.until(lambda: beats.jobs.get("app/a").standby)
    first.close()
    beats.until(lambda: not beats.state("retired") and not beats.jobs.get("app/retired"))
    assert (beats.sent(), beats.state("a")["total_run_count"]) == (["work"], 8)
    beats.until(lambda: (beats.jobs.get("app/a").next_time or hours_ago(1)) > hours_ago(-0.9))
    assert ask_raftkv(endpoints[0], "jobs", "check", f"{beats.name}/a")[0] == 0
    assert "every 3600 s" in ask_raftkv(endpoints[0], "jobs", "list", beats.name)[1]
    assert "succeeded" in ask_raftkv(endpoints[0], "jobs", "show", f"{beats.name}/a")[1]


def test_a_crontab_is_read_in_the_applications_time_zone(beats):
    now = datetime(2030, 6, 1, 9, 10, tzinfo=ZoneInfo("Asia/Tokyo"))
    for name, last in {"done": now - timedelta(minutes=10), "due": now - timedelta(days=1)}.items():
        beats.set_last_run(name, last.astimezone(UTC))
    entries = {name: {"task": name, "schedule": crontab(0, 9, nowfun=lambda: now)} for name in ("done", "due")}
    beats.start(entries, timezone="Asia/Tokyo")
    beats.until(lambda: beats.history("due"))
    assert (beats.sent(), beats.state("due")["last_run_at"]) == (["due"], "2030-06-01T00:10:00+00:00")


def test_pause_run_and_resume(beats):
    beats.start({"a": HOURLY})
    beats.until(lambda: beats.state("a") and beats.jobs.get("app/a"))
    beats.jobs.pause("app/a")
    beats.set_last_run("a", hours_ago(2))
    beats.until(lambda: "claim" in beats.state("a"))
    beats.jobs.run_now("app/a")
    assert [run.manual for run in beats.until(lambda: beats.history("a"))] == [True]
    beats.jobs.resume("app/a")
    beats.set_last_run("a", hours_ago(2))
    beats.until(lambda: len(beats.history("a")) == 2)
    assert beats.sent() == ["work", "work"]


def test_bad_entries_stop_no_other(beats):
    class Broken(schedule):
        def is_due(self, last_run_at):
            raise ValueError("never")

    for name in ("broken", "unsendable", "well"):
        beats.set_last_run(name, hours_ago(2))
    beats.client.put("app/.group/state/damaged", "[]")
    entries = {"broken": HOURLY | {"schedule": Broken(1)}, "unsendable": HOURLY | {"args": [BeatLazyFunc(fail)]}}
    beats.start(entries | {"damaged": HOURLY, "well": HOURLY}, result_expires=60)
    beats.until(lambda: beats.history("well") and beats.history("unsendable") and beats.state("damaged"))
    assert "disk full" in beats.jobs.get("app/unsendable").attention
    assert beats.sent() == ["work"]
    beats.until(lambda: beats.state("celery.backend_cleanup"))


@pytest.mark.parametrize("setting", [{"raftkv_ttl": -1}, {"raftkv_name": "a/"}])
def test_a_bad_setting_is_named(beats, setting):
    with pytest.raises(ConfigError, match=next(iter(setting))):
        beats.start({}, **setting)
