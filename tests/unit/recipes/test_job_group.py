"""What a `JobGroup` keeps across a change of leader, with a real node in virtual time.

The processes of a group elect one leader. `resign` leaves that election, and `campaign` joins it again. The leader
publishes its jobs, stores a state for each job under `group.key(job)`, and records runs in the background with `begin`
and `end`. `virtual.start()` starts the node, and `virtual.client()` returns a client of it.

`Jobs` is the operator's view, in which the job "a" of the group "g" is called "g/a", and a slash within a job's name is
written %2F. A job's `runner` is the `owner` of the leading process, and `standby` lists the other candidates. `running`
is the current run, `history` lists the recorded runs, and `attention` says what is wrong with the job, or is None.
"""

import asyncio
from datetime import UTC, datetime

from raftkv.recipes import JobGroup, JobPlan, Jobs
from raftkv.recipes.coordination.job_group import WRITES_AT_ONCE
from tests.support.waiting import eventually

DAILY = JobPlan("daily")


async def leading(group):
    """Wait until this member of the group leads. Only a leader gets the states."""

    async def has_states():
        return await group.states() is not None

    await eventually(has_states)


async def job_where(client, name, condition):
    """Wait until the operator's view of a job, which is None for an unknown job, meets `condition`. Return the job."""

    async def check():
        return condition(await Jobs(client).get(name))

    await eventually(check)
    return await Jobs(client).get(name)


async def test_each_change_of_a_state_is_reported_once_even_across_terms(virtual):
    """`changed_states` returns what has changed since its last result, with None for a deleted state.

    A process that does not lead gets no result. When it leads again, it gets only the changes that it has missed.
    """
    await virtual.start()
    async with virtual.client() as client, JobGroup(client, "g") as group:

        async def changes():
            await leading(group)
            await asyncio.sleep(1)
            return {job: item and item.text for job, item in (await group.changed_states()).items()}

        for job in "abcd":
            await client.put(group.key(job), "1")
        assert await changes() == dict.fromkeys("abcd", "1")
        assert await changes() == {}
        await client.put(group.key("a"), "2")
        await client.delete(group.key("b"))
        assert await changes() == {"a": "2", "b": None}

        await group.resign("it is paused")
        assert await group.changed_states() is None
        await client.put(group.key("a"), "3")
        await client.delete(group.key("c"))
        await group.campaign()
        assert await changes() == {"a": "3", "c": None}


async def test_only_running_jobs_stay_reserved(virtual, caplog):
    """A leader that resigns keeps its running jobs reserved, so that its successor does not start them again.

    `reserved(job)` counts the runs that former leaders are still finishing. A reservation ends when the run ends, or
    when its process leaves the group.
    """
    await virtual.start()
    async with virtual.client() as client, JobGroup(client, "g", owner="old") as old:
        await leading(old)
        old.publish({"long/job": DAILY, "short": DAILY, "endless": DAILY})
        long, short, _ = (old.begin(job, datetime.now(UTC)) for job in ("long/job", "short", "endless"))
        old.end(short)
        async with JobGroup(client, "g", owner="new") as new:
            await old.resign("it is exiting")
            await leading(new)
            # The reservation must outlast the TTL of the group's leases, which is 10 s.
            await asyncio.sleep(25)
            assert new.reserved("long/job") == 1
            assert new.reserved("short") == 0
            job = await Jobs(client).get("g/long%2Fjob")
            assert job.runner == "new"
            assert job.standby == ()
            assert job.running.runner == "old"
            assert job.attention is None
            assert "resigns, because it is exiting" in caplog.text

            old.end(long)
            await eventually(lambda: not new.reserved("long/job"))
            assert [run.outcome for run in (await Jobs(client).get("g/long%2Fjob")).history] == ["succeeded"]
            # The old process stands by again, and its last run stays reserved until it leaves the group.
            await old.campaign()
            await job_where(client, "g/short", lambda job: job.standby == ("old",))
            assert new.reserved("endless") == 1
            await old.__aexit__()
            await eventually(lambda: not new.reserved("endless"))
            assert (await Jobs(client).get("g/endless")).history[0].outcome == "interrupted"


async def test_an_old_version_keeps_what_only_the_new_one_knows(virtual):
    """A deployment is rolled back to a version without any jobs, and then forward again.

    The old version marks the jobs as retired. They disappear only if they are removed or their state expires, so the
    job "charge" comes back with its pause and its history.
    """
    await virtual.start()
    async with virtual.client() as client:
        async with JobGroup(client, "g") as new:
            await leading(new)
            new.publish(dict.fromkeys(("charge", "gone", "expired"), DAILY))
            for job in ("charge", "gone", "expired"):
                # The claim stores the job's first state. The revision 0 requires that the job has no state yet.
                assert await new.claim(job, 0, "state")
            new.end(new.begin("charge", datetime.now(UTC)))
            await job_where(client, "g/charge", bool)
            await Jobs(client).pause("g/charge")
        async with JobGroup(client, "g") as old:
            await leading(old)
            old.publish({})
            for name in ("g/charge", "g/expired", "g/gone"):
                job = await job_where(client, name, lambda job: job.retired)
            assert job.attention == "the active scheduler does not have this job"
            await Jobs(client).remove("g/gone")
            # This deletion stands for the expiry of the job's state.
            await client.delete(old.key("expired"))
            await job_where(client, "g/expired", lambda job: job is None)
        async with JobGroup(client, "g") as new:
            await leading(new)
            new.publish({"charge": DAILY})
            job = await job_where(client, "g/charge", lambda job: not job.retired)
            assert job.paused is True
            assert len(job.history) == 1
            assert job.attention is None
        assert [job.name for job in await Jobs(client).list()] == [b"g/charge"]


async def test_the_writes_of_a_takeover_are_paced(virtual):
    """A new leader records 100 jobs and 30 runs, with at most `WRITES_AT_ONCE` transactions in flight."""
    await virtual.start()
    async with virtual.client() as client, JobGroup(client, "g") as group:
        commit, under_way, counts = client.commit, set(), []

        async def counted(*arguments, **options):
            under_way.add(call := object())
            counts.append(len(under_way))
            try:
                return await commit(*arguments, **options)
            finally:
                under_way.remove(call)

        await leading(group)
        client.commit = counted
        group.publish({str(number): DAILY for number in range(100)})
        for number in range(30):
            group.begin(str(number), datetime.now(UTC))
        await eventually(lambda: len(counts) >= 100 and not under_way)
        assert max(counts) <= WRITES_AT_ONCE
        await job_where(client, "g/99", bool)


async def test_a_late_run_is_recorded_although_the_cleanup_of_its_leadership_was_cancelled(virtual):
    """A run that ends after its leadership is recorded by a background task, which first waits for the cleanup.

    The loss of the leadership cancels the leader's task, whose cleanup then stops the writers of the job records. Here
    a second cancellation interrupts that cleanup. The cleanup must still signal its end, or the background task would
    wait for ever and the run's outcome would never be stored.
    """
    [node] = await virtual.start()
    async with virtual.client() as client, JobGroup(client, "g", ttl=5) as group:
        await leading(group)
        # This is the task in which the group does the leader's work.
        [leader] = [each for each in asyncio.all_tasks() if "call_in_own_task" in each.get_coro().__qualname__]
        group.publish({"report": DAILY})
        run = group.begin("report", datetime.now(UTC))
        await job_where(client, "g/report", lambda job: job and job.running)
        # The node freezes for longer than the TTL, so the leadership is lost.
        node.loop.stall(10)
        # This record cannot be written, so the cleanup has a writer to wait for.
        group.publish({"report": DAILY, "other": DAILY})
        # `_term` is the state of the current leadership. The cleanup sets it to None first, then waits for the writers,
        # and finally sets the event `over`.
        term = group._term
        await term.leadership.lost.wait()
        while group._term is not None:  # noqa: ASYNC110 - the cleanup begins within a few iterations
            await asyncio.sleep(0)
        # The cleanup has begun but not ended, so the cancellation interrupts it.
        assert not term.over.is_set()
        leader.cancel()
        group.end(run)
        # The node thaws during this time.
        await asyncio.sleep(30)
        assert [run.outcome for run in (await Jobs(client).get("g/report")).history] == ["succeeded"]
