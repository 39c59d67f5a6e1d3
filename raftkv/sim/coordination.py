"""Checks the guarantees of sessions, leases and locks. Ids such as X1 and L2 refer to docs/internals/invariants.md.

`CoordinationModel` computes the correct answer to each command in the log. It shares no code with the state machine.

`CoordinationChecker` checks that clients receive the state machine's answers. It also checks the lifetimes of leases
and locks. For that, it uses the simulator's clock (*true simulated time*), which does not drift as a node's clock does.

A *session* deduplicates retried calls by caching their answers. A *guarded write* carries a lock's key and fencing
token, and must fail if that lock is no longer held.

An `Answer` is a (revision, result) pair. The result is the response's payload, a `RefusalCode` if the command was
rejected, or None if there is no payload. A request to create or delete a lock's key has the result True if it
succeeds. If the key is not in the expected state, the result is the key's current *item* (like etcd's `KeyValue`), or
None if the key does not exist.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from raftkv._pb.state_pb2 import LeaseCheckpoints, LeaseExpire, SessionExpire
from raftkv.sim.history import Answer, InvariantViolation, OperationKind, ReferenceModel, SimOperation
from raftkv.sim.requests import (
    CloseSession,
    CreateLockKey,
    GrantLease,
    Mutation,
    OpenSession,
    Request,
    RevokeLease,
    SessionCall,
    SimPut,
)
from raftkv.state.commands import CommandKind
from raftkv.state.results import RefusalCode

UNCACHED_REFUSALS = (RefusalCode.SESSION_EXPIRED, RefusalCode.STALE_SEQUENCE, RefusalCode.SESSION_FULL)
"""Sessions do not cache these errors, so a retry may get a different answer."""
_SESSION_BITS = 20  # session id = (index of the opening entry << _SESSION_BITS) | counter within that entry
_ANSWERS_MAX = 64  # how many answers a session stores


@dataclass(slots=True)
class _ModelSession:
    first_incomplete: int = 0  # the lowest sequence number whose answer the client may still need
    answers: dict[int, Answer] = field(default_factory=dict)  # by sequence number


class CoordinationModel(ReferenceModel):
    """A minimal reference implementation of the key space, leases and sessions."""

    def __init__(self) -> None:
        super().__init__()
        self.leases: dict[int, dict[bytes, None]] = {}
        """Lease id -> the keys attached to that lease. The inner dict serves as an ordered set."""
        self.sessions: dict[int, _ModelSession] = {}
        self.ended_leases: list[tuple[int, bool]] = []
        """(lease id, expired) for each removed lease; `expired` is False if it was revoked. The simulated cluster
        reads and empties this list."""
        self._last_opened_sessions = (0, 0)  # (log index, session count) of the last entry that opened sessions

    def apply(self, operation: SimOperation, index: int) -> Answer:
        """Execute a write from the log entry `index`. Returns the correct answer."""
        if operation.kind is not OperationKind.COMMAND:  # a COMMAND opens, closes or uses a session
            return super().apply(operation, index)
        request = operation.request
        if isinstance(request, SessionCall):
            return self._execute_call(request)
        if isinstance(request, OpenSession):
            previous_index, previous_count = self._last_opened_sessions
            counter = previous_count if previous_index == index else 0
            self._last_opened_sessions = (index, counter + 1)
            session = index << _SESSION_BITS | counter
            self.sessions[session] = _ModelSession()
            return Answer(revision=0, result=(session, request.ttl_ms))
        assert isinstance(request, CloseSession), f"{request} is not a log command"
        self.sessions.pop(request.session, None)
        return Answer(self.revision, None)

    def apply_leader_command(self, kind: int, payload: bytes, term: int) -> Answer:
        """Execute a leader's internal command, such as a lease expiry, and return the correct answer.

        `term` is the term of the log entry. A command has no effect if its `proposer_term` differs from `term`.
        """
        command: LeaseExpire | SessionExpire | LeaseCheckpoints
        if kind == CommandKind.LEASE_EXPIRE:
            command = LeaseExpire.FromString(payload)
            if command.proposer_term == term:
                for lease in [lease for lease in command.ids if lease in self.leases]:
                    self._remove_lease(lease, expired=True)
        elif kind == CommandKind.SESSION_EXPIRE:
            command = SessionExpire.FromString(payload)
            if command.proposer_term == term:
                for session in command.sessions:
                    self.sessions.pop(session, None)
        else:
            assert kind == CommandKind.LEASE_CHECKPOINT, f"unexpected kind {kind} for a leader's internal command"
            # A checkpoint saves the remaining TTLs of leases. The model does not track time, and ignores the TTLs.
            command = LeaseCheckpoints.FromString(payload)
        return Answer(self.revision, None if command.proposer_term == term else RefusalCode.STALE_TERM)

    def guard_holds(self, key: bytes, token: int) -> bool:
        """Return whether the key of a lock exists and was created at revision `token`."""
        item = self.item(key)
        return item is not None and item.create_revision == token

    def _execute_call(self, call: SessionCall) -> Answer:
        revision, seq, session = self.revision, call.seq, self.sessions.get(call.session)
        if session is None:
            return Answer(revision, RefusalCode.SESSION_EXPIRED)
        if seq in session.answers:
            return session.answers[seq]
        if seq < max(session.first_incomplete, call.first_incomplete):
            return Answer(revision, RefusalCode.STALE_SEQUENCE)
        session.first_incomplete = max(session.first_incomplete, call.first_incomplete)
        for old_seq in [old_seq for old_seq in session.answers if old_seq < session.first_incomplete]:
            del session.answers[old_seq]
        if len(session.answers) >= _ANSWERS_MAX and seq != session.first_incomplete:
            return Answer(revision, RefusalCode.SESSION_FULL)
        answer = session.answers[seq] = self._execute(call.mutation)
        return answer

    def _execute(self, mutation: Mutation) -> Answer:
        if isinstance(mutation, GrantLease):
            if mutation.lease in self.leases:
                return Answer(self.revision, RefusalCode.LEASE_EXISTS)
            self.leases[mutation.lease] = {}
            return Answer(self.revision, (mutation.lease, mutation.ttl_ms))
        if isinstance(mutation, RevokeLease):
            if mutation.lease not in self.leases:
                return Answer(self.revision, RefusalCode.LEASE_NOT_FOUND)
            self._remove_lease(mutation.lease, expired=False)
            return Answer(self.revision, None)
        existing_item = self.item(mutation.key)
        create_revision = existing_item.create_revision if existing_item else 0
        if isinstance(mutation, SimPut):
            if mutation.guard is not None and not self.guard_holds(*mutation.guard):
                return Answer(self.revision, RefusalCode.GUARD_FAILED)
            return Answer(self.put(mutation.key, mutation.value), None)  # `put` returns the new revision
        if isinstance(mutation, CreateLockKey):
            if create_revision:
                return Answer(self.revision, existing_item)
            if mutation.lease not in self.leases:
                return Answer(self.revision, RefusalCode.LEASE_NOT_FOUND)
            self.leases[mutation.lease][mutation.key] = None
            return Answer(self.put(mutation.key, mutation.value), True)
        if create_revision != mutation.token:  # the only remaining kind of mutation is `DeleteLockKey`
            return Answer(self.revision, existing_item)
        for keys in self.leases.values():
            keys.pop(mutation.key, None)
        self.delete([mutation.key])
        return Answer(self.revision, True)

    def _remove_lease(self, lease: int, *, expired: bool) -> None:
        keys = self.leases.pop(lease)
        if keys:
            self.delete(keys)
        self.ended_leases.append((lease, expired))


@dataclass(slots=True, eq=False)
class HeldLock:
    """A lock that a client believes it holds."""

    name: bytes
    owner: int
    """The id of the client."""
    token: int
    """The fencing token: the revision at which the lock's key was created."""
    deadline_s: float = 0.0
    """The client relies on the lock until this time. The value is 0 before acquisition and after release."""


class _LeaseEnd(NamedTuple):
    time_s: float
    expired: bool  # False if the lease was revoked


class CoordinationChecker:
    """Records the guarantees given to clients, and raises `InvariantViolation` if a guarantee is broken.

    All times are true simulated time, in seconds.
    """

    def __init__(self) -> None:
        self._answers: dict[tuple[int, int], Answer] = {}  # by session and sequence number
        self._call_of_revision: dict[int, tuple[int, int]] = {}  # revision -> the session call that created it
        self._write_tokens: dict[bytes, int] = {}  # key -> the token of its last guarded write
        self._valid_until_s: dict[int, float] = {}  # lease -> the end of its promised lifetime
        self._lease_ends: dict[int, _LeaseEnd] = {}  # by lease id
        self._held_locks: dict[bytes, list[HeldLock]] = {}  # lock name -> the locks that clients may believe they hold
        self._holder_tokens: dict[bytes, int] = {}  # lock name -> the token of the last holder
        self.counts: dict[str, int] = {}
        """How often each kind of event has happened. The run's report shows these counts as a measure of coverage."""

    def count_event(self, event: str) -> None:
        """Count an event."""
        self.counts[event] = self.counts.get(event, 0) + 1

    # Sessions.

    def check_execution(self, request: Request, answer: Answer, alive: bool) -> None:
        """Check a request's answer. Call this in log order, when the request is first applied on any node.

        Args:
            request: ignored unless it is a session call.
            alive: whether the session existed when the request was applied.
        """
        if not isinstance(request, SessionCall):
            return
        refusal = answer.result if isinstance(answer.result, RefusalCode) else None
        if not alive and refusal is not RefusalCode.SESSION_EXPIRED:
            raise InvariantViolation("X3", f"the session of {request} has ended, but the answer was {answer}")
        if refusal is not None:
            self.count_event(f"calls {refusal.name.lower()}")
            if refusal in UNCACHED_REFUSALS:
                return
        call_id = (request.session, request.seq)
        first_answer = self._answers.get(call_id)
        if first_answer is not None:
            self.count_event("calls repeated")
            if first_answer.revision != answer.revision:
                raise InvariantViolation(
                    "X1", f"{request} was executed at revision {first_answer.revision}, and then again with {answer}"
                )
            if first_answer != answer:
                raise InvariantViolation("X2", f"{request} first returned {first_answer}, but now {answer}")
            return
        self._answers[call_id] = answer
        mutation = request.mutation
        # A result of True means that a lock's key was created or deleted. Like a put, this creates a revision.
        if (isinstance(mutation, SimPut) and refusal is None) or answer.result is True:
            creator = self._call_of_revision.setdefault(answer.revision, call_id)
            if creator != call_id:
                raise InvariantViolation(
                    "X1", f"{request} created revision {answer.revision}, but so did call {creator}"
                )
            if isinstance(mutation, SimPut) and mutation.guard is not None:
                _, token = mutation.guard
                self._check_guarded_write(mutation, token)

    def _check_guarded_write(self, mutation: SimPut, token: int) -> None:
        """Check that no lock holder with a newer token wrote the key before this guarded write (L7)."""
        self.count_event("guarded writes")
        previous_token = self._write_tokens.get(mutation.key, 0)
        if token < previous_token:
            raise InvariantViolation("L7", f"{mutation} comes after a write with the newer token {previous_token}")
        self._write_tokens[mutation.key] = token

    def check_client_answer(self, session: int, seq: int, answer: Answer) -> None:
        """Check that the answer a client received matches the call's first execution."""
        expected_answer = self._answers.get((session, seq))
        if answer != expected_answer:
            raise InvariantViolation(
                "X2", f"the answer to call {seq} of session {session:x} is {expected_answer}, not {answer}"
            )

    # Leases.

    def record_grant(self, lease: int, sent_s: float, ttl_s: float) -> None:
        """Record an acknowledged lease grant, whose first attempt was sent at `sent_s`."""
        self.count_event("leases granted")
        self._record_guarantee(lease, sent_s + ttl_s)

    def check_renewal(self, lease: int, sent_s: float, remaining_s: float, now_s: float) -> None:
        """Check the answer to a renewal sent at `sent_s`.

        `remaining_s` is the TTL in the answer, or 0 if the lease was not found.
        """
        lease_end, valid_until_s = self._lease_ends.get(lease), self._valid_until_s[lease]
        if not remaining_s:
            if lease_end is None and now_s < valid_until_s:
                raise InvariantViolation(
                    "L5", f"lease {lease:x} was not found at {now_s:.3f}, but is valid until {valid_until_s:.3f}"
                )
            self.count_event("renewals refused")
            return
        if lease_end is not None and lease_end.time_s < sent_s:
            raise InvariantViolation(
                "L3", f"lease {lease:x} ended at {lease_end.time_s:.3f}; a renewal sent at {sent_s:.3f} succeeded"
            )
        self.count_event("renewals")
        self._record_guarantee(lease, sent_s + remaining_s)

    def _record_guarantee(self, lease: int, until_s: float) -> None:
        """Record the promise that a lease stays valid until at least `until_s`."""
        self._valid_until_s[lease] = max(self._valid_until_s.get(lease, 0.0), until_s)
        self._check_not_early(lease)

    def record_lease_end(self, lease: int, expired: bool, now_s: float) -> None:
        """Record a lease's expiry or revocation. Call this when the command is first applied on any node."""
        self.count_event("leases expired" if expired else "leases revoked")
        self._lease_ends[lease] = _LeaseEnd(now_s, expired)
        self._check_not_early(lease)

    def _check_not_early(self, lease: int) -> None:
        """Check that a lease has not expired before the time promised to its client (L2)."""
        lease_end, valid_until_s = self._lease_ends.get(lease), self._valid_until_s.get(lease, 0.0)
        if lease_end is not None and lease_end.expired and lease_end.time_s < valid_until_s:
            raise InvariantViolation(
                "L2", f"lease {lease:x} expired at {lease_end.time_s:.3f}, but was promised until {valid_until_s:.3f}"
            )

    # Locks.

    def record_lock_holder(self, lock: HeldLock, deadline_s: float, now_s: float) -> None:
        """Record that a client relies on holding `lock` until `deadline_s`, and check mutual exclusion."""
        name = lock.name
        other_holders = [
            other for other in self._held_locks.get(name, ()) if other is not lock and other.deadline_s > now_s
        ]
        self._held_locks[name] = [*other_holders, lock]
        if not lock.deadline_s:  # the client has just acquired the lock
            self.count_event("locks taken")
            if lock.token <= self._holder_tokens.get(name, 0):
                raise InvariantViolation(
                    "L1", f"{lock} was taken after a holder with token {self._holder_tokens[name]}"
                )
            self._holder_tokens[name] = lock.token
        lock.deadline_s = max(lock.deadline_s, deadline_s)
        if other_holders and lock.deadline_s > now_s:
            raise InvariantViolation("L6", f"at {now_s:.3f}, the lock has several holders: {lock} and {other_holders}")

    # After the run.

    @staticmethod
    def check_ledger(key: bytes, version: int, acknowledged: int, unknown: int) -> None:
        """Check the `version` of a *ledger*, a key that only one client writes. The version counts the writes.

        Args:
            acknowledged: the number of acknowledged writes. Each must have been executed exactly once.
            unknown: the number of writes with an unknown outcome. Each must have been executed at most once.
        """
        if not acknowledged <= version <= acknowledged + unknown:
            raise InvariantViolation(
                "X1", f"{key!r} has version {version} after {acknowledged} acknowledged and {unknown} unknown writes"
            )
