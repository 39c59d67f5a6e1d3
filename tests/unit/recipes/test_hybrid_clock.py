"""`HybridClock` puts causes before effects on machines whose clocks differ and step."""

from __future__ import annotations

import random

import pytest

from raftkv import ConditionFailed, ConfigError
from raftkv.recipes import HybridClock, Timestamp, hybrid_clock


def test_a_cause_comes_before_its_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    chance, now_ms = random.Random(1), 10**12
    monkeypatch.setattr(hybrid_clock, "time_ns", lambda: (now_ms + chance.randint(-5000, 5000)) * 10**6)
    clocks = [HybridClock() for _ in range(4)]
    last = {clock: clock.now() for clock in clocks}
    stamps = []
    for _ in range(2000):
        now_ms += chance.randrange(20)
        sender, receiver = chance.sample(clocks, 2)
        sent = sender.now()
        received = receiver.update(str(sent))
        assert last[sender] < sent < received > last[receiver]
        assert abs(received.ms - now_ms) <= 5000
        last[sender], last[receiver] = sent, received
        stamps += sent, received
    assert [Timestamp.parse(text) for text in sorted(map(str, stamps))] == sorted(set(stamps))


def test_a_full_counter_carries_over() -> None:
    full = Timestamp(10**13, hybrid_clock.COUNTER_MAX, "f")
    assert HybridClock(max_offset=None).update(full)[:2] == (10**13 + 1, 0)


def test_a_wrong_timestamp_leaves_the_clock_alone() -> None:
    clock = HybridClock()
    with pytest.raises(ConditionFailed, match="max_offset is 60 s"):
        clock.update(Timestamp(10**13, 0, "f"))
    with pytest.raises(ConfigError, match="timestamp"):
        clock.update("yesterday")
    assert clock.now().ms < 10**13
