"""`JobGroup` on real nodes: who may claim a job, and what `Jobs`, the operator's view, shows.

The members of a group elect one leader, which publishes the jobs and records their runs. `claim(job, revision, state)`
stores a job's state if this member leads and the job's key still has that revision, where 0 means that the key is
absent. `Jobs` calls the job "a" of the group "g" "g/a". `client` and `other` are two asyncio clients that share a
fresh, empty namespace.
"""

import asyncio
from datetime import UTC, datetime

import pytest

from raftkv import ConditionFailed, OutcomeUnknown
from raftkv.recipes import JobGroup, JobPlan, Jobs, ScheduledTask
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration
TIME = datetime(2020, 1, 1, tzinfo=UTC)


async def leading(group):
    """Wait until this member of the group leads. Only a leader gets the states."""

    async def has_states():
        return await group.states() is not None

    await eventually(has_states)


async def job_where(client, name, condition):
    """Wait until the operator's view of a job, which is None for an unknown job, meets `condition`."""

    async def check():
        return condition(await Jobs(client).get(name))

    await eventually(check)


async def test_only_the_leader_claims_and_only_once(client, other):
    async with JobGroup(client, "g", ttl=30) as leader:
        await leading(leader)
        async with JobGroup(other, "g", ttl=30) as standby:
            assert not await standby.claim("a", 0, "standby")
            assert await leader.claim("a", 0, "first")
            assert not await leader.claim("a", 0, "second")
            assert (await leader.states())["a"].text == "first"


@pytest.mark.parametrize("has_landed", [True, False])
async def test_a_claim_in_doubt_is_settled_after_the_loss_of_leadership(client, other, has_landed):
    """The claim's put gets no answer, and the leader is deposed. `claim` still reports whether the put was executed."""
    put = client.put

    async def put_and_be_deposed(*arguments, **options):
        client.put = put
        if has_landed:
            await put(*arguments, **options)
        await other.delete("g/.group/leader/", prefix=True)
        raise OutcomeUnknown("no answer")

    async with JobGroup(client, "g", ttl=30) as group:
        await leading(group)
        client.put = put_and_be_deposed
        assert await group.claim("a", 0, "mine") == has_landed
        assert bool(await other.get(group.key("a"))) == has_landed


async def test_overlapping_runs_and_the_removal_of_a_job(client):
    jobs = Jobs(client)
    async with JobGroup(client, "g", owner="me", ttl=30) as group:
        await leading(group)
        group.publish({"a": JobPlan("now and then", TIME)})
        failed, _, _ = (group.begin("a", TIME) for _ in range(3))
        group.end(failed, "failed", OSError("disk full"))
        # Of the three runs, `job.running` has one, and the history has the other two.
        await job_where(client, "g/a", lambda job: job and [r.outcome for r in job.history] == ["running", "failed"])
        job = await jobs.get("g/a")
        assert job.runner == "me"
        assert job.schedule == "now and then"
        assert job.running.outcome == "running"
        assert job.attention == "overdue since 2020-01-01 00:00:00 UTC; the last run failed: OSError: disk full"
        await jobs.pause("g/a")
        with pytest.raises(ConditionFailed, match="still has a process"):
            await jobs.remove("g/a")
    await job_where(client, "g/a", lambda job: job.runner is None)
    assert [run.outcome for run in (await jobs.get("g/a")).history] == ["interrupted", "interrupted", "failed"]
    await jobs.remove("g/a")
    assert not (await client.range("g/", prefix=True)).items


async def test_a_new_leader_forgets_only_the_groups_own_jobs(client):
    """The second leader does not publish "x", which disappears. A `ScheduledTask` under the same prefix stays.

    The job with the empty name is shown as "%".
    """

    async def work(_):
        pass

    async with ScheduledTask(client, "g/neighbour", work, cron="@yearly"):
        await job_where(client, "g/neighbour", lambda job: job and job.schedule)
    for name in ("x", ""):
        async with JobGroup(client, "g", ttl=30) as group:
            await leading(group)
            group.publish({name: JobPlan("daily")})
            await job_where(client, f"g/{name or '%'}", bool)
            await job_where(client, "g/x", lambda job, name=name: bool(job) == (name == "x"))
    assert [job.name for job in await Jobs(client).list()] == [b"g/%", b"g/neighbour"]


async def test_concurrent_calls_claim_a_requested_run_once(client):
    async with JobGroup(client, "g", ttl=30) as group:
        await leading(group)
        group.publish({"a": JobPlan("daily")})
        await job_where(client, "g/a", bool)
        await Jobs(client).run_now("g/a")
        claims = []

        async def is_claimed():
            claims.extend(await asyncio.gather(group.claim_request("a"), group.claim_request("a")))
            return any(claims)

        await eventually(is_claimed)
        assert claims.count(True) == 1
