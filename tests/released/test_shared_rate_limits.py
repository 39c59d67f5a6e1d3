"""Processes of the last release and of today share a rate limit, as they do during a rolling deployment.

`Release.run` runs Python with one version's code, and returns what it prints.
"""

from __future__ import annotations

import asyncio

import pytest

import raftkv
from raftkv.local import LocalCluster
from raftkv.recipes import RateLimit
from tests.support.released import LAST, unpack_once
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.slow]

# The old process spends one token, waits until the new ones have begun, and then spends tokens until it is denied.
OLD_PROCESS = """
import sys

import raftkv
from raftkv.recipes.blocking import RateLimit

with raftkv.Client(sys.argv[1], timeout=60) as client:
    limit = RateLimit(client, "api", 200, per=10**7, timeout=60)
    count = limit.allow()
    while client.get("api/.rate-limit/bucket").version == 1:
        pass
    while limit.allow():
        count += 1
    print(count)
"""


async def test_both_versions_together_spend_each_token_once(tmp_path_factory: pytest.TempPathFactory) -> None:
    async def spend() -> int:
        async with raftkv.AsyncClient(cluster.endpoints, timeout=60) as client:
            await eventually(lambda: client.get("api/.rate-limit/bucket"))
            limit, count = RateLimit(client, "api", 200, per=10**7, timeout=60), 0
            while await limit.allow():
                count += 1
            return count

    release = unpack_once(LAST, tmp_path_factory)
    with LocalCluster(1, base_port=None) as cluster:
        old = asyncio.to_thread(release.run, "-c", OLD_PROCESS, cluster.endpoints[0])
        counts = await asyncio.gather(old, *(spend() for _ in range(6)))

    assert sum(map(int, counts)) == 200
