"""The reads of the state that last as long as a client likes, and that must be preempted before they cost too much.

Such a read holds a view. A view keeps the tables that LevelDB has replaced since on disk, and the memtables of its
moment in memory. Views that were taken during the same memtable share it.

A read fails with RESOURCE_EXHAUSTED in three cases, the first two only once it has lasted `LONG_S`:

- Replaced tables take the free space below the reserve (see `budget`). On a disk that is full even without them, they
  may take a third of what is left.
- A snapshot for a follower lacks no more room than the replaced tables take.
- Newer reads of the same purpose keep `MEMTABLES_MAX` other memtables.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

from raftkv.common import time_limits
from raftkv.server.errors import NoRoom

MEMTABLES_MAX: Final = 8
"""The reads of one purpose may have begun during this many different memtables, of 8 MiB each."""
LONG_S: Final = 1.0
"""A younger read is left alone when the disk runs short, because it is likely to end by itself."""
SCRUBBING: Final = "scrubbing"
"""The purpose of the one long read that nobody waits for."""


@dataclass(eq=False)
class LongRead:
    """A read counts until it is passed to `LongReads.remove`, or until nothing refers to this object any more."""

    purpose: str
    preempt: Callable[[NoRoom], None]
    seen_at: float | None = None  # the time of the first `check`
    memtable: int = 0  # as of that time


class LongReads:
    """The long reads of one node. Use it only on the event loop."""

    def __init__(self) -> None:
        self._reads: weakref.WeakKeyDictionary[LongRead, None] = weakref.WeakKeyDictionary()  # oldest first

    def add(self, purpose: str, preempt: Callable[[NoRoom], None]) -> LongRead:
        """Note a long read. `preempt` is called once at most, with the client's error, and must release the view.

        Args:
            purpose: what the read is for, as the subject of a sentence.
        """
        self._reads[read := LongRead(purpose, preempt)] = None
        return read

    def remove(self, read: LongRead) -> None:
        """Forget a read, if it has not been ended already."""
        self._reads.pop(read, None)

    @contextlib.asynccontextmanager
    async def interruptible(self, purpose: str) -> AsyncIterator[None]:
        """Note a long read for the duration of the block, which is cancelled to preempt it.

        Raises:
            NoRoom: the read was preempted.
        """
        errors: list[NoRoom] = []

        def preempt(error: NoRoom) -> None:
            errors.append(error)
            interrupt.reschedule(0.0)  # a deadline in the past fires immediately

        try:
            async with time_limits.timeout(None) as interrupt:
                read = self.add(purpose, preempt)
                try:
                    yield
                finally:
                    self.remove(read)
        except TimeoutError:
            if not interrupt.expired():
                raise
            raise errors.pop() from None

    def check(self, now: float, memtable_number: Callable[[], int]) -> None:
        """End the oldest reads if too many memtables are kept. Call this about ten times a second."""
        if new_reads := [read for read in self._reads if read.seen_at is None]:
            memtable = memtable_number()
            for read in new_reads:
                read.seen_at = now
                read.memtable = memtable
        kept: dict[str, set[int]] = {}
        for read in reversed(list(self._reads)):
            memtables = kept.setdefault(read.purpose, set())
            if read.memtable in memtables or len(memtables) < MEMTABLES_MAX:
                memtables.add(read.memtable)
            else:
                self._end(read, "too many slow reads keep old data in the node's memory")

    def has_old(self, now: float) -> bool:
        """Return whether `end_old` would end a read."""
        return bool(self._old(now))

    def end_old(self, now: float) -> None:
        """End the reads that have lasted `LONG_S`, to free the tables that they keep."""
        for read in self._old(now):
            self._end(read, "the node's disk has filled up meanwhile")

    @property
    def has_scrub(self) -> bool:
        """Whether a pass of the scrub is running."""
        return any(read.purpose == SCRUBBING for read in self._reads)

    def end_scrub(self) -> None:
        """End a pass of the scrub, to free the tables that it keeps."""
        for read in [read for read in self._reads if read.purpose == SCRUBBING]:
            self._end(read, "other work needs the disk space that it keeps")

    def _old(self, now: float) -> list[LongRead]:
        reads = [read for read in self._reads if read.purpose != SCRUBBING]
        return [read for read in reads if read.seen_at is not None and now - read.seen_at >= LONG_S]

    def _end(self, read: LongRead, reason: str) -> None:
        self.remove(read)
        read.preempt(NoRoom(f"{read.purpose} was given up, because {reason}"))
