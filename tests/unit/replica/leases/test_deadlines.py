"""`Deadlines`, a priority queue of items and their deadlines, behaves like a dictionary and keeps its heap small.

`pop_due(now, steps_max)` removes and returns the items that are due, and examines at most `steps_max` heap entries.
Postponing or discarding an item leaves its old entry in the heap. The heap is rebuilt when it has more than 1,000
entries beyond twice the number of items.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from raftkv.replica.leases.deadlines import Deadlines

# Each step is (operation, item, seconds until the deadline). For "pass", the second field is the time that passes.
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("set"), st.integers(0, 9), st.integers(0, 100)),
        st.tuples(st.just("discard"), st.integers(0, 9), st.just(0)),
        st.tuples(st.just("first"), st.just(0), st.just(0)),
        st.tuples(st.just("pass"), st.integers(1, 20), st.just(0)),
    ),
    max_size=60,
)


@given(STEPS)
def test_it_is_a_dictionary_that_knows_what_is_due(steps: list[tuple[str, int, int]]) -> None:
    """After any sequence of operations, the queue agrees with a plain dictionary of deadlines."""
    deadlines = Deadlines()
    plain: dict[int, float] = {}
    now = 0.0
    for step, first, second in steps:
        if step == "set":
            deadlines.set(first, now + second)
            plain[first] = now + second
        elif step == "discard":
            deadlines.discard(first)
            plain.pop(first, None)
        elif step == "first":
            assert deadlines.first() == min(sorted(plain), key=plain.get, default=None)
        else:
            now += first
            found = deadlines.pop_due(now, 1_000)
            expected = {each for each, moment in plain.items() if moment <= now}
            assert set(found) == expected
            assert len(found) == len(expected)
            assert [plain[each] for each in found] == sorted(plain[each] for each in found)
            for each in found:
                del plain[each]
        assert len(deadlines) == len(plain)
        assert all(deadlines.get(each) == moment and each in deadlines for each, moment in plain.items())


def test_putting_off_costs_no_place_in_the_heap() -> None:
    """Postponing 100 items about a thousand times each adds no heap entry, and none is due at its old deadline."""
    deadlines = Deadlines()
    for each in range(100):
        deadlines.set(each, 10.0)
    for moment in range(11, 1_000):
        for each in range(100):
            deadlines.set(each, float(moment))
    assert len(deadlines._heap) == 100
    assert deadlines.pop_due(10.0, 1_000) == []
    assert len(deadlines._heap) == 100


def test_what_was_forgotten_does_not_gather() -> None:
    """The entries of discarded items are removed from the heap, although their deadlines never come."""
    deadlines = Deadlines()
    for each in range(100_000):
        deadlines.set(each, 1e9)
        deadlines.discard(each)
    assert len(deadlines._heap) <= 1_001
    deadlines.set(1, 5.0)
    assert deadlines.pop_due(5.0, 10_000) == [1]


def test_a_call_takes_no_more_steps_than_it_may() -> None:
    deadlines = Deadlines()
    for each in range(10):
        deadlines.set(each, float(each))
    assert deadlines.pop_due(100.0, 4) == [0, 1, 2, 3]
    assert deadlines.pop_due(100.0, 100) == [4, 5, 6, 7, 8, 9]
    # Clearing the queue also removes an item that is due.
    deadlines.set(3, 1.0)
    deadlines.clear()
    assert deadlines.pop_due(100.0, 100) == []
    assert len(deadlines) == 0


def test_the_heap_is_rebuilt_so_seldom_that_forgetting_costs_a_few_steps_on_average() -> None:
    deadlines = Deadlines()
    copied_entries = 0
    for each in range(3_000):
        deadlines.set(each, float(each))
    for each in range(2_990):
        heap = deadlines._heap
        deadlines.discard(each)
        if deadlines._heap is not heap:
            copied_entries += len(deadlines._heap)
    # The heap was rebuilt, and all rebuilds together have copied less than one entry for each item.
    assert 0 < copied_entries < 3_000
    assert deadlines.pop_due(1e9, 10_000) == list(range(2_990, 3_000))
