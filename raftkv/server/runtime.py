"""One node at work: `Runtime` connects the replica with the disk, the peers, the clock and the clients' requests.

Everything runs on one event loop, and the unit of work is a turn: `_turn` has the `Driver` carry out all that the
replica wants, without waiting for anything. Requests and messages that arrive together are handled in one turn.

The way of a put through this file:

    submit_for   a service submits the request's bytes, and a turn is scheduled
    _turn        the leader's replica makes one log entry of all waiting commands; a follower's sends
                 them to the leader
    begin_write  the entry goes to the disk,
    send         and to the other nodes at the same time
    on_messages  their acknowledgements arrive, and the entry is committed
    apply        the state machine executes the commands of all committed entries in one LevelDB write
    answer       the requests get their results
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import shutil
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

import structlog

from raftkv.raft.errors import RaftRefused
from raftkv.raft.membership import context_of as conf_change_context
from raftkv.raft.messages import InstallSnapshot
from raftkv.raft.ready import RaftEvent
from raftkv.raft.status import ProgressStatus
from raftkv.raft.types import (
    UNKNOWN_STORE,
    ConfChange,
    ConfState,
    Entry,
    EntryKind,
    NodeId,
    Role,
    SnapshotMeta,
    Store,
)
from raftkv.replica.driver import Driver
from raftkv.replica.effects import Answers, Apply, Persist
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.replica.replica import Replica
from raftkv.rpc.connection import Dial, dial
from raftkv.server.activity import Activity
from raftkv.server.config import NodeConfig, has_port
from raftkv.server.corruption_check import CorruptionCheck, StateHashReply, StateHashRequest, StateHashVerdict
from raftkv.server.corruption_host import NodeCorruptionHost
from raftkv.server.disk.log_compaction import LogCompaction
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.space import SWEEP_CHANGES, Space
from raftkv.server.errors import RequestTimeout, Stopping, TransferTimeout
from raftkv.server.freshness import Freshness
from raftkv.server.health.leader_probe import LeaderProbe
from raftkv.server.health.read_probe import ReadProbe
from raftkv.server.health.serving_status import ServingStatus
from raftkv.server.lease_host import NodeLeaseHost, is_done
from raftkv.server.logs.repeated import Repeated
from raftkv.server.logs.slow import APPLY_SLOW_S, SlowLog
from raftkv.server.measures import Measures
from raftkv.server.members import relay
from raftkv.server.members.store_check import StoreCheck
from raftkv.server.node_api import AppendMark, MemberInfo, NodeStatus, SpooledSnapshot
from raftkv.server.peers.codec import PeerMessage
from raftkv.server.peers.commit_notices import CommitNotices, LocalReaders
from raftkv.server.peers.greeting import Greeting
from raftkv.server.peers.incoming import IncomingStreams
from raftkv.server.peers.links import Peers
from raftkv.server.pending_requests import PendingRequests, Waiter
from raftkv.server.snapshots.sender import SnapshotSender
from raftkv.server.ticker import Ticker
from raftkv.server.tracing import CommandTracer, TraceReply, TraceRequest, current_trace
from raftkv.state.commands import CommandKind, groups_in_context
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import StoreUnusable

EXPIRE_EVERY = 2
"""Each time `_tick` was called this often, requests are checked for their time limits."""
WORK_EVERY = 10
"""Each time `_tick` was called this often, the periodic work on health, leases and disk space is done."""
FILTER_KEYS = 500
"""Keys that are added to the key filter before the time is checked again. Thanks to the filter, a put of a new key need
not look for it in the database."""
BACKGROUND_SHARE = 0.2
"""The part of each tick that may be spent on removing compacted revisions, and on filling the key filter after a start.
Even at the highest rate of writes, old revisions are removed as fast as new ones come. Clients do not notice it."""
REPEATED_EVENTS = ("pre_campaign", "leader_doubted")
"""Events of consensus (see `raft.ready.EVENT_KINDS`) that recur while a node has no majority. `Repeated` logs them in
few lines."""
TURN_S_MAX = 0.02
"""A turn ends after this time, so that a node which has much to apply still hears its clients and peers."""


class Runtime:
    """One node. Services, peers and the process call it on its event loop."""

    def __init__(
        self, config: NodeConfig, storage: NodeStorage, replica: Replica, incarnation: int, dial: Dial = dial
    ) -> None:
        """
        Args:
            config: the node's settings.
            storage: its open data directory.
            replica: its part in consensus.
            incarnation: a random number that tells this process from earlier ones of the same node.
            dial: connects to a peer.
        """
        self.config = config
        self.node_id: NodeId = storage.identity.node_id
        self.cluster_id: int = storage.identity.cluster_id
        self.replica = replica
        self.storage = storage
        self.machine: StateMachine = storage.machine
        self.on_applied: Callable[[], None] = lambda: None
        self.peer_urls_lock = asyncio.Lock()
        self.stopping = False  # whether the node has begun to stop
        self.measures = Measures()
        self.activity = Activity(replica.raft, incarnation, self.machine.revision)
        self._raft = replica.raft
        self._loop = asyncio.get_running_loop()
        self._tasks: asyncio.TaskGroup | None = None
        self._own_tasks: set[asyncio.Task[None]] = set()
        self._log = structlog.get_logger().bind(node=config.name)
        self._disk = RaftLogWriter(
            storage.log, self._loop, self._on_persisted, storage.exit_fatal, self.measures.fsyncs
        )
        self.incoming = IncomingStreams()  # the streams that peers have opened to this node
        self.peers = Peers(self.node_id, self.cluster_id, incarnation, self, dial)
        self._tracer = CommandTracer(self._raft, self.peers.send, self.name_of)
        self._turn_context = contextvars.copy_context()  # a turn serves all requests, so it is in the trace of none
        self._leader_probe = LeaderProbe(
            self._raft, self.peers, self.incoming, self.spawn, lambda: self.stopping, self.on_gone
        )
        self.serving_status = ServingStatus(config.election_ms / 1000)
        self._sender = SnapshotSender(storage, self._raft, self.peers, self.spawn, self.on_snapshot_sent)
        self._compaction = LogCompaction(
            config, storage, self._raft, self._sender.compactable_to, self.write_log, self.spawn
        )
        self.space = Space(config, storage, self._leads, self.propose, self.submit_as_leader, self.spawn)
        self.requests = PendingRequests(replica, lambda: self._raft.leader, config.request_timeout_s, self.measures)
        self._leases = LeaseManager(
            NodeLeaseHost(self, self.peers, self.requests, self.submit_as_leader), time.monotonic, incarnation, is_done
        )
        self._driver = Driver(replica, self._leases, self)
        corruption_host = NodeCorruptionHost(
            storage, self._raft, self.peers, self.submit_as_leader, self._schedule_turn, self._on_wrong_state
        )
        self._corruption_check = CorruptionCheck(corruption_host, time.monotonic, incarnation)
        self.on_wrong_state: Callable[[], None] = lambda: None
        """Called when this node's state is wrong and marked to be set aside. The node must then start again."""
        self._commit_notices = CommitNotices(
            self._loop, lambda: self._raft.log.last == self._raft.commit, self._notify_followers
        )
        self.local_readers = LocalReaders(self._loop, self._set_wants_notices)
        self._ticker = Ticker(self._loop, config.tick_ms / 1000, self._tick, self.measures.loop_lag)
        self._tick_calls = 0
        self._turn_due = False  # the event loop will call `_turn`
        self._turn_until = 0.0  # when the present turn should end, as `loop.time()`
        self._closed = False
        self._received_snapshots: dict[int, str] = {}  # index of the snapshot -> the directory of its state
        self._leader_seen: NodeId = 0  # the leader at the last event of consensus
        self._newcomers: dict[NodeId, tuple[str, ...]] = {}  # nodes that are not members yet, and their addresses
        self.store_check = StoreCheck(config, storage, self._raft, self.peers, self.on_peer_address)
        self.freshness = Freshness(self.read_for)
        self._read_probe = ReadProbe(config, self.node_id, self._probe_read, WORK_EVERY * config.tick_ms / 1000)
        self._slow = SlowLog(self._log)
        self._repeated = {
            kind: Repeated(self._log, kind, distinct_by=("term", "detail"), level=logging.INFO)
            for kind in REPEATED_EVENTS
        }
        self._conf_changes: list[tuple[int, int, asyncio.Future[bool]]] = []
        """Requests that wait for a conf change: its term, its index, and a future. The future's result is False if
        another entry has replaced the change in the log."""

    # For services.

    @property
    def leader(self) -> NodeId:
        """The leader that this node knows of; 0 if it knows of none.

        It is 0 until the cluster is formed. Until then, the failure of one founder (see `config.founding_conf`) stops
        the cluster, so clients are told that there is no leader.
        """
        return 0 if self._raft.conf.founders else self._raft.leader

    def _leads(self) -> bool:
        return self.leader == self.node_id

    @property
    def leaderless_s(self) -> float:
        """For how long this node has known of no leader; 0 while it knows of one."""
        return 0.0 if self.leader else self.serving_status.leaderless_s

    @property
    def term(self) -> int:
        """This node's term."""
        return self._raft.term

    async def propose(self, kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        """Have a command committed and applied on this node. Returns the result of the state machine.

        Args:
            kind: the kind of command.
            payload: its bytes, usually those of the request. They have passed all checks.
            deadline: as `loop.time()`; the configured request timeout holds in any case.
        Raises:
            RequestTimeout: `executed` is "no" if the command was certainly not executed, and otherwise "unknown".
            OutcomeHidden: this node has received a snapshot, which hides whether the command was executed.
            Stopping: the node is stopping; the command was not executed.
        """
        future = self.submit(kind, payload, deadline)
        try:
            return await future
        except asyncio.CancelledError:
            self.abandon(future)
            raise

    def submit(self, kind: CommandKind, payload: bytes, deadline: float | None) -> asyncio.Future[Result]:
        """As `propose`, but returns a future, to be given to `abandon` if the result is no longer wanted.

        Raises:
            Stopping: the node is stopping. The other exceptions of `propose` come from the future.
        """
        future: asyncio.Future[Result] = self._loop.create_future()
        self.submit_for(future, kind, payload, deadline)
        return future

    def submit_as_leader(self, kind: CommandKind, payload: bytes) -> asyncio.Future[Result]:
        """Propose a command of the node itself, valid only while it leads in its present term; it is not forwarded."""
        future = self.requests.submit(kind, payload, None, leader_only=True)
        self._schedule_turn()
        return future

    def submit_for(self, waiter: Waiter, kind: CommandKind, payload: bytes, deadline: float | None) -> None:
        """As `submit`, but `waiter` gets the result, in the turn in which it is known."""
        if self.stopping and self.leader in (0, self.node_id):
            raise Stopping
        self.requests.submit_for(waiter, kind, payload, deadline)
        if (trace := current_trace.get()) is not None:
            self._tracer.submitted(trace, payload)
        if not self._turn_due:
            self._schedule_turn()

    async def read_barrier(self, deadline: float | None) -> None:
        """Wait until this node has applied all that was committed at the time of this call (ReadIndex, Ongaro 6.4).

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
        """As `read_barrier`, but returns a future."""
        future = self.requests.read(deadline)
        if (trace := current_trace.get()) is not None:
            began = time.monotonic()
            future.add_done_callback(lambda _: trace.add("quorum", began, time.monotonic()))
        self._schedule_turn()
        return future

    def read_for(self, waiter: Waiter) -> None:
        """As `submit_read`, but tells `waiter`, and has no time limit."""
        self.replica.read(waiter)
        self._schedule_turn()

    def mark(self) -> AppendMark:
        """Mark the present end of the log. `is_after` tells later whether the state has passed it."""
        return AppendMark(self._raft.term if self._raft.role is Role.LEADER else 0, self._raft.log.last)

    def is_after(self, mark: AppendMark) -> bool:
        """Whether the state is certainly newer than the moment of `mark`."""
        return 0 < mark.term == self.machine.applied_term and self.machine.applied_index > mark.last

    def ask_lease(self, lease: int, *, renew: bool, deadline: float | None) -> asyncio.Future[LeaseTimeLeft]:
        """Ask the leader how long a lease has left, and with `renew` have it renewed first.

        The leader answers only after it has confirmed that it still leads. If it does not answer in time, the future
        raises RequestTimeout, and the lease may have been renewed.
        """
        future = self.requests.wait(deadline)
        self._leases.ask(lease, future, renew=renew)
        self._schedule_turn()
        return future  # type: ignore[return-value]  # a Future is not covariant

    def abandon(self, waiter: Waiter) -> None:
        """Forget a request whose result is no longer wanted: a waiter, or a future that this node has returned."""
        self.requests.abandon(waiter)

    async def transfer_leadership(self, target: NodeId, deadline: float | None) -> None:
        """Transfer leadership to `target`, and wait until it leads.

        Raises:
            raftkv.raft.errors.NotLeader, InvalidTransferee: consensus refuses the transfer.
            TransferTimeout: it was not done in time.
        """
        self._raft.transfer_leadership(target)
        self._schedule_turn()
        until = self.requests.effective_deadline(deadline)
        while self._raft.leader != target:
            await asyncio.sleep(self.config.tick_ms / 1000)
            has_given_up = self._raft.role is Role.LEADER and self._raft.status().lead_transferee == 0
            if has_given_up or self._loop.time() > until:
                raise TransferTimeout

    @property
    def not_serving_reasons(self) -> frozenset[str]:
        """The reasons why this node does not serve; empty while it does."""
        return self.serving_status.reasons

    @property
    def conf(self) -> ConfState:
        """The members of the cluster, as of the last entry that this node has applied."""
        return self._raft.conf

    @property
    def feature_level(self) -> int:
        """The newest feature level that all members understand, as far as this node knows."""
        return self.store_check.feature_level

    def peer_progress(self) -> Mapping[NodeId, ProgressStatus]:
        """How far each other member has replicated the log; empty unless this node leads."""
        return self._raft.status().progress

    async def change_conf(self, change: ConfChange, deadline: float | None) -> None:
        """Change the members of the cluster as its leader, and wait until the change is applied here.

        Raises:
            raftkv.raft.errors.ProposalRefused: consensus refuses the change.
            RequestTimeout: the change may still be made.
        """
        term, index = self._raft.propose_conf_change(change)
        applied: asyncio.Future[bool] = self._loop.create_future()
        self._conf_changes.append((term, index, applied))
        self._schedule_turn()
        try:
            async with asyncio.timeout_at(self.requests.effective_deadline(deadline)):
                done = await applied
        except TimeoutError:
            raise RequestTimeout from None
        if not done:
            raise RequestTimeout

    async def ask_leader(self, method: str, request: bytes, deadline: float) -> bytes:
        """Send a change of the members to the leader; see `members.relay`. Returns its reply."""
        return await relay.ask_leader(self.peers, self.leader, method, request, deadline)

    async def cluster_at(self, address: str) -> int:
        """The cluster id of the node at this peer address; 0 if no node answers, or it has no cluster."""
        return await relay.cluster_at(self.peers.dial, address)

    def _answer_conf_changes(self, entry: Entry) -> None:
        """`entry`, a conf change, was applied: answer the requests for it, and for changes that it has replaced."""
        waiting, self._conf_changes = self._conf_changes, []
        for term, index, applied in waiting:
            if index > entry.index:
                self._conf_changes.append((term, index, applied))
            elif not applied.done():
                applied.set_result((term, index) == (entry.term, entry.index))

    def status(self) -> NodeStatus:
        """The state of this node at one moment."""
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

    def members(self) -> Sequence[MemberInfo]:
        """All members, in the order of their ids."""
        conf = self._raft.conf
        published = self.machine.members
        facts = []
        for member, addresses in sorted(self.storage.peer_addresses(conf).items()):
            known = published.get(member)
            given_name = self.storage.name_of(member) if self.store_check.has_seen(member) else ""
            facts.append(
                MemberInfo(
                    member_id=member,
                    name=known.name if known else given_name,
                    peer_urls=tuple(known.peer_urls) if known else tuple(map(self.config.peer_url, addresses[:1])),
                    client_urls=tuple(known.client_urls) if known else (),
                    is_learner=not conf.is_voter(member),
                    standing=self.store_check.reason_of(member),
                )
            )
        return facts

    @property
    def disk_is_full(self) -> bool:
        """Whether so little disk space is left that a write might fail, which would end the node."""
        return self.space.disk_is_full

    def used_bytes(self) -> int:
        """The size of the state, without disk space that is not freed yet."""
        return self.space.used_bytes()

    async def make_room(self, limit: int) -> None:
        """Compact old revisions until the state is smaller than `limit` bytes, or there are none left to compact."""
        await self.space.make_room(limit)

    async def defragment(self) -> None:
        """Free the disk space of compacted and deleted keys. This node goes on serving meanwhile."""
        await self.space.defragment()

    async def spool_snapshot(self) -> SpooledSnapshot:
        """A copy of the present state."""
        return await self._sender.backup()

    def fatal(self, fault: BaseException) -> None:
        """End the process, because its disk or its state cannot be trusted (rule Z1)."""
        self.storage.exit_fatal(fault)

    # Start and stop.

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start the disk thread, the connections to the peers, and the clock."""
        self._tasks = tasks
        self._disk.start()
        self._update_links(self._raft.conf)
        self._ticker.start()
        self._schedule_turn()

    async def drain(self) -> None:
        """Prepare to stop: report it as health, and transfer leadership to the voter that has most of the log."""
        self.stopping = True
        self._update_health()
        status = self._raft.status()
        if self._raft.role is not Role.LEADER or len(status.conf.voters) == 1:
            return
        # Prefer a peer that answers and whose votes count (`on_record`), and then the one that has most of the log.
        best = max(
            (peer for peer in status.conf.voters if peer != self.node_id),
            key=lambda peer: (
                status.progress[peer].on_record and status.progress[peer].active,
                status.progress[peer].match,
            ),
        )
        try:
            await self.transfer_leadership(best, self._loop.time() + self.config.election_ms / 1000)
        except (TransferTimeout, RaftRefused) as fault:
            self._log.warning("transfer_failed", target=f"{best:x}", reason=str(fault))

    def close(self) -> None:
        """End the disk thread and close the node's storage. Nothing may be called afterwards."""
        self._closed = True
        self._disk.close()
        self.space.close()
        self.storage.close()

    def write_log(self, call: Callable[[], None]) -> asyncio.Future[None]:
        """Run a function that writes to the log in the disk thread."""
        return self._disk.run(call)

    def end_tasks(self) -> None:
        """Stop the clock and cancel all tasks of this node."""
        self.stopping = True
        self._ticker.stop()
        for task in self._own_tasks:
            task.cancel()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a background task. It is cancelled when the node stops."""
        assert self._tasks is not None, "not started"
        task = self._tasks.create_task(coroutine, name=name)
        self._own_tasks.add(task)
        task.add_done_callback(self._own_tasks.discard)
        return task

    # For the connections with peers.

    def name_of(self, peer: NodeId) -> str:
        """The name of a member; empty if it is not known."""
        return self.storage.name_of(peer)

    def greeting(self, peer: NodeId) -> Greeting:
        """What this node tells `peer` about itself at the beginning of a stream."""
        return self.store_check.greeting(peer)

    def on_greeted(self, sender: NodeId, greeting: Greeting) -> str:
        """A stream from `sender` begins. Returns the reason for which it is refused, or nothing."""
        reason = self.store_check.on_greeted(sender, greeting)
        self._schedule_turn()
        return reason

    def on_peer_address(self, peer: NodeId, address: str) -> None:
        """A peer has told its address. It may be a new member whose conf change this node has not applied yet."""
        if not has_port(address):
            return  # empty, or malformed
        if not self.peers.knows(peer):
            self._newcomers[peer] = (address,)
            self._update_links(self._raft.conf)
        else:
            self.peers.prefer(peer, address)

    def _update_links(self, conf: ConfState) -> None:
        """Have a stream to each member of `conf`, and to each newcomer."""
        members = conf.members()
        self._newcomers = {node: known for node, known in self._newcomers.items() if node not in members}
        self.peers.update(self.spawn, {**self._newcomers, **self.storage.peer_addresses(conf)})

    def on_messages(self, sender: NodeId, messages: list[PeerMessage], store: Store = UNKNOWN_STORE) -> None:
        """Messages of one peer have arrived; `store` is its data directory's identity."""
        if sender == self._leader_seen:
            self.measures.leader_heard_at = time.monotonic()
        self.activity.on_messages(sender, messages)
        receive = self.replica.receive
        for message in messages:
            if isinstance(message, LeaseRequest):
                self._leases.on_request(sender, message)
            elif isinstance(message, LeaseReply):
                self._leases.on_reply(message)
            elif isinstance(message, (StateHashRequest, StateHashReply, StateHashVerdict)):
                self._on_hash_message(sender, message)
            elif isinstance(message, (TraceRequest, TraceReply)):
                self._tracer.receive(sender, message)
            else:
                receive(sender, message, store)
        self._schedule_turn()

    def _on_hash_message(self, sender: NodeId, message: StateHashRequest | StateHashReply | StateHashVerdict) -> None:
        if isinstance(message, StateHashRequest):
            self._corruption_check.on_request(sender, message)
        elif isinstance(message, StateHashReply):
            self._corruption_check.on_reply(sender, message)
        else:
            self._corruption_check.on_verdict(message)

    def on_connected(self, peer: NodeId) -> None:
        """This node has a new stream to a peer."""
        self.replica.connected(peer)
        self._leases.connected(peer)
        self._corruption_check.connected()
        self._schedule_turn()

    def on_broken(self, peer: NodeId) -> None:
        """A stream to or from a peer broke. Its process may have ended."""
        self.replica.disconnected(peer)
        self._leader_probe.suspect(peer)
        self._schedule_turn()

    def on_refused(self, peer: NodeId, reason: str) -> None:
        """A peer refuses the stream of this node."""
        self.store_check.on_refused(peer, reason)

    def on_gone(self, peer: NodeId) -> None:
        """The process of `peer` is proved to have ended; see `LeaderProbe`."""
        self.activity.on_gone(peer)
        self.replica.gone(peer)
        self._turn()

    def on_snapshot(self, sender: NodeId, term: int, meta: SnapshotMeta, state_name: str) -> None:
        """A complete, verified snapshot lies in the directory `state_name` of the data directory."""
        self._received_snapshots[meta.index] = state_name
        self.replica.receive(sender, InstallSnapshot(term, meta))
        # If Raft has accepted the snapshot, the log begins after it. Raft ignores an old snapshot, and one whose sender
        # is in an old term.
        if self._raft.log.first != meta.index + 1:
            unused = self.storage.directory / self._received_snapshots.pop(meta.index)
            self.spawn(asyncio.to_thread(shutil.rmtree, unused, ignore_errors=True), name="snapshot-unused")
        self._schedule_turn()

    def on_snapshot_sent(self, peer: NodeId, index: int, ok: bool) -> None:
        """The transfer of a snapshot to a peer has ended."""
        self.measures.snapshots["sent" if ok else "failed"] += 1
        self._raft.snapshot_sent(peer, index, ok)
        self._schedule_turn()

    # Turns.

    def _schedule_turn(self) -> None:
        if not self._turn_due:
            self._turn_due = True
            self._loop.call_soon(self._turn, context=self._turn_context)

    def _turn(self) -> None:
        self._turn_due = False
        if self._closed:
            return  # the disk thread may report its last write after `close`
        self._turn_until = self._loop.time() + TURN_S_MAX
        try:
            self._driver.run()
        except Exception as fault:  # noqa: BLE001 - after half a turn, replies to peers and clients could be wrong
            self.fatal(fault)

    def _on_persisted(self, number: int) -> None:
        """The disk thread has finished the write `number`, and all before it."""
        self._driver.persisted(number)
        if self._tracer.commands:
            self._tracer.synced(self._raft.log.stable)
        self._turn()  # now, not in the next round of the event loop: acknowledgements wait for it

    # `DriverHost`: called by the driver during a turn.

    def begin_write(self, persist: Persist) -> bool:
        """Give a write to the disk thread, unless it is quicker to make it on the event loop."""
        if self._raft.role is Role.LEADER:
            self._commit_notices.appended()
            if self._tracer.commands:
                self._tracer.proposed(persist.entries)
        if self._disk.can_write_now(persist):
            return False
        if persist.install is None:
            self._disk.persist(persist)
        else:
            self._disk.install(persist, self._received_snapshots.pop(persist.install.index))
        return True

    def write(self, persist: Persist) -> None:
        """Make a small write on the event loop."""
        self._disk.write(persist)
        if self._tracer.commands and persist.entries:
            self._tracer.synced(persist.entries[-1].index)

    def send(self, messages: Sequence[tuple[NodeId, PeerMessage]]) -> None:
        """Send messages to peers."""
        if self._tracer.commands:
            self._tracer.before_send(messages)
        send = self.peers.send
        for peer, message in messages:
            send(peer, message)
        self.peers.flush()

    def flush(self) -> None:
        """Send everything that is queued for peers."""
        self.peers.flush()

    def apply(self, applies: Sequence[Apply]) -> Sequence[Sequence[Sequence[Result]]]:
        """Apply committed entries, in one write to LevelDB."""
        began = time.perf_counter()
        results = self._apply(applies)
        took_s = time.perf_counter() - began
        self.measures.applies.observe(took_s)
        if self._tracer.commands:
            self._tracer.applied(applies, took_s)
        if took_s > APPLY_SLOW_S:
            self._slow.applied(took_s, applies)
        if self._corruption_check.pending is not None:
            self._corruption_check.applied()
        return results

    def answer(self, answers: Answers) -> None:
        """Give requests their results."""
        self.requests.answer(answers)

    def applied(self) -> None:
        """Entries were applied, and their requests answered: tell watchers and followers."""
        self.activity.on_applied(self.machine.revision, self.machine.applied_term)
        self.on_applied()
        if self._raft.role is Role.LEADER:
            self._commit_notices.committed()

    def installed(self, meta: SnapshotMeta) -> None:
        """A received snapshot has replaced the log: use its state from now on."""
        try:
            self.machine = self.storage.switch_state()
        except (StoreUnusable, StateDamaged) as fault:
            self.fatal(fault)
        self.on_applied()
        self._compaction.installed(meta.index)
        self._update_links(meta.conf)
        self.store_check.update()
        self.storage.drop_retired()
        self.measures.snapshots["installed"] += 1
        self._log.info("snapshot_installed", index=meta.index, term=meta.term)

    def send_snapshot(self, peer: NodeId, index: int) -> None:
        """Start a task that sends a snapshot."""
        self._sender.start(peer, index)

    def must_pause(self) -> bool:
        """Whether this turn has lasted long enough. If so, the next one is scheduled."""
        if self._loop.time() <= self._turn_until:
            return False
        self._schedule_turn()
        return True

    @property
    def is_awaited(self) -> bool:
        """Whether requests wait for entries to be applied, or clients watch or read here."""
        return not self.requests.idle or self.local_readers.is_active

    def _notify_followers(self) -> None:
        self._raft.notify_commit_to_all()
        self._turn()

    def _set_wants_notices(self, wanted: bool) -> None:
        """Have the leader tell this node of commits at once while clients read or watch here."""
        self._raft.set_wants_commit_notice(wanted)
        self._schedule_turn()

    def _apply(self, applies: Sequence[Apply]) -> Sequence[Sequence[Sequence[Result]]]:
        conf = None
        for apply in applies:
            if apply.entry.kind is EntryKind.CONF_CHANGE:
                context = conf_change_context(self._raft, apply.entry)
                if context:  # a command that is applied with the change: it sets or deletes the member's attributes
                    apply.groups = groups_in_context(context)
                conf = self._raft.apply_conf_change(apply.entry)
        results = self.storage.apply(applies, conf)
        if conf is not None:
            self._conf_changed(conf, applies)
        self._compaction.applied(applies)
        return results

    def _conf_changed(self, conf: ConfState, applies: Sequence[Apply]) -> None:
        """The members have changed: connect to them, and answer the requests for the change."""
        self._newcomers.clear()
        self._update_links(conf)
        log = self.storage.log
        if log.needs_format_for(conf):  # versions of raftkv that would misread this membership must not open the log
            self._disk.run(lambda: log.use_format_for(conf))
        for apply in applies:
            if apply.entry.kind is EntryKind.CONF_CHANGE:
                self._answer_conf_changes(apply.entry)
        self._update_health()

    # The clock.

    def _tick(self, ticks: int) -> None:
        try:
            if self.incoming.is_amid_message(self._raft.leader):  # a large message: the leader lives
                self._raft.leader_is_sending(self._raft.leader)
            for _ in range(ticks):
                self._driver.tick()
            self._tick_calls += 1
            if self.machine.sweeping or self.storage.state.filter_incomplete:
                self._work_in_background()
            if self._tick_calls % EXPIRE_EVERY == 0:
                self.requests.expire()
            if self._tick_calls % WORK_EVERY == 0:
                self.local_readers.work()
                self._leases.work()
                self._corruption_check.work()
                self.space.work()
                self._tracer.forget_old()
                self.incoming.end_removed(lambda peer: self.peers.knows(peer) or self._raft.may_be_member(peer))
                self._update_health()
        except Exception as fault:  # noqa: BLE001 - as in `_turn`
            self.fatal(fault)
        self._turn()

    def _work_in_background(self) -> None:
        """Remove compacted revisions from the state (`sweep`), and add keys to the key filter, for a part of a tick."""
        end = self._loop.time() + self.config.tick_ms / 1000 * BACKGROUND_SHARE
        while self.machine.sweep(SWEEP_CHANGES) and self._loop.time() < end:
            pass
        while self.storage.state.fill_filter(FILTER_KEYS) and self._loop.time() < end:
            pass

    # Health and log.

    def _on_wrong_state(self, is_marked: bool) -> None:
        """This node's state is wrong, so it stops serving. If `is_marked`, it is set aside, and the node restarts."""
        self._update_health()
        if is_marked:
            self.on_wrong_state()

    def _probe_read(self, probe: Waiter) -> None:
        self.read_for(probe)
        self.freshness.refresh()  # in the same round of heartbeats, so it costs no message

    def _update_health(self) -> None:
        lag = self._raft.commit - self.machine.applied_index
        restoring = self._driver.is_installing or lag > self.config.apply_lag_max
        self.store_check.update()
        self._read_probe.update(self.leader, self.machine.applied_index, self.replica.awaited_index)
        self._slow.wrote(self._disk.take_slowest())
        reason = "replica differs" if self.machine.differs else self.store_check.reason
        self.serving_status.update(
            self.leader,
            self._disk.late_since,
            stopping=self.stopping,
            restoring=restoring,
            not_counted=reason,
            unanswered=self._read_probe.reason,
        )

    def report(self, event: RaftEvent) -> None:
        """Log an event of consensus. If the leader has changed, update the health."""
        self.measures.events[event.kind] += 1
        self.activity.on_event(event)
        fields: dict[str, object] = {"term": event.term}
        if event.leader:
            fields["leader"] = f"{event.leader:x}"
        if event.by:
            fields["peer"] = f"{event.by:x}"
        if event.detail:
            fields["detail"] = event.detail
        if event.kind in REPEATED_EVENTS:
            self._repeated[event.kind].add(**fields)
        else:
            self._log.info(event.kind, **fields)
        if event.kind == "leader_doubted":
            self._leader_probe.suspect(self._raft.leader)
        if self._raft.leader != self._leader_seen:
            if self._leader_seen == self.node_id:
                self.measures.leader_heard_at = time.monotonic()
            self._leader_seen = self._raft.leader
            self.measures.leader_known(self._leader_seen, self._raft.term)
            if self._leader_seen:
                self._repeated["pre_campaign"].end()
            self._update_health()
