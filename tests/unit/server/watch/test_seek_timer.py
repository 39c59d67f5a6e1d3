"""Quick seeks go on, and a slow one is not repeated for a while."""

import pytest

from raftkv.server.watch.seek_timer import SeekTimer


def test_a_slow_seek_stands_for_the_next_ones_until_leveldb_may_have_cleaned_up():
    passed_s = []
    timer = SeekTimer(lambda: sum(passed_s), lambda: sum(passed_s))

    def cost(seek_s):
        return timer.cost_of(lambda: passed_s.append(seek_s))

    assert cost(0.0001) == 0
    assert [cost(0.03) for _ in range(40)] == pytest.approx([10_000] * 40)
    assert passed_s == [0.0001, 0.03]
    passed_s.append(60)
    assert cost(0.0001) == 0
