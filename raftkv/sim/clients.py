"""Simulated clients that use sessions with exactly-once calls, leases, locks and guarded writes.

The clients follow the same protocol as real clients. A client opens a *session*, in which the cluster caches its
answers to the client's writes. A *session call* is a write with a sequence number, which the cluster uses to recognize
retries. The call is retried on any node until it is answered.

A lease's TTL is counted from the moment the renewal was *sent*. A client holds a lock once a linearizable read shows
that its key is the oldest under the lock's prefix. A *guarded write* carries the lock's key and fencing token, and
fails if that lock is no longer held.

The simulator adds faults. It drops answers, and resends calls that are still in flight. It also pauses a lock holder
until its lease has expired, and then lets the holder continue to write.

Each client runs two *programs*, which are generator-based coroutines. One program takes locks. The other writes the
client's own key, its *ledger*. Each put increments a key's version, so after the run the ledger's version shows how
many writes were executed.

Labels such as X2 and K1 are the ids of guarantees in docs/internals/invariants.md.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Any

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.raft.types import NodeId
from raftkv.sim.clock import UNITS_PER_TICK  # the scheduler's time units per Raft tick
from raftkv.sim.coordination import CoordinationChecker, HeldLock
from raftkv.sim.history import Answer, InvariantViolation, OperationKind, Outcome, SimOperation, StoredItem
from raftkv.sim.requests import (
    CloseSession,
    CreateLockKey,
    DeleteLockKey,
    GrantLease,
    KeepAlive,
    Mutation,
    OpenSession,
    Request,
    RevokeLease,
    SessionCall,
    SimPut,
)
from raftkv.state.machine import StateMachine
from raftkv.state.results import RefusalCode

if TYPE_CHECKING:
    from raftkv.sim.cluster import SimCluster

CLOCK_RATE_ERROR = 0.01
"""The maximum clock drift, as a fraction, under which the lease guarantees hold."""
MARGIN_S, MARGIN_FRACTION = 0.2, 0.05
"""Like a real client, a simulated one stops relying on its lease a little before the lease expires. The margin is
MARGIN_S seconds or the fraction MARGIN_FRACTION of the remaining time, whichever is longer."""
UNANSWERED_CALLS_MAX = 8
"""A client stops writing its ledger while this many of its session calls are unanswered."""
RETRY_TICKS_MAX = 80
"""The maximum backoff between two attempts of a call."""
_LEDGER_KEY = b"ledger/%d"


@dataclass(frozen=True, slots=True)
class CoordinationConfig:
    """How these clients behave in a run."""

    clients: int
    """Number of clients."""
    locks: int
    """Number of locks that they share."""
    ttls_ms: tuple[int, ...]
    """The TTLs that leases may have."""
    deadline_ticks: int
    """The timeout of one attempt, after which its outcome counts as unknown."""
    lost_answer_chance: float
    """Fraction of answers that do not reach the client."""
    repeated_call_chance: float
    """Fraction of calls that are sent a second time before the first attempt is answered."""
    paused_write_chance: float
    """The probability that the lock holder pauses before a guarded write."""
    clock_rate_error: float
    """The maximum drift of the nodes' clocks, as a fraction; at most `CLOCK_RATE_ERROR`."""

    @classmethod
    def draw(cls, random: Random) -> CoordinationConfig:
        """Return a random configuration."""
        return cls(
            clients=random.choice((2, 3, 4)),
            locks=random.choice((1, 1, 2)),
            ttls_ms=random.choice(((2000,), (2000, 4000), (3000, 12_000), (12_000,))),
            deadline_ticks=random.choice((10, 30, 80)),
            lost_answer_chance=random.choice((0.0, 0.2)),
            repeated_call_chance=random.choice((0.0, 0.2, 0.6)),
            paused_write_chance=random.choice((0.0, 0.3, 0.6)),
            clock_rate_error=random.choice((0.0, CLOCK_RATE_ERROR)),
        )


@dataclass(slots=True, eq=False)
class _ClientSession:
    id: int
    alive: bool = True  # as far as the client knows
    last_seq: int = 0
    unanswered: dict[int, _PendingCall] = field(default_factory=dict)  # by sequence number, ascending


@dataclass(slots=True, eq=False)
class _PendingCall:
    session: _ClientSession
    seq: int
    mutation: Mutation  # the write to perform
    # The highest revision that any client had seen before the call. The answer must not be older.
    min_revision: int
    on_complete: Callable[[Answer | None], None]
    failures: int = 0  # attempts that failed or whose answer was lost
    complete: bool = False  # whether `on_complete` was called


@dataclass(slots=True, eq=False)
class _ClientLease:
    id: int
    ttl_ms: int
    deadline_s: float  # the client relies on the lease until this simulated time
    keeps_alive: bool = True  # whether the client renews the lease
    paused_until_s: float = 0.0  # the client sends no renewals until this simulated time
    node: NodeId = 0  # renewals go to this node until it fails to answer; 0 means any node
    lock: HeldLock | None = None  # the lock that the client holds with this lease

    def extend(self, sent_s: float, remaining_s: float) -> None:
        """Extend the deadline after a grant or renewal that was sent at `sent_s` and returned `remaining_s`."""
        margin_s = max(MARGIN_S, MARGIN_FRACTION * remaining_s)
        self.deadline_s = max(self.deadline_s, sent_s + remaining_s * (1 - CLOCK_RATE_ERROR) - margin_s)


class _ReadAll:
    """Yielded by a program that wants to read all keys."""


Program = Generator["float | Mutation | _ClientLease | _ReadAll", Any, None]
"""A program yields one of these values, and is resumed with the result:

    yields        meaning                      result
    float         a number of ticks to sleep   None
    Mutation      a session call               the answer; None if the session has ended and the outcome is unknown
    _ClientLease  a lease to renew             the remaining milliseconds; None if there was no answer
    _ReadAll      a read of all keys           the items; None if there was no answer
"""


class CoordinatingClients:
    """The group of all simulated clients, with their shared cluster, random generator and configuration."""

    def __init__(self, cluster: SimCluster, random: Random, config: CoordinationConfig) -> None:
        self.cluster = cluster
        self.random = random
        self.config = config
        self.active = False
        """Whether the clients begin new work: true between `start` and `stop`."""
        self.unanswered_calls = 0
        """Number of session calls that have no answer yet."""
        self._last_lease_id = 0
        self.clients = [_Client(self, number) for number in range(config.clients)]

    @property
    def checker(self) -> CoordinationChecker:
        """Checks the session, lease and lock guarantees."""
        return self.cluster.coordination_checker

    def start(self) -> None:
        """Let all clients connect."""
        self.active = True
        for client in self.clients:
            client.connect()

    def stop(self) -> None:
        """Start no new work, and stop renewing leases. Unanswered calls are still retried."""
        self.active = False

    def new_lease_id(self) -> int:
        """Return an unused lease id."""
        self._last_lease_id += 1
        return self._last_lease_id

    def after(self, ticks: float, callback: Callable[[], None]) -> None:
        """Run `callback` after this many ticks."""
        self.cluster.scheduler.after(int(ticks * UNITS_PER_TICK), callback)

    def random_node(self) -> NodeId:
        """Return a random node. After `stop`, choose only among members, because removed nodes do not answer."""
        members = [] if self.active else [node.id for node in self.cluster.stable_members()]
        return self.random.choice(members or sorted(self.cluster.nodes))

    def send(
        self, kind: OperationKind, request: Request | None, on_return: Callable[[SimOperation], None], node: NodeId = 0
    ) -> None:
        """Send a request to `node`, or to a random node if `node` is 0.

        `on_return` receives the completed operation. If the node is down, the operation's outcome is FAILED.
        """
        operation = self.cluster.workload.new_operation(kind, key=b"")
        operation.request, operation.on_return = request, on_return
        if not self.cluster.workload.send_operation(node or self.random_node(), operation, self.config.deadline_ticks):
            operation.outcome = Outcome.FAILED
            self.after(self.random.uniform(1, 10), lambda: on_return(operation))

    def check_ledgers(self, machine: StateMachine) -> None:
        """After the run, check how often each client's ledger was written."""
        for client in self.clients:
            key = _LEDGER_KEY % client.number
            kvs = machine.range(RangeRequest(key=key)).kvs
            self.checker.check_ledger(
                key, kvs[0].version if kvs else 0, client.acknowledged_writes, client.unknown_writes
            )


class _Client:
    """One client. It opens a new session whenever its session has expired or been closed."""

    def __init__(self, shared: CoordinatingClients, number: int) -> None:
        self._shared = shared
        self.number = number
        self.acknowledged_writes = 0
        """Number of ledger writes that were acknowledged."""
        self.unknown_writes = 0
        """Number of ledger writes with an unknown outcome."""
        self._ledger_writes = 0  # how many ledger writes were begun

    # Sessions.

    def connect(self) -> None:
        """Open a session, retrying until this succeeds, and start the two programs."""
        shared = self._shared
        if not shared.active:
            return

        def on_opened(operation: SimOperation) -> None:
            if operation.outcome is not Outcome.OK:
                self.connect()
                return
            assert operation.answer is not None
            assert isinstance(operation.answer.result, tuple), f"expected a session id and a TTL from {operation}"
            session_id, _ttl_ms = operation.answer.result
            session = _ClientSession(session_id)
            self._resume(session, self._write_ledger(session))
            self._resume(session, self._take_locks(session))
            if shared.random.random() < 0.3:
                shared.after(shared.random.uniform(20, 300), lambda: self._close(session))

        shared.send(OperationKind.COMMAND, OpenSession(ttl_ms=shared.random.choice((10_000, 20_000))), on_opened)

    def _close(self, session: _ClientSession) -> None:
        """Ask the cluster to close a session, even if calls are pending. The request is not retried if it is lost."""
        if session.alive and self._shared.active:
            self._shared.send(OperationKind.COMMAND, CloseSession(session.id), lambda operation: None)

    def _session_ended(self, session: _ClientSession) -> None:
        """Handle an expired session: complete its pending calls with an unknown outcome, and reconnect."""
        if not session.alive:
            return
        session.alive = False
        for call in list(session.unanswered.values()):
            self._complete(call, None)
            self._send(call)  # resend on the dead session, to check that the cluster rejects the call
        self.connect()

    # Session calls.

    def _mutate(
        self, session: _ClientSession, mutation: Mutation, on_complete: Callable[[Answer | None], None]
    ) -> None:
        """Make a session call. `on_complete` gets the answer, or None if the session ended first."""
        session.last_seq += 1
        seq = session.last_seq
        self._shared.unanswered_calls += 1
        min_revision = self._shared.cluster.history.highest_seen_revision
        call = session.unanswered[seq] = _PendingCall(session, seq, mutation, min_revision, on_complete)
        self._send(call)
        if self._shared.random.random() < self._shared.config.repeated_call_chance:
            self._shared.after(self._shared.random.uniform(0, 20), lambda: self._send(call))

    def _send(self, call: _PendingCall) -> None:
        """Send one attempt of a session call to a random node."""
        session = call.session
        # The cluster may discard its cached answers to all calls before `first_unanswered_seq`.
        first_unanswered_seq = min(session.unanswered, default=call.seq)
        request = SessionCall(session.id, call.seq, min(first_unanswered_seq, call.seq), call.mutation)
        self._shared.send(OperationKind.COMMAND, request, lambda operation: self._on_return(call, operation))

    def _on_return(self, call: _PendingCall, operation: SimOperation) -> None:
        """Handle the outcome of one attempt: retry the call, or check its answer and complete it."""
        shared = self._shared
        if call.complete:
            return
        answer = operation.answer
        # A session is full when many calls have overtaken one that is still being retried.
        must_retry = operation.outcome is not Outcome.OK or (answer and answer.result is RefusalCode.SESSION_FULL)
        if must_retry or shared.random.random() < shared.config.lost_answer_chance:
            # Back off as real clients do. Immediate retries could overwhelm a cluster with small flow-control windows.
            call.failures += 1
            pause_ticks = min(10 << max(0, call.failures - 3), RETRY_TICKS_MAX)
            shared.after(shared.random.uniform(0, pause_ticks), lambda: None if call.complete else self._send(call))
            return
        assert answer is not None
        if answer.result is RefusalCode.SESSION_EXPIRED:
            self._session_ended(call.session)
            return
        if answer.result is RefusalCode.STALE_SEQUENCE:  # the cluster has already discarded this call's answer
            raise InvariantViolation("X2", f"a call that is still unanswered was rejected with {answer}: {operation}")
        if answer.revision < call.min_revision:
            raise InvariantViolation(
                "K1", f"a client had seen revision {call.min_revision} before this call: {operation}"
            )
        shared.checker.check_client_answer(call.session.id, call.seq, answer)
        self._complete(call, answer)

    def _complete(self, call: _PendingCall, answer: Answer | None) -> None:
        """Finish a session call. `answer` is None if the session ended before the call was answered."""
        call.complete = True
        self._shared.unanswered_calls -= 1
        del call.session.unanswered[call.seq]
        call.on_complete(answer)

    # Programs.

    def _resume(self, session: _ClientSession, program: Program, result: object = None) -> None:
        """Send `result` into a program, and start the operation that the program yields next."""
        try:
            yielded_request = program.send(result)
        except StopIteration:
            return
        shared = self._shared

        def resume(result: object = None) -> None:
            self._resume(session, program, result)

        def resume_with_answer(operation: SimOperation) -> None:
            resume(operation.answer and operation.answer.result)

        if isinstance(yielded_request, float):
            shared.after(yielded_request, resume)
        elif isinstance(yielded_request, _ClientLease):
            shared.send(OperationKind.RENEW, KeepAlive(yielded_request.id), resume_with_answer, yielded_request.node)
        elif isinstance(yielded_request, _ReadAll):
            shared.send(OperationKind.SCAN, None, resume_with_answer)
        elif session.alive:
            self._mutate(session, yielded_request, resume)
        else:
            shared.after(0, resume)

    def _should_continue(self, session: _ClientSession) -> bool:
        """Return whether the programs of this session continue."""
        return self._shared.active and session.alive

    def _write_ledger(self, session: _ClientSession) -> Program:
        """Write the ledger repeatedly, without waiting for the answers."""
        random = self._shared.random

        def count_outcome(answer: Answer | None) -> None:
            if answer is None:
                self.unknown_writes += 1
            else:
                self.acknowledged_writes += 1

        while self._should_continue(session):
            if len(session.unanswered) < UNANSWERED_CALLS_MAX:
                self._ledger_writes += 1
                self._mutate(session, SimPut(_LEDGER_KEY % self.number, b"%d" % self._ledger_writes), count_outcome)
            yield random.expovariate(1 / 15)

    def _take_locks(self, session: _ClientSession) -> Program:
        """Take one lock after another."""
        while self._should_continue(session):
            yield from self._take_lock(session)
            yield self._shared.random.uniform(0, 20)

    def _take_lock(self, session: _ClientSession) -> Program:
        """Obtain a lease, take a lock with it and write under the lock. Then release both, or let the lease expire."""
        shared, random, cluster = self._shared, self._shared.random, self._shared.cluster
        prefix = b"lock/%d/" % random.randrange(shared.config.locks)
        lease = _ClientLease(shared.new_lease_id(), random.choice(shared.config.ttls_ms), deadline_s=0.0)
        sent_s, ttl_s = cluster.now_s, lease.ttl_ms / 1000
        # Some leases are granted as never renewed, and renewed all the same.
        answer = yield GrantLease(lease.id, lease.ttl_ms, never_renewed=lease.id % 4 == 0)
        if answer is None:
            return
        shared.checker.record_grant(lease.id, sent_s, ttl_s)
        lease.extend(sent_s, ttl_s)
        self._resume(session, self._keep_alive(lease))
        key = prefix + b"%x" % lease.id
        answer = yield CreateLockKey(key, b"%d" % self.number, lease.id)
        if answer is not None and answer.result is True:  # True means that the key was created
            token: int = answer.revision  # the fencing token is the revision that created the lock's key
            is_oldest = yield from self._wait_for_lock(prefix, key, lease)
            if is_oldest and cluster.now_s < lease.deadline_s:
                lease.lock = HeldLock(name=prefix, owner=self.number, token=token)
                shared.checker.record_lock_holder(lease.lock, lease.deadline_s, cluster.now_s)
                yield from self._write_guarded(prefix, key, token, lease)
                lease.lock.deadline_s, lease.lock = 0.0, None  # the client stops relying on the lock
                if random.random() < 0.5:
                    yield DeleteLockKey(key, token)
        lease.keeps_alive = False
        if random.random() < 0.5:
            yield RevokeLease(lease.id)  # otherwise it expires

    def _wait_for_lock(self, prefix: bytes, key: bytes, lease: _ClientLease) -> Generator[float | _ReadAll, Any, bool]:
        """Wait until `key` is the oldest under `prefix`. Return False if the key is deleted or the client gives up."""
        while self._shared.active and lease.keeps_alive:
            items: tuple[StoredItem, ...] | None = yield _ReadAll()
            contenders = [(item.create_revision, item.key) for item in items or () if item.key.startswith(prefix)]
            _, oldest_key = min(contenders, default=(0, None))
            if oldest_key == key:
                return True
            if items is not None and key not in [contender_key for _, contender_key in contenders]:
                return False
            yield self._shared.random.uniform(2, 10)
        return False

    def _write_guarded(self, prefix: bytes, key: bytes, token: int, lease: _ClientLease) -> Program:
        """Perform guarded writes under the lock. After a pause, the client writes even if its lease has expired."""
        shared, random = self._shared, self._shared.random
        for number in range(random.randint(1, 4)):
            if random.random() < shared.config.paused_write_chance:
                pause_s = lease.ttl_ms / 1000 * random.uniform(0.3, 3)
                lease.paused_until_s = shared.cluster.now_s + pause_s
                yield pause_s / shared.cluster.config.options.tick_s
            answer = yield SimPut(b"data/" + prefix, b"%d %d" % (token, number), guard=(key, token))
            if answer is None or answer.result is RefusalCode.GUARD_FAILED or not shared.active:
                return
            yield random.uniform(0, 10)

    def _keep_alive(self, lease: _ClientLease) -> Program:
        """Renew a lease at intervals of a third of its TTL, except while its client is paused."""
        shared, cluster = self._shared, self._shared.cluster
        while True:
            yield lease.ttl_ms / 1000 / 3 / shared.cluster.config.options.tick_s
            if not (lease.keeps_alive and shared.active):
                return
            if cluster.now_s < lease.paused_until_s:
                continue
            sent_s = cluster.now_s
            lease.node = lease.node or shared.random_node()
            remaining_ms = yield lease
            if remaining_ms is None:
                lease.node = 0
                continue
            shared.checker.check_renewal(lease.id, sent_s, remaining_ms / 1000, cluster.now_s)
            if not remaining_ms:
                lease.keeps_alive = False
                return
            lease.extend(sent_s, remaining_ms / 1000)
            if lease.lock is not None:
                shared.checker.record_lock_holder(lease.lock, lease.deadline_s, cluster.now_s)
