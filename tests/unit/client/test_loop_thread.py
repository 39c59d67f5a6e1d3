"""Blocking calls return or raise, whatever the host does to their tasks and their thread.

All blocking clients share one thread with an event loop. `LoopThread().run` runs a coroutine there as a task, and waits
for its result.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import CancelledError, ThreadPoolExecutor

import pytest

from raftkv import Client, Closed
from raftkv.client.blocking import loop_thread
from raftkv.client.blocking.loop_thread import LoopThread
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def own_thread(monkeypatch):
    """Give each test a shared thread of its own, which it may break. The other tests of this process keep theirs."""
    monkeypatch.setattr(loop_thread, "_shared_thread", None)
    first = LoopThread()._bind()
    yield first
    for shared in {first, loop_thread._shared_thread}:
        shared.shut_down()
        shared.thread.join()
        shared.loop.close()


async def answer():
    return 42


def test_a_tracer_may_wrap_each_task(own_thread, threaded_etcd):
    """Tracing agents install a task factory that wraps each coroutine. The server is a fake etcd."""

    async def traced(coroutine):
        return await coroutine

    own_thread.loop.set_task_factory(lambda loop, work, **options: asyncio.Task(traced(work), loop=loop, **options))
    with Client(threaded_etcd.endpoint) as client:
        client.put("k", "1")
        client.put("k", "2", ttl=60)
        assert client.get("k").text == "2"
        assert client.with_options(retry=None).delete("k").deleted == 1


@pytest.mark.parametrize(
    ("how", "error"), [("factory", LookupError), ("wrapper", LookupError), ("cancel", CancelledError)]
)
def test_a_task_that_cannot_start_fails_only_its_call(own_thread, how, error):
    """For one task, the factory raises, substitutes a failing coroutine, or cancels the task before it begins."""

    async def broken_wrapper():
        raise LookupError

    def create(loop, work, **options):
        loop.set_task_factory(None)
        if how == "factory":
            raise LookupError
        if how == "wrapper":
            return loop.create_task(broken_wrapper())
        (task := loop.create_task(work)).cancel()
        return task

    own_thread.loop.set_task_factory(create)
    with pytest.raises(error):
        LoopThread().run(answer())
    assert LoopThread().run(answer()) == 42
    assert not own_thread.running_calls


async def test_a_result_is_undone_as_soon_as_its_caller_has_left():
    """The caller gives up between the end of its task and the delivery of the result, which must be undone at once."""
    undone = []
    running = set()
    call = loop_thread._Call(answer(), undone.append, running)
    running.add(call)
    call.start(asyncio.get_running_loop())
    # After this step the task has ended, and its callback is still to come.
    await asyncio.sleep(0)
    call.abandon()
    assert undone == [42]
    await asyncio.sleep(0.01)
    assert undone == [42]
    assert running == set()


@pytest.mark.parametrize("how", ["stopped", "failed"])
def test_the_end_of_the_thread_fails_running_queued_and_later_calls(own_thread, how, caplog):
    """The loop is stopped, or its selector raises, while one call runs and another has not begun.

    Both calls raise Closed, and so does a later one. Only the call that was running may have been executed.
    """
    thread = LoopThread()
    loop = own_thread.loop
    may_end = threading.Event()
    queued = answer()
    is_ending = threading.Event()
    never = loop.create_future()

    async def wait_for_ever():
        loop.call_soon(end)
        await never

    def end():
        is_ending.set()
        may_end.wait()
        if how == "stopped":
            loop.stop()
        else:
            loop._selector.select = lambda _: 1 / 0

    with ThreadPoolExecutor(2) as callers:
        calls = [callers.submit(thread.run, wait_for_ever())]
        is_ending.wait()
        calls.append(callers.submit(thread.run, queued))
        until(lambda: len(own_thread.running_calls) == 2)
        may_end.set()
        errors = [call.exception(timeout=30) for call in calls]
    assert [type(error) for error in errors] == [Closed, Closed]
    assert errors[0].perhaps_done
    with pytest.raises(Closed, match="its thread has failed") as later:
        thread.run(answer())
    assert not later.value.perhaps_done
    assert "the thread of the blocking clients has failed" in caplog.text
    assert LoopThread().run(answer()) == 42, "a new client gets a new thread"

    vars(loop._selector).pop("select", None)
    never.set_result(None)
    loop.run_until_complete(asyncio.sleep(0.01))
