"""`WatchHub`, which delivers key changes to a node's client watches and internal watches.

Each watch delivers into a bounded buffer, called its *sink*. A watch is in one of these states:

    SYNCED     It is up to date. If its sink fills up, it becomes BLOCKED.
    BLOCKED    It waits for its sink to drain, and then becomes UNSYNCED.
    UNSYNCED   It catches up, and then becomes SYNCED. If its next revision was compacted, it is cancelled instead.
    STUCK      Its next revision cannot be read. It is cancelled after `STUCK_S`.

After entries are applied, the hub reads the new changes from the state once and delivers them to all synced watches. If
that is too much work for one event-loop iteration, the hub *sorts out* the watches instead: over several iterations, it
finds the watches that the changes affect, and makes them unsynced.

Unsynced watches are served from the history, one *chunk* of consecutive revisions at a time. The module `turns` chooses
the watches for each chunk. Small chunks are read on the event loop and large ones in a thread. A *pacer* limits the
rate of this catching up. A watch that starts in the past is initially unsynced.

The hub stores only the next revision that each watch needs, since missed changes can be read from the state again. A
client that stops reading therefore costs no more than its buffer.

Invariants (docs/internals/invariants.md has the full list, as entries W1 to W8):

- A watch receives every matching change from its start revision on, exactly once and in revision order. If compaction
  makes that impossible, the watch is cancelled with the compact revision.
- The changes of one revision are delivered together.
- While there are watches, `WatchHub.revision` is updated as soon as entries are applied, before any other code runs.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import enum
import itertools
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from raftkv._pb.common_pb2 import Event
from raftkv.common.unreadable import Unreadable
from raftkv.rpc.buffers import ROOM_POLL_S, SMALL_BYTES_MAX
from raftkv.server.errors import Stopping
from raftkv.server.watch.change import WatchChange
from raftkv.server.watch.history import (
    CHUNK_BYTES_MAX,
    CHUNK_WATCHES_MAX,
    LOOP_COST_MAX,
    READ_COST_BYTES,
    THREAD_REVISIONS_MAX,
    WATCH_COST_BYTES,
    ChunkDelivery,
    ChunkPlan,
    HistoryChunk,
    HistoryPacer,
)
from raftkv.server.watch.matcher import Matcher, remove_from_group
from raftkv.server.watch.turns import watches_for_turn
from raftkv.state.machine import StateMachine
from raftkv.state.reading.key_history import SeekCost
from raftkv.state.reading.mvcc import Reader
from raftkv.state.steps import BYTES_PER_COST, Steps, TooMuchWork

BUFFERED_BYTES_MAX = 16 * 1024 * 1024
"""The limit on the total bytes in the sinks of all client streams.

Even at the limit, an empty sink accepts one response, so that slow clients cannot starve a client that keeps up.
"""
DELIVERY_COST_MAX = 40_000
"""The maximum work for delivering new changes to the synced watches in one event-loop iteration.

One unit is one change for one watch, which takes about a microsecond.
"""
READ_COST_MAX = 6_000
"""The maximum work for reading the new changes that are delivered to the synced watches in one event-loop iteration.

One unit is about one small key; see `raftkv.state.steps`.
"""
WATCH_COST = 4
SORTING_STEP_COST = 4_000
STUCK_S = 8.0
"""How long a watch whose next revision is unreadable waits before it is cancelled.

Clients treat a cancellation as final. If a healthy peer can serve them instead, this node ends their streams within
this time, and the clients resume their watches on that peer.
"""


class State(enum.Enum):
    """The state of a watch; see the module docstring. GONE means that the watch has been removed."""

    SYNCED = enum.auto()
    UNSYNCED = enum.auto()
    BLOCKED = enum.auto()
    STUCK = enum.auto()
    GONE = enum.auto()


class Sink(Protocol):
    """A bounded buffer that receives changes, for a client's stream or for a listener inside this node."""

    response_cost: int
    """The number of bytes of memory that the sink needs to send one byte of changes."""

    def free_bytes(self) -> int:
        """Return the free capacity in bytes. The hub may exceed it to avoid splitting a revision."""
        ...

    def add_changes(self, watch: Watcher, changes: Sequence[WatchChange], through_revision: int) -> None:
        """Accept `changes`, which are whole revisions. They bring `watch` up to date through `through_revision`."""
        ...

    def on_compacted(self, watch: Watcher, compact_revision: int) -> None:
        """Handle the cancellation of a watch whose next revision has been compacted."""
        ...

    def on_undeliverable(self, watch: Watcher, reason: str) -> None:
        """Handle the cancellation of a watch whose next revision is damaged, or does not fit into a response."""
        ...

    def on_shutdown(self) -> None:
        """Handle the node's shutdown. No more changes will be delivered."""
        ...


class Watcher:
    """One watch on a key or a range; created by `WatchHub.add`."""

    __slots__ = (
        "is_quiet",
        "key",
        "last_turn",
        "next_revision",
        "no_delete",
        "no_put",
        "prev_kv",
        "sink",
        "start_revision",
        "state",
        "stop",
    )

    def __init__(
        self, sink: Sink, key: bytes, stop: bytes | None, start_revision: int, prev_kv: bool, filters: tuple[bool, bool]
    ) -> None:
        self.sink = sink
        self.key = key
        # The exclusive end of the range, or None for no upper bound.
        self.stop = stop
        # The start revision as requested. 0 means from now on.
        self.start_revision = start_revision
        # The watch needs no changes from before this revision.
        self.next_revision = start_revision
        self.prev_kv = prev_kv
        # The event types to filter out.
        self.no_put, self.no_delete = filters
        self.state = State.GONE
        # The value of the hub's chunk counter (`WatchHub._turn`) when the watch was added, or when it last got a chunk
        # of history.
        self.last_turn = 0
        # True if the last chunk of history that this watch got was not full, or had no changes in the watch's range.
        # None until the watch has got a chunk.
        self.is_quiet: bool | None = None

    def wants(self, event: Event) -> bool:
        """Return whether the event passes this watch's type filters. The key is not checked."""
        return not (self.no_delete if event.type == Event.DELETE else self.no_put)


class Loop(Protocol):
    """The subset of asyncio's event loop that the hub uses."""

    def time(self) -> float: ...

    def call_later(self, delay: float, callback: Callable[..., object], /, *args: Any) -> object: ...

    def call_soon(self, callback: Callable[..., object], /, *args: Any) -> object: ...

    def call_soon_threadsafe(self, callback: Callable[..., object], /, *args: Any) -> object: ...


RunInThread = Callable[[Callable[[Reader], HistoryChunk]], "concurrent.futures.Future[HistoryChunk]"]
"""Takes a function that reads a chunk from a view of the state (a `Reader`), and runs it in a thread."""


class WatchHub:
    """All watches of one node. Use it only on the node's event loop."""

    def __init__(
        self,
        machine: Callable[[], StateMachine],
        loop: Loop,
        in_thread: RunInThread,
        fatal: Callable[[BaseException], None],
        loop_revisions_max: int,
        on_watched: Callable[[bool], None] = lambda watched: None,
        revision_bytes_max: int = 1 << 30,
        make_room: Callable[[int], bool] = lambda size: True,
        seek_cost: SeekCost | None = None,
    ) -> None:
        """
        Args:
            machine: returns the current state machine. Installing a snapshot replaces the machine.
            in_thread: runs a function in a thread, on a read-only snapshot of the current state.
            fatal: called with any unexpected error, to terminate the node.
            loop_revisions_max: a backlog of up to this many revisions is read on the event loop, not in a thread.
            on_watched: called with True when the first watch is added, and with False when the last one is removed.
            revision_bytes_max: a watch is cancelled if its events of one revision are larger.
            make_room: returns whether the node can hold a response of this size now.
            seek_cost: see `Reader.changes`. It is called in the thread that reads a chunk.
        """
        self._get_machine = machine
        self._machine = machine()
        self._loop = loop
        self._in_thread = in_thread
        self._fatal = fatal
        self._loop_revisions_max = loop_revisions_max
        self._on_watched = on_watched
        self._revision_bytes_max = revision_bytes_max
        self._make_room = make_room
        self._seek_cost = seek_cost
        self.revision = self._machine.revision
        """The revision up to which synced watches have received all changes.

        While `is_sorting` is True, synced watches may still lack some changes up to this revision.
        """
        self._sorting: Steps[None] | None = None
        # The first and the last revision of the changes for which `_sorting` is finding the affected watches.
        self._unsorted_revision = self._sorted_revision = 0
        # Revisions may be applied and then compacted while the hub is still busy finding the watches that earlier
        # revisions affect. These database views keep such revisions readable. Each entry holds a reader on a view, and
        # the last revision to examine with that reader.
        self._compacted_meanwhile: deque[tuple[Reader, int]] = deque()
        # The sinks that are blocked because the node lacks memory for responses, with the number of bytes that each
        # sink needs.
        self._waiting_for_room: dict[Sink, int] = {}
        # The last chunk that held one very large revision. It is kept for the watches that could not accept it at once.
        self._last_packed: HistoryChunk | None = None
        self.buffered_bytes = 0
        """The total bytes buffered for all client streams. Their sinks update this number."""
        # Dicts with None values serve as ordered sets.
        self._watches: dict[Watcher, None] = {}
        # The synced watches, indexed by key range.
        self._synced = Matcher()
        # The number of synced watches that want previous values.
        self._prev_kv_watch_count = 0
        self._unsynced: dict[Watcher, None] = {}
        # Unsynced watches whose shared chunk could not be read because of damaged data. Each now gets a chunk of its
        # own.
        self._read_alone: set[Watcher] = set()
        # The blocked watches, grouped by their full sink.
        self._blocked: dict[Sink, dict[Watcher, None]] = {}
        self.has_writes_in_flight: Callable[[], bool] = lambda: False
        """Returns whether writes are waiting to be applied, which slows down catching up. The Watch service sets it."""
        # The pacer limits the rate of deliveries to unsynced watches.
        self._pacer = HistoryPacer(loop.time, lambda: self.has_writes_in_flight())
        # The chunk that is currently being delivered.
        self._delivery: ChunkDelivery | None = None
        # The number of times that watches have been chosen for a chunk of history.
        self._turn = 0
        self._step_scheduled = False
        # True while a thread is reading a chunk.
        self._reading = False
        # True if the node is shutting down.
        self._closed = False

    def __len__(self) -> int:
        return len(self._watches)

    @property
    def behind_count(self) -> int:
        """How many watches are unsynced or blocked."""
        return len(self._unsynced) + sum(len(watches) for watches in self._blocked.values())

    def add(
        self,
        sink: Sink,
        key: bytes,
        stop: bytes | None,
        *,
        start_revision: int = 0,
        prev_kv: bool = False,
        no_put: bool = False,
        no_delete: bool = False,
    ) -> Watcher:
        """Watch the keys in [key, stop). The sink receives nothing until this method has returned.

        Args:
            stop: None means no upper bound.
            start_revision: the first revision to deliver, which may be in the future. 0 means from now on.
        Raises:
            Stopping: the node is shutting down.
        """
        if self._closed:
            raise Stopping
        if not self._watches:
            # `deliver_changes` updates the machine and the revision only while there are watches, so both may be stale.
            self._machine = self._get_machine()
            self.revision = self._machine.revision
            self._on_watched(True)
        watch = Watcher(sink, key, stop, start_revision, prev_kv, (no_put, no_delete))
        watch.next_revision = start_revision or self.revision + 1
        watch.last_turn = self._turn
        self._watches[watch] = None
        self._insert(watch)
        return watch

    def remove(self, watch: Watcher) -> None:
        """Remove a watch, so that no more of its changes are delivered."""
        if watch.state is not State.GONE:
            self._detach(watch)
            watch.state = State.GONE
            del self._watches[watch]
            if not self._watches:
                self._stop_sorting()
                self._last_packed = None
                self._on_watched(False)

    def current_revision(self) -> int:
        """Return the state machine's revision. Unlike `revision`, it is current even when there are no watches."""
        return self._get_machine().revision

    @property
    def is_sorting(self) -> bool:
        """Whether the hub is still finding out which watches a large batch of changes affects.

        Meanwhile, no watch counts as up to date.
        """
        return self._sorting is not None

    def is_up_to_date(self, watch: Watcher) -> bool:
        """Return whether the watch is up to date with `self.revision`, so that a progress report may be sent.

        A progress report tells the client that it has all changes up to `self.revision`. A watch that starts at
        `self.revision + 1` counts as up to date, because its client already has all earlier changes. A watch that
        starts further in the future does not count as up to date.
        """
        return self._sorting is None and watch.state is State.SYNCED and watch.start_revision <= self.revision + 1

    def deliver_changes(self) -> None:
        """Deliver new changes. Call this after applying entries or installing a snapshot, before other code runs."""
        if not self._watches:
            return
        machine = self._get_machine()
        # `jump_revision` is the last revision to which the cluster has skipped ahead, because it may have lost writes.
        # After a jump, even a synced watch may have missed changes, namely the lost ones.
        if machine is not self._machine or machine.jump_revision > self.revision:
            self._switch_machine(machine)
            return
        first_revision = self.revision + 1
        revision = machine.revision
        if self._sorting is not None:
            kept_revision = self._compacted_meanwhile[-1][1] if self._compacted_meanwhile else self._sorted_revision
            if machine.compact_revision > kept_revision:
                self._compacted_meanwhile.append((machine.reader(machine.view()), revision))
        if revision < first_revision:
            return
        self.revision = revision
        self._pacer.on_writes(revision - first_revision + 1)
        if self._sorting is None and not self._deliver_at_once(first_revision, revision):
            self._begin_sorting(machine.reader(machine.view()), first_revision, revision)

    def _deliver_at_once(self, first_revision: int, revision: int) -> bool:
        """Deliver the changes from `first_revision` to `revision` to the synced watches, and return True.

        If that is too much work for one event-loop iteration, or the changes are unreadable, deliver nothing and return
        False.
        """
        reader = self._machine.reader()
        # One batch of applied entries may write revisions 10 to 12 and then compact to 12. The watches still need 10
        # and 11, so lower the reader's compact revision. Those revisions are still in the database: this batch's
        # compaction deletes data only later, in the background, and earlier batches compacted only older revisions.
        reader.compact_revision = min(reader.compact_revision, first_revision - 1)
        changes_by_watch: dict[Watcher, list[WatchChange]] = {}
        watches_of_key = self._synced.match
        is_watched = self._synced.watched_predicate()
        count = revision - first_revision + 1
        prev_kv = self._prev_kv_watch_count > 0
        read_cost_max = READ_COST_MAX / self._synced.lookup_cost
        cost = 0
        try:
            for change_revision, events in reader.changes(
                first_revision, count, prev_kv=prev_kv, key_filter=is_watched, cost_max=read_cost_max
            ):
                for event in events:
                    change = WatchChange(change_revision, event)
                    watches = watches_of_key(event.kv.key)
                    cost += len(watches)
                    if cost + WATCH_COST * max(len(changes_by_watch), len(watches)) > DELIVERY_COST_MAX:
                        return False
                    for watch in watches:
                        is_unfiltered = not (watch.no_put or watch.no_delete)
                        if change_revision >= watch.next_revision and (is_unfiltered or watch.wants(event)):
                            changes_by_watch.setdefault(watch, []).append(change)
        except TooMuchWork, Unreadable:
            return False
        for watch, changes in changes_by_watch.items():
            self._deliver(watch, changes, revision)
        return True

    def _begin_sorting(self, reader: Reader, first_revision: int, last_revision: int) -> None:
        """Start finding the synced watches that these revisions affect, and making them unsynced.

        The work is spread over several event-loop iterations, so `reader` must read from a fixed view of the database.
        """
        self._unsorted_revision = first_revision
        self._sorted_revision = last_revision
        self._sorting = self._sort_out(reader, first_revision, last_revision)
        self._loop.call_soon(self._sorting_step)

    def _stop_sorting(self) -> None:
        self._sorting = None
        self._compacted_meanwhile.clear()

    def _sort_out(self, reader: Reader, first_revision: int, last_revision: int) -> Steps[None]:
        for _, record, key in reader.changed_keys(first_revision, last_revision):
            watches = self._synced.match(key)
            yield len(record) // BYTES_PER_COST + 2 * self._synced.lookup_cost + len(watches) // 8
            for watch in watches:
                if watch.state is State.SYNCED and watch.next_revision <= last_revision:
                    self._unsync(watch, first_revision)
                    yield WATCH_COST
            if not self._synced:
                return

    def _sorting_step(self) -> None:
        if self._sorting is None:
            return
        cost = 0
        try:
            for step_cost in self._sorting:
                if (cost := cost + step_cost) >= SORTING_STEP_COST:
                    self._loop.call_soon(self._sorting_step)
                    return
            self._sorting = None
            # The revisions from `first_revision` on were applied while the hub was finding the watches that earlier
            # revisions affect. They have not been handled yet.
            first_revision = self._sorted_revision + 1
            if self._compacted_meanwhile:
                reader, last_revision = self._compacted_meanwhile.popleft()
                self._begin_sorting(reader, first_revision, last_revision)
            elif first_revision <= self.revision and not self._deliver_at_once(first_revision, self.revision):
                self._begin_sorting(self._machine.reader(self._machine.view()), first_revision, self.revision)
        except Unreadable:
            # The unreadable changes may affect any watch. Make all synced watches unsynced, so that they read the
            # history for themselves.
            self._switch_machine(self._machine)
        except Exception as error:  # noqa: BLE001
            # Stop the node, because clients would otherwise silently miss changes.
            self._fatal(error)
        finally:
            self._schedule_step()

    def on_sink_drained(self, sink: Sink) -> None:
        """Let the blocked watches of `sink` catch up. A sink calls this when it has free capacity again."""
        if sink in self._blocked:
            for watch in self._blocked.pop(sink):
                watch.state = State.UNSYNCED
                self._unsynced[watch] = None
            self._schedule_step()

    def close(self) -> None:
        """Stop delivering changes and notify all sinks, because the node is shutting down."""
        self._closed = True
        self._stop_sorting()
        for sink in {watch.sink: None for watch in self._watches}:
            sink.on_shutdown()

    # State transitions of a watch.

    def _insert(self, watch: Watcher) -> None:
        """Make a watch synced or unsynced, depending on its next revision."""
        if watch.next_revision > self.revision:
            watch.state = State.SYNCED
            self._synced.add(watch)
            self._prev_kv_watch_count += watch.prev_kv
        else:
            watch.state = State.UNSYNCED
            self._unsynced[watch] = None
            self._schedule_step()

    def _detach(self, watch: Watcher) -> None:
        """Remove a watch from the collection for its state. The caller sets the new state."""
        if watch.state is State.SYNCED:
            self._synced.discard(watch)
            self._prev_kv_watch_count -= watch.prev_kv
        elif watch.state is State.UNSYNCED:
            del self._unsynced[watch]
            self._read_alone.discard(watch)
        elif watch.state is State.BLOCKED:
            remove_from_group(self._blocked, watch.sink, watch)

    def _unsync(self, watch: Watcher, first_revision: int) -> None:
        """Make a synced watch unsynced, so that it catches up from the history, starting no earlier than
        `first_revision`.
        """
        self._detach(watch)
        watch.next_revision = max(watch.next_revision, first_revision)
        watch.state = State.UNSYNCED
        self._unsynced[watch] = None

    def _switch_machine(self, machine: StateMachine) -> None:
        """Continue with `machine`, after a snapshot was installed or the revision has jumped forward.

        All synced watches become unsynced, so that they either catch up or are cancelled.
        """
        assert machine.revision >= self.revision, "the installed snapshot is older than the state it replaces"
        first_revision = self.revision + 1 if self._sorting is None else self._unsorted_revision
        self._stop_sorting()
        self._last_packed = None
        for watch in [watch for watch in self._watches if watch.state is State.SYNCED]:
            self._unsync(watch, first_revision)
        self._machine = machine
        self.revision = machine.revision
        self._schedule_step()

    def _deliver(self, watch: Watcher, changes: list[WatchChange], through_revision: int) -> int:
        """Deliver the changes that fit, and return their size. If some do not fit, block the watch.

        The remaining changes are read from the state again once the sink has drained.
        """
        sink = watch.sink
        free_bytes = sink.free_bytes()
        if len(changes) == 1 and free_bytes > 0 and (size := len(changes[0].encoded(watch.prev_kv))) <= SMALL_BYTES_MAX:
            sink.add_changes(watch, changes, through_revision)
            return size
        deliver_count = len(changes) if free_bytes > 0 else 0
        size = 0
        previous_revision = changes[0].revision
        for index in range(deliver_count):
            change = changes[index]
            if size >= free_bytes and change.revision != previous_revision:
                # The sink is full. Delivery stops only between revisions, so that a revision is never split.
                deliver_count = index
                break
            previous_revision = change.revision
            size += len(change.encoded(watch.prev_kv))
        if size > SMALL_BYTES_MAX and not self._has_room(size * sink.response_cost):
            if not self._waiting_for_room:
                self._loop.call_later(ROOM_POLL_S, self._wake_if_room)
            self._waiting_for_room[sink] = size * sink.response_cost
            deliver_count = size = 0
        if deliver_count == len(changes):
            sink.add_changes(watch, changes, through_revision)
            return size
        if deliver_count:
            sink.add_changes(watch, changes[:deliver_count], changes[deliver_count].revision - 1)
        watch.next_revision = changes[deliver_count].revision
        self._block(watch)
        return size

    def _has_room(self, size: int) -> bool:
        """Return whether the node has memory for `size` more bytes of responses.

        The bytes by which the sinks already exceed `BUFFERED_BYTES_MAX` count toward that memory too.
        """
        excess = max(0, self.buffered_bytes - BUFFERED_BYTES_MAX)
        # Call `_make_room` before testing `excess`, because that call ends the stalled streams whose buffers hold the
        # excess bytes.
        return self._make_room(excess + size) and (not excess or excess + size <= self._revision_bytes_max)

    def _wake_if_room(self) -> None:
        total = 0
        for sink, size in list(self._waiting_for_room.items()):
            if sink in self._blocked and not self._has_room(total := total + size):
                self._loop.call_later(ROOM_POLL_S, self._wake_if_room)
                return
            del self._waiting_for_room[sink]
            self.on_sink_drained(sink)

    def _block(self, watch: Watcher) -> None:
        self._detach(watch)
        watch.state = State.BLOCKED
        self._blocked.setdefault(watch.sink, {})[watch] = None

    # Catching up.

    def _schedule_step(self) -> None:
        if (self._unsynced or self._delivery) and not self._step_scheduled and not self._reading and not self._closed:
            self._step_scheduled = True
            pause_s = self._pacer.pause_s()
            if pause_s:
                self._loop.call_later(pause_s, self._step)
            else:
                self._loop.call_soon(self._step)

    def _step(self) -> None:
        """Do one step of catching up: deliver as much of the current chunk as the pacer allows.

        If there is no current chunk, read the next one first.
        """
        try:
            if self._delivery is None and not self._closed:
                self._read_chunk()
            if self._delivery is not None and not self._closed:
                self._deliver_chunk(self._delivery)
        except Exception as error:  # noqa: BLE001
            # Stop the node, because clients would otherwise silently miss changes.
            self._fatal(error)
            return
        self._pacer.set_any_unsynced(bool(self._unsynced))
        # `end_step` starts a pause if this step has used up the pacer's byte budget.
        self._pacer.end_step()
        # Clear `_step_scheduled` only now. While it is set, `_schedule_step` does nothing, so the calls above cannot
        # schedule the next step before `end_step` has set the pause.
        self._step_scheduled = False
        self._schedule_step()

    def _next_watches(self) -> list[Watcher]:
        """Choose the next unsynced watch to serve, and return it with the other watches that can share its chunk.

        Along the way, cancel watches whose next revision was compacted, and mark caught-up watches as synced.
        """
        lagging: list[Watcher] = []
        compact_revision = self._machine.compact_revision
        for watch in list(itertools.islice(self._unsynced, CHUNK_WATCHES_MAX)):
            if watch.next_revision < compact_revision:
                self.remove(watch)
                watch.sink.on_compacted(watch, compact_revision)
            elif watch.next_revision > self.revision:
                self._detach(watch)
                self._insert(watch)
            else:
                lagging.append(watch)
        if not lagging:
            return []
        if len(self._unsynced) > len(lagging):
            # Move the examined watches to the end of the queue, so that the next call examines the other unsynced
            # watches.
            for watch in lagging:
                self._unsynced[watch] = self._unsynced.pop(watch)
        self._turn += 1
        watches = watches_for_turn(self._turn, lagging, self.revision, self._loop_revisions_max)
        return watches[:1] if watches[0] in self._read_alone else watches

    def _read_chunk(self) -> None:
        """Read the next chunk, or begin to read it in a thread."""
        watches = self._next_watches()
        if not watches:
            return
        packed = self._last_packed
        if packed is not None and packed.covers(watches[0]):
            self._delivery = ChunkDelivery(watches, packed)
            return
        # Each read has a fixed cost, even if the chunk has no matching changes.
        self._pacer.count_delivered(READ_COST_BYTES + WATCH_COST_BYTES * len(watches))
        if self.revision - watches[0].next_revision < self._loop_revisions_max:
            plan = ChunkPlan(watches, self._loop_revisions_max)
            with contextlib.suppress(TooMuchWork, Unreadable):
                self._delivery = ChunkDelivery(watches, plan.read_small(self._machine.reader(), LOOP_COST_MAX))
                return
        plan = ChunkPlan(watches, THREAD_REVISIONS_MAX, self._revision_bytes_max, self._seek_cost)
        try:
            job = self._in_thread(plan.read)
        except Stopping:
            # The node's threads for background reads have been shut down, so no more history can be read.
            self._closed = True
            return
        self._reading = True
        job.add_done_callback(lambda done: self._loop.call_soon_threadsafe(self._on_chunk_read, plan, done))

    def _on_chunk_read(self, plan: ChunkPlan, job: concurrent.futures.Future[HistoryChunk]) -> None:
        self._reading = False
        if self._closed or job.cancelled():
            return
        try:
            self._delivery = ChunkDelivery(plan.watches, job.result())
        except Stopping:
            return
        except Unreadable:
            self._on_unreadable(plan)
        except Exception as error:  # noqa: BLE001
            # Stop the node, because clients would otherwise silently miss changes.
            self._fatal(error)
            return
        self._schedule_step()

    def _on_unreadable(self, plan: ChunkPlan) -> None:
        """Handle a chunk that could not be read because of damaged data.

        The damage is in the chunk's first revision, or in a previous value that only some watches need. So the watches
        at that revision first retry with a chunk of their own. A watch that fails alone becomes STUCK.
        """
        for watch in plan.watches:
            if watch.state is not State.UNSYNCED or watch.next_revision != plan.first_revision:
                continue
            if len(plan.watches) > 1:
                self._read_alone.add(watch)
            else:
                self._detach(watch)
                watch.state = State.STUCK
                self._loop.call_later(STUCK_S, self._end_stuck, watch, self._machine)

    def _end_stuck(self, watch: Watcher, damaged: StateMachine) -> None:
        if watch.state is not State.STUCK or self._closed:
            return
        if damaged is not self._machine:
            # A snapshot has replaced the damaged state machine, so the watch can try again.
            self._insert(watch)
        else:
            self.remove(watch)
            reason = f"raftkv: revision {watch.next_revision} is damaged on this node; run `raftkv doctor`"
            watch.sink.on_undeliverable(watch, reason)

    def _deliver_chunk(self, delivery: ChunkDelivery) -> None:
        """Deliver a chunk to its waiting watches, until the pacer ends the step.

        Skip watches that were removed or blocked after the chunk was planned. For all other watches, `next_revision`
        has not changed since then, so the chunk is still valid for them.
        """
        pacer = self._pacer
        chunk = delivery.chunk
        while delivery.waiting_watches and not pacer.step_is_full():
            watch = delivery.waiting_watches.popleft()
            if watch.state is not State.UNSYNCED or not chunk.covers(watch):
                continue
            if chunk.is_too_large_for(watch, self._revision_bytes_max // watch.sink.response_cost):
                self.remove(watch)
                limit = f"{self._revision_bytes_max // watch.sink.response_cost} bytes (--max-response-bytes)"
                watch.sink.on_undeliverable(
                    watch, f"raftkv: the events of revision {chunk.last_revision} exceed {limit}"
                )
                continue
            changes = chunk.changes_for(watch)
            candidates = chunk.candidates_for(watch)
            watch.last_turn = self._turn
            watch.is_quiet = not candidates or chunk.size <= CHUNK_BYTES_MAX
            # Examining the changes counts toward the rate limit, even if none of them is delivered.
            pacer.count_delivered(candidates)
            if changes:
                size = self._deliver(watch, changes, chunk.last_revision)
                # Events that were already encoded for another watch cost less. That does not hold for streams of the
                # HTTP gateway (`response_cost > 1`), which converts the events to JSON separately for each stream.
                own_bytes = size if watch.sink.response_cost > 1 else min(size, delivery.unpaid_bytes)
                delivery.unpaid_bytes = max(0, delivery.unpaid_bytes - size)
                pacer.count_delivered(own_bytes)
                pacer.count_shared(size - own_bytes, len(changes))
            if watch in self._unsynced:
                watch.next_revision = chunk.last_revision + 1
                self._detach(watch)
                # A watch that is still unsynced goes to the end of the queue.
                self._insert(watch)
        if not delivery.waiting_watches:
            self._delivery = None
            if chunk.packed is not None:
                self._last_packed = (
                    chunk
                    if any(map(chunk.covers, (watch for watch in delivery.watches if watch.state is not State.GONE)))
                    else None
                )
