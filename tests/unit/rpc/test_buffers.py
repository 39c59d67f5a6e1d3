"""`HeldBytes` bounds the memory that slow clients tie up, by evicting those that have gone longest without progress.

`hold(holder, size, evict)` sets a holder's size, and 0 removes the holder. If the total then exceeds the limit plus
`spare_bytes`, `evict` of the stalest holder runs in the next iteration of the event loop. `make_room` and `reserve`
evict only holders that have made no progress for `STALLED_S`.
"""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from raftkv.rpc import buffers
from raftkv.rpc.buffers import HeldBytes


async def test_the_holder_that_has_not_moved_for_longest_is_ended() -> None:
    """The total reaches 130 of 100 bytes, and `b` is evicted: `a` has made progress, and `b` has only grown."""
    held = HeldBytes(50, spare_bytes=50)
    ended = []
    for name in "abc":
        held.hold(name, 30, partial(ended.append, name))
    held.hold("a", 30, partial(ended.append, "a"), has_moved=True)
    held.hold("b", 40, partial(ended.append, "b"))
    held.hold("d", 30, partial(ended.append, "d"))
    await asyncio.sleep(0)
    assert ended == ["b"]
    assert held.bytes == 90
    for name in "abcd":
        held.hold(name, 0, list)
    assert held.bytes == 0


async def test_a_large_response_waits_for_a_reader_until_it_has_stalled(monkeypatch: pytest.MonkeyPatch) -> None:
    """50 bytes do not fit beside a holder of 80, until that holder counts as stalled and is evicted."""
    held = HeldBytes(100)
    ended = []
    monkeypatch.setattr(buffers, "STALLED_S", 1e6)
    held.hold("slow", 80, partial(ended.append, "slow"))
    assert not held.make_room(50)
    monkeypatch.setattr(buffers, "STALLED_S", 0.0)
    async with held.reserve(50):
        await asyncio.sleep(0)
        assert ended == ["slow"]
        assert held.bytes == 50
        # Reserved bytes cannot be evicted, so only 50 of the 100 are left.
        assert not held.make_room(51)
    assert held.bytes == 0
