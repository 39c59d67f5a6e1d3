"""What slow clients hold is bounded, and those that have waited longest are preempted."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from raftkv.rpc import buffers
from raftkv.rpc.buffers import HeldBytes


async def test_the_holder_that_has_not_moved_for_longest_is_ended() -> None:
    held, ended = HeldBytes(50, spare_bytes=50), []
    for name in "abc":
        held.hold(name, 30, partial(ended.append, name))
    held.hold("a", 30, partial(ended.append, "a"), has_moved=True)
    held.hold("b", 40, partial(ended.append, "b"))
    held.hold("d", 30, partial(ended.append, "d"))
    await asyncio.sleep(0)
    assert (ended, held.bytes) == (["b"], 90)
    for name in "abcd":
        held.hold(name, 0, list)
    assert held.bytes == 0


async def test_a_large_response_waits_for_a_reader_until_it_has_stalled(monkeypatch: pytest.MonkeyPatch) -> None:
    held, ended = HeldBytes(100), []
    monkeypatch.setattr(buffers, "STALLED_S", 1e6)
    held.hold("slow", 80, partial(ended.append, "slow"))
    assert not held.make_room(50)
    monkeypatch.setattr(buffers, "STALLED_S", 0.0)
    async with held.reserve(50):
        await asyncio.sleep(0)
        assert (ended, held.bytes) == (["slow"], 50)
        assert not held.make_room(51)
    assert held.bytes == 0
