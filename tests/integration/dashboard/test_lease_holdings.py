"""The Leases view names what real locks and recipes keep in their leases, on raftkv and on etcd."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, recipes
from raftkv._pb.samples_pb2 import SampleRequest
from raftkv.dashboard import sampled_lists
from raftkv.dashboard.live import LiveCluster
from raftkv.local import AsyncLocalCluster
from tests.support.clusters import COMMANDS
from tests.support.kinds import KINDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration
# With this TTL, no renewal updates the page during the test.
TTL_S = 600


async def forever(*_: object) -> None:
    await asyncio.Event().wait()


async def hold(context: Any) -> None:
    async with context:
        await forever()


@pytest.mark.parametrize("kind", KINDS)
async def test_each_lease_says_what_it_holds_and_whose_it_is(kind: str, tmp_path: Path) -> None:
    """Each recipe takes a lease on a real node, and must then appear in the view with exactly the expected row.

    A row is (kind, name, owner, holds). `holds` is True for a holder, False for a waiter, and None without a queue.
    """
    shown: set[tuple[Any, ...]] = set()
    tasks: list[asyncio.Task[Any]] = []

    async def follow() -> None:
        """Keep `shown` equal to the rows of the view's latest page."""
        request = sampled_lists.request_for(SampleRequest.LEASES, "", "")
        async with contextlib.aclosing(sampled_lists.follow_list(live, request)) as pages:
            async for page in pages:
                shown.clear()
                holdings = [holding for lease in page["leases"] for holding in lease["holdings"]]
                shown.update((each["kind"], each["name"], each["owner"], each["holds"]) for each in holdings)

    async def expect(work: Any, *row: Any) -> asyncio.Task[Any]:
        """Start `work` in the background, and wait until the view shows `row`. Return the task."""
        tasks.append(asyncio.ensure_future(work))
        await eventually(lambda: row in shown, f"{row}")
        return tasks[-1]

    async with (
        AsyncLocalCluster(1, command=COMMANDS[kind]) as cluster,
        AsyncClient(cluster.endpoints, timeout=60) as client,
    ):
        live = LiveCluster(lambda endpoints: AsyncClient(endpoints, timeout=60), cluster.endpoints, tmp_path)
        tasks += [asyncio.create_task(live.run()), asyncio.create_task(follow())]
        try:
            lock = ("lock", "deploy")
            first = await expect(hold(client.lock("deploy", TTL_S, owner=b"<b>\xff")), *lock, "<b>\\xff", True)
            await expect(hold(client.lock("deploy", TTL_S, owner="next")), *lock, "next", False)
            first.cancel()

            job = recipes.ScheduledTask(client, "a/nightly", forever, every=86400, owner="j", ttl=TTL_S)
            relay = recipes.LeaderTask(client, "relay", forever, value="l", ttl=TTL_S)
            pool = recipes.Semaphore(client, "pool", 1, ttl=TTL_S)
            rw = recipes.ReadWriteLock(client, "rw", ttl=TTL_S)
            queue = recipes.Queue(client, "mail")
            leases = [(await client.grant_lease(TTL_S)).id for _ in range(3)]
            await queue.put("item")
            urgent = recipes.PriorityQueue(client, "urgent")
            await urgent.put("item")
            registration = recipes.Registry(client).register("billing", "127.0.0.1:1", ttl=TTL_S)
            once = recipes.once(client, key=lambda id: id, name="pay")(forever)
            # This key has the form of a registration, but an invalid value.
            broken = client.put("bad/.registry/a/b", "[]", lease=leases[2])
            await asyncio.gather(
                expect(job.run(), "job", "a/nightly", "j", True),
                expect(relay.run(), "job", "relay", "l", True),
                expect(hold(pool.permit(owner="s")), "semaphore", "pool", "s", True),
                expect(hold(rw.read(owner="r")), "read", "rw", "r", True),
                expect(hold(recipes.DoubleBarrier(client, "round", 2, TTL_S, owner="p")), "party", "round", "p", False),
                expect(recipes.Barrier(client, "gate").close(owner="g", lease=leases[0]), "barrier", "gate", "g", None),
                expect(hold(queue.take(owner="c")), "claim", "mail", "c", None),
                expect(hold(urgent.take(owner="u")), "claim", "urgent", "u", None),
                expect(hold(registration), "registration", "services: billing", "127.0.0.1:1", None),
                expect(once("id"), "work", "pay", None, None),
                expect(client.put("plain/key", "secret", lease=leases[1]), "keys", "", None, None),
                expect(broken, "registration", "bad: a", None, None),
            )
            await eventually(lambda: (*lock, "next", True) in shown, "the waiter to hold")
            # The view has nothing but the twelve rows above and the lock's new holder.
            assert len(shown) == 13, shown
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
