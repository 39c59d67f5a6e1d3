"""Exceptions that a signal handler raises in a thread that uses the blocking client, and what they leave behind.

SIGALRM raises `TimeLimitError` in every test here. The server is a fake etcd in another thread, where no lease ever
runs out, so a lease that is gone was revoked. A waiter for a lock there opens a "Watch". `LoopThread` runs the calls of
all blocking clients.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import threading
import timeit
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from unittest import mock

import pytest

from raftkv.client import Client, Event, KeyValue, LockState, WatchBatch
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.recipes.blocking import Registry
from tests.support.waiting import until
from tests.unit.client.leasing import FakeEtcd

MOMENTS = 25


class TimeLimitError(Exception):
    """Stands for Celery's SoftTimeLimitExceeded."""


@pytest.fixture(autouse=True)
def handler() -> Iterator[None]:
    def interrupt(number: int, frame: FrameType | None) -> None:
        raise TimeLimitError

    before = signal.signal(signal.SIGALRM, interrupt)
    yield
    signal.signal(signal.SIGALRM, before)


@pytest.fixture(autouse=True)
def patient_revocations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a revocation 60 s instead of 2 s, so that a pause of a busy machine cannot leave a lease behind for good."""
    monkeypatch.setattr("raftkv.client.coordination.revocation_duty.REVOKE_TIMEOUT_S", 60.0)


@pytest.fixture
def client(threaded_etcd: FakeEtcd) -> Iterator[Client]:
    with Client(threaded_etcd.endpoint) as client:
        yield client


def interrupt_when(condition: Callable[[], bool]) -> None:
    until(condition)
    os.kill(os.getpid(), signal.SIGALRM)


def hold(client: Client) -> None:
    with client.lock("x", ttl=60):
        pass


def acquire_and_release(client: Client) -> None:
    lock = client.lock("x", ttl=60).acquire()
    try:
        assert lock.held
    finally:
        lock.release()


def lead(client: Client) -> None:
    with client.election("x", ttl=60).campaign("me"):
        pass


def keep_lease(client: Client) -> None:
    with client.lease(60):
        pass


def register(client: Client) -> None:
    with Registry(client).register("billing", "10.0.0.7:8080", ttl=60):
        pass


@pytest.mark.slow
# An interruption can come before the call has begun, while an object is freed, or at the very start of `__exit__`.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore:raftkv. .* was dropped")
@pytest.mark.parametrize("work", [hold, acquire_and_release, lead, keep_lease, register])
def test_an_interruption_at_any_moment_leaves_nothing_behind(
    work: Callable[[Client], None],
    client: Client,
    threaded_etcd: FakeEtcd,
) -> None:
    """The work is timed, and then interrupted at evenly spread moments of its duration. No lease may remain."""
    # The first run connects, which takes longer than all the rest.
    work(client)
    duration_s = min(timeit.repeat(lambda: work(client), number=1, repeat=3))
    interrupted = 0
    for moment in range(1, MOMENTS):
        try:
            signal.setitimer(signal.ITIMER_REAL, duration_s * moment / MOMENTS)
            work(client)
            signal.setitimer(signal.ITIMER_REAL, 0)
        except TimeLimitError:
            interrupted += 1
    assert interrupted
    gc.collect()
    until(lambda: not threaded_etcd.leases)
    work(client)


def test_a_lock_whose_release_is_still_queued_is_not_taken_for_an_outer_block(client: Client) -> None:
    """The loop thread is busy for 0.1 s, so the abandoned lock is still held when the same thread asks for it again."""
    with client.lock("x") as lock:
        client.loop_thread.loop.call_soon_threadsafe(threading.Event().wait, 0.1)
        lock.abandon()
        # A warning that the thread waits for itself would fail the test.
        hold(client)


def test_an_interrupted_waiter_leaves_the_queue(client: Client, threaded_etcd: FakeEtcd) -> None:
    with client.lock("x") as lock:
        waiter = client.lock("x", timeout=600)
        interrupting = threading.Thread(target=interrupt_when, args=(lambda: threaded_etcd.count("Watch") > 0,))
        interrupting.start()
        with pytest.raises(TimeLimitError):
            waiter.acquire()
        interrupting.join()
        until(lambda: threaded_etcd.keys(b"x/") == [lock.key])
        assert waiter.state is LockState.IDLE


def test_a_result_that_the_thread_did_not_get_is_undone() -> None:
    """The call succeeds, but its caller is interrupted first. `run` passes the result to its second argument."""
    undone: list[str] = []

    async def succeed() -> str:
        os.kill(os.getpid(), signal.SIGALRM)
        return "held"

    with pytest.raises(TimeLimitError):
        LoopThread().run(succeed(), undone.append)
    until(lambda: undone == ["held"])


@pytest.mark.parametrize(
    "create",
    [
        lambda client: client.lock("x", ttl=60),
        lambda client: client.lease(60),
        lambda client: Registry(client).register("billing", "a:1", ttl=60),
    ],
    ids=["lock", "lease", "registration"],
)
def test_a_block_that_was_left_without_its_exit_is_released(create, client: Client, threaded_etcd: FakeEtcd) -> None:
    block = create(client)
    block.__enter__()
    assert threaded_etcd.leases
    # The loop thread may still refer to the block when `__enter__` returns.
    client.loop_thread.run(asyncio.sleep(0))
    with pytest.warns(RuntimeWarning, match="dropped"):  # noqa: PT031
        del block
        gc.collect()
    until(lambda: not threaded_etcd.leases)


def watch_with_backlog(client: Client, revisions: range, batch_size: int):
    """Return a watch that has received an event for each revision, and then ends."""
    events = [Event("put", KeyValue(b"k", b"v", create_revision=1, mod_revision=n, version=1)) for n in revisions]
    parts = [tuple(events[n : n + batch_size]) for n in range(0, len(events), batch_size)]

    async def next_batch() -> WatchBatch:
        await asyncio.sleep(0)
        if not parts:
            raise StopAsyncIteration
        return WatchBatch(part := parts.pop(0), part[-1].revision)

    watch = client.watch("k")
    watch._wrapped._next_batch = next_batch
    # This starts the thread.
    assert client.loop_thread.loop
    return watch


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("in_batches", [False, True])
def test_an_interrupted_iteration_loses_no_event(client: Client, in_batches: bool) -> None:
    """The iteration is interrupted and resumed after ever longer times, until it ends."""
    revisions = range(1, 20_000)
    seen = []
    interrupted = 0
    watch = watch_with_backlog(client, revisions, 50)
    while True:
        try:
            signal.setitimer(signal.ITIMER_REAL, 1e-5 * (1 + interrupted))
            for item in watch.batches() if in_batches else watch:
                # This statement makes no call, so the signal handler cannot run inside it.
                seen += item.events if in_batches else (item,)
            signal.setitimer(signal.ITIMER_REAL, 0)
            break
        except TimeLimitError:
            interrupted += 1
            assert watch.revision <= len(seen)
    assert interrupted
    assert [event.revision for event in seen] == list(revisions)


def test_a_watch_enters_the_loop_thread_once_for_each_batch(client: Client) -> None:
    """There are three batches of 100 events, and a fourth call finds the end."""
    watch = watch_with_backlog(client, range(1, 301), 100)
    with mock.patch.object(LoopThread, "run", autospec=True, side_effect=LoopThread.run) as run:
        assert len(list(watch)) == watch.revision == 300
    assert run.call_count == 3 + 1


def test_batches_begin_with_the_events_that_get_has_left(client: Client) -> None:
    watch = watch_with_backlog(client, range(1, 6), 3)
    assert watch.get().revision == 1
    assert [[event.revision for event in batch] for batch in watch.batches()] == [[2, 3], [4, 5]]
    assert watch.revision == 5


def test_threads_that_share_a_watch_get_each_event_once(client: Client) -> None:
    watch = watch_with_backlog(client, range(1, 10_000), 100)
    with ThreadPoolExecutor(4) as pool:
        shares = list(pool.map(lambda _: [event.revision for event in watch], range(4)))
    assert all(share == sorted(share) for share in shares)
    assert sorted(revision for share in shares for revision in share) == list(range(1, 10_000))


def test_a_call_that_exits_leaves_the_loop_running() -> None:
    async def leave() -> None:
        raise SystemExit(3)

    with pytest.raises(SystemExit):
        LoopThread().run(leave())
    assert LoopThread().run(asyncio.sleep(0, "alive")) == "alive"
