"""Leases, watches, locks, elections and guards of the SDK on a real etcd, whose members are killed and frozen.

`etcd` is three members that the tests share. `client` and `other` are two async clients of it. The holder and the
waiters of a lock NAME each have one key under NAME/.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client import (
    AsyncClient,
    Compacted,
    Guard,
    Key,
    LeaseNotFound,
    LeaseState,
    LockLost,
    LockTimeout,
    NotLeading,
    OutcomeUnknown,
    Put,
    Unavailable,
    clock,
)
from raftkv.local import LocalCluster
from tests.support.clusters import etcdctl_environment
from tests.support.waiting import eventually

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration]


@pytest.fixture
def endpoints(etcd: LocalCluster) -> tuple[str, ...]:
    """Make `client` and `other` connect to etcd."""
    return etcd.endpoints


@pytest.fixture
def raftkv_namespace() -> str:
    """Give the clients no key prefix, because other programs share their keys."""
    return ""


async def put_surely(client: AsyncClient, key: str, value: str) -> None:
    """Repeat a put until it is acknowledged. It may be applied twice, so each key must get only one value."""
    while True:
        try:
            await client.put(key, value)
        except OutcomeUnknown, Unavailable:
            continue
        return


# --- leases -----------------------------------------------------------------------------------------------------------


async def test_a_lease_is_kept_alive_and_revoked_with_its_keys(client: AsyncClient) -> None:
    async with client.lease(6) as lease:
        await client.put("lease/a", "1", lease=lease.id)
        assert lease.id in await client.leases()
        # The wait is longer than the TTL, so only renewals can keep the lease.
        await asyncio.sleep(7)
        lease.check()
        assert 0 < lease.remaining() < 6
        assert await client.get("lease/a") is not None
        assert (await client.lease_info(lease.id, keys=True)).keys == (b"lease/a",)
    assert await client.get("lease/a") is None
    assert lease.state is LeaseState.LOST
    with pytest.raises(LeaseNotFound):
        await client.lease_info(lease.id)
    with pytest.raises(LeaseNotFound):
        await client.revoke_lease(lease.id)


async def test_a_revoked_lease_is_lost_within_a_renewal(client: AsyncClient, other: AsyncClient) -> None:
    lease = await client.lease(6)
    await other.revoke_lease(lease.id)
    async with asyncio.timeout(20):
        await lease.lost.wait()
    assert lease.remaining() == 0


async def test_a_lease_nobody_keeps_runs_out_and_was_lost_before(client: AsyncClient) -> None:
    """The holder of a lease without renewals counts it as lost no later than etcd deletes its key."""
    lease = await client.lease(6, keep_alive=False)
    put = await client.put("lease/b", "1", lease=lease.id)
    async with client.watch("lease/b", start_revision=put.revision + 1) as watch:
        async with asyncio.timeout(30):
            event = await anext(watch)
        assert event.kind == "delete"
        assert lease.state is LeaseState.LOST


async def test_leases_outlive_the_death_of_any_node(etcd: LocalCluster, client: AsyncClient) -> None:
    async with client.lease(12) as lease:
        # Each round waits for a renewal while its member is dead. The three rounds together outlast the first TTL.
        for name in etcd.names:
            etcd.kill(name)
            killed = clock.now()
            await eventually(lambda since=killed: lease._confirmed > since or lease.lost.is_set())
            await asyncio.to_thread(etcd.restart, name)
            lease.check()


# --- watches ----------------------------------------------------------------------------------------------------------


async def test_a_watch_sees_everything_once_and_in_order(client: AsyncClient) -> None:
    async with client.watch("w/", prefix=True, prev=True) as watch:
        await client.put("w/a", "1")
        await client.put("elsewhere", "x")
        await client.txn().then(Put("w/a", "2"), Put("w/b", "3")).commit()
        await client.delete("w/a")
        events = [await anext(watch) for _ in range(4)]
    assert [(e.kind, e.key, e.value) for e in events] == [
        ("put", b"w/a", b"1"), ("put", b"w/a", b"2"), ("put", b"w/b", b"3"), ("delete", b"w/a", b""),
    ]  # fmt: skip
    assert events[1].revision == events[2].revision
    assert events[1].previous is not None
    assert events[1].previous.value == b"1"
    assert events[3].previous is not None
    assert events[3].previous.value == b"2"


async def test_filters_namespaces_and_history(client: AsyncClient) -> None:
    mine = client.with_options(namespace="ns/")
    first = (await mine.put("a", "1")).revision
    await mine.delete("a")
    await mine.put("a", "2")
    async with mine.watch("a", start_revision=first, filters=["nodelete"]) as watch:
        events = [await anext(watch) for _ in range(2)]
    assert [(e.key, e.value) for e in events] == [(b"a", b"1"), (b"a", b"2")]
    async with mine.watch("a", start_revision=first, filters=["noput"]) as watch:
        assert (await anext(watch)).kind == "delete"
    # This watch starts at a future revision, which is that of the second put from now.
    future = (await mine.put("a", "3")).revision + 2
    async with mine.watch("a", start_revision=future) as watch:
        await mine.put("a", "4")
        await mine.put("a", "5")
        assert (await anext(watch)).value == b"5"


async def test_compacted_history_is_said_not_skipped(client: AsyncClient) -> None:
    first = (await client.put("c", "1")).revision
    last = (await client.put("c", "2")).revision
    await client.compact(last)
    # After a linearizable read on each member, whichever member serves the watch has applied the compaction.
    for endpoint in client.endpoints:
        async with AsyncClient(endpoint) as one:
            await one.get("c")
    async with client.watch("c", start_revision=first) as watch:
        with pytest.raises(Compacted) as caught:
            await anext(watch)
    assert caught.value.compact_revision == last


async def test_a_watch_loses_nothing_while_every_node_dies_once(etcd: LocalCluster, client: AsyncClient) -> None:
    """In each of three rounds of 40 writes, another member is dead from the 20th write until the 35th."""
    seen: list[bytes] = []
    total = 120
    async with client.watch("kill/", prefix=True) as watch:

        async def look() -> None:
            async for event in watch:
                seen.append(event.key)
                if event.key == b"kill/end":
                    return

        async with asyncio.timeout(120), asyncio.TaskGroup() as group:
            group.create_task(look())
            for number in range(total):
                if number % 40 == 20:
                    await asyncio.to_thread(etcd.wait_healthy)
                    etcd.kill(etcd.names[number // 40])
                if number % 40 == 35:
                    etcd.restart(etcd.names[number // 40], wait=False)
                await put_surely(client, f"kill/{number:04d}", "x")
                await asyncio.sleep(0.01)
            await put_surely(client, "kill/end", "x")
    # `put_surely` may have written a key twice.
    keys = list(dict.fromkeys(seen))
    assert keys == [b"kill/%04d" % number for number in range(total)] + [b"kill/end"]


async def test_a_watch_leaves_a_frozen_node(etcd: LocalCluster, client: AsyncClient) -> None:
    async with client.watch("frozen") as watch:
        name = etcd.names[etcd.endpoints.index(watch.endpoint)]
        etcd.pause(name)
        try:
            await put_surely(client, "frozen", "1")
            async with asyncio.timeout(15):
                assert (await anext(watch)).value == b"1"
        finally:
            etcd.resume(name)


# --- locks ------------------------------------------------------------------------------------------------------------


async def test_a_lock_excludes_and_fences_grow(client: AsyncClient, other: AsyncClient) -> None:
    inside = 0
    fences: list[int] = []

    async def worker(mine: AsyncClient) -> None:
        nonlocal inside
        async with mine.lock("jobs", ttl=10) as lock:
            inside += 1
            assert inside == 1
            lock.check()
            fences.append(lock.fence)
            await asyncio.sleep(0.01)
            inside -= 1

    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        for number in range(16):
            group.create_task(worker(client if number % 2 else other))
    assert fences == sorted(set(fences))
    assert len(fences) == 16
    assert len(await client.range("jobs/", prefix=True)) == 0


async def test_a_lock_that_is_not_free_in_time_raises_and_leaves_the_queue(
    client: AsyncClient, other: AsyncClient
) -> None:
    async with client.lock("busy"):
        with pytest.raises(LockTimeout):
            async with other.lock("busy", timeout=0.3):
                raise AssertionError("must not be entered")
        # The wait is shorter than the default TTL, so the waiter's lease must have been revoked.
        async with asyncio.timeout(9):
            while len(await client.range("busy/", prefix=True)) > 1:  # noqa: ASYNC110 - the revocation is on its way
                await asyncio.sleep(0.02)


async def test_a_lock_is_tried_and_its_delay_is_the_clusters(client: AsyncClient, other: AsyncClient) -> None:
    """`lock_delay` lengthens the lease in the cluster to 5 + 20 s, while the holder relies only on the TTL of 5 s.

    With `timeout=0`, a taken lock raises at once and leaves no key, and a released lock is granted without the delay.
    """
    async with client.lock("try", ttl=5, timeout=0, lock_delay=20) as lock:
        item = await client.get(lock.key)
        assert item is not None
        assert (await client.lease_info(item.lease)).granted_s == 25
        assert lock.remaining() < 5
        with pytest.raises(LockTimeout):
            await other.lock("try", timeout=0).acquire()
        assert len(await client.range("try/", prefix=True)) == 1
    async with other.lock("try", timeout=0):
        pass


async def test_losing_the_lock_cancels_the_body_and_is_told(client: AsyncClient, other: AsyncClient) -> None:
    """The lock's key is deleted. The body is cancelled, the block raises `LockLost`, and the task runs on."""
    cancelled = False
    lock = client.lock("lose", ttl=6)

    async def hold() -> None:
        nonlocal cancelled
        async with lock:
            guards.append(lock.guard())
            await other.delete(lock.key)
            try:
                await asyncio.sleep(30)
            except asyncio.CancelledError:
                cancelled = True
                raise

    guards: list[Guard] = []
    with pytest.raises(LockLost):
        await hold()
    assert cancelled
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    with pytest.raises(LockLost):
        await client.put("guarded", "1", guards=guards)


async def test_guards_on_etcd_are_done_by_transactions(client: AsyncClient, other: AsyncClient) -> None:
    async with client.lock("g") as lock:
        guards = [lock.guard()]
        put = await client.put("g-data", "1", guards=guards)
        again = await client.put("g-data", "2", if_revision=put.revision, guards=guards)
        result = await client.txn(guards=guards).when(Key("g-data").value == b"9").then(Put("g-data", "0")).commit()
        assert not result.succeeded
        assert (await client.delete("g-data", guards=guards)).deleted == 1
        assert again.revision > put.revision
    with pytest.raises(LockLost):
        await other.put("g-data", "3", guards=guards)
    with pytest.raises(LockLost):
        await other.txn(guards=guards).then(Put("g-data", "3")).commit()
    assert await client.get("g-data") is None


async def test_etcdctl_takes_part_in_the_same_queue(etcd: LocalCluster, client: AsyncClient) -> None:
    async with client.lock("shared") as lock:
        process = await asyncio.create_subprocess_exec(
            "etcdctl", "lock", "shared", "echo", "got it",
            stdout=asyncio.subprocess.PIPE, env=etcdctl_environment(etcd.endpoints),
        )  # fmt: skip
        # This waits until etcdctl has joined the queue.
        async with client.watch("shared/", prefix=True, start_revision=lock.fence + 1) as queue:
            await anext(queue)
        # A wrong grant would show during this pause.
        await asyncio.sleep(0.2)
        assert process.returncode is None
        lock.check()
    async with asyncio.timeout(60):
        out, _ = await process.communicate()
    assert b"got it" in out


# --- elections --------------------------------------------------------------------------------------------------------


async def test_leadership_passes_on_and_is_observed(client: AsyncClient, other: AsyncClient) -> None:
    ours = client.election("boss", ttl=30)
    theirs = other.election("boss", ttl=30)
    values: list[bytes] = []

    async def observe() -> None:
        async for leader in theirs.observe():
            values.append(leader.value)
            if leader.value == b"two":
                return

    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        group.create_task(observe())
        async with ours.campaign("one") as leadership:
            leader = await theirs.leader()
            assert leader is not None
            assert leader.value == b"one"
            second = theirs.campaign("two")
            candidate = group.create_task(second.acquire())
            await leadership.proclaim("one, still")
            # An observer may miss a value that comes and goes quickly, so the leader stays until this one was seen.
            await eventually(lambda: b"one, still" in values)
            assert not candidate.done()
        with pytest.raises(NotLeading):
            await leadership.proclaim("too late")
        await candidate
    await second.resign()
    assert values[-1] == b"two"
    assert await ours.leader() is None


async def test_a_key_holds_only_while_the_lease_that_it_names_exists(client: AsyncClient, other: AsyncClient) -> None:
    """A key NAME/X holds the lock NAME exactly while the lease with the hexadecimal ID X exists.

    So the user's own key under that prefix blocks nobody. The holder's key still blocks others after a put has detached
    it from its lease, and stops blocking them when the release has revoked that lease.
    """
    await client.put("backups/20300131020000", "done")
    async with client.lock("backups", timeout=30) as lock:
        await other.put(lock.key, "overwritten")
        with pytest.raises(LockTimeout):
            await other.lock("backups").acquire(timeout=0)
    async with other.lock("backups", timeout=30):
        pass
