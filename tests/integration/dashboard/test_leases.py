"""The dashboard's fallback for etcd keeps its list of leases and locks up to date.

`follow_leases` yields a new page whenever it has reread something. It learns of changed keys in two ways: by a watch,
and by polling each lease in turn. The test runs on a real node, with one of the two ways turned off.

A contender for a lock is a key `<lock name>/<lease ID in hex>`, whose value is the owner.
"""

import asyncio
import contextlib

import pytest

from raftkv import AsyncClient
from raftkv.dashboard import polled_leases
from raftkv.local import AsyncLocalCluster
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth

pytestmark = pytest.mark.integration


WATCH_ALONE = {"REFRESH_S": 3600}
"""A lease is polled only after an hour."""
POLLING_ALONE = {"REFRESH_S": 0, "CHANGES_PER_UPDATE_MAX": 0, "WATCH_PAUSE_S": 3600}
"""Each update polls a lease, and a watch closes for an hour at its first event."""


@pytest.mark.parametrize("settings", [WATCH_ALONE, POLLING_ALONE], ids=["watch", "in turn"])
async def test_locks_come_change_and_go(monkeypatch, settings):
    """The page follows each change of the leases and locks. `read_until` times out if it does not."""
    for name, value in settings.items():
        monkeypatch.setattr(polled_leases, name, value)
    # The commit index seems to grow all the time, so every update rereads the list of leases and yields a page.
    commits = iter(range(1 << 30))

    async def read_until(count, owners):
        """Read pages until one has `count` leases, and these `owners` for each lock, in the order of its queue."""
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
        # A new lease is reread in the next update in any case. Let that pass, so that only the watch or the polling can
        # reveal the following changes.
        for _ in range(3):
            await read_until(2, {})

        # Each lease takes a lock.
        await client.put(f"a/{first:x}", "one", lease=first)
        await client.put(f"z/{second:x}", "two", lease=second)
        await read_until(2, {"a": ["one"], "z": ["two"]})

        # The second owner releases z, and waits for a.
        await client.put(f"a/{second:x}", "two", lease=second)
        await client.delete(f"z/{second:x}")
        await read_until(2, {"a": ["one", "two"]})

        # The first owner's lease ends, which deletes its key.
        await client.revoke_lease(first)
        await read_until(1, {"a": ["two"]})


@pytest.fixture
def node_with_guest(tmp_path):
    """A node with authentication, and a user `guest` who may read only `guest/`."""
    with cluster_with_auth("raftkv", tmp_path, 1) as cluster:
        add_user(cluster, "guest", "guest/")
        yield cluster


@pytest.mark.full
async def test_a_lease_whose_keys_are_denied_is_not_listed_as_empty(node_with_guest):
    async with (
        AsyncClient(node_with_guest.endpoints, timeout=60, **ROOT) as root,
        AsyncClient(node_with_guest.endpoints, timeout=60, user="guest", password=PASSWORD) as guest,
        contextlib.aclosing(polled_leases.follow_leases(guest, lambda: 0)) as view,
    ):
        empty, secret = [(await root.grant_lease(600)).id for _ in range(2)]
        await root.put("secret", "", lease=secret)
        shown = await anext(view)
    assert {int(row["id"], 16): row["hasUnreadableKeys"] for row in shown["leases"]} == {empty: False, secret: True}
    assert shown["mayOmitLocks"]
