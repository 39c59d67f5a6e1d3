"""Callers of the SDK and of the Lock service contend for one lock on real nodes that are killed.

`Contenders` record each hold as `Turn(fence, began, sure, who)`, which says that `who` certainly had the lock from the
time `began` until the time `sure`. The SDK's holders also write their fence to the key "guarded". `violations(turns,
writes)` reports a fence that was given twice, turns that overlap, and turns or writes that are not in the order of
their fences (invariants L1, L6 and L7).

`Pace` keeps the contenders looping. `wait_turns` waits until each has had further turns, and `kill_and_restart` does so
before, during and after each outage.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client import AsyncClient
from raftkv.local import AsyncLocalCluster
from tests.integration.coordination.contenders import Contenders, Turn, violations, wait_until_all_agree
from tests.support.clusters import installed_a_snapshot
from tests.support.load import Pace, history
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.failover]


async def let_one_need_a_snapshot(cluster: AsyncLocalCluster, client: AsyncClient) -> str:
    """Kill a follower, restart it when the others have compacted their logs, and return its name."""
    leader = await cluster.wait_leader()
    late = next(name for name in cluster.names if name != leader)
    await cluster.kill(late)
    for number in range(200):
        await client.put(f"filler/{number % 9}", "x" * 100)
    survivors = ",".join(name for name in cluster.names if name != late)
    # A restart empties the caches of recent entries, from which the follower could still catch up.
    await cluster.kill(survivors)
    await cluster.restart(survivors, timeout_s=60)
    await cluster.restart(late, timeout_s=60)
    await eventually(lambda: installed_a_snapshot(cluster, late))
    return late


@pytest.mark.timeout(400)
async def test_locks_exclude_and_fences_rise_whatever_dies() -> None:
    """Four leaders die, then all nodes restart, and then a node that was sent a snapshot leads."""
    arguments = ("--snapshot-entries", "50", "--snapshot-catchup-entries", "10")
    async with (
        AsyncLocalCluster(3, arguments=arguments) as cluster,
        AsyncClient(cluster.endpoints, timeout=60) as one,
        AsyncClient(cluster.endpoints, timeout=60) as two,
        AsyncClient(cluster.endpoints, timeout=60) as other,
    ):
        await cluster.wait_leader()
        pace = Pace()
        contenders = Contenders(cluster, pace)
        async with asyncio.TaskGroup() as group:
            for number in range(6):
                group.create_task(contenders.use_the_sdk(one if number % 2 else two, f"sdk {number}"))
            for number in range(3):
                group.create_task(contenders.use_the_service(number))
            await pace.kill_and_restart(cluster, *["leader"] * 4)
            await cluster.kill("all")
            await cluster.restart("all", timeout_s=60)
            await pace.wait_turns()
            with pace.slowly():
                late = await let_one_need_a_snapshot(cluster, other)
            # The new leader knows the lock's queue only from the snapshot.
            await other.cluster.move_leader(late, timeout=60)
            await pace.wait_turns()
            pace.stop()
        writes = await history(other, "guarded")
        await wait_until_all_agree(other)
    assert violations(contenders.turns, writes) == []
    assert {turn.who.split()[0] for turn in contenders.turns} == {"sdk", "service"}


def test_the_checker_finds_what_it_is_for() -> None:
    good = [Turn(2, 1.0, 2.0, "a"), Turn(5, 2.5, 3.0, "b"), Turn(9, 3.0, 3.0, "a")]
    assert violations(good, []) == []
    # Fence 9 is given twice.
    assert len(violations([*good, Turn(9, 3.5, 3.6, "c")], [])) == 1
    # Fence 7 is held before fence 5.
    assert len(violations([*good, Turn(7, 0.5, 0.6, "c")], [])) >= 1
    # Fence 3 is held during the turn of fence 2.
    assert len(violations([*good, Turn(3, 1.5, 1.6, "c")], [])) == 1
