"""Processes share a semaphore, a bulkhead or a rate limit although they were given different limits.

The first caller stores its limit. A caller with another limit is refused unless it passes `allow_change=True`, and then
applies its own limit. `make()` returns a new client of one real node, which starts empty and runs in virtual time.
`store.items` has the node's keys.
"""

import asyncio
import json

import pytest

from raftkv import ConfigError, LockTimeout
from raftkv.recipes import Bulkhead, RateLimit, Semaphore
from raftkv.recipes.resilience.token_bucket import TokenBucket

KEY = b"api/.rate-limit/bucket"


def bulkhead(client, name, number, **options):
    """Return a bulkhead whose only service may hold `number` permits, so that it acts like a semaphore."""
    return Bulkhead(client, name, 2 * number, service="web", share=number, **options)


@pytest.mark.parametrize("recipe", [Semaphore, bulkhead])
async def test_each_caller_applies_its_own_permits(make, recipe):
    async def take(number, **options):
        return await recipe(make(), "db", number, **options).permit().acquire(timeout=0)

    # The stored limit is 2. Only a caller that may use a limit of 3 gets a third permit.
    held = [await take(2), await take(2)]
    with pytest.raises(ConfigError, match="allow_change=True"):
        await take(3)
    held.append(await take(3, allow_change=True))
    # With three holders, no limit up to 3 has room.
    for number in (1, 2, 3):
        with pytest.raises(LockTimeout):
            await take(number, allow_change=number != 2)
    # A caller with a limit of 1 waits until all three holders have left.
    waiter = asyncio.ensure_future(recipe(make(), "db", 1, allow_change=True).permit().acquire())
    for permit in held:
        await asyncio.sleep(1)
        assert not waiter.done()
        await permit.release()
    await waiter
    # The stored limit is still 2, and has room beside the one holder.
    await take(2)


async def drain(limit):
    """Spend all available tokens, and return their number."""
    count = 0
    while await limit.allow():
        count += 1
    return count


@pytest.mark.parametrize("rate", [2, 8])
async def test_a_new_rate_gives_no_fresh_burst_and_the_old_one_still_works(make, rate):
    """The old limit is 4 calls in 4 s, and the new one is `rate` calls in 4 s. Each has that many as its burst."""
    old, new = RateLimit(make(), "api", 4, per=4), RateLimit(make(), "api", rate, per=4, allow_change=True)
    assert await drain(old) == 4
    with pytest.raises(ConfigError, match="allow_change=True"):
        await RateLimit(make(), "api", rate, per=4).allow()
    assert await drain(new) == 0
    # The shared bucket refills at the rate of the caller: by half in 2.1 s, and completely in 9 s.
    for limit, pause_s, count in ((new, 2.1, rate / 2), (new, 9, rate), (old, 9, 4)):
        await asyncio.sleep(pause_s)
        assert await drain(limit) == count


async def test_a_lower_burst_holds_at_once_and_does_not_let_the_bucket_expire_early(make, store):
    """Callers with bursts of 10, 1000 and 2 use one bucket in this order. The last one gets only 2 tokens."""
    assert await RateLimit(make(), "api", 10, per=60).allow()
    assert await RateLimit(make(), "api", 10, per=60, burst=1000, allow_change=True).allow()
    assert await drain(RateLimit(make(), "api", 2, per=60, allow_change=True)) == 2
    # The bucket keeps the settings of its first caller.
    assert json.loads(store.items[KEY].value)["burst"] == 10
    # The second caller needs 6000 s to refill 1000 tokens at 10 a minute, so the key must last that long.
    assert (await make().lease_info(store.items[KEY].lease)).remaining_s > 6000


def test_a_batch_beyond_the_own_burst_leaves_no_debt():
    """A process with a larger burst has borrowed 100 tokens until second 1, and an older version has stored -95.

    Nothing can be lent while that batch is out. Afterwards the bucket refills from 0, and not from -95, at one token a
    second, so it is full at second 8.
    """
    bucket = TokenBucket(rate=1, burst=5, tokens=-95, time=0, batches={"large": (100, 1.0), "old": (-95, 9.0)})
    bucket.advance(0.5)
    assert bucket.lend("own", 3, 1) == 0
    bucket.advance(8)
    assert bucket.tokens == 5
