"""Logs a warning when applying entries or writing the Raft log is slow.

apply_slow   committed entries took longer than `APPLY_SLOW_S` to apply, while later entries waited
disk_slow    a write of the Raft log took longer than `DISK_SLOW_S`
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from structlog.typing import FilteringBoundLogger

from raftkv.replica.effects import Apply
from raftkv.server.logs.repeated import RateLimitedLog

APPLY_SLOW_S: Final = 0.1
"""Applying entries is logged as slow above this time, which is the default of etcd's `--warning-apply-duration`."""
DISK_SLOW_S: Final = 0.5


class SlowLog:
    """Logs the `apply_slow` and `disk_slow` events, with rate limiting."""

    def __init__(self, log: FilteringBoundLogger) -> None:
        # With `distinct_by=()`, all warnings for an event share one rate limit.
        self._slow_applies = RateLimitedLog(log, "apply_slow", distinct_by=())
        self._slow_writes = RateLimitedLog(log, "disk_slow", distinct_by=())

    def record_apply(self, seconds: float, applies: Sequence[Apply]) -> None:
        """Log that applying a batch of entries took `seconds`. Call this only if `seconds` exceeds `APPLY_SLOW_S`.

        Each item of `applies` holds one entry of the batch.
        """
        size = sum(len(apply.entry.data) for apply in applies)
        self._slow_applies.add(
            index=applies[-1].entry.index, entries=len(applies), bytes=size, took_ms=round(seconds * 1000)
        )

    def record_write(self, seconds: float) -> None:
        """Log a slow write, if any. `seconds` is the duration of the longest write since the previous call."""
        if seconds > DISK_SLOW_S:
            self._slow_writes.add(took_ms=round(seconds * 1000))
