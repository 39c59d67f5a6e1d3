"""Counters, barriers, queues, registries and leader tasks, with lost answers, wrong data and lost leases.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. The client is a
`CountingClient`, whose `reads` counts all its requests for keys, and whose transactions go through `commit`.
`store.items` and `store.leases` show the keys and leases on the node, the latter as the `Lease` objects of their
clients. `store.expire(lease)` tells the holder that the lease is lost, and ends the lease on the node.
`store.end_lease` ends a lease without telling the holder. After `store.lose = n`, the next n writes are executed but
raise OutcomeUnknown. `quiet(ms)` sleeps, by default for 60 ms, so that all pending work settles.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from raftkv.client import (
    Closed,
    ConditionFailed,
    ConfigError,
    DeadlineExceeded,
    InvalidRequest,
    LockLost,
    OutcomeUnknown,
    Put,
    TxnResult,
    Unavailable,
)
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.txn import Branches
from raftkv.recipes import Barrier, Counter, Instance, LeaderTask, PriorityQueue, Queue, Registry, Semaphore, blocking
from tests.support.waiting import eventually
from tests.unit.recipes.store import CountingClient, Store, quiet

Make = Callable[[], CountingClient]
# This is the key of the instance "1" of the service "billing".
KEY = b"services/.registry/billing/1"


# --- counters ---------------------------------------------------------------------------------------------------------


async def test_every_change_counts(make: Make) -> None:
    async def add() -> None:
        counter = Counter(make(), "c")
        for _ in range(5):
            await counter.add(3)

    async with asyncio.TaskGroup() as group:
        for _ in range(6):
            group.create_task(add())
    assert await Counter(make(), "c").value() == 6 * 5 * 3


async def test_an_object_does_not_compete_with_itself(make: Make) -> None:
    client = make()
    counter = Counter(client, "c")
    await asyncio.gather(*(counter.add() for _ in range(20)))
    # The 20 additions share one read and one write, so none was retried after a conflict.
    assert client.reads == 2


async def test_bounds_are_kept(make: Make) -> None:
    counter = Counter(make(), "c")
    await counter.set(2)
    assert await counter.add(-2, at_least=0) == 0
    for change in (counter.add(-1, at_least=0), counter.add(2, at_most=1)):
        with pytest.raises(ConditionFailed) as caught:
            await change
        assert caught.value.code == "OUT_OF_BOUNDS"
    assert await counter.value() == 0


async def test_a_change_whose_answer_is_lost_has_an_unknown_outcome(make: Make, store: Store) -> None:
    store.lose = 1
    with pytest.raises(OutcomeUnknown):
        await Counter(make(), "c").add()


async def test_a_value_that_is_no_number_is_not_overwritten(make: Make, store: Store) -> None:
    await make().put("c/.counter/value", "many")
    for attempt in (Counter(make(), "c").add(), Counter(make(), "c").value()):
        with pytest.raises(ConditionFailed) as caught:
            await attempt
        assert caught.value.code == "NOT_A_NUMBER"
    assert store.items[b"c/.counter/value"].value == b"many"


async def test_a_change_that_always_loses_the_race_raises_at_its_deadline(make: Make, store: Store) -> None:
    class Overtaken(CountingClient):
        """Lets another client change the counter before each transaction."""

        async def commit(self, *arguments: object, **more: object) -> object:  # type: ignore[override]
            await make().put("c/.counter/value", "1")
            return await super().commit(*arguments, **more)  # type: ignore[arg-type]

    with pytest.raises(DeadlineExceeded):
        await Counter(Overtaken(store), "c").add(timeout=0.1)


async def test_the_timeout_includes_the_wait_for_other_changes_through_the_same_object(store: Store) -> None:
    class Silent(CountingClient):
        """Never gets an answer to a transaction."""

        async def commit(self, *arguments: object, **more: object) -> object:  # type: ignore[override]
            return await asyncio.Event().wait()

    counter = Counter(Silent(store), "c")
    first = asyncio.create_task(counter.add(timeout=None))
    await quiet()
    async with asyncio.timeout(10):
        with pytest.raises(DeadlineExceeded) as caught:
            await counter.add(timeout=0.02)
    assert caught.value.code == "CONTENDED"
    first.cancel()


# --- barriers ---------------------------------------------------------------------------------------------------------


async def test_a_barrier_that_was_open_for_a_moment_releases_its_waiters(make: Make) -> None:
    barrier = Barrier(make(), "b")
    assert await barrier.close()
    waiters = [asyncio.create_task(Barrier(make(), "b").wait()) for _ in range(5)]
    await quiet()
    assert not any(task.done() for task in waiters)
    assert await barrier.open()
    assert not await barrier.open()
    assert await barrier.close()
    async with asyncio.timeout(10):
        await asyncio.gather(*waiters)
    with pytest.raises(DeadlineExceeded):
        await barrier.wait(timeout=0.02)


async def test_a_barrier_opens_when_its_lease_ends(make: Make, store: Store) -> None:
    lease = await make().lease(10).grant()
    await Barrier(make(), "b").close(lease=lease.id)
    waiter = asyncio.create_task(Barrier(make(), "b").wait())
    await quiet()
    await store.expire(lease)
    async with asyncio.timeout(10):
        await waiter


# --- queues -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("priority", [-1, 65_536, True, 1.5, "1"])
async def test_invalid_priorities_are_refused(priority: int, make: Make) -> None:
    with pytest.raises(ConfigError):
        await PriorityQueue(make(), "q").put("x", priority=priority)


async def test_any_number_of_claimed_items_is_skipped(make: Make) -> None:
    """The search for a free item passes 70 claimed items, which is more than its first page of 32."""
    queue = Queue(make(), "q")
    for number in range(80):
        await queue.put(str(number))
    jobs = [await queue.take().acquire() for _ in range(70)]
    assert [job.item.text for job in jobs] == [str(number) for number in range(70)]
    assert (await queue.get(timeout=20)).text == "70"
    await jobs[3].release()
    assert (await queue.get(timeout=20)).text == "3"


async def test_an_item_claimed_between_read_and_removal_is_not_removed(make: Make, store: Store) -> None:
    class Overtaken(CountingClient):
        """Lets another consumer claim the first item just before this client's first write."""

        jobs: list[object] = []  # noqa: RUF012

        async def commit(self, branches: Branches, **more: object) -> TxnResult:  # type: ignore[override]
            if branches._writes() and not self.jobs:
                self.jobs.append(await Queue(make(), "q").take().acquire())
            return await super().commit(branches, **more)  # type: ignore[arg-type]

    for text in ("first", "second"):
        await Queue(make(), "q").put(text)
    assert (await Queue(Overtaken(store), "q").get(timeout=20)).text == "second"


async def test_a_removal_whose_answer_is_lost_has_an_unknown_outcome(make: Make, store: Store) -> None:
    queue = Queue(make(), "q")
    await queue.put("x")
    store.lose = 1
    with pytest.raises(OutcomeUnknown):
        await queue.get()


async def test_the_end_of_a_claim_by_its_own_holder_is_no_loss(store: Store, make: Make) -> None:
    """The watch on the claim's key may hear of the deletion before the answer to it arrives."""

    class SlowAnswers(CountingClient):
        """Delays the answer to each transaction, so that the watch event arrives first."""

        async def commit(self, branches: Branches, **more: object) -> TxnResult:  # type: ignore[override]
            result = await super().commit(branches, **more)  # type: ignore[arg-type]
            await quiet()
            return result

    await make().put("unrelated", "x")
    queue = Queue(SlowAnswers(store), "q")
    await queue.put("x")
    async with queue.take() as job:
        # A claim starts to watch its key only after a while, so the test starts that watch now.
        job._acquisition._start_key_watch()
        await quiet()
        await job.done(Put("result", "1"))
    assert store.items[b"result"].value == b"1"


# --- registries -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["expiry", "delete"])
async def test_a_lost_instance_registers_again(how: str, make: Make, store: Store) -> None:
    registry = Registry(make())
    async with registry.register("billing", "here", id="1", ttl=0.3) as registration:
        assert registration.registered.is_set()
        if how == "expiry":
            await store.expire(store.leases[store.items[KEY].lease])
        else:
            await make().delete(KEY)
        async with asyncio.timeout(10):
            await registration.lost.wait()
            await registration.registered.wait()
        assert registration.losses == 1
        assert await registry.instances("billing") == (Instance("billing", "1", "here", {}),)
    assert store.items == {}
    await quiet()
    assert store.leases == {}


async def test_an_instance_replaces_the_key_of_its_own_lost_lease_but_no_other(make: Make, store: Store) -> None:
    """The client regards its lease as lost while the node still has the lease and its key.

    The instance overwrites that key under a new lease. Another process with the same instance ID is refused.
    """
    registry = Registry(make())
    async with registry.register("billing", "here", id="1") as registration:
        old = store.items[KEY].lease
        lease = store.leases[old]
        # The client must not revoke the old lease, because that would delete the key.
        lease.abandon = lambda: None  # type: ignore[method-assign]
        lease._end("no renewal was confirmed")
        async with asyncio.timeout(10):
            await registration.lost.wait()
            await registration.registered.wait()
        assert store.items[KEY].lease != old
        await store.end_lease(old)
        assert KEY in store.items
        with pytest.raises(ConditionFailed) as caught:
            await Registry(make()).register("billing", "there", id="1").__aenter__()
        assert caught.value.code == "INSTANCE_TAKEN"


class Refusing(CountingClient):
    """Refuses writes with a permanent error while `refusing` is set."""

    refusing = False

    async def request(self, send: Any, *, writes: bool) -> Any:
        if self.refusing and writes:
            raise InvalidRequest("permission denied", code="PERMISSION_DENIED")
        return await super().request(send, writes=writes)


async def test_a_refused_registration_is_reported_and_retried(store: Store, caplog: pytest.LogCaptureFixture) -> None:
    client = Refusing(store)
    async with Registry(client).register("billing", "here", id="1") as registration:
        client.refusing = True
        await store.expire(store.leases[store.items[KEY].lease])
        async with asyncio.timeout(10):
            await eventually(lambda: registration.failure is not None)
            before = client.reads
            assert isinstance(registration.failure, InvalidRequest)
            assert registration.lost.is_set()
            client.refusing = False
            await registration.registered.wait()
        assert client.reads > before
        assert registration.failure is None
    assert caplog.text.count("instance '1' of 'billing' cannot re-register yet, because") == 1


async def test_a_refused_update_changes_nothing(store: Store) -> None:
    client = Refusing(store)
    async with Registry(client).register("billing", "here", id="1") as registration:
        client.refusing = True
        with pytest.raises(InvalidRequest):
            await registration.update(address="there")
        client.refusing = False
        assert registration.instance.address == "here"
        await registration.update(metadata={"zone": "b"})
        assert json.loads(store.items[KEY].value) == {"address": "here", "metadata": {"zone": "b"}}


async def test_an_update_that_cannot_be_stored_changes_nothing(make: Make, store: Store) -> None:
    """An update that is not JSON is not remembered, so the instance can register again after losing its lease."""
    async with Registry(make()).register("billing", "here", id="1") as registration:
        with pytest.raises(TypeError):
            await registration.update(metadata={"zone": object()})  # type: ignore[dict-item]
        assert registration.instance.metadata == {}
        await store.expire(store.leases[store.items[KEY].lease])
        async with asyncio.timeout(10):
            await registration.lost.wait()
            await registration.registered.wait()


@pytest.mark.parametrize("lost", [1, 2])
async def test_an_instance_registers_although_answers_are_lost(lost: int, make: Make, store: Store) -> None:
    store.lose = lost
    async with Registry(make()).register("billing", "here", id="1") as registration:
        assert store.lose == 0
        store.lose = lost
        await registration.update(metadata={"zone": "b"})
        assert json.loads(store.items[KEY].value) == {"address": "here", "metadata": {"zone": "b"}}


async def test_a_value_that_is_no_instance_is_not_listed(make: Make) -> None:
    for number, value in enumerate(("", "[]", "{}", '{"address": 1, "metadata": []}', "\xff")):
        await make().put(f"services/.registry/billing/{number}", value)
    assert await Registry(make()).instances("billing") == ()


@pytest.mark.parametrize("bad", ["", "a/b"])
async def test_invalid_service_names_are_refused(bad: str, make: Make) -> None:
    with pytest.raises(ConfigError):
        Registry(make()).register(bad, "here")
    with pytest.raises(ConfigError):
        Registry(make()).register("billing", "here", id=bad)


# --- leader tasks -----------------------------------------------------------------------------------------------------


class FakeElection:
    """An election in which the holder of the only permit of the semaphore "boss" leads.

    The next `refusals` campaigns fail as in an outage.
    """

    def __init__(self, client: CountingClient) -> None:
        self.client = client
        self.refusals = 0

    def campaign(self, value: object) -> object:
        if self.refusals:
            self.refusals -= 1
            raise Unavailable("nobody there")
        return Semaphore(self.client, "boss", 1).permit()


def task_of(client: CountingClient, work: Callable[..., object]) -> tuple[LeaderTask[object], FakeElection]:
    """Return a leader task that campaigns in a `FakeElection`, and that election."""
    election = FakeElection(client)
    client.election = lambda name, ttl: election  # type: ignore[assignment, method-assign, misc]
    return LeaderTask(client, "boss", work), election  # type: ignore[arg-type]


async def test_work_starts_again_after_leadership_was_lost(make: Make, store: Store) -> None:
    """After two failed campaigns, the task leads three times, each with a greater fencing token.

    The first leadership ends with its lease, the second with LockLost from the work, and the third with a result.
    """
    fences: list[int] = []

    async def work(leadership: object) -> str:
        fences.append(leadership.fence)  # type: ignore[attr-defined]
        if len(fences) == 1:
            await store.expire(store.leases[store.items[leadership.key].lease])  # type: ignore[attr-defined]
            await asyncio.sleep(60)
        if len(fences) == 2:
            raise LockLost("a guarded write was refused")
        assert task.leading
        return "done"

    task, election = task_of(make(), work)
    election.refusals = 2
    async with asyncio.timeout(10):
        assert await task.run() == "done"
    assert len(fences) == 3 == task.times_led
    assert fences == sorted(set(fences))
    assert not task.leading


@pytest.mark.parametrize("error", [ZeroDivisionError(), DeadlineExceeded("no item", code="QUEUE_EMPTY")])
async def test_an_error_of_the_work_is_raised_after_resigning(error: Exception, make: Make) -> None:
    async def work(leadership: object) -> None:
        raise error

    task, _ = task_of(make(), work)
    with pytest.raises(type(error)):
        await task.run()
    # The permit is free only if the task has resigned.
    await Semaphore(make(), "boss", 1).permit().acquire(timeout=20)


class FakeCampaign:
    """A campaign that leads at once. It raises `entering` instead of leading, and `leaving` when it resigns."""

    held = True
    key = b"boss/1"
    _acquisition = None

    def __init__(self, entering: Exception | None, leaving: Exception | None) -> None:
        self.entering = entering
        self.leaving = leaving

    def when_lost(self, callback: object) -> None:
        """It is never lost."""

    def check(self) -> None:
        """It is never lost."""

    async def __aenter__(self) -> FakeCampaign:
        if self.entering is not None:
            raise self.entering
        return self

    async def __aexit__(self, *error: object) -> None:
        if self.leaving is not None:
            raise self.leaving


class ScriptedElectionClient:
    """A client whose elections have the given campaigns, one after the other."""

    def __init__(self, *campaigns: FakeCampaign) -> None:
        self.left = list(campaigns)
        self.async_client = self
        self.loop_thread = LoopThread()
        # A candidate asks the client's connections about outages.
        self._context = mock.MagicMock()

    def election(self, name: str, ttl: float) -> ScriptedElectionClient:
        return self

    def campaign(self, value: object) -> FakeCampaign:
        # The blocking task looks at a campaign without a value, which it never starts.
        return self.left.pop(0) if value else mock.Mock()


async def run_leader_task(kind: str, client: ScriptedElectionClient) -> object:
    """Run an asyncio or a blocking leader task whose work returns "done", and return the task's result."""
    # A fake campaign has no block that could guard the work.
    if kind == "blocking":
        task = blocking.LeaderTask(client, "boss", lambda leadership: "done", pause_s=0.01, record=False)  # type: ignore[arg-type]
        # The blocking task's wrapper needs a real leadership, so it is replaced too.
        with (
            mock.patch("raftkv.recipes.blocking.tasks._TaskLeadership") as wrapper,
            mock.patch("raftkv.recipes.blocking.tasks.guard_work_by"),
            mock.patch("raftkv.recipes.blocking.tasks.body_of"),
            mock.patch("raftkv.recipes.coordination.leader_task.guard_work_by"),
        ):
            wrapper.return_value.was_notified = False
            return await asyncio.to_thread(task.run)

    async def work(leadership: object) -> str:
        return "done"

    with mock.patch("raftkv.recipes.coordination.leader_task.guard_work_by"):
        return await LeaderTask(client, "boss", work, record=False).run()  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@pytest.mark.parametrize("error", [LockLost("x"), Unavailable("x"), OutcomeUnknown("x"), Closed("x")])
async def test_the_result_of_the_work_is_returned_although_resigning_failed(error: Exception, kind: str) -> None:
    assert await run_leader_task(kind, ScriptedElectionClient(FakeCampaign(None, error))) == "done"


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_campaign_with_an_unknown_outcome_is_repeated(kind: str) -> None:
    client = ScriptedElectionClient(FakeCampaign(OutcomeUnknown("x"), None), FakeCampaign(None, None))
    assert await run_leader_task(kind, client) == "done"


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_campaign_of_a_closed_client_is_not_repeated(kind: str) -> None:
    with pytest.raises(Closed):
        await run_leader_task(kind, ScriptedElectionClient(FakeCampaign(Closed("x"), None)))


async def test_cancelling_it_cancels_the_work(make: Make) -> None:
    ended: list[bool] = []

    async def work(leadership: object) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            ended.append(True)

    task, _ = task_of(make(), work)
    running = asyncio.create_task(task.run())
    await quiet()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert ended == [True]
    # The permit is free only if the task has resigned.
    await Semaphore(make(), "boss", 1).permit().acquire(timeout=20)
