"""How the upkeep of the disk learns that a job has ended, and what a failure of the job does."""

import asyncio

import pytest

from raftkv.server.disk.background_job import BackgroundJob


def spawn(coroutine, name):
    return asyncio.create_task(coroutine, name=name)


async def fail(error):
    raise error


async def test_a_job_runs_from_its_start_until_its_last_run_ends():
    job = BackgroundJob("upkeep", spawn)
    events = [asyncio.Event(), asyncio.Event()]
    assert not job.is_running
    tasks = [job.start(event.wait) for event in events]
    assert [task.get_name() for task in tasks] == ["upkeep", "upkeep"]
    for event, task in zip(events, tasks, strict=True):
        assert job.is_running
        event.set()
        await task
    assert not job.is_running


async def test_a_failure_of_work_on_the_state_ends_the_process():
    fatal_errors = []
    error = OSError("the disk is gone")
    job = BackgroundJob("upkeep", spawn, exit_fatal=fatal_errors.append)
    await job.start(fail, error)
    assert fatal_errors == [error]


async def test_a_failure_of_other_work_fails_its_task():
    job = BackgroundJob("upkeep", spawn)
    with pytest.raises(KeyError):
        await job.start(fail, KeyError())
    assert not job.is_running


async def test_a_cancellation_is_no_failure():
    fatal_errors = []
    job = BackgroundJob("upkeep", spawn, exit_fatal=fatal_errors.append)
    task = job.start(asyncio.Event().wait)
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert not job.is_running
    assert fatal_errors == []
