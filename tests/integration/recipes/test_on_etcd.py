"""The recipes on three members of a real etcd, with and without authentication, while members are killed.

`client` and `other` are two asyncio clients that share a fresh, empty namespace. `expire(client, key)` revokes the
lease of a key. Workers loop with `pace.next_turn()` until `pace.stop()`. `pace.kill_and_restart` kills and restarts
each given member in turn, and waits for progress of every worker around each fault.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from raftkv.client import AsyncClient, ConditionFailed, Leadership, LockLost, OutcomeUnknown, Put, Unavailable
from raftkv.local import LocalCluster
from raftkv.recipes import (
    Barrier,
    Counter,
    DoubleBarrier,
    LeaderTask,
    PriorityQueue,
    Queue,
    ReadWriteLock,
    Registry,
    ScheduledRun,
    ScheduledTask,
    Semaphore,
    current_claim,
    follow,
)
from tests.integration.recipes.faults import expire
from tests.support.etcd_user import compact, url
from tests.support.kinds import ETCD_USER
from tests.support.load import Pace
from tests.support.waiting import eventually

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration]

# No test waits for a lease to expire. The TTL only has to outlast an election and a stalled machine.
TTL_S = 9.0


@pytest.fixture(params=["etcd", ETCD_USER])
def etcd(request: pytest.FixtureRequest, cluster_of_kind: Callable[[str], LocalCluster]) -> LocalCluster:
    return cluster_of_kind(request.param)


@pytest.fixture
def endpoints(etcd: LocalCluster) -> str:
    return url(etcd)


async def test_permits_and_writers_exclude_while_members_die(
    etcd: LocalCluster, client: AsyncClient, other: AsyncClient
) -> None:
    inside = writing = most = turns = 0
    pace = Pace()

    async def work(mine: AsyncClient) -> None:
        nonlocal inside, most, turns
        while await pace.next_turn():
            async with Semaphore(mine, "s", 2, TTL_S).permit():
                inside += 1
                most = max(most, inside)
                await asyncio.sleep(0.01)
                inside -= 1
                turns += 1

    async def write(mine: AsyncClient) -> None:
        nonlocal writing, turns
        while await pace.next_turn():
            async with ReadWriteLock(mine, "rw", TTL_S).write():
                writing += 1
                assert writing == 1
                await asyncio.sleep(0.01)
                writing -= 1
                turns += 1

    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        for number in range(4):
            group.create_task(work(client if number % 2 else other))
            group.create_task(write(client if number % 2 else other))
        await pace.kill_and_restart(etcd, *etcd.names)
        await eventually(lambda: most == 2 and turns > 10)
        pace.stop()
    assert most == 2


async def test_jobs_are_done_once_while_a_member_dies(
    etcd: LocalCluster, client: AsyncClient, other: AsyncClient
) -> None:
    queue = Queue(client, "q")
    jobs = [str(number) for number in range(60)]
    for job in jobs:
        await queue.put(job)

    async def consume(mine: AsyncClient) -> None:
        while await Queue(mine, "q").size():
            try:
                async with Queue(mine, "q").take(ttl=TTL_S, timeout=2) as job:
                    await asyncio.sleep(0.1)
                    await job.done(Put(f"done/{job.item.text}", "x"))
            except OutcomeUnknown, Unavailable, LockLost:
                # LockTimeout is among these errors. After any of them, an unfinished job is still in the queue.
                continue

    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        for number in range(3):
            group.create_task(consume(client if number % 2 else other))
        await eventually(lambda: client.get("done/0"))
        etcd.kill("n1")
        await asyncio.to_thread(etcd.wait_leader, timeout_s=60)
        await asyncio.to_thread(etcd.restart, "n1")
    results = [item async for item in client.scan("done/")]
    assert sorted(item.key.decode().removeprefix("done/") for item in results) == sorted(jobs)
    assert {item.version for item in results} == {1}


async def test_loss_cancels_and_guards_are_refused(client: AsyncClient, other: AsyncClient) -> None:
    guards = []

    async def hold() -> None:
        async with ReadWriteLock(client, "rw", TTL_S).write() as held:
            guards.append(held.guard())
            await client.put("data", "1", guards=guards)
            await expire(other, held.key)
            await asyncio.sleep(60)

    async with asyncio.timeout(30):
        with pytest.raises(LockLost):
            await hold()
    with pytest.raises(LockLost):
        await other.put("data", "2", guards=guards)


async def test_a_queue_records_lists_and_repairs_its_failures(client: AsyncClient) -> None:
    queue = Queue(client, "q", max_deliveries=2)
    await client.txn().then(*[await queue.put_op(value) for value in ("bad", "worse", "last")]).commit()

    async def process(value: bytes) -> None:
        assert value == b"last", "a bug"
        await current_claim().done(await queue.put_op("first child"), await queue.put_op("second child"))
        queue.stop()

    await queue.work(process)

    bad, worse = await queue.items("dead")
    assert (bad.item.text, bad.deliveries) == ("bad", 2)
    assert bad.failure.error.startswith("AssertionError: a bug")
    await queue.remove(worse.id)
    assert await queue.retry_dead() == 1
    assert [each.item.text for each in await queue.items()] == ["first child", "second child", "bad"]
    assert await queue.remove_dead() == 0


async def test_queues_counters_barriers_leader_tasks_and_registries_work(
    client: AsyncClient, other: AsyncClient
) -> None:
    # A priority queue hands out the lowest number first, and wakes a waiting consumer.
    queue = PriorityQueue(client, "p")
    for priority in (3, 1, 2):
        await queue.put(str(priority), priority=priority)
    assert [(await queue.get(timeout=5)).text for _ in range(3)] == ["1", "2", "3"]

    waiter = asyncio.create_task(queue.get(timeout=20))
    await asyncio.sleep(0.3)
    await PriorityQueue(other, "p").put("late")
    assert (await waiter).text == "late"

    # A counter counts 20 concurrent additions of 2, and keeps its bound.
    await asyncio.gather(*(Counter(mine, "c").add(2) for mine in (client, other) for _ in range(10)))
    assert await Counter(client, "c").value() == 40
    with pytest.raises(ConditionFailed):
        await Counter(client, "c").add(-41, at_least=0)

    # A barrier releases its waiter.
    barrier = Barrier(client, "b")
    await barrier.close()
    waiting = asyncio.create_task(Barrier(other, "b").wait(timeout=20))
    await asyncio.sleep(0.2)
    await barrier.open()
    await waiting

    # Parties enter and leave a double barrier together. They note even stages outside, and odd ones inside.
    stages: list[int] = []

    async def take_part(mine: AsyncClient) -> None:
        for turn in range(3):
            stages.append(2 * turn)
            async with DoubleBarrier(mine, "d", 3, TTL_S):
                stages.append(2 * turn + 1)
            stages.append(2 * turn + 2)

    async with asyncio.timeout(30):
        await asyncio.gather(*(take_part(mine) for mine in (client, other, client)))
    assert stages == sorted(stages)

    # A leader task that loses its lease leads again, with a greater fencing token.
    fences: list[int] = []

    async def lead(leadership: Leadership) -> None:
        fences.append(leadership.fence)
        if len(fences) == 1:
            await expire(client, leadership.key.removeprefix(client.namespace))
            await asyncio.sleep(60)

    async with asyncio.timeout(30):
        await LeaderTask(client, "boss", lead, ttl=TTL_S).run()
    assert len(fences) == 2
    assert fences[0] < fences[1]

    # An instance that loses its lease registers again.
    async with asyncio.timeout(30), Registry(client).register("billing", "here", id="1", ttl=TTL_S) as registration:
        await expire(other, b"services/.registry/billing/1")
        await registration.lost.wait()
        await registration.registered.wait()
        async for instances in Registry(other).follow("billing"):
            assert [instance.address for instance in instances] == ["here"]
            break


async def test_keys_are_followed_and_scheduled_times_are_done_once(client: AsyncClient, other: AsyncClient) -> None:
    """Two tasks write a key for each scheduled time, and a follower sees those keys in order across a compaction."""
    ran: list[str] = []
    times: list[str] = []

    async def work(run: ScheduledRun) -> None:
        ran.append(run.time.isoformat())
        await client.put(f"ran/{run.time.isoformat()}", "", if_absent=True, guards=[run.guard])

    tasks = [asyncio.create_task(ScheduledTask(mine, "job", work, every=0.2).run()) for mine in (client, other)]
    async with asyncio.timeout(60):
        async for state in follow(other, "ran/"):
            times += [item.key.decode() for item in state.changed]
            if len(times) == 2:
                await compact(client, state.revision)
            if len(times) >= 5:
                break
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert times == sorted(set(times))
    assert ran == sorted(set(ran))
