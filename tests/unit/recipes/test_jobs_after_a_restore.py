"""An at-most-once job starts no time that had come before a restore, because the backup may lack its run.

One real node runs in virtual time, which starts on the hour. `back_up` copies its state, and `restore` restarts it from
that copy after `down_s` seconds. The job runs every 100 s, and all times are given in seconds since the start.
"""

import asyncio
import contextlib
import time
from datetime import UTC, datetime, timedelta

import pytest

from raftkv.recipes import JobGroup, JobPlan, Jobs, ScheduledTask
from raftkv.recipes.coordination import job_group, jobs
from raftkv.recipes.coordination.restores import REASON, restore_time
from tests.support.virtual.cluster import EPOCH_S
from tests.support.virtual.restoring import back_up, restore

pytestmark = pytest.mark.usefixtures("virtual_time_of_day")


@pytest.fixture
def virtual_requests(virtual, monkeypatch):
    """Make `Jobs.run_now` and `JobGroup` read the virtual clock."""

    class VirtualDatetime(datetime):
        @staticmethod
        def now(zone):
            return datetime.fromtimestamp(virtual.wall_clock(), zone)

    monkeypatch.setattr(jobs, "datetime", VirtualDatetime)
    monkeypatch.setattr(job_group, "datetime", VirtualDatetime)


@contextlib.asynccontextmanager
async def worker(client, runs, **options):
    """Run the job during the block, and append the time of each run to `runs`."""

    async def work(run):
        runs.append(int(run.time.timestamp() - EPOCH_S))

    async with ScheduledTask(client, "job", work, every=100, **options):
        yield


async def sleep_until(seconds):
    await asyncio.sleep(EPOCH_S + seconds - time.time())


async def missed(client):
    """Return the last time, the count and the reason of each `missed` record, the oldest first."""
    history = reversed((await Jobs(client).get("job")).history)
    return [
        (int(run.scheduled.timestamp() - EPOCH_S), run.count, run.error) for run in history if run.outcome == "missed"
    ]


@pytest.mark.parametrize(
    ("at_least_once", "expected_runs", "expected_missed"),
    [
        (False, [100, 200, 300], [(200, 2, REASON)]),
        (True, [100, 200, 200, 300], [(100, 1, "no process was free to run it")]),
    ],
)
async def test_only_an_at_least_once_job_repeats_a_run(virtual, at_least_once, expected_runs, expected_missed):
    """The worker lives throughout, but loses its leadership while the cluster is down."""
    await virtual.start()
    runs = []
    async with virtual.client() as client, worker(client, runs, at_least_once=at_least_once):
        await sleep_until(50)
        backup = back_up(virtual)
        await sleep_until(210)
        await restore(virtual, backup, down_s=20)
        await sleep_until(310)
        assert runs == expected_runs
        assert await missed(client) == expected_missed


async def test_each_restore_skips_its_own_times_and_a_later_time_runs_however_late(virtual):
    """The backup is taken from a restored cluster, and is restored twice. No worker runs from 150 s to 390 s."""
    await virtual.start()
    await restore(virtual, back_up(virtual))
    runs = []
    async with virtual.client() as client:
        async with worker(client, runs):
            await sleep_until(50)
            backup = back_up(virtual)
            await sleep_until(150)
        await restore(virtual, backup)
        await sleep_until(390)
        async with worker(client, runs):
            await sleep_until(410)
        assert runs == [100, 300, 400]
        assert await missed(client) == [(100, 1, REASON), (200, 1, "no process was free to run it")]

        await restore(virtual, backup)
        async with worker(client, runs):
            await sleep_until(510)
        assert runs == [100, 300, 400, 500]
        assert await missed(client) == [(400, 4, REASON)]


async def test_an_outage_of_a_cluster_that_was_once_restored_still_runs_the_latest_time(virtual):
    [member] = await virtual.start()
    await restore(virtual, back_up(virtual))
    runs = []
    async with virtual.client() as client, worker(client, runs):
        await sleep_until(50)
        await member.crash()
        await sleep_until(220)
        member.start()
        await sleep_until(290)
        assert runs == [200]


async def test_a_leadership_that_outlasts_the_restore_knows_which_times_have_run(virtual):
    """The cluster is down from 199 s to 201 s, within the TTL, so nobody else can have run the job for 200 s."""
    await virtual.start()
    runs = []
    async with virtual.client() as client, worker(client, runs, ttl=30):
        await sleep_until(50)
        backup = back_up(virtual)
        await sleep_until(199)
        await restore(virtual, backup, down_s=2)
        await sleep_until(310)
        assert runs == [100, 200, 300]


async def test_a_revision_far_ahead_of_the_clock_skips_no_later_time(virtual):
    """`--bump-revision` carries the revision into the year 2096. Each later time is run by a new, late leader."""
    await virtual.start()
    runs = []
    async with virtual.client() as client:
        async with worker(client, runs):
            await sleep_until(50)
            backup = back_up(virtual)
            await sleep_until(110)
        await restore(virtual, backup, bump=4 * 10**15)
        for start in (120, 220, 320):
            await sleep_until(start)
            async with worker(client, runs):
                await asyncio.sleep(20)
        assert runs == [100, 200, 300]


async def test_a_role_that_covers_only_the_election_and_the_key_done_is_enough(virtual):
    await virtual.start()
    async with virtual.client() as admin:
        await admin.auth.add_role("job")
        await admin.auth.grant_permission("job", "readwrite", "job/.schedule/leader", prefix=True)
        await admin.auth.grant_permission("job", "readwrite", "job/.schedule/done")
        await admin.auth.add_role("root")
        for name in ("job", "root"):
            await admin.auth.add_user(name, "secret")
            await admin.auth.grant_role(name, name)
        await admin.auth.enable()
    runs = []
    async with virtual.client(user="job", password="secret") as client, worker(client, runs):
        await sleep_until(50)
        backup = back_up(virtual)
        await sleep_until(110)
        await restore(virtual, backup, down_s=20)
        await sleep_until(210)
        assert runs == [100, 200]


@pytest.mark.usefixtures("virtual_requests")
@pytest.mark.parametrize(("at_least_once", "expected_runs"), [(False, [10, 70]), (True, [10, 10, 70])])
async def test_only_an_at_least_once_job_serves_a_request_from_the_backup(virtual, at_least_once, expected_runs):
    await virtual.start()
    runs = []
    async with virtual.client() as client:
        # This candidate stands for a leader that is busy, so that the request waits.
        async with client.election("job/.schedule/leader").campaign("busy"):
            await client.put("job/.schedule/done", datetime.fromtimestamp(EPOCH_S, UTC).isoformat())
            await sleep_until(10.5)
            await Jobs(client).run_now("job")
            backup = back_up(virtual)
        async with worker(client, runs, at_least_once=at_least_once):
            await sleep_until(20)
            await restore(virtual, backup, down_s=20)
            await sleep_until(70.5)
            await Jobs(client).run_now("job")
            await sleep_until(80)
        assert runs == expected_runs
        assert await missed(client) == ([] if at_least_once else [(10, 1, REASON)])


@pytest.mark.usefixtures("virtual_requests")
async def test_a_group_does_not_serve_a_request_from_the_backup(virtual):
    await virtual.start()
    async with virtual.client() as client, JobGroup(client, "g") as group:
        await sleep_until(10)
        await group.request("job")
        backup = back_up(virtual)
        await restore(virtual, backup, down_s=20)
        await sleep_until(60)
        group.publish({"job": JobPlan("daily")})
        assert group.requested() == ("job",)
        assert not await group.claim_request("job")
        await sleep_until(70)
        [run] = (await Jobs(client).get("g/job")).history
        assert (run.outcome, run.error, run.manual) == ("missed", REASON, True)

        await group.request("job")
        await sleep_until(80)
        assert await group.claim_request("job")


@pytest.mark.usefixtures("virtual_requests")
@pytest.mark.parametrize("down_s", [1, 20], ids=["keeps its leadership", "is elected again"])
async def test_the_living_leader_of_a_group_learns_that_a_state_was_set_back(virtual, down_s):
    await virtual.start()
    async with virtual.client() as client, JobGroup(client, "g") as group:
        await client.put(group.key("job"), "due")
        await sleep_until(10)
        backup = back_up(virtual)
        due = (await group.states())["job"]
        assert group.restore_time(due.mod_revision) is None
        assert await group.claim("job", due.mod_revision, "done")
        await sleep_until(20)

        await restore(virtual, backup, down_s=down_s)
        await sleep_until(100)
        assert (await group.states())["job"] == due
        assert group.restore_time(due.mod_revision).timestamp() - EPOCH_S == pytest.approx(20 + down_s, abs=3)
        assert await group.claim("job", due.mod_revision, "missed")
        assert group.restore_time((await group.states())["job"].mod_revision) is None


NOW = datetime.fromtimestamp(EPOCH_S, UTC)
NOW_US = EPOCH_S * 10**6
HOUR_US = 3600 * 10**6


@pytest.mark.parametrize(
    ("mod_revision", "revision", "expected"),
    [
        pytest.param(5, 5 * 10**9, None, id="many writes and no restore"),
        pytest.param(5, NOW_US - HOUR_US, NOW - timedelta(hours=1), id="a restore an hour ago"),
        pytest.param(NOW_US - HOUR_US, NOW_US - HOUR_US + 1000, None, id="written since the restore"),
        pytest.param(NOW_US - 9 * 10**6, NOW_US + 10**6, NOW, id="the node's clock is a second ahead"),
        pytest.param(NOW_US + HOUR_US, NOW_US + HOUR_US + 10**7, None, id="many writes, ahead of the clock"),
        pytest.param(NOW_US + HOUR_US, NOW_US + HOUR_US + 10**8, NOW, id="file copies, ahead of the clock"),
    ],
)
def test_the_time_of_a_restore_follows_from_the_revisions(mod_revision, revision, expected):
    assert restore_time(mod_revision, revision, NOW) == expected
