"""Settings of the interpreter. They cannot be undone, so the test has a process of its own."""

from __future__ import annotations

import subprocess
import sys


def test_a_node_is_tuned() -> None:
    program = """
import gc, sys
from raftkv.server.process import tuning as process_tuning
process_tuning.tune()
assert sys.getswitchinterval() == process_tuning.SWITCH_INTERVAL_S
assert gc.get_freeze_count() > 0
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


RECLAIM = """
import gc, platform, weakref
import psutil
from raftkv.server.process import tuning
tuning.tune()

class Cycle:
    def __init__(self):
        self.me = self

# A full collection would pause a large heap for too long, unless the heap consists of the index's keys.
old = weakref.ref(cycle := Cycle())
gc.collect()
del cycle
large_heap = [object() for _ in range(tuning.COLLECTED_BLOCKS_MAX)]
tuning.reclaim_memory()
assert old(), "a large heap was collected"
tuning.reclaim_memory(indexed_keys=len(large_heap) // 2)
assert not old(), "the keys of the index have kept the heap from being collected"
old = weakref.ref(cycle := Cycle())
gc.collect()
del large_heap, cycle

# Freeing most of 64 MB of buffers leaves holes in the heap, which glibc returns to the system only on request.
buffers = [b"x" * (64 << 10) + bytes([n % 256]) for n in range(1000)]
buffers = buffers[::50] + buffers[-1:]
before = psutil.Process().memory_info().rss
tuning.reclaim_memory()
assert not old(), "the cycle was kept"
assert platform.libc_ver()[0] != "glibc" or psutil.Process().memory_info().rss < before - (40 << 20)
"""


def test_old_cycles_and_holes_in_the_heap_are_reclaimed() -> None:
    subprocess.run([sys.executable, "-c", RECLAIM], check=True, timeout=60)


LARGE_VALUES = """
import resource
from raftkv.server.process import tuning
tuning.tune()
def copy():
    value = b"v" * 1_500_000
    return value + b"crc", value[:-4]
copy()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(100):
    copy()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def test_copies_of_large_values_reuse_their_pages() -> None:
    done = subprocess.run([sys.executable, "-c", LARGE_VALUES], capture_output=True, timeout=60, check=True)
    # New pages for each copy would cause 110,000 page faults.
    assert int(done.stdout) < 5_000
