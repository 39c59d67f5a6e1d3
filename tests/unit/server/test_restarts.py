"""A restart forgets no progress: that of delays, of the retention period, and of quiet watches.

The fixture `virtual` runs real nodes and the SDK in virtual time, and `virtual.scheduler.now` is the clock. A member
ends by `stop`, as after SIGTERM, or by `crash`. For a lease that is declared `never_renewed`, as for a key's TTL or a
queue's delay, the leader saves the remaining time in the log often, so that a new leader continues the count.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftkv.client import AsyncClient
from raftkv.recipes import Queue
from raftkv.server.disk import revision_ages
from raftkv.server.settings.retention import RevisionAge
from tests.support.virtual.cluster import Cluster, Member

TTL_S = 40


async def restart(members: list[Member], ending: str = "stop") -> None:
    for member in members:
        await getattr(member, ending)()
    for member in members:
        member.start()


async def wait_until_gone(client: AsyncClient, key: str) -> None:
    while await client.get(key):  # noqa: ASYNC110 - in virtual time
        await asyncio.sleep(0.25)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "ending", "late_s"), [(3, "stop", 3), (3, "crash", 3), (1, "crash", 8)])
async def test_a_ttl_and_a_delay_run_on(virtual: Cluster, count: int, ending: str, late_s: float) -> None:
    """The leader of `count` nodes restarts after 45% of the time. The end comes at most `late_s` late."""
    await virtual.start(count)
    async with virtual.client() as client:
        queue = Queue(client, "reminders")
        began = virtual.scheduler.now
        await queue.put("call back", delay=TTL_S)
        await client.put("trial", "on", ttl=TTL_S)
        await asyncio.sleep(0.45 * TTL_S)
        await restart(virtual.leaders(), ending)

        async def seconds_until(waiting: object) -> float:
            await waiting
            return virtual.scheduler.now - began

        for seconds in await asyncio.gather(*map(seconds_until, (queue.get(), wait_until_gone(client, "trial")))):
            assert TTL_S <= seconds <= TTL_S + late_s


async def test_idle_timers_cost_few_entries_and_ticks_and_a_restart_adds_a_hundredth(virtual: Cluster) -> None:
    """Fifty long leases hardly keep the nodes busy, and a crash of all nodes delays each by 1% of its TTL at most."""
    members = await virtual.start(3)
    async with virtual.client() as client:
        ends_at = {}
        for ttl_s in range(600, 900, 6):
            end = virtual.scheduler.now + ttl_s
            ends_at[(await client.grant_lease(ttl_s, never_renewed=True)).id, ttl_s] = end
            await asyncio.sleep(0.05)
        await asyncio.sleep(4)
        log = members[0].node.raft.log
        first = log.last
        awake = []
        # For about 10 s, sample whether each node is awake. The odd interval avoids the rhythm of the heartbeats.
        for _ in range(200):
            await asyncio.sleep(0.053)
            awake += [not member.node.runtime._ticker.skipped_ticks for member in members]
        assert log.last - first <= 8
        assert sum(awake) < 0.1 * len(awake)
        crashed_at = virtual.scheduler.now
        await restart(members, "crash")
        await client.get("k")
        down_s = virtual.scheduler.now - crashed_at
        for (lease, ttl_s), end in ends_at.items():
            remaining_s = (await client.lease_info(lease)).remaining_s
            # The time during which the cluster was down does not count against a lease.
            assert 0 <= virtual.scheduler.now + remaining_s - end <= down_s + ttl_s / 100 + 0.2


async def test_a_lease_that_is_renewed_after_all_gets_its_whole_time(virtual: Cluster) -> None:
    """A renewal cancels the saved remaining time, so the next leader does not end the lease early."""
    await virtual.start(3)
    async with virtual.client() as client:
        lease = await client.grant_lease(10, never_renewed=True)
        await client.put("k", "v", lease=lease.id)
        await asyncio.sleep(4)
        [leader] = virtual.leaders()
        assert leader.node.api.machine.leases[lease.id].remaining_ms
        renewed_at = virtual.scheduler.now
        (await client.keep_alive(lease.id).grant()).let_run_out()
        await leader.crash()
        await wait_until_gone(client, "k")
        assert virtual.scheduler.now - renewed_at >= 10


@pytest.mark.slow
@pytest.mark.parametrize("down_s", [0, 100])
async def test_a_node_that_restarts_often_compacts_but_never_early(
    virtual: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, down_s: float
) -> None:
    """The node crashes after every 10 s of running, with a retention of 30 s. Only its running time counts."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "n1").mkdir()
    [member] = await virtual.start(auto_compaction_retention="30s")
    written_at = {}
    up_s = 0.0
    for _ in range(5):
        async with virtual.client() as client:
            for _ in range(10):
                written_at[(await client.put("k", "v")).revision] = up_s
                await asyncio.sleep(1)
                up_s += 1
                # The compacted revision is 30 s old, less 2 s because `up_s` counts only the sleeps. -30 stands for
                # none.
                assert up_s - written_at.get(member.node.api.machine.compact_revision, -30) >= 28
        await member.crash()
        await asyncio.sleep(down_s)
        member.start()
    assert member.node.api.machine.compact_revision > 5


def test_saved_ages_count_only_for_the_same_data(tmp_path: Path) -> None:
    """`load(directory, ID of the data, current revision)` ignores other or damaged data, and caps the revisions."""
    ages = [RevisionAge(90.0, 5), RevisionAge(30.0, 20)]
    assert revision_ages.load(tmp_path, 7, 20) == []
    revision_ages.save(tmp_path, 7, ages)
    assert revision_ages.load(tmp_path, 7, 20) == ages
    assert revision_ages.load(tmp_path, 7, 12) == [(90, 5), (30, 12)]
    assert revision_ages.load(tmp_path, 8, 20) == []
    [path] = tmp_path.iterdir()
    data = path.read_bytes()
    for damaged in (b"", data[:-16], data[:4] + b"\x7f" + data[5:]):
        path.write_bytes(damaged)
        assert revision_ages.load(tmp_path, 7, 20) == []


@pytest.mark.parametrize(("ending", "compacts_while_down"), [("stop", False), ("crash", False), ("stop", True)])
async def test_a_quiet_watch_outlives_a_compaction_and_a_restart(
    virtual: Cluster, ending: str, compacts_while_down: bool
) -> None:
    """The watch has had no event since before the compaction. It must still resume, and not fail as compacted."""
    members = await virtual.start(3)
    follower = next(member for member in members if member not in virtual.leaders())
    writer = virtual.client(*virtual.leaders())
    reader = virtual.client(follower)
    async with writer, reader, reader.watch("quiet") as watch:
        for _ in range(3):
            revision = (await writer.put("busy", "v")).revision
        if not compacts_while_down:
            await writer.compact(revision)
        await asyncio.sleep(0.2)
        await getattr(follower, ending)()
        if compacts_while_down:
            await writer.compact(revision)
        follower.start()
        await asyncio.sleep(5)
        await writer.put("quiet", "news")
        assert (await anext(aiter(watch))).item.text == "news"


async def test_a_single_node_lets_its_watches_resume_before_it_compacts(virtual: Cluster) -> None:
    [member] = await virtual.start(auto_compaction_mode="revision", auto_compaction_retention="2")
    async with virtual.client() as client, client.watch("quiet") as watch:
        for _ in range(6):
            await client.put("busy", "v")
        await member.crash()
        await asyncio.sleep(3)
        member.start()
        # A node waits 10 s after its start, and then keeps the last two of the seven revisions.
        await asyncio.sleep(12)
        assert member.node.api.machine.compact_revision == 5
        await client.put("quiet", "news")
        assert (await anext(aiter(watch))).item.text == "news"
