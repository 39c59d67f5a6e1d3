"""Leases and locks of the blocking client, which must be right even while its loop thread is held up.

The server is a fake etcd in another thread, which counts requests by name. A waiter for a lock there opens a "Watch".
The fixture `clock` stops the clock by which the client judges its leases, until the test advances it.
"""

from __future__ import annotations

import asyncio
import contextvars
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from raftkv.client import (
    BlockingLeadership,
    BlockingLease,
    BlockingLock,
    Client,
    LeaseLost,
    LockLost,
    LockState,
    LockTimeout,
    NotLeading,
)
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.blocking.lost_event import LostEvent
from raftkv.recipes.blocking import LeaderTask
from tests.support.waiting import until
from tests.unit.client.leasing import FakeEtcd, LeaseClock


@pytest.fixture
def client(threaded_etcd: FakeEtcd) -> Iterator[Client]:
    with Client(threaded_etcd.endpoint) as client:
        yield client


@contextmanager
def held_up() -> Iterator[None]:
    """Block the thread that runs the event loop of all blocking clients."""
    begun = threading.Event()
    gate = threading.Event()

    def block() -> None:
        begun.set()
        gate.wait(30)

    LoopThread().loop.call_soon_threadsafe(block)
    assert begun.wait(10)
    try:
        yield
    finally:
        gate.set()


def lock_of(client: Client) -> BlockingLock:
    return client.lock("x", ttl=9).acquire()


def leadership_of(client: Client) -> BlockingLock:
    return client.election("x", ttl=9).campaign("me").acquire()


@pytest.mark.slow
@pytest.mark.parametrize("make", [lock_of, leadership_of])
def test_a_thread_sees_the_loss_while_the_loop_thread_is_held_up(
    make: Callable[[Client], BlockingLock], client: Client, clock: LeaseClock
) -> None:
    """The calling thread reads the clock itself. Only the callback has to wait for the loop thread."""
    lock = make(client)
    told = threading.Event()
    lock.when_lost(told.set)
    with held_up():
        assert not lock.lost.is_set()
        assert not lock.lost.wait(0.01)
        clock.advance(9)
        assert lock.state is LockState.LOST
        assert lock.lost.is_set()
        assert lock.lost.wait()
        with pytest.raises(LockLost):
            lock.check()
        assert not told.is_set()
    assert told.wait(10)
    with pytest.raises(LockLost):
        lock.release()


@pytest.mark.slow
def test_a_thread_sees_the_end_of_a_lease_while_the_loop_thread_is_held_up(client: Client, clock: LeaseClock) -> None:
    """The client's deadline is the TTL, less 1% for the drift of clocks and a margin of 5%."""
    lease = client.lease(9)
    assert not lease.lost.is_set()
    lease.grant()
    told = threading.Event()
    forgotten = threading.Event()
    lease.on_lost(told.set)
    lease.on_lost(forgotten.set)()
    assert lease.deadline == clock.moment + 9 * 0.99 - 0.45
    assert lease.why_lost == ""
    with held_up():
        clock.advance(9)
        assert lease.lost.is_set()
        assert lease.why_lost == "no renewal was confirmed within 9 s"
        with pytest.raises(LeaseLost):
            lease.check()
    assert told.wait(10)
    assert not forgotten.is_set()


@pytest.mark.parametrize("give_up", [BlockingLease.abandon, BlockingLease.revoke, BlockingLease.let_run_out])
def test_a_lease_that_was_given_up_is_lost(give_up: Callable[[BlockingLease], None], client: Client) -> None:
    lease = client.lease(9).grant()
    give_up(lease)
    assert lease.lost.wait(10)


def test_a_release_does_not_set_the_lost_event(client: Client, threaded_etcd: FakeEtcd) -> None:
    with client.lock("x", lock_delay=5) as lock:
        lost = lock.lost
        with pytest.raises(LockTimeout):
            client.lock("x").acquire(timeout=0)
    assert not lost.is_set()
    assert lock.state is LockState.IDLE
    assert threaded_etcd.keys(b"x/") == []


def test_a_waiting_thread_reads_the_clock_again_at_the_deadline() -> None:
    """The arguments of `LostEvent` say whether the lease is lost, and how many seconds remain."""
    looks: list[bool] = [False, False, True]
    event = LostEvent(lambda: looks.pop(0), lambda: 0.001)
    assert event.wait()
    assert looks == []
    assert event.is_set()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["sys.exit(0)", "os.kill(os.getpid(), signal.SIGINT); time.sleep(30)"])
def test_the_end_of_a_process_gives_back_what_it_holds(end: str, threaded_etcd: FakeEtcd) -> None:
    """The program ends while it holds a lock and a thread waits for the same lock. Both leases must be revoked."""
    program = f"""
import os, signal, sys, threading, time
import raftkv
client = raftkv.Client(sys.argv[1])
lock = client.lock("x", ttl=60).acquire()
threading.Thread(target=client.lock("x", ttl=60).acquire, daemon=True).start()
while len(client.range("x/", prefix=True)) < 2: pass
{end}
"""
    subprocess.run(
        [sys.executable, "-c", program, threaded_etcd.endpoint], timeout=100, stderr=subprocess.DEVNULL, check=False
    )
    assert len(threaded_etcd.cluster.granted) == 2
    assert not threaded_etcd.leases


@pytest.mark.slow
def test_a_leader_task_is_stopped_while_it_waits_or_works(client: Client, threaded_etcd: FakeEtcd) -> None:
    """The first task leads and may finish its work. The second is waiting, and the third has not begun."""
    working = threading.Event()
    finish = threading.Event()

    def work(leadership: BlockingLeadership) -> str:
        working.set()
        finish.wait(30)
        return "done"

    tasks = [LeaderTask(client, "boss", work, keep=None) for _ in range(3)]
    with ThreadPoolExecutor() as threads:
        leading = threads.submit(tasks[0].run)
        assert working.wait(30)
        waiting = threads.submit(tasks[1].run)
        until(lambda: threaded_etcd.count("Watch") > 0)
        for task in tasks:
            task.stop()
            assert task.stopped
        assert waiting.result(30) is None
        assert tasks[2].run() is None, "it was stopped before it began"
        # The stopped candidate leaves the queue in the background.
        until(lambda: len(threaded_etcd.keys(b"boss/")) <= 1)
        finish.set()
        assert leading.result(30) == "done"
    assert not threaded_etcd.leases


@pytest.mark.parametrize("give_up", [BlockingLeadership.resign, BlockingLeadership.release])
def test_a_candidate_can_give_up_while_it_joins_the_queue(
    give_up: Callable[[BlockingLeadership], None], client: Client, threaded_etcd: FakeEtcd
) -> None:
    """Its lease was requested, but not granted yet."""
    joined = asyncio.Event()

    async def hold(name: str, request: Any, context: Any) -> None:
        if name == "LeaseGrant":
            await joined.wait()

    threaded_etcd.script = hold
    candidate = client.election("boss").campaign("me")
    with ThreadPoolExecutor() as threads:
        standing = threads.submit(candidate.acquire)
        until(lambda: threaded_etcd.count("LeaseGrant") > 0)
        threaded_etcd.script = None
        threads.submit(give_up, candidate)
        with pytest.raises(NotLeading, match="it was revoked"):
            standing.result(30)
    assert candidate.state is LockState.IDLE


def test_an_exit_stack_releases_a_lock_that_was_acquired_before(client: Client, threaded_etcd: FakeEtcd) -> None:
    with ExitStack() as stack:
        stack.push(client.lock("x").acquire())
        assert len(threaded_etcd.leases) == 1
    assert not threaded_etcd.leases


@pytest.mark.filterwarnings("error")
def test_a_thread_that_would_wait_for_itself_is_warned(client: Client) -> None:
    @client.lock("x")
    def recurse() -> None:
        recurse()

    with pytest.raises(RuntimeWarning, match="waits for itself"):
        recurse()
    with client.lock("x"), pytest.raises(RuntimeWarning, match="waits for itself"):
        client.lock("x", timeout=1).acquire(timeout=None)


@pytest.mark.filterwarnings("error")
def test_a_pooled_thread_may_wait_for_the_lock_of_its_last_request(client: Client, threaded_etcd: FakeEtcd) -> None:
    """The same thread serves two requests, each with its own context. The second must not be warned of a deadlock."""
    first = client.lock("x")
    second = client.lock("x")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(contextvars.copy_context().run, first.__enter__).result()
        waiting = pool.submit(contextvars.copy_context().run, second.acquire)
        until(lambda: waiting.done() or threaded_etcd.count("Watch") > 0)
        first.__exit__(None, None, None)
        waiting.result().release()
