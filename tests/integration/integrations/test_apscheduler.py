"""APScheduler's job store, with real schedulers in this process.

`blocking_client` is a client of three real raftkv nodes, in a fresh, empty namespace. The schedulers elect a leader,
which claims each due time in the job's key, `app/.group/state/<id>`, and then runs it. `Jobs` is the operator's view,
in which a job is called "app/<id>", and all jobs with a date trigger share "app/(one-off)". A job's `runner` is the
leader, and its `standby` lists the other schedulers that campaign.

A job without a trigger runs once, at once. A cron job for "2020,2100" with `next_run_time=PAST` runs at once, and then
not before 2100. As a job's function, `int` does nothing, `fail` raises OSError("disk full"), `wait_for` waits until a
file exists, and `note` appends a line to a file.
"""

import asyncio
import base64
import json
import pickle
import threading
import time
from datetime import UTC, datetime, timedelta

import pytest
from apscheduler import events
from apscheduler.executors.pool import ProcessPoolExecutor, ThreadPoolExecutor
from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler

from raftkv import Client, Closed, ConditionFailed, Json, OutcomeUnknown, Put, Unavailable
from raftkv.integrations.apscheduler import JobStore
from raftkv.recipes.blocking import Jobs
from tests.integration.integrations.scheduled_work import fail, note, notes, wait_for
from tests.support.schedulers import shut_down
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.integration
PAST = datetime(2020, 1, 1, tzinfo=UTC)
FUTURE = datetime(2100, 1, 1, tzinfo=UTC)
LOSS_WARNING = "leadership has ended"
ON_ETCD_TOO = pytest.mark.parametrize(
    "endpoints", ["raftkv_cluster", pytest.param("etcd", marks=[pytest.mark.system, pytest.mark.full])], indirect=True
)


@pytest.fixture
def endpoints(request):
    return request.getfixturevalue(getattr(request, "param", "raftkv_cluster")).endpoints


@pytest.fixture
def start(blocking_client):
    """Return a function that starts a scheduler. `start.ran` has the job ID and scheduled time of each run in any."""
    started = []

    def start(*, paused=False, kind=BackgroundScheduler, client=blocking_client, ttl=30, **options):
        store = JobStore("app", client=client, ttl=ttl)
        scheduler = kind(jobstores={"default": store}, job_defaults={"misfire_grace_time": None}, **options)
        scheduler.add_listener(lambda e: start.ran.append((e.job_id, e.scheduled_run_time)), events.EVENT_JOB_EXECUTED)
        scheduler.start(paused=paused)
        started.append(scheduler)
        return scheduler

    start.ran = []
    yield start
    for scheduler in started:
        if scheduler.running:
            shut_down(scheduler)


@pytest.fixture
def jobs(blocking_client):
    return Jobs(blocking_client)


def outcomes(jobs, name):
    """Return the outcome and the error of each recorded run of a job, the newest first."""
    job = jobs.get(f"app/{name}")
    return [(run.outcome, run.error) for run in job.history] if job else []


def settle(start, scheduler, count=0):
    """Wait for `count` runs, and then for a new marker job, so that all earlier times are done. Return the runs."""
    until(lambda: len(start.ran) >= count)
    marker = scheduler.add_job(int).id
    until(lambda: marker in dict(start.ran))
    return [each for each in start.ran if each[0] != marker]


def test_it_behaves_as_a_job_store(start):
    one, two = start(paused=True), start(paused=True)
    one.add_job(print, "date", run_date=FUTURE + timedelta(1), id="late", args=["ä"])
    one.add_job(print, "cron", year=2100, timezone="Asia/Tokyo", id=".a/b")
    one.add_job(print, "interval", hours=1, id="paused").pause()
    assert [job.id for job in two.get_jobs()] == [".a/b", "late", "paused"]
    assert two.get_job(".a/b").next_run_time.isoformat() == "2100-01-01T00:00:00+09:00"
    with pytest.raises(ConflictingIdError):
        two.add_job(print, id="late")
    two.modify_job("late", name="renamed")
    assert one.get_job("late").name == "renamed"
    assert one.get_job("late").args == ("ä",)
    two.remove_job("late")
    assert one.get_job("late") is None
    with pytest.raises(JobLookupError):
        one.remove_job("late")
    with pytest.raises(ValueError, match="cannot be serialized"):
        one.add_job(lambda: None)
    one.remove_all_jobs()
    assert two.get_jobs() == []


@ON_ETCD_TOO
def test_each_firing_runs_once_and_a_paused_scheduler_only_adds(start, jobs):
    """A job fires every 50 ms while its two workers pause one after the other. No time is repeated or left out."""
    adder, workers = start(paused=True), [start(), start()]
    times = {"seconds": 0.05, "start_date": (first := datetime.now(UTC)), "next_run_time": first}
    adder.add_job(int, "interval", id="a/b", coalesce=False, max_instances=1000, **times)
    for worker in workers:
        until(lambda count=len(start.ran): len(start.ran) > count + 3)  # noqa: B008
        worker.pause()
        until(lambda: (job := jobs.get("app/a%2Fb")) and not job.standby)
    # The scheduler that has added the job does not take over, although it is the only one left.
    until(lambda: jobs.get("app/a%2Fb").runner is None)
    for worker in workers:
        worker.shutdown()
    steps = sorted(round((moment - first).total_seconds() / 0.05) for _, moment in start.ran)
    assert steps == list(range(len(steps)))


def test_a_time_that_has_fired_stays_done_whatever_a_slow_worker_stores(start):
    """Adding the same jobs again, with the time that has already run, does not run that time again."""
    scheduler = start()
    for _ in range(2):
        scheduler.add_job(int, "date", run_date=PAST, id="once", replace_existing=True)
        scheduler.add_job(int, "cron", year="2020,2100", next_run_time=PAST, id="cron", replace_existing=True)
        until(lambda: not scheduler.get_job("once") and scheduler.get_job("cron").next_run_time.year == 2100)
    assert sorted(settle(start, scheduler, 2)) == [("cron", PAST), ("once", PAST)]


@pytest.mark.slow
def test_a_takeover_is_no_lateness_but_a_time_without_a_scheduler_is(start, jobs, blocking_client):
    """Another candidate leads and runs nothing, like a dead process whose lease has yet to expire.

    Both jobs may be 3 s late. "early" was due 10 s before the scheduler started, and "during" waits 3.5 s for it.
    """
    with blocking_client.election("app/.group/leader").campaign("dead"):
        scheduler = start()
        until(lambda: len(blocking_client.range("app/.group/leader/", prefix=True).items) == 2)
        now = datetime.now(UTC)
        scheduler.add_job(int, "date", id="early", run_date=now - timedelta(seconds=10), misfire_grace_time=3)
        scheduler.add_job(int, "date", id="during", run_date=now, misfire_grace_time=3)
        until(lambda: datetime.now(UTC) > now + timedelta(seconds=3.5))
    until(lambda: len([each for each in outcomes(jobs, "(one-off)") if each[0] != "running"]) == 2)
    until(lambda: start.ran, timeout_s=10)
    assert [job for job, _ in start.ran] == ["during"]
    missed = ("missed", "early: it would have started later than its misfire_grace_time allows")
    assert missed in outcomes(jobs, "(one-off)")


def test_a_starting_worker_keeps_the_firing_that_is_waiting(start):
    """A worker replaces an overdue job with the same definition, as at each start. The overdue time still runs."""
    start(paused=True).add_job(int, "cron", year="2020,2100", next_run_time=PAST, id="job")
    worker = start(paused=True)
    worker.add_job(int, "cron", year="2020,2100", id="job", replace_existing=True)
    worker.resume()
    assert settle(start, worker, 1) == [("job", PAST)]


@ON_ETCD_TOO
def test_lost_answers_and_late_copies_change_nothing(start, blocking_client, endpoints):
    """Every put is executed but loses its answer. Each takes effect once, and is refused if it arrives again."""
    with Client(endpoints, namespace=blocking_client.namespace, timeout=30) as lossy:
        put, sent = lossy.async_client.put, []

        async def put_and_lose_the_answer(*arguments, **options):
            result = await put(*arguments, **options)
            sent.append((arguments, options))
            raise OutcomeUnknown(f"the answer {result} was lost")

        lossy.async_client.put = put_and_lose_the_answer
        scheduler = start(client=lossy)
        scheduler.add_job(int, "date", run_date=PAST, id="once")
        scheduler.add_job(int, "date", run_date=FUTURE, id="removed").remove()
        scheduler.add_job(int, "date", run_date=FUTURE, id="changed").modify(name="first").modify(name="second")
        assert settle(start, scheduler, 1) == [("once", PAST)]
        # There were at least three additions, one removal, two changes and one claim. The store makes each with a put.
        assert len(sent) >= 7
        for arguments, options in sent:
            with pytest.raises(ConditionFailed):
                lossy.loop_thread.run(put(*arguments, **options))
        assert [job.name for job in scheduler.get_jobs()] == ["second"]
        shut_down(scheduler)


def test_a_claim_that_the_scheduler_has_not_taken_is_given_back(start, blocking_client):
    class Deaf(BackgroundScheduler):
        """A scheduler that never wakes up to take the runs that the job store has claimed for it."""

        def wakeup(self):
            woken.append(threading.current_thread())

    woken = []
    first = start(kind=Deaf)
    first.add_job(int, "date", run_date=PAST, id="once")
    # The store's own thread calls `wakeup` once it has claimed the run, which removes the one-off job.
    until(lambda: set(woken) - {threading.current_thread()})
    assert first.get_job("once") is None
    first.shutdown()
    assert settle(start, start(), 1) == [("once", PAST)]


@pytest.mark.parametrize("wait", [True, False])
def test_during_a_shutdown_only_the_running_job_stays_reserved(start, jobs, tmp_path, wait):
    """While the old scheduler finishes a job, the new one runs other jobs, but defers a request for that job."""
    old = start()
    old.add_job(wait_for, "cron", year="2020,2100", next_run_time=PAST, args=[tmp_path / "go"], id="long")
    until(lambda: (job := jobs.get("app/long")) and job.running)
    new, shutdown = start(), threading.Thread(target=old.shutdown, args=[wait])
    shutdown.start()
    try:
        until(lambda: not old.running)
        jobs.run_now("app/long")
        assert settle(start, new) == []
        job = jobs.get("app/long")
        assert job.requested is True
        assert job.running.scheduled == PAST
        assert job.history == ()
    finally:
        (tmp_path / "go").touch()
        shutdown.join()
    until(lambda: outcomes(jobs, "long") == [("succeeded", "")] * 2)


@pytest.mark.parametrize("obstacle", ["no executor", "closed pool", "deaf scheduler"])
def test_a_process_that_cannot_start_a_job_leaves_it_to_another(start, jobs, caplog, obstacle):
    class Deaf(BackgroundScheduler):
        """A scheduler that never wakes up to take the runs that the job store has claimed for it."""

        def wakeup(self):
            pass

    executors = {} if obstacle == "no executor" else {"reports": ThreadPoolExecutor()}
    old = start(executors=executors, **{"kind": Deaf, "ttl": 4} if obstacle == "deaf scheduler" else {})
    old.add_job(int, "cron", year=2100, id="other")
    until(lambda: jobs.get("app/other"))
    if obstacle == "closed pool":
        executors["reports"].shutdown()
    new = start(executors={"reports": ThreadPoolExecutor()})
    until(lambda: jobs.get("app/other").standby)
    new.add_job(int, "date", run_date=PAST, id="report", executor="reports")
    assert settle(start, new, 1) == [("report", PAST)]
    assert "this process resigns" in caplog.text


def test_a_one_off_job_may_end_before_the_scheduler_has_removed_it(start):
    """The fixture then shuts the scheduler down, and an error in the scheduler's thread would fail the test."""

    class Lingering(ThreadPoolExecutor):
        def submit_job(self, job, run_times):
            super().submit_job(job, run_times)
            time.sleep(0.5)

    start(executors={"default": Lingering()}).add_job(int, "date", run_date=PAST, id="once")
    until(lambda: start.ran)
    assert start.ran == [("once", PAST)]


def test_jobs_wait_in_the_store_while_the_pool_is_full(start, tmp_path, caplog):
    adder = start(paused=True)
    for number in range(3):
        adder.add_job(wait_for, "date", run_date=PAST + timedelta(number), args=[tmp_path / "go"], id=str(number))
    scheduler = start(executors={"default": ThreadPoolExecutor(1), "other": ThreadPoolExecutor()})
    try:
        scheduler.add_job(int, executor="other")
        until(lambda: start.ran)
        # Job "0" occupies the only thread, so the other two have not been claimed.
        assert [job.id for job in scheduler.get_jobs()] == ["1", "2"]
        full_since = until(lambda: scheduler._jobstores["default"]._dispatcher._full_since)
        # The store logs a pool that has been full for its `ttl` of 30 s. The test skips that wait.
        full_since["default"] -= 30
        until(lambda: "executor 'default' has had no free worker" in caplog.text)
    finally:
        (tmp_path / "go").touch()
    until(lambda: len(start.ran) == 4)


@pytest.mark.full
def test_a_scheduler_that_loses_its_lease_warns_and_leads_again(start, blocking_client, caplog):
    scheduler = start()
    scheduler.add_job(int)
    until(lambda: start.ran)
    (leader_key,) = blocking_client.range("app/.group/leader/", prefix=True).items
    blocking_client.revoke_lease(leader_key.lease)
    until(lambda: LOSS_WARNING in caplog.text)
    scheduler.add_job(int, id="later")
    until(lambda: "later" in dict(start.ran))


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_ten_thousand_jobs_run_and_change_hands(start, blocking_client, caplog):
    """Each job runs once across a handover, and neither scheduler is so busy that it loses its lease of 10 s."""

    def wait_for_runs(count):
        """Wait for `count` runs. The time limit applies to each hundred runs, so a slow machine passes."""
        while (done := len(start.ran)) < count:
            until(lambda: len(start.ran) >= min(count, done + 100), f"more than {done} runs")

    start(paused=True).add_job(int, "cron", year="2020,2100", next_run_time=PAST, id="model")
    # Copy one stored job 10,000 times, which is faster than adding each.
    model = blocking_client.get("app/.group/state/model").decode(Json())
    job = pickle.loads(base64.b64decode(model["job"]))
    for hundred in range(100):
        pickles = {id: pickle.dumps(job | {"id": id}) for id in (f"{hundred}-{each}" for each in range(100))}
        states = {id: json.dumps(model | {"job": base64.b64encode(data).decode()}) for id, data in pickles.items()}
        blocking_client.txn().then(*(Put(f"app/.group/state/{id}", state) for id, state in states.items())).commit()
    old = start(ttl=10)
    wait_for_runs(3000)
    start(ttl=10)
    old.shutdown()
    wait_for_runs(10_001)
    assert len(start.ran) == len(set(start.ran)) == 10_001
    assert LOSS_WARNING not in caplog.text


def test_outcomes_appear_in_jobs(start, jobs, tmp_path):
    scheduler = start()
    yearly = {"trigger": "cron", "year": "2020,2100", "timezone": "UTC", "next_run_time": PAST}
    scheduler.add_job(fail, id="failing", **yearly)
    scheduler.add_job(int, id="late", misfire_grace_time=1, **yearly)
    scheduler.add_job(fail, id="mail-7")
    scheduler.add_job(wait_for, args=[tmp_path / "go"], id="slow", **yearly)
    try:
        until(lambda: outcomes(jobs, "failing") == [("failed", "OSError: disk full")])
        until(lambda: outcomes(jobs, "(one-off)") == [("failed", "mail-7: OSError: disk full")])
        until(lambda: any("misfire_grace_time" in error for _, error in outcomes(jobs, "late")))
        until(lambda: (job := jobs.get("app/slow")) and job.running and job.next_time == FUTURE)
        jobs.run_now("app/slow")
        until(lambda: any("max_instances" in error for _, error in outcomes(jobs, "slow")))
        assert jobs.get("app/slow").running.scheduled == PAST
    finally:
        (tmp_path / "go").touch()
    # The missed run is the newer one, because it was requested after the successful run had begun.
    until(lambda: [outcome for outcome, _ in outcomes(jobs, "slow")] == ["missed", "succeeded"])
    assert jobs.get("app/failing").attention == "the last run failed: OSError: disk full"
    scheduler.remove_job("failing")
    until(lambda: [job.name_text for job in jobs.list()] == ["app/(one-off)", "app/late", "app/slow"])


def test_the_controls_of_jobs_work_or_are_refused(start, jobs):
    """An operator can pause, run and resume a job, but cannot undo APScheduler's pause or control one-off jobs."""
    scheduler = start()
    job = scheduler.add_job(int, "cron", year=2100, id="job")
    until(lambda: jobs.get("app/job"))
    assert jobs.pause("app/job").paused
    # A time that comes due during the operator's pause passes without a run.
    job.modify(next_run_time=PAST)
    until(lambda: scheduler.get_job("job").next_run_time.year == 2100)
    assert settle(start, scheduler) == []
    jobs.run_now("app/job")
    until(lambda: outcomes(jobs, "job") == [("succeeded", "")])
    assert jobs.get("app/job").history[0].manual
    assert not jobs.resume("app/job").paused
    job.pause()
    # The markers of `settle` have created the entry for one-off jobs.
    until(lambda: jobs.get("app/job").paused and jobs.get("app/(one-off)"))
    for action, name in [(jobs.resume, "job"), (jobs.pause, "(one-off)"), (jobs.run_now, "(one-off)")]:
        with pytest.raises(ConditionFailed, match="its own scheduler"):
            action(f"app/{name}")


def test_bad_jobs_stop_no_other_and_an_unloadable_one_stays(start, jobs, blocking_client):
    """One job cannot be unpickled, one has no executor, and one is not JSON. The marker of `settle` still runs."""
    adder = start(paused=True)
    adder.add_job(int, "interval", hours=1, next_run_time=PAST, id="newer")
    adder.add_job(int, "interval", hours=1, next_run_time=datetime.now(UTC), id="homeless", executor="missing")
    key = "app/.group/state/newer"
    blocking_client.put(key, json.dumps(json.loads(blocking_client.get(key).value) | {"job": "AAAA"}))
    blocking_client.put("app/.group/state/damaged", b"\xff")
    scheduler = start()
    assert settle(start, scheduler) == []
    until(lambda: any("cannot start 'newer'" in error for _, error in outcomes(jobs, "newer")))
    assert [job.id for job in scheduler.get_jobs()] == ["homeless"]
    assert json.loads(blocking_client.get(key).value)["job"] == "AAAA"


async def test_the_asyncio_scheduler_runs_coroutines(start):
    scheduler = start(kind=AsyncIOScheduler)
    await asyncio.to_thread(start(paused=True).add_job, "asyncio:sleep", args=[0], id="job")
    await eventually(lambda: start.ran)
    scheduler.shutdown()
    await eventually(lambda: not scheduler.running)


@pytest.mark.full
def test_a_process_pool_runs_the_job(start, jobs, tmp_path):
    scheduler = start(executors={"default": ProcessPoolExecutor(1)})
    scheduler.add_job(note, "interval", hours=1, next_run_time=datetime.now(UTC), args=[tmp_path / "notes"], id="job")
    until(lambda: outcomes(jobs, "job") == [("succeeded", "")])
    assert len(notes(tmp_path / "notes")) == 1
    # The pool cannot return this result, and APScheduler then sends no event.
    scheduler.add_job("threading:Lock", "interval", seconds=0.1, id="broken")
    until(lambda: ("failed", "its executor has reported no outcome") in outcomes(jobs, "broken"))


def test_a_scheduler_with_its_own_client_can_start_again(endpoints, raftkv_namespace, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(endpoints))
    scheduler = BackgroundScheduler(jobstores={"default": {"type": "raftkv", "name": raftkv_namespace + "app"}})
    for _ in range(2):
        scheduler.start(paused=True)

        assert scheduler.get_jobs() == []
        scheduler.shutdown()


@pytest.mark.parametrize("failing_call", ["get", "put"])
def test_a_start_that_fails_in_an_outage_leaves_nothing_running(endpoints, raftkv_namespace, monkeypatch, failing_call):
    """APScheduler refuses `shutdown` after a failed start, so the job store must stop its thread and its client."""
    monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(endpoints))
    store = JobStore(raftkv_namespace + "app")
    scheduler = BackgroundScheduler(jobstores={"default": store}, job_defaults={"misfire_grace_time": None})
    ran = threading.Event()
    scheduler.add_listener(lambda _: ran.set(), events.EVENT_JOB_EXECUTED)
    scheduler.add_job(int, "interval", seconds=0.05)
    threads_before = set(threading.enumerate())
    clients = []
    store_threads = set()

    def be_unavailable(client, *_, **__):
        clients.append(client)
        new_threads = set(threading.enumerate()) - threads_before
        store_threads.update(thread for thread in new_threads if thread.name == "raftkv-apscheduler")
        raise Unavailable("the cluster is down")

    with monkeypatch.context() as outage:
        outage.setattr(Client, failing_call, be_unavailable)
        with pytest.raises(Unavailable):
            scheduler.start()
    # The store's thread was running when the call failed.
    assert len(store_threads) == 1
    for thread in store_threads | (set(threading.enumerate()) - threads_before):
        if thread.name == "raftkv-apscheduler":
            thread.join(10)
            assert not thread.is_alive()
    with pytest.raises(Closed):
        clients[0].get("key")

    # The same scheduler can try again.
    scheduler.start()
    try:
        until(ran.is_set)
    finally:
        scheduler.shutdown()
