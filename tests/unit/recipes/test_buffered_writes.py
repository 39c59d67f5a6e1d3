"""A write-behind cache keeps the writes that it has accepted, or logs an error about their loss.

The clients talk to one real node in virtual time. `root` may do anything, and `app` may use the keys under `app/`.
"""

import asyncio
import itertools

import pytest

from raftkv import Closed, PermissionDenied
from raftkv.recipes import Cache, KeyCache
from tests.unit.recipes.trouble.node import start_node_with_users


@pytest.fixture
def clients(virtual):
    virtual.run(start_node_with_users(virtual))
    clients = [virtual.client(user=user, password="secret") for user in ("root", "app")]
    yield clients
    for client in clients:
        virtual.run(client.close())


def errors(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


async def test_writes_outlast_the_editing_of_a_role(clients, caplog):
    root, app = clients
    async with KeyCache(app, "app/", write_behind=0.5) as cache:
        await root.auth.revoke_permission("app", "app/", prefix=True)
        for number in range(100):
            await cache.put(f"app/{number}", "value")
        await asyncio.sleep(10)

        await root.auth.grant_permission("app", "readwrite", "app/", prefix=True)
        await asyncio.sleep(3)

        assert len(await root.range("app/", prefix=True)) == 100
    [error] = errors(caplog)
    assert "buffered writes are still pending, because the cluster denies access" in error


async def test_keys_that_are_never_permitted_do_not_delay_the_others(clients, caplog):
    """The 200 denied keys are many more than the 16 concurrent writers, and stand before each permitted key."""
    root, app = clients
    cache = KeyCache(app, "", write_behind=0.5)
    for number in range(200):
        await cache.put(f"other/{number}", "value")

    for key in ("app/first", "app/later"):
        await cache.put(key, "value")
        await asyncio.sleep(2)
        assert await root.get(key) is not None

    with pytest.raises(PermissionDenied):
        await cache.close()
    assert "200 buffered writes are lost unless `close` is called again: PermissionDenied" in errors(caplog)[-1]


async def test_a_cancelled_close_of_the_client_reports_the_writes_once(clients, caplog):
    """Storing the write takes 5 s, but `close` is cancelled after 1 s, and continues for only one more second."""
    _, app = clients
    cache = Cache(app, "app/users", print, store=lambda *_: asyncio.sleep(5), write_behind=60)
    await cache.put("key", "value")

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(app.close(), 1)
    await asyncio.sleep(100)

    title = "raftkv cache 'app/users/.cache/'"
    assert errors(caplog) == [f"{title}: 1 buffered writes may be lost, because the client's `close` was cancelled"]


async def test_a_close_of_the_client_reports_the_writes_that_it_cannot_store(clients, caplog):
    root, app = clients
    await KeyCache(app, "app/", write_behind=60).put("app/visits", "7")
    await root.auth.revoke_permission("app", "app/", prefix=True)

    await app.close()
    await asyncio.sleep(100)

    [error] = errors(caplog)
    assert "1 buffered writes are lost: PermissionDenied" in error


async def test_a_write_during_the_close_of_the_client_is_stored_or_refused(clients, caplog):
    """A task keeps writing new keys, each millisecond, until it gets `Closed`."""
    root, app = clients
    cache = KeyCache(app, "app/", write_behind=60)
    accepted = []

    async def keep_writing():
        for number in itertools.count():
            await cache.put(f"app/{number}", "value")
            accepted.append(f"app/{number}")
            await asyncio.sleep(0.001)

    writing = asyncio.create_task(keep_writing())
    await asyncio.sleep(0.05)
    await app.close()

    with pytest.raises(Closed):
        await writing
    assert set(accepted) <= {item.key_text for item in await root.range("app/", prefix=True)}
    assert errors(caplog) == []


async def test_a_close_that_stores_everything_logs_nothing(clients, caplog):
    root, app = clients
    await KeyCache(app, "app/", write_behind=60).put("app/visits", "7")

    await app.close()
    await asyncio.sleep(100)

    assert (await root.get("app/visits")).text == "7"
    assert errors(caplog) == []
