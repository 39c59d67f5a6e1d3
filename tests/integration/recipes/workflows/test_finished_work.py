"""Work that is already done is not lost to a deadline, or to a cancellation just before the client closes.

The tests run on three real raftkv nodes, and again on real etcd. All clients of a test share a fresh namespace. Setting
`block._ends_at = 0` makes a deadline pass at once, after which ordinary calls raise TimeIsUp.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

import pytest

from raftkv import AsyncClient, Client, Put
from raftkv.recipes import Saga, Step, StepAttempt, TimeIsUp, blocking, deadline, once

pytestmark = pytest.mark.integration


def test_a_job_can_be_marked_done_after_the_deadline(blocking_client: Client) -> None:
    queue, block = blocking.Queue(blocking_client, "q"), deadline(3600, interrupt=True)
    queue.put("job")
    with block, queue.take() as job:
        block._ends_at = 0
        job.done(Put("result", "ok"))
    assert queue.size() == 0
    assert blocking_client.get("result").text == "ok"


def test_invalidations_are_sent_after_the_deadline(blocking_client: Client) -> None:
    block = deadline(3600, interrupt=True)
    with blocking.Cache(blocking_client, "c", str) as cache, block:
        block._ends_at = 0
        cache.invalidate("k")
        cache.invalidate_all()
    # Each kind of invalidation has written its key.
    assert [item.key for item in blocking_client.scan("c/")] == [b"c/.cache/changed", b"c/.cache/cleared"]


async def test_close_stores_the_answer_of_a_cancelled_call(client: AsyncClient, other: AsyncClient) -> None:
    """The caller is cancelled just after its function has returned. A later call still gets that function's answer."""

    async def first_run(id: int) -> str:
        asyncio.get_running_loop().call_soon(calling.cancel)
        return "first"

    async def second_run(id: int) -> str:
        return "second"

    calling = asyncio.create_task(once(client, key="id", name="f")(first_run)(1))
    with pytest.raises(asyncio.CancelledError):
        await calling
    await client.close()
    assert await once(other, key="id", name="f")(second_run)(1) == "first"


async def test_a_step_that_finishes_after_the_deadline_runs_once(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    # After the deadline, a saga has only 1 s to store a finished step, which a busy machine could miss.
    monkeypatch.setattr("raftkv.recipes.workflows.saga.execution.STORE_RESULT_WAIT_S", 30)
    attempts = []

    def block_the_loop(attempt: StepAttempt) -> None:
        attempts.append(attempt)
        time.sleep(0.6)

    saga = Saga(client, "s", [Step(block_the_loop)], keep=100)
    await saga.start(1)
    with contextlib.suppress(TimeIsUp), deadline(0.5, interrupt=True):
        await saga.run(1)
    assert (await saga.run(1)).status == "completed"
    assert len(attempts) == 1
