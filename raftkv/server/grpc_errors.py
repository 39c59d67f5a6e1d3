"""The tables and functions that map errors to gRPC statuses.

A status carries a gRPC code and etcd's exact message, because etcd clients recognize errors by their message. raftkv's
own SDK ignores the message and reads the trailing metadata (`raftkv.rpc.trailers`) instead.

For some errors, such as `too many requests`, an etcd server unintentionally sends the code Unknown. In those cases
raftkv sends the code that etcd's client library associates with the message.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from google.protobuf.message import DecodeError
from grpc import StatusCode

from raftkv.common.unreadable import Unreadable
from raftkv.raft import errors as raft_errors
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
from raftkv.state.records.prefix_quotas import QUOTAS_MAX
from raftkv.state.results import Refusal, RefusalCode, Refused
from raftkv.state.validate import InvalidCode, InvalidRequest

QUOTA_RETRY_AFTER_MS: Final = 1000
"""The retry delay after a write has exceeded a quota. The node cannot predict when keys will be deleted, so this is a
polling interval. It is long because each rejected attempt costs an entry in the Raft log."""


@dataclass(frozen=True, slots=True)
class StatusTemplate:
    """The status to send for one kind of error."""

    code: StatusCode
    name: str
    """The error name in the trailing metadata, by which raftkv's SDK recognizes the error."""
    text: str = ""
    """The status message. If empty, the exception's own message is sent."""


def _etcd_status(code: StatusCode, name: str, text: str) -> StatusTemplate:
    return StatusTemplate(code, name, f"etcdserver: {text}")


REFUSALS: Final[dict[RefusalCode, StatusTemplate]] = {
    RefusalCode.KEY_NOT_FOUND: _etcd_status(StatusCode.INVALID_ARGUMENT, "KEY_NOT_FOUND", "key not found"),
    RefusalCode.COMPACTED: _etcd_status(
        StatusCode.OUT_OF_RANGE, "COMPACTED", "mvcc: required revision has been compacted"
    ),
    RefusalCode.FUTURE_REVISION: _etcd_status(
        StatusCode.OUT_OF_RANGE, "FUTURE_REVISION", "mvcc: required revision is a future revision"
    ),
    RefusalCode.LEASE_NOT_FOUND: _etcd_status(StatusCode.NOT_FOUND, "LEASE_NOT_FOUND", "requested lease not found"),
    RefusalCode.DUPLICATE_KEY: _etcd_status(
        StatusCode.INVALID_ARGUMENT, "DUPLICATE_KEY", "duplicate key given in txn request"
    ),
    RefusalCode.MALFORMED: StatusTemplate(StatusCode.INVALID_ARGUMENT, "MALFORMED", "raftkv: malformed request"),
    RefusalCode.NO_SPACE: _etcd_status(StatusCode.RESOURCE_EXHAUSTED, "NO_SPACE", "mvcc: database space exceeded"),
    RefusalCode.CORRUPT: _etcd_status(StatusCode.DATA_LOSS, "CORRUPT", "corrupt cluster"),
    RefusalCode.UNKNOWN_COMMAND: StatusTemplate(
        StatusCode.UNIMPLEMENTED, "UNKNOWN_COMMAND", "raftkv: this cluster does not recognize the command"
    ),
    RefusalCode.LEASE_EXISTS: _etcd_status(StatusCode.FAILED_PRECONDITION, "LEASE_EXISTS", "lease already exists"),
    RefusalCode.STALE_TERM: StatusTemplate(
        StatusCode.FAILED_PRECONDITION, "STALE_TERM", "raftkv: proposed by a leader of an earlier term"
    ),
    # A guard makes a write conditional on still holding a lock.
    RefusalCode.GUARD_FAILED: StatusTemplate(
        StatusCode.FAILED_PRECONDITION, "LOCK_LOST", "raftkv: lock lost: its key is gone or has another owner"
    ),
    # A session numbers a client's writes, so that a retried write is executed only once.
    RefusalCode.SESSION_EXPIRED: StatusTemplate(
        StatusCode.FAILED_PRECONDITION, "SESSION_EXPIRED", "raftkv: session not found; it may have expired"
    ),
    RefusalCode.TOO_MANY_SESSIONS: StatusTemplate(
        StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_SESSIONS", "raftkv: too many sessions"
    ),
    RefusalCode.STALE_SEQUENCE: StatusTemplate(
        StatusCode.INVALID_ARGUMENT, "STALE_SEQUENCE", "raftkv: the sequence number was already acknowledged"
    ),
    RefusalCode.SESSION_FULL: StatusTemplate(
        StatusCode.RESOURCE_EXHAUSTED, "SESSION_FULL", "raftkv: too many unacknowledged responses in the session"
    ),
    RefusalCode.RESULT_NOT_KEPT: StatusTemplate(
        StatusCode.FAILED_PRECONDITION,
        "RESULT_NOT_KEPT",
        "raftkv: the request was already executed, but its response was too large to keep",
    ),
    RefusalCode.USER_NAME_EMPTY: _etcd_status(StatusCode.INVALID_ARGUMENT, "USER_NAME_EMPTY", "user name is empty"),
    RefusalCode.INVALID_AUTH_TOKEN: _etcd_status(
        StatusCode.UNAUTHENTICATED, "INVALID_AUTH_TOKEN", "invalid auth token"
    ),
    RefusalCode.PERMISSION_DENIED: _etcd_status(StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED", "permission denied"),
    RefusalCode.USER_EXISTS: _etcd_status(StatusCode.FAILED_PRECONDITION, "USER_EXISTS", "user name already exists"),
    RefusalCode.USER_NOT_FOUND: _etcd_status(StatusCode.FAILED_PRECONDITION, "USER_NOT_FOUND", "user name not found"),
    RefusalCode.ROLE_EXISTS: _etcd_status(StatusCode.FAILED_PRECONDITION, "ROLE_EXISTS", "role name already exists"),
    RefusalCode.ROLE_NOT_FOUND: _etcd_status(StatusCode.FAILED_PRECONDITION, "ROLE_NOT_FOUND", "role name not found"),
    RefusalCode.ROLE_NOT_GRANTED: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "ROLE_NOT_GRANTED", "role is not granted to the user"
    ),
    RefusalCode.PERMISSION_NOT_GRANTED: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "PERMISSION_NOT_GRANTED", "permission is not granted to the role"
    ),
    RefusalCode.ROOT_USER_MISSING: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "ROOT_USER_MISSING", "root user does not exist"
    ),
    RefusalCode.ROOT_ROLE_MISSING: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "ROOT_ROLE_MISSING", "root user does not have root role"
    ),
    RefusalCode.INVALID_AUTH_MANAGEMENT: _etcd_status(
        StatusCode.INVALID_ARGUMENT, "INVALID_AUTH_MANAGEMENT", "invalid auth management"
    ),
    RefusalCode.KEYS_QUOTA: StatusTemplate(
        StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED", "raftkv: the write exceeds max_keys of its prefix's quota"
    ),
    RefusalCode.BYTES_QUOTA: StatusTemplate(
        StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED", "raftkv: the write exceeds max_bytes of its prefix's quota"
    ),
    RefusalCode.TOO_MANY_QUOTAS: StatusTemplate(
        StatusCode.FAILED_PRECONDITION, "TOO_MANY_QUOTAS", f"raftkv: a cluster can have at most {QUOTAS_MAX} quotas"
    ),
}
"""The gRPC status for each reason why the state machine refuses a command. Every node refuses the same commands, and a
refused command changes nothing. RESULT_NOT_KEPT is special: it refuses a retry whose earlier attempt has already taken
effect.
"""

INVALID_REQUEST_NAMES: Final[dict[InvalidCode, str]] = {
    InvalidCode.EMPTY_KEY: "EMPTY_KEY",
    # Despite its name, `InvalidCode.KEY_NOT_FOUND` reports an empty operation in a transaction. It gets a different
    # error name, so that the SDK does not mistake it for a missing key.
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
    # GUARD_TOKEN means that the fencing token of a guard (a write's condition that a lock is still held) is not
    # positive.
    InvalidCode.GUARD_TOKEN: "GUARD_TOKEN",
    # GUARD_NESTED means that a request inside a transaction has a guard (a condition that a lock is still held). Only
    # the outermost request may have guards.
    InvalidCode.GUARD_NESTED: "GUARD_NESTED",
    InvalidCode.SESSION_TTL_NEGATIVE: "SESSION_TTL_NEGATIVE",
    # SESSION_CALL means that a write in a session has an invalid field.
    InvalidCode.SESSION_CALL: "SESSION_CALL",
}
"""The error name for each validation failure. The default gRPC code is INVALID_ARGUMENT. The status message starts
with the value of the `InvalidCode` member."""

OUT_OF_RANGE_CODES: Final = frozenset({InvalidCode.LEASE_TTL_TOO_LARGE})
"""The validation failures that use OUT_OF_RANGE instead of INVALID_ARGUMENT, as in etcd."""

_UNAVAILABLE = StatusCode.UNAVAILABLE
TIMEOUTS: Final[dict[TimeoutKind, StatusTemplate]] = {
    TimeoutKind.GENERAL: _etcd_status(_UNAVAILABLE, "TIMEOUT", "request timed out"),
    TimeoutKind.LEADER_FAILURE: _etcd_status(
        _UNAVAILABLE, "TIMEOUT", "request timed out, possibly due to previous leader failure"
    ),
    TimeoutKind.CONNECTION_LOST: _etcd_status(
        _UNAVAILABLE, "TIMEOUT", "request timed out, possibly due to connection lost"
    ),
    TimeoutKind.APPLY: _etcd_status(
        _UNAVAILABLE, "TIMEOUT", "request timed out, waiting for the applied index took too long"
    ),
}

EXCEPTIONS: Final[dict[type[Exception], StatusTemplate]] = {
    errors.NoLeader: _etcd_status(_UNAVAILABLE, "NO_LEADER", "no leader"),
    errors.LeaderChanged: _etcd_status(_UNAVAILABLE, "LEADER_CHANGED", "leader changed"),
    # OutcomeHidden: the node caught up from a snapshot, so it cannot tell whether the command was executed.
    errors.OutcomeHidden: _etcd_status(
        _UNAVAILABLE, "OUTCOME_HIDDEN", "request timed out, possibly due to connection lost"
    ),
    errors.Stopping: _etcd_status(_UNAVAILABLE, "STOPPING", "server stopped"),
    errors.OutOfService: StatusTemplate(_UNAVAILABLE, "OUT_OF_SERVICE"),
    errors.TransferTimeout: _etcd_status(
        _UNAVAILABLE, "TRANSFER_TIMEOUT", "request timed out, leader transfer took too long"
    ),
    errors.NoBackup: StatusTemplate(_UNAVAILABLE, "NO_BACKUP"),
    errors.TooManyRequests: _etcd_status(StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_REQUESTS", "too many requests"),
    errors.DeadlineExceeded: StatusTemplate(
        StatusCode.DEADLINE_EXCEEDED, "DEADLINE_EXCEEDED", "context deadline exceeded"
    ),
    errors.InvalidField: StatusTemplate(StatusCode.INVALID_ARGUMENT, "INVALID_FIELD"),
    errors.RequestTooLarge: _etcd_status(StatusCode.INVALID_ARGUMENT, "REQUEST_TOO_LARGE", "request is too large"),
    errors.ResponseTooLarge: StatusTemplate(StatusCode.INVALID_ARGUMENT, "RESPONSE_TOO_LARGE"),
    errors.ResultWithheld: StatusTemplate(StatusCode.FAILED_PRECONDITION, "RESULT_NOT_KEPT"),
    errors.NoSpace: _etcd_status(StatusCode.RESOURCE_EXHAUSTED, "NO_SPACE", "mvcc: database space exceeded"),
    # `NoRoom` does not use the code UNAVAILABLE, because etcdctl would then retry the call.
    errors.NoRoom: StatusTemplate(StatusCode.RESOURCE_EXHAUSTED, "NO_SPACE"),
    errors.Corrupt: _etcd_status(StatusCode.DATA_LOSS, "CORRUPT", "corrupt cluster"),
    errors.NotLeader: _etcd_status(StatusCode.FAILED_PRECONDITION, "NOT_LEADER", "not leader"),
    errors.BadTransferee: _etcd_status(StatusCode.FAILED_PRECONDITION, "BAD_TRANSFEREE", "bad leader transferee"),
    errors.MemberNotFound: _etcd_status(StatusCode.NOT_FOUND, "MEMBER_NOT_FOUND", "member not found"),
    errors.InvalidMemberUrls: _etcd_status(
        StatusCode.INVALID_ARGUMENT, "INVALID_MEMBER_URLS", "given member URLs are invalid"
    ),
    errors.PeerUrlExists: _etcd_status(StatusCode.FAILED_PRECONDITION, "PEER_URL_EXISTS", "Peer URLs already exists"),
    errors.TooManyLearners: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "TOO_MANY_LEARNERS", "too many learner members in cluster"
    ),
    errors.NotALearner: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "NOT_A_LEARNER", "can only promote a learner member"
    ),
    errors.LearnerNotReady: _etcd_status(
        StatusCode.FAILED_PRECONDITION,
        "LEARNER_NOT_READY",
        "can only promote a learner member which is in sync with leader",
    ),
    errors.NoMajority: _etcd_status(
        StatusCode.FAILED_PRECONDITION,
        "NO_MAJORITY",
        "re-configuration failed due to not enough started members",
    ),
    # `Unhealthy` means that a membership change would leave no majority, because voters are down. etcd sends
    # UNAVAILABLE here, which makes clients retry immediately and pointlessly. Changing the code is safe, because
    # clients recognize the error by its message.
    errors.Unhealthy: _etcd_status(StatusCode.FAILED_PRECONDITION, "UNHEALTHY", "unhealthy cluster"),
    # `NotReplaceable` means that `raftkv member replace` was refused.
    errors.NotReplaceable: StatusTemplate(StatusCode.FAILED_PRECONDITION, "NOT_REPLACEABLE"),
    errors.WrongVersion: StatusTemplate(StatusCode.FAILED_PRECONDITION, "WRONG_VERSION"),
    errors.LearnerRefused: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "LEARNER_REFUSED", "rpc not supported for learner"
    ),
    # etcd sends lock and election errors with the code Unknown, so clients recognize them by their messages alone.
    # raftkv can therefore send more specific codes. `WaiterExpired` means that a client lost its lease or its place in
    # the queue while it was waiting for a lock.
    errors.WaiterExpired: StatusTemplate(StatusCode.FAILED_PRECONDITION, "LEASE_EXPIRED", "mutex: session is expired"),
    errors.NotElected: StatusTemplate(StatusCode.FAILED_PRECONDITION, "NOT_ELECTED", "election: not leader"),
    errors.NobodyElected: StatusTemplate(StatusCode.NOT_FOUND, "NOBODY_ELECTED", "election: no leader"),
    errors.LeaderNotGiven: StatusTemplate(
        StatusCode.INVALID_ARGUMENT, "LEADER_NOT_GIVEN", '"leader" field must be provided'
    ),
    errors.AuthNotEnabled: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "AUTH_NOT_ENABLED", "authentication is not enabled"
    ),
    errors.RoleNameEmpty: _etcd_status(StatusCode.INVALID_ARGUMENT, "ROLE_NAME_EMPTY", "role name is empty"),
    errors.AuthFailed: _etcd_status(
        StatusCode.INVALID_ARGUMENT, "AUTH_FAILED", "authentication failed, invalid user ID or password"
    ),
    errors.PermissionNotGiven: _etcd_status(
        StatusCode.INVALID_ARGUMENT, "PERMISSION_NOT_GIVEN", "permission not given"
    ),
    errors.NotSupported: StatusTemplate(StatusCode.UNIMPLEMENTED, "NOT_SUPPORTED"),
    # Refusals by Raft.
    raft_errors.NoLeader: _etcd_status(_UNAVAILABLE, "NO_LEADER", "no leader"),
    raft_errors.NotLeader: _etcd_status(StatusCode.FAILED_PRECONDITION, "NOT_LEADER", "not leader"),
    raft_errors.InvalidTransferee: _etcd_status(
        StatusCode.FAILED_PRECONDITION, "BAD_TRANSFEREE", "bad leader transferee"
    ),
    raft_errors.Overloaded: _etcd_status(StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_REQUESTS", "too many requests"),
    raft_errors.ConfChangePending: StatusTemplate(
        _UNAVAILABLE, "CONF_CHANGE_PENDING", "raftkv: another membership change is in progress"
    ),
    raft_errors.TransferInProgress: _etcd_status(_UNAVAILABLE, "LEADER_CHANGED", "leader changed"),
}

MALFORMED: Final = StatusTemplate(StatusCode.INVALID_ARGUMENT, "MALFORMED")
INTERNAL: Final = StatusTemplate(StatusCode.INTERNAL, "INTERNAL")


@dataclass(frozen=True, slots=True)
class ErrorStatus:
    """A gRPC status, ready to be sent."""

    code: StatusCode
    name: str
    text: str
    executed: Executed = "no"
    """This is "unknown" if the failed request may have taken effect, and "no" if it cannot have."""
    details: tuple[tuple[str, str], ...] = ()
    """Further trailers, which depend on the kind of error."""

    @property
    def trailers(self) -> tuple[tuple[str, str], ...]:
        """The trailing metadata."""
        return ((ERROR_TRAILER, self.name), (EXECUTED_TRAILER, self.executed), *self.details)

    @classmethod
    def relayed(cls, code: StatusCode, text: str, trailers: Sequence[tuple[str, str]]) -> ErrorStatus:
        """Rebuild a status received from another node.

        `executed` is "unknown" unless the trailers say "no". A status without an error name is reported as a timeout.
        """
        trailer_values = dict(trailers)
        executed: Executed = "no" if trailer_values.get(EXECUTED_TRAILER) == "no" else "unknown"
        details = tuple([(key, value) for key, value in trailer_values.items() if key in _RELAYED_TRAILERS])
        return cls(code, trailer_values.get(ERROR_TRAILER, "TIMEOUT"), text, executed, details)


_RELAYED_TRAILERS: Final = (FIELD_TRAILER, LIMIT_TRAILER, REASON_TRAILER, RETRY_AFTER_TRAILER)


class RelayedError(Exception):
    """The leader's error for a request that was forwarded to it; the client gets it unchanged."""

    def __init__(self, status: ErrorStatus) -> None:
        super().__init__(status.text)
        self.status = status


def status_for_error(error: Exception, *, method: str, mutates: bool, request_bytes: int | None = None) -> ErrorStatus:
    """Return the status for an exception. This function never raises.

    An unexpected exception is logged under an error id, and the client receives only that id.

    Args:
        error: the error.
        method: the RPC's name, for the log.
        mutates: whether the request is a write. For a read, `executed` is always "no".
        request_bytes: the size of the request, for the log.
    """
    status = _status_for_known_error(error, method)
    if status is None:
        error_id = log_error(error, method, request_bytes)
        text = f"raftkv: internal error {error_id}; see this node's log for details"
        status = ErrorStatus(INTERNAL.code, INTERNAL.name, text, executed="unknown")
    if not mutates and status.executed != "no":
        status = ErrorStatus(status.code, status.name, status.text, executed="no", details=status.details)
    return status


def result_name(error: BaseException, method: str) -> str:
    """Return a failed call's error name for the log, plus "outcome unknown" if the call may have taken effect."""
    if not isinstance(error, Exception):
        return "CANCELLED, outcome unknown"
    status = _status_for_known_error(error, method) or ErrorStatus(INTERNAL.code, INTERNAL.name, "", "unknown")
    return status.name if status.executed == "no" else f"{status.name}, outcome unknown"


def _status_for_known_error(error: Exception, method: str) -> ErrorStatus | None:
    """Return the status for `error`, or None if the tables do not cover it."""
    if isinstance(error, RelayedError):
        return error.status
    if isinstance(error, Refused):
        # The state machine has rejected the command.
        return _status_for_refusal(error.refusal)
    if isinstance(error, InvalidRequest):
        details = [(FIELD_TRAILER, error.field)]
        if error.limit is not None:
            details.append((LIMIT_TRAILER, str(error.limit)))
        code = StatusCode.OUT_OF_RANGE if error.code in OUT_OF_RANGE_CODES else StatusCode.INVALID_ARGUMENT
        return ErrorStatus(code, INVALID_REQUEST_NAMES[error.code], error.text, details=tuple(details))
    if isinstance(error, Unreadable):
        # The code is UNAVAILABLE because another node may have an intact copy of the data. The outcome is unknown
        # because a write may already have been applied when building its response ran into the damage.
        text = "raftkv: the requested data is damaged on this node; run `raftkv doctor`"
        return ErrorStatus(_UNAVAILABLE, "OUT_OF_SERVICE", text, executed="unknown")
    if isinstance(error, DecodeError):
        return ErrorStatus(MALFORMED.code, MALFORMED.name, f"raftkv: the message is not a valid {method} request")
    template = EXCEPTIONS.get(type(error))
    if isinstance(error, errors.RequestTimeout):
        template = TIMEOUTS[error.kind]
    if template is None:
        return None
    executed = error.executed if isinstance(error, errors.RequestError) else "no"
    return ErrorStatus(
        template.code, template.name, template.text or f"raftkv: {error}", executed, _detail_trailers(error)
    )


def _detail_trailers(error: Exception) -> tuple[tuple[str, str], ...]:
    # `errors.Overloaded` includes its subclass `TooManyRequests`.
    if isinstance(error, errors.Overloaded):
        return ((LIMIT_TRAILER, error.limit), (RETRY_AFTER_TRAILER, str(max(1, math.ceil(error.retry_after_s * 1000)))))
    if isinstance(error, raft_errors.Overloaded):
        return ((LIMIT_TRAILER, "uncommitted_bytes_max"), (RETRY_AFTER_TRAILER, "100"))
    if isinstance(error, errors.InvalidField) and error.field:
        return ((FIELD_TRAILER, error.field),)
    if isinstance(error, errors.NoMajority):
        return ((REASON_TRAILER, str(error)),)
    return ()


def _status_for_refusal(refusal: Refusal) -> ErrorStatus:
    template = REFUSALS[refusal.code]
    details: tuple[tuple[str, str], ...] = ()
    if refusal.code is RefusalCode.COMPACTED:
        details = ((COMPACT_REVISION_TRAILER, str(max(refusal.compact_revision, 0))),)
    elif refusal.code in (RefusalCode.KEYS_QUOTA, RefusalCode.BYTES_QUOTA):
        details = ((RETRY_AFTER_TRAILER, str(QUOTA_RETRY_AFTER_MS)),)
    # RESULT_NOT_KEPT means that the command was executed, but `Executed` has no value "yes".
    executed: Executed = "unknown" if refusal.code is RefusalCode.RESULT_NOT_KEPT else "no"
    return ErrorStatus(template.code, template.name, template.text, executed, details)


async def abort(context: Context, status: ErrorStatus) -> None:
    """Abort the call with the given status. This function always raises."""
    await context.abort(status.code, status.text, status.trailers)
