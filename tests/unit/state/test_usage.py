"""The sizes of keys and folders add up to the size that the quota counts.

`scan_part` reports the stored bytes of each key, and returns the position at which to go on once it has spent
`cost_max`. `LargestFolders` finds the innermost folders (prefixes that end with "/") that hold at least 5% of all
bytes. A `Driver` applies requests to a real state machine in memory, and its *sweep* deletes compacted data.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest

from raftkv.state.layout.usage import LargestFolders, Position, scan_part
from tests.unit.state.driver import Driver

KEYS = (b"a", b"a\0", b"a\0\1", b"a/b", b"a\xff", b"b", b"\0")


def scan(driver, start=b"", stop=None, cost_max=1):
    """Return the bytes of each key in [start, stop), as one counter for current values and one for history."""
    current = Counter()
    history = Counter()
    position = Position(start)

    def add(key, size, is_current):
        (current if is_current else history)[key] += size

    while position:
        position = scan_part(driver.store.view(), position, stop, cost_max, add, with_history=True)
    return current, history


@pytest.mark.parametrize("seed", range(10))
def test_every_byte_is_counted_once_wherever_a_part_ends(seed):
    driver = Driver()
    choose = random.Random(seed)
    for _ in range(80):
        key = choose.choice(KEYS)
        if choose.random() < 0.7:
            driver.put(key, bytes(choose.randrange(50)))
        else:
            driver.delete(key)
    current, history = scan(driver)
    assert (current, history) == scan(driver, cost_max=1000)
    assert current.keys() == driver.values().keys()
    assert current.total() + history.total() == driver.machine.size.bytes
    # A scan of a range gives exactly that range's part of the whole scan.
    inside = tuple({key: size for key, size in each.items() if b"a\0" <= key < b"a\xff"} for each in (current, history))
    assert scan(driver, b"a\0", b"a\xff") == inside

    # A compaction removes all history but no current value, even halfway through its sweep. The put of z keeps the last
    # change of the other keys below the compact revision.
    driver.put(b"z", b"")
    written_bytes = driver.machine.size.written_bytes
    driver.compact(driver.machine.revision)
    driver.machine.sweep(30)
    assert scan(driver, stop=b"z")[0] == current
    driver.sweep()
    assert scan(driver, stop=b"z") == (current, {})
    assert scan(driver)[0].total() == driver.machine.size.bytes
    # The count of written bytes does not fall with the sweep.
    assert driver.machine.size.written_bytes == written_bytes


def test_the_innermost_large_folders_are_named():
    """Of 100,000 bytes, a folder needs 5,000. Its figures exclude its large subfolders.

    Keys in no large folder count towards the root. `hidden` gives the bytes in subfolders whose names begin with a dot.
    """
    keys = {
        **{b"/registry/pods/%d" % number: 30 for number in range(1000)},
        **{b"/registry/other%d/x" % number: 10 for number in range(1000)},
        **{b"accounts/%d/.log/events/1" % number: 20 for number in range(1000)},
        **{b"orders/.saga/states/%d/x" % number: 25 for number in range(1000)},
        **{b"session:%d" % number: 14 for number in range(1000)},
        b"small/x": 1000,
    }
    largest = LargestFolders()
    for key in sorted(keys):
        largest.add(key, keys[key])
    assert [(each.prefix, each.keys, each.size, dict(each.hidden)) for each in largest.finish()] == [
        (b"/registry/pods/", 1000, 30_000, {}),
        (b"orders/.saga/states/", 1000, 25_000, {b".saga/states/": 25_000}),
        (b"accounts/", 1000, 20_000, {b".log/events/": 20_000}),
        (b"", 1001, 15_000, {}),
        (b"/registry/", 1000, 10_000, {}),
    ]
    assert largest.count == 5001
    assert largest.size == 100_000


def test_names_and_memory_are_bounded():
    """A key with 100,000 slashes and 10,000 different hidden folders leave only a few folders and names in memory."""
    largest = LargestFolders()
    largest.add(b"/" * 100_000, 100)
    for number in range(10_000):
        largest.add(b"a/.%05d/%s/" % (number, b"x" * 300), 100)
    assert len(largest._large) < 50
    (folder,) = largest.finish()
    assert folder.prefix == b"a/"
    assert len(folder.hidden) < 20
