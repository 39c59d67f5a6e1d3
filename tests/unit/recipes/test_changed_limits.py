"""Processes with different numbers share a limit."""

import asyncio
import json

import pytest

from raftkv import ConfigError, LockTimeout
from raftkv.recipes import Bulkhead, RateLimit, Semaphore
from raftkv.recipes.resilience.rate_limit import TokenBucket

KEY = b"api/.rate-limit/bucket"


def bulkhead(client, name, number, **options):
    return Bulkhead(client, name, 2 * number, service="web", share=number, **options)


@pytest.mark.parametrize("recipe", [Semaphore, bulkhead])
async def test_each_caller_applies_its_own_permits(make, recipe):
    async def take(number, **options):
        return await recipe(make(), "db", number, **options).permit().acquire(timeout=0)

    held = [await take(2), await take(2)]
    with pytest.raises(ConfigError, match="allow_change=True"):
        await take(3)
    held.append(await take(3, allow_change=True))
    for number in (1, 2, 3):
        with pytest.raises(LockTimeout):
            await take(number, allow_change=number != 2)
    waiter = asyncio.ensure_future(recipe(make(), "db", 1, allow_change=True).permit().acquire())
    for permit in held:
        await asyncio.sleep(1)
        assert not waiter.done()
        await permit.release()
    await waiter
    await take(2)


async def drain(limit):
    count = 0
    while await limit.allow():
        count += 1
    return count


@pytest.mark.parametrize("rate", [2, 8])
async def test_a_new_rate_gives_no_fresh_burst_and_the_old_one_still_works(make, rate):
    old, new = RateLimit(make(), "api", 4, per=4), RateLimit(make(), "api", rate, per=4, allow_change=True)
    assert await drain(old) == 4
    with pytest.raises(ConfigError, match="allow_change=True"):
        await RateLimit(make(), "api", rate, per=4).allow()
    assert await drain(new) == 0
    for limit, pause_s, count in ((new, 2.1, rate / 2), (new, 9, rate), (old, 9, 4)):
        await asyncio.sleep(pause_s)
        assert await drain(limit) == count


async def test_a_lower_burst_holds_at_once_and_does_not_let_the_bucket_expire_early(make, store):
    assert await RateLimit(make(), "api", 10, per=60).allow()
    assert await RateLimit(make(), "api", 10, per=60, burst=1000, allow_change=True).allow()
    assert await drain(RateLimit(make(), "api", 2, per=60, allow_change=True)) == 2
    assert json.loads(store.items[KEY].value)["burst"] == 10
    assert (await make().lease_info(store.items[KEY].lease)).remaining_s > 6000


def test_a_batch_beyond_the_own_burst_leaves_no_debt():
    bucket = TokenBucket(rate=1, burst=5, tokens=-95, time=0, batches={"large": (100, 1.0), "old": (-95, 9.0)})
    bucket.advance(0.5)
    assert bucket.lend("own", 3, 1) == 0
    bucket.advance(8)
    assert bucket.tokens == 5
