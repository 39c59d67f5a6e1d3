"""What one failed attempt means: its `Fault`, and the exception for the caller.

A raftkv node says in two trailers why it failed and whether the request was executed: `raftkv-error` (an UPPER_SNAKE
code) and `raftkv-executed` ("no" or "unknown"). etcd sends neither. The fault then follows from etcd's error text
(api/v3rpc/rpctypes/error.go) or the gRPC code, and a write counts as "not executed" only if etcd gives that error
before it proposes anything.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import grpc
import grpc.aio

from raftkv._pb import session_pb2
from raftkv.client.errors import (
    Closed,
    Compacted,
    ConditionFailed,
    DeadlineExceeded,
    FutureRevision,
    InvalidRequest,
    LeaderChanged,
    LeaseNotFound,
    LockLost,
    NoLeader,
    NoLeaderInTime,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    QuotaExceeded,
    RaftkvError,
    RequestTooLarge,
    SessionExpired,
    Unauthenticated,
    Unavailable,
)
from raftkv.rpc.trailers import (
    COMPACT_REVISION_TRAILER,
    ERROR_TRAILER,
    EXECUTED_TRAILER,
    FIELD_TRAILER,
    LIMIT_TRAILER,
    REASON_TRAILER,
    RETRY_AFTER_TRAILER,
)


class FaultKind(enum.Enum):
    """Why an attempt failed. After the kinds before NO_LEADER, the SDK does not try again."""

    INVALID = enum.auto()
    TOO_LARGE = enum.auto()
    FUTURE_REVISION = enum.auto()
    COMPACTED = enum.auto()
    CONDITION = enum.auto()  # the cluster's state forbids it: a lease, key, lock or session is missing, or exists
    NO_SPACE = enum.auto()  # not carried out, and waiting does not help
    ANSWER_LOST = enum.auto()  # carried out once, but the answer was not kept
    QUOTA = enum.auto()  # of a prefix
    DENIED = enum.auto()  # no role of the user allows it
    LOGIN_FAILED = enum.auto()  # the user or the password is wrong
    TOKEN = enum.auto()  # missing or no longer valid; but a client that has credentials logs in and tries again
    NO_LEADER = enum.auto()
    LEADER_CHANGED = enum.auto()
    OVERLOADED = enum.auto()
    TIMEOUT = enum.auto()  # the node itself ran out of time
    STOPPING = enum.auto()  # the node is shutting down
    LEARNER = enum.auto()  # the node is a member without a vote, which refuses most requests
    SILENT = enum.auto()  # no answer at all within the attempt's time
    UNREACHABLE = enum.auto()  # the connection broke or was never made
    OTHER = enum.auto()

    @property
    def is_final(self) -> bool:
        """Whether trying again is pointless."""
        return self in _FINAL

    @property
    def blames_endpoint(self) -> bool:
        """Whether there was no answer at all, so that the endpoint itself may be at fault."""
        return self in (FaultKind.SILENT, FaultKind.UNREACHABLE)

    @property
    def needs_other_endpoint(self) -> bool:
        """Whether to try another endpoint at once."""
        return self.blames_endpoint or self in (FaultKind.STOPPING, FaultKind.LEARNER)


_FINAL: Final = frozenset(
    {
        FaultKind.INVALID,
        FaultKind.TOO_LARGE,
        FaultKind.FUTURE_REVISION,
        FaultKind.COMPACTED,
        FaultKind.CONDITION,
        FaultKind.NO_SPACE,
        FaultKind.ANSWER_LOST,
        FaultKind.QUOTA,
        FaultKind.DENIED,
        FaultKind.LOGIN_FAILED,
        FaultKind.TOKEN,
    }
)


@dataclass(frozen=True, slots=True)
class Fault:
    """Why one attempt failed."""

    kind: FaultKind
    code: str
    """The code in the trailer `raftkv-error`, or the closest one for an error of etcd, or the name of the gRPC code."""
    text: str
    """The server's or gRPC's message."""
    not_executed: bool
    """True only if it is certain that the request changed nothing."""
    retry_after_s: float = 0.0
    """How long the server asks to wait; 0.0 if it does not say."""
    compact_revision: int = 0
    """With the kind COMPACTED: the oldest revision that can still be read; 0 if the server does not say."""
    field: str = ""
    """The request's field at fault, or the limit that was reached."""


# By the code in the trailer `raftkv-error`. For a code that is missing here, the gRPC code decides, so that an older
# SDK still works with a newer node.
_BY_CODE: Final[dict[str, FaultKind]] = {
    "COMPACTED": FaultKind.COMPACTED,
    "FUTURE_REVISION": FaultKind.FUTURE_REVISION,
    "REQUEST_TOO_LARGE": FaultKind.TOO_LARGE,
    "KEY_TOO_LARGE": FaultKind.TOO_LARGE,
    "LEASE_NOT_FOUND": FaultKind.CONDITION,
    "KEY_NOT_FOUND": FaultKind.CONDITION,
    "LEASE_EXISTS": FaultKind.CONDITION,
    "LOCK_LOST": FaultKind.CONDITION,
    "SESSION_EXPIRED": FaultKind.CONDITION,
    "NO_SPACE": FaultKind.NO_SPACE,
    "RESULT_NOT_KEPT": FaultKind.ANSWER_LOST,
    "QUOTA_EXCEEDED": FaultKind.QUOTA,
    "INVALID_AUTH_TOKEN": FaultKind.TOKEN,
    "USER_NAME_EMPTY": FaultKind.TOKEN,
    "AUTH_FAILED": FaultKind.LOGIN_FAILED,
    "PERMISSION_DENIED": FaultKind.DENIED,
    "NO_LEADER": FaultKind.NO_LEADER,
    "NOT_LEADER": FaultKind.LEADER_CHANGED,
    "LEADER_CHANGED": FaultKind.LEADER_CHANGED,
    "TOO_MANY_REQUESTS": FaultKind.OVERLOADED,
    "TIMEOUT": FaultKind.TIMEOUT,
    "TRANSFER_TIMEOUT": FaultKind.TIMEOUT,
    "DEADLINE_EXCEEDED": FaultKind.TIMEOUT,
    "OUTCOME_HIDDEN": FaultKind.TIMEOUT,  # the node got a snapshot instead of the log entry with the outcome
    "STOPPING": FaultKind.STOPPING,
    "LEARNER_REFUSED": FaultKind.LEARNER,
    "TOO_MANY_CONNECTIONS": FaultKind.STOPPING,  # no room for this client; another node may have some
}

# By etcd's text after "etcdserver: ": the kind, raftkv's code for it, and whether the request was certainly not
# executed.
_BY_ETCD_TEXT: Final[dict[str, tuple[FaultKind, str, bool]]] = {
    "mvcc: required revision has been compacted": (FaultKind.COMPACTED, "COMPACTED", True),
    "mvcc: required revision is a future revision": (FaultKind.FUTURE_REVISION, "FUTURE_REVISION", True),
    "request is too large": (FaultKind.TOO_LARGE, "REQUEST_TOO_LARGE", True),
    "mvcc: database space exceeded": (FaultKind.NO_SPACE, "NO_SPACE", True),
    "requested lease not found": (FaultKind.CONDITION, "LEASE_NOT_FOUND", True),
    "lease already exists": (FaultKind.CONDITION, "LEASE_EXISTS", True),
    "key not found": (FaultKind.CONDITION, "KEY_NOT_FOUND", True),
    "no leader": (FaultKind.NO_LEADER, "NO_LEADER", True),
    "too many requests": (FaultKind.OVERLOADED, "TOO_MANY_REQUESTS", True),
    "not leader": (FaultKind.LEADER_CHANGED, "NOT_LEADER", True),
    "rpc not supported for learner": (FaultKind.LEARNER, "LEARNER_REFUSED", True),
    "invalid auth token": (FaultKind.TOKEN, "INVALID_AUTH_TOKEN", True),
    "revision of auth store is old": (FaultKind.TOKEN, "AUTH_OLD_REVISION", True),
    "user name is empty": (FaultKind.TOKEN, "USER_NAME_EMPTY", True),
    "authentication failed, invalid user ID or password": (FaultKind.LOGIN_FAILED, "AUTH_FAILED", True),
    "permission denied": (FaultKind.DENIED, "PERMISSION_DENIED", True),
    "authentication is not enabled": (FaultKind.INVALID, "AUTH_NOT_ENABLED", True),
    "user name already exists": (FaultKind.INVALID, "USER_EXISTS", True),
    "user name not found": (FaultKind.INVALID, "USER_NOT_FOUND", True),
    "role name already exists": (FaultKind.INVALID, "ROLE_EXISTS", True),
    "role name not found": (FaultKind.INVALID, "ROLE_NOT_FOUND", True),
    "role is not granted to the user": (FaultKind.INVALID, "ROLE_NOT_GRANTED", True),
    "permission is not granted to the role": (FaultKind.INVALID, "PERMISSION_NOT_GRANTED", True),
    "root user does not exist": (FaultKind.INVALID, "ROOT_USER_MISSING", True),
    "root user does not have root role": (FaultKind.INVALID, "ROOT_ROLE_MISSING", True),
    "invalid auth management": (FaultKind.INVALID, "INVALID_AUTH_MANAGEMENT", True),
    # With the following errors, etcd may have proposed the request already.
    "leader changed": (FaultKind.LEADER_CHANGED, "LEADER_CHANGED", False),
    "server stopped": (FaultKind.STOPPING, "STOPPING", False),
    "request timed out": (FaultKind.TIMEOUT, "TIMEOUT", False),
    "request timed out, possibly due to previous leader failure": (FaultKind.TIMEOUT, "TIMEOUT", False),
    "request timed out, possibly due to connection lost": (FaultKind.TIMEOUT, "TIMEOUT", False),
    "request timed out, waiting for the applied index took too long": (FaultKind.TIMEOUT, "TIMEOUT", False),
}
_ETCD_PREFIX: Final = "etcdserver: "
# Errors that some versions of etcd pass on from their auth package as they are, and the usual text for each.
_ETCD_SYNONYMS: Final = {
    "auth: invalid auth token": "etcdserver: invalid auth token",
    "auth: user name is empty": "etcdserver: user name is empty",
    "auth: permission denied": "etcdserver: permission denied",
    "auth: revision in header is old": "etcdserver: revision of auth store is old",
    "auth: authentication failed, password was given for no password user": (
        "etcdserver: authentication failed, invalid user ID or password"
    ),
}
_GRPC_CODES: Final[dict[int, grpc.StatusCode]] = {code.value[0]: code for code in grpc.StatusCode}

# raftkv and etcd send these codes only before they propose anything, or for a command that changed nothing.
_INVALID_CODES: Final = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.OUT_OF_RANGE,
        grpc.StatusCode.UNIMPLEMENTED,
    }
)


def fault_from_status(code: grpc.StatusCode, text: str, trailers: Iterable[tuple[str, str | bytes]] | None) -> Fault:
    """The fault for the status of a failed RPC."""
    trailer_texts = {key: value for key, value in trailers or () if isinstance(value, str)}
    name = trailer_texts.get(ERROR_TRAILER)
    if name is not None:
        kind = _BY_CODE.get(name) or _kind_of_code(code)
        if kind.blames_endpoint:
            kind = FaultKind.TIMEOUT  # the node did answer, whatever the gRPC code says
        return Fault(
            kind,
            name,
            f"{text}: {trailer_texts[REASON_TRAILER]}" if REASON_TRAILER in trailer_texts else text,
            not_executed=trailer_texts.get(EXECUTED_TRAILER) == "no",
            retry_after_s=_retry_after_s(trailer_texts),
            compact_revision=_number(trailer_texts.get(COMPACT_REVISION_TRAILER)),
            field=trailer_texts.get(FIELD_TRAILER, trailer_texts.get(LIMIT_TRAILER, "")),
        )
    text = _ETCD_SYNONYMS.get(text, text)
    known = _BY_ETCD_TEXT.get(text.removeprefix(_ETCD_PREFIX)) if text.startswith(_ETCD_PREFIX) else None
    if known is not None:
        return Fault(known[0], known[1], text, known[2], _retry_after_s(trailer_texts))
    return _by_grpc_code(code, text, trailer_texts)


def fault_from_rpc_error(error: grpc.aio.AioRpcError) -> Fault:
    """The fault for an error of grpc.aio."""
    return fault_from_status(error.code(), error.details() or "", error.trailing_metadata())


def fault_from_session_error(error: session_pb2.SessionError) -> Fault:
    """The fault for an error on the session stream, whose fields hold what a failed RPC has in its trailers."""
    trailers = [(key, value) for key, value in error.more.items()]
    if error.reason:
        trailers += [(ERROR_TRAILER, error.reason), (EXECUTED_TRAILER, error.executed)]
    if error.retry_after_ms:
        trailers.append((RETRY_AFTER_TRAILER, str(error.retry_after_ms)))
    return fault_from_status(_GRPC_CODES.get(error.code, grpc.StatusCode.UNKNOWN), error.message, trailers)


def fault_from_cancel_reason(reason: str) -> Fault:
    """The fault for which a node has cancelled a watch. The reason may be `rpc error: code = ... desc = TEXT`."""
    return fault_from_status(grpc.StatusCode.UNKNOWN, reason.rpartition(" desc = ")[2], None)


def _by_grpc_code(code: grpc.StatusCode, text: str, trailer_texts: dict[str, str]) -> Fault:
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in text:
        # gRPC itself refused a message for its size. If the client refused the *answer*, the request was executed.
        return Fault(FaultKind.TOO_LARGE, "REQUEST_TOO_LARGE", text, not_executed="CLIENT: Received" not in text)
    kind = _kind_of_code(code)
    return Fault(
        kind, code.name, text, not_executed=code in _INVALID_CODES, retry_after_s=_retry_after_s(trailer_texts)
    )


def _kind_of_code(code: grpc.StatusCode) -> FaultKind:
    if code in _INVALID_CODES:
        return FaultKind.INVALID
    if code is grpc.StatusCode.UNAVAILABLE:
        return FaultKind.UNREACHABLE
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return FaultKind.SILENT
    if code is grpc.StatusCode.CANCELLED:
        return FaultKind.STOPPING  # by the server, not by us: a server that shuts down does this to new calls
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return FaultKind.OVERLOADED
    return FaultKind.OTHER


def _retry_after_s(trailer_texts: dict[str, str]) -> float:
    return _number(trailer_texts.get(RETRY_AFTER_TRAILER)) / 1000


def _number(text: str | None) -> int:
    """The number in a trailer; 0 if it is missing or not a number."""
    return int(text) if text is not None and text.isascii() and text.isdigit() and len(text) < 20 else 0


# By the fault's kind, unless `_CONDITION_ERROR_CLASS` has its code. Kinds that are missing here give Unavailable.
_ERROR_CLASS: Final[dict[FaultKind, type[RaftkvError]]] = {
    FaultKind.INVALID: InvalidRequest,
    FaultKind.TOO_LARGE: RequestTooLarge,
    FaultKind.FUTURE_REVISION: FutureRevision,
    FaultKind.COMPACTED: Compacted,
    FaultKind.CONDITION: ConditionFailed,
    FaultKind.QUOTA: QuotaExceeded,
    FaultKind.DENIED: PermissionDenied,
    FaultKind.LOGIN_FAILED: Unauthenticated,
    FaultKind.TOKEN: Unauthenticated,
    FaultKind.NO_LEADER: NoLeader,
    FaultKind.LEADER_CHANGED: LeaderChanged,
    FaultKind.OVERLOADED: Overloaded,
}


_CONDITION_ERROR_CLASS: Final[dict[str, type[RaftkvError]]] = {
    "LEASE_NOT_FOUND": LeaseNotFound,
    "LOCK_LOST": LockLost,
    "SESSION_EXPIRED": SessionExpired,
}


def error_of(fault: Fault, *, endpoint: str | None, attempts: int, time_is_up: bool = False) -> RaftkvError:
    """The exception for a request that was not carried out, or that only reads.

    Args:
        time_is_up: whether the call ends because its own time ran out, with `fault` as its last failure.
    """
    error_class = _CONDITION_ERROR_CLASS.get(fault.code) or _ERROR_CLASS.get(fault.kind, Unavailable)
    if time_is_up or (error_class is Unavailable and fault.kind in (FaultKind.TIMEOUT, FaultKind.SILENT)):
        error_class = NoLeaderInTime if fault.kind is FaultKind.NO_LEADER else DeadlineExceeded
    text = fault.text or fault.code
    if fault.code == "USER_NAME_EMPTY":
        text += "; authentication is on, so give a user and a password"
    error = error_class(text, code=fault.code, endpoint=endpoint, attempts=attempts)
    if isinstance(error, Compacted):
        error.compact_revision = fault.compact_revision
    if isinstance(error, Unavailable):
        error.retry_after_s = fault.retry_after_s
    if isinstance(error, Overloaded):
        error.limit = fault.field
    if isinstance(error, InvalidRequest):
        error.field = fault.field
    return error


def outcome_unknown(fault: Fault, *, endpoint: str | None, attempts: int) -> OutcomeUnknown:
    """The exception for a write that was sent and may have been carried out."""
    outcome = "the write was sent, whether it was done is not known"
    if fault.kind is FaultKind.ANSWER_LOST:
        outcome = "the write was done once, its answer is lost"
    return OutcomeUnknown(
        f"{outcome}: {fault.text or fault.code}",
        code=fault.code,
        endpoint=endpoint,
        attempts=attempts,
    )


def closed_in_flight(perhaps_done: bool, *, endpoint: str | None = None, attempts: int = 0) -> Closed:
    """The exception for a call that was in flight when its client was closed.

    Args:
        perhaps_done: whether the call is a write that may have been carried out.
    """
    done = "whether this write was done is not known" if perhaps_done else "it changed nothing"
    error = Closed(f"the client was closed during the call; {done}", endpoint=endpoint, attempts=attempts)
    error.perhaps_done = perhaps_done
    return error


def name_time_limit(error: RaftkvError, limit_s: float | None) -> None:
    """Have `error` name the call's time limit, if the call ended because its time was over."""
    if isinstance(error, DeadlineExceeded) or error.code == "DEADLINE_EXCEEDED":
        error.limit_s = limit_s
