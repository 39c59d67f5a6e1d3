"""Locks of the SDK and of the Lock service on one name while leaders die, all nodes restart and one gets a snapshot.

Invariants L1, L6, L7: whoever held the lock is found in the order of the fences, and no two at one time.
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
    """Kill a follower, and restart it when the others have cut their logs."""
    leader = await cluster.wait_leader()
    late = next(name for name in cluster.names if name != leader)
    await cluster.kill(late)
    for number in range(200):
        await client.put(f"filler/{number % 9}", "x" * 100)
    survivors = ",".join(name for name in cluster.names if name != late)
    await cluster.kill(survivors)  # their caches of recent entries would still have what the logs have not
    await cluster.restart(survivors, timeout_s=60)
    await cluster.restart(late, timeout_s=60)
    await eventually(lambda: installed_a_snapshot(cluster, late))
    return late


@pytest.mark.timeout(400)
async def test_locks_exclude_and_fences_rise_whatever_dies() -> None:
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
            # Who got a snapshot leads: what it knows of locks is what it was sent.
            await other.cluster.move_leader(late, timeout=60)
            await pace.wait_turns()
            pace.stop()
        writes = await history(other, "guarded")
        await wait_until_all_agree(other)
    assert violations(contenders.turns, writes) == []
    assert {turn.who[:3] for turn in contenders.turns} == {"sdk", "ser"}


def test_the_checker_finds_what_it_is_for() -> None:
    good = [Turn(2, 1.0, 2.0, "a"), Turn(5, 2.5, 3.0, "b"), Turn(9, 3.0, 3.0, "a")]
    assert violations(good, []) == []
    assert len(violations([*good, Turn(9, 3.5, 3.6, "c")], [])) == 1
    assert len(violations([*good, Turn(7, 0.5, 0.6, "c")], [])) >= 1
    assert len(violations([*good, Turn(3, 1.5, 1.6, "c")], [])) == 1
