"""One budget for all that a node writes besides its log and its state: snapshots, copies, and rewritten tables.

Such work reserves its bytes first, and is refused if they would come out of the *reserve*, the free space below which
the node rejects writes. If other writes use the space up afterwards, the work is interrupted and its files are deleted.
A defragmentation may draw on the reserve, because it is the way to make room. A snapshot may borrow half of it,
because the quorum may depend on its receiver, and nobody can delete keys without a quorum. A full
follower whose leader holds the writes back lends seven eighths.

While the files of interrupted work go, writes may use half of the reserve, for `RELEASE_S`. They stop sooner if
LevelDB's next compaction of levels 0 and 1, which nothing can postpone, would no longer fit. A defragmentation is never
interrupted; it sizes each part so that LevelDB's largest compaction for it fits. Tables that are kept only for views
count as used space, but not as dead space that a defragmentation could free.

A long read reserves nothing, so that a backup works on a full disk. It is interrupted only if the replaced tables that
are kept for it are what makes the disk short, or what a snapshot lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

from raftkv.common import time_limits
from raftkv.raft.room import SMALL_BACKLOG_BYTES, Capacity
from raftkv.server.disk.long_reads import LongReads
from raftkv.server.errors import NoRoom

RESERVE_BYTES: Final = 128 << 20
"""The node rejects writes if free disk space falls below this amount or a quarter of the disk, whichever is smaller.
LevelDB needs the reserve to merge tables, because it deletes the old tables only after writing the new ones."""
LAST_BYTES: Final = 4 << 20
"""What a defragmentation leaves free on a full disk, for the deletes and the alarms that the node still writes."""
COMPACTION_MARGIN_BYTES: Final = 16 << 20
"""What writes leave free beyond the LevelDB compaction that they make due, for the Raft log and writes in flight."""
BACKLOG_COPIES: Final = 3
"""An entry takes space in the log, in the state, and in the output of a LevelDB compaction."""
RETRY_S: Final = 30.0
"""How long the files of an interrupted transfer wait for the next attempt."""
RELEASE_S: Final = 5.0
"""How long the space of deleted files may take to return. Large files are freed in steps."""


def reserve_bytes(total_bytes: int) -> int:
    """Return the reserve of a disk of this size."""
    return min(RESERVE_BYTES, total_bytes // 4)


def _unlent_bytes(reserve: int, is_shielded: bool) -> int:
    return reserve // (8 if is_shielded else 2)


@dataclass(eq=False, slots=True)
class _Claim:
    size_bytes: int
    interrupt: asyncio.Timeout | None  # None if the work cannot be interrupted, or already was
    borrows: bool  # whether the work goes on when the free space falls below the reserve
    is_shielded: bool  # `DiskBudget.is_shielded` when the work began


class DiskBudget:
    """The free space of a node's disk, and who has reserved it. Use it only on the event loop."""

    def __init__(self, disk_space: Callable[[], tuple[int, int]]) -> None:
        """`disk_space` returns the free and the total bytes of the disk."""
        self._disk_space = disk_space
        self._claims: set[_Claim] = set()
        self._kept: dict[Callable[[], None], float | None] = {}  # how to delete files -> when; set by `check`
        self._was_used = False  # whether any work has begun or ended since the last `check`
        self._released_at = -math.inf  # when the last work's files will be gone
        self._repaid_at = -math.inf  # the same for work that was interrupted after borrowing
        self._scrub_released_at = -math.inf  # the same for the tables that a scrub has kept
        self._replaced_bytes: Callable[[], int] = int  # see `check`
        self._checked_at = -math.inf
        self.long_reads = LongReads()
        self.is_full = False
        """True if disk space is so low that a write might fail. A failed write terminates the node."""
        self.is_shielded = False
        """True while this disk is full and a leader that knows it holds the writes back."""
        self.free_bytes = self.total_bytes = 0
        """As of the last `check`."""

    @property
    def lendable_bytes(self) -> int:
        """What was free at the last `check`, beyond the half of the reserve that is kept for writes."""
        return self.free_bytes - reserve_bytes(self.total_bytes) // 2

    def room(self, *, makes_room: bool = False, may_borrow: bool = False) -> int:
        """Return how many bytes can be reserved now; see `reserve`. The result may be negative."""
        free_bytes, total_bytes = self._disk_space()
        kept_bytes = reserve_bytes(total_bytes)
        if may_borrow:  # the other claims are preempted first
            kept_bytes = _unlent_bytes(kept_bytes, self.is_shielded)
            return free_bytes - kept_bytes - sum(claim.size_bytes for claim in self._claims if claim.borrows)
        if makes_room:
            kept_bytes //= 2  # see `check`
            if self.is_full or free_bytes < kept_bytes:
                kept_bytes = min(LAST_BYTES, kept_bytes)
        # What running work has already written counts twice, which errs on the safe side.
        return free_bytes - kept_bytes - sum(claim.size_bytes for claim in self._claims)

    def capacity(self, *, file_bytes: int, snapshot_bytes: int, due_bytes: int) -> Capacity:
        """Return what this disk can take although it is full.

        Args:
            file_bytes: the size of the state's files.
            snapshot_bytes: the size of a snapshot of the state, which is not compressed.
            due_bytes: the space that LevelDB may take for its next compaction.
        """
        room = self.room(makes_room=True)
        # Without a small backlog nobody could delete keys, which is worth the risk that it sets off that compaction.
        backlog_bytes = max((room - due_bytes) // BACKLOG_COPIES, min(room // BACKLOG_COPIES, SMALL_BACKLOG_BYTES))
        missing_bytes = reserve_bytes(self.total_bytes) * 5 // 4 - self.free_bytes  # so as not to be full again at once
        data_bytes = (file_bytes - missing_bytes) * max(file_bytes, snapshot_bytes) // max(1, file_bytes)
        return Capacity(
            backlog_mib=max(1, backlog_bytes >> 20),
            snapshot_mib=max(0, self.room(may_borrow=True) // 2 >> 20),  # the file, and the state that is built from it
            data_mib=max(0, data_bytes >> 20),
        )

    @contextlib.asynccontextmanager
    async def reserve(
        self, purpose: str, size_bytes: int, *, makes_room: bool = False, may_borrow: bool = False
    ) -> AsyncIterator[None]:
        """Reserve space for the duration of the block.

        Args:
            purpose: what the space is for, as the subject of a sentence.
            size_bytes: the most that the block adds to the disk at any time.
            makes_room: the work frees space, so it may draw on the reserve, and is never interrupted.
            may_borrow: if the work does not fit otherwise, it may draw on half of the reserve.
        Raises:
            NoRoom: the space is not there, or the disk has filled up during the block.
        """
        borrows = may_borrow and self.room() < size_bytes
        if (room := self.room(makes_room=makes_room, may_borrow=borrows)) < size_bytes:
            self._preempt_reads(size_bytes - room, is_urgent=may_borrow)  # so that the next attempt fits
            free_bytes, _ = self._disk_space()
            needed_bytes = free_bytes - room + size_bytes
            raise NoRoom(
                f"{purpose} needs {needed_bytes} free bytes on the node's disk ({size_bytes} for itself), "
                f"but {free_bytes} are free; free {-((free_bytes - needed_bytes) >> 20)} MiB or enlarge the disk"
            )
        try:
            async with time_limits.timeout(None) as interrupt:
                claim = _Claim(size_bytes, None if makes_room else interrupt, borrows or makes_room, self.is_shielded)
                self._claims.add(claim)
                try:
                    yield
                finally:
                    self._claims.remove(claim)
                    self._was_used = True
        except TimeoutError:
            if not interrupt.expired():
                raise
            raise NoRoom(f"{purpose} was given up, because the node's disk has filled up meanwhile") from None

    def _preempt_reads(self, missing_bytes: int, *, is_urgent: bool) -> None:
        """End the scrub if the kept tables make up for `missing_bytes`. For urgent work, end clients' reads next."""
        reads = self.long_reads
        now = self._checked_at
        if (reads.has_scrub or (is_urgent and reads.has_old(now))) and self._replaced_bytes() >= missing_bytes:
            if reads.has_scrub:
                reads.end_scrub()
            else:
                reads.end_old(now)

    def keep_for_retry(self, delete: Callable[[], None]) -> None:
        """Call `delete` after `RETRY_S`, or as soon as the disk runs short, unless `resume` comes first."""
        self._kept[delete] = None

    def resume(self, delete: Callable[[], None]) -> None:
        """Take back `keep_for_retry`, because the files are in use again."""
        self._kept.pop(delete, None)

    def check(self, now: float, replaced_bytes: Callable[[], int] = int, due_bytes: Callable[[], int] = int) -> None:
        """Look at the disk, and take space back if it is short. Call this about ten times a second.

        Args:
            replaced_bytes: returns the size of the tables that are kept only for readers.
            due_bytes: returns the space that LevelDB may take for its next compaction.
        """
        self.free_bytes, self.total_bytes = self._disk_space()
        reserve = reserve_bytes(self.total_bytes)
        is_short = self.free_bytes < reserve
        self._checked_at = now
        self._replaced_bytes = replaced_bytes
        if is_short and now >= self._scrub_released_at and (self.long_reads.has_scrub or self.long_reads.has_old(now)):
            # They may neither be what makes the disk full, nor take more than a third of what a full disk has left.
            allowed_bytes = min(self.free_bytes // 2, reserve - self.free_bytes - 1)
            if replaced_bytes() > allowed_bytes:
                if self.long_reads.has_scrub:  # ending it may be enough, and nobody waits for it
                    self.long_reads.end_scrub()
                    self._scrub_released_at = now + RELEASE_S / 2
                else:
                    self.long_reads.end_old(now)
                self._was_used = True
        if self._claims or self._kept or self._was_used:
            self._released_at = now + RELEASE_S
            self._was_used = False
        for claim in self._claims:
            kept_bytes = _unlent_bytes(reserve, claim.is_shielded) if claim.borrows else reserve
            if claim.interrupt is not None and self.free_bytes < kept_bytes:
                claim.interrupt.reschedule(0.0)  # a deadline in the past fires immediately
                claim.interrupt = None
                if claim.borrows:
                    self._repaid_at = now + RELEASE_S
        # Space that is about to return must not raise the NOSPACE alarm, which would outlast the shortage.
        if is_short and now < self._released_at and not self.is_full:
            # LevelDB's own compactions cannot wait for that space, and one that fails stops the node.
            needed_bytes = max(reserve // (4 if now < self._repaid_at else 2), due_bytes() + COMPACTION_MARGIN_BYTES)
            self.is_full = self.free_bytes < needed_bytes
        else:
            self.is_full = is_short
        for delete, due_at in list(self._kept.items()):
            if is_short or (due_at is not None and now >= due_at):
                del self._kept[delete]
                delete()
            elif due_at is None:
                self._kept[delete] = now + RETRY_S
