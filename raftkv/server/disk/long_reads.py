"""Tracks the reads of the state that a client can prolong at will, and preempts them before they cost too much.

Such a read holds a view of the state. A view keeps on disk the tables that LevelDB has since replaced, and keeps in
memory the memtables that were current when it was taken. Views that were taken during the same memtable share that
memtable.

A read fails with RESOURCE_EXHAUSTED in three cases, the first two only once it has lasted `LONG_S`:

- Replaced tables take the free space below the reserve (see `budget`). On a disk that is full even without them, they
  may take a third of what is left.
- A snapshot for a follower does not fit on the disk, but would fit without the replaced tables.
- Newer reads of the same purpose keep `MEMTABLES_MAX` other memtables.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

from raftkv.server.errors import NoRoom

MEMTABLES_MAX: Final = 8
"""The most memtables, of 8 MiB each, that the open reads of one purpose may keep in memory.

Each read keeps the memtable that was current when it began. Beyond this limit, the oldest reads are preempted.
"""
LONG_S: Final = 1.0
"""A read that is younger than this is not preempted when disk space runs short, because it will probably end soon."""
SCRUBBING: Final = "scrubbing"
"""The `LongRead.purpose` of the scrub, which is the only long read that no client waits for."""


@dataclass(eq=False)
class LongRead:
    """A handle for one long read.

    The read is tracked until the handle is passed to `LongReads.remove`, or until nothing refers to the handle any
    more.
    """

    purpose: str
    preempt: Callable[[NoRoom], None]
    # The time at which `LongReads.check` first saw this read.
    seen_at: float | None = None
    # The number of the memtable that was current at `seen_at`.
    memtable: int = 0


class LongReads:
    """Tracks and preempts one node's long-running reads, such as backups. Use it only on the event loop."""

    def __init__(self) -> None:
        self._reads: weakref.WeakKeyDictionary[LongRead, None] = weakref.WeakKeyDictionary()  # oldest first

    def add(self, purpose: str, preempt: Callable[[NoRoom], None]) -> LongRead:
        """Start tracking a long read, and return its handle.

        Args:
            purpose: what the read is for, as the subject of the sentence in an error message.
            preempt: is called at most once, with the error for the client. It must release the read's view of the
                state.
        """
        self._reads[read := LongRead(purpose, preempt)] = None
        return read

    def remove(self, read: LongRead) -> None:
        """Stop tracking `read`. Do nothing if it has already been removed or preempted."""
        self._reads.pop(read, None)

    @contextlib.asynccontextmanager
    async def interruptible(self, purpose: str) -> AsyncIterator[None]:
        """Track the block as a long read. To preempt the read, the block is cancelled.

        Raises:
            NoRoom: the read was preempted.
        """
        errors: list[NoRoom] = []

        def preempt(error: NoRoom) -> None:
            errors.append(error)
            # A deadline in the past fires immediately.
            interrupt.reschedule(0.0)

        try:
            async with asyncio.timeout(None) as interrupt:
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
        """Preempt the oldest reads if they keep too many memtables in memory. Call this about ten times a second."""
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
        """Return whether any read other than the scrub has lasted `LONG_S`, so that `end_old` would end it."""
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
        """Interrupt the running scrub pass, to free the replaced tables that it keeps on disk."""
        for read in [read for read in self._reads if read.purpose == SCRUBBING]:
            self._end(read, "other work needs the disk space that it keeps")

    def _old(self, now: float) -> list[LongRead]:
        reads = [read for read in self._reads if read.purpose != SCRUBBING]
        return [read for read in reads if read.seen_at is not None and now - read.seen_at >= LONG_S]

    def _end(self, read: LongRead, reason: str) -> None:
        self.remove(read)
        read.preempt(NoRoom(f"{read.purpose} was given up, because {reason}"))
