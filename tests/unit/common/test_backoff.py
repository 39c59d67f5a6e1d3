"""`Backoff(first_s, max_s)` gives the pause after a number of earlier pauses. Jitter is the share that is random."""

import pytest

from raftkv.common.backoff import Backoff


def test_pauses_grow_up_to_the_cap_however_long_the_outage():
    assert [Backoff(1, 20, factor=3).pause_s(earlier) for earlier in (0, 1, 2, 3, 10**6)] == [1, 3, 9, 20, 20]


@pytest.mark.parametrize(("jitter", "shortest"), [(0.5, 2), (1, 0)])
def test_jitter_only_shortens_a_pause(jitter, shortest):
    backoff = Backoff(1, 4, jitter=jitter)
    assert backoff.pause_s(5, chance=0) == shortest
    assert backoff.pause_s(5, chance=1) == 4
    drawn = {backoff.pause_s(5) for _ in range(20)}
    assert len(drawn) > 1
    assert shortest <= min(drawn) <= max(drawn) <= 4
