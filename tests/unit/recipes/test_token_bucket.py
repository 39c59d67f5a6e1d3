"""The bound of a rate limit holds in every stretch of time, whenever processes spend their batches."""

from __future__ import annotations

import random

import pytest

from raftkv.recipes.resilience.rate_limit import TokenBucket

RATE, BURST = 100, 40


@pytest.mark.parametrize("seed", range(10))
def test_batches_never_add_to_the_burst(seed: int) -> None:
    chance = random.Random(seed)
    bucket = TokenBucket(RATE, BURST, BURST, 0.0)
    batches: dict[str, tuple[int, float]] = {}
    now, ideal, total = 0.0, float(BURST), 0  # `ideal` is a bucket in one process, which sees all that is spent
    for _ in range(2000):
        passed = chance.choices((0, 0.01, 0.4), (20, 5, 1))[0]
        now += passed
        holder = chance.choice("abcde")
        left, end = batches.get(holder, (0, 0.0))
        if chance.random() < 0.5:
            spent = chance.choice((left, left // 2)) if now < end else 0
            batches[holder] = (left - spent, end)
        else:
            bucket = TokenBucket.decode(bucket.encode().encode())
            bucket.advance(now)
            bucket.close_batch(holder, left)
            spent = 3 * bucket.take(3)
            batches[holder] = (bucket.lend(holder, chance.randrange(20), 1.0), now + 1.0)
        ideal = min(BURST, ideal + passed * RATE) - spent
        total += spent
        assert ideal > -1e-6
    assert total > RATE * now / 2
