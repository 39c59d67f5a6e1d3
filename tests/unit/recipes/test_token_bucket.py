"""The bound of a rate limit holds in every stretch of time, whenever processes spend their batches.

`TokenBucket` is the shared state of a rate limit. A process takes tokens from it directly, or borrows a *batch* that it
may spend until the batch expires.
"""

from __future__ import annotations

import random

import pytest

from raftkv.recipes.resilience.token_bucket import TokenBucket

RATE, BURST = 100, 40


@pytest.mark.parametrize("seed", range(10))
def test_batches_never_add_to_the_burst(seed: int) -> None:
    """Five processes borrow and spend at random. An ideal bucket that sees every spent token never goes below 0."""
    chance = random.Random(seed)
    bucket = TokenBucket(RATE, BURST, BURST, 0.0)
    # This has the tokens that are left in each process's batch, and the time at which the batch expires.
    batches: dict[str, tuple[int, float]] = {}
    now = 0.0
    ideal = float(BURST)
    total = 0
    for _ in range(2000):
        passed = chance.choices((0, 0.01, 0.4), (20, 5, 1))[0]
        now += passed
        holder = chance.choice("abcde")
        left, end = batches.get(holder, (0, 0.0))
        if chance.random() < 0.5:
            # The process spends from its batch, without telling the bucket.
            spent = chance.choice((left, left // 2)) if now < end else 0
            batches[holder] = (left - spent, end)
        else:
            # The process reads the bucket, returns what is left of its batch, tries to take 3 tokens, and borrows anew.
            bucket = TokenBucket.decode(bucket.encode().encode())
            bucket.advance(now)
            bucket.close_batch(holder, left)
            spent = 3 * bucket.take(3)
            batches[holder] = (bucket.lend(holder, chance.randrange(20), 1.0), now + 1.0)
        ideal = min(BURST, ideal + passed * RATE) - spent
        total += spent
        assert ideal > -1e-6
    # The bound is not met merely by refusing tokens: more than half of the rate was spent.
    assert total > RATE * now / 2
