"""The SDK against real nodes: what its callers see while nodes are killed, frozen, stopped and restarted.

`raftkv_cluster` is three nodes that the tests share, and the clients have a key prefix for each test. Tasks loop on
`pace.next_turn()`. `pace.wait_turns()` waits until each task has finished further calls, and `pace.slowly()` makes the
tasks rest between calls. `pace.kill_and_restart` kills nodes one at a time, and waits for progress at each step.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv.client import (
    AsyncClient,
    Client,
    Compacted,
    ConditionFailed,
    FutureRevision,
    Get,
    InvalidRequest,
    Key,
    LeaseNotFound,
    NoLeader,
    Put,
    RequestTooLarge,
)
from raftkv.local import LocalCluster
from tests.support.load import Pace
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.integration


@contextlib.asynccontextmanager
async def busy(client: AsyncClient) -> AsyncIterator[Pace]:
    """Run ten writers and five readers during the block. Any error of theirs fails the test, as does a lost write."""
    pace = Pace(rest_s=0.02)
    acknowledged = {}

    async def write(writer: int) -> None:
        while await pace.next_turn():
            key = f"load/{writer}/{len(acknowledged)}"
            await client.put(key, key)
            acknowledged[key] = key
            await asyncio.sleep(0.01)

    async def read() -> None:
        while await pace.next_turn():
            assert await client.get("ready") is not None
            await asyncio.sleep(0.01)

    await client.put("ready", "yes")
    async with asyncio.TaskGroup() as group:
        for caller in (*map(write, range(10)), *(read() for _ in range(5))):
            group.create_task(caller)
        await pace.wait_turns(10)
        yield pace
        await pace.wait_turns()
        pace.stop()
    assert {item.key.decode(): item.text async for item in client.scan("load/")} == acknowledged


@pytest.mark.failover
async def test_killing_the_leader_is_not_noticed(client: AsyncClient, raftkv_cluster: LocalCluster) -> None:
    waited_s = []
    async with busy(client) as pace:
        for _ in range(3):
            dead = await asyncio.to_thread(raftkv_cluster.kill, "leader")
            killed_at = time.monotonic()
            await pace.wait_turns(1)
            waited_s.append(time.monotonic() - killed_at)
            with pace.slowly():
                await asyncio.to_thread(raftkv_cluster.restart, *dead)
            await pace.wait_turns()
    # This is the median. A stall of the machine shows in one of the three waits, and a slow failover in all.
    assert sorted(waited_s)[1] < 2.0, waited_s


@pytest.mark.failover
async def test_stopping_each_node_in_order_is_not_noticed(client: AsyncClient, raftkv_cluster: LocalCluster) -> None:
    """In a rolling restart, a stopping node finishes its calls, and its health status sends new ones elsewhere."""
    async with busy(client) as pace:
        for name in raftkv_cluster.names:
            await asyncio.to_thread(raftkv_cluster.stop, name)
            await pace.wait_turns()
            with pace.slowly():
                await asyncio.to_thread(raftkv_cluster.restart, name)
            await pace.wait_turns()


@pytest.mark.failover
async def test_freezing_the_leader_is_not_noticed(client: AsyncClient, raftkv_cluster: LocalCluster) -> None:
    async with busy(client) as pace:
        frozen = await asyncio.to_thread(raftkv_cluster.pause, "leader")
        # The callers make progress while the leader is still frozen.
        await pace.wait_turns()
        with pace.slowly():
            await asyncio.sleep(2.0)
        await pace.wait_turns()
        await asyncio.to_thread(raftkv_cluster.resume, *frozen)


async def test_killing_the_followers_one_by_one_is_not_noticed(
    client: AsyncClient, raftkv_cluster: LocalCluster
) -> None:
    """Calls whose answers die with a follower are repeated on another node."""
    async with busy(client) as pace:
        leader = await asyncio.to_thread(raftkv_cluster.wait_leader)
        await pace.kill_and_restart(raftkv_cluster, *(name for name in raftkv_cluster.names if name != leader))


@pytest.mark.failover
async def test_without_a_quorum_reads_say_so_and_stale_reads_work(
    client: AsyncClient, raftkv_cluster: LocalCluster
) -> None:
    await client.put("ready", "yes")
    # After these linearizable reads, whichever node survives has the key.
    for endpoint in client.endpoints:
        async with AsyncClient(endpoint, timeout=30) as one:
            await one.get("any")
    await asyncio.to_thread(raftkv_cluster.kill, "followers")
    # The old leader steps down when it has missed its followers.
    await eventually(lambda: "no leader" in {row.role for row in raftkv_cluster.status()})
    started = time.monotonic()
    with pytest.raises(NoLeader) as caught:
        await client.get("ready", timeout=3)
    # The call keeps trying until its timeout.
    assert time.monotonic() - started > 2.9
    assert isinstance(caught.value, TimeoutError)
    stale = await client.get("ready", serializable=True)
    assert stale is not None
    statuses = await client.cluster.status(timeout=20)
    # The two dead nodes have no status.
    assert [status.status is None for status in statuses].count(True) == 2
    # A read with a long timeout waits, and is answered when the nodes are back.
    waiting = asyncio.create_task(client.get("ready", timeout=60))
    exited = [row.name for row in raftkv_cluster.status() if row.process == "exited"]
    for name in exited:
        await asyncio.to_thread(raftkv_cluster.restart, name, wait=False)
    assert (await waiting) is not None


async def test_refusals_have_their_own_errors(client: AsyncClient) -> None:
    revision = (await client.put("k", "v")).revision
    with pytest.raises(FutureRevision) as future:
        await client.get("k", revision=revision + 1000)
    assert future.value.code == "FUTURE_REVISION"
    await client.compact(revision)
    with pytest.raises(Compacted) as compacted:
        await client.get("k", revision=revision - 1)
    assert compacted.value.compact_revision == revision
    with pytest.raises(LeaseNotFound):
        await client.put("k", "v", lease=12345)
    with pytest.raises(ConditionFailed):
        await client.put("none", "", ignore_value=True)
    # The node refuses the first size, and gRPC's limit on messages the second. A transaction may have 128 operations.
    with pytest.raises(RequestTooLarge):
        await client.put("k", b"x" * 1_600_000)
    with pytest.raises(RequestTooLarge):
        await client.put("k", b"x" * 3_000_000)
    with pytest.raises(InvalidRequest, match="duplicate key") as duplicate:
        await client.txn().then(Put("t", "1"), Put("t", "2")).commit()
    assert duplicate.value.code == "DUPLICATE_KEY"
    with pytest.raises(InvalidRequest, match="too many operations"):
        await client.txn().then(*(Put(f"m{number}", "") for number in range(129))).commit()
    assert (await client.get("k")).text == "v"  # type: ignore[union-attr]


async def test_everything_a_client_does(client: AsyncClient, tmp_path) -> None:
    """Transactions, concurrent updates, paged scans, a change of the leader and maintenance work without a failure."""
    first = await client.txn().when(Key("t").version == 0).then(Put("t", "1"), Get("t")).commit()
    assert first.succeeded
    await asyncio.gather(*(client.update("n", _add_one, max_retries=100) for _ in range(20)))
    assert (await client.get("n")).text == "20"  # type: ignore[union-attr]
    for number in range(30):
        await client.put(f"s/{number:02}", str(number))
    assert [item.text async for item in client.scan("s/", page_size=7)] == [str(number) for number in range(30)]
    members = await client.cluster.members()
    leader = next(s.status.leader for s in await client.cluster.status() if s.status)
    target = next(member for member in members if member.id != leader)
    await client.cluster.move_leader(target.name)
    await client.put("k", "v")
    # Wait until every node names the new leader.
    while {s.status.leader for s in await client.cluster.status() if s.status} != {target.id}:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    for endpoint in client.endpoints:
        async with AsyncClient(endpoint, timeout=20) as one:
            # After this linearizable read, the node has applied the put.
            await one.get("k")
    revision = (await client.get("k")).mod_revision  # type: ignore[union-attr]
    assert len({hashed.hash for hashed in await client.maintenance.hash_kv(revision)}) == 1
    assert await client.maintenance.alarms() == ()
    assert len(await client.maintenance.defragment(timeout=60)) == 3
    saved = await client.maintenance.save_snapshot(tmp_path / "snap", timeout=60)
    # As in etcd, a backup is a whole number of 512-byte blocks followed by a SHA-256 hash.
    assert saved.size_bytes % 512 == 32
    assert client.stats().failures == 0


def _add_one(item) -> str:
    return str(int(item.text) + 1 if item else 1)


@pytest.mark.failover
def test_the_blocking_client_from_threads_through_a_failover(
    blocking_client: Client, raftkv_cluster: LocalCluster
) -> None:
    """Eight threads put 50 keys each, and the leader is killed after the first put."""
    client = blocking_client
    with ThreadPoolExecutor(8) as pool:
        work: Callable[[int], object] = lambda number: [  # noqa: E731
            client.put(f"{number}/{n}", str(n)) for n in range(50)
        ]
        futures = [pool.submit(work, number) for number in range(8)]
        until(lambda: client.get("0/0"))
        raftkv_cluster.kill("leader")
        for future in futures:
            future.result(60)
        assert client.range("", prefix=True, count_only=True).count == 400
