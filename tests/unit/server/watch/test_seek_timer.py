"""Quick seeks go on, and a slow one is not repeated for a while."""

import pytest

from raftkv.server.watch.seek_timer import SeekTimer


def test_a_slow_seek_stands_for_the_next_ones_until_leveldb_may_have_cleaned_up():
    """`cost_of` times a trial seek. After a slow one, it repeats that result for a while without seeking again."""
    # The clock is the sum of this list, to which each seek that really runs adds its duration.
    passed_s = []
    timer = SeekTimer(lambda: sum(passed_s), lambda: sum(passed_s))

    def cost(seek_s):
        return timer.cost_of(lambda: passed_s.append(seek_s))

    # A seek of less than 1 ms is free. One of 30 ms costs as much as scanning 10,000 changes at 3 µs each.
    assert cost(0.0001) == 0
    assert [cost(0.03) for _ in range(40)] == pytest.approx([10_000] * 40)
    assert passed_s == [0.0001, 0.03]
    # A minute later, the timer tries again.
    passed_s.append(60)
    assert cost(0.0001) == 0
