"""The recipes on three real nodes of raftkv or etcd, while leaders are killed and holders lose their leases.

`client` and `other` are two asyncio clients that share a fresh, empty namespace. `expire(client, key)` revokes the
lease of a key. Workers loop with `pace.next_turn()` until `pace.stop()`. `pace.kill_and_restart` kills and restarts
each given node in turn, and waits for progress of every worker before, during and after each fault.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

import pytest

from raftkv.client import (
    AsyncClient,
    Client,
    ConditionFailed,
    Guard,
    Leadership,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    Put,
)
from raftkv.local import LocalCluster
from raftkv.recipes import (
    Barrier,
    Counter,
    DoubleBarrier,
    Instance,
    LeaderTask,
    PriorityQueue,
    Queue,
    ReadWriteLock,
    Registry,
    Semaphore,
    blocking,
)
from tests.integration.recipes.faults import expire
from tests.support.etcd_user import url
from tests.support.kinds import ETCD_USER
from tests.support.load import Pace
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration

# No test waits for a lease to expire. The TTL only has to outlast an election and a stalled machine.
TTL_S = 9.0


@pytest.fixture(params=["raftkv", ETCD_USER])
def raftkv_or_etcd(request: pytest.FixtureRequest, cluster_of_kind: Callable[[str], LocalCluster]) -> LocalCluster:
    return cluster_of_kind(request.param)


@pytest.fixture
def endpoints(raftkv_or_etcd: LocalCluster) -> str:
    return url(raftkv_or_etcd)


async def put_surely(client: AsyncClient, key: str, value: str, guard: Guard) -> None:
    """Put a value under a lock, and repeat the put if its outcome is unknown, which only etcd may cause."""
    while True:
        try:
            await client.put(key, value, guards=[guard])
        except OutcomeUnknown:
            if client.is_raftkv:
                raise
        else:
            return


async def kill_leader(cluster: LocalCluster) -> None:
    (name,) = await asyncio.to_thread(cluster.kill, "leader")
    await asyncio.to_thread(cluster.restart, name)


@pytest.mark.failover
async def test_a_semaphore_never_has_too_many_while_leaders_die(
    client: AsyncClient, other: AsyncClient, raftkv_or_etcd: LocalCluster
) -> None:
    inside, most, turns = 0, 0, 0
    pace = Pace()

    async def work(mine: AsyncClient) -> None:
        nonlocal inside, most, turns
        semaphore = Semaphore(mine, "s", 3, TTL_S)
        while await pace.next_turn():
            async with semaphore.permit() as permit:
                inside += 1
                most = max(most, inside)
                await put_surely(mine, f"work/{permit.fence}", "x", permit.guard())
                permit.check()
                inside -= 1
                turns += 1

    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        for number in range(8):
            group.create_task(work(client if number % 2 else other))
        await pace.kill_and_restart(raftkv_or_etcd, "leader", "leader")
        await eventually(lambda: most == 3 and turns > 8)
        pace.stop()
    assert most == 3
    # Each turn has written a key of its own, so no two turns had the same fencing token.
    assert len(await client.range("work/", prefix=True)) == turns
    assert (await client.range("s/.semaphore/place/", prefix=True)).count == 0


@pytest.mark.failover
async def test_writers_exclude_while_leaders_die(
    client: AsyncClient, other: AsyncClient, raftkv_or_etcd: LocalCluster
) -> None:
    """A writer changes two keys one after the other, and no reader ever sees them differ."""
    pace = Pace()
    written = seen = 0

    async def write(mine: AsyncClient) -> None:
        nonlocal written
        while await pace.next_turn():
            async with ReadWriteLock(mine, "rw", TTL_S).write() as held:
                for key in ("left", "right"):
                    await put_surely(mine, key, str(held.fence), held.guard())
                written += 1

    async def read(mine: AsyncClient) -> None:
        nonlocal seen
        while await pace.next_turn():
            async with ReadWriteLock(mine, "rw", TTL_S).read():
                left = await mine.get("left")
                await asyncio.sleep(0.005)
                right = await mine.get("right")
                assert (left and left.value) == (right and right.value)
                seen += 1

    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        for number in range(6):
            mine = client if number % 2 else other
            group.create_task(read(mine) if number % 3 else write(mine))
        await pace.kill_and_restart(raftkv_or_etcd, "leader", "leader")
        await eventually(lambda: written > 3 and seen > 3)
        pace.stop()


async def test_a_lost_permit_cancels_the_body_and_its_guard_is_refused(client: AsyncClient, other: AsyncClient) -> None:
    guards = []

    async def hold() -> None:
        async with Semaphore(client, "s", 1, TTL_S).permit() as permit:
            guards.append(permit.guard())
            await expire(other, permit.key)
            await asyncio.sleep(60)

    async with asyncio.timeout(30):
        with pytest.raises(LockLost):
            await hold()
    with pytest.raises(LockLost):
        await other.put("x", "1", guards=guards)
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


@pytest.mark.failover
async def test_a_queue_hands_out_each_item_once_while_leaders_die(
    client: AsyncClient, other: AsyncClient, raftkv_or_etcd: LocalCluster
) -> None:
    """Each acknowledged item is done exactly once. An item whose put has an unknown outcome is done at most once."""
    pace = Pace()
    put: list[list[str]] = [[] for _ in range(2)]
    done: list[str] = []
    in_doubt: set[str] = set()

    async def produce(number: int, mine: AsyncClient) -> None:
        queue = Queue(mine, "q")
        while await pace.next_turn():
            text = f"{number}/{len(put[number])}"
            put[number].append(text)
            try:
                await queue.put(text)
            except OutcomeUnknown:
                assert not mine.is_raftkv
                in_doubt.add(text)
            await asyncio.sleep(0.02)

    async def consume(mine: AsyncClient) -> None:
        queue = Queue(mine, "q")
        while True:
            async with queue.take(ttl=TTL_S) as job:
                text = job.item.text
                if text == "end":
                    return
                await job.done(Put(f"done/{text}", "x"))
                done.append(text)

    async with asyncio.timeout(100), asyncio.TaskGroup() as group:
        consumers = [group.create_task(consume(client if n % 2 else other)) for n in range(4)]
        producers = [group.create_task(produce(n, client if n else other)) for n in range(2)]
        await pace.kill_and_restart(raftkv_or_etcd, "leader", "leader")
        await eventually(lambda: len(done) > 10)
        pace.stop()
        await asyncio.wait(producers)
        for _ in consumers:
            await Queue(client, "q").put("end")
    assert sorted(done) == sorted(text for text in put[0] + put[1] if text in done or text not in in_doubt)
    results = [item async for item in client.scan("done/")]
    assert len(results) == len(done)
    assert {item.version for item in results} == {1}
    assert await Queue(client, "q").size() == 0


async def test_an_item_whose_consumer_is_lost_is_handed_out_again(client: AsyncClient, other: AsyncClient) -> None:
    queue, theirs = Queue(client, "q"), Queue(other, "q")
    await queue.put("job")

    async def work() -> None:
        async with queue.take(ttl=TTL_S) as job:
            fences.append(job.fence)
            guards.append(job.guard())
            await expire(other, job.key)
            await asyncio.sleep(60)

    fences: list[int] = []
    guards: list[object] = []
    async with asyncio.timeout(30):
        with pytest.raises(LockLost):
            await work()
        async with theirs.take(ttl=TTL_S) as job:
            assert job.value == b"job"
            assert job.fence > fences[0]
    with pytest.raises(LockLost):
        await client.put("x", "1", guards=guards)  # type: ignore[arg-type]
    assert await queue.size() == 0


async def test_a_queue_is_first_in_first_out_and_priorities_go_first(client: AsyncClient, other: AsyncClient) -> None:
    queue = Queue(client, "q")
    for number in range(10):
        await Queue(client if number % 2 else other, "q").put(str(number))
    assert [(await queue.get()).text for _ in range(10)] == [str(number) for number in range(10)]
    urgent = PriorityQueue(client, "q")
    for priority in (5, 1, 65_535, 1, 0):
        await urgent.put(str(priority), priority=priority)
    assert [(await urgent.get(timeout=5)).text for _ in range(5)] == ["0", "1", "1", "5", "65535"]
    with pytest.raises(TimeoutError):
        await urgent.get(timeout=0.2)


@pytest.mark.failover
async def test_a_counter_counts_every_change_while_leaders_die(
    client: AsyncClient, other: AsyncClient, raftkv_or_etcd: LocalCluster
) -> None:
    pace = Pace()
    added = in_doubt = 0

    async def add(mine: AsyncClient) -> None:
        nonlocal added, in_doubt
        counter = Counter(mine, "c")
        while await pace.next_turn():
            try:
                await counter.add(2)
                added += 2
            except OutcomeUnknown:
                assert not mine.is_raftkv
                in_doubt += 2

    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        for number in range(6):
            group.create_task(add(client if number % 2 else other))
        await pace.kill_and_restart(raftkv_or_etcd, "leader", "leader")
        await eventually(lambda: added > 20)
        pace.stop()
    assert added <= await Counter(client, "c").value() <= added + in_doubt
    with pytest.raises(ConditionFailed) as caught:
        await Counter(client, "c").add(-added - in_doubt - 1, at_least=0)
    assert caught.value.code == "OUT_OF_BOUNDS"


@pytest.mark.failover
async def test_a_barrier_lets_all_go_through_the_death_of_a_leader(
    client: AsyncClient, other: AsyncClient, raftkv_or_etcd: LocalCluster
) -> None:
    barrier = Barrier(client, "b")
    assert await barrier.close()
    assert not await Barrier(other, "b").close()
    with pytest.raises(TimeoutError):
        await barrier.wait(timeout=0.2)
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        waiting = [group.create_task(Barrier(client if n % 2 else other, "b").wait()) for n in range(6)]
        await kill_leader(raftkv_or_etcd)
        assert not any(task.done() for task in waiting)
        assert await barrier.open()
    await barrier.wait()
    async with client.lease(TTL_S) as lease:
        await barrier.close(lease=lease.id)
        waiter = asyncio.create_task(barrier.wait(timeout=20))
        await asyncio.sleep(0.1)
    # The barrier opens because the lease under which it was closed has ended.
    await waiter


@pytest.mark.failover
async def test_parties_meet_and_part_through_the_death_of_a_leader(
    client: AsyncClient, other: AsyncClient, raftkv_or_etcd: LocalCluster
) -> None:
    parties = 5
    # A party notes an even stage outside the barrier and an odd one inside, so the stages of all parties must rise.
    stages: list[int] = []

    async def take_part(number: int) -> None:
        for turn in range(4):
            stages.append(2 * turn)
            async with DoubleBarrier(client if number % 2 else other, "d", parties, TTL_S):
                stages.append(2 * turn + 1)
                await asyncio.sleep(0.05 * number)
                stages.append(2 * turn + 1)
            stages.append(2 * turn + 2)

    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        for number in range(parties):
            group.create_task(take_part(number))
        await kill_leader(raftkv_or_etcd)
    # Nobody was inside before all had come, and nobody was outside before all were done.
    assert stages == sorted(stages)
    # Each party has noted four stages in each of four turns.
    assert len(stages) == parties * 16


async def test_one_leads_at_a_time_and_work_goes_on_when_it_is_lost(
    client: AsyncClient, other: AsyncClient, raftkv_or_etcd: LocalCluster
) -> None:
    """Three tasks make 60 steps, and the leader loses its lease twice. No step follows one of a later leader."""
    # Each step has the fencing token and the number of its leader.
    steps: list[tuple[int, int]] = []

    def work_of(number: int, mine: AsyncClient) -> LeaderTask[None]:
        async def work(leadership: Leadership) -> None:
            while len(steps) < 60:
                await put_surely(mine, "step", str(number), leadership.guard())
                steps.append((leadership.fence, number))
                if len(steps) in (20, 40):
                    await expire_wire(mine, leadership.key)
                await asyncio.sleep(0.03)

        return LeaderTask(mine, "boss", work, value=str(number), ttl=TTL_S)

    async def expire_wire(mine: AsyncClient, key: bytes) -> None:
        """Revoke the lease of a leadership's key, which includes the client's namespace."""
        await expire(mine, key.removeprefix(mine.namespace))

    tasks = [work_of(number, client if number % 2 else other) for number in range(3)]
    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        for task in tasks:
            group.create_task(task.run())
        await kill_leader(raftkv_or_etcd)
    assert [fence for fence, _ in steps] == sorted(fence for fence, _ in steps)
    assert len({fence for fence, _ in steps}) >= 3
    assert not any(task.leading for task in tasks)


async def test_an_instance_comes_back_by_itself_and_followers_see_it(
    client: AsyncClient, other: AsyncClient, raftkv_or_etcd: LocalCluster
) -> None:
    seen: list[tuple[Instance, ...]] = []
    registry = Registry(client)

    async def follow() -> None:
        """Record the instances until the updated instance has left."""
        async for instances in Registry(other).follow("billing"):
            seen.append(instances)
            if len(seen) > 1 and not instances and "zone" in str(seen[-2]):
                return

    async def told_of(metadata: dict[str, str]) -> None:
        # Only the latest state counts, because a follower may skip states that came and went between two reads.
        await eventually(lambda: bool(seen and seen[-1] and seen[-1][0].metadata == metadata))

    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        group.create_task(follow())
        await eventually(lambda: seen == [()])
        async with registry.register("billing", "10.0.0.7:80", id="one", ttl=TTL_S) as registration:
            with pytest.raises(ConditionFailed) as caught:
                async with Registry(other).register("billing", "10.0.0.8:80", id="one"):
                    raise AssertionError("must not be entered")
            assert caught.value.code == "INSTANCE_TAKEN"
            await told_of({})
            await kill_leader(raftkv_or_etcd)
            assert registration.registered.is_set()
            await expire(other, b"services/.registry/billing/one")
            await registration.lost.wait()
            await registration.registered.wait()
            assert registration.losses == 1
            await registration.update(metadata={"zone": "b"})
            assert await Registry(other).instances("billing") == (
                Instance("billing", "one", "10.0.0.7:80", {"zone": "b"}),
            )
            assert await registry.services() == ("billing",)
            await told_of({"zone": "b"})
    assert await registry.instances("billing") == ()


@pytest.mark.parametrize("raftkv_or_etcd", ["raftkv"], indirect=True)
@pytest.mark.failover
def test_a_prefix_is_followed_through_a_dead_leader_and_a_compaction(
    raftkv_client: Client, raftkv_or_etcd: LocalCluster
) -> None:
    """A follower misses no revision in a failover, and gets the complete differences after a compaction.

    It runs only on raftkv, because its writer does not expect unknown outcomes.
    """
    seen: list[dict[bytes, bytes]] = []
    compacted, complete = threading.Event(), threading.Event()
    # The follower builds this copy of the keys from the differences alone.
    built: dict[bytes, bytes] = {}

    def reload() -> None:
        for state in blocking.follow(client, "config/"):
            if state.get("config/stop-reading"):
                compacted.wait(60)
            built.update({item.key: item.value for item in state.changed})
            for key in state.deleted:
                del built[key]
            seen.append({item.key: item.value for item in state.items.values()})
            assert built == seen[-1]
            if state.get("config/end"):
                complete.set()

    with Client(raftkv_or_etcd.endpoints, timeout=20, namespace=raftkv_client.namespace) as client:
        client.put("config/a", "0")
        thread = threading.Thread(target=reload)
        thread.start()
        for number in range(1, 20):
            client.put("config/a", str(number))
            if number == 10:
                (name,) = raftkv_or_etcd.kill("leader")
        raftkv_or_etcd.restart(name)
        client.put("config/stop-reading", "")
        # The follower now pauses. These are more batches than its watch keeps, so the compaction overtakes the watch.
        for _ in range(100):
            client.put("config/b", b"x" * 20_000)
        client.delete("config/", prefix=True)
        client.compact(client.put("config/end", "").revision)
        compacted.set()
        assert complete.wait(60)
    thread.join(20)
    assert not thread.is_alive()
    assert seen[-1] == {b"config/end": b""}
    # Before its pause, the follower has seen every value of "config/a" since its first read.
    numbers = [int(state[b"config/a"]) for state in seen if b"config/b" not in state and b"config/a" in state]
    assert sorted(set(numbers)) == list(range(numbers[0], 20))


def test_the_blocking_twins_do_all_of_it(blocking_client: Client) -> None:
    """Each blocking recipe works in its basic use. The paragraphs are independent of each other."""
    client = blocking_client
    inside, most = 0, 0
    guard = threading.Lock()
    semaphore = blocking.Semaphore(client, "s", 2)
    two = threading.Barrier(2, timeout=60)

    def work() -> None:
        nonlocal inside, most
        with semaphore.permit():
            with guard:
                inside += 1
                most = max(most, inside)
            client.put("x", "1")
            two.wait()
            with guard:
                inside -= 1

    threads = [threading.Thread(target=work) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert most == 2
    assert semaphore.holders() == ()

    lock = blocking.ReadWriteLock(client, "rw")
    with lock.read() as first, lock.read() as second:
        assert first.fence != second.fence
        with pytest.raises(LockTimeout):
            lock.write(timeout=0.2).acquire()
    with lock.write() as held:
        client.put("x", "2", guards=[held.guard()])
        client.delete(held.key)
        assert held.lost.wait(20)
        with pytest.raises(LockLost):
            held.check()
        with pytest.raises(LockLost):
            held.release()

    barrier = blocking.Barrier(client, "b")
    assert barrier.close()
    assert barrier.is_closed()
    assert barrier.open()
    barrier.wait(timeout=5)
    with blocking.DoubleBarrier(client, "d", 1) as party:
        party.check()

    queue = blocking.Queue(client, "q")
    queue.put("a")
    queue.put("b")
    assert queue.get().value == b"a"
    with queue.take() as job:
        job.done(Put("result", job.value))
    assert queue.size() == 0
    urgent = blocking.PriorityQueue(client, "p")
    urgent.put("later")
    urgent.put("now", priority=0)
    assert urgent.get().value == b"now"

    counter = blocking.Counter(client, "c")
    counter.set(5)
    assert counter.add(-2, at_least=0) == 3
    assert counter.value() == 3

    assert blocking.LeaderTask(client, "boss", lambda leadership: leadership.fence).run() > 0

    ran = threading.Event()
    tasks = [blocking.ScheduledTask(client, "job", lambda run: ran.set(), every=0.2) for _ in range(2)]
    threads = [threading.Thread(target=task.run) for task in tasks]
    for thread in threads:
        thread.start()
    assert ran.wait(60)
    # One task leads and the other waits, and `stop` must end both.
    for task in tasks:
        task.stop()
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive()

    registry = blocking.Registry(client)
    with registry.register("billing", "here", id="1") as registration:
        assert registration.registered
        assert [instance.address for instance in registry.instances("billing")] == ["here"]
        registration.update(address="there")
        follower = registry.follow("billing")
        assert next(follower)[0].address == "there"
        assert registry.services() == ("billing",)
