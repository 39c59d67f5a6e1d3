"""`Runtime`: the core of a running node. It connects the replica to the disk, the peers, the clock and the clients.

The *replica* is the node's Raft logic, which performs no I/O itself. It only produces actions: write these entries,
send these messages, apply these commands. The `Driver` executes those actions by calling back into `Runtime`.

`raftkv.server.assembly` builds the other parts of the node. None of them refers to `Runtime`.

Everything here runs on one event loop. Writes to the Raft log can be handed to the log thread.

A *turn* (`turn`) is one run of the driver, which executes all pending actions. Requests and messages that arrive
together are handled in the same turn. Each tick of the Raft clock also triggers a turn. An idle node sleeps through the
ticks between heartbeats, and processes them when it wakes.

A put passes through these methods:

1. `Consensus.submit_with_waiter`: a gRPC service submits the request's bytes, and a turn is scheduled.
2. `turn`: a leader combines all waiting commands into one log entry; a follower forwards them to the leader.
3. `begin_write`: the entry is written to disk.
4. `send`: meanwhile, the entry is sent to the other nodes.
5. `on_messages`: their acknowledgements arrive, and the entry is committed.
6. `apply`: the state machine executes the commands of all committed entries in one LevelDB write.
7. `answer`: the requests get their results.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence

import structlog

from raftkv.raft import quiet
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
from raftkv.replica.admission.check import AdmissionCheck, PeerCaller
from raftkv.replica.corruption_check import CheckMessage, CorruptionCheck
from raftkv.replica.driver import Applying, Driver
from raftkv.replica.effects import Answers, Apply, Persist
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.replica.replica import Replica
from raftkv.server.disk.file_pins import START_BYTES, FilePins
from raftkv.server.disk.history_compactor import CHANGES_PER_SWEEP_STEP
from raftkv.server.disk.index_loader import IndexLoader
from raftkv.server.disk.log_compaction import LogCompaction
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.logs.slow import APPLY_SLOW_S, SlowLog
from raftkv.server.members.members import Members
from raftkv.server.node_api import NodeApi
from raftkv.server.observe.activity import Activity
from raftkv.server.observe.tracing import CommandTracer, TraceReply, TraceRequest
from raftkv.server.peers.codec import PeerMessage
from raftkv.server.peers.commit_notices import CommitNotices
from raftkv.server.peers.incoming import IncomingStreams
from raftkv.server.peers.links import Peers
from raftkv.server.pending_requests import PendingRequests
from raftkv.server.runtime.health import NodeHealth
from raftkv.server.runtime.idleness import PROLONG_BEFORE_TICKS, Idleness
from raftkv.server.runtime.peer_events import PeerEvents
from raftkv.server.runtime.ticker import Ticker
from raftkv.server.snapshots.sender import SnapshotSender
from raftkv.server.tasks import Tasks, TurnScheduler
from raftkv.state.commands import groups_in_context
from raftkv.state.machine import Results, StateMachine
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import StoreUnusable

TIMEOUT_CHECK_TICKS = 2
"""The interval, in ticks, at which requests are checked for timeouts."""
PERIODIC_WORK_TICKS = 10
"""The interval, in ticks, of the periodic work on health, leases and disk space."""
BACKGROUND_SHARE = 0.2
"""The fraction of each tick for removing compacted revisions. This share keeps up with the highest write rate without
noticeably delaying clients."""
TURN_S_MAX = 0.02
"""The time limit for one run of the driver, so that a node with many entries to apply still responds to clients and
peers.
"""
APPLY_STEP_S = 0.01
"""The application of a batch of entries is paused after this long, and continues in a later run of the driver."""


class Runtime:
    """Runs one node's replica: delivers ticks and peer messages to it, and executes the I/O that it requests.

    All methods must be called on the node's event loop.
    """

    def __init__(
        self,
        *,
        node: NodeApi,
        storage: NodeStorage,
        replica: Replica,
        turn_scheduler: TurnScheduler,
        tasks: Tasks,
        log_writer: RaftLogWriter,
        peers: Peers,
        incoming: IncomingStreams,
        peer_events: PeerEvents,
        admission_check: AdmissionCheck,
        requests: PendingRequests,
        leases: LeaseManager,
        members: Members,
        commit_notices: CommitNotices,
        snapshot_sender: SnapshotSender,
        compaction: LogCompaction,
        file_pins: FilePins,
        corruption_check: CorruptionCheck,
        health: NodeHealth,
        activity: Activity,
        tracer: CommandTracer,
        slow_log: SlowLog,
    ) -> None:
        self._node = node
        self._storage = storage
        self._replica = replica
        self._raft = replica.raft
        self._turn_scheduler = turn_scheduler
        self._tasks = tasks
        self._log_writer = log_writer
        self._peers = peers
        self._incoming = incoming
        self._peer_events = peer_events
        self._admission_check = admission_check
        self._requests = requests
        self._leases = leases
        self._members = members
        self._commit_notices = commit_notices
        self._snapshot_sender = snapshot_sender
        self._compaction = compaction
        self._file_pins = file_pins
        self._corruption_check = corruption_check
        self._health = health
        self._activity = activity
        self._tracer = tracer
        self._slow_log = slow_log
        self._config = node.config
        self._measures = node.measures
        self._clock = node.clock
        self._loop = asyncio.get_running_loop()
        self._log = structlog.get_logger().bind(node=node.config.name)
        self._use_machine(storage.machine)
        self.driver = Driver(replica, leases, self)
        self.driver.batch_end = lambda: corruption_check.scrub.wanted_index
        self._ticker = Ticker(self._loop, node.config.tick_ms / 1000, self._tick, node.measures.loop_lag)
        self._ticker.sleeps_on = self._send_heartbeat_asleep
        self._index_loader = IndexLoader(storage, tasks.spawn)
        # `Idleness` decides how many ticks this node may sleep through.
        self._idleness = Idleness(self._raft)
        self._next_timeout_check_tick = TIMEOUT_CHECK_TICKS
        self._next_periodic_work_tick = PERIODIC_WORK_TICKS
        # Even an idle node ticks once per heartbeat interval. So a longer gap between ticks means a busy event loop.
        self._tick_gap_max_s = 1.5 * node.config.heartbeat_ms / 1000
        # The time, by `_clock`, from which `send_overdue_heartbeat` considers a heartbeat overdue.
        self._heartbeat_overdue_at = 0.0
        # The event loop's time at which the current run of the driver should stop.
        self._turn_deadline = 0.0
        # The time, by `_clock`, at which applying the current batch of entries must pause.
        self._pause_apply_at = 0.0
        self._has_postponed_background_work = False
        self._closed = False
        # The name of the state directory that was built for `raft.log.snapshot_to_install`. It is reset to "" when the
        # log thread is asked to install that snapshot.
        self._state_to_install = ""
        self._installing_states: list[str] = []
        """The state directories that have been passed to the log thread for installation, oldest first.

        This is a list because the log thread may install several snapshots before the event loop handles the first.
        """

    def _use_machine(self, machine: StateMachine) -> None:
        self._machine = self._node.machine = machine
        machine.answers_for = (self._node.node_id, self._replica.incarnation)
        machine.operations = self._measures.operations

    # Start and stop.

    def start(self) -> None:
        """Start delivering Raft ticks, and schedule the first run of the driver."""
        self._ticker.start()
        self._turn_scheduler.schedule()

    def stop(self) -> None:
        """Stop delivering Raft ticks."""
        self._ticker.stop()
        # Periodic work could start new tasks, so postpone it to the next tick, which never comes because the ticker has
        # stopped.
        self._next_periodic_work_tick = self._raft.now + 1

    def close(self) -> None:
        """Make `turn` do nothing from now on, and abandon any partly applied batch of entries."""
        self._closed = True
        self.driver.abandon_apply()

    # Used by the peer connections.

    def on_messages(self, caller: PeerCaller, messages: list[PeerMessage]) -> None:
        """Handle a batch of messages from a peer."""
        sender = caller.node
        directory = caller.greeting.directory
        if not self._admission_check.trusts(caller):
            messages = [message for message in messages if self._admission_check.screen(caller, message)]
        if self._ticker.skipped_ticks:
            if len(messages) == 1 and self._receive_heartbeat_asleep(sender, messages):
                return
            self.deliver_skipped_ticks()
        if sender == self._health.last_seen_leader:
            self._measures.leader_heard_at = self._clock()
        self._activity.on_messages(sender, messages)
        receive = self._replica.receive
        for message in messages:
            if isinstance(message, LeaseRequest):
                self._idleness.mark_busy()
                self._leases.on_request(sender, message)
            elif isinstance(message, LeaseReply):
                self._leases.on_reply(message)
            elif isinstance(message, CheckMessage):
                self._corruption_check.receive(sender, message)
            elif isinstance(message, (TraceRequest, TraceReply)):
                self._tracer.receive(sender, message)
            else:
                receive(sender, message, directory)
        self._turn_scheduler.schedule()

    def on_gone(self, peer: NodeId) -> None:
        """Handle proof from `LeaderProbe` that the process of `peer` has exited."""
        self.deliver_skipped_ticks()
        self._activity.on_leader_gone(peer)
        self._replica.peer_died(peer)
        self.turn()

    def on_snapshot(self, sender: NodeId, term: int, meta: SnapshotMeta, state_name: str) -> None:
        """Pass a received and verified snapshot to Raft. `state_name` is its subdirectory in the data directory."""
        self.deliver_skipped_ticks()
        waiting = self._raft.log.snapshot_to_install
        self._replica.receive(sender, InstallSnapshot(term, meta))
        if self._raft.log.snapshot_to_install == waiting:
            # Raft has ignored the snapshot, for example because this node already has its entries.
            unused = state_name
        else:
            # Raft has accepted the snapshot, in place of any earlier one whose installation has not begun.
            unused = self._state_to_install
            self._state_to_install = state_name
        if unused:
            self._tasks.spawn(asyncio.to_thread(self._storage.remove_unused_state, unused), "snapshot-unused")
        self._turn_scheduler.schedule()

    # Running the driver, which executes the replica's pending actions.

    def scheduled_turn(self) -> None:
        """Run the driver, as scheduled by `TurnScheduler`."""
        self._turn_scheduler.is_scheduled = False
        # Only a scheduled run of the driver resumes applying a paused batch of entries, so that each iteration of the
        # event loop applies at most one step of a large command.
        self.turn(resumes_apply=True)

    def turn(self, *, resumes_apply: bool = False) -> None:
        """Do any periodic work that is due, and run the driver, which executes the replica's pending actions."""
        if self._closed:
            # The log thread may report its last write after `close` has been called.
            return
        self._turn_deadline = self._loop.time() + TURN_S_MAX
        try:
            if self._ticker.skipped_ticks:
                self.deliver_skipped_ticks()
            # `raft.now` is measured in ticks.
            if self._raft.now >= self._next_periodic_work_tick:
                self._do_periodic_work()
            if self._raft.heartbeat_due:
                self._record_heartbeats()
            has_requests = not self._requests.idle
            self.driver.run(resumes_apply=resumes_apply)
            if has_requests:
                self._idleness.mark_busy()
            elif (ticks := self._idleness.ticks_to_sleep()) > 1 and not self._machine.sweeping:
                self._ticker.sleep(ticks)
        except Exception as error:  # noqa: BLE001
            # Stop the node, because continuing after a partial run of the driver could send wrong replies.
            self._storage.exit_fatal(error)

    def on_persisted(self, number: int) -> None:
        """Handle the log thread's report that all writes up to the sequence number `number` are durable."""
        self.driver.persisted(number)
        if self._tracer.timings:
            # `log.stable` is the last durable index.
            self._tracer.synced(self._raft.log.stable)
        # Run the driver immediately, because acknowledgements are waiting for this write.
        self.turn()

    # Called by the driver while it executes the replica's actions (the `DriverHost` protocol).

    def begin_write(self, persist: Persist) -> bool:
        """Pass `persist`, a write to the Raft log, to the log thread and return True.

        If a synchronous write would be faster, return False instead. The driver then calls `write`.
        """
        if self._raft.role is Role.LEADER:
            if not self._admission_check.lineage.id:
                self._admission_check.begin_lineage()
            self._commit_notices.appended()
            if self._tracer.timings:
                self._tracer.proposed(persist.entries)
        if self._log_writer.can_write_now(persist):
            return False
        if persist.snapshot_to_install is None:
            self._log_writer.persist(persist)
        else:
            assert self._state_to_install, "a snapshot is to be installed without a state"
            self._log_writer.install(persist, self._state_to_install)
            self._installing_states.append(self._state_to_install)
            self._state_to_install = ""
        return True

    def write(self, persist: Persist) -> None:
        """Perform a small write synchronously, on the event loop."""
        self._log_writer.write(persist)
        if self._tracer.timings and persist.entries:
            self._tracer.synced(persist.entries[-1].index)

    def send(self, messages: Sequence[tuple[NodeId, PeerMessage]]) -> None:
        """Send messages to peers."""
        if self._tracer.timings:
            self._tracer.before_send(messages)
        send = self._peers.send
        for peer, message in messages:
            send(peer, message)
        self._peers.flush()

    def flush(self) -> None:
        """Send everything that is queued for peers."""
        self._peers.flush()

    def apply(self, applies: Sequence[Apply]) -> Applying:
        """Apply committed entries (one per `Apply`), usually in one write to LevelDB.

        Return the results, indexed as [entry][group][command]. A group holds the commands that came from one node.
        """
        started_at = self._clock()
        self._pause_apply_at = started_at + APPLY_STEP_S
        results = yield from self._apply(applies)
        duration_s = self._clock() - started_at
        self._measures.applies.observe(duration_s)
        if self._tracer.timings:
            self._tracer.applied(applies, duration_s)
        if duration_s > APPLY_SLOW_S:
            self._measures.slow_applies += 1
            self._slow_log.record_apply(duration_s, applies)
        self._corruption_check.applied()
        return results

    def _must_pause_apply(self) -> bool:
        now = self._clock()
        if not self._pause_apply_at:
            # Applying the batch of entries has just resumed after a pause, so start the time limit for the next step.
            self._pause_apply_at = now + APPLY_STEP_S
        if now < self._pause_apply_at:
            return False
        self._pause_apply_at = 0.0
        self._turn_scheduler.schedule()
        if not self._tasks.stopping:
            # A batch of entries that needs a pause may write a lot of data, even if its commands are short. So make
            # `FilePins` start holding LevelDB's files open now, which keeps their deletion from blocking the event
            # loop.
            self._file_pins.on_written(START_BYTES)
        return True

    def report(self, event: RaftEvent) -> None:
        """Record a Raft event."""
        self._health.report(event)
        self._peer_events.on_raft_event(event)

    def answer(self, answers: Answers) -> None:
        """Deliver results to the waiting requests."""
        self._requests.answer(answers)

    def applied(self) -> None:
        """Notify watchers and followers after entries have been applied and their requests answered."""
        self._activity.on_applied(self._machine.revision, self._machine.applied_term, self._machine.applied_index)
        self._node.on_applied()
        if not self._tasks.stopping:
            # The in-memory key index can be loaded only between two batches of entries. On a busy node, the periodic
            # work may never run at such a moment, so try here too.
            self._index_loader.work()
        if self._has_postponed_background_work:
            self._work_in_background()
        if self._raft.role is Role.LEADER:
            self._commit_notices.committed()

    def installed(self, meta: SnapshotMeta) -> None:
        """Switch to the state of a received snapshot, now that the snapshot has replaced the log."""
        try:
            self._use_machine(self._storage.switch_state(self._installing_states.pop(0)))
        except (StoreUnusable, StateDamaged) as error:
            self._storage.exit_fatal(error)
        self._node.on_applied()
        self._compaction.installed(meta.index)
        self._idleness.mark_busy()
        self._peer_events.update_links(meta.conf)
        self._health.update()
        self._storage.close_replaced_states()
        self._measures.snapshots["installed"] += 1
        self._log.info("snapshot_installed", index=meta.index, term=meta.term)

    def send_snapshot(self, peer: NodeId, index: int) -> None:
        """Start a task that sends a snapshot."""
        self._snapshot_sender.start(peer, index)

    def must_pause(self) -> bool:
        """Return whether this run of the driver has reached its deadline. If so, schedule another run."""
        if self._loop.time() <= self._turn_deadline:
            return False
        self._turn_scheduler.schedule()
        return True

    def _apply(self, applies: Sequence[Apply]) -> Generator[None, None, Results]:
        conf = None
        for apply in applies:
            if apply.entry.kind is EntryKind.CONF_CHANGE:
                # A conf change's *context* can hold a command, such as one that sets the member's name and URLs.
                context = conf_change_context(self._raft, apply.entry)
                if context:
                    # Decode the command in the context, so that it is applied below.
                    apply.groups = groups_in_context(context)
                conf = self._raft.apply_conf_change(apply.entry)
        jump_revision = self._machine.jump_revision
        results = yield from self._storage.apply(applies, conf, self._must_pause_apply)
        if conf is not None:
            if self._machine.jump_revision != jump_revision:
                self._log.info("revision_raised", revision=self._machine.jump_revision)
            self._conf_changed(conf, applies)
        self._compaction.applied(applies)
        self._idleness.on_apply(applies)
        # Skip this while the node is stopping, because `on_written` may start a task, which would delay the shutdown.
        if not self._tasks.stopping:
            self._file_pins.on_written(byte_count := sum([len(apply.entry.data) for apply in applies]))
            self._node.space.on_written(byte_count)
        return results

    def _conf_changed(self, conf: ConfState, applies: Sequence[Apply]) -> None:
        """Update the peer connections after a membership change, and answer the requests for that change."""
        self._peer_events.update_links(conf)
        log = self._storage.log
        # A log of format 2 is raised to format 3 once the membership has fields that format 2 lacks.
        if log.needs_format_for(conf):
            self._log_writer.run(lambda: log.use_format_for(conf))
        for apply in applies:
            if apply.entry.kind is EntryKind.CONF_CHANGE:
                self._members.on_applied(apply.entry)
        self._health.update()

    # The clock.

    def send_overdue_heartbeat(self) -> None:
        """Send a heartbeat now if this node is the leader and its ticks are late.

        One event-loop iteration reads all ready sockets before it runs any timer. With hundreds of busy clients, that
        can take long enough to cause an election. So the server calls this method before it reads each client's data.
        """
        now = self._clock()
        if now >= self._heartbeat_overdue_at and self._node.leader == self._node.node_id and not self._tasks.stopping:
            self._heartbeat_overdue_at = now + self._tick_gap_max_s
            self._raft.request_heartbeat()
            self.turn()

    def _tick(self, ticks: int) -> None:
        self._heartbeat_overdue_at = self._clock() + self._tick_gap_max_s
        try:
            # While a large message from the leader is still arriving, the leader is alive: reset the election timer.
            if self._incoming.is_receiving_message(self._raft.leader):
                self._raft.leader_is_sending(self._raft.leader)
            for _ in range(ticks):
                self.driver.tick()
            if self._machine.sweeping:
                self._work_in_background()
            if self._raft.now >= self._next_timeout_check_tick:
                self._next_timeout_check_tick = self._raft.now + TIMEOUT_CHECK_TICKS
                self._requests.expire()
        except Exception as error:  # noqa: BLE001 - as in `turn`
            self._storage.exit_fatal(error)
        self.turn()

    def _record_heartbeats(self) -> None:
        interval_s = max(self._config.heartbeat_ms, self._config.tick_ms) / 1000
        self._measures.record_heartbeats(self._raft.term, len(self._raft.progress), interval_s, self._clock())

    def _send_heartbeat_asleep(self, ticks: int) -> bool:
        """Send a quiet heartbeat without ending the node's sleep, if one is due after `ticks` ticks of sleep.

        Return whether it was sent. A quiet heartbeat asks for no reply. Sending it here costs half as much as waking up
        and running the driver.
        """
        # Wake up if the sleep has lasted too long, or if leases exist, because the periodic work must expire leases on
        # time.
        if ticks >= PROLONG_BEFORE_TICKS or self._machine.leases:
            return False
        heartbeat = quiet.send_ahead(self._raft, ticks)
        if heartbeat is None:
            return False
        self._ticker.prolong(self._idleness.ticks_until_due(ticks))
        self._heartbeat_overdue_at = self._clock() + self._tick_gap_max_s
        self._record_heartbeats()
        self.send([(peer, heartbeat) for peer in self._raft.progress])
        return True

    def _receive_heartbeat_asleep(self, sender: NodeId, messages: list[PeerMessage]) -> bool:
        """Handle the single message in `messages` without ending the node's sleep, if it is a quiet heartbeat.

        Return whether it was handled. A quiet heartbeat asks for no reply. Handling it here costs half as much as
        waking up and running the driver.
        """
        ticks = self._ticker.elapsed_ticks()
        if ticks > self._ticker.skipped_ticks or ticks >= PROLONG_BEFORE_TICKS:
            return False
        if not quiet.receive_ahead(self._raft, sender, messages[0], ticks):
            return False
        self._ticker.prolong(self._idleness.ticks_until_due(ticks))
        self._measures.leader_heard_at = self._clock()
        self._activity.on_messages(sender, messages)
        return True

    def deliver_skipped_ticks(self) -> None:
        """Deliver the ticks that an idle node has slept through.

        Call this before any event that resets a Raft timer. Otherwise the skipped ticks would arrive after the reset,
        and the timer would expire early.
        """
        for _ in range(self._ticker.wake()):
            self.driver.tick()

    def _do_periodic_work(self) -> None:
        self._next_periodic_work_tick = self._raft.now - self._raft.now % PERIODIC_WORK_TICKS + PERIODIC_WORK_TICKS
        self._node.local_readers.deactivate_if_idle()
        # Propose the due lease expiries, and checkpoints of the leases' remaining time.
        self._leases.propose_due_work()
        # Start any comparison of replicas or scrub that is due.
        self._corruption_check.work()
        # Start any compaction or measurement of disk space that is due.
        self._node.space.work()
        self._machine.index.trim()
        self._index_loader.work()
        # Measure the database's growth only while the node is serving, because catching up would look like growth.
        if not self._node.not_serving_reasons:
            self._node.growth.work()
        self._tracer.drop_expired_timings()
        self._health.update()

    def _work_in_background(self) -> None:
        """Spend a fraction of a tick on removing compacted revisions."""
        self._has_postponed_background_work = self._machine.is_applying
        if self._machine.is_applying:
            return
        deadline = self._loop.time() + self._config.tick_ms / 1000 * BACKGROUND_SHARE
        while self._machine.sweep(CHANGES_PER_SWEEP_STEP) and self._loop.time() < deadline:
            pass
