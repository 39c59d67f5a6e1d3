"""Exceptions that a signal handler raises in a thread that uses the blocking client, and what they leave behind."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import threading
import timeit
from collections.abc import Callable, Iterator
from types import FrameType

import pytest

from raftkv.client import Client, Event, KeyValue, LockState
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.recipes.blocking import Registry
from tests.support.waiting import until
from tests.unit.client.leasing import LeasingNode, node_in_thread

MOMENTS = 25


class TimeLimitError(Exception):
    """As SoftTimeLimitExceeded of Celery."""


@pytest.fixture(autouse=True)
def handler() -> Iterator[None]:
    def interrupt(number: int, frame: FrameType | None) -> None:
        raise TimeLimitError

    before = signal.signal(signal.SIGALRM, interrupt)
    yield
    signal.signal(signal.SIGALRM, before)


@pytest.fixture(autouse=True)
def patient_revocations(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the process stalls for 2 s, the client leaves a lease to run out. At `LeasingNode` it would stay for ever."""
    monkeypatch.setattr("raftkv.client.coordination.lease.REVOKE_TIMEOUT_S", 60.0)


@pytest.fixture
def node() -> Iterator[LeasingNode]:
    with node_in_thread() as node:
        yield node


@pytest.fixture
def client(node: LeasingNode) -> Iterator[Client]:
    with Client(node.endpoint) as client:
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


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # the interruption came before the call began
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # it came while an object was freed
@pytest.mark.filterwarnings("ignore:raftkv. .* was dropped")  # it came at the very start of `__exit__`
@pytest.mark.parametrize("work", [hold, acquire_and_release, lead, keep_lease, register])
def test_an_interruption_at_any_moment_leaves_nothing_behind(
    work: Callable[[Client], None],
    client: Client,
    node: LeasingNode,
) -> None:
    work(client)  # connects, which takes longer than all the rest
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
    until(lambda: not node.cluster.leases)
    work(client)


def test_an_interrupted_waiter_leaves_the_queue(client: Client, node: LeasingNode) -> None:
    with client.lock("x") as lock:
        waiter = client.lock("x", timeout=600)
        interrupting = threading.Thread(target=interrupt_when, args=(lambda: node.count("Lock") > 0,))
        interrupting.start()
        with pytest.raises(TimeLimitError):
            waiter.acquire()
        interrupting.join()
        until(lambda: node.cluster.keys(b"x/") == [lock.key])
        assert waiter.state is LockState.IDLE


def test_a_result_that_the_thread_did_not_get_is_undone() -> None:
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
def test_a_block_that_was_left_without_its_exit_is_released(create, client: Client, node: LeasingNode) -> None:
    block = create(client)
    block.__enter__()
    assert node.cluster.leases
    with pytest.warns(RuntimeWarning, match="dropped"):  # noqa: PT031
        del block
        gc.collect()
    until(lambda: not node.cluster.leases)


def test_an_event_that_the_thread_did_not_get_is_read_again(client: Client) -> None:
    watch = client.watch("k")
    event = Event("put", KeyValue(b"k", b"v", create_revision=7, mod_revision=7, version=1))
    watch._wrapped._put_back(event)
    assert watch.get() is event


def test_a_call_that_exits_leaves_the_loop_running() -> None:
    async def leave() -> None:
        raise SystemExit(3)

    with pytest.raises(SystemExit):
        LoopThread().run(leave())
    assert LoopThread().run(asyncio.sleep(0, "alive")) == "alive"
