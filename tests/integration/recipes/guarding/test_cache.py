"""`Cache`, which caches an outside source, and `KeyCache`, which caches the cluster's keys, with a real watch.

The tests run on real raftkv nodes, and again on etcd unless they are marked `only_raftkv`. `client` and `other` are two
asyncio clients that share a fresh, empty namespace. `becomes(ask, value)` polls until `ask` returns the value. By
default, an entry lasts for at most 60 s of the clock `now`. A writer announces each change of the source through the
cluster, so that all caches drop the entry.
"""

from __future__ import annotations

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, Client, Closed, ConfigError, QuotaExceeded, RequestTooLarge, Unavailable
from raftkv.local import LocalCluster
from raftkv.local.faults.proxy import Conditions, ProxiedLink, Proxy
from raftkv.recipes.blocking import cache as blocking
from raftkv.recipes.caches import base_cache
from raftkv.recipes.caches.cache import Cache
from raftkv.recipes.caches.key_cache import KeyCache
from raftkv.recipes.resilience.deadlines import TimeIsUp
from tests.integration.recipes.faults import is_closed_after_a_fork
from tests.integration.recipes.guarding.helpers import StartWorker, becomes, only_raftkv
from tests.support.load import Pace
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration


class Source:
    """A table that counts its loads and stores. It answers only while `answers` is set, and raises if `down`."""

    def __init__(self, **rows: object) -> None:
        self.rows = rows
        self.loads = self.stores = 0
        self.down = False
        self.answers = asyncio.Event()
        self.answers.set()

    async def load(self, key: str) -> object:
        self.loads += 1
        value = self.rows.get(key)
        await self.answers.wait()
        if self.down:
            raise OSError("down")
        return value

    async def store(self, key: str, value: object) -> None:
        if self.down:
            raise OSError("down")
        self.stores += 1
        self.rows[key] = value
        await self.answers.wait()

    def cache(self, client: AsyncClient, **options: Any) -> Cache[object]:
        return Cache(client, "rows", self.load, store=self.store, **options)


@pytest.fixture(autouse=True)
def now(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Stop the caches' clock at `now[0]` seconds, which a test may change.

    This applies to every test of the file, because an entry that expired by itself would hide a lost invalidation.
    """
    now = [0.0]
    monkeypatch.setattr(base_cache, "monotonic", lambda: now[0])
    return now


async def test_one_load_serves_all_callers_even_if_the_first_leaves(client: AsyncClient) -> None:
    source = Source(k=1)
    source.answers.clear()
    async with source.cache(client) as cache:
        first, *others = [asyncio.create_task(cache.get("k")) for _ in range(100)]
        await eventually(lambda: source.loads)
        first.cancel()
        source.answers.set()
        assert await asyncio.gather(*others) == [1] * 99
        assert await cache.get(b"k") == 1
        assert source.loads == 1
    with pytest.raises(Closed):
        await cache.get("k")


async def test_a_slow_load_does_not_bring_back_an_old_value(client: AsyncClient, other: AsyncClient) -> None:
    source = Source(k="old")
    async with source.cache(client) as cache, source.cache(other) as writer:
        await cache.get("sign")
        source.answers.clear()
        slow = asyncio.create_task(cache.get("k"))
        await eventually(lambda: source.loads == 2)
        async with writer.changing("k"):
            source.rows["k"] = "new"
        # Announcements arrive in order, so once "sign" is gone, the cache has also heard of the change of "k".
        await writer.invalidate("sign")
        await eventually(lambda: not cache.stats().items)
        source.answers.set()
        assert await slow == "old"
        assert await cache.get("k") == "new"
        source.rows["k"] = "newer"
        await writer.invalidate_all()
        await becomes(lambda: cache.get("k"), "newer")


async def test_misses_are_remembered_and_expire_at_different_times(client: AsyncClient, now: list[float]) -> None:
    """200 misses expire between second 8 and second 10. Each row has a time and the bounds of the loads by then."""
    source = Source()
    async with source.cache(client, miss_ttl=10, jitter=0.2) as cache:
        for now[0], fewest, most in ((0, 200, 200), (7.9, 200, 200), (9, 240, 360), (10, 400, 400)):
            assert [await cache.get(str(key)) for key in range(200)] == [None] * 200
            assert fewest <= source.loads <= most


@pytest.mark.parametrize("limit", [{"max_items": 9}, {"max_bytes": 100_000}])
async def test_memory_is_bounded_and_a_busy_key_stays(client: AsyncClient, limit: dict[str, int]) -> None:
    """Nine values of 10 kB fit. There are only 100 loads for 100 keys, so the busy key "0" was never evicted."""
    source = Source(**{str(key): {"nested": ["x" * 10_000]} for key in range(100)})
    async with source.cache(client, **limit) as cache:
        for key in source.rows:
            await cache.get(key)
            await cache.get("0")
        assert cache.stats().items == 9
        assert cache.stats().evictions == 91
        assert source.loads == 100


async def test_stale_answers_only_if_asked_for_and_only_for_so_long(client: AsyncClient, now: list[float]) -> None:
    source = Source(k=1, changed=1)
    async with source.cache(client, stale_ttl=100) as cache, source.cache(client) as strict:
        assert await cache.get("k") == await cache.get("changed") == await strict.get("k")
        source.down, now[0] = True, 61
        assert [await cache.get("k") for _ in range(50)] == [1] * 50
        # After the three first loads, the 50 calls have tried the source only once.
        assert source.loads == 4
        assert cache.stats().stale_answers == 50
        await cache.invalidate("changed")
        # There is no stale answer without `stale_ttl`, for a key that has changed, or 100 s after the expiry.
        for now[0], asked, key in ((61, strict, "k"), (61, cache, "changed"), (161, cache, "k")):
            with pytest.raises(OSError, match="down"):
                await asked.get(key)
        source.down, source.rows["k"], now[0] = False, 2, 162
        assert await cache.get("k") == 2


async def test_a_load_that_hangs_does_not_block_its_key(client: AsyncClient) -> None:
    source = Source(k=1)
    source.answers.clear()
    async with source.cache(client, load_timeout=0.01) as cache:
        with pytest.raises(TimeIsUp):
            await cache.get("k")
        source.answers.set()
        assert await cache.get("k") == 1


async def test_writes_behind_are_merged_bounded_and_not_lost(client: AsyncClient) -> None:
    source = Source()
    async with source.cache(client, write_behind=3600, max_items=2) as cache:
        for number in range(50):
            await cache.put("a", number)
            assert await cache.get("a") == number
        source.answers.clear()
        flush = asyncio.create_task(cache.flush())
        await eventually(lambda: source.stores)
        await cache.put("a", "during the write")
        source.answers.set()
        await flush
        source.down = True
        await cache.put("b", 1)
        # The buffer holds two writes, so a third one must flush, which fails.
        with pytest.raises(OSError, match="down"):
            await cache.put("c", 1)
        source.down = False
    # The 50 writes of "a" were merged into one store. The later write of "a" and that of "b" are the other two.
    assert source.rows == {"a": "during the write", "b": 1}
    assert source.stores == 3


async def test_a_full_quota_only_delays_a_write_behind(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise QuotaExceeded("full")

    source = Source()
    async with source.cache(client, write_behind=3600) as cache:
        await cache.put("k", 1)
        with monkeypatch.context() as patch:
            # The cache announces a change with a put, which the quota refuses.
            patch.setattr(client, "put", refuse)
            with pytest.raises(QuotaExceeded):
                await cache.flush()
    assert source.rows == {"k": 1}


async def test_a_plain_function_is_a_source_too(client: AsyncClient) -> None:
    rows: dict[str, int] = {}
    async with Cache(client, "rows", rows.get, store=rows.__setitem__, write_behind=3600) as cache:
        await cache.put("k", 1)
        await cache.flush()
        assert await cache.get("k") == 1
        assert cache.stats().pending_writes == 0


async def test_keys_follow_any_writer_without_another_load(client: AsyncClient, other: AsyncClient) -> None:
    async with KeyCache(client, "c/", write_behind=0.01) as cache:
        assert await cache.get(b"c/\xff") is None
        await other.put(b"c/\xff", "")
        await becomes(lambda: cache.get(b"c/\xff"), b"")
        await other.delete("c/", prefix=True)
        await becomes(lambda: cache.get(b"c/\xff"), None)
        assert cache.stats().loads == 1
        # A buffered write that can never succeed does not block the next one, and `flush` reports it.
        await cache.put("c/large", b"x" * 1_700_000)
        await cache.put("c/k", "v")
        await eventually(lambda: not cache.stats().pending_writes)
        assert [item.key for item in await other.range("c/", prefix=True)] == [b"c/k"]
        with pytest.raises(RequestTooLarge):
            await cache.flush()
        with pytest.raises(ConfigError, match="prefix"):
            await cache.get("elsewhere")
        await client.close()
        await eventually(lambda: not cache.stats().items)
        with pytest.raises(Closed):
            await cache.get("c/k")


def test_threads(blocking_client: Client) -> None:
    rows = {"k": 1}
    make = partial(blocking.Cache, blocking_client, "rows", rows.get, store=rows.__setitem__)
    with make() as cache, make(write_behind=3600) as behind, ThreadPoolExecutor(8) as threads:
        assert set(threads.map(cache.get, ["k"] * 500)) == {1}
        assert cache.stats().loads == 1
        cache.put("k", 2)
        behind.put("later", 3)
        assert cache.get("k") == 2
        assert rows == {"k": 2}
    assert rows["later"] == 3
    with blocking.KeyCache(blocking_client, "c/") as keys:
        keys.put("c/k", "v")
        assert keys.get("c/k") == b"v"
        # In a forked child, the cache raises Closed instead of answering with values that get no more updates.
        assert is_closed_after_a_fork(lambda: keys.get("c/k"))
        keys.delete("c/k")
        assert keys.get("c/k") is None


@only_raftkv
@pytest.mark.slow
async def test_changes_that_were_compacted_while_the_cache_was_cut_off(other: AsyncClient) -> None:
    """A cache behind cut proxies refuses to write, and misses a change. It drops its entry when it reconnects."""
    source = Source(k="old")
    async with (
        Proxy.in_front_of(other.endpoints) as ways,
        AsyncClient([way.address for way in ways], namespace=other.namespace, timeout=0.3) as client,
        source.cache(client) as cache,
        source.cache(other) as writer,
    ):
        await cache.get("k")
        for way in ways:
            way.link.set(Conditions(is_cut=True))
        with pytest.raises(Unavailable):
            await cache.put("k", "unannounced")
        assert source.stores == 0
        await writer.put("k", "new")
        await other.compact((await other.put("later", "")).revision)
        assert await cache.get("k") == "old"
        for way in ways:
            # Resetting the old connections loses the events that wait in them.
            way.link.set(Conditions(reset=1.0))
            way.link = ProxiedLink()
        await becomes(lambda: cache.get("k"), "new")


@only_raftkv
@pytest.mark.slow
async def test_caches_agree_with_their_source_after_writers_and_nodes_were_killed(
    client: AsyncClient, other: AsyncClient, raftkv_cluster: LocalCluster, start_worker: StartWorker, tmp_path: Path
) -> None:
    """Four caches write their own keys and a common one, while a follower and the leader are killed and restarted.

    `Pace` keeps the writers going until `stop`, and waits for their progress around each kill.
    """
    chance, pace, source = random.Random(1), Pace(), Source()

    async def read_file(key: str) -> str:
        return (tmp_path / key).read_text()

    async def churn(cache: Any, own: str) -> None:
        while await pace.next_turn():
            value = chance.randbytes(4)
            await cache.put(own, value)
            assert await cache.get(own) == value
            await cache.put("c/common", value)
            await cache.get("c/common")

    (tmp_path / "k").write_text("old")
    async with (
        Cache(client, "files", read_file) as files,
        source.cache(client) as a,
        source.cache(other) as b,
        KeyCache(client, "c/") as c,
        KeyCache(other, "c/") as d,
    ):
        assert await files.get("k") == "old"
        # This process writes "new" to the file "k" through a cache, and is killed before it announces the change.
        (await start_worker("write_source")).kill()
        async with asyncio.TaskGroup() as group:
            for number, cache in enumerate((a, b, c, d)):
                group.create_task(churn(cache, f"c/{number}"))
            follower = min(set(raftkv_cluster.names) - {raftkv_cluster.wait_leader()})
            await pace.kill_and_restart(raftkv_cluster, follower, "leader")
            pace.stop()
        await becomes(lambda: files.get("k"), "new")
        (stored,) = await client.range("c/common")
        for cache, value in zip((a, b, c, d), [source.rows["c/common"]] * 2 + [stored.value] * 2, strict=True):
            await becomes(partial(cache.get, "c/common"), value)
