"""The stored size of the key space always equals the result of counting it.

The size covers the live keys and their history. It is stored under `SIZE_KEY` together with the applied index. A
`Driver` applies requests to a real state machine in memory, and `Ops` generates random requests of every kind. The
*sweep* deletes compacted data from the store, and a new `StateMachine` on the same store stands for a restart.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv._pb.kv_pb2 import CompactionRequest, PutRequest, RangeRequest
from raftkv.state.layout import size
from raftkv.state.layout.keys import SIZE_KEY
from raftkv.state.machine import StateMachine
from raftkv.state.store import KeyValueView
from raftkv.state.transactions.txn import is_read_only
from tests.unit.state.driver import Driver
from tests.unit.state.ops import Chooser, Ops


def counted(machine: StateMachine) -> int:
    """Count the bytes of the machine's key space by reading its whole store."""
    return counted_in_view(machine.store.view())


def counted_in_view(view: KeyValueView) -> int:
    """Count the bytes of the key space in a view, in small steps."""
    steps = size.count_steps(view, step_bytes=100)
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: int = stop.value
            return result


@settings(max_examples=60, deadline=None)
@given(st.lists(st.integers(0, 2**32 - 1), min_size=1, max_size=60))
def test_it_follows_every_change(seeds: list[int]) -> None:
    driver = Driver()
    for seed in seeds:
        choose = Chooser(seed)
        ops = Ops(choose)
        ops.revision, ops.compact_revision = driver.machine.revision, driver.machine.compact_revision
        requests: list[Any] = []
        for _ in range(choose.number(1, 4)):
            request = ops.any_request(driver.term, list(driver.machine.sessions))
            if isinstance(request, RangeRequest) or (hasattr(request, "success") and is_read_only(request)):
                request = CompactionRequest(revision=driver.machine.revision)
            requests.append(request)
        driver.apply(*requests)
        if choose.chance(60):
            driver.machine.sweep(choose.number(1, 5))
        if choose.chance(20):
            driver.machine = StateMachine(driver.store)
        assert driver.machine.size.known
        assert driver.machine.size.bytes == counted(driver.machine)
    driver.sweep()
    assert driver.machine.size.bytes == counted(driver.machine)


def test_the_sweep_lowers_the_size() -> None:
    driver = Driver()
    driver.put(b"a", b"x" * 1000)
    one = driver.machine.size.bytes
    for _ in range(9):
        driver.put(b"a", b"x" * 1000)
    assert driver.machine.size.bytes > 10 * 1000
    driver.compact(driver.machine.revision)
    driver.sweep()
    assert driver.machine.size.bytes == one


@pytest.mark.parametrize("stale", [b"", b"\0", b"\0" * 16], ids=["none", "of another form", "of another index"])
def test_a_state_that_does_not_say_its_size_is_counted_while_it_changes(stale: bytes) -> None:
    """An older version has left no valid size. A count over a frozen view is corrected by the later changes."""
    driver = Driver()
    driver.put(b"a", b"1" * 100)
    driver.put(b"a", b"2")
    driver.store.write([(SIZE_KEY, stale)] if stale else [], [] if stale else [SIZE_KEY])
    machine = driver.machine = StateMachine(driver.store)
    assert not machine.size.known
    driver.put(b"before", b"1")
    view = driver.store.view()
    finish_count = machine.size.begin_count()
    driver.apply(PutRequest(key=b"a", value=b"3"), PutRequest(key=b"c", value=b"4" * 50))
    driver.compact(4)
    driver.sweep()
    assert not machine.size.known
    finish_count(counted_in_view(view))
    assert machine.size.known is True
    assert machine.size.bytes == counted(machine)
    driver.put(b"d")
    assert StateMachine(driver.store).size.bytes == machine.size.bytes
