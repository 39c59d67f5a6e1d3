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
"""How much freed memory the process keeps until `reclaim_memory` runs. By default, glibc returns everything above
128 KiB to the system. Reallocating that memory causes page faults, which would take 5% of the time of a node that
writes fifty batches of log entries per second."""
TOP_PAD_BYTES = 256 << 10
"""How much extra memory glibc requests from the system whenever it grows the heap."""
MMAP_THRESHOLD_BYTES = 2 << 20
"""glibc takes blocks below this size from the heap and reuses their pages. That includes copies of the largest value
that the default settings allow. Without this setting, the other settings in this module would make glibc map new pages
for each block above 128 KiB, which doubles the cost of reading a large value.
"""
ARENAS_MAX = 2
"""The maximum number of malloc arenas. By default, glibc gives each thread an arena, which reserves 64 MiB of address
space and whose freed memory other threads cannot reuse. Because of the GIL, few threads allocate at once anyway.
"""
RECLAIM_INTERVAL_S = 20.0
COLLECTED_BLOCKS_MAX = 500_000
"""`reclaim_memory` skips its garbage collection if Python has more allocated blocks than this, because a full
collection could then take over 15 ms. A node starts with about 250,000 blocks.
"""
# `reclaim_memory` leaves the memory blocks of the in-memory key index out of its estimate of the heap's size, but only
# for up to this many keys. This is about as many keys as fit into an index of the default size.
_DISCOUNTED_KEYS_MAX = 400_000
# These are the parameters of `mallopt` from <malloc.h>.
_M_TRIM_THRESHOLD = -1
_M_TOP_PAD = -2
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8


def tune() -> None:
    """Tune this process. Call it once, after all imports."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    # A full garbage collection of a large heap delays heartbeats, so make automatic collections rare. `reclaim_memory`
    # collects in between, while the heap is small. After `freeze`, collections skip all objects that exist now, such as
    # the imported modules.
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)
    # The C library may not be glibc.
    with contextlib.suppress(OSError, AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        mallopt(_M_TOP_PAD, TOP_PAD_BYTES)
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_ARENA_MAX, ARENAS_MAX)


def reclaim_memory(indexed_keys: int = 0) -> None:
    """Free the reference cycles that closed connections and streams leave, and return free pages to the system.

    The garbage collection is skipped while the heap is large, and only pages that are entirely free can be returned.
    After a burst of connections, the node's memory use may therefore stay high long after the connections have closed.
    """
    # Leave the key index out of the estimate of the heap's size. Each indexed key has two allocated blocks, but adds
    # only 50 ns to a collection.
    if sys.getallocatedblocks() - 2 * min(indexed_keys, _DISCOUNTED_KEYS_MAX) <= COLLECTED_BLOCKS_MAX:
        gc.collect()
    with contextlib.suppress(OSError, AttributeError):
        # Without this call, glibc returns free pages to the system only from the top of the heap.
        ctypes.CDLL(None).malloc_trim(0)


async def reclaim_memory_periodically(indexed_keys: Callable[[], int]) -> None:
    while True:
        await asyncio.sleep(RECLAIM_INTERVAL_S)
        reclaim_memory(indexed_keys())
