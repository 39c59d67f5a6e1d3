"""What `Jobs` says about a job, and what it makes the job do, with a real node in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from datetime import UTC, datetime, timedelta, timezone, tzinfo

import pytest

from raftkv.client import ConditionFailed, ConfigError, QuotaExceeded
from raftkv.recipes import JobFailed, Jobs, LeaderTask, ScheduledTask
from raftkv.recipes.coordination import job_recorder, jobs, scheduled_task
from raftkv.recipes.coordination.job_records import ERROR_BYTES_MAX, RUNS_MAX
from raftkv.recipes.coordination.timetables import timetable
from tests.support.virtual.cluster import EPOCH_S
from tests.support.virtual.loop import Loop
from tests.support.waiting import eventually

START = datetime.fromtimestamp(EPOCH_S, UTC)  # on the hour
PREFIX = "job/.schedule/"


class VirtualDatetime(datetime):
    @classmethod
    def now(cls, tz=None):
        return datetime.fromtimestamp(time.time(), tz)


class World:
    """A cluster, an operator, and processes that run the job "job" every 10 s. Times are seconds since `START`."""

    def __init__(self, cluster):
        self.cluster = cluster
        cluster.run(cluster.start(bcrypt_cost=4, tick_ms=250, heartbeat_ms=250, election_ms=1250))  # fewer ticks
        self.client = cluster.client()
        self.jobs = Jobs(self.client)
        self.ran = []
        self.processes = {}

    def start(self, owner, work=None, *, login=None, leader_only=False, **options):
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
def world(virtual, monkeypatch):
    for module in (scheduled_task, job_recorder, jobs):
        monkeypatch.setattr(module, "datetime", VirtualDatetime)
    world = World(virtual)
    yield world
    virtual.run(world.close())


def first_in_gate(first, *others):
    return [first, *(pytest.param(other, marks=pytest.mark.full) for other in others)]


def history(job):
    """Oldest first."""
    return [(run.scheduled and (run.scheduled - START).total_seconds(), run.outcome) for run in reversed(job.history)]


async def endless(_):
    await asyncio.Event().wait()


async def fail(_):
    raise ValueError("no disk")


async def refusal(call):
    with pytest.raises(ConditionFailed) as caught:
        await call
    return caught.value.code


async def test_a_healthy_job(world):
    world.start("a", lambda _: asyncio.sleep(2))
    await world.at(5)
    world.start("b")
    job = await world.at(21)
    assert (job.schedule, job.runner, job.standby, job.attention) == ("every 10 s", "a", ("b",), None)
    assert (job.running.scheduled, job.next_time) == (START + timedelta(seconds=20), START + timedelta(seconds=30))
    assert history(job) == [(10, "succeeded")]
    assert (job.history[0].runner, job.history[0].duration_s) == ("a", pytest.approx(2, abs=0.2))
    assert [each.name for each in await world.jobs.list("jo")] == [b"job"]
    assert await world.jobs.list("x") == ()


async def test_a_failure_needs_attention_until_a_run_succeeds(world):
    errors = [None, JobFailed("start " + "\udcff\x1b€" * 5000 + " end"), ValueError("no disk")]

    async def work(_):
        if error := errors.pop():
            raise error

    world.start("a", work)
    assert (await world.at(15)).attention == "the last run failed: ValueError: no disk"
    text = (await world.at(25)).history[0].error
    assert text.startswith("start ")
    assert text.endswith(" end")
    assert len(text.encode()) <= ERROR_BYTES_MAX
    assert (await world.at(35)).attention is None


@pytest.mark.parametrize(("is_handled", "outcome"), [(True, "succeeded"), (False, "failed")])
async def test_a_failure_in_a_task_group_is_not_taken_for_a_stop(world, is_handled, outcome):
    async def work(run):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail(run))
        except* ValueError:
            if not is_handled:
                raise

    world.start("a", work)
    assert history(await world.at(25)) == [(10, outcome), (20, outcome)]
    async with LeaderTask(world.client, "other", work) as task:
        await world.at(32)
    job = await world.jobs.get("other")
    assert (task.times_led, job.history[0].outcome) == (1 if is_handled else 2, outcome)


@pytest.mark.full
async def test_the_history_is_bounded_across_leaders(world):
    world.start("a", every=1)
    await world.at(35.5)
    world.start("b", every=1)
    world.stop("a")
    job = await world.at(70.5)
    assert history(job) == [(second, "succeeded") for second in range(71 - RUNS_MAX, 71)]
    assert len((await world.client.range(PREFIX + "runs/", prefix=True)).items) == RUNS_MAX


async def test_pause_run_now_and_resume(world):
    world.start("a")
    await world.at(15)
    job = await world.jobs.pause("job")
    assert (job.paused, job.next_time) == (True, None)
    await world.at(22)
    world.start("b")
    world.stop("a")  # the pause outlives a leader
    assert (await world.at(103)).attention is None
    await world.jobs.run_now("job")
    assert (await world.at(104)).history[0].manual
    await world.at(115)
    job = await world.jobs.resume("job")
    assert (job.paused, job.requested, job.next_time) == (False, False, START + timedelta(seconds=120))
    job = await world.at(125)
    assert [round(second) for second in world.ran] == [10, 103, 120]
    assert [run.outcome for run in job.history] == ["succeeded"] * 3


@pytest.mark.parametrize("at_least_once", first_in_gate(False, True))
@pytest.mark.full
async def test_requests_wait_for_the_current_run_and_count_once(world, at_least_once):
    world.start("a", lambda _: asyncio.sleep(3), at_least_once=at_least_once)
    await world.at(11)
    await world.jobs.run_now("job")
    assert (await world.jobs.run_now("job")).requested
    job = await world.at(25)
    assert [round(second) for second in world.ran] == [10, 11, 20]
    assert [run.manual for run in job.history] == [False, True, False]


async def test_what_cannot_be_done_is_refused(world):
    for action in (world.jobs.run_now, world.jobs.pause, world.jobs.resume, world.jobs.remove):
        assert await refusal(action("job")) == await refusal(action("")) == "NO_SUCH_JOB"
    world.start("a")
    await world.at(15)
    assert await refusal(world.jobs.remove("job")) == "JOB_IN_USE"
    world.stop("a")
    await world.at(16)
    assert await refusal(world.jobs.run_now("job")) == "NO_RUNNER"
    await world.client.put("job/mine", "kept")
    await world.jobs.remove("job")
    assert [item.key for item in (await world.client.range("", prefix=True)).items] == [b"job/mine"]


async def test_without_a_process_a_job_is_overdue_and_then_has_missed_times(world):
    world.start("a")
    await world.at(15)
    world.stop("a")
    assert (await world.at(16)).attention == "no process is left to run it"
    assert (await world.at(85)).attention == "no process is left to run it; overdue since 2027-01-15 08:00:20 UTC"
    world.start("b")
    job = await world.at(89)
    assert history(job) == [(10, "succeeded"), (70, "missed"), (80, "succeeded")]
    assert (job.history[1].count, job.attention) == (6, None)


@pytest.mark.parametrize("at_least_once", first_in_gate(False, True))
@pytest.mark.full
async def test_a_run_that_hangs_makes_the_job_overdue(world, at_least_once):
    world.start("a", endless, at_least_once=at_least_once)
    assert (await world.at(79)).attention is None
    assert (await world.at(81)).attention == "overdue since 2027-01-15 08:00:20 UTC"


async def test_a_run_that_would_start_too_late_is_missed(world):
    world.start("a", max_lateness=3)
    await world.at(11)
    world.stop("a")
    await world.at(25)
    world.start("b", max_lateness=3)
    assert "s late, and the limit is 3 s" in (await world.at(29)).attention
    assert history(await world.at(35)) == [(10, "succeeded"), (20, "missed"), (30, "succeeded")]
    assert world.ran == [10, 30]


@pytest.mark.parametrize(
    ("old", "stop", "new", "start", "expected"),
    [
        ({"every": 3600}, 15, {"every": 10}, 16, [20, 30]),  # 10 was never on its schedule
        ({"every": 10}, 15, {"every": 3600, "offset": 25}, 16, [10, 25]),  # soon after the last run, but announced
        ({"every": 10}, 15, {"every": 5}, 22, [10, 20, 25, 30]),  # 20 is on both
        ({"every": 3600}, 22, {"every": 10}, 16, [20, 30]),  # 20 was announced, and fell into the handover
    ],
)
async def test_a_changed_schedule_runs_at_the_announced_times(world, old, stop, new, start, expected):
    world.start("a", **old)
    for second in sorted((start, stop)):
        await world.at(second)
        world.start("b", **new) if second == start else world.stop("a")
    job = await world.at(33)
    assert (world.ran, history(job)) == (expected, [(second, "succeeded") for second in expected])


@pytest.mark.parametrize("skips", [True, False])
async def test_a_job_that_moves_a_little_later_skips_that_time_and_says_so(world, skips):
    world.start("a", every=20)
    await world.at(21)
    world.stop("a")
    for owner, second in (("b", 23), ("c", 26)):  # the decision outlives a restart
        world.start(owner, every=20, offset=8, skip_after_change=skips)
        job = await world.at(second)
        assert (job.next_time - START, job.attention) == (timedelta(seconds=48 if skips else 28), None)
        if owner == "b":
            world.stop(owner)
    job = await world.at(50)
    assert world.ran == ([20, 48] if skips else [20, 28, 48])
    assert history(job) == [(20, "succeeded"), (28, "missed" if skips else "succeeded"), (48, "succeeded")]


class PrivateZone(tzinfo):
    def utcoffset(self, time):
        return time and timedelta(hours=2)

    def dst(self, time):
        return timedelta(0)


class NamedZone(PrivateZone):
    """Like the example in Python's manual, it answers None with its standard offset."""

    def utcoffset(self, time):
        return timedelta(hours=-4 if time and 3 < time.month < 11 else -5)

    def __repr__(self):
        return "Eastern"


class ZoneThatNeedsATime(PrivateZone):
    def utcoffset(self, time):
        return timedelta(hours=2 if 3 < time.month < 11 else 1)


FIXED_ZONES = timezone(timedelta(hours=5.5)), timezone(timedelta(hours=-3), "CET")


@pytest.mark.parametrize("zone", [*FIXED_ZONES, PrivateZone(), NamedZone(), ZoneThatNeedsATime()])
async def test_a_time_zone_without_a_name_raises_no_alarm_until_the_job_is_overdue(world, zone):
    world.start("a", every=None, cron="0 9 * * *", timezone=zone)
    job = await world.at(2)
    assert job.attention is None
    assert job.next_time == (
        None if isinstance(zone, PrivateZone) else timetable(None, 0, "0 9 * * *", zone)(START).next
    )
    await world.client.put(f"{PREFIX}done", (START - timedelta(days=4)).isoformat())
    assert "overdue" in (await world.at(3)).attention


@pytest.mark.parametrize("at_least_once", first_in_gate(True, False))
@pytest.mark.parametrize("is_deaf", [False, True])
async def test_a_run_that_exceeds_its_time_limit_blocks_no_other(world, is_deaf, at_least_once):
    async def hang_once(_):
        while len(world.ran) == 1:
            with contextlib.suppress(*[asyncio.CancelledError] * is_deaf):
                await asyncio.sleep(1)

    world.start("a", hang_once, max_runtime=2, at_least_once=at_least_once)
    await world.at(5)
    world.start("b", at_least_once=at_least_once)
    job = await world.at(19)
    assert job.attention == "the last run failed: it has exceeded its time limit of 2 s"
    assert job.runner == ("b" if is_deaf else "a")
    assert history(await world.at(23)) == [(10, "failed"), (20, "succeeded")]
    assert world.ran == [10, 20]


@pytest.mark.parametrize("step", ["_claim", "next_run"])
async def test_a_run_that_has_not_begun_is_given_back(world, monkeypatch, step):
    original = getattr(scheduled_task.Shift, step)

    async def stop_afterwards(*arguments):
        result = await original(*arguments)
        monkeypatch.setattr(scheduled_task.Shift, step, original)
        world.processes["a"].cancel()
        await asyncio.sleep(0)
        return result

    monkeypatch.setattr(scheduled_task.Shift, step, stop_afterwards)
    world.start("a", fail)
    await world.at(5)
    world.start("b")
    job = await world.at(15)
    assert (world.ran, job.history[0].runner, job.attention) == ([10], "b", None)
    assert history(job) == [(10, "succeeded")]


async def test_a_process_that_cannot_reach_the_cluster_says_so(world, caplog):
    world.cut_off("a", 25)
    world.start("a")
    await world.at(24)
    assert [each.levelname for each in caplog.records if "cannot reach the cluster" in each.message] == [
        "WARNING",
        "ERROR",
    ]


async def test_what_cannot_be_seen_is_not_ok(world):
    world.start("a", every=3600)
    assert (await world.at(3)).attention is None
    record = json.loads((await world.client.get(PREFIX + "record")).value)
    await world.client.put_json(PREFIX + "record", record | {"schedule": {"cron": "@daily", "timezone": "Mars/Base"}})
    assert "cannot tell whether it is overdue" in (await world.at(4)).attention
    await world.client.put_json(PREFIX + "record", record | {"done": "2020-01-01T00:00:00+00:00"})
    assert (await world.at(5)).attention == "its runs since 2020-01-01 00:00:00 UTC were not recorded"
    await world.client.delete(PREFIX + "record")
    expected = "its schedule is not recorded, so it may be overdue; the outcome of the last run is unknown"
    assert (await world.at(6)).attention == expected


@pytest.mark.parametrize("at_least_once", first_in_gate(False, True))
@pytest.mark.parametrize("end", first_in_gate(lambda world, owner, _: world.stop(owner), World.freeze, World.cut_off))
async def test_an_interrupted_run(world, end, at_least_once):
    world.start("a", endless, every=60, ttl=5, at_least_once=at_least_once)
    await world.at(61)
    end(world, "a", 30)
    job = await world.at(70)
    assert (job.running, job.attention) == (None, "no process is left to run it; the last run was interrupted")
    world.start("b", every=60, at_least_once=at_least_once)
    assert history(await world.at(125)) == [
        (60, "interrupted"),
        *[(60, "succeeded")] * at_least_once,
        (120, "succeeded"),
    ]
    assert world.ran == [60, *[60] * at_least_once, 120]


@pytest.mark.full
@pytest.mark.parametrize("seed", range(8))
async def test_the_history_agrees_with_what_ran_under_faults(world, seed):
    choose, node, ended = random.Random(seed), world.cluster.members[0], []

    async def work(run):
        await asyncio.sleep(choose.uniform(0, 4))
        ended.append((run.time - START).total_seconds())

    for owner in "abc":
        world.start(owner, work, ttl=4)
    while time.time() < EPOCH_S + 200:
        await asyncio.sleep(choose.uniform(0, 10) if choose.random() < 0.5 else 10.002 - time.time() % 10)
        fault = choose.choice([world.freeze, world.cut_off, None])
        if fault:
            fault(choose.choice("abc"), choose.uniform(1, 25))
        else:
            await node.crash(keeps_state=False)
            await asyncio.sleep(choose.uniform(0.1, 3))
            node.start()
    job = await world.at(285)
    assert len(set(world.ran)) == len(world.ran)
    assert {second for second, outcome in history(job) if outcome == "succeeded"} <= set(ended)
    assert not {second for second, outcome in history(job) if outcome == "missed"} & set(world.ran)
    assert set(world.ran) <= {second for second, _ in history(job)}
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
async def test_damaged_records_neither_stop_nor_hide_a_job(world, value):
    world.start("a")
    await world.at(15)
    world.stop("a")
    await world.at(16)
    for key in ("record", "runs/000000000000", "runs/notes", "runs/7", "control/requested"):
        await world.client.put(PREFIX + key, value)
    assert "no process" in (await world.at(17)).attention
    world.start("b", fail)
    job = await world.at(25)
    assert [round(second) for second in world.ran] == [10, 17, 20]
    assert (job.schedule, job.attention) == ("every 10 s", "the last run failed: ValueError: no disk")


async def test_damage_is_reported(world):
    await world.client.put(PREFIX + "record", "{")
    await world.client.put(PREFIX + "done", "yesterday")
    job = await world.jobs.get("job")
    assert "record' is damaged" in job.attention
    assert "done' does not hold a time" in job.attention


async def test_members_of_later_releases_are_ignored(world):
    world.start("a")
    await world.at(15)
    for key in (PREFIX + "record", PREFIX + "runs/000000000000"):
        await world.client.put(key, json.dumps(json.loads((await world.client.get(key)).value) | {"new": [1]}))
    job = await world.at(16)
    assert (history(job), job.attention) == ([(10, "succeeded")], None)


@pytest.mark.parametrize("at_least_once", first_in_gate(False, True))
@pytest.mark.parametrize(
    "quota",
    first_in_gate({"max_keys": 2}, {"max_keys": 3}, {"max_keys": 6}, {"max_bytes": 110}, {"max_bytes": 700}),
    ids=str,
)
async def test_a_full_quota_neither_stops_nor_repeats_a_job(world, quota, at_least_once):
    await world.client.quotas.set("job/", **quota)
    world.start("a", at_least_once=at_least_once)
    await world.at(85)
    world.stop("a")
    await world.at(86)
    world.start("b", at_least_once=at_least_once)
    await world.at(125)
    assert world.ran == list(range(10, 130, 10))


@pytest.mark.parametrize("leader_only", first_in_gate(True, False))
@pytest.mark.parametrize("spare_keys", first_in_gate(0, 3))
async def test_the_history_makes_room_for_another_process(world, leader_only, spare_keys):
    """The quota would be enough for both processes if there were no history."""
    for number in range(spare_keys + 1):
        first = world.start(f"a{number}", endless, leader_only=leader_only)
        await world.at(15 + 10 * number)
        if number < spare_keys:
            world.stop(f"a{number}")
    await world.client.quotas.set("job", max_keys=len((await world.client.range("job", prefix=True)).items))
    second = world.start("b", leader_only=leader_only)
    job = await world.at(70)
    assert not first.done()
    assert not second.done()
    assert job.standby == ("b",)


async def test_a_job_whose_history_fills_its_quota_can_be_paused_and_run(world):
    await world.client.quotas.set("job/", max_keys=6)
    world.start("a", fail)
    await world.at(31)
    job = await world.jobs.pause("job")
    assert (job.paused, history(job)) == (True, [(30, "failed")])
    await world.client.put("job/mine", "")
    await world.jobs.run_now("job")
    await world.at(45)
    assert len(world.ran) == 4


async def test_a_quota_that_is_too_small_for_the_job_itself_is_an_error(world):
    await world.client.put("job/mine", "")
    await world.client.quotas.set("job/", max_keys=1)
    process = world.start("a")
    await world.at(30)
    assert isinstance(process.exception(), QuotaExceeded)


async def test_a_role_for_the_jobs_prefix_is_enough(world):
    login = await world.limit_to(PREFIX)
    world.start("a", login=login)
    async with world.cluster.client(**login) as client:
        await world.at(15)
        await Jobs(client).run_now("job")
        await world.at(16)
        await Jobs(client).pause("job")
        assert len((await Jobs(client).resume("job")).history) == 2
        world.stop("a")
        await world.at(17)
        await Jobs(client).remove("job")


@pytest.mark.full
async def test_a_role_for_only_the_keys_of_earlier_releases(world, caplog):
    login = await world.limit_to(PREFIX + "leader/")
    await world.client.auth.grant_permission("app", "readwrite", PREFIX + "done")
    world.start("a", login=login)
    await world.at(25)
    world.start("b", login=login)
    world.stop("a")
    await world.at(45)
    assert world.ran == [10, 20, 30, 40]
    assert caplog.text.count("its history cannot be written") == 2


async def test_a_leader_only_job_with_a_role_for_only_its_election(world, caplog):
    process = world.start(
        "a", lambda _: asyncio.sleep(1, "result"), leader_only=True, login=await world.limit_to("job/")
    )
    await world.at(10)
    assert (process.result(), len(world.ran)) == ("result", 1)
    assert "its history cannot be written" in caplog.text


@pytest.mark.full
async def test_a_leader_only_job(world):
    world.start("a", fail, leader_only=True)
    assert (await world.at(5)).attention == "no process is left to run it; the last run failed: ValueError: no disk"
    assert isinstance(world.processes["a"].exception(), ValueError)
    world.start("b", endless, leader_only=True)
    assert (await world.at(10)).attention == "the last run failed: ValueError: no disk"
    assert (await world.at(70)).attention is None
    assert await refusal(world.jobs.pause("job")) == "NOT_SCHEDULED"
    world.start("c", leader_only=True)
    world.stop("b")
    job = await world.at(75)
    assert (history(job), job.attention) == ([(None, "failed"), (None, "interrupted"), (None, "succeeded")], None)
    assert (await world.client.range("job/", prefix=True)).items == ()  # etcd's clients would wait for any key here


@pytest.mark.parametrize("leader_only", first_in_gate(True, False))
@pytest.mark.parametrize("before_loss_s", first_in_gate(0.5, 1.5, 2.5))
async def test_a_failure_that_cannot_be_recorded_is_not_silent(world, caplog, leader_only, before_loss_s):
    async def fail_in_an_outage(given):
        world.cut_off("a", 30)
        leadership = given if leader_only else given._leadership
        await asyncio.sleep(leadership.remaining() - before_loss_s)
        raise ValueError("no disk")

    process = world.start("a", fail_in_an_outage, leader_only=leader_only, ttl=6)
    await world.at(29)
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
    times_around, times = timetable(None, 0, cron, None), [START]
    for _ in expected:
        times.append(times_around(times[-1]).next)
    assert [f"{each:%a %d %H}" for each in times[1:]] == expected


@pytest.mark.parametrize("cron", ["@reboot", "@", "", "0 6 * * SUN-"])
def test_what_is_no_schedule(cron):
    with pytest.raises(ConfigError, match="cron"):
        timetable(None, 0, cron, None)
