"""A `LayeredMapping` behaves like a copy of a dict, but a change does not copy the whole dict."""

from __future__ import annotations

import pickle
import random
import tracemalloc

import pytest

from raftkv.recipes.support.layered_mapping import LayeredMapping


@pytest.mark.parametrize("size", [0, 3, 200])
def test_each_copy_equals_the_dict_at_its_time(size: int) -> None:
    choose = random.Random(size)
    current = dict.fromkeys(range(size), 0)
    copy = LayeredMapping(dict(current))
    kept = []
    for number in range(100):
        keys = choose.choices(range(size - 5, size + 5), k=choose.randint(0, 3))
        for key in keys:
            if choose.random() < 0.5:
                current[key] = number
            else:
                current.pop(key, None)
        copy = copy.after_change(current, keys)
        kept.append((copy, dict(current)))
    for copy, expected in kept:
        assert copy == expected
        assert len(copy) == len(expected)
        assert list(zip(copy, copy.values(), strict=True)) == list(copy.items())
        for key in range(size - 5, size + 5):
            assert copy.get(key) == expected.get(key)
            assert (key in copy) == (key in expected)


def test_a_pickle_holds_a_plain_dict() -> None:
    loaded = pickle.loads(pickle.dumps(LayeredMapping({"a": 1, "b": 2}, {"a": None, "c": 3})))
    assert type(loaded) is dict
    assert loaded == {"b": 2, "c": 3}


def test_copies_of_a_large_dict_share_their_memory() -> None:
    """A copy of the whole dict takes 300 kB, so 300 of them would take 90 MB."""
    current = dict.fromkeys(range(10_000), 0)
    copies = [LayeredMapping(dict(current))]
    tracemalloc.start()
    try:
        for key in range(300):
            current[key] = 1
            copies.append(copies[-1].after_change(current, [key]))
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used_bytes < 3_000_000
