"""`HybridClock` puts causes before effects on machines whose clocks differ and step."""

from __future__ import annotations

import random

import pytest

from raftkv import ConditionFailed, ConfigError
from raftkv.recipes import HybridClock, Timestamp, hybrid_clock


def test_a_cause_comes_before_its_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    """Four clocks exchange messages, while each reading of the wall clock is wrong by up to 5 s."""
    chance = random.Random(1)
    now_ms = 10**12
    monkeypatch.setattr(hybrid_clock, "time_ns", lambda: (now_ms + chance.randint(-5000, 5000)) * 10**6)
    clocks = [HybridClock() for _ in range(4)]
    last = {clock: clock.now() for clock in clocks}
    stamps = []
    for _ in range(2000):
        now_ms += chance.randrange(20)
        sender, receiver = chance.sample(clocks, 2)
        sent = sender.now()
        received = receiver.update(str(sent))
        assert sent > last[sender]
        assert received > sent
        assert received > last[receiver]
        assert abs(received.ms - now_ms) <= 5000
        last[sender] = sent
        last[receiver] = received
        stamps += sent, received
    # The timestamps are unique, and their texts sort in the same order as they do.
    assert [Timestamp.parse(text) for text in sorted(map(str, stamps))] == sorted(set(stamps))


def test_a_full_counter_carries_over() -> None:
    """A timestamp consists of milliseconds, a counter and a clock's ID. 10**13 ms is far ahead of the wall clock."""
    full = Timestamp(10**13, hybrid_clock.COUNTER_MAX, "f")
    assert HybridClock(max_offset=None).update(full)[:2] == (10**13 + 1, 0)


def test_a_wrong_timestamp_leaves_the_clock_alone() -> None:
    """A timestamp from the far future and a malformed one are refused, and do not advance the clock."""
    clock = HybridClock()
    with pytest.raises(ConditionFailed, match="max_offset is 60 s"):
        clock.update(Timestamp(10**13, 0, "f"))
    with pytest.raises(ConfigError, match="timestamp"):
        clock.update("yesterday")
    assert clock.now().ms < 10**13
