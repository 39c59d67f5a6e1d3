"""One simulated node: the real `Replica`, `Raft`, `StateMachine` and `Driver` on a simulated disk and network.

`Replica` wraps `Raft`, and tracks the node's pending proposals and reads. The node handles each event (a tick, a
message, a completed write, a request) when it arrives. Events produce `Effects`: writes, messages and entries to apply.

A *turn* is one call of `Driver.run`, which executes the `Effects` of one or more events. A crash can occur between any
two I/O steps of a turn. A paused node queues its events in `_inbox`, but its disk continues to work.

A `Persist` is one atomic write to the log. An `Apply` is one committed entry, whose commands are grouped by the node
that they came from.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Protocol

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.messages import InstallSnapshot
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import ConfState, DirectoryIdentity, EntryKind, Index, NodeId, Role, SnapshotMeta, Term
from raftkv.replica.driver import UNAPPLIED_BYTES_MAX, Applying, Driver
from raftkv.replica.effects import Answers, Apply, PeerMessage, Persist
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.proposals import PendingCommand
from raftkv.replica.replica import BATCH_COMMANDS_MIN, BATCH_HOLD_TICKS, ENTRY_BYTES_MAX, READ_RETRY_TICKS, Replica
from raftkv.sim import operations
from raftkv.sim.clock import UNITS_PER_TICK, NodeClock, Scheduler
from raftkv.sim.disk import SimDisk, SimLog, SimState
from raftkv.sim.history import READ_KINDS, Answer, Outcome, SimOperation
from raftkv.sim.lease_host import InternalCall, SimLeaseHost
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from raftkv.state.writing import unfinished

MISSED_TICKS_MAX = 5
"""After a pause, a process catches up on at most this many ticks, like the server's runtime."""


class PowerCut(Exception):
    """Raised to simulate a power failure between two I/O steps of `Driver.run`."""


@dataclass(slots=True, kw_only=True)
class NodeOptions:
    """The configuration shared by all nodes of a run. The defaults are those of a real node."""

    raft: RaftConfig = field(default_factory=RaftConfig.for_node)
    read_retry_ticks: int = READ_RETRY_TICKS
    batch_commands_min: int = BATCH_COMMANDS_MIN
    batch_hold_ticks: int = BATCH_HOLD_TICKS
    entry_bytes_max: int = ENTRY_BYTES_MAX
    unapplied_bytes_max: int = UNAPPLIED_BYTES_MAX
    compact_entries: int
    """The log is compacted once it holds `keep_entries + compact_entries` applied entries (`--snapshot-entries`)."""
    keep_entries: int
    """Number of applied entries that a compaction keeps (`--snapshot-catchup-entries`)."""

    # The remaining fields are not settings of a real node. They describe the simulated machine that a node runs on.

    raft_ticks_per_tick: int = 1
    """The number of Raft ticks in one simulator tick. The durations in the fields above are in Raft ticks."""
    merges_turns: bool = False
    """Whether to delay `Driver.run` at random, so that events that arrive close together share one call of it."""
    shortcut_chance: float = 0.0
    """The probability of taking a *shortcut* when one is possible. One shortcut is to write synchronously to an idle
    disk. The other is to return from `Driver.run` early, and leave the remaining `Effects` to its next call.
    """
    pause_chance: float = 0.0
    """The probability that the state machine pauses after each step of applying entries.

    If this is not 0, the state machine also writes (*spills*) each change to its database separately, as it does with
    the pieces of a very large command.
    """
    commit_notice_chance: float = 0.0
    """The probability that a leader broadcasts its commit index (a *commit notice*) right after applying entries.

    A follower can also subscribe to commit notices. With probability `commit_notice_chance / 10` per tick, it flips a
    coin to decide whether it is subscribed."""

    @property
    def election_ticks(self) -> float:
        """The election timeout in the simulator's ticks."""
        return self.raft.election_ticks / self.raft_ticks_per_tick


@dataclass(frozen=True, slots=True)
class DiskImage:
    """A copy of a node's data directory."""

    identity: DirectoryIdentity
    """The unique identity of the disk."""
    log: SimLog
    state: MemoryStore


class NodeHost(Protocol):
    """What a node needs from the simulator: a network, the clients, and checks of each step."""

    def send(self, node: SimNode, receiver: NodeId, message: PeerMessage) -> None:
        """Send a message to another node."""

    def send_snapshot(self, node: SimNode, receiver: NodeId, meta: SnapshotMeta, state: MemoryStore) -> None:
        """Begin to send a snapshot to another node."""

    def before_persist(self, node: SimNode, persist: Persist) -> None:
        """Check a write that the node is about to start."""

    def check_commit(self, node: SimNode) -> None:
        """Check the node's commit index. This is called before a new commit index has any effect."""

    def before_apply(self, node: SimNode, apply: Apply) -> None:
        """Check a committed entry that the node is about to apply."""

    def check_results(self, node: SimNode, apply: Apply, results: Sequence[Sequence[object]]) -> None:
        """Check the results of an entry's commands. `results` groups them by the node that they came from."""

    def after_apply(self, node: SimNode) -> None:
        """Check the node's state after it has applied entries or installed a snapshot."""

    def after_effects(self, node: SimNode) -> None:
        """Check the node after it has executed one `Effects`."""

    def deliver_outcome(self, operation: SimOperation, outcome: Outcome, answer: Answer | None) -> None:
        """Deliver an operation's outcome to its client."""

    def on_raft_event(self, node: SimNode, event: RaftEvent) -> None:
        """Handle an event reported by the node's `Raft`."""

    def on_power_cut(self, node: SimNode) -> None:
        """Crash a node that has lost power in the middle of its I/O."""


class SimNode:
    """A node that can crash and start again on the same disk. It performs the I/O for its `Driver`.

    Args:
        conf: the membership with which the node starts for the first time.
        random: the random generator for this node and its disk.
        clock_rate: how fast the node ticks, relative to true time.
    """

    def __init__(
        self,
        node_id: NodeId,
        conf: ConfState,
        options: NodeOptions,
        scheduler: Scheduler,
        random: Random,
        host: NodeHost,
        clock_rate: float,
    ) -> None:
        self.id = node_id
        self.options = options
        self._scheduler = scheduler
        self._random = random
        self._host = host
        self.clock = NodeClock(scheduler, self._tick, clock_rate, UNITS_PER_TICK // options.raft_ticks_per_tick)
        self.initial_conf = conf
        """The membership that an empty disk starts with."""
        # `| 1` avoids the id 0, which means "unknown".
        self.directory = DirectoryIdentity(random.getrandbits(63) | 1)
        """The identity of the node's disk."""
        self.new_directory_ids: set[int] = set()
        """The ids of all replacement disks that this node has had, which excludes its original disk."""
        self.greeted_directory_ids: set[int] = set()
        """The disk ids of the peers that have connected to this node since it last started."""
        self.disk = SimDisk(scheduler, random, conf)
        # Maps a name to the state of a received snapshot that is not in use yet.
        self._received_states: dict[str, MemoryStore] = {}
        # The state machine's data on disk.
        self._state = SimState(random, MemoryStore())
        # The name by which the log refers to `_state`.
        self._state_name = self.disk.durable.state_name
        self.machine = StateMachine(self._state.store)
        self.up = False
        self.paused = False
        self.start_count = 0
        """Number of starts. Scheduled events compare it with a saved value to detect that the node has restarted."""
        self.steps_to_crash = 0
        """The number of I/O steps until a simulated power failure; 0 if none is scheduled."""
        # The events that have arrived while the node is paused.
        self._inbox: list[Callable[[], None]] = []
        self._turn_scheduled = False
        self.unanswered_operations: dict[SimOperation, PendingCommand | None] = {}
        """The operations that this node has yet to answer. Writes map to their `PendingCommand`, others to None."""
        # The next two dicts map the index of a received snapshot to its key in `_received_states`. A snapshot moves
        # from `_received_names` to `_installing_names` when its installation starts.
        self._received_names: dict[Index, str] = {}
        self._installing_names: dict[Index, str] = {}
        # The number in the name of the newest state, as in "state-1".
        self._last_state_number = 1
        # Whether the sync that precedes a log compaction is in progress.
        self._compacting = False
        self._ticks = 0
        # Commit notices, shortcuts and pauses (see `NodeOptions`) have their own random generators. If they drew from
        # `_random`, they would shift all its later draws, and a known seed would no longer reproduce its run.
        self._commit_notice_random = Random(node_id)
        self._shortcut_random = Random(node_id)
        self._pause_random = Random(node_id)
        self.replica: Replica
        self.raft: Raft
        self.driver: Driver

    @property
    def durable(self) -> SimLog:
        """The part of the log that is guaranteed to survive a crash."""
        return self.disk.durable

    # The process: start, crash, pause.

    def start(self) -> None:
        """Start the process, which recovers from its disk."""
        assert not self.up
        self.up = True
        self.paused = False
        self.start_count += 1
        self.greeted_directory_ids.clear()
        # `visible` is the log with all completed writes.
        log = self.disk.visible
        self.machine = StateMachine(self._state.store)
        random = Random(self._random.getrandbits(64))
        self.raft = Raft(self.id, self.options.raft, log, self.machine.applied_index, random, self.directory)
        # The incarnation identifies this start of the process.
        incarnation = self._random.getrandbits(64)
        options = self.options
        self.replica = Replica(
            self.raft,
            incarnation,
            read_retry_ticks=options.read_retry_ticks,
            batch_commands_min=options.batch_commands_min,
            batch_hold_ticks=options.batch_hold_ticks,
            entry_bytes_max=options.entry_bytes_max,
        )
        leases = LeaseManager(SimLeaseHost(self), lambda: 0.0, incarnation, is_abandoned=lambda waiter: True)
        self.driver = Driver(self.replica, leases, self, unapplied_bytes_max=options.unapplied_bytes_max)
        self._turn_scheduled = self._compacting = False
        self._received_names.clear()
        self._installing_names.clear()
        self.clock.start()

    def crash(self) -> None:
        """Cut the power."""
        assert self.up
        self.up = self.paused = False
        self.steps_to_crash = 0
        self.clock.stop()
        self._inbox.clear()
        self.disk.crash()
        name = self.disk.durable.state_name
        if name == self._state_name:
            self._state = self._state.crash()
        else:
            # A snapshot was durably installed, but the node had not switched to it yet.
            self._switch_state(name)
        unanswered, self.unanswered_operations = self.unanswered_operations, {}
        for operation in unanswered:
            self._host.deliver_outcome(operation, Outcome.UNKNOWN, answer=None)

    def copy_disk(self) -> DiskImage:
        """Copy the data directory. The node must be down."""
        assert not self.up
        return DiskImage(self.directory, self.disk.durable.copy(), self._state.store.copy())

    def replace_disk(self, image: DiskImage | None) -> None:
        """Install a new disk, which holds `image` or is empty. The node must be down."""
        assert not self.up
        directory_id = self._random.getrandbits(63) | 1
        # A copied disk gets a new id, and remembers the original's id.
        self.directory = image.identity.renewed(directory_id) if image else DirectoryIdentity(directory_id)
        self.new_directory_ids.add(self.directory.id)
        self.disk = SimDisk(self._scheduler, self._random, self.initial_conf)
        state = MemoryStore()
        if image is not None:
            self.disk.durable = image.log.copy()
            self.disk.visible = image.log.copy()
            state = image.state.copy()
        self._received_states.clear()
        self._state = SimState(self._random, state)
        self._state_name = self.disk.durable.state_name

    def pause(self) -> None:
        """Pause the process, as SIGSTOP does."""
        self.paused = True
        self.clock.stop()

    def resume(self) -> None:
        """Resume a paused process, and handle its queued events and some of its missed ticks."""
        self.paused = False
        for _ in range(self._random.randint(0, MISSED_TICKS_MAX)):
            self._inbox.insert(self._random.choice((0, len(self._inbox))), self._tick)
        inbox, self._inbox = self._inbox, []
        start_count = self.start_count
        for handle_event in inbox:
            if self.start_count == start_count and self.up:
                handle_event()
        if self.up and self.start_count == start_count:
            self.clock.start()
            self.schedule_turn()

    # Handling events and running the driver.

    def post_event(self, handle_event: Callable[[], None], *, run_turn_now: bool = False) -> None:
        """Handle an event, and then schedule a *turn*, in which the driver performs the resulting I/O.

        With `run_turn_now`, the turn runs immediately instead. A node that is down drops the event, and a paused node
        queues it.
        """
        if not self.up:
            return
        if self.paused:
            self._inbox.append(lambda: self.post_event(handle_event, run_turn_now=run_turn_now))
            return
        handle_event()
        if run_turn_now:
            self.run_turn()
        else:
            self.schedule_turn()

    def after(self, delay: int, handle_event: Callable[[], None]) -> None:
        """Post an event after `delay` time units (UNITS_PER_TICK per tick), even if the node has restarted by then."""
        self._scheduler.after(delay, lambda: self.post_event(handle_event))

    def _tick(self) -> None:
        self.post_event(self._handle_tick, run_turn_now=True)

    def _handle_tick(self) -> None:
        self.driver.tick()
        self._ticks += 1
        if self._commit_notice_random.random() < self.options.commit_notice_chance / 10:
            self.raft.set_wants_commit_notice(self._commit_notice_random.random() < 0.5)

    def schedule_turn(self) -> None:
        """Schedule a call of `Driver.run` unless one is pending. All events that arrive until then share that call."""
        if self._turn_scheduled:
            return
        self._turn_scheduled = True
        delay = self._random.choice((0, 0, 1, 5)) if self.options.merges_turns else 0
        start_count = self.start_count
        self._scheduler.after(delay, lambda: self._run_scheduled_turn(start_count))

    def _run_scheduled_turn(self, start_count: int) -> None:
        if self.up and self.start_count == start_count and self._turn_scheduled:
            if self.paused:
                self._inbox.append(self.run_turn)
            else:
                self.run_turn()

    def run_turn(self) -> None:
        """Run the driver, and crash the node if a power failure interrupts it."""
        self._turn_scheduled = False
        try:
            self.driver.run()
            assert self._turn_scheduled or self.driver.is_applying or not self.raft.has_ready(), (
                "the driver has left work undone"
            )
        except PowerCut:
            if self.raft.role is Role.LEADER:
                # Check the leader's commit index despite the crash, because the followers may already have received it.
                self._host.check_commit(self)
            self._host.on_power_cut(self)

    def _crash_point(self) -> None:
        """Count one I/O step, and raise `PowerCut` if `steps_to_crash` reaches zero."""
        if self.steps_to_crash:
            self.steps_to_crash -= 1
            if self.steps_to_crash == 0:
                raise PowerCut

    # The `DriverHost` interface: the I/O operations that `Driver` calls.

    def begin_write(self, persist: Persist) -> bool:
        """Start a background write, or return False to make the driver call `write` instead."""
        self._crash_point()
        self._host.before_persist(self, persist)
        # `persist.snapshot_to_install` describes a received snapshot that this write installs, if any.
        if (
            persist.snapshot_to_install is None
            # A synchronous write requires that no other write is in flight and that the disk is not stalled.
            and not (self.disk.pending or self.disk.stalled)
            and self._should_take_shortcut()
        ):
            return False
        write_number = persist.number
        start_count = self.start_count
        hard_state = persist.hard_state
        entries = persist.entries
        meta = persist.snapshot_to_install

        def done() -> None:
            if start_count == self.start_count:
                self.post_event(lambda: self.driver.persisted(write_number), run_turn_now=True)

        if meta is None:
            self.disk.write(lambda log: log.append(hard_state, entries), done)
            return True
        name = self._installing_names[meta.index] = self._received_names.pop(meta.index)

        def install(log: SimLog) -> None:
            log.install(meta, hard_state, name)
            if entries:
                log.append(hard_state, entries)

        self.disk.write(install, done)
        return True

    def write(self, persist: Persist) -> None:
        """Perform a small write synchronously."""
        self.disk.write_now(lambda log: log.append(persist.hard_state, persist.entries))
        self._crash_point()

    def send(self, messages: Sequence[tuple[NodeId, PeerMessage]]) -> None:
        """Send messages to peers. The power may be cut after each of them."""
        self._crash_point()
        self._host.check_commit(self)
        for receiver, message in messages:
            self._host.send(self, receiver, message)
            self._crash_point()

    def flush(self) -> None:
        """Do nothing, because simulated nodes do not buffer messages."""

    def apply(self, applies: Sequence[Apply]) -> Applying:
        """Apply committed entries."""
        for apply in applies:
            self._host.before_apply(self, apply)
            if apply.entry.kind is EntryKind.CONF_CHANGE:
                self.raft.apply_conf_change(apply.entry)
        if self.options.pause_chance:
            self.machine.step_cost = self.machine.spill_changes = 1
        entries = [(apply.entry.index, apply.entry.term, apply.groups) for apply in applies]
        results = yield from self.machine.apply_steps(entries, None, self._must_pause_apply)
        self.machine.load_index()
        self._state.after_write()
        for apply, results_by_group in zip(applies, results, strict=True):
            self._host.check_results(self, apply, results_by_group)
        self._host.after_apply(self)
        self._compact_if_due()
        self._crash_point()
        return results

    def _must_pause_apply(self) -> bool:
        if not self.options.pause_chance or self._pause_random.random() >= self.options.pause_chance:
            return False
        # The state machine may already have written a part of the batch's changes, and that part may survive a crash.
        self._state.after_write()
        self._crash_point()
        self.after(self._pause_random.choice((0, 0, UNITS_PER_TICK // 4, 2 * UNITS_PER_TICK)), lambda: None)
        return True

    def applied(self) -> None:
        """After entries were applied, sometimes broadcast the commit index: see `NodeOptions.commit_notice_chance`."""
        if self._commit_notice_random.random() < self.options.commit_notice_chance:
            self.raft.notify_commit_to_all()

    def installed(self, meta: SnapshotMeta) -> None:
        """Use the state of a received snapshot from now on."""
        self._switch_state(self._installing_names.pop(meta.index))
        self.machine = StateMachine(self._state.store)
        assert (self.machine.applied_index, self.machine.applied_term) == (meta.index, meta.term)
        self._host.after_apply(self)

    def send_snapshot(self, peer: NodeId, index: Index) -> None:
        """Send a snapshot of the current state."""
        assert self.machine.applied_index >= index
        meta = SnapshotMeta(
            self.machine.applied_index, self.machine.applied_term, self.raft.conf_at(self.machine.applied_index)
        )
        state = self._state.store.copy()
        # Remove the changes of a partly applied batch from the copy. A real node sends its snapshot from a view that
        # was taken before the first of these changes was written.
        unfinished.undo(state)
        self._host.send_snapshot(self, peer, meta, state)

    def report(self, event: RaftEvent) -> None:
        """Forward a Raft event to the simulator."""
        self._host.on_raft_event(self, event)

    def must_pause(self) -> bool:
        """Randomly return True, which makes the driver leave its remaining work to a later call of `Driver.run`.

        The driver calls this method after it has executed each `Effects`, so the simulator also checks the node's
        invariants here. The method is unrelated to `pause`.
        """
        self._host.after_effects(self)
        if not self._should_take_shortcut():
            return False
        self.schedule_turn()
        return True

    def _should_take_shortcut(self) -> bool:
        """Return whether to take a shortcut this time: see `NodeOptions.shortcut_chance`."""
        return self.options.shortcut_chance > 0 and self._shortcut_random.random() < self.options.shortcut_chance

    def _switch_state(self, name: str) -> None:
        self._state_name = name
        self._state = SimState(self._random, self._received_states.pop(name))

    # Clients and messages.

    def receive_operation(self, operation: SimOperation) -> None:
        """Receive an operation from a client."""
        if operation.kind in READ_KINDS:
            self.unanswered_operations[operation] = None
            self.replica.read(operation)
        else:
            kind, payload = operations.encode_command(operation)
            self.unanswered_operations[operation] = self.replica.propose(kind, payload, operation)

    def time_out(self, operation: SimOperation) -> None:
        """Complete an operation whose deadline has passed.

        The outcome is UNKNOWN for a write that was already proposed or forwarded, because it may still be applied. For
        any other operation, the outcome is FAILED.
        """
        if operation not in self.unanswered_operations:
            return
        pending = self.unanswered_operations.pop(operation)
        # `pending.term` is 0 if the command has not been proposed or forwarded yet.
        definitely_failed = pending is None or pending.term == 0
        if pending is not None:
            # If the abandoned command is still queued, the replica will not send it.
            self.replica.abandon(pending)
        self._host.deliver_outcome(operation, Outcome.FAILED if definitely_failed else Outcome.UNKNOWN, answer=None)

    def answer(self, answers: Answers) -> None:
        """Deliver the results in `answers` to the waiting clients, and to the callbacks of the node's own proposals."""
        for waiter, result in answers.results:  # commands that were applied
            if isinstance(waiter, InternalCall):
                waiter.complete(result)  # type: ignore[arg-type]  # an `InternalCall` gets a `Result`
                continue
            assert isinstance(waiter, SimOperation)
            self._complete_operation(waiter, Outcome.OK, operations.to_answer(result))
        # These reads may be served now.
        for waiter in answers.reads:
            assert isinstance(waiter, SimOperation)
            # `answers.reads` also lists the reads whose clients have given up. Skip those reads.
            if waiter in self.unanswered_operations:
                self._complete_operation(waiter, Outcome.OK, operations.serve_read(self.machine, waiter))
        # The outcome of these commands is unknown.
        for waiter in answers.unknown_outcome_waiters:
            if isinstance(waiter, InternalCall):
                waiter.complete(None)
                continue
            assert isinstance(waiter, SimOperation)
            self._complete_operation(waiter, Outcome.UNKNOWN, answer=None)

    def receive(self, sender: NodeId, message: PeerMessage, directory: DirectoryIdentity) -> None:
        """Receive a message from a peer; `directory` is the identity of the peer's disk when it sent the message."""
        self.replica.receive(sender, message, directory)

    def connected(self, peer: NodeId) -> None:
        """Handle a newly opened stream to `peer`."""
        self.replica.connected(peer)

    def _complete_operation(self, operation: SimOperation, outcome: Outcome, answer: Answer | None) -> None:
        if operation in self.unanswered_operations:
            del self.unanswered_operations[operation]
            self._host.deliver_outcome(operation, outcome, answer)
        elif outcome is Outcome.OK:
            raise AssertionError(f"an answer without a waiting client: {operation}")

    # Compaction and snapshots.

    def _compact_if_due(self) -> None:
        options = self.options
        log = self.disk.visible
        applied_index = self.machine.applied_index
        if self._compacting or applied_index - log.first_index() + 1 < options.compact_entries + options.keep_entries:
            return
        self._compacting = True
        state = self._state
        start_count = self.start_count
        # Sync the state machine's data before compacting the log. A crash can roll back unsynced data, and the node
        # would then need the compacted entries again.
        state_copy = self._state.begin_sync()
        delay = self._random.randint(1, 3 * UNITS_PER_TICK)

        def on_synced() -> None:
            if start_count != self.start_count:
                return
            state.finish_sync(state_copy)
            self.post_event(lambda: self._compact(state, applied_index - options.keep_entries))

        self._scheduler.after(delay, on_synced)

    def _compact(self, state: SimState, index: Index) -> None:
        self._compacting = False
        log = self.disk.visible
        start_count = self.start_count
        # `status().first` is the first index of the log.
        if state is not self._state or index < self.raft.status().first:
            # A received snapshot has replaced the state or the beginning of the log.
            return
        meta = SnapshotMeta(index, log.term(index), self.raft.conf_at(index))

        def done() -> None:
            if start_count == self.start_count:
                self.post_event(lambda: self.raft.compacted(index))

        self.disk.write(lambda log: log.compact(meta), done)

    def receive_snapshot(self, sender: NodeId, term: Term, meta: SnapshotMeta, state: MemoryStore) -> None:
        """Save a fully received snapshot on this node's disk, and notify the replica."""
        self._last_state_number += 1
        name = f"state-{self._last_state_number}"
        self._received_states[name] = state
        self._received_names[meta.index] = name
        self.replica.receive(sender, InstallSnapshot(term, meta))
