"""Locks and sessions keep their promises under kills with mutual TLS and authentication on, while tokens expire.

The cluster is three real nodes. `Contenders` take turns at the lock `NAME`, and write their fencing token to the key
"guarded". `violations` reports turns that overlap, and turns or writes that are not in the order of their tokens.

`Writers` repeat puts, deletes, transactions and updates under x/. They count the acknowledged puts of each key in
`counts`, except those under x/mark/, and keep the revision of each (key, value) in `revisions`. `Pace` keeps all these
tasks looping, and its methods wait until each has made progress. `history` returns all changes under a prefix.
"""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from raftkv.client import AsyncClient, PermissionDenied
from raftkv.local import AsyncLocalCluster
from tests.integration.coordination.contenders import NAME, Contenders, violations, wait_until_all_agree
from tests.support.load import Pace, Writers, history
from tests.support.users import PASSWORD, QUICK_HASHES

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.slow, pytest.mark.failover]


async def switch_on(root: AsyncClient) -> None:
    """Switch authentication on. The certificate of `root` makes it the user root."""
    await root.auth.add_role("web")
    for prefix in (f"{NAME}/", "guarded", "x"):
        await root.auth.grant_permission("web", "readwrite", prefix, prefix=True)
    for name, password in (("root", None), ("web", PASSWORD)):
        await root.auth.add_user(name, password)
        await root.auth.grant_role(name, name)
    await root.auth.enable()


@pytest.mark.timeout(400)
async def test_locks_exclude_and_writes_are_done_once() -> None:
    """Under load, authentication is switched on, two leaders die, and all nodes restart. Tokens last only 2 s."""
    async with (
        AsyncLocalCluster(3, tls=True, arguments=(*QUICK_HASHES, "--auth-token-ttl", "2")) as cluster,
        AsyncClient(cluster.endpoints, timeout=90, tls=cluster.tls) as root,
        AsyncClient(cluster.endpoints, timeout=90, tls=cluster.tls, user="web", password=PASSWORD) as one,
        AsyncClient(cluster.endpoints, timeout=90, tls=cluster.tls, user="web", password=PASSWORD) as two,
    ):
        pace = Pace()
        contenders = Contenders(cluster, pace)
        writers = Writers(one, pace, each=1)
        async with two.watch("x/", prefix=True) as watch:
            async with asyncio.TaskGroup() as group:
                for number in range(4):
                    group.create_task(contenders.use_the_sdk(one if number % 2 else two, f"sdk {number}"))
                for task in writers.tasks():
                    group.create_task(task)
                await pace.wait_turns(5)
                await switch_on(root)
                # The client now acts as the user web, although its certificate names root.
                with pytest.raises(PermissionDenied):
                    await two.put("elsewhere", "")
                for _ in range(2):
                    # A change of the password ends the user's tokens.
                    await root.auth.change_password("web", PASSWORD)
                    await pace.kill_and_restart(cluster, "leader")
                await cluster.kill("all")
                await cluster.restart("all", timeout_s=60)
                await pace.wait_turns(5)
                pace.stop()
            events = await history(root, "x")
            # The watch has seen the whole history, in order.
            async with asyncio.timeout(60):
                assert [await anext(watch) for _ in events] == events
        assert violations(contenders.turns, await history(root, "guarded")) == []
        await wait_until_all_agree(root)
    # Each acknowledged put is in the history exactly once, at the revision that its caller was told.
    puts = [event for event in events if event.kind == "put" and not event.key.startswith(b"x/mark/")]
    assert Counter(event.key.decode() for event in puts) == writers.counts
    assert writers.revisions.items() <= {(event.key, event.value): event.revision for event in puts}.items()
