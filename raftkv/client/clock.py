"""The client's clock for lease deadlines. This clock keeps running while the machine is suspended.

If this clock stopped during a suspend, the client could wake up believing that it still holds an expired lease. In
contrast, it is safe for the server's clock to stop, because that only makes a lease last longer. The two clocks must
run at about the same rate, but need not show the same time.
"""

from __future__ import annotations

import time
from typing import Final

from raftkv.host_process import real_time

# The clock id for `time.clock_gettime`. It is None on Windows, where `time.monotonic` continues during a suspend.
CLOCK: Final[int | None] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
# The server's clock may run faster than the client's by this fraction.
RATE_ERROR: Final = 0.01
# For safety, the client treats a lease as lost some time before the lease expires. That margin is the larger of
# `MARGIN_MIN_S` and `MARGIN_FRACTION` times the lease's TTL.
MARGIN_MIN_S: Final = 0.2
MARGIN_FRACTION: Final = 0.05


def now() -> float:
    """Return monotonic seconds, including time spent suspended if the system can measure it."""
    return real_time.monotonic() if CLOCK is None else time.clock_gettime(CLOCK)


def lease_deadline(sent_at: float, ttl_s: float) -> float:
    """Return the `now()` time until which a lease is certainly alive.

    `sent_at` is the `now()` time at which the client sent the latest renewal that the server has confirmed.
    """
    return sent_at + ttl_s * (1 - RATE_ERROR) - max(MARGIN_MIN_S, MARGIN_FRACTION * ttl_s)
