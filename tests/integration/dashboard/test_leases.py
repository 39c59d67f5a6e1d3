"""The fallback for leases and locks follows a real cluster, by the watch alone and by polling alone."""

import asyncio
import contextlib

import pytest

from raftkv import AsyncClient
from raftkv.dashboard import polled_leases
from raftkv.local import AsyncLocalCluster

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    "settings",
    [{"REFRESH_S": 3600}, {"REFRESH_S": 0, "CHANGES_PER_UPDATE_MAX": 0, "WATCH_PAUSE_S": 3600}],
    ids=["watch", "in turn"],
)
async def test_locks_come_change_and_go(monkeypatch, settings):
    for name, value in settings.items():
        monkeypatch.setattr(polled_leases, name, value)
    commits = iter(range(1 << 30))

    async def read_until(count, owners):
        async with asyncio.timeout(60):
            async for shown in view:
                found = {lock["name"]: [each["owner"] for each in lock["queue"]] for lock in shown["locks"]}
                if (shown["count"], len(shown["leases"]), found) == (count, count, owners):
                    return

    async with (
        AsyncLocalCluster(1) as cluster,
        AsyncClient(cluster.endpoints, timeout=60) as client,
        contextlib.aclosing(polled_leases.follow_leases(client, lambda: next(commits))) as view,
    ):
        await read_until(0, {})
        first, second = [(await client.grant_lease(600)).id for _ in range(2)]
        for _ in range(3):  # until the leases are no longer new
            await read_until(2, {})
        await client.put(f"a/{first:x}", "one", lease=first)
        await client.put(f"z/{second:x}", "two", lease=second)
        await read_until(2, {"a": ["one"], "z": ["two"]})
        await client.put(f"a/{second:x}", "two", lease=second)
        await client.delete(f"z/{second:x}")
        await read_until(2, {"a": ["one", "two"]})
        await client.revoke_lease(first)
        await read_until(1, {"a": ["two"]})
