"""What users of the SDK and the command line see of quotas, rate limits, and rights that are taken away.

`ROOT` is root's login. `add_user(node, name, prefix)` adds a user with `PASSWORD`, and a role of the same name that may
read and write the prefix. `raftkv(line, code=0)` runs a command as root, asserts its exit code, and returns its output.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

import pytest

from raftkv.client import (
    AsyncClient,
    Client,
    ConfigError,
    DeadlineExceeded,
    LockLost,
    Overloaded,
    PermissionDenied,
    Quota,
    QuotaExceeded,
    Retry,
    Unauthenticated,
)
from tests.support.clusters import Cluster
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth, raftkv

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def limited_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One real node with authentication, which allows each caller 50 requests per second. The tests share it."""
    with cluster_with_auth("raftkv", tmp_path_factory.mktemp("limits"), 1, "--client-requests-per-s", "50") as running:
        yield running


def test_quotas_in_the_sdk(limited_node):
    with Client(limited_node.endpoints, timeout=30, namespace="n/", **ROOT) as client:
        client.put("q/a", "12345")
        # The quota shows one key and 10 bytes in use: 5 for the key "n/q/a" and 5 for its value.
        assert client.quotas.set("q/", max_keys=1) == Quota(b"q/", 1, None, 1, 10)
        # The node advises a retry after 1 s. By default, the client tries once more.
        for retry, attempts in ((Retry(), 2), (Retry(wait_for_quota=False), 1), (None, 1)):
            started_at = time.monotonic()
            with pytest.raises(QuotaExceeded) as raised:
                client.with_options(retry=retry).put("q/b", "")
            assert raised.value.retry_after_s == 1.0
            assert raised.value.attempts == attempts
            assert time.monotonic() - started_at >= attempts - 1, "the node's retry delay"
        assert [quota.prefix for quota in client.quotas.list()] == [b"q/"]
        assert client.with_options(namespace="other/").quotas.list() == ()
        was_deleted = client.quotas.delete("q/")
        assert was_deleted is True
        was_deleted_again = client.quotas.delete("q/")
        assert was_deleted_again is False
        client.put("q/b", "")
        for limits in ({}, {"max_keys": 0}, {"max_bytes": 1.5}, {"max_bytes": 1 << 64}):
            with pytest.raises(ConfigError, match="max_"):
                client.quotas.set("q/", **limits)
        assert client.auth.status().enabled


async def test_a_write_can_wait_for_room_under_a_quota(limited_node):
    rejected = asyncio.Event()
    retry = Retry(wait_for_quota=True)
    hooks = {"attempt_failed": lambda event: event.code == "QUOTA_EXCEEDED" and rejected.set()}
    async with AsyncClient(limited_node.endpoints, timeout=30, retry=retry, event_hooks=hooks, **ROOT) as client:
        await client.put("waiting/a", "")
        await client.quotas.set("waiting/", max_keys=1)
        started_at = time.monotonic()
        put = asyncio.create_task(client.put("waiting/b", ""))
        await asyncio.wait_for(rejected.wait(), 30)
        await client.delete("waiting/a")
        await put
        assert time.monotonic() - started_at >= 1.0, "the node's retry delay"
        assert (await client.get("waiting/b")).version == 1
        # The wait ends with the attempts, or at once if the next attempt would come after the deadline.
        with pytest.raises(QuotaExceeded):
            await client.with_options(retry=Retry(wait_for_quota=True, attempts_max=2)).put("waiting/c", "")
        never_in_time = Retry(wait_for_quota=True, backoff_initial_s=1e12, backoff_max_s=1e12)
        with pytest.raises(QuotaExceeded):
            await client.with_options(retry=never_in_time).put("waiting/c", "")
        await client.quotas.delete("waiting/")


def test_quotas_on_the_command_line(limited_node, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", limited_node.endpoints[0])
    monkeypatch.setenv("RAFTKV_TIMEOUT", "30")
    assert raftkv("quota set app/ --keys 10000 --bytes 64M") == "app/: 0 of 10000 keys, 0 B of 64 MiB\n"
    # A new quota replaces the old one, so the limit on keys is gone.
    assert '"max_bytes":1500}' in raftkv("quota set app/ --bytes 1.5kB -o json")
    raftkv("put app/a 1")
    assert "quota" in raftkv("put app/b", stdin="x" * 1500, code=1)
    assert raftkv("quota list") == "app/: 1 keys, 6 B of 1.5 KiB\n"
    raftkv("quota delete app/")
    assert "has no quota" in raftkv("quota delete app/", code=1)
    for limits in ("", "--keys 0", "--bytes 0", "--bytes 64X", "--bytes -1", "--bytes 99999999T"):
        raftkv(f"quota set app/ {limits}", code=2)
    assert raftkv("auth status", ETCDCTL_USER=None).startswith("Authentication Status: true\n")


async def test_a_caller_beyond_its_rate_waits_and_no_call_fails(limited_node):
    """Without retries, a burst gets `Overloaded`. With them, 85 calls of all kinds are delayed but succeed."""
    await asyncio.to_thread(add_user, limited_node, "busy", "busy/")
    refusals = []
    settings = {"user": "busy", "password": PASSWORD, "event_hooks": {"attempt_failed": refusals.append}}
    async with AsyncClient(limited_node.endpoints, timeout=60, **settings) as client:
        once = client.with_options(retry=None)
        refused = []
        async with asyncio.timeout(60):
            # A busy machine may stay below the rate for a while.
            while not refused:
                results = await asyncio.gather(*(once.get("busy/k") for _ in range(200)), return_exceptions=True)
                refused = [each for each in results if isinstance(each, Overloaded)]
        assert all(each.retry_after_s > 0 for each in refused)
        refusals.clear()
        await asyncio.gather(
            *(client.put("busy/k", "") for _ in range(70)),
            *(client.range("busy/", prefix=True) for _ in range(10)),
            *(client.watch(f"busy/{number}").__aenter__() for number in range(3)),
            *(client.lock(f"busy/l{number}", ttl=60).acquire() for number in range(2)),
        )
        assert (await client.get("busy/k")).version == 70
    assert "TOO_MANY_REQUESTS" in {each.code for each in refusals}


async def test_a_login_that_has_to_wait_says_why(limited_node):
    """After several wrong passwords, the node delays that user's logins, and the error gives this reason."""
    await asyncio.to_thread(add_user, limited_node, "forgetful", "forgetful/")
    for number in range(30):
        async with AsyncClient(
            limited_node.endpoints, timeout=2, user="forgetful", password=f"wrong {number}"
        ) as client:
            with pytest.raises((Unauthenticated, DeadlineExceeded)) as caught:
                await client.get("forgetful/k")
        if caught.value.code == "TOO_MANY_REQUESTS":
            break
    assert "wrong passwords" in str(caught.value)
    assert caught.value.retry_after_s > 0


@pytest.mark.slow
async def test_a_holder_whose_role_disappears_loses_that_lock_and_keeps_the_others(limited_node):
    """One client holds two locks under kept/ and one under gone/, and then loses its rights to gone/."""
    for name in ("kept", "gone"):
        await asyncio.to_thread(add_user, limited_node, name, f"{name}/")
    async with (
        AsyncClient(limited_node.endpoints, timeout=30, **ROOT) as root,
        AsyncClient(limited_node.endpoints, timeout=30, user="kept", password=PASSWORD) as client,
        asyncio.timeout(60),
    ):
        await root.auth.grant_role("kept", "gone")
        before, lost, after = await asyncio.gather(
            *(client.lock(name, ttl=8).acquire() for name in ("kept/1", "gone/l", "kept/2"))
        )
        async with client.watch("gone/k") as watch:
            await root.auth.delete_role("gone")
            with pytest.raises(PermissionDenied):
                await anext(watch)
        with pytest.raises(PermissionDenied):
            await client.put("kept/k", "", guards=[lost.guard()])
        # Root gets the lock when its lease has expired, which its holder may no longer renew.
        async with root.lock("gone/l"):
            with pytest.raises(LockLost, match="permission denied"):
                lost.check()
        # The other locks have the same TTL, so their renewals have gone on.
        await client.put("kept/k", "", guards=[before.guard(), after.guard()])
