"""Turns errors into gRPC statuses, by one table.

A status has a gRPC code and etcd's exact text, because clients of etcd match texts. Its trailing metadata
(`raftkv.rpc.trailers`) is for raftkv's own SDK, which never looks at the text.

For some errors, such as `too many requests`, an etcd server sends the code Unknown by accident. For these, the table
has the code that etcd's clients assign to the text.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from google.protobuf.message import DecodeError
from grpc import StatusCode

from raftkv.raft import errors as raft
from raftkv.rpc.methods import Context
from raftkv.rpc.trailers import (
    COMPACT_REVISION_TRAILER,
    ERROR_TRAILER,
    EXECUTED_TRAILER,
    FIELD_TRAILER,
    LIMIT_TRAILER,
    REASON_TRAILER,
    RETRY_AFTER_TRAILER,
)
from raftkv.server import errors
from raftkv.server.errors import Executed, TimeoutKind
from raftkv.server.logs.unexpected import log_error
from raftkv.state.prefix_quotas import QUOTAS_MAX
from raftkv.state.results import Refusal, RefusalCode, Refused
from raftkv.state.validate import InvalidCode, InvalidRequest


@dataclass(frozen=True, slots=True)
class Row:
    """One line of the table."""

    code: StatusCode
    name: str
    """Sent in the trailing metadata: raftkv's SDK recognizes the error by it."""
    text: str = ""
    """If it is empty, the text of the error itself is sent."""


def _etcd(code: StatusCode, name: str, text: str) -> Row:
    return Row(code, name, f"etcdserver: {text}")


REFUSALS: Final[dict[RefusalCode, Row]] = {
    RefusalCode.KEY_NOT_FOUND: _etcd(StatusCode.INVALID_ARGUMENT, "KEY_NOT_FOUND", "key not found"),
    RefusalCode.COMPACTED: _etcd(StatusCode.OUT_OF_RANGE, "COMPACTED", "mvcc: required revision has been compacted"),
    RefusalCode.FUTURE_REVISION: _etcd(
        StatusCode.OUT_OF_RANGE, "FUTURE_REVISION", "mvcc: required revision is a future revision"
    ),
    RefusalCode.LEASE_NOT_FOUND: _etcd(StatusCode.NOT_FOUND, "LEASE_NOT_FOUND", "requested lease not found"),
    RefusalCode.DUPLICATE_KEY: _etcd(
        StatusCode.INVALID_ARGUMENT, "DUPLICATE_KEY", "duplicate key given in txn request"
    ),
    RefusalCode.MALFORMED: Row(StatusCode.INVALID_ARGUMENT, "MALFORMED", "raftkv: malformed request"),
    RefusalCode.NO_SPACE: _etcd(StatusCode.RESOURCE_EXHAUSTED, "NO_SPACE", "mvcc: database space exceeded"),
    RefusalCode.CORRUPT: _etcd(StatusCode.DATA_LOSS, "CORRUPT", "corrupt cluster"),
    RefusalCode.UNKNOWN_COMMAND: Row(
        StatusCode.UNIMPLEMENTED, "UNKNOWN_COMMAND", "raftkv: this cluster does not know the command"
    ),
    RefusalCode.LEASE_EXISTS: _etcd(StatusCode.FAILED_PRECONDITION, "LEASE_EXISTS", "lease already exists"),
    RefusalCode.STALE_TERM: Row(
        StatusCode.FAILED_PRECONDITION, "STALE_TERM", "raftkv: proposed by a leader of an earlier term"
    ),
    RefusalCode.GUARD_FAILED: Row(
        StatusCode.FAILED_PRECONDITION, "LOCK_LOST", "raftkv: lock lost: its key is gone or has another owner"
    ),
    RefusalCode.SESSION_EXPIRED: Row(
        StatusCode.FAILED_PRECONDITION, "SESSION_EXPIRED", "raftkv: there is no such session, it may have expired"
    ),
    RefusalCode.TOO_MANY_SESSIONS: Row(StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_SESSIONS", "raftkv: too many sessions"),
    RefusalCode.STALE_SEQUENCE: Row(
        StatusCode.INVALID_ARGUMENT, "STALE_SEQUENCE", "raftkv: the sequence number was acknowledged before"
    ),
    RefusalCode.SESSION_FULL: Row(
        StatusCode.RESOURCE_EXHAUSTED, "SESSION_FULL", "raftkv: too many unacknowledged answers in the session"
    ),
    RefusalCode.RESULT_NOT_KEPT: Row(
        StatusCode.FAILED_PRECONDITION,
        "RESULT_NOT_KEPT",
        "raftkv: done before, but the answer was too large to be kept",
    ),
    RefusalCode.USER_NAME_EMPTY: _etcd(StatusCode.INVALID_ARGUMENT, "USER_NAME_EMPTY", "user name is empty"),
    RefusalCode.INVALID_AUTH_TOKEN: _etcd(StatusCode.UNAUTHENTICATED, "INVALID_AUTH_TOKEN", "invalid auth token"),
    RefusalCode.PERMISSION_DENIED: _etcd(StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED", "permission denied"),
    RefusalCode.USER_EXISTS: _etcd(StatusCode.FAILED_PRECONDITION, "USER_EXISTS", "user name already exists"),
    RefusalCode.USER_NOT_FOUND: _etcd(StatusCode.FAILED_PRECONDITION, "USER_NOT_FOUND", "user name not found"),
    RefusalCode.ROLE_EXISTS: _etcd(StatusCode.FAILED_PRECONDITION, "ROLE_EXISTS", "role name already exists"),
    RefusalCode.ROLE_NOT_FOUND: _etcd(StatusCode.FAILED_PRECONDITION, "ROLE_NOT_FOUND", "role name not found"),
    RefusalCode.ROLE_NOT_GRANTED: _etcd(
        StatusCode.FAILED_PRECONDITION, "ROLE_NOT_GRANTED", "role is not granted to the user"
    ),
    RefusalCode.PERMISSION_NOT_GRANTED: _etcd(
        StatusCode.FAILED_PRECONDITION, "PERMISSION_NOT_GRANTED", "permission is not granted to the role"
    ),
    RefusalCode.ROOT_USER_MISSING: _etcd(
        StatusCode.FAILED_PRECONDITION, "ROOT_USER_MISSING", "root user does not exist"
    ),
    RefusalCode.ROOT_ROLE_MISSING: _etcd(
        StatusCode.FAILED_PRECONDITION, "ROOT_ROLE_MISSING", "root user does not have root role"
    ),
    RefusalCode.INVALID_AUTH_MANAGEMENT: _etcd(
        StatusCode.INVALID_ARGUMENT, "INVALID_AUTH_MANAGEMENT", "invalid auth management"
    ),
    RefusalCode.KEYS_QUOTA: Row(
        StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED", "raftkv: the write exceeds max_keys of its prefix's quota"
    ),
    RefusalCode.BYTES_QUOTA: Row(
        StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED", "raftkv: the write exceeds max_bytes of its prefix's quota"
    ),
    RefusalCode.TOO_MANY_QUOTAS: Row(
        StatusCode.FAILED_PRECONDITION, "TOO_MANY_QUOTAS", f"raftkv: a cluster has at most {QUOTAS_MAX} quotas"
    ),
}
"""Refusals by the state machine. They are the same on every node. Except for RESULT_NOT_KEPT, the request has changed
nothing."""

INVALID: Final[dict[InvalidCode, str]] = {
    InvalidCode.EMPTY_KEY: "EMPTY_KEY",
    # Not KEY_NOT_FOUND, which means that the data has no such key: here an operation of a transaction is empty.
    InvalidCode.KEY_NOT_FOUND: "EMPTY_OPERATION",
    InvalidCode.VALUE_PROVIDED: "VALUE_PROVIDED",
    InvalidCode.LEASE_PROVIDED: "LEASE_PROVIDED",
    InvalidCode.TOO_MANY_OPS: "TOO_MANY_OPS",
    InvalidCode.DUPLICATE_KEY: "DUPLICATE_KEY",
    InvalidCode.INVALID_SORT_OPTION: "INVALID_SORT_OPTION",
    InvalidCode.REQUEST_TOO_LARGE: "REQUEST_TOO_LARGE",
    InvalidCode.KEY_TOO_LARGE: "KEY_TOO_LARGE",
    InvalidCode.LEASE_TTL_TOO_LARGE: "LEASE_TTL_TOO_LARGE",
    InvalidCode.TOO_MANY_GUARDS: "TOO_MANY_GUARDS",
    InvalidCode.GUARD_TOKEN: "GUARD_TOKEN",
    InvalidCode.GUARD_NESTED: "GUARD_NESTED",
    InvalidCode.SESSION_TTL_NEGATIVE: "SESSION_TTL_NEGATIVE",
    InvalidCode.SESSION_CALL: "SESSION_CALL",
}
"""The name, as in `Row`, for each request that can never succeed. The code is INVALID_ARGUMENT, and the text begins
with the value of the `InvalidCode`."""

INVALID_OUT_OF_RANGE: Final = frozenset({InvalidCode.LEASE_TTL_TOO_LARGE})
"""The invalid requests that have the code OUT_OF_RANGE instead, as in etcd."""

_UNAVAILABLE = StatusCode.UNAVAILABLE
TIMEOUTS: Final[dict[TimeoutKind, Row]] = {
    TimeoutKind.GENERAL: _etcd(_UNAVAILABLE, "TIMEOUT", "request timed out"),
    TimeoutKind.LEADER_FAILURE: _etcd(
        _UNAVAILABLE, "TIMEOUT", "request timed out, possibly due to previous leader failure"
    ),
    TimeoutKind.CONNECTION_LOST: _etcd(_UNAVAILABLE, "TIMEOUT", "request timed out, possibly due to connection lost"),
    TimeoutKind.APPLY: _etcd(_UNAVAILABLE, "TIMEOUT", "request timed out, waiting for the applied index took too long"),
}

EXCEPTIONS: Final[dict[type[Exception], Row]] = {
    errors.NoLeader: _etcd(_UNAVAILABLE, "NO_LEADER", "no leader"),
    errors.LeaderChanged: _etcd(_UNAVAILABLE, "LEADER_CHANGED", "leader changed"),
    errors.OutcomeHidden: _etcd(_UNAVAILABLE, "OUTCOME_HIDDEN", "request timed out, possibly due to connection lost"),
    errors.Stopping: _etcd(_UNAVAILABLE, "STOPPING", "server stopped"),
    errors.TransferTimeout: _etcd(_UNAVAILABLE, "TRANSFER_TIMEOUT", "request timed out, leader transfer took too long"),
    errors.TooManyRequests: _etcd(StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_REQUESTS", "too many requests"),
    errors.DeadlineExceeded: Row(StatusCode.DEADLINE_EXCEEDED, "DEADLINE_EXCEEDED", "context deadline exceeded"),
    errors.InvalidField: Row(StatusCode.INVALID_ARGUMENT, "INVALID_FIELD"),
    errors.RequestTooLarge: _etcd(StatusCode.INVALID_ARGUMENT, "REQUEST_TOO_LARGE", "request is too large"),
    errors.NoSpace: _etcd(StatusCode.RESOURCE_EXHAUSTED, "NO_SPACE", "mvcc: database space exceeded"),
    errors.Corrupt: _etcd(StatusCode.DATA_LOSS, "CORRUPT", "corrupt cluster"),
    errors.NotLeader: _etcd(StatusCode.FAILED_PRECONDITION, "NOT_LEADER", "not leader"),
    errors.BadTransferee: _etcd(StatusCode.FAILED_PRECONDITION, "BAD_TRANSFEREE", "bad leader transferee"),
    errors.MemberNotFound: _etcd(StatusCode.NOT_FOUND, "MEMBER_NOT_FOUND", "member not found"),
    errors.InvalidMemberUrls: _etcd(
        StatusCode.INVALID_ARGUMENT, "INVALID_MEMBER_URLS", "given member URLs are invalid"
    ),
    errors.PeerUrlExists: _etcd(StatusCode.FAILED_PRECONDITION, "PEER_URL_EXISTS", "Peer URLs already exists"),
    errors.TooManyLearners: _etcd(
        StatusCode.FAILED_PRECONDITION, "TOO_MANY_LEARNERS", "too many learner members in cluster"
    ),
    errors.NotALearner: _etcd(StatusCode.FAILED_PRECONDITION, "NOT_A_LEARNER", "can only promote a learner member"),
    errors.LearnerNotReady: _etcd(
        StatusCode.FAILED_PRECONDITION,
        "LEARNER_NOT_READY",
        "can only promote a learner member which is in sync with leader",
    ),
    errors.NoMajority: _etcd(
        StatusCode.FAILED_PRECONDITION,
        "NO_MAJORITY",
        "re-configuration failed due to not enough started members",
    ),
    # etcd sends UNAVAILABLE, but that asks clients to try again at once, which is of no use. Clients match the text.
    errors.Unhealthy: _etcd(StatusCode.FAILED_PRECONDITION, "UNHEALTHY", "unhealthy cluster"),
    errors.NotReplaceable: Row(StatusCode.FAILED_PRECONDITION, "NOT_REPLACEABLE"),
    errors.WrongVersion: Row(StatusCode.FAILED_PRECONDITION, "WRONG_VERSION"),
    errors.LearnerRefused: _etcd(StatusCode.FAILED_PRECONDITION, "LEARNER_REFUSED", "rpc not supported for learner"),
    # etcd sends the errors of locks and elections with code Unknown; clients match the texts.
    errors.WaiterExpired: Row(StatusCode.FAILED_PRECONDITION, "LEASE_EXPIRED", "mutex: session is expired"),
    errors.NotElected: Row(StatusCode.FAILED_PRECONDITION, "NOT_ELECTED", "election: not leader"),
    errors.NobodyElected: Row(StatusCode.NOT_FOUND, "NOBODY_ELECTED", "election: no leader"),
    errors.LeaderNotGiven: Row(StatusCode.INVALID_ARGUMENT, "LEADER_NOT_GIVEN", '"leader" field must be provided'),
    errors.AuthNotEnabled: _etcd(StatusCode.FAILED_PRECONDITION, "AUTH_NOT_ENABLED", "authentication is not enabled"),
    errors.RoleNameEmpty: _etcd(StatusCode.INVALID_ARGUMENT, "ROLE_NAME_EMPTY", "role name is empty"),
    errors.AuthFailed: _etcd(
        StatusCode.INVALID_ARGUMENT, "AUTH_FAILED", "authentication failed, invalid user ID or password"
    ),
    errors.PermissionNotGiven: _etcd(StatusCode.INVALID_ARGUMENT, "PERMISSION_NOT_GIVEN", "permission not given"),
    errors.NotSupported: Row(StatusCode.UNIMPLEMENTED, "NOT_SUPPORTED"),
    # Refusals by Raft.
    raft.NoLeader: _etcd(_UNAVAILABLE, "NO_LEADER", "no leader"),
    raft.NotLeader: _etcd(StatusCode.FAILED_PRECONDITION, "NOT_LEADER", "not leader"),
    raft.InvalidTransferee: _etcd(StatusCode.FAILED_PRECONDITION, "BAD_TRANSFEREE", "bad leader transferee"),
    raft.Overloaded: _etcd(StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_REQUESTS", "too many requests"),
    raft.ConfChangePending: Row(
        _UNAVAILABLE, "CONF_CHANGE_PENDING", "raftkv: another change of the members is under way"
    ),
    raft.TransferInProgress: _etcd(_UNAVAILABLE, "LEADER_CHANGED", "leader changed"),
}

MALFORMED: Final = Row(StatusCode.INVALID_ARGUMENT, "MALFORMED")
INTERNAL: Final = Row(StatusCode.INTERNAL, "INTERNAL")


@dataclass(frozen=True, slots=True)
class Answer:
    """A gRPC status, ready to be sent."""

    code: StatusCode
    name: str
    text: str
    executed: Executed = "no"
    details: tuple[tuple[str, str], ...] = ()
    """Further trailers, which depend on the kind of error."""

    @property
    def trailers(self) -> tuple[tuple[str, str], ...]:
        """The trailing metadata."""
        return ((ERROR_TRAILER, self.name), (EXECUTED_TRAILER, self.executed), *self.details)

    @classmethod
    def relayed(cls, code: StatusCode, text: str, trailers: Sequence[tuple[str, str]]) -> Answer:
        """The status that another node has answered with. Without its trailers, the outcome is not known."""
        given = dict(trailers)
        executed: Executed = "no" if given.get(EXECUTED_TRAILER) == "no" else "unknown"
        details = tuple([(key, value) for key, value in given.items() if key in _RELAYED_TRAILERS])
        return cls(code, given.get(ERROR_TRAILER, "TIMEOUT"), text, executed, details)


_RELAYED_TRAILERS: Final = (FIELD_TRAILER, LIMIT_TRAILER, REASON_TRAILER, RETRY_AFTER_TRAILER)


class Relayed(Exception):
    """The leader's error for a request that was forwarded to it; the client gets it unchanged."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(answer.text)
        self.answer = answer


def answer_to(fault: Exception, *, method: str, mutates: bool, request_bytes: int | None = None) -> Answer:
    """The status for an error. Never raises. An unexpected error is logged, and the client gets only its id.

    Args:
        fault: the error.
        method: the RPC's name, for the log.
        mutates: whether the request could have changed anything; a failed read always gets "no" for `executed`.
        request_bytes: the size of the request, for the log.
    """
    answer = _expected(fault, method)
    if answer is None:
        error_id = log_error(fault, method, request_bytes)
        text = f"raftkv: internal error {error_id}; this node's log has more"
        answer = Answer(INTERNAL.code, INTERNAL.name, text, "unknown")
    if not mutates and answer.executed != "no":
        answer = Answer(answer.code, answer.name, answer.text, "no", answer.details)
    return answer


def _expected(fault: Exception, method: str) -> Answer | None:
    """The status for an error that has its place in the table; None for any other."""
    if isinstance(fault, Relayed):
        return fault.answer
    if isinstance(fault, Refused):
        return _refusal(fault.refusal)
    if isinstance(fault, InvalidRequest):
        details = [(FIELD_TRAILER, fault.field)]
        if fault.limit is not None:
            details.append((LIMIT_TRAILER, str(fault.limit)))
        code = StatusCode.OUT_OF_RANGE if fault.code in INVALID_OUT_OF_RANGE else StatusCode.INVALID_ARGUMENT
        return Answer(code, INVALID[fault.code], fault.text, details=tuple(details))
    if isinstance(fault, DecodeError):
        return Answer(MALFORMED.code, MALFORMED.name, f"raftkv: the bytes are no request of {method}")
    row = EXCEPTIONS.get(type(fault))
    if isinstance(fault, errors.RequestTimeout):
        row = TIMEOUTS[fault.kind]
    if row is None:
        return None
    executed = fault.executed if isinstance(fault, errors.RequestError) else "no"
    return Answer(row.code, row.name, row.text or f"raftkv: {fault}", executed, _details(fault))


def _details(fault: Exception) -> tuple[tuple[str, str], ...]:
    if isinstance(fault, errors.Overloaded):
        return ((LIMIT_TRAILER, fault.limit), (RETRY_AFTER_TRAILER, str(max(1, math.ceil(fault.retry_after_s * 1000)))))
    if isinstance(fault, raft.Overloaded):
        return ((LIMIT_TRAILER, "uncommitted_bytes_max"), (RETRY_AFTER_TRAILER, "100"))
    if isinstance(fault, errors.InvalidField) and fault.field:
        return ((FIELD_TRAILER, fault.field),)
    if isinstance(fault, errors.NoMajority):
        return ((REASON_TRAILER, str(fault)),)
    return ()


def _refusal(refusal: Refusal) -> Answer:
    row = REFUSALS[refusal.code]
    details: tuple[tuple[str, str], ...] = ()
    if refusal.code is RefusalCode.COMPACTED:
        details = ((COMPACT_REVISION_TRAILER, str(max(refusal.compact_revision, 0))),)
    # With RESULT_NOT_KEPT, the command was executed, and only its answer was not kept. `Executed` has no "yes".
    executed: Executed = "unknown" if refusal.code is RefusalCode.RESULT_NOT_KEPT else "no"
    return Answer(row.code, row.name, row.text, executed, details)


async def abort(context: Context, answer: Answer) -> None:
    """End the call with this status; does not return."""
    await context.abort(answer.code, answer.text, answer.trailers)
