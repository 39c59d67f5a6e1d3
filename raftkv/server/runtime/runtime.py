"""`Runtime`: the core of a running node. It connects the replica to the disk, the peers, the clock and the clients.

The *replica* is the node's Raft logic, which performs no I/O itself. It only produces actions: write these entries,
send these messages, apply these commands. The `Driver` executes those actions by calling back into `Runtime`.

`Members`, `PeerHost` and `NodeHealth` look after the membership, the streams to peers, and the health status.

Everything here runs on one event loop. Writes to the Raft log can be handed to a background thread, the *disk thread*.

A *turn* (`_turn`) is one run of the driver, which executes all pending actions. Requests and messages that arrive
together are handled in the same turn. Each tick of the Raft clock also triggers a turn. An idle node sleeps through the
ticks between heartbeats, and processes them when it wakes.

A put passes through these methods:

1. `submit_with_waiter`: a gRPC service submits the request's bytes, and a turn is scheduled.
2. `_turn`: a leader combines all waiting commands into one log entry; a follower forwards them to the leader.
3. `begin_write`: the entry is written to disk.
4. `send`: meanwhile, the entry is sent to the other nodes.
5. `on_messages`: their acknowledgements arrive, and the entry is committed.
6. `apply`: the state machine executes the commands of all committed entries in one LevelDB write.
7. `answer`: the requests get their results.
"""

from __future__ import annotations

import asyncio
import contextvars
import shutil
import time
from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any

import structlog

from raftkv.raft import quiet
from raftkv.raft.errors import RaftRefused
from raftkv.raft.membership import context_of as conf_change_context
from raftkv.raft.messages import InstallSnapshot
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import (
    ConfState,
    EntryKind,
    NodeId,
    Role,
    SnapshotMeta,
)
from raftkv.replica.admission.gate import Caller
from raftkv.replica.admission.history import LEGACY_ID
from raftkv.replica.corruption_check import CorruptionCheck, StateHashReply, StateHashRequest, StateHashVerdict
from raftkv.replica.driver import Applying, Driver
from raftkv.replica.effects import Answers, Apply, Persist
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.replica.replica import Replica
from raftkv.rpc.connection import Dial, dial
from raftkv.server.disk.file_pins import START_BYTES, FilePins
from raftkv.server.disk.log_compaction import LogCompaction
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.space import CHANGES_PER_SWEEP_STEP, SpaceManager
from raftkv.server.errors import Stopping, TransferTimeout
from raftkv.server.freshness import Freshness
from raftkv.server.load.limits import stored_results_max
from raftkv.server.logs.slow import APPLY_SLOW_S, SlowLog
from raftkv.server.members.gate_host import NodeGateHost
from raftkv.server.members.members import Members
from raftkv.server.node_api import AppendMark, NodeStatus, SpooledSnapshot
from raftkv.server.observe.activity import Activity
from raftkv.server.observe.measures import Measures
from raftkv.server.observe.tracing import CommandTracer, TraceReply, TraceRequest, current_trace
from raftkv.server.peers.codec import PeerMessage
from raftkv.server.peers.commit_notices import CommitNotices, LocalReaders
from raftkv.server.pending_requests import PendingRequests, Waiter
from raftkv.server.process.open_files import pinned_files_max
from raftkv.server.runtime.corruption_host import NodeCorruptionHost
from raftkv.server.runtime.health import NodeHealth
from raftkv.server.runtime.idleness import PROLONG_BEFORE_TICKS, Idleness
from raftkv.server.runtime.lease_host import NodeLeaseHost, is_waiter_done
from raftkv.server.runtime.peer_host import PeerHost
from raftkv.server.runtime.ticker import Ticker
from raftkv.server.settings.config import NodeConfig
from raftkv.server.snapshots.sender import SnapshotSender
from raftkv.state.commands import JUMP_CONTEXT, JUMP_SIZE, CommandKind, groups_in_context
from raftkv.state.machine import Results, StateMachine
from raftkv.state.results import Result
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import StoreUnusable

TIMEOUT_CHECK_TICKS = 2
"""The interval, in ticks, at which requests are checked for timeouts."""
PERIODIC_WORK_TICKS = 10
"""The interval, in ticks, of the periodic work on health, leases and disk space."""
FILTER_KEYS_PER_STEP = 500
"""The *key filter* tracks which keys may exist, so that a put of a new key can skip the database lookup. It is filled
in the background, this many keys at a time."""
BACKGROUND_SHARE = 0.2
"""The fraction of each tick for removing compacted revisions and filling the key filter. This share keeps up with the
highest write rate without noticeably delaying clients."""
TURN_S_MAX = 0.02
"""The maximum duration of a turn, so that a node with many entries to apply still responds to clients and peers."""
APPLY_STEP_S = 0.01
"""Applying a batch of entries pauses after this long, and goes on in the next turn."""


class Runtime:
    """One running node. All methods must be called on the node's event loop."""

    def __init__(
        self, config: NodeConfig, storage: NodeStorage, replica: Replica, incarnation: int, dial: Dial = dial
    ) -> None:
        """
        Args:
            config: the node's settings.
            storage: the node's open data directory.
            replica: the node's Raft logic.
            incarnation: a random number that distinguishes this process from earlier runs of the same node.
            dial: connects to a peer.
        """
        self.config = config
        self.node_id: NodeId = storage.identity.node_id
        self.cluster_id: int = storage.identity.cluster_id
        self.replica = replica
        self.storage = storage
        self.machine: StateMachine = storage.machine
        self.machine.answers_for = (self.node_id, incarnation)
        self.on_applied: Callable[[], None] = lambda: None
        """Called after entries have been applied or a snapshot has been installed."""
        self.out_of_service = ""
        """Why this node must serve no data, or "". While it is set, the services refuse their calls."""
        self.on_out_of_service: Callable[[str], None] = lambda reason: None
        """Called when `out_of_service` is set, to end the calls that are open."""
        self.stopping = False  # whether the node has begun to stop
        self.measures = Measures()  # the node's metrics
        self.machine.operations = self.measures.operations
        self.activity = Activity(replica.raft, incarnation, self.machine.revision, self.machine.applied_index)
        self._raft = replica.raft
        self._loop = asyncio.get_running_loop()
        self._task_group: asyncio.TaskGroup | None = None
        self._background_tasks: set[asyncio.Task[None]] = set()
        self._log = structlog.get_logger().bind(node=config.name)
        self.log_writer = RaftLogWriter(
            storage.log, self._loop, self._on_persisted, storage.exit_fatal, self.measures.fsyncs
        )
        self.peer_host = PeerHost(self, dial)
        self.incoming = self.peer_host.incoming  # the streams that peers have opened to this node
        self.peers = self.peer_host.peers  # the streams to peers ("links")
        # Times the commands of traced requests. `_tracer.timings` is empty unless a command is being timed.
        self._tracer = CommandTracer(self._raft, self.peers.send, storage.name_of)
        # A turn serves many requests, so it must not inherit the tracing context of the request that scheduled it.
        self._turn_context = contextvars.copy_context()
        self._snapshot_sender = SnapshotSender(storage, self._raft, self.peers, self.spawn, self.on_snapshot_sent)
        # Removes old entries from the Raft log. `compactable_to` protects those that a follower needs after a snapshot.
        self._compaction = LogCompaction(
            config, storage, self._raft, self._snapshot_sender.compactable_to, self.write_log, self.spawn
        )
        # Keeps LevelDB's deletion of old files from blocking the event loop.
        self._file_pins = FilePins(lambda: (storage.log.path, storage.state.path), pinned_files_max(), self.spawn)
        # Keeps the state within its quota, and keeps the disk from filling up.
        self.space = SpaceManager(config, storage, self._is_leader, self.propose, self.submit_as_leader, self.spawn)
        self.requests = PendingRequests(replica, lambda: self._raft.leader, config.request_timeout_s, self.measures)
        self.leases = LeaseManager(
            NodeLeaseHost(self, self._raft, self.peers, self.requests, self.submit_as_leader),
            time.monotonic,
            incarnation,
            is_waiter_done,
            stored_results_max(config.quota_backend_bytes),
        )
        self.lessor = self.leases.lessor  # tracks the deadlines of leases
        self.driver = Driver(replica, self.leases, self)
        corruption_host = NodeCorruptionHost(
            storage, self._raft, self.peers, self.submit_as_leader, self.schedule_turn, self._on_corrupt_state
        )
        # Detects a corrupt state by comparing hashes of the members' states.
        self.corruption_check = CorruptionCheck(corruption_host, time.monotonic, incarnation)
        self.on_corrupt_state: Callable[[], None] = lambda: None
        """Called when this node's state is corrupt and has been marked for replacement. The node must then restart."""
        # Decides when the leader sends a *commit notice*, an extra message that tells followers the new commit index.
        self._commit_notices = CommitNotices(
            self._loop, is_idle=lambda: self._raft.log.last == self._raft.commit, notify=self._announce_commit
        )
        # While clients read or watch on this node, the node asks the leader to announce every commit.
        self.local_readers = LocalReaders(self._loop, self._set_wants_commit_notices)
        self._ticker = Ticker(self._loop, config.tick_ms / 1000, self._tick, self.measures.loop_lag)
        self._ticker.sleeps_on = self._send_heartbeat_asleep
        self._idleness = Idleness(self._raft)  # decides how many ticks this node may sleep through
        self._next_timeout_check_tick = TIMEOUT_CHECK_TICKS
        self._next_periodic_work_tick = PERIODIC_WORK_TICKS
        # Even an idle node ticks once per heartbeat interval. So a longer gap between ticks means a busy event loop.
        self._tick_gap_max_s = 1.5 * config.heartbeat_ms / 1000
        self._heartbeat_overdue_at = 0.0  # from this `time.monotonic()` on, `send_overdue_heartbeat` takes action
        self._is_turn_scheduled = False
        self._turn_deadline = 0.0  # the loop time at which the current turn should stop
        self._pause_apply_at = 0.0  # a `time.perf_counter()`
        self._has_postponed_background_work = False
        self._closed = False
        self._received_snapshots: dict[int, str] = {}  # index of the snapshot -> the directory of its state
        self.gate_host = NodeGateHost(
            config,
            storage,
            self._raft,
            self.peers,
            self.incoming,
            incarnation,
            self.write_log,
            raise_alarm=corruption_host.propose_alarm,
            restart=lambda: self._on_corrupt_state(is_marked_for_replacement=True),
        )
        self.gate = self.gate_host.gate  # admits peers, and knows whether this node's data may be used
        self.freshness = Freshness(self.read_without_timeout)  # tracks how stale this node's state can be
        self.members = Members(
            config, storage, self._raft, self.gate, self.peers, self.requests, lambda: self.leader, self.schedule_turn
        )
        self.slow_log = SlowLog(self._log)
        self.health = NodeHealth(self, PERIODIC_WORK_TICKS * config.tick_ms / 1000)

    # Used by the gRPC services.

    @property
    def leader(self) -> NodeId:
        """The id of the current leader, or 0 if no leader is known.

        The result is also 0 while the cluster is bootstrapping. Each commit then needs every founding member
        (`conf.founders`), so the cluster cannot tolerate a failure yet.
        """
        return 0 if self._raft.conf.founders else self._raft.leader

    def _is_leader(self) -> bool:
        return self.leader == self.node_id

    @property
    def leaderless_s(self) -> float:
        """How long this node has been without a leader, or 0 if it has a leader."""
        return 0.0 if self.leader else self.health.serving_status.leaderless_s

    @property
    def term(self) -> int:
        """This node's term."""
        return self._raft.term

    async def propose(self, kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        """Propose a command, wait until it is applied on this node, and return the state machine's result.

        Args:
            kind: the kind of command.
            payload: the serialized command, usually the client's request. It must already be validated.
            deadline: in event-loop time. The configured request timeout applies as well.
        Raises:
            RequestTimeout: no result arrived in time. The exception's `executed` attribute is "no" if the command was
                certainly not executed, and otherwise "unknown".
            OutcomeHidden: this node caught up from a snapshot, so it cannot tell whether the command was executed.
            Stopping: the node is stopping; the command was not executed.
        """
        future = self.submit(kind, payload, deadline)
        try:
            return await future
        except asyncio.CancelledError:
            self.abandon(future)
            raise

    def submit(self, kind: CommandKind, payload: bytes, deadline: float | None) -> asyncio.Future[Result]:
        """Like `propose`, but return a future. To cancel the request, pass the future to `abandon`.

        Raises:
            Stopping: the node is stopping. The other exceptions of `propose` come from the future.
        """
        future: asyncio.Future[Result] = self._loop.create_future()
        self.submit_with_waiter(future, kind, payload, deadline)
        return future

    def submit_as_leader(self, kind: CommandKind, payload: bytes) -> asyncio.Future[Result]:
        """Propose an internal command, such as a lease expiry, that only the leader may issue.

        The command is only valid in the current term. It is never forwarded to another leader.
        """
        future = self.requests.submit(kind, payload, deadline=None, leader_only=True)
        self.schedule_turn()
        return future

    def submit_with_waiter(self, waiter: Waiter, kind: CommandKind, payload: bytes, deadline: float | None) -> None:
        """Like `submit`, but pass the result directly to `waiter`, an object with the methods of a future.

        The waiter is called as soon as the result is known.
        """
        # A stopping node can only forward commands. So it refuses them if it has no leader (0) or leads itself.
        if self.stopping and self.leader in (0, self.node_id):
            raise Stopping
        self.requests.submit_with_waiter(waiter, kind, payload, deadline)
        if (trace := current_trace.get()) is not None:
            self._tracer.submitted(trace, payload)
        if not self._is_turn_scheduled:
            self.schedule_turn()

    async def read_barrier(self, deadline: float | None) -> None:
        """Wait until this node has applied every entry that was committed before this call (Raft's ReadIndex).

        Raises:
            RequestTimeout: no quorum confirmed a read index in time.
        """
        future = self.submit_read(deadline)
        try:
            await future
        except asyncio.CancelledError:
            self.abandon(future)
            raise

    def submit_read(self, deadline: float | None) -> asyncio.Future[object]:
        """Like `read_barrier`, but return a future."""
        future = self.requests.read(deadline)
        if (trace := current_trace.get()) is not None:
            started_at = time.monotonic()
            # In the request's trace, the wait for the read barrier is the span "quorum".
            future.add_done_callback(lambda _: trace.add("quorum", started_at, time.monotonic()))
        self.schedule_turn()
        return future

    def submit_read_with_waiter(self, waiter: Waiter, deadline: float | None) -> None:
        """Like `submit_read`, but notify `waiter` directly, and do not record the wait in the request's trace."""
        self.requests.read_with_waiter(waiter, deadline)
        if not self._is_turn_scheduled:
            self._commit_notices.on_linearizable_read()  # reads affect the timing of commit notices
            self.schedule_turn()

    def read_without_timeout(self, waiter: Waiter) -> None:
        """Like `submit_read_with_waiter`, but without a timeout."""
        self.replica.read(waiter)
        self.schedule_turn()

    def mark_log_end(self) -> AppendMark:
        """Return a marker for the current end of the log, for use with `has_applied_past`.

        If this node is not the leader, the marker's term is 0.
        """
        return AppendMark(self._raft.term if self._raft.role is Role.LEADER else 0, self._raft.log.last)

    def has_applied_past(self, mark: AppendMark) -> bool:
        """Return whether this node has applied an entry that it appended after `mark` was taken.

        If so, the state contains every write that was committed before the mark. The result can only be True if this
        node was the leader at the mark, and the last applied entry has the mark's term.
        """
        return 0 < mark.term == self.machine.applied_term and self.machine.applied_index > mark.last

    def ask_lease(self, lease: int, *, renew: bool, deadline: float | None) -> asyncio.Future[LeaseTimeLeft]:
        """Ask the leader for a lease's remaining time. If `renew` is set, the leader renews the lease first.

        The leader answers only after it has confirmed that it still leads. If no answer arrives in time, the future
        raises RequestTimeout. The lease may have been renewed even then.
        """
        future = self.requests.create_future(deadline)
        self.leases.submit_request(lease, future, renew=renew)
        self.schedule_turn()
        return future  # type: ignore[return-value]  # a Future is not covariant

    def abandon(self, waiter: Waiter) -> None:
        """Cancel a request, given its waiter or future."""
        self.requests.abandon(waiter)

    async def transfer_leadership(self, target: NodeId, deadline: float | None) -> None:
        """Transfer leadership to `target`, and wait until it leads.

        Raises:
            raftkv.raft.errors.NotLeader, InvalidTransferee: Raft rejected the transfer.
            TransferTimeout: the transfer did not complete in time.
        """
        # Delivering the ticks sets a new timer, which must not inherit this request's tracing context.
        self._turn_context.run(self._deliver_skipped_ticks)
        self._raft.transfer_leadership(target)
        self.schedule_turn()
        timeout_at = self.requests.effective_deadline(deadline)
        while self._raft.leader != target:
            await asyncio.sleep(self.config.tick_ms / 1000)
            has_given_up = self._raft.role is Role.LEADER and self._raft.status().lead_transferee == 0
            if has_given_up or self._loop.time() > timeout_at:
                raise TransferTimeout

    @property
    def not_serving_reasons(self) -> frozenset[str]:
        """The reasons why this node cannot serve requests; empty if it is healthy."""
        return self.health.serving_status.reasons

    @property
    def is_applying_long(self) -> bool:
        """Whether one batch of entries is taking long to apply. Every node does that work, so this one is healthy."""
        return self.health.read_probe.is_excused

    @property
    def conf(self) -> ConfState:
        """The members of the cluster, as of the last entry that this node has applied."""
        return self._raft.conf

    @property
    def feature_level(self) -> int:
        """The highest feature level (version of the log entry formats) that all members are known to support."""
        return self.gate.feature_level

    def status(self) -> NodeStatus:
        """Return this node's current status."""
        status = self._raft.status()
        size = self.storage.state.size_bytes()
        return NodeStatus(
            term=status.term,
            leader=self.leader,
            commit=status.commit,
            applied=self.machine.applied_index,
            last_index=status.last,
            is_learner=not status.conf.is_voter(self.node_id),
            state_bytes=size,
            state_bytes_in_use=min(size, self.space.used_bytes()),
        )

    @property
    def history_id(self) -> int:
        """Identifies the bootstrap, restore or recovery from which the node's data stems; 0 if that is unknown."""
        return 0 if self.gate.history.id == LEGACY_ID else self.gate.history.id

    async def spool_snapshot(self) -> SpooledSnapshot:
        """Return a snapshot file of the current state, for a client's backup."""
        return await self._snapshot_sender.backup()

    def exit_fatal(self, error: BaseException) -> None:
        """Exit the process, because its disk or its state can no longer be trusted."""
        self.storage.exit_fatal(error)

    # Start and stop.

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start the disk thread, the connections to the peers, and the clock."""
        self._task_group = tasks
        self.log_writer.start()
        self.peer_host.update_links(self._raft.conf)
        self._ticker.start()
        self.schedule_turn()

    async def drain(self) -> None:
        """Prepare for shutdown: report the node as stopping, and transfer leadership to the most up-to-date voter."""
        self.stopping = True
        self.health.update()
        status = self._raft.status()
        if self._raft.role is not Role.LEADER or len(status.conf.voters) == 1:
            return
        # A peer is `on_record` if it still has its registered data directory. Otherwise, its votes do not count.
        successor = max(
            (peer for peer in status.conf.voters if peer != self.node_id),
            key=lambda peer: (
                status.progress[peer].on_record and status.progress[peer].active,
                status.progress[peer].match,
            ),
        )
        try:
            await self.transfer_leadership(successor, self._loop.time() + self.config.election_ms / 1000)
        except (TransferTimeout, RaftRefused) as error:
            self._log.warning("transfer_failed", target=f"{successor:x}", reason=str(error))

    def close(self) -> None:
        """Stop the disk thread and close the node's storage. No method may be called afterwards."""
        self._closed = True
        self.driver.abandon_apply()
        self.log_writer.close()
        self.space.close()
        self.storage.close()

    def write_log(self, call: Callable[[], None]) -> asyncio.Future[None]:
        """Run `call`, a function that writes to the Raft log, in the disk thread."""
        return self.log_writer.run(call)

    def cancel_tasks(self) -> None:
        """Stop the clock and cancel all tasks of this node."""
        self.stopping = True
        self._ticker.stop()
        # Periodic work could start new tasks, so postpone it to the next tick. The stopped clock never reaches it.
        self._next_periodic_work_tick = self._raft.now + 1
        for task in self._background_tasks:
            task.cancel()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a background task. It is cancelled when the node stops."""
        assert self._task_group is not None, "start() must be called before spawn()"
        task = self._task_group.create_task(coroutine, name=name)
        self._background_tasks.add(task)
        task.add_done_callback(self._background_tasks.discard)
        return task

    # Used by the peer connections.

    def on_messages(self, caller: Caller, messages: list[PeerMessage]) -> None:
        """Handle a batch of messages from a peer."""
        sender, store = caller.node, caller.greeting.store
        if not self.gate.trusts(caller):
            messages = [message for message in messages if self.gate.screen(caller, message)]
        if self._ticker.skipped_ticks:
            if len(messages) == 1 and self._receive_heartbeat_asleep(sender, messages):
                return
            self._deliver_skipped_ticks()
        if sender == self.health.last_seen_leader:
            self.measures.leader_heard_at = time.monotonic()
        self.activity.on_messages(sender, messages)
        receive = self.replica.receive
        for message in messages:
            if isinstance(message, LeaseRequest):
                self._idleness.mark_busy()
                self.leases.on_request(sender, message)
            elif isinstance(message, LeaseReply):
                self.leases.on_reply(message)
            elif isinstance(message, (StateHashRequest, StateHashReply, StateHashVerdict)):
                self._on_hash_message(sender, message)
            elif isinstance(message, (TraceRequest, TraceReply)):
                self._tracer.receive(sender, message)
            else:
                receive(sender, message, store)
        self.schedule_turn()

    def _on_hash_message(self, sender: NodeId, message: StateHashRequest | StateHashReply | StateHashVerdict) -> None:
        if isinstance(message, StateHashRequest):
            self.corruption_check.on_request(sender, message)
        elif isinstance(message, StateHashReply):
            self.corruption_check.on_reply(sender, message)
        else:
            self.corruption_check.on_verdict(message)

    def on_gone(self, peer: NodeId) -> None:
        """Handle proof from `LeaderProbe` that the process of `peer` has exited."""
        self._deliver_skipped_ticks()
        self.activity.on_leader_gone(peer)
        self.replica.peer_died(peer)
        self._turn()

    def on_snapshot(self, sender: NodeId, term: int, meta: SnapshotMeta, state_name: str) -> None:
        """Pass a received and verified snapshot to Raft. `state_name` is its subdirectory in the data directory."""
        self._deliver_skipped_ticks()
        self._received_snapshots[meta.index] = state_name
        self.replica.receive(sender, InstallSnapshot(term, meta))
        # Raft ignores a snapshot that is outdated or comes from an old term. Delete the files of such a snapshot.
        was_accepted = self._raft.log.first == meta.index + 1
        if not was_accepted:
            unused_directory = self.storage.directory / self._received_snapshots.pop(meta.index)
            self.spawn(asyncio.to_thread(shutil.rmtree, unused_directory, ignore_errors=True), name="snapshot-unused")
        self.schedule_turn()

    def on_snapshot_sent(self, peer: NodeId, index: int, ok: bool) -> None:
        """Report the result of an outgoing snapshot transfer to Raft."""
        self.measures.snapshots["sent" if ok else "failed"] += 1
        self._raft.snapshot_sent(peer, index, ok)
        self.schedule_turn()

    # Turns.

    def schedule_turn(self) -> None:
        """Run a turn soon, together with whatever else arrives in this iteration of the event loop."""
        if not self._is_turn_scheduled:
            self._is_turn_scheduled = True
            self._loop.call_soon(self._scheduled_turn, context=self._turn_context)

    def _scheduled_turn(self) -> None:
        self._is_turn_scheduled = False
        self._turn(resumes_apply=True)  # only these turns do, so one loop iteration has one step of a large command

    def _turn(self, *, resumes_apply: bool = False) -> None:
        if self._closed:
            return  # the disk thread may report its last write after `close`
        self._turn_deadline = self._loop.time() + TURN_S_MAX
        try:
            if self._ticker.skipped_ticks:
                self._deliver_skipped_ticks()
            if self._raft.now >= self._next_periodic_work_tick:  # `now` counts ticks
                self._do_periodic_work()
            if self._raft.heartbeat_due:
                self._record_heartbeats()
            has_requests = not self.requests.idle
            self.driver.run(resumes_apply=resumes_apply)
            if has_requests:
                self._idleness.mark_busy()
            elif (ticks := self._idleness.ticks_to_sleep()) > 1 and not self._has_background_work():
                self._ticker.sleep(ticks)
        except Exception as error:  # noqa: BLE001 - continuing after a partial turn could send wrong replies
            self.exit_fatal(error)

    def _on_persisted(self, number: int) -> None:
        """Handle the disk thread's report that all writes up to the sequence number `number` are durable."""
        self.driver.persisted(number)
        if self._tracer.timings:
            self._tracer.synced(self._raft.log.stable)  # `stable` is the last durable index
        self._turn()  # run the turn immediately, because acknowledgements are waiting for this write

    # Called by the driver during a turn (the `DriverHost` protocol).

    def begin_write(self, persist: Persist) -> bool:
        """Pass `persist`, a write to the Raft log, to the disk thread and return True.

        If a synchronous write would be faster, return False instead. The driver then calls `write`.
        """
        if self._raft.role is Role.LEADER:
            if not self.gate.history.id:
                self.gate.begin_history()
            self._commit_notices.appended()
            if self._tracer.timings:
                self._tracer.proposed(persist.entries)
        if self.log_writer.can_write_now(persist):
            return False
        if persist.snapshot_to_install is None:
            self.log_writer.persist(persist)
        else:
            self.log_writer.install(persist, self._received_snapshots.pop(persist.snapshot_to_install.index))
        return True

    def write(self, persist: Persist) -> None:
        """Perform a small write synchronously, on the event loop."""
        self.log_writer.write(persist)
        if self._tracer.timings and persist.entries:
            self._tracer.synced(persist.entries[-1].index)

    def send(self, messages: Sequence[tuple[NodeId, PeerMessage]]) -> None:
        """Send messages to peers."""
        if self._tracer.timings:
            self._tracer.before_send(messages)
        send = self.peers.send
        for peer, message in messages:
            send(peer, message)
        self.peers.flush()

    def flush(self) -> None:
        """Send everything that is queued for peers."""
        self.peers.flush()

    def apply(self, applies: Sequence[Apply]) -> Applying:
        """Apply committed entries (one per `Apply`), usually in one write to LevelDB.

        Return the results, indexed as [entry][group][command]. A group holds the commands that came from one node.
        """
        started_at = time.perf_counter()
        self._pause_apply_at = started_at + APPLY_STEP_S
        results = yield from self._apply(applies)
        duration_s = time.perf_counter() - started_at
        self.measures.applies.observe(duration_s)
        if self._tracer.timings:
            self._tracer.applied(applies, duration_s)
        if duration_s > APPLY_SLOW_S:
            self.measures.slow_applies += 1
            self.slow_log.record_apply(duration_s, applies)
        if self.corruption_check.pending_request is not None:  # a hash request is waiting for its log index
            self.corruption_check.applied()
        return results

    def _must_pause_apply(self) -> bool:
        now = time.perf_counter()
        if not self._pause_apply_at:  # the first step after a pause
            self._pause_apply_at = now + APPLY_STEP_S
        if now < self._pause_apply_at:
            return False
        self._pause_apply_at = 0.0
        self.schedule_turn()
        if not self.stopping:
            self._file_pins.on_written(START_BYTES)  # a short command may write a lot
        return True

    def report(self, event: RaftEvent) -> None:
        """Record a Raft event."""
        self.health.report(event)

    def answer(self, answers: Answers) -> None:
        """Deliver results to the waiting requests."""
        self.requests.answer(answers)

    def applied(self) -> None:
        """Notify watchers and followers after entries have been applied and their requests answered."""
        self.activity.on_applied(self.machine.revision, self.machine.applied_term, self.machine.applied_index)
        self.on_applied()
        if self._has_postponed_background_work:
            self._work_in_background()
        if self._raft.role is Role.LEADER:
            self._commit_notices.committed()

    def installed(self, meta: SnapshotMeta) -> None:
        """Switch to the state of a received snapshot, now that the snapshot has replaced the log."""
        try:
            self.machine = self.storage.switch_state()
            self.machine.answers_for = (self.node_id, self.replica.incarnation)
            self.machine.operations = self.measures.operations
        except (StoreUnusable, StateDamaged) as error:
            self.exit_fatal(error)
        self.on_applied()
        self._compaction.installed(meta.index)
        self.peer_host.update_links(meta.conf)
        self.health.update()
        self.storage.close_replaced_states()
        self.measures.snapshots["installed"] += 1
        self._log.info("snapshot_installed", index=meta.index, term=meta.term)

    def send_snapshot(self, peer: NodeId, index: int) -> None:
        """Start a task that sends a snapshot."""
        self._snapshot_sender.start(peer, index)

    def must_pause(self) -> bool:
        """Return whether this turn has reached its deadline. If so, schedule another turn."""
        if self._loop.time() <= self._turn_deadline:
            return False
        self.schedule_turn()
        return True

    @property
    def has_waiting_clients(self) -> bool:
        """Whether applying entries is urgent, because requests are waiting or clients read or watch on this node."""
        return not self.requests.idle or self.local_readers.is_active

    def _announce_commit(self) -> None:
        self._raft.notify_commit_to_all()
        self._turn()

    def _set_wants_commit_notices(self, wants_notices: bool) -> None:
        """Set whether the leader should notify this node of each commit immediately."""
        self._raft.set_wants_commit_notice(wants_notices)
        self.schedule_turn()

    def _apply(self, applies: Sequence[Apply]) -> Generator[None, None, Results]:
        conf = None
        for apply in applies:
            if apply.entry.kind is EntryKind.CONF_CHANGE:
                # A conf change's *context* can hold a command that sets or deletes the member's name and URLs.
                context = conf_change_context(self._raft, apply.entry)
                if context:
                    apply.groups = groups_in_context(context)  # decodes the command, so that it is applied below
                if context == JUMP_CONTEXT:
                    self._log.warning(
                        "revision_raised",
                        detail=f"the cluster starts from copies, so its revision jumps by {JUMP_SIZE}. This uses up "
                        "as much of the --bump-revision with which an earlier backup is restored",
                        way_out="take a new backup with `raftkv snapshot save`",
                    )
                conf = self._raft.apply_conf_change(apply.entry)
        results = yield from self.storage.apply(applies, conf, self._must_pause_apply)
        if conf is not None:
            self._conf_changed(conf, applies)
        self._compaction.applied(applies)
        if not self.stopping:  # `on_written` may start a task, which would delay a shutdown
            self._file_pins.on_written(sum([len(apply.entry.data) for apply in applies]))
        return results

    def _conf_changed(self, conf: ConfState, applies: Sequence[Apply]) -> None:
        """Update the peer connections after a membership change, and answer the requests for that change."""
        self.peer_host.update_links(conf)
        log = self.storage.log
        # If older raftkv versions would misread this membership, switch to a log format that they cannot open.
        if log.needs_format_for(conf):
            self.log_writer.run(lambda: log.use_format_for(conf))
        for apply in applies:
            if apply.entry.kind is EntryKind.CONF_CHANGE:
                self.members.on_applied(apply.entry)
        self.health.update()

    # The clock.

    def send_overdue_heartbeat(self) -> None:
        """Send a heartbeat now if this node is the leader and its ticks are late.

        One event-loop iteration reads all ready sockets before it runs any timer. With hundreds of busy clients, that
        can take long enough to cause an election. So the server calls this method before it reads each client's data.
        """
        now = time.monotonic()
        if now >= self._heartbeat_overdue_at and self._is_leader() and not self.stopping:
            self._heartbeat_overdue_at = now + self._tick_gap_max_s
            self._raft.request_heartbeat()
            self._turn()

    def _tick(self, ticks: int) -> None:
        self._heartbeat_overdue_at = time.monotonic() + self._tick_gap_max_s
        try:
            # While a large message from the leader is still arriving, the leader is alive: reset the election timer.
            if self.incoming.is_receiving_message(self._raft.leader):
                self._raft.leader_is_sending(self._raft.leader)
            for _ in range(ticks):
                self.driver.tick()
            if self._has_background_work():
                self._work_in_background()
            if self._raft.now >= self._next_timeout_check_tick:
                self._next_timeout_check_tick = self._raft.now + TIMEOUT_CHECK_TICKS
                self.requests.expire()
        except Exception as error:  # noqa: BLE001 - as in `_turn`
            self.exit_fatal(error)
        self._turn()

    def _record_heartbeats(self) -> None:
        interval_s = max(self.config.heartbeat_ms, self.config.tick_ms) / 1000
        self.measures.record_heartbeats(self._raft.term, len(self._raft.progress), interval_s)

    def _send_heartbeat_asleep(self, ticks: int) -> bool:
        """If a quiet heartbeat is due after `ticks` of sleep, send it and sleep on. It costs half of a turn."""
        if ticks >= PROLONG_BEFORE_TICKS or self.machine.leases:  # periodic work must expire leases on time
            return False
        heartbeat = quiet.send_ahead(self._raft, ticks)
        if heartbeat is None:
            return False
        self._ticker.prolong(self._idleness.ticks_until_due(ticks))
        self._heartbeat_overdue_at = time.monotonic() + self._tick_gap_max_s
        self._record_heartbeats()
        self.send([(peer, heartbeat) for peer in self._raft.progress])
        return True

    def _receive_heartbeat_asleep(self, sender: NodeId, messages: list[PeerMessage]) -> bool:
        """If the one message is a quiet heartbeat, handle it and sleep on. It costs half of a turn."""
        ticks = self._ticker.elapsed_ticks()
        if ticks > self._ticker.skipped_ticks or ticks >= PROLONG_BEFORE_TICKS:
            return False
        if not quiet.receive_ahead(self._raft, sender, messages[0], ticks):
            return False
        self._ticker.prolong(self._idleness.ticks_until_due(ticks))
        self.measures.leader_heard_at = time.monotonic()
        self.activity.on_messages(sender, messages)
        return True

    def _deliver_skipped_ticks(self) -> None:
        """Deliver the ticks that an idle node has slept through.

        Call this before any event that resets a Raft timer. Otherwise the skipped ticks would arrive after the reset,
        and the timer would expire early.
        """
        for _ in range(self._ticker.wake()):
            self.driver.tick()

    def _do_periodic_work(self) -> None:
        self._next_periodic_work_tick = self._raft.now - self._raft.now % PERIODIC_WORK_TICKS + PERIODIC_WORK_TICKS
        self.local_readers.deactivate_if_idle()
        self.leases.propose_due_work()  # lease expiries, and checkpoints of the leases' remaining time
        self.corruption_check.work()  # starts or concludes a comparison of hashes, if one is due
        self.space.work()  # starts any compaction or measurement that is due
        self._tracer.drop_expired_timings()
        self.health.update()

    def _has_background_work(self) -> bool:
        """Return whether there are compacted revisions to remove ("sweep"), or keys to add to the key filter."""
        return self.machine.sweeping or self.storage.state.filter_incomplete

    def _work_in_background(self) -> None:
        """Spend a fraction of a tick on removing compacted revisions and on filling the key filter."""
        self._has_postponed_background_work = self.machine.is_applying
        if self.machine.is_applying:
            return
        deadline = self._loop.time() + self.config.tick_ms / 1000 * BACKGROUND_SHARE
        while self.machine.sweep(CHANGES_PER_SWEEP_STEP) and self._loop.time() < deadline:
            pass
        while self.storage.state.fill_filter(FILTER_KEYS_PER_STEP) and self._loop.time() < deadline:
            pass

    def _on_corrupt_state(self, is_marked_for_replacement: bool) -> None:
        """Report the node as not serving. If the corrupt state is marked for replacement, also restart the node."""
        self.health.update()
        if is_marked_for_replacement:
            self.on_corrupt_state()
