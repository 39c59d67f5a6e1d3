"""The simulated disk of a node. It contains the log and the state machine's data (the *state*).

The seed decides which unsynced writes survive a crash:

    log      All synced writes survive, as does a prefix of the unsynced ones. Each write is atomic, as in LevelDB.
    state    The state rolls back to a random point since its last completed sync. The log is never compacted beyond
             the synced state, so the rolled-back entries can be applied again.

A *tick* is normally a tenth of the election timeout. The scheduler counts in smaller units, `UNITS_PER_TICK` per tick.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from raftkv.raft.types import Compacted, ConfState, Entry, EntryMark, HardState, Index, SnapshotMeta, Term, TermStart
from raftkv.sim.clock import UNITS_PER_TICK, Scheduler
from raftkv.state.store import MemoryStore


class SimLog:
    """A log in memory. It has the methods of `raftkv.storage.LogStore`, with the same assertions."""

    def __init__(self, conf: ConfState) -> None:
        self.hard_state = HardState(term=0, vote=0, commit=0)
        self.state_name = "state-1"
        """The name of the state machine data that belongs to this log. Each received snapshot gets a new name."""
        self.lineage = b""
        self.term_starts: Sequence[TermStart] = ()
        # The index, term and conf state at the end of the compacted prefix.
        self._meta = SnapshotMeta(index=0, term=0, conf=conf)
        self._entries: list[Entry] = []

    def copy(self) -> SimLog:
        """Return an independent copy."""
        clone = SimLog(self._meta.conf)
        clone.hard_state = self.hard_state
        clone.state_name = self.state_name
        clone._meta = self._meta
        clone.lineage = self.lineage
        clone.term_starts = self.term_starts
        clone._entries = list(self._entries)
        return clone

    # Reading.

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state, and the conf state at the end of the compacted prefix."""
        return self.hard_state, self._meta.conf

    def first_index(self) -> Index:
        """Return the first index after the compacted prefix."""
        return self._meta.index + 1

    def last_index(self) -> Index:
        """Return the index of the last entry. If the log is empty, return the last compacted index."""
        return self._meta.index + len(self._entries)

    def term(self, index: Index) -> Term:
        """Return the term at `index`, which may also be the last compacted index.

        Raises:
            LookupError: the log does not have the entry.
        """
        if index == self._meta.index:
            return self._meta.term
        return self._entries[self._position(index)].term

    def entries(self, low: Index, high: Index, bytes_max: int) -> list[Entry]:
        """Return the entries in [low, high), up to `bytes_max` of data. The first entry is always included.

        Raises:
            LookupError: the log does not have `low`.
        """
        if high <= low:
            return []
        result: list[Entry] = []
        for entry in self._entries[self._position(low) : high - self._meta.index - 1]:
            bytes_max -= len(entry.data)
            if bytes_max < 0 and result:
                break
            result.append(entry)
        return result

    def snapshot(self) -> SnapshotMeta:
        """Return the index, term and conf state at the end of the compacted prefix."""
        return self._meta

    def _position(self, index: Index) -> int:
        position = index - self._meta.index - 1
        if position < 0:
            raise Compacted(f"index {index} is compacted; the log starts at {self.first_index()}")
        if position >= len(self._entries):
            raise LookupError(f"index {index} does not exist yet; the log ends at {self.last_index()}")
        return position

    # Writing.

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool = True) -> None:
        """Write the hard state and the entries as one batch. Old entries at or after `entries[0].index` are discarded.

        This method only asserts that `sync` is True if there are entries. `SimDisk` simulates the syncing itself.
        """
        if entries:
            assert sync, "entries must be written with sync=True"
            first_index = entries[0].index
            assert self.first_index() <= first_index <= self.last_index() + 1, (
                f"cannot append at index {first_index} to the log {self.first_index()}..{self.last_index()}"
            )
            assert self.hard_state.commit < first_index, f"entry {first_index} is already committed"
            prev_term = self.term(first_index - 1)
            for offset, entry in enumerate(entries):
                assert entry.index == first_index + offset, f"expected index {first_index + offset}, got {entry.index}"
                assert entry.term >= prev_term, (
                    f"term decreases from {prev_term} to {entry.term} at entry {entry.index}"
                )
                prev_term = entry.term
            del self._entries[first_index - self._meta.index - 1 :]
            self._entries.extend(entries)
        self._set_hard_state(hard_state)
        assert self.hard_state.commit <= self.last_index(), "the commit index is beyond the end of the log"

    def compact(self, meta: SnapshotMeta) -> None:
        """Delete the entries up to `meta.index`. The state must already be synced up to that index."""
        if meta.index < self.first_index():
            return
        assert meta.index <= self.last_index(), f"cannot compact to {meta.index}: the log ends at {self.last_index()}"
        assert meta.term == self.term(meta.index), f"cannot compact to {meta.index}: the entry has a different term"
        for entry in self._entries[: meta.index - self._meta.index]:
            if entry.term > (previous_term := self.term(entry.index - 1)):
                self.term_starts = (*self.term_starts, TermStart(*EntryMark.of(entry), previous_term))
        del self._entries[: meta.index - self._meta.index]
        self._meta = meta
        self._advance_commit(meta.index)

    def install(self, meta: SnapshotMeta, hard_state: HardState | None, state_name: str) -> None:
        """Switch to the received snapshot stored under `state_name`. The log then begins after `meta.index`."""
        assert meta.index >= self._meta.index, f"snapshot {meta.index} is behind the compacted index {self._meta.index}"
        keeps_later_entries = meta.index <= self.last_index() and self.term(meta.index) == meta.term
        assert keeps_later_entries or meta.index >= self.hard_state.commit, f"snapshot {meta.index} contradicts the log"
        if keeps_later_entries:
            del self._entries[: meta.index - self._meta.index]
        else:
            self._entries.clear()
        self._meta = meta
        self.state_name = state_name
        self._set_hard_state(hard_state)
        # Cap the commit index at the end of the log. `hard_state.commit` may refer to entries after the snapshot, which
        # the caller has yet to append.
        commit = min(max(self.hard_state.commit, meta.index), self.last_index())
        self.hard_state = HardState(self.hard_state.term, self.hard_state.vote, commit)

    def _advance_commit(self, index: Index) -> None:
        hard_state = self.hard_state
        self.hard_state = HardState(hard_state.term, hard_state.vote, max(hard_state.commit, index))

    def _set_hard_state(self, hard_state: HardState | None) -> None:
        if hard_state is None:
            return
        old = self.hard_state
        assert hard_state.term >= old.term, f"term decreases from {old.term} to {hard_state.term}"
        assert hard_state.term > old.term or old.vote in (0, hard_state.vote), f"second vote in term {old.term}"
        self.hard_state = hard_state


@dataclass(frozen=True, slots=True)
class Write:
    """One atomic write to the log."""

    change: Callable[[SimLog], None]
    """Applies the write to the given log."""
    sync: bool
    """If True, this write and all earlier writes are synced before `on_complete` is called."""
    on_complete: Callable[[], None]


class SimDisk:
    """The disk that holds the log. Writes complete in order after a delay, sometimes batched as in a group commit."""

    def __init__(self, scheduler: Scheduler, random: Random, conf: ConfState) -> None:
        self._scheduler = scheduler
        self._random = random
        self.visible = SimLog(conf)
        """The log with all complete writes, as readers see it."""
        self.durable = self.visible.copy()
        """The log with only the synced writes, which are guaranteed to survive a crash."""
        # The writes that are complete but not synced.
        self._unsynced: list[Write] = []
        # The writes that are not complete yet.
        self._queue: list[Write] = []
        # The number of crashes so far. It is used to ignore write completions that were scheduled before a crash.
        self._crash_count = 0
        self._completion_scheduled = False
        self.delay_ticks = 0.1
        """Average duration of a write."""
        self.stalled = False
        """While True, no write completes."""

    def write(self, change: Callable[[SimLog], None], on_complete: Callable[[], None], *, sync: bool = True) -> None:
        """Queue a write. `on_complete` is called when it is complete."""
        self._queue.append(Write(change, sync, on_complete))
        self._schedule_completion()

    def write_now(self, change: Callable[[SimLog], None]) -> None:
        """Perform and sync a write synchronously. This is allowed only while no write is `pending`."""
        assert not self._queue, "a synchronous write must not overtake queued writes"
        change(self.visible)
        for write in self._unsynced:
            write.change(self.durable)
        self._unsynced.clear()
        change(self.durable)

    @property
    def pending(self) -> int:
        """Number of queued writes."""
        return len(self._queue)

    def set_stalled(self, stalled: bool) -> None:
        """Stall the disk, or end the stall. A stalled disk completes no writes."""
        self.stalled = stalled
        self._schedule_completion()

    def crash(self) -> None:
        """Lose power. All synced writes survive, as does a random prefix of the unsynced writes."""
        self._crash_count += 1
        self._completion_scheduled = False
        unsynced_writes = self._unsynced + self._queue
        # Favour the extremes: losing all unsynced writes, and keeping all of them.
        surviving_count = self._random.choice(
            (0, 0, len(unsynced_writes), self._random.randint(0, len(unsynced_writes)))
        )
        for write in unsynced_writes[:surviving_count]:
            write.change(self.durable)
        self._unsynced.clear()
        self._queue.clear()
        self.visible = self.durable.copy()

    def _schedule_completion(self) -> None:
        """Schedule the completion of the next writes, unless it is already scheduled or the disk is stalled."""
        if self._queue and not self._completion_scheduled and not self.stalled:
            self._completion_scheduled = True
            crash_count = self._crash_count
            write_count = self._random.randint(1, len(self._queue))
            delay = int(self._random.expovariate(1 / (self.delay_ticks * UNITS_PER_TICK)))
            self._scheduler.after(delay, lambda: self._complete(crash_count, write_count))

    def _complete(self, crash_count: int, write_count: int) -> None:
        if crash_count != self._crash_count:
            return
        self._completion_scheduled = False
        if self.stalled:
            return
        group, self._queue = self._queue[:write_count], self._queue[write_count:]
        for write in group:
            write.change(self.visible)
        self._unsynced.extend(group)
        if any(write.sync for write in group):
            for write in self._unsynced:
                write.change(self.durable)
            self._unsynced.clear()
        for write in group:
            # The callback of an earlier write may have crashed the node.
            if crash_count == self._crash_count:
                write.on_complete()
        self._schedule_completion()


class SimState:
    """The state machine's data on disk. Single writes are not synced, but from time to time all of it is synced."""

    COPIES_MAX = 4
    """How many copies of the unsynced state are kept. A crash may roll the state back to any of them."""

    def __init__(self, random: Random, store: MemoryStore) -> None:
        self._random = random
        self.store = store
        """The current state, including unsynced writes."""
        self._synced = store.copy()
        # The copies of the state that were taken since the last sync.
        self._unsynced: list[MemoryStore] = []

    def after_write(self) -> None:
        """Call this after each write to `store`. It randomly saves a rollback point for `crash`."""
        if self._random.random() < 0.2:
            self._unsynced.append(self.store.copy())
            del self._unsynced[: -self.COPIES_MAX]

    def begin_sync(self) -> MemoryStore:
        """Begin a sync. Return a copy of the state, to be passed to `finish_sync` when the sync is complete."""
        return self.store.copy()

    def finish_sync(self, store: MemoryStore) -> None:
        """Mark `store`, the copy returned by `begin_sync`, as durable."""
        self._synced = store
        self._unsynced.clear()

    def crash(self) -> SimState:
        """Lose power. Returns the state that the restarted node finds."""
        # `_synced` is listed twice, so that it is twice as likely to be chosen.
        choices = [self._synced, self._synced, *self._unsynced, self.store]
        return SimState(self._random, self._random.choice(choices).copy())
