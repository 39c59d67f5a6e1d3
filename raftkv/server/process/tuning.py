"""Tunes the Python interpreter and glibc's allocator for a node process. Each setting is based on measurements."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import sys
from collections.abc import Callable

SWITCH_INTERVAL_S = 1e-3
"""The GIL switch interval. The thread that writes the Raft log needs the GIL promptly after each fsync. With the
default of 5 ms, a busy event loop would delay that thread."""

TRIM_THRESHOLD_BYTES = 16 << 20
"""How much freed memory the process keeps until `reclaim_memory` runs. By default, glibc returns everything above 128
KiB to the system. Reallocating that memory causes page faults, which would take 5% of the time of a node that writes
fifty batches of log entries per second."""
TOP_PAD_BYTES = 256 << 10
"""How much extra memory glibc requests from the system whenever it grows the heap."""
MMAP_THRESHOLD_BYTES = 2 << 20
"""Smaller blocks, such as the copies of the largest value that the defaults allow, reuse the heap's pages. Once any of
these settings is made, glibc would map new pages for each block above 128 KiB. That doubles the cost of a large get."""
ARENAS_MAX = 2
"""By default, glibc reserves 64 MiB of address space for each thread, and memory that one thread has freed serves no
other. The GIL lets few threads allocate at the same time anyway."""
RECLAIM_INTERVAL_S = 20.0
COLLECTED_BLOCKS_MAX = 500_000
"""With more allocated blocks, a full garbage collection could take over 15 ms. A node starts with about 250,000."""
_DISCOUNTED_KEYS_MAX = 400_000  # all that fit into the default index
# These are the parameters of `mallopt` from <malloc.h>.
_M_TRIM_THRESHOLD = -1
_M_TOP_PAD = -2
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8


def tune() -> None:
    """Tune this process. Call it once, after all imports."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    # A full garbage collection of a large heap delays heartbeats, so make automatic collections rare.
    # `reclaim_memory` collects in between, while the heap is small.
    gc.freeze()  # later collections skip all objects that exist now, such as the imported modules
    gc.set_threshold(50_000, 20, 100)
    with contextlib.suppress(OSError, AttributeError):  # the C library may not be glibc
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        mallopt(_M_TOP_PAD, TOP_PAD_BYTES)
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_ARENA_MAX, ARENAS_MAX)


def reclaim_memory(indexed_keys: int = 0) -> None:
    """Free the reference cycles that closed connections and streams leave, and return free pages to the system."""
    # Each key in the index has two blocks, but adds only 50 ns to a collection.
    if sys.getallocatedblocks() - 2 * min(indexed_keys, _DISCOUNTED_KEYS_MAX) <= COLLECTED_BLOCKS_MAX:
        gc.collect()
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)  # by itself, glibc returns only the top of the heap


async def reclaim_memory_periodically(indexed_keys: Callable[[], int]) -> None:
    while True:
        await asyncio.sleep(RECLAIM_INTERVAL_S)
        reclaim_memory(indexed_keys())
