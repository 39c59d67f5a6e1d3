"""Linearizable reads that wait for a read index (section 6.4 of Ongaro's Raft thesis).

A *round* is one request to Raft for a read index. A read can only use a round that began after the read arrived.
All reads that arrive during a round share the next round, so more readers do not cause more rounds.

A read goes through these states:

    waiting       until the next round begins
    in a round    until the read index is known; goes back to waiting if the round times out or the leader is lost
    confirmed     until the read index is applied
    served
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

RETRY_GROWTH_MAX = 8


@dataclass(slots=True)
class PendingRead:
    """A handle for a pending read. `Replica.read` returns it; pass it to `Replica.abandon` to cancel."""

    waiter: object
    """An opaque object that identifies the caller. `take_served` hands it back when the read may be served."""
    abandoned: bool = False
    """Whether the caller has stopped waiting."""


class PendingReads:
    """The pending reads of this node's callers."""

    def __init__(self, retry_ticks: int) -> None:
        """
        Args:
            retry_ticks: the timeout after which an unanswered request for a read index is retried. It doubles with each
                retry, up to `RETRY_GROWTH_MAX` times this value. A late response is ignored, so with a fixed timeout no
                read would complete on a slow link.
        """
        self._retry_ticks = self._first_retry_ticks = retry_ticks
        # The reads that will share the next request for a read index.
        self.waiting: list[PendingRead] = []
        # Maps the id (`context`) of a request for a read index to its reads. At most one request is in flight.
        self.in_round: dict[int, list[PendingRead]] = {}
        # The tick at which the in-flight request for a read index was made.
        self._round_tick = 0
        # The (read index, reads) pair of each confirmed round, oldest first.
        self._confirmed: deque[tuple[int, list[PendingRead]]] = deque()
        self.next_context = 1
        """The id of the next request for a read index. No request with this or a higher id has been made yet."""
        self.last_confirmed = 0
        """The id of the latest request for a read index that a quorum has confirmed."""

    def __len__(self) -> int:
        """Return the number of pending reads, including abandoned reads."""
        return (
            len(self.waiting) + sum(map(len, self.in_round.values())) + sum(len(reads) for _, reads in self._confirmed)
        )

    def add(self, waiter: object) -> PendingRead:
        """Add a read, which must see everything that is committed now."""
        read = PendingRead(waiter)
        self.waiting.append(read)
        return read

    def start_round(self, tick: int, read_index: Callable[[int], None]) -> None:
        """Start a round for all waiting reads. Do nothing if a round is in flight and has not timed out.

        Args:
            tick: the current time, in ticks.
            read_index: asks Raft for a read index. It is called with the round's id (the context).
        """
        if self.in_round and tick - self._round_tick > self._retry_ticks:
            self._retry_ticks = min(2 * self._retry_ticks, RETRY_GROWTH_MAX * self._first_retry_ticks)
            self.cancel_round()
        if self.waiting and not self.in_round:
            context = self.next_context
            self.next_context += 1
            self.in_round[context] = self.waiting
            self.waiting = []
            self._round_tick = tick
            read_index(context)

    def cancel_round(self) -> None:
        """Cancel the in-flight read index request. Its reads wait for the next one, and a late response is ignored."""
        for reads in self.in_round.values():
            reads += self.waiting
            self.waiting = reads
        self.in_round.clear()

    def dropped(self, context: int) -> None:
        """Requeue the reads of round `context`, which Raft has dropped."""
        if context in self.in_round:
            self.cancel_round()

    def confirmed(self, context: int, index: int) -> None:
        """Record `index` as the read index of round `context`."""
        reads = self.in_round.pop(context, None)
        if reads is not None:
            self._confirmed.append((index, reads))
            self.last_confirmed = context
            self._retry_ticks = max(self._retry_ticks - 1, self._first_retry_ticks)

    def can_serve(self, applied: int) -> bool:
        """Return whether there are reads whose read index is at most `applied`, the last applied index."""
        return bool(self._confirmed) and self._confirmed[0][0] <= applied

    def take_served(self, applied: int, out: list[object]) -> None:
        """Remove the reads whose read index has been applied, and add their waiters to `out`."""
        while self._confirmed and self._confirmed[0][0] <= applied:
            _, reads = self._confirmed.popleft()
            out.extend(read.waiter for read in reads if not read.abandoned)

    @property
    def awaited_index(self) -> int:
        """The index that must be applied before the next read is served; 0 if no read has a read index yet."""
        return self._confirmed[0][0] if self._confirmed else 0

    def forget_abandoned(self) -> None:
        """Drop abandoned reads. Otherwise they would accumulate while there is no leader or quorum."""
        confirmed = [reads for _, reads in self._confirmed]
        for reads in (self.waiting, *self.in_round.values(), *confirmed):
            reads[:] = [read for read in reads if not read.abandoned]
