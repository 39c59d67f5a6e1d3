"""APScheduler's job store with executors that report at awkward moments, or never.

The scheduler and the job store are real. A mock replaces the `JobGroup` through which the store uses the cluster. The
store calls `group.begin` when a run starts, and `group.end(run, outcome, error)` when the run has ended.
"""

import itertools
import pickle
import threading
import time
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock, create_autospec

import pytest
from apscheduler import events
from apscheduler.executors.base import BaseExecutor
from apscheduler.executors.debug import DebugExecutor
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler

from raftkv.integrations.apscheduler import JobStore, dispatcher
from raftkv.integrations.apscheduler.states import State
from raftkv.recipes.blocking import JobGroup
from tests.support.schedulers import shut_down
from tests.support.waiting import until

# A job with this trigger is due at once, and then not before the year 2100.
YEARLY = {"trigger": "cron", "year": "2020,2100", "next_run_time": datetime(2020, 1, 1, tzinfo=UTC)}


@pytest.fixture
def group(monkeypatch):
    """Replace the store's `JobGroup` with a mock that always leads, and that keeps the jobs in a dictionary."""
    items = {}
    changed = []
    revisions = itertools.count(1)
    woken = threading.Event()

    def put(job, value, **_):
        items[job] = SimpleNamespace(value=value, mod_revision=next(revisions))
        changed.append(job)
        return True

    def changed_states():
        jobs = [changed.pop(0) for _ in range(len(changed))]
        return {job: items[job] for job in jobs}

    group = create_autospec(JobGroup, instance=True)
    group.client = Mock(get=lambda job, **_: items.get(job), put=put, loop_thread=Mock(is_inherited=False))
    group.key = str
    group.changed_states = changed_states
    group.wait = lambda _: woken.wait(0.02)
    group.claim = lambda job, _, state, **__: put(job, state)
    group.requested.return_value = ()
    group.reserved.return_value = 0
    group.is_paused.return_value = False
    group.restore_time.return_value = None
    monkeypatch.setattr(dispatcher, "JobGroup", lambda *_, **__: group)
    monkeypatch.setattr("raftkv.integrations.apscheduler.JobGroup", lambda *_, **__: group)
    return group


@pytest.fixture
def scheduler(group):
    store = JobStore(client=group.client, ttl=1)
    scheduler = BackgroundScheduler(jobstores={"default": store}, job_defaults={"misfire_grace_time": None})
    scheduler.start()
    yield scheduler
    shut_down(scheduler)


@pytest.mark.slow
@pytest.mark.parametrize("request_name", ["claim", "changed_states"])
def test_a_stall_that_ends_the_leadership_is_no_lateness(scheduler, group, request_name):
    """The job may be 3 s late. One request stalls for 3.5 s and is refused, and the process then leads again."""
    ran = threading.Event()
    scheduler.add_listener(lambda _: ran.set(), events.EVENT_JOB_EXECUTED)
    request = getattr(group, request_name)

    def stall(*_, **__):
        setattr(group, request_name, request)
        time.sleep(3.5)

    setattr(group, request_name, stall)
    scheduler.add_job(int, misfire_grace_time=3)

    assert ran.wait(30)


@pytest.mark.slow
def test_a_run_without_an_outcome_does_not_reserve_its_job_forever(scheduler, group):
    """An executor accepts a job and never sends an event for it. The store still ends the run, as failed."""

    class Breaking(BaseExecutor):
        def _do_submit_job(self, job, run_times):
            pass

    scheduler.add_executor(executor := Breaking(), "breaking")
    scheduler.add_job(int, id="job", executor="breaking", **YEARLY)
    until(lambda: executor._instances.get("job"))
    # The pause makes the store resign while the run is open, and the run must not be forgotten across that.
    group.resign.reset_mock()
    scheduler.pause()
    until(lambda: group.resign.called)
    scheduler.resume()
    # This is what happens when a process of a pool dies: the executor frees the job's slot.
    executor._run_job_error("job", OSError("killed"))
    until(lambda: group.end.called, timeout_s=10)
    group.end.assert_called_once_with(group.begin.return_value, "failed", "its executor has reported no outcome")


@pytest.mark.parametrize("is_taken", [False, True], ids=["stays in the queue", "another worker takes it"])
def test_a_firing_runs_once_although_its_pool_cannot_start_a_thread(scheduler, group, monkeypatch, is_taken):
    """A pool queues the job, and then raises because it cannot start its second thread.

    If the job stays in the queue, the store withdraws it, records the failure and submits it again. If the pool's first
    thread has taken it meanwhile (`is_taken`), the store must not submit it again.
    """
    runs = []
    is_free = threading.Event()
    start = threading.Thread.start

    def refuse(thread):
        """Refuse to start the pool's next thread, once."""
        if not thread.name.startswith("pool"):
            return start(thread)
        monkeypatch.setattr(threading.Thread, "start", start)
        if is_taken:
            is_free.set()
            until(lambda: runs)
        raise RuntimeError("can't start new thread")

    monkeypatch.setitem(globals(), "work", lambda: runs.append(1))
    scheduler.jobstore_retry_interval = 0.05
    scheduler.add_executor(executor := ThreadPoolExecutor(2, {"thread_name_prefix": "pool"}), "pool")
    # This keeps the pool's first thread busy.
    executor._pool.submit(is_free.wait)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    try:
        scheduler.add_job(f"{__name__}:work", id="job", executor="pool", **YEARLY)
        until(lambda: group.end.call_count >= (1 if is_taken else 2))
    finally:
        is_free.set()
    executor.shutdown()
    assert runs == [1]
    errors = [call.args[2] for call in group.end.call_args_list]
    refusal = "cannot start 'job': RuntimeError: can't start new thread"
    assert errors == ([dispatcher.NO_OUTCOME] if is_taken else [refusal, ""])


def test_a_pool_of_processes_gets_no_times_that_were_withdrawn():
    """A process pool pickles a job's list of run times. A withdrawn list arrives empty, so the job does not run."""
    sent, withdrawn = (dispatcher._RunTimes([YEARLY["next_run_time"]]) for _ in range(2))
    assert withdrawn.withdraw()
    assert pickle.loads(pickle.dumps([sent, withdrawn])) == [[YEARLY["next_run_time"]], []]


def test_a_one_off_job_needs_no_look_at_those_that_have_finished(scheduler, group, monkeypatch):
    """Running a one-off job does not examine the stored states of finished ones, of which there may be many."""

    class Finished:
        """Stands for the state of a finished job, and records each access to it in `looks`."""

        def __getattr__(self, name):
            looks.append(name)
            return getattr(State(claim="claim"), name)

    looks = []
    read = State.of
    monkeypatch.setattr(State, "of", lambda item: Finished() if item and item.value == b"finished" else read(item))
    group.client.put("earlier", b"finished")
    # The store has seen the finished job once it publishes the common entry of all one-off jobs.
    until(lambda: group.publish.called and dispatcher.ONE_OFF in group.publish.call_args.args[0])
    looks.clear()
    scheduler.add_job(int)
    until(lambda: group.end.called)
    assert not looks


def test_a_listener_can_remove_a_job_that_ends_while_it_is_submitted(scheduler):
    submitted = threading.Event()
    # This executor runs the job during its submission. A pool has the same effect if the job is quick enough.
    scheduler.add_executor(DebugExecutor(), "inline")
    scheduler.add_listener(lambda event: scheduler.remove_job(event.job_id), events.EVENT_JOB_EXECUTED)
    scheduler.add_listener(lambda _: submitted.set(), events.EVENT_JOB_SUBMITTED)
    scheduler.add_job(int, id="job", executor="inline", **YEARLY)
    until(submitted.is_set)
    assert scheduler.get_job("job") is None
