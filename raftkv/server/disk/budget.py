"""A disk space budget for what a node writes besides its log and state: snapshots, copies, and rewritten tables.

Such work reserves its bytes first, and is rejected if they would come out of the *reserve*, the free space below which
the node rejects writes. If other writes use the space up afterwards, the work is interrupted and its files are deleted.
A defragmentation may draw on the reserve, because it frees space. A snapshot may borrow half of the reserve, because
the quorum may depend on its receiver, and nobody can delete keys without a quorum. It may borrow seven eighths on a
follower whose disk is full, if the leader knows that and holds writes back.

While the files of interrupted work are being deleted, writes may use half of the reserve, for `RELEASE_S`. They stop
sooner if LevelDB's next compaction of levels 0 and 1, which nothing can postpone, would no longer fit. A
defragmentation is never interrupted; it sizes each part so that LevelDB's largest compaction for that part fits. Tables
that are kept only for open views of the state count as used space, but not as dead space that a defragmentation could
free.

A long read reserves nothing, so that a backup works on a full disk. The read is interrupted only if the replaced tables
that are kept for it make the disk short of space, or take the space that a snapshot needs.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

from raftkv.raft.room import SMALL_BACKLOG_BYTES, Capacity
from raftkv.server.disk.long_reads import LongReads
from raftkv.server.errors import NoRoom

RESERVE_BYTES: Final = 128 << 20
"""The node rejects writes if free disk space falls below this amount or a quarter of the disk, whichever is smaller.
LevelDB needs the reserve to merge tables, because it deletes the old tables only after writing the new ones."""
LAST_BYTES: Final = 4 << 20
"""The space that a defragmentation leaves free on a full disk, for the deletes and alarms that are still written."""
COMPACTION_MARGIN_BYTES: Final = 16 << 20
"""The space to keep free for the Raft log and writes in flight, beyond what the next LevelDB compaction needs."""
BACKLOG_COPIES: Final = 3
"""The factor by which a backlog of entries grows on disk.

An entry takes space in the log, in the state, and in the output of a LevelDB compaction.
"""
RETRY_S: Final = 30.0
"""How long the files of an interrupted snapshot transfer are kept for the next attempt."""
RELEASE_S: Final = 5.0
"""How long it may take until the space of deleted files is free again. Large files are freed in steps."""


def reserve_bytes(total_bytes: int) -> int:
    """Return the free space below which a node with a disk of `total_bytes` rejects writes."""
    return min(RESERVE_BYTES, total_bytes // 4)


def _unlent_bytes(reserve: int, is_shielded: bool) -> int:
    return reserve // (8 if is_shielded else 2)


@dataclass(eq=False, slots=True)
class _Claim:
    size_bytes: int
    # The timeout that interrupts the work for which the space is reserved. None if the work cannot be interrupted, or
    # already was.
    interrupt: asyncio.Timeout | None
    # Whether the work for which the space is reserved continues when free space falls below `reserve_bytes`.
    borrows: bool
    # The value of `DiskBudget.is_shielded` when the space was reserved.
    is_shielded: bool


class DiskBudget:
    """Tracks the free space of a node's disk, and the reservations against it. Use it only on the event loop."""

    def __init__(self, disk_space: Callable[[], tuple[int, int]]) -> None:
        """`disk_space` returns the free and the total bytes of the disk."""
        self._disk_space = disk_space
        self._claims: set[_Claim] = set()
        # For the files that are kept for a retry, this maps the function that deletes them to the time at which to call
        # it. The time is None until the next `check` sets it.
        self._kept: dict[Callable[[], None], float | None] = {}
        # Whether any reservation has ended since the last `check`. `check` also sets this when it preempts a long read.
        self._was_used = False
        # The time by which the files of recent background work, such as a snapshot transfer or a preempted read, will
        # be gone.
        self._released_at = -math.inf
        # The time by which the files of an interrupted job will be gone, if that job was allowed to take the free space
        # below `reserve_bytes`.
        self._repaid_at = -math.inf
        # The time by which the tables that an interrupted scrub has kept will be gone.
        self._scrub_released_at = -math.inf
        # Returns the size of the tables that are kept only for readers. `check` sets this callback.
        self._replaced_bytes: Callable[[], int] = int
        self._checked_at = -math.inf
        self.long_reads = LongReads()
        self.is_full = False
        """True if disk space is so low that a write might fail. A failed write terminates the node."""
        self.is_shielded = False
        """True while this follower's disk is full, and the leader knows that and holds writes back."""
        self.free_bytes = self.total_bytes = 0
        """The free and the total space of the disk at the last `check`."""

    @property
    def lendable_bytes(self) -> int:
        """The free space at the last `check`, minus the half of the reserve that is kept for writes."""
        return self.free_bytes - reserve_bytes(self.total_bytes) // 2

    def room(self, *, makes_room: bool = False, may_borrow: bool = False) -> int:
        """Return how many bytes can be reserved now; see `reserve`. The result may be negative."""
        free_bytes, total_bytes = self._disk_space()
        kept_bytes = reserve_bytes(total_bytes)
        if may_borrow:
            # Subtract only the reservations that may also take the free space below `reserve_bytes`, because all other
            # reservations are preempted first.
            kept_bytes = _unlent_bytes(kept_bytes, self.is_shielded)
            return free_bytes - kept_bytes - sum(claim.size_bytes for claim in self._claims if claim.borrows)
        if makes_room:
            # Work that frees space may use half of the reserve; see `check`.
            kept_bytes //= 2
            if self.is_full or free_bytes < kept_bytes:
                kept_bytes = min(LAST_BYTES, kept_bytes)
        # The bytes that running work has already written are subtracted twice, as used and as reserved space. That errs
        # on the safe side.
        return free_bytes - kept_bytes - sum(claim.size_bytes for claim in self._claims)

    def capacity(self, *, file_bytes: int, snapshot_bytes: int, due_bytes: int) -> Capacity:
        """Return how much this disk can still receive although it is full, as missing log entries or as a snapshot.

        The result also has the size to which the data must shrink for the disk to have enough free space again.

        Args:
            file_bytes: the size of the state's files.
            snapshot_bytes: the size of a snapshot of the state, which is not compressed.
            due_bytes: the space that LevelDB may take for its next compaction.
        """
        room = self.room(makes_room=True)
        # Accept a small backlog of missing entries even if LevelDB's next compaction would then not fit. A commit may
        # need this node, and without commits nobody could delete keys. So the risk of triggering that compaction is
        # worth taking.
        backlog_bytes = max((room - due_bytes) // BACKLOG_COPIES, min(room // BACKLOG_COPIES, SMALL_BACKLOG_BYTES))
        # Aim for a quarter more than the reserve, so that the disk is not full again at once.
        missing_bytes = reserve_bytes(self.total_bytes) * 5 // 4 - self.free_bytes
        data_bytes = (file_bytes - missing_bytes) * max(file_bytes, snapshot_bytes) // max(1, file_bytes)
        return Capacity(
            backlog_mib=max(1, backlog_bytes >> 20),
            # A snapshot takes twice its size: once for the file, and once for the state that is built from it.
            snapshot_mib=max(0, self.room(may_borrow=True) // 2 >> 20),
            data_mib=max(0, data_bytes >> 20),
        )

    @contextlib.asynccontextmanager
    async def reserve(
        self, purpose: str, size_bytes: int, *, makes_room: bool = False, may_borrow: bool = False
    ) -> AsyncIterator[None]:
        """Reserve space for the duration of the block.

        Args:
            purpose: what the space is for, as the subject of the sentence in an error message.
            size_bytes: the most that the block adds to the disk at any time.
            makes_room: the work frees space, so it may draw on the reserve, and is never interrupted.
            may_borrow: if the work does not fit otherwise, it may draw on half of the reserve.
        Raises:
            NoRoom: the space is not available, or the disk has filled up during the block.
        """
        borrows = may_borrow and self.room() < size_bytes
        if (room := self.room(makes_room=makes_room, may_borrow=borrows)) < size_bytes:
            # Try to free the tables that long reads keep, so that the next attempt fits.
            self._preempt_reads(size_bytes - room, is_urgent=may_borrow)
            free_bytes, _ = self._disk_space()
            needed_bytes = free_bytes - room + size_bytes
            raise NoRoom(
                f"{purpose} needs {needed_bytes} free bytes on the node's disk ({size_bytes} for itself), "
                f"but {free_bytes} are free; free {-((free_bytes - needed_bytes) >> 20)} MiB or enlarge the disk"
            )
        try:
            async with asyncio.timeout(None) as interrupt:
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
        """End a long read if that may free `missing_bytes` of the replaced tables that are kept for readers.

        A running scrub is ended first. Clients' reads are ended only if no scrub runs and `is_urgent` is set.
        """
        reads = self.long_reads
        now = self._checked_at
        if (reads.has_scrub or (is_urgent and reads.has_old(now))) and self._replaced_bytes() >= missing_bytes:
            if reads.has_scrub:
                reads.end_scrub()
            else:
                reads.end_old(now)

    def keep_for_retry(self, delete: Callable[[], None]) -> None:
        """Keep the files of an interrupted transfer for a retry, and schedule `delete` to remove them.

        `delete` is called after `RETRY_S`, or as soon as disk space runs short, unless `resume` is called first.
        """
        self._kept[delete] = None

    def resume(self, delete: Callable[[], None]) -> None:
        """Cancel the deletion that `keep_for_retry` has scheduled, because the files are in use again."""
        self._kept.pop(delete, None)

    def check(self, now: float, replaced_bytes: Callable[[], int] = int, due_bytes: Callable[[], int] = int) -> None:
        """Measure the free space, update `is_full`, and interrupt work if space is short.

        Call this about ten times a second.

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
            # The replaced tables that long reads keep must not be what makes the disk full. On a disk that is full
            # anyway, they may take at most a third of the space that would otherwise be free.
            allowed_bytes = min(self.free_bytes // 2, reserve - self.free_bytes - 1)
            if replaced_bytes() > allowed_bytes:
                if self.long_reads.has_scrub:
                    # End the scrub first, because that may be enough, and no client waits for the scrub.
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
                # A deadline in the past fires immediately.
                claim.interrupt.reschedule(0.0)
                claim.interrupt = None
                if claim.borrows:
                    self._repaid_at = now + RELEASE_S
        # While the space of background work is about to be freed, tolerate less free space. Otherwise the node would
        # raise the NOSPACE alarm, which would outlast the shortage.
        if is_short and now < self._released_at and not self.is_full:
            # Enough must remain for LevelDB's next compaction, which cannot wait for space to be freed. A failed
            # LevelDB compaction stops the node.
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
