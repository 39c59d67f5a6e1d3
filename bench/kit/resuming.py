"""The rows of the benchmark `age` in which watches of single keys resume beside compacted history."""

from __future__ import annotations

import asyncio
import functools

from bench.kit.application import Application
from bench.kit.load import commit_all
from raftkv import AsyncClient, Put
from raftkv.bench.callers import share_out

DELETED_KEYS_MAX = 100_000
KINDS = "unchanged", "changed", "created", "missing"  # what happens to a key after the start revision
WATCHES = 40
REVISIONS = 5000


def keys_of(*kinds: str) -> list[str]:
    return [f"config/{kind}/{number}" for kind in kinds for number in range(WATCHES)]


async def prepare(client: AsyncClient, deleted_keys: int) -> None:
    """Delete and compact so many keys right behind the watched keys. Then let revisions pass."""
    await commit_all(client, (Put(key, "") for key in keys_of("unchanged", "changed")))
    await commit_all(client, (Put(f"jobs/{number}", "") for number in range(deleted_keys)))
    await client.delete("jobs/", prefix=True)
    await client.compact((await client.put("start", "")).revision, physical=True)
    await share_out(lambda _: client.put("pulse", ""), range(REVISIONS), 100)
    await commit_all(client, (Put(key, "") for key in keys_of("changed", "created")))


async def resume(kind: str, app: Application) -> None:
    start = await app.client.range("start")

    async def catch_up(key: str) -> None:
        async with app.client.watch(key, start_revision=start.items[0].mod_revision + 1, progress=True) as watch:
            batch = asyncio.ensure_future(anext(watch.batches()))
            while not (await asyncio.wait([batch], timeout=0.05))[0]:
                watch.request_progress()  # a node ignores this until the watch has caught up
            batch.result()

    await asyncio.gather(*map(catch_up, keys_of(kind)))


CALLS = {f"resume-{kind}-keys": functools.partial(resume, kind) for kind in KINDS}
