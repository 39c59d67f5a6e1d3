"""The SDK's locks, elections, guards, leases and blocking client on a real etcd, whose leaders are killed.

`etcd` is three members that the tests share. `client` and `other` are two async clients of it.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from raftkv.client import (
    AsyncClient,
    Client,
    ConditionFailed,
    ConfigError,
    Guard,
    InvalidRequest,
    LeaseNotFound,
    LockLost,
    Put,
)
from raftkv.local import LocalCluster

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration]

WORKER = Path(__file__).with_name("fencing_worker.py")


@pytest.fixture
def endpoints(etcd: LocalCluster) -> tuple[str, ...]:
    """Make `client` and `other` connect to etcd."""
    return etcd.endpoints


@pytest.fixture
def raftkv_namespace() -> str:
    """Give the clients no key prefix, because other programs share their keys."""
    return ""


async def kill_the_leader(etcd: LocalCluster, client: AsyncClient) -> None:
    """Kill the leader, and start it again when there is another."""
    (name,) = await asyncio.to_thread(etcd.kill, "leader")
    # A linearizable read needs a leader.
    await client.get("any")
    await asyncio.to_thread(etcd.restart, name)


async def test_a_lock_is_held_on_while_leaders_die(etcd: LocalCluster, client: AsyncClient, other: AsyncClient) -> None:
    entered = asyncio.Event()

    async def wait() -> int:
        async with other.lock("kept", ttl=30) as lock:
            entered.set()
            await other.put("kept-data", "second", guards=[lock.guard()])
            return lock.fence

    async with client.lock("kept", ttl=30) as lock:
        waiting = asyncio.create_task(wait())
        for _ in range(2):
            await kill_the_leader(etcd, client)
            lock.check()
            assert not entered.is_set()
        first = lock.fence
    async with asyncio.timeout(30):
        assert await waiting > first


async def test_leadership_outlives_leaders_of_etcd_and_is_observed(
    etcd: LocalCluster, client: AsyncClient, other: AsyncClient
) -> None:
    seen: list[bytes] = []

    async def observe() -> None:
        async for leader in other.election("lasting").observe():
            seen.append(leader.value)
            if leader.value == b"two":
                return

    observing = asyncio.create_task(observe())
    candidate = other.election("lasting", ttl=15).campaign("two")
    async with client.election("lasting", ttl=15).campaign("one") as leadership:
        campaigning = asyncio.create_task(candidate.acquire())
        await kill_the_leader(etcd, client)
        await leadership.proclaim("one, still")
        assert not campaigning.done()
        leader = await other.election("lasting").leader()
        assert leader is not None
        assert leader.value == b"one, still"
    async with asyncio.timeout(30):
        await campaigning
        await observing
    await candidate.resign()
    assert seen[-1] == b"two"
    # An observer may miss a value that came and went quickly, but it sees the others in order.
    assert seen == [each for each in (b"one", b"one, still", b"two") if each in seen]


@pytest.mark.slow
async def test_a_holder_that_was_stopped_beyond_its_time_writes_nothing(
    etcd: LocalCluster, client: AsyncClient
) -> None:
    """A process is stopped between its check of the lock and its guarded write, until its lease has expired.

    `WORKER` takes the lock "turns" with a TTL of 6 s, reports "checked", and waits for a line of input. Then it checks
    the lock again, writes the key "stock" in any case, and reports both results.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, str(WORKER), ",".join(etcd.endpoints), "guarded", "6", "once"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    told: list[dict[str, Any]] = []
    try:
        async with asyncio.timeout(90):
            while not told or told[-1]["event"] != "checked":
                told.append(json.loads(await process.stdout.readline()))
            process.send_signal(signal.SIGSTOP)
            # The lock is granted when the lease of the stopped process has expired.
            async with client.lock("turns", ttl=10) as lock:
                assert lock.fence > told[0]["fence"]
                put = await client.put("stock", '{"count": 100}', guards=[lock.guard()])
            process.send_signal(signal.SIGCONT)
            process.stdin.write(b"\n")
            process.stdin.close()
            told += [json.loads(line) for line in (await process.stdout.read()).splitlines()]
            await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    events = [each["event"] for each in told]
    assert "check says lost" in events
    assert "refused" in events
    assert "written" not in events
    item = await client.get("stock")
    assert item is not None
    assert item.mod_revision == put.revision


async def test_what_a_guard_refuses_changes_nothing(client: AsyncClient) -> None:
    """Every kind of write with the guard of a released lock raises `LockLost`, and uses up no revision."""
    async with client.lock("guarding") as lock:
        guard = lock.guard()
        await client.put("guarded", "1", guards=[guard])
    before = await client.put("marker", "")
    for attempt in (
        client.put("guarded", "2", guards=[guard]),
        client.put("guarded", "2", if_absent=True, guards=[guard]),
        client.delete("guarded", guards=[guard]),
        client.delete("guarded", prefix=True, guards=[guard]),
        client.txn(guards=[guard]).then(Put("guarded", "2")).otherwise(Put("guarded", "3")).commit(),
        client.put("guarded", "2", guards=[Guard(b"no such key", 1)]),
    ):
        with pytest.raises(LockLost):
            await attempt
    assert (await client.put("marker", "")).revision == before.revision + 1
    async with client.lock("guarding") as lock:
        # One stale guard refuses the write, although the other guard is valid.
        with pytest.raises(LockLost):
            await client.put("guarded", "2", guards=[lock.guard(), guard])
        # With a valid guard, other errors are not mistaken for a lost lock. etcd allows 128 operations in a
        # transaction.
        with pytest.raises(ConditionFailed):
            await client.put("guarded", "2", if_absent=True, guards=[lock.guard()])
        with pytest.raises(InvalidRequest, match="too many operations"):
            await client.txn(guards=[lock.guard()]).then(*(Put(f"m{n}", "") for n in range(200))).commit()


async def test_leases_chosen_by_the_caller_and_bad_ones(client: AsyncClient) -> None:
    granted = await client.grant_lease(60, id=864_209)
    assert granted.id == 864_209
    assert granted.ttl_s == 60
    with pytest.raises(ConditionFailed, match="lease already exists"):
        await client.grant_lease(60, id=864_209)
    assert (await client.grant_lease(0.5)).ttl_s >= 1
    with pytest.raises(ConfigError, match="more than 9000000000 s"):
        await client.grant_lease(9_000_000_001)
    await client.put("chosen", "1", lease=864_209)
    info = await client.lease_info(864_209, keys=True)
    assert info.keys == (b"chosen",)
    await client.revoke_lease(864_209)
    for attempt in (client.revoke_lease(864_209), client.lease_info(864_209), client.put("chosen", "2", lease=864_209)):
        with pytest.raises(LeaseNotFound):
            await attempt


async def test_a_deletion_by_a_lease_is_told_as_a_deletion(client: AsyncClient) -> None:
    """etcd does not say that an expired lease has caused a deletion, so the event's `expired` is False."""
    lease = await client.lease(6, keep_alive=False)
    put = await client.put("leased", "1", lease=lease.id)
    async with client.watch("leased", prev=True, start_revision=put.revision + 1) as watch, asyncio.timeout(30):
        event = await anext(watch)
    assert event.kind == "delete"
    assert event.expired is False
    assert event.previous is not None
    assert event.previous.lease == lease.id


async def test_the_revision_of_a_watch_follows_the_events_that_were_read(client: AsyncClient) -> None:
    async with client.watch("idle", start_revision=1) as watch:
        await client.put("idle", "1")
        batch = await anext(aiter(watch.batches()))
        assert [event.value for event in batch.events] == [b"1"]
        assert watch.revision >= batch.revision


def test_the_blocking_twins(etcd: LocalCluster) -> None:
    with Client(etcd.endpoints, timeout=20) as client:
        with client.lease(30) as lease, client.watch("twin", prefix=True) as watch:
            client.put("twin/a", "1", lease=lease.id)
            event = watch.get(10)
            assert event is not None
            assert event.value == b"1"
        assert client.get("twin/a") is None
        with client.lock("twin-lock", ttl=30) as lock:
            lock.check()
            client.put("twin-data", "1", guards=[lock.guard()])
            guard = lock.guard()
        with pytest.raises(LockLost):
            client.put("twin-data", "2", guards=[guard])
        with client.election("twin-boss").campaign("me") as leadership:
            leadership.proclaim("me, still")
            leader = client.election("twin-boss").leader()
            assert leader is not None
            assert leader.value == b"me, still"
        assert client.election("twin-boss").leader() is None
