"""SDK calls and recipes that are interrupted by a `deadline` block, a cancellation or a signal.

With `interrupt=True`, a call inside the block raises TimeIsUp when the deadline passes. Setting `block._ends_at = 0`
makes it pass at once. The tests run on three real raftkv nodes, and again on real etcd. `client`, `other` and
`blocking_client` share a fresh namespace. A client sends its transactions through `commit`, which some tests wrap.
"""

from __future__ import annotations

import asyncio
import socket
import time
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv import AsyncClient, Client, DeadlineExceeded
from raftkv.client.blocking import loop_thread
from raftkv.recipes import Queue, Saga, Step, StepAttempt, TimeIsUp, blocking, deadline, retry, time_left

pytestmark = pytest.mark.integration


def test_calls_to_a_silent_server_end_at_the_deadline() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Client(f"127.0.0.1:{server.getsockname()[1]}", timeout=None) as client,
    ):
        for call in (
            client.connect,
            client.lease(5).grant,
            client.watch("k").__enter__,
            client.maintenance.hash_kv,
            lambda: client.put("k", "v"),
            lambda: list(client.scan("k")),
            lambda: list(client.maintenance.snapshot()),
            blocking.Ids(client).next,
            blocking.RateLimit(client, "r", 1, timeout=3600).allow,
            lambda: blocking.once(client, key="id")(lambda id: id)(1),
            lambda: blocking.KeyCache(client, "k").get("k"),
            lambda: blocking.Saga(client, "s", [Step(print)]).run(1),
        ):
            with pytest.raises(TimeIsUp), deadline(0.03, interrupt=True):
                call()
        # A call's own timeout still applies inside a longer deadline.
        with pytest.raises(DeadlineExceeded), deadline(3600, interrupt=True):
            client.get("k", timeout=0.01)


def test_waits_end_at_the_deadline(blocking_client: Client) -> None:
    with blocking_client.lock("l", ttl=3600), blocking_client.watch("k") as watch:
        for wait in (blocking_client.lock("l").acquire, lambda: list(watch), blocking.Queue(blocking_client, "q").get):
            with pytest.raises(TimeIsUp), deadline(0.1, interrupt=True):
                wait()
        # The watch is still usable after its interrupted wait.
        blocking_client.put("k", "v")
        assert watch.get().value == b"v"


def test_keepalives_and_cleanup_ignore_the_deadline(blocking_client: Client) -> None:
    queue, block = blocking.Queue(blocking_client, "q"), deadline(3600, interrupt=True)
    with block:
        queue.put("job")
        with blocking_client.lock("l"), queue.take(), blocking_client.lease(3) as lease:
            block._ends_at, first_expiry = 0, lease.deadline
            with pytest.raises(TimeIsUp):
                blocking_client.put("k", "late")
            # The lease is renewed after the deadline.
            while lease.deadline == first_expiry:
                lease.check()
                time.sleep(0.02)
    # The lock was released and the item was marked as done after the deadline.
    assert blocking_client.range("", prefix=True).items == ()


async def test_a_wait_that_outlives_its_block_continues(client: AsyncClient) -> None:
    """Tasks that were started in a deadline block are not interrupted by that deadline after the block has ended."""
    saga = Saga(client, "s", [Step(lambda _: asyncio.sleep(0.4), name="w")])
    async with client.watch("k") as watch:
        with pytest.MonkeyPatch.context() as patch:
            # The clock stands still in the block, so that the deadline passes after it even on a busy machine.
            now = time.monotonic()
            for module in ("raftkv.client.deadline_scope", "raftkv.recipes.resilience.deadlines"):
                patch.setattr(f"{module}.time", SimpleNamespace(monotonic=lambda: now))
            with deadline(0.3, interrupt=True):
                waiting = asyncio.ensure_future(anext(watch))
                saga_run = asyncio.create_task(saga.run(1))
                await asyncio.sleep(0)
        await asyncio.sleep(0.4)
        await client.put("k", "v")
        assert (await waiting).value == b"v"
        assert (await saga_run).status == "completed"


@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_step_that_fails_at_the_deadline_keeps_its_attempt(
    client: AsyncClient, blocking_client: Client, in_thread: bool
) -> None:
    """`time_left` raises TimeIsUp in the step. That does not use up its only attempt, so a later run completes."""
    block = deadline(3600, interrupt=True)

    def expire(_: StepAttempt) -> None:
        block._ends_at = 0
        time_left()

    steps = [Step(expire, attempts=1, external=True)]
    with pytest.raises(TimeIsUp), block:
        blocking.Saga(blocking_client, "s", steps).run(1) if in_thread else await Saga(client, "s", steps).run(1)
    assert (await Saga(client, "s", steps).run(1)).status == "completed"


async def test_a_plain_deadline_cancels_a_step_that_hangs(client: AsyncClient) -> None:
    resume = asyncio.Event()
    saga = Saga(client, "s", [Step(lambda _: resume.wait(), name="wait", attempts=1)])
    with pytest.raises(TimeIsUp), deadline(0.2, interrupt=True):
        await saga.run(1)
    resume.set()
    assert (await saga.run(1)).status == "completed"


async def test_a_cancelled_get_puts_its_item_back(client: AsyncClient, other: AsyncClient) -> None:
    queue, commit = Queue(other, "q"), client.commit
    ids = [await queue.put("first"), await queue.put("second")]

    async def cancel_after_removal(branches: Any, **options: Any) -> object:
        result = await commit(branches, **options)
        if branches._writes():
            getting.cancel()
            await asyncio.sleep(0.01)
        return result

    client.commit = cancel_after_removal
    getting = asyncio.create_task(Queue(client, "q").get())
    with pytest.raises(asyncio.CancelledError):
        await getting
    # The close waits until the item is back in its old place.
    await client.close()
    assert await queue.size() == 2
    assert [(await queue.get()).id for _ in ids] == ids


def test_an_interrupted_thread_puts_its_item_back(blocking_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C arrives after the item was removed, but before the blocking `get` has returned it."""
    queue, result = blocking.Queue(blocking_client, "q"), loop_thread._Call.result
    queue.put("job")

    def interrupt_after_result(call: Any) -> None:
        result(call)
        monkeypatch.setattr(loop_thread._Call, "result", result)
        raise KeyboardInterrupt

    monkeypatch.setattr(loop_thread._Call, "result", interrupt_after_result)
    with pytest.raises(KeyboardInterrupt):
        queue.get()
    assert queue.get(timeout=30).text == "job"


async def test_close_right_after_cancelling_a_get_keeps_the_item(client: AsyncClient, other: AsyncClient) -> None:
    queue, commit = Queue(other, "q"), client.commit
    item_removed, deliver_response = asyncio.Event(), asyncio.Event()
    await queue.put("job")

    async def delay_response(branches: Any, **options: Any) -> object:
        result = await commit(branches, **options)
        if branches._writes():
            item_removed.set()
            await deliver_response.wait()
        return result

    client.commit = delay_response
    getting = asyncio.create_task(Queue(client, "q").get())
    await item_removed.wait()
    getting.cancel()
    deliver_response.set()
    await client.close()
    with pytest.raises(asyncio.CancelledError):
        await getting
    assert await queue.size() == 1


def test_calls_of_a_thread_are_interrupted_only_on_request(blocking_client: Client) -> None:
    def put_late(key: str) -> None:
        time.sleep(0.6)
        blocking_client.put(key, "")

    retry(timeout=0.5)(put_late)("late")
    with pytest.raises(TimeIsUp):
        retry(timeout=0.5, interrupt=True)(put_late)("interrupted")
    assert blocking_client.get("late") is not None
    assert blocking_client.get("interrupted") is None
