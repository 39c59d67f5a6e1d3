"""The SDK's locks on real nodes in virtual time, where only the network, the disks and the clocks are simulated.

Each function in `CHECKS` is a scenario. `test_sound` runs it on the real code, and `test_mutant_is_found` expects it to
fail with a bug patched in. The messages of the assertions name the guarantee: fencing tokens only increase (L1), no
lease expires early (L2), and two clients never hold a lock at once (L6).

`lock.held` is the client's own belief. It turns false when the last confirmed renewal is nearly a TTL old.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from raftkv.client import clock
from raftkv.client.coordination.contender import Contender
from raftkv.raft import leader_tick
from raftkv.replica.leases import lessor
from raftkv.server.runtime.lease_host import NodeLeaseHost
from tests.support.mutants import Patch, named
from tests.support.virtual.cluster import Cluster, Member
from tests.support.virtual.loop import Loop


class FastMember(Member):
    """A member whose clock runs 1% fast, which is the most that the guarantees allow. Its leases expire sooner."""

    def new_loop(self) -> Loop:
        return Loop(self.cluster.scheduler, self.name, self.cluster.network, rate=1.01)


async def compete(
    cluster: Cluster, of_holder: list[Member], of_waiter: list[Member], ttl: int, fault: Callable
) -> None:
    """Let one client take a lock, inject `fault`, and check that the client gives up before a second gets the lock.

    Each client talks only to its own members, `of_holder` or `of_waiter`.
    """
    async with (
        cluster.client(*of_holder, discover="none") as first,
        cluster.client(*of_waiter, discover="none") as second,
    ):
        holder = first.lock("lock", ttl=ttl)
        waiter = second.lock("lock", ttl=ttl)
        await holder.acquire()
        fence = holder.fence
        fault()
        await waiter.acquire(timeout=3 * ttl)
        assert not holder.held, "L6: the lock has two holders"
        assert waiter.fence > fence, "L1"


async def a_holder_that_reaches_no_node_gives_up_first(cluster: Cluster) -> None:
    """The holder's only node freezes. With a TTL of 100 s, the clock drift of 1 s exceeds the fixed safety margins."""
    await cluster.start(3)
    follower = next(each for each in cluster.members if each not in cluster.leaders())
    await compete(cluster, [follower], cluster.leaders(), ttl=100, fault=lambda: follower.loop.stall(1000))


async def a_holder_beside_a_deposed_leader_gives_up_first(cluster: Cluster) -> None:
    """The holder's only node is a leader that is cut off from its followers, so it must confirm no more renewals.

    Safety must not depend on how soon that leader steps down, so here it never does.
    """
    await cluster.start(3)
    [leader] = cluster.leaders()
    others = [each for each in cluster.members if each is not leader]

    def isolate() -> None:
        for other in others:
            cluster.network.cut(leader.name, other.name, 1000)
            cluster.network.cut(other.name, leader.name, 1000)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader_tick, "_quorum_active", lambda raft: True)
        await compete(cluster, [leader], others, ttl=5, fault=isolate)


async def a_holder_that_renews_keeps_its_lock(cluster: Cluster) -> None:
    """After three TTLs, the lock's key still exists, and more than half of the lease's TTL remains."""
    await cluster.start(3)
    async with cluster.client() as client:
        lock = client.lock("lock", ttl=2)
        await lock.acquire()
        key = lock.key
        await asyncio.sleep(6)
        item = await client.get(key)
        assert item, "L2: the lease has expired"
        assert (await client.lease_info(item.lease)).remaining_s > 1, "L2: the next checkpoint would end it early"
        assert lock.held


def renewals_are_not_remembered(patch: pytest.MonkeyPatch) -> None:
    """The leader confirms a renewal without extending the lease."""
    patch.setattr(lessor._LeaseTimer, "renew", lambda self, now: None)


def nobody_allows_for_drift(patch: pytest.MonkeyPatch) -> None:
    """Neither the client nor the leader has a safety margin that grows with the TTL."""
    patch.setattr(clock, "lease_deadline", lambda sent_at, ttl_s: sent_at + ttl_s - clock.MARGIN_MIN_S)
    patch.setattr(lessor, "GRACE_TTL_FRACTION", 0)


def renewals_need_no_quorum(patch: pytest.MonkeyPatch) -> None:
    """A leader confirms a renewal without checking with a quorum that it still leads."""
    patch.setattr(NodeLeaseHost, "read_barrier", lambda self, then: asyncio.get_running_loop().call_soon(then))


def a_waiter_does_not_wait(patch: pytest.MonkeyPatch) -> None:
    """A client takes the lock without waiting for the clients ahead of it in the queue."""
    patch.setattr(Contender, "_wait_until_first", lambda self: asyncio.sleep(0))


CHECKS = [
    a_holder_that_renews_keeps_its_lock,
    a_holder_that_reaches_no_node_gives_up_first,
    a_holder_beside_a_deposed_leader_gives_up_first,
]
# Each row has a mutant, and the scenario that must find it.
MUTANTS = [
    (renewals_are_not_remembered, a_holder_that_renews_keeps_its_lock),
    (nobody_allows_for_drift, a_holder_that_reaches_no_node_gives_up_first),
    (a_waiter_does_not_wait, a_holder_that_reaches_no_node_gives_up_first),
    (renewals_need_no_quorum, a_holder_beside_a_deposed_leader_gives_up_first),
]


@pytest.mark.slow
@pytest.mark.parametrize("check", CHECKS, ids=named)
def test_sound(check: Callable) -> None:
    with Cluster() as cluster:
        cluster.member_class = FastMember
        cluster.run(check(cluster))


@pytest.mark.full
@pytest.mark.parametrize(("mutant", "check"), MUTANTS, ids=named)
def test_mutant_is_found(mutant: Patch, check: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match=r"^L[26]: "):
        test_sound(check)
