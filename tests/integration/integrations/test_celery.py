"""The scheduler for Celery beat, ticking in this process, with a broker in memory and three real raftkv nodes.

The instances of beat elect a leader, which sends the due entries. An entry's last run and run count are stored in its
*state*, the key `app/.group/state/<entry>`. If the leader's schedule lacks an entry, the entry is *retired*, and its
state gets a lease so that it expires. `Jobs` is the operator's view, in which an entry is called "app/<entry>".
`ask_raftkv` runs a `raftkv` command, and returns its exit status, output and error output.
"""

import json
import threading
import uuid
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.beat import BeatLazyFunc, Scheduler, Service
from celery.schedules import crontab, schedule
from dateutil.tz import tzstr
from kombu.exceptions import OperationalError

from raftkv import ConfigError
from raftkv.integrations import celery as adapter
from raftkv.recipes.blocking import Jobs
from tests.integration.integrations.scheduled_work import fail
from tests.support.commands import ask_raftkv
from tests.support.waiting import until

pytestmark = pytest.mark.integration
HOURLY = {"task": "work", "schedule": 3600}


class Beats:
    """The instances of beat for one application. They tick only during `until`."""

    def __init__(self, client):
        self.client, self.jobs, self.schedulers = client, Jobs(client), []
        self.name = f"{client.namespace.decode()}app"
        self._queue, self._sent = uuid.uuid4().hex, []

    def start(self, entries, **settings):
        """Start an instance with this schedule, and return its scheduler."""
        self.app = Celery("app", broker="memory://", set_as_current=False)
        settings = {"raftkv_name": self.name, "raftkv_ttl": 30, "result_expires": None} | settings
        self.app.conf.update(beat_schedule=entries, task_default_queue=self._queue, **settings)
        self.schedulers.append(Service(self.app, scheduler_cls="raftkv", max_interval=0.05).scheduler)
        return self.schedulers[-1]

    def until(self, condition):
        """Tick all instances until `condition` returns a true value, and return that value."""
        return until(lambda: [scheduler.tick() for scheduler in self.schedulers] and condition())

    def sent(self):
        """Return the task names of all messages that the broker has received so far."""
        with self.app.connection_for_read() as connection:
            while message := connection.default_channel.basic_get(self._queue, no_ack=True):
                self._sent.append(message.headers["task"])
        return self._sent

    def state(self, entry):
        item = self.client.get(f"app/.group/state/{entry}")
        return item and json.loads(item.value)

    def set_last_run(self, entry, time):
        """Store that the entry has run 7 times, last at `time`."""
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
    """The first leader sends the overdue entry "a". Its successor does not send it again, and retires "retired".

    The entry "new" has never run, so it waits for its first hour.
    """
    beats.set_last_run("a", hours_ago(5))
    entries = {"a": HOURLY, "new": HOURLY | {"task": "new"}}
    first = beats.start(entries | {"retired": HOURLY})
    beats.until(lambda: beats.history("a") and beats.state("retired") and beats.jobs.get("app/retired"))
    beats.start(entries)
    beats.until(lambda: beats.jobs.get("app/a").standby)
    first.close()
    beats.until(lambda: beats.client.get("app/.group/state/retired").lease and beats.jobs.get("app/retired").retired)
    # A retired entry fails a check by name, but a check by prefix leaves it out.
    assert ask_raftkv(endpoints[0], "jobs", "check", f"{beats.name}/retired")[0] == 1
    assert "retired" not in ask_raftkv(endpoints[0], "jobs", "check", "--prefix", beats.name)[1]
    assert beats.sent() == ["work"]
    assert beats.state("a")["total_run_count"] == 8
    beats.until(lambda: (beats.jobs.get("app/a").next_time or hours_ago(1)) > hours_ago(-0.9))
    assert ask_raftkv(endpoints[0], "jobs", "check", f"{beats.name}/a")[0] == 0
    assert "every 3600 s" in ask_raftkv(endpoints[0], "jobs", "list", beats.name)[1]
    assert "succeeded" in ask_raftkv(endpoints[0], "jobs", "show", f"{beats.name}/a")[1]


def test_an_entry_outlives_a_version_that_lacks_it(beats):
    """An entry is retired by a rollback, and comes back with its pause and its run count."""
    beats.set_last_run("a", hours_ago(0.5))
    new = beats.start({"a": HOURLY})
    beats.until(lambda: beats.jobs.get("app/a"))
    beats.jobs.pause("app/a")
    old = beats.start({})
    new.close()
    beats.until(lambda: beats.jobs.get("app/a").retired and beats.client.get("app/.group/state/a").lease)
    beats.start({"a": HOURLY})
    old.close()
    beats.until(lambda: not beats.jobs.get("app/a").retired and not beats.client.get("app/.group/state/a").lease)
    assert beats.jobs.get("app/a").paused is True
    assert beats.state("a")["total_run_count"] == 7


def test_a_crontab_that_has_moved_waits_for_its_next_time(beats):
    """A daily entry that ran 5 hours ago moves to the hour 3 hours ago. That time passed before the change."""
    beats.set_last_run("a", hours_ago(100))
    old = beats.start({"a": {"task": "work", "schedule": crontab(0, hours_ago(5).hour)}})
    beats.until(lambda: beats.history("a"))
    old.close()
    beats.client.put_json("app/.group/state/a", beats.state("a") | {"last_run_at": hours_ago(5).isoformat()})
    beats.start({"a": {"task": "work", "schedule": crontab(0, moved_to := hours_ago(3).hour)}})
    beats.until(lambda: (time := beats.jobs.get("app/a").next_time) and time.hour == moved_to)
    # Only the old instance has sent a message.
    assert beats.sent() == ["work"]
    assert beats.state("a")["total_run_count"] == 8


def nightly(hour):
    return {"a": {"task": "work", "schedule": crontab(0, hour)}}


def lead_briefly(beats, entries, **settings):
    """Let an instance lead until it has written the entry's state."""
    before, scheduler = beats.state("a"), beats.start(entries, **settings)
    beats.until(lambda: beats.state("a") != before)
    scheduler.close()


@pytest.mark.parametrize("skips", [True, False])
def test_a_crontab_that_moves_a_little_later_is_not_sent_twice_that_day(beats, endpoints, skips):
    """The entry moves to 4 hours after its last run. That time is skipped, unless the setting turns skipping off."""
    sent_at = hours_ago(2).replace(minute=0, second=0, microsecond=0)
    beats.set_last_run("a", sent_at)
    lead_briefly(beats, nightly(sent_at.hour))
    moved_to = sent_at + timedelta(hours=4)
    beats.start(nightly(moved_to.hour), raftkv_skip_after_change=skips)
    beats.until(lambda: (job := beats.jobs.get("app/a")) and job.next_time == moved_to + timedelta(days=skips))
    if skips:
        (entry,) = beats.until(lambda: beats.history("a"))
        assert entry.outcome == "missed"
        assert entry.scheduled == moved_to
        assert beats.jobs.get("app/a").attention is None
        # A skipped time is not shown as the entry's last run.
        assert "missed" not in ask_raftkv(endpoints[0], "jobs", "list", beats.name)[1]


class HourLater(crontab):
    """A crontab with its own arithmetic, whose times the adapter cannot compute."""

    def remaining_estimate(self, last_run_at):
        return super().remaining_estimate(last_run_at - timedelta(hours=1)) + timedelta(hours=1)


@pytest.mark.parametrize(("kind", "settings"), [(crontab, {"timezone": tzstr("AAA0BBB0")}), (HourLater, {})])
def test_a_moved_crontab_waits_even_if_only_celery_knows_its_times(beats, kind, settings):
    """The entry moves from 4 hours ahead to 4 hours ago. It is not sent, and its next time is tomorrow's.

    The adapter can compute neither the times of a subclass nor those in a time zone without a name.
    """
    beats.set_last_run("a", hours_ago(10))
    lead_briefly(beats, {"a": {"task": "work", "schedule": kind(0, hours_ago(-4).hour)}}, **settings)
    before = beats.state("a")
    beats.start({"a": {"task": "work", "schedule": kind(0, hours_ago(4).hour)}}, **settings)
    beats.until(
        lambda: beats.state("a") != before and (beats.jobs.get("app/a").next_time or hours_ago(0)) > hours_ago(-12)
    )
    assert beats.sent() == []


def test_the_history_has_the_times_of_the_zone_that_celery_uses(beats):
    """The crontab's own clock is in Kolkata, while the application uses UTC. The recorded time is Celery's."""
    every_day = crontab(0, 9, nowfun=lambda: datetime.now(ZoneInfo("Asia/Kolkata")), app=Celery(set_as_current=False))
    last_run_at = hours_ago(24).astimezone(ZoneInfo("Asia/Kolkata"))
    expected = datetime.now(UTC) + every_day.remaining_estimate(last_run_at)
    beats.set_last_run("a", last_run_at)
    beats.start({"a": {"task": "work", "schedule": every_day}})
    (run,) = beats.until(lambda: beats.history("a"))
    assert abs(run.scheduled - expected) < timedelta(minutes=10)


def test_a_schedule_that_varies_its_interval_is_sent(beats):
    class Slowing(schedule):
        def is_due(self, last_run_at):
            self.run_every += timedelta(milliseconds=1)
            return super().is_due(last_run_at)

    beats.set_last_run("a", hours_ago(5))
    beats.start({"a": {"task": "work", "schedule": Slowing(3600)}})
    assert beats.until(beats.sent) == ["work"]


def test_a_time_on_both_crontabs_is_owed(beats):
    """The time 5 hours ago has not run, and is on the old and the new crontab, so it is sent after the change."""
    lead_briefly(beats, nightly(hour := hours_ago(5).hour))
    beats.client.put_json("app/.group/state/a", beats.state("a") | {"last_run_at": hours_ago(8).isoformat()})
    beats.start(nightly([hour, hours_ago(3).hour]))
    assert beats.until(beats.sent) == ["work"]


@pytest.mark.parametrize("is_older", [True, False])
def test_an_entry_that_comes_back_is_owed_only_if_an_older_instance_lacked_it(beats, is_older):
    """An entry is overdue while an instance without that entry leads.

    An instance that is older than the entry is merely outdated, so the time is sent later. A newer instance has removed
    the entry on purpose, so the time is recorded as missed.
    """
    night = hours_ago(5)
    lacking = beats.start({}) if is_older else None
    # The older instance must not tick yet, because it would campaign.
    beats.schedulers.clear()
    lead_briefly(beats, nightly(night.hour))
    beats.client.put_json("app/.group/state/a", beats.state("a") | {"last_run_at": hours_ago(8).isoformat()})
    beats.schedulers.append(lacking := lacking or beats.start({}))
    beats.until(lambda: beats.client.get("app/.group/state/a").lease)
    lacking.close()
    beats.start(nightly(night.hour))
    (entry,) = beats.until(lambda: [run for run in beats.history("a") if run.outcome != "running"])
    assert entry.outcome == ("succeeded" if is_older else "missed")
    assert beats.sent() == (["work"] if is_older else [])


def test_a_send_goes_through_the_hook_that_monitoring_uses(beats, monkeypatch):
    apply_entry, seen = Scheduler.apply_entry, []

    def monitored(scheduler, entry, **options):
        seen.append(entry.name)
        apply_entry(scheduler, entry, **options)

    monkeypatch.setattr(Scheduler, "apply_entry", monitored)
    beats.set_last_run("a", hours_ago(2))
    beats.start({"a": HOURLY})
    beats.until(lambda: beats.history("a"))
    assert seen == ["a"]
    assert beats.sent() == ["work"]


@pytest.mark.parametrize("fault", ["refuses", "rejects", "is silent", "hangs in a send"])
def test_the_standby_takes_over_from_an_instance_that_has_lost_its_broker(beats, caplog, monkeypatch, fault):
    """The leader's broker refuses the connection, rejects the message, or hangs. The leader resigns."""

    def broken(*_, **__):
        if fault == "rejects":
            raise OSError("disk full")
        if fault != "refuses":
            repaired.wait()
        raise OperationalError("no route")

    repaired = threading.Event()
    monkeypatch.setattr(adapter, "PROBE_AFTER_S", 0)
    first = beats.start({"a": HOURLY})
    # The leader waits only 1 s for its broker. Its lease stays long, so only a resignation explains a takeover.
    first._ttl_s = 1
    beats.until(lambda: beats.state("a") and beats.jobs.get("app/a"))
    beats.start({"a": HOURLY})
    beats.until(lambda: beats.jobs.get("app/a").standby)
    setattr(first.app, "connection_for_write" if fault == "is silent" else "send_task", broken)
    try:
        beats.set_last_run("a", hours_ago(2))
        # The broker may have received this message, so it is not repeated. The test makes the entry due again.
        if fault in ("rejects", "hangs in a send"):
            beats.until(lambda: beats.history("a") and "resigns" in caplog.text)
            assert ("disk full" if fault == "rejects" else "may still arrive") in beats.history("a")[0].error
            beats.set_last_run("a", hours_ago(2))
        assert beats.until(beats.sent) == ["work"]
        assert "resigns, because it" in caplog.text
    finally:
        repaired.set()


def test_a_crontab_is_read_in_the_applications_time_zone(beats):
    """It is 09:10 in Tokyo. Of two entries for 09:00, only the one that last ran yesterday is due."""
    now = datetime(2030, 6, 1, 9, 10, tzinfo=ZoneInfo("Asia/Tokyo"))
    for name, last in {"done": now - timedelta(minutes=10), "due": now - timedelta(days=1)}.items():
        beats.set_last_run(name, last.astimezone(UTC))
    entries = {name: {"task": name, "schedule": crontab(0, 9, nowfun=lambda: now)} for name in ("done", "due")}
    beats.start(entries, timezone="Asia/Tokyo")
    beats.until(lambda: beats.history("due"))
    assert beats.sent() == ["due"]
    assert beats.state("due")["last_run_at"] == "2030-06-01T00:10:00+00:00"


def test_pause_run_and_resume(beats):
    beats.start({"a": HOURLY})
    beats.until(lambda: beats.state("a") and beats.jobs.get("app/a"))
    beats.jobs.pause("app/a")
    beats.set_last_run("a", hours_ago(2))
    # The leader claims the overdue time, but sends nothing during the pause.
    beats.until(lambda: "claim" in beats.state("a"))
    beats.jobs.run_now("app/a")
    assert [run.manual for run in beats.until(lambda: beats.history("a"))] == [True]
    beats.jobs.resume("app/a")
    beats.set_last_run("a", hours_ago(2))
    beats.until(lambda: len(beats.history("a")) == 2)
    # One message is the requested run, and the other is the run after the pause.
    assert beats.sent() == ["work", "work"]


def test_bad_entries_stop_no_other(beats):
    """One entry's schedule raises, one's argument raises "disk full", and one's state is damaged. "well" is sent."""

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
    # Celery's built-in entry, which `result_expires` enables, is scheduled too.
    beats.until(lambda: beats.state("celery.backend_cleanup"))


@pytest.mark.parametrize("setting", [{"raftkv_ttl": -1}, {"raftkv_name": "a/"}])
def test_a_bad_setting_is_named(beats, setting):
    with pytest.raises(ConfigError, match=next(iter(setting))):
        beats.start({}, **setting)
