"""What `Jobs`, the operator's interface, says about a job and makes it do, with a real node in virtual time.

The wall clock starts at `START`, which is Friday, 2027-01-15 08:00:00 UTC. `deployment` runs the job in simulated
processes, and is defined below. `job.history` lists the newest run first, `job.attention` says what is wrong, and a job
is overdue once a run is 60 s late.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from datetime import UTC, datetime, timedelta, timezone, tzinfo

import pytest

from raftkv.client import Closed, ConditionFailed, ConfigError, QuotaExceeded
from raftkv.recipes import JobFailed, Jobs, LeaderTask, ScheduledTask
from raftkv.recipes.coordination import job_recorder, jobs, scheduled_task
from raftkv.recipes.coordination.job_records import ERROR_BYTES_MAX, RUNS_MAX
from raftkv.recipes.coordination.timetables import timetable
from tests.support.virtual.cluster import EPOCH_S
from tests.support.virtual.loop import Loop
from tests.support.waiting import eventually

START = datetime.fromtimestamp(EPOCH_S, UTC)
# The job's keys are under this prefix: its `record`, its `runs/`, and `done`, the last scheduled time that is done.
PREFIX = "job/.schedule/"


class VirtualDatetime(datetime):
    @classmethod
    def now(cls, tz=None):
        return datetime.fromtimestamp(time.time(), tz)


class JobDeployment:
    """A node, an operator, and processes that run the job "job", by default every 10 s.

    Times are seconds since `START`. `ran` lists the scheduled time of each run that any process has begun.
    """

    def __init__(self, cluster):
        self.cluster = cluster
        # Long Raft timings save ticks.
        cluster.run(cluster.start(bcrypt_cost=4, tick_ms=250, heartbeat_ms=250, election_ms=1250))
        self.client = cluster.client()
        self.jobs = Jobs(self.client)
        self.ran = []
        self.processes = {}

    def start(self, owner, work=None, *, login=None, leader_only=False, **options):
        """Start the process `owner` with a `ScheduledTask`, or with a `LeaderTask` if `leader_only` is set."""

        async def note_and_work(run):
            self.ran.append(round(time.time() - EPOCH_S) if leader_only else (run.time - START).total_seconds())
            return work and await work(run)

        async def main():
            async with self.cluster.client(**login or {}) as client:
                if leader_only:
                    return await LeaderTask(client, "job", note_and_work, value=owner, **options).run()
                return await ScheduledTask(client, "job", note_and_work, owner=owner, **{"every": 10} | options).run()

        self.processes[owner] = Loop(self.cluster.scheduler, owner, self.cluster.network).create_task(main())
        return self.processes[owner]

    def stop(self, owner):
        self.processes[owner].get_loop().call_soon(self.processes[owner].cancel)

    def freeze(self, owner, seconds):
        self.processes[owner].get_loop().stall(seconds)

    async def close(self):
        for owner in self.processes:
            self.stop(owner)
        await eventually(lambda: all(process.done() for process in self.processes.values()))
        await self.client.close()

    def cut_off(self, owner, seconds):
        self.cluster.network.cut(owner, "n1", seconds)
        self.cluster.network.cut("n1", owner, seconds)

    async def at(self, second):
        """Wait until this time, and return the job."""
        assert time.time() < EPOCH_S + second
        await asyncio.sleep(EPOCH_S + second - time.time())
        return await self.jobs.get("job")

    async def limit_to(self, prefix):
        """Enable authentication, and return the login of a user who may use only `prefix`."""
        auth = self.client.auth
        await auth.add_role("app")
        await auth.grant_permission("app", "readwrite", prefix, prefix=True)
        for user in ("root", "app"):
            await auth.add_user(user, "secret")
            await auth.grant_role(user, user)
        await auth.enable()
        await self.client.close()
        self.client = self.cluster.client(user="root", password="secret")
        self.jobs = Jobs(self.client)
        return {"user": "app", "password": "secret"}


@pytest.fixture
def deployment(virtual, monkeypatch):
    for module in (scheduled_task, job_recorder, jobs):
        monkeypatch.setattr(module, "datetime", VirtualDatetime)
    deployment = JobDeployment(virtual)
    yield deployment
    virtual.run(deployment.close())


def first_in_gate(first, *others):
    """Return parameters of which only the first runs in the gate. The others have the mark `full`."""
    return [first, *(pytest.param(other, marks=pytest.mark.full) for other in others)]


def history(job):
    """Return the scheduled second and the outcome of each recorded run, the oldest first."""
    return [(run.scheduled and (run.scheduled - START).total_seconds(), run.outcome) for run in reversed(job.history)]


async def endless(_):
    await asyncio.Event().wait()


async def fail(_):
    raise ValueError("no disk")


async def refusal(call):
    """Return the code of the ConditionFailed that the call raises."""
    with pytest.raises(ConditionFailed) as caught:
        await call
    return caught.value.code


async def test_a_healthy_job(deployment):
    """At second 21, the run for second 10 has taken 2 s, the run for second 20 is under way, and "b" stands by."""
    deployment.start("a", lambda _: asyncio.sleep(2))
    await deployment.at(5)
    deployment.start("b")
    job = await deployment.at(21)
    assert job.schedule == "every 10 s"
    assert job.runner == "a"
    assert job.standby == ("b",)
    assert job.attention is None
    assert job.running.scheduled == START + timedelta(seconds=20)
    assert job.next_time == START + timedelta(seconds=30)
    assert history(job) == [(10, "succeeded")]
    assert job.history[0].runner == "a"
    assert job.history[0].duration_s == pytest.approx(2, abs=0.2)
    assert [each.name for each in await deployment.jobs.list("jo")] == [b"job"]
    assert await deployment.jobs.list("x") == ()


async def test_a_failure_needs_attention_until_a_run_succeeds(deployment):
    """The first run fails, the second fails with a huge, unprintable text that is shortened, and the third succeeds."""
    errors = [None, JobFailed("start " + "\udcff\x1b€" * 5000 + " end"), ValueError("no disk")]

    async def work(_):
        if error := errors.pop():
            raise error

    deployment.start("a", work)
    assert (await deployment.at(15)).attention == "the last run failed: ValueError: no disk"
    text = (await deployment.at(25)).history[0].error
    assert text.startswith("start ")
    assert text.endswith(" end")
    assert len(text.encode()) <= ERROR_BYTES_MAX
    assert (await deployment.at(35)).attention is None


@pytest.mark.parametrize(("is_handled", "outcome"), [(True, "succeeded"), (False, "failed")])
async def test_a_failure_in_a_task_group_is_not_taken_for_a_stop(deployment, is_handled, outcome):
    """A failed TaskGroup cancels its own task. The run still counts as succeeded or failed, and not as interrupted."""

    async def work(run):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail(run))
        except* ValueError:
            if not is_handled:
                raise

    deployment.start("a", work)
    assert history(await deployment.at(25)) == [(10, outcome), (20, outcome)]
    async with LeaderTask(deployment.client, "other", work) as task:
        await deployment.at(32)
    job = await deployment.jobs.get("other")
    # A leader task in the background runs its work again after a failure.
    assert task.times_led == (1 if is_handled else 2)
    assert job.history[0].outcome == outcome


@pytest.mark.full
async def test_the_history_is_bounded_across_leaders(deployment):
    deployment.start("a", every=1)
    await deployment.at(35.5)
    deployment.start("b", every=1)
    deployment.stop("a")
    job = await deployment.at(70.5)
    assert history(job) == [(second, "succeeded") for second in range(71 - RUNS_MAX, 71)]
    assert len((await deployment.client.range(PREFIX + "runs/", prefix=True)).items) == RUNS_MAX


async def test_pause_run_now_and_resume(deployment):
    deployment.start("a")
    await deployment.at(15)
    job = await deployment.jobs.pause("job")
    assert job.paused is True
    assert job.next_time is None
    await deployment.at(22)
    deployment.start("b")
    # The pause must outlive a change of leader.
    deployment.stop("a")
    assert (await deployment.at(103)).attention is None
    await deployment.jobs.run_now("job")
    assert (await deployment.at(104)).history[0].manual
    await deployment.at(115)
    job = await deployment.jobs.resume("job")
    assert job.paused is False
    assert job.requested is False
    assert job.next_time == START + timedelta(seconds=120)
    job = await deployment.at(125)
    # The job ran before the pause, on request, and after the pause. The paused times were not made up for.
    assert [round(second) for second in deployment.ran] == [10, 103, 120]
    assert [run.outcome for run in job.history] == ["succeeded"] * 3


@pytest.mark.parametrize("at_least_once", first_in_gate(False, True))
@pytest.mark.full
async def test_requests_wait_for_the_current_run_and_count_once(deployment, at_least_once):
    """Two requests at second 11 give one manual run. It has the time of the request, and follows the current run."""
    deployment.start("a", lambda _: asyncio.sleep(3), at_least_once=at_least_once)
    await deployment.at(11)
    await deployment.jobs.run_now("job")
    assert (await deployment.jobs.run_now("job")).requested
    job = await deployment.at(25)
    assert [round(second) for second in deployment.ran] == [10, 11, 20]
    assert [run.manual for run in job.history] == [False, True, False]


async def test_what_cannot_be_done_is_refused(deployment):
    for action in (deployment.jobs.run_now, deployment.jobs.pause, deployment.jobs.resume, deployment.jobs.remove):
        assert await refusal(action("job")) == await refusal(action("")) == "NO_SUCH_JOB"
    deployment.start("a")
    await deployment.at(15)
    assert await refusal(deployment.jobs.remove("job")) == "JOB_IN_USE"
    deployment.stop("a")
    await deployment.at(16)
    assert await refusal(deployment.jobs.run_now("job")) == "NO_RUNNER"
    await deployment.client.put("job/mine", "kept")
    # Removing the job deletes all its keys, but no key of the user.
    await deployment.jobs.remove("job")
    assert [item.key for item in (await deployment.client.range("", prefix=True)).items] == [b"job/mine"]


async def test_without_a_process_a_job_is_overdue_and_then_has_missed_times(deployment):
    deployment.start("a")
    await deployment.at(15)
    deployment.stop("a")
    assert (await deployment.at(16)).attention == "no process is left to run it"
    assert (await deployment.at(85)).attention == "no process is left to run it; overdue since 2027-01-15 08:00:20 UTC"
    deployment.start("b")
    job = await deployment.at(89)
    # Only the latest time runs. One entry stands for the six missed times from 20 to 70.
    assert history(job) == [(10, "succeeded"), (70, "missed"), (80, "succeeded")]
    assert job.history[1].count == 6
    assert job.attention is None


@pytest.mark.parametrize("at_least_once", first_in_gate(False, True))
@pytest.mark.full
async def test_a_run_that_hangs_makes_the_job_overdue(deployment, at_least_once):
    """The run for second 10 never ends, so the run for second 20 is 60 s late at second 80."""
    deployment.start("a", endless, at_least_once=at_least_once)
    assert (await deployment.at(79)).attention is None
    assert (await deployment.at(81)).attention == "overdue since 2027-01-15 08:00:20 UTC"


async def test_a_run_that_would_start_too_late_is_missed(deployment):
    deployment.start("a", max_lateness=3)
    await deployment.at(11)
    deployment.stop("a")
    await deployment.at(25)
    deployment.start("b", max_lateness=3)
    assert "s late, and the limit is 3 s" in (await deployment.at(29)).attention
    assert history(await deployment.at(35)) == [(10, "succeeded"), (20, "missed"), (30, "succeeded")]
    assert deployment.ran == [10, 30]


@pytest.mark.parametrize(
    ("old", "stop", "new", "start", "expected"),
    [
        # Second 10 is not made up for, because the new schedule did not exist then.
        ({"every": 3600}, 15, {"every": 10}, 16, [20, 30]),
        # Second 25 comes soon after the last run, but more than half of the shorter period after it.
        ({"every": 10}, 15, {"every": 3600, "offset": 25}, 16, [10, 25]),
        # Second 20 is made up for, because it is on both schedules.
        ({"every": 10}, 15, {"every": 5}, 22, [10, 20, 25, 30]),
        # Second 20 is made up for, because the new process was already standing by.
        ({"every": 3600}, 22, {"every": 10}, 16, [20, 30]),
    ],
)
async def test_a_changed_schedule_runs_at_the_announced_times(deployment, old, stop, new, start, expected):
    """A process with the `old` schedule stops at second `stop`, and one with the `new` schedule starts at `start`."""
    deployment.start("a", **old)
    for second in sorted((start, stop)):
        await deployment.at(second)
        deployment.start("b", **new) if second == start else deployment.stop("a")
    job = await deployment.at(33)
    assert deployment.ran == expected
    assert history(job) == [(second, "succeeded") for second in expected]


@pytest.mark.parametrize("skips", [True, False])
async def test_a_job_that_moves_a_little_later_skips_that_time_and_says_so(deployment, skips):
    """The schedule moves by 8 s after the run at second 20. Second 28 is less than half a period after that run."""
    deployment.start("a", every=20)
    await deployment.at(21)
    deployment.stop("a")
    # The second process shows that the decision outlives a restart.
    for owner, second in (("b", 23), ("c", 26)):
        deployment.start(owner, every=20, offset=8, skip_after_change=skips)
        job = await deployment.at(second)
        assert job.next_time - START == timedelta(seconds=48 if skips else 28)
        assert job.attention is None
        if owner == "b":
            deployment.stop(owner)
    job = await deployment.at(50)
    assert deployment.ran == ([20, 48] if skips else [20, 28, 48])
    assert history(job) == [(20, "succeeded"), (28, "missed" if skips else "succeeded"), (48, "succeeded")]


class PrivateZone(tzinfo):
    """A time zone that has neither a name nor a fixed offset, so that the job's record cannot describe it."""

    def utcoffset(self, time):
        return time and timedelta(hours=2)

    def dst(self, time):
        return timedelta(0)


class NamedZone(PrivateZone):
    """Like the example in Python's manual, this zone returns its standard offset if it is given no time."""

    def utcoffset(self, time):
        return timedelta(hours=-4 if time and 3 < time.month < 11 else -5)

    def __repr__(self):
        return "Eastern"


class ZoneThatNeedsATime(PrivateZone):
    def utcoffset(self, time):
        return timedelta(hours=2 if 3 < time.month < 11 else 1)


FIXED_ZONES = timezone(timedelta(hours=5.5)), timezone(timedelta(hours=-3), "CET")


@pytest.mark.parametrize("zone", [*FIXED_ZONES, PrivateZone(), NamedZone(), ZoneThatNeedsATime()])
async def test_a_time_zone_without_a_name_raises_no_alarm_until_the_job_is_overdue(deployment, zone):
    deployment.start("a", every=None, cron="0 9 * * *", timezone=zone)
    job = await deployment.at(2)
    assert job.attention is None
    # The operator can compute the next time only for a zone with a fixed offset.
    assert job.next_time == (
        None if isinstance(zone, PrivateZone) else timetable(None, 0, "0 9 * * *", zone)(START).next
    )
    # A daily job that last ran four days ago is overdue in every time zone.
    await deployment.client.put(f"{PREFIX}done", (START - timedelta(days=4)).isoformat())
    assert "overdue" in (await deployment.at(3)).attention


@pytest.mark.parametrize("at_least_once", first_in_gate(True, False))
@pytest.mark.parametrize("is_deaf", [False, True])
async def test_a_run_that_exceeds_its_time_limit_blocks_no_other(deployment, is_deaf, at_least_once):
    """The first run is cancelled after 2 s. If it ignores that (`is_deaf`), its process resigns and "b" takes over."""

    async def hang_once(_):
        while len(deployment.ran) == 1:
            with contextlib.suppress(*[asyncio.CancelledError] * is_deaf):
                await asyncio.sleep(1)

    deployment.start("a", hang_once, max_runtime=2, at_least_once=at_least_once)
    await deployment.at(5)
    deployment.start("b", at_least_once=at_least_once)
    job = await deployment.at(19)
    assert job.attention == "the last run failed: it has exceeded its time limit of 2 s"
    assert job.runner == ("b" if is_deaf else "a")
    assert history(await deployment.at(23)) == [(10, "failed"), (20, "succeeded")]
    assert deployment.ran == [10, 20]


@pytest.mark.parametrize("step", ["_claim", "next_run"])
async def test_a_run_that_has_not_begun_is_given_back(deployment, monkeypatch, step):
    """The process "a" stops after it has claimed second 10, but before its work begins. "b" then runs that time.

    `step` is the method of the leader's loop after which the stop comes.
    """
    original = getattr(scheduled_task.Shift, step)

    async def stop_afterwards(*arguments):
        result = await original(*arguments)
        monkeypatch.setattr(scheduled_task.Shift, step, original)
        deployment.processes["a"].cancel()
        await asyncio.sleep(0)
        return result

    monkeypatch.setattr(scheduled_task.Shift, step, stop_afterwards)
    deployment.start("a", fail)
    await deployment.at(5)
    deployment.start("b")
    job = await deployment.at(15)
    assert deployment.ran == [10]
    assert job.history[0].runner == "b"
    assert job.attention is None
    assert history(job) == [(10, "succeeded")]


async def test_a_run_is_given_back_if_the_client_is_closed_during_its_claim(deployment, monkeypatch):
    """The process "a" closes its client while its claim on second 10 is in flight. "b" then runs that time."""
    claim = scheduled_task.Shift._claim
    closes = []

    async def claim_and_close(shift, time):
        monkeypatch.setattr(scheduled_task.Shift, "_claim", claim)
        await claim(shift, time)
        closes.append(asyncio.create_task(shift._client.close()))
        await asyncio.sleep(0.1)

    monkeypatch.setattr(scheduled_task.Shift, "_claim", claim_and_close)
    closing = deployment.start("a", fail)
    await deployment.at(5)
    deployment.start("b")
    job = await deployment.at(15)
    assert isinstance(closing.exception(), Closed)
    assert deployment.ran == [10]
    assert history(job) == [(10, "succeeded")]


async def test_a_process_that_cannot_reach_the_cluster_says_so(deployment, caplog):
    deployment.cut_off("a", 25)
    deployment.start("a")
    await deployment.at(24)
    assert [each.levelname for each in caplog.records if "cannot reach the cluster" in each.message] == [
        "WARNING",
        "ERROR",
    ]


async def test_what_cannot_be_seen_is_not_ok(deployment):
    """A job needs attention if its record has an unknown time zone, lags behind the runs, or is missing."""
    deployment.start("a", every=3600)
    assert (await deployment.at(3)).attention is None
    record = json.loads((await deployment.client.get(PREFIX + "record")).value)
    await deployment.client.put_json(
        PREFIX + "record", record | {"schedule": {"cron": "@daily", "timezone": "Mars/Base"}}
    )
    assert "cannot tell whether it is overdue" in (await deployment.at(4)).attention
    await deployment.client.put_json(PREFIX + "record", record | {"done": "2020-01-01T00:00:00+00:00"})
    assert (await deployment.at(5)).attention == "its runs since 2020-01-01 00:00:00 UTC were not recorded"
    await deployment.client.delete(PREFIX + "record")
    expected = "its schedule is not recorded, so it may be overdue; the outcome of the last run is unknown"
    assert (await deployment.at(6)).attention == expected


@pytest.mark.parametrize("at_least_once", first_in_gate(False, True))
@pytest.mark.parametrize(
    "end",
    first_in_gate(lambda deployment, owner, _: deployment.stop(owner), JobDeployment.freeze, JobDeployment.cut_off),
)
async def test_an_interrupted_run(deployment, end, at_least_once):
    """The leader is stopped, frozen or cut off during the run for second 60. Only `at_least_once` repeats the run."""
    deployment.start("a", endless, every=60, ttl=5, at_least_once=at_least_once)
    await deployment.at(61)
    end(deployment, "a", 30)
    job = await deployment.at(70)
    assert job.running is None
    assert job.attention == "no process is left to run it; the last run was interrupted"
    deployment.start("b", every=60, at_least_once=at_least_once)
    assert history(await deployment.at(125)) == [
        (60, "interrupted"),
        *[(60, "succeeded")] * at_least_once,
        (120, "succeeded"),
    ]
    assert deployment.ran == [60, *[60] * at_least_once, 120]


@pytest.mark.full
@pytest.mark.parametrize("seed", range(8))
async def test_the_history_agrees_with_what_ran_under_faults(deployment, seed):
    """Three processes are frozen and cut off, and the node loses power, often just after a scheduled time."""
    choose, node, ended = random.Random(seed), deployment.cluster.members[0], []

    async def work(run):
        await asyncio.sleep(choose.uniform(0, 4))
        ended.append((run.time - START).total_seconds())

    for owner in "abc":
        deployment.start(owner, work, ttl=4)
    while time.time() < EPOCH_S + 200:
        await asyncio.sleep(choose.uniform(0, 10) if choose.random() < 0.5 else 10.002 - time.time() % 10)
        fault = choose.choice([deployment.freeze, deployment.cut_off, None])
        if fault:
            fault(choose.choice("abc"), choose.uniform(1, 25))
        else:
            await node.crash(keeps_state=False)
            await asyncio.sleep(choose.uniform(0.1, 3))
            node.start()
    job = await deployment.at(285)
    # No time ran twice, each run is recorded once, and no recorded outcome contradicts what happened.
    assert len(set(deployment.ran)) == len(deployment.ran)
    assert {second for second, outcome in history(job) if outcome == "succeeded"} <= set(ended)
    assert not {second for second, outcome in history(job) if outcome == "missed"} & set(deployment.ran)
    assert set(deployment.ran) <= {second for second, _ in history(job)}
    assert len(dict(history(job))) == len(job.history)
    assert job.attention is None


DAMAGED = [
    b"",
    b"\xff",
    b"[]",
    b"[" * 5000,
    b'{"fence":"1","outcome":7}',
    b'{"fence":1,"outcome":"new","done":"0001-01-01T00:00:00+23:00","scheduled":"9999-12-31T23:59:59+00:00"}',
    b'{"fence":1,"outcome":"failed","duration_s":NaN,"schedule":{"every":1e13}}',
    b'{"fence":1,"outcome":"failed","error":"\\ud800","schedule":{"cron":"0 0 30 2 *","timezone":"\\u0000"}}',
]


@pytest.mark.parametrize("value", first_in_gate(*DAMAGED), ids=range(len(DAMAGED)))
async def test_damaged_records_neither_stop_nor_hide_a_job(deployment, value):
    deployment.start("a")
    await deployment.at(15)
    deployment.stop("a")
    await deployment.at(16)
    for key in ("record", "runs/000000000000", "runs/notes", "runs/7", "control/requested"):
        await deployment.client.put(PREFIX + key, value)
    assert "no process" in (await deployment.at(17)).attention
    deployment.start("b", fail)
    job = await deployment.at(25)
    # The run at second 17 is the manual run that the key `control/requested` asks for, whatever its value is.
    assert [round(second) for second in deployment.ran] == [10, 17, 20]
    assert job.schedule == "every 10 s"
    assert job.attention == "the last run failed: ValueError: no disk"


async def test_damage_is_reported(deployment):
    await deployment.client.put(PREFIX + "record", "{")
    await deployment.client.put(PREFIX + "done", "yesterday")
    job = await deployment.jobs.get("job")
    assert "record' is damaged" in job.attention
    assert "done' does not hold a time" in job.attention


async def test_members_of_later_releases_are_ignored(deployment):
    """An unknown field in the JSON of a record or a run is no damage."""
    deployment.start("a")
    await deployment.at(15)
    for key in (PREFIX + "record", PREFIX + "runs/000000000000"):
        await deployment.client.put(
            key, json.dumps(json.loads((await deployment.client.get(key)).value) | {"new": [1]})
        )
    job = await deployment.at(16)
    assert history(job) == [(10, "succeeded")]
    assert job.attention is None


@pytest.mark.parametrize("at_least_once", first_in_gate(False, True))
@pytest.mark.parametrize(
    "quota",
    first_in_gate({"max_keys": 2}, {"max_keys": 3}, {"max_keys": 6}, {"max_bytes": 110}, {"max_bytes": 700}),
    ids=str,
)
async def test_a_full_quota_neither_stops_nor_repeats_a_job(deployment, quota, at_least_once):
    await deployment.client.quotas.set("job/", **quota)
    deployment.start("a", at_least_once=at_least_once)
    await deployment.at(85)
    deployment.stop("a")
    await deployment.at(86)
    deployment.start("b", at_least_once=at_least_once)
    await deployment.at(125)
    assert deployment.ran == list(range(10, 130, 10))


@pytest.mark.parametrize("leader_only", first_in_gate(True, False))
@pytest.mark.parametrize("spare_keys", first_in_gate(0, 3))
async def test_the_history_makes_room_for_another_process(deployment, leader_only, spare_keys):
    """The quota is exactly full, but it would be enough for both processes if there were no history.

    Each of the `spare_keys` earlier processes leaves one run in the history.
    """
    for number in range(spare_keys + 1):
        first = deployment.start(f"a{number}", endless, leader_only=leader_only)
        await deployment.at(15 + 10 * number)
        if number < spare_keys:
            deployment.stop(f"a{number}")
    await deployment.client.quotas.set("job", max_keys=len((await deployment.client.range("job", prefix=True)).items))
    second = deployment.start("b", leader_only=leader_only)
    job = await deployment.at(70)
    assert not first.done()
    assert not second.done()
    assert job.standby == ("b",)


async def test_a_job_whose_history_fills_its_quota_can_be_paused_and_run(deployment):
    await deployment.client.quotas.set("job/", max_keys=6)
    deployment.start("a", fail)
    await deployment.at(31)
    job = await deployment.jobs.pause("job")
    assert job.paused is True
    assert history(job) == [(30, "failed")]
    await deployment.client.put("job/mine", "")
    await deployment.jobs.run_now("job")
    await deployment.at(45)
    # The job ran at seconds 10, 20 and 30, and once on request.
    assert len(deployment.ran) == 4


async def test_a_quota_that_is_too_small_for_the_job_itself_is_an_error(deployment):
    await deployment.client.put("job/mine", "")
    await deployment.client.quotas.set("job/", max_keys=1)
    process = deployment.start("a")
    await deployment.at(30)
    assert isinstance(process.exception(), QuotaExceeded)


async def test_a_role_for_the_jobs_prefix_is_enough(deployment):
    login = await deployment.limit_to(PREFIX)
    deployment.start("a", login=login)
    async with deployment.cluster.client(**login) as client:
        await deployment.at(15)
        await Jobs(client).run_now("job")
        await deployment.at(16)
        await Jobs(client).pause("job")
        assert len((await Jobs(client).resume("job")).history) == 2
        deployment.stop("a")
        await deployment.at(17)
        await Jobs(client).remove("job")


@pytest.mark.full
async def test_a_role_for_only_the_keys_of_earlier_releases(deployment, caplog):
    """A user who may write only the election and `done` still runs the job. Each leader logs the lack once."""
    login = await deployment.limit_to(PREFIX + "leader/")
    await deployment.client.auth.grant_permission("app", "readwrite", PREFIX + "done")
    deployment.start("a", login=login)
    await deployment.at(25)
    deployment.start("b", login=login)
    deployment.stop("a")
    await deployment.at(45)
    assert deployment.ran == [10, 20, 30, 40]
    assert caplog.text.count("its history cannot be written") == 2


async def test_a_leader_only_job_with_a_role_for_only_its_election(deployment, caplog):
    process = deployment.start(
        "a", lambda _: asyncio.sleep(1, "result"), leader_only=True, login=await deployment.limit_to("job/")
    )
    await deployment.at(10)
    assert process.result() == "result"
    assert len(deployment.ran) == 1
    assert "its history cannot be written" in caplog.text


@pytest.mark.full
async def test_a_leader_only_job(deployment):
    """A `LeaderTask` appears as a job without a schedule. Its three leaders fail, are stopped, and succeed."""
    deployment.start("a", fail, leader_only=True)
    assert (
        await deployment.at(5)
    ).attention == "no process is left to run it; the last run failed: ValueError: no disk"
    assert isinstance(deployment.processes["a"].exception(), ValueError)
    deployment.start("b", endless, leader_only=True)
    assert (await deployment.at(10)).attention == "the last run failed: ValueError: no disk"
    # The earlier failure no longer needs attention once the current run has lasted for a while.
    assert (await deployment.at(70)).attention is None
    assert await refusal(deployment.jobs.pause("job")) == "NOT_SCHEDULED"
    deployment.start("c", leader_only=True)
    deployment.stop("b")
    job = await deployment.at(75)
    assert history(job) == [(None, "failed"), (None, "interrupted"), (None, "succeeded")]
    assert job.attention is None
    # The records must lie outside the election's prefix, because etcd's clients would wait for any key there.
    assert (await deployment.client.range("job/", prefix=True)).items == ()


@pytest.mark.parametrize("leader_only", first_in_gate(True, False))
@pytest.mark.parametrize("before_loss_s", first_in_gate(0.5, 1.5, 2.5))
async def test_a_failure_that_cannot_be_recorded_is_not_silent(deployment, caplog, leader_only, before_loss_s):
    """The work fails in an outage, `before_loss_s` before its lease ends. The error is raised or logged."""

    async def fail_in_an_outage(given):
        deployment.cut_off("a", 30)
        leadership = given if leader_only else given._leadership
        await asyncio.sleep(leadership.remaining() - before_loss_s)
        raise ValueError("no disk")

    process = deployment.start("a", fail_in_an_outage, leader_only=leader_only, ttl=6)
    await deployment.at(29)
    assert "no disk" in (str(process.exception()) if process.done() else caplog.text)


@pytest.mark.parametrize(
    ("cron", "expected"),
    [
        ("@daily", ["Sat 16 00", "Sun 17 00", "Mon 18 00"]),
        (" @HOURLY ", ["Fri 15 09", "Fri 15 10", "Fri 15 11"]),
        ("@weekly", ["Sun 17 00", "Sun 24 00", "Sun 31 00"]),
        ("0 6 * * SAT-SUN", ["Sat 16 06", "Sun 17 06", "Sat 23 06"]),
        ("0 6 * * wed,6-0", ["Sat 16 06", "Sun 17 06", "Wed 20 06"]),
        ("0 9 * * fri-sun/2", ["Fri 15 09", "Sun 17 09", "Fri 22 09"]),
        ("0 6 * * SUN-MON", ["Sun 17 06", "Mon 18 06", "Sun 24 06"]),
        ("0 6 * * SUN-SUN", ["Sun 17 06", "Sun 24 06", "Sun 31 06"]),
        ("0 6 * * 7", ["Sun 17 06", "Sun 24 06", "Sun 31 06"]),
    ],
)
def test_what_a_crontab_accepts(cron, expected):
    """`expected` has the weekday, the day of January and the hour of the first three times after `START`."""
    times_around, times = timetable(None, 0, cron, None), [START]
    for _ in expected:
        times.append(times_around(times[-1]).next)
    assert [f"{each:%a %d %H}" for each in times[1:]] == expected


@pytest.mark.parametrize("cron", ["@reboot", "@", "", "0 6 * * SUN-"])
def test_what_is_no_schedule(cron):
    with pytest.raises(ConfigError, match="cron"):
        timetable(None, 0, cron, None)
